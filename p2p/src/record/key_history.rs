//! The entries of a cache's key history. A cache signs its paths with one key, and still trusts the earlier ones until
//! they expire (`until`). The history is in the cache's configuration, whose concurrent changes are merged by it.

use attic_store::PublicKey;
use serde::{Deserialize, Serialize};

use crate::membership::time::UnixTime;

/// The period in which one key is valid. It is kept after the key is dropped, so that a merge with an older
/// configuration does not restore the key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyPeriod {
    pub(super) tag: KeyTag,
    /// The version of the configuration that made it the signing key.
    pub(super) since: u64,
    pub(super) until: Option<UnixTime>,
}

/// A short hash that identifies a key among those of its cache.
pub(super) type KeyTag = [u8; 8];

pub(super) fn key_tag(key: &PublicKey) -> KeyTag {
    let hash = blake3::hash(key.to_string().as_bytes());
    *hash.as_bytes().first_chunk().expect("8 of 32 bytes")
}
