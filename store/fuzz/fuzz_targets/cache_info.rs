//! Any input is either rejected or parses to a `nix-cache-info` that round-trips.
//!
//! In `store/`: `cargo +nightly fuzz run cache_info`.

#![no_main]

use attic_store::cache_info::NixCacheInfo;
use attic_store::store_path::StoreDir;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|bytes: &[u8]| {
    let dir = StoreDir::default();
    let Ok(info) = NixCacheInfo::parse(bytes, &dir) else {
        return;
    };
    assert_eq!(
        NixCacheInfo::parse(info.to_string().as_bytes(), &dir),
        Ok(info)
    );
});
