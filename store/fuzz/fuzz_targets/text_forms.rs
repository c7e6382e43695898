//! For every type with a text form, any input is either rejected or round-trips.
//!
//! In `store/`: `cargo +nightly fuzz run text_forms <corpus folder> tests/golden/keys`; new
//! inputs go to the first folder.

#![no_main]

use std::fmt::{Debug, Display};
use std::str::FromStr;

use attic_store::cache_name::CacheName;
use attic_store::hash::{ChunkId, FileHash, NarHash};
use attic_store::narinfo::{Compression, ContentAddress};
use attic_store::signature::{PublicKey, SecretKey, Signature};
use attic_store::store_path::{StoreDir, StorePath, StorePathHash};
use libfuzzer_sys::fuzz_target;

fuzz_target!(|text: &str| {
    check_single_form::<CacheName>(text);
    check_single_form::<ChunkId>(text);
    check_single_form::<Compression>(text);
    check_single_form::<PublicKey>(text);
    check_single_form::<Signature>(text);
    check_single_form::<StoreDir>(text);
    check_single_form::<StorePath>(text);
    check_single_form::<StorePathHash>(text);
    check_several_forms::<ContentAddress>(text);
    check_several_forms::<FileHash>(text);
    check_several_forms::<NarHash>(text);
    if let Ok(key) = text.parse::<SecretKey>() {
        assert_eq!(key.to_text(), text);
    }
    let dir = StoreDir::default();
    if let Ok(path) = StorePath::parse_full(&dir, text) {
        assert_eq!(path.full(&dir), text);
    }
});

/// For types with exactly one text form per value.
fn check_single_form<T: FromStr + Display>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(value.to_string(), text);
    }
}

/// For types that accept several text forms of a value.
fn check_several_forms<T: FromStr + Display + Debug + PartialEq>(text: &str) {
    if let Ok(value) = text.parse::<T>() {
        assert_eq!(value.to_string().parse().ok(), Some(value));
    }
}
