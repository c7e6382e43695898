//! The log records that a cache's owner signs: the cache's configuration, and grants of its keys to members.
//! Postcard encodes fields by position, so new fields go last, where older versions of the program ignore them.

use attic_store::record::default_if_absent;
use attic_store::{CacheName, PublicKey, StoreDir, TrustedKeys};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::ids::{CacheId, NodeId};
use crate::record::key_history::KeyPeriod;
use crate::signed::{Signed, SignedError, Statement};

/// The record that founds a cache. It never changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheGenesis {
    /// The name it was founded under.
    pub name: CacheName,
    /// The public key that signs the cache's configuration and grants. It is not a node's key.
    pub owner: NodeId,
    /// Makes two caches of one name and owner differ.
    pub nonce: [u8; 16],
}

impl CacheGenesis {
    /// The cache's id.
    ///
    /// **Shape**: the first 16 bytes of BLAKE3 over `attic-node cache 1` and the record.
    pub fn cache_id(&self) -> CacheId {
        let encoded = postcard::to_vec(self).expect("plain data");
        let hash = blake3::hash(&[CACHE_ID_CONTEXT, &encoded].concat());
        let bytes = hash.as_bytes().first_chunk().expect("16 of 32 bytes");
        CacheId::from_bytes(*bytes)
    }
}

/// How a cache is set up. The highest version counts.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct CacheConfig {
    /// The cache's identity.
    pub genesis: CacheGenesis,
    /// Grows with every change.
    pub version: u64,
    /// A path must be signed by one of these keys. The current signing key comes first, then
    /// earlier keys from oldest to newest.
    pub public_keys: Vec<PublicKey>,
    /// Clients query the lowest priority first. Negative values use two's complement.
    pub priority: u32,
    /// Whether the cache's records are unencrypted.
    pub public: bool,
    /// The store directory of the cache's paths.
    pub store_dir: StoreDir,
    /// Seconds that a path stays after it was last read; for ever if `None`.
    pub retention: Option<u64>,
    /// Whether the cache is gone for good.
    pub destroyed: bool,
    /// Whether reading a path also retains its closure. Older versions ignore the field and always retain the closure.
    #[serde(deserialize_with = "true_if_absent")]
    pub keep_references: bool,
    /// When each present or earlier signing key began and ends, oldest first. Older versions write none.
    #[serde(deserialize_with = "default_if_absent")]
    pub history: Vec<KeyPeriod>,
    /// `None` if nobody has set it, or an older version wrote this configuration and so dropped it. The value in force
    /// is [`Directory::required_keys`](crate::directory::Directory::required_keys).
    #[serde(deserialize_with = "default_if_absent")]
    pub required: Option<RequiredSigners>,
    /// `None` if the cache was never marked, or an older version wrote this configuration and so dropped the mark. The
    /// value in force is [`Directory::tenant_mark`](crate::directory::Directory::tenant_mark).
    #[serde(deserialize_with = "default_if_absent")]
    pub tenant: Option<CacheFlag>,
    /// This and the next field hold for the members that have set nothing themselves. They are `None` like `required`.
    #[serde(deserialize_with = "default_if_absent")]
    pub skipped: Option<SkippedSigners>,
    #[serde(deserialize_with = "default_if_absent")]
    pub cache_everything: Option<CacheFlag>,
}

/// A setting that is on or off. The greatest value in the derived order counts: the latest change, and of two
/// concurrent ones, the one that sets it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CacheFlag {
    /// The version of the configuration that set or lifted it.
    pub since: u64,
    /// False if it was lifted.
    pub is_set: bool,
}

/// The keys of which one must have signed a path before the cache signs it too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RequiredSigners {
    /// The version of the configuration that set them.
    pub since: u64,
    /// Empty if the limit was lifted.
    pub keys: Vec<PublicKey>,
}

impl RequiredSigners {
    /// The highest rank counts. Of two concurrent changes, one that requires keys wins over one that requires none.
    pub(crate) fn rank(&self) -> (u64, Vec<String>) {
        let keys = self.keys.iter().map(PublicKey::to_string);
        (self.since, keys.collect())
    }
}

/// The signers whose paths a push leaves out.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedSigners {
    /// The version of the configuration that set them.
    pub since: u64,
    pub keys: Vec<PublicKey>,
    /// The keys that are known only by name.
    pub names: Vec<String>,
}

impl SkippedSigners {
    /// The highest rank counts.
    pub(crate) fn rank(&self) -> (u64, Vec<u8>) {
        (self.since, postcard::to_vec(self).expect("plain data"))
    }
}

/// Leaves out the trailing fields that have their default. Postcard encodes the nested tuples as one flat sequence.
impl Serialize for CacheConfig {
    fn serialize<S: Serializer>(&self, to: S) -> Result<S::Ok, S::Error> {
        let identity = (&self.genesis, self.version, &self.public_keys);
        let settings = (self.priority, self.public, &self.store_dir, self.retention);
        let first = (identity, settings, self.destroyed);
        let later = (self.keep_references, &self.history, &self.required);
        if self.skipped.is_some() || self.cache_everything.is_some() {
            let skipping = (&self.skipped, self.cache_everything);
            return (first, later, self.tenant, skipping).serialize(to);
        }
        if self.tenant.is_some() {
            return (first, later, self.tenant).serialize(to);
        }
        if self.required.is_some() {
            return (first, later).serialize(to);
        }
        match (self.keep_references, self.history.is_empty()) {
            (true, true) => first.serialize(to),
            (keep, true) => (first, keep).serialize(to),
            (keep, false) => (first, keep, &self.history).serialize(to),
        }
    }
}

fn true_if_absent<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(bool::deserialize(deserializer).unwrap_or(true))
}

impl CacheConfig {
    /// The first version of a public cache, without keys or limits.
    pub fn new(genesis: CacheGenesis) -> Self {
        Self {
            genesis,
            version: 1,
            public_keys: Vec::new(),
            priority: 0,
            public: true,
            store_dir: StoreDir::default(),
            retention: None,
            destroyed: false,
            keep_references: true,
            history: Vec::new(),
            required: None,
            tenant: None,
            skipped: None,
            cache_everything: None,
        }
    }

    /// The keys a path's signature is checked against.
    pub fn trusted_keys(&self) -> TrustedKeys {
        TrustedKeys::new(self.public_keys.iter().cloned())
    }

    /// From this version on, a pushed path needs a signature by one of `keys`, unless that is empty.
    pub fn require_signed_by(&mut self, keys: Vec<PublicKey>) {
        let since = self.version;
        self.required = Some(RequiredSigners { since, keys });
    }

    /// From this version on, the cache is a tenant's, or no longer.
    pub fn set_tenant_mark(&mut self, is_set: bool) {
        let since = self.version;
        self.tenant = Some(CacheFlag { since, is_set });
    }

    /// From this version on, pushes leave out the paths that these keys have signed.
    pub fn skip_signed_by(&mut self, keys: Vec<PublicKey>, names: Vec<String>) {
        let since = self.version;
        self.skipped = Some(SkippedSigners { since, keys, names });
    }

    /// From this version on, pushes leave out no path for its signatures, or do so again.
    pub fn set_cache_everything(&mut self, is_set: bool) {
        let since = self.version;
        self.cache_everything = Some(CacheFlag { since, is_set });
    }

    /// Whether the encoding is so long that members would refuse to read it.
    pub fn is_too_long(&self) -> bool {
        postcard::to_vec(self).expect("plain data").len() > Self::LEN_MAX
    }
}

impl Signed<CacheConfig> {
    /// The configuration, if the owner that its genesis names signed it.
    pub fn verify_owner(&self) -> Result<&CacheConfig, SignedError> {
        self.verify(&self.value().genesis.owner)
    }
}

impl Statement for CacheConfig {
    const DOMAIN: &'static str = "attic-node cache config 1";
    const LEN_MAX: usize = 8 * 1024;
}

/// Gives a member one of a cache's keys, and with it a right. The grant with the highest epoch counts.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyGrant {
    pub cache: CacheId,
    pub node: NodeId,
    pub right: CacheRight,
    /// The number of the key. It grows each time that the key is rotated.
    pub epoch: u32,
    /// The key that the right needs, encrypted for the recipient.
    pub sealed: Vec<u8>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum CacheRight {
    /// To read a private cache.
    Read,
    Sign,
    /// To own a cache, and to read it if it is private. It [backs up](crate::private::put_into_escrow) the owner key.
    Own,
}

impl Statement for KeyGrant {
    const DOMAIN: &'static str = "attic-node grant 1";
    const LEN_MAX: usize = 1024;
}

const CACHE_ID_CONTEXT: &[u8] = b"attic-node cache 1";

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;

    /// The encoding is compatible with older versions in both directions.
    #[test]
    fn keep_references_encoding_is_backward_compatible() {
        let owner = Identity::from_seed([1; 32]);
        let config = |keep_references: bool| CacheConfig {
            genesis: CacheGenesis {
                name: "main".parse().unwrap(),
                owner: owner.node_id(),
                nonce: [3; 16],
            },
            version: 7,
            public_keys: Vec::new(),
            priority: 40,
            public: true,
            store_dir: StoreDir::default(),
            retention: Some(86_400),
            destroyed: false,
            keep_references,
            history: Vec::new(),
            required: None,
            tenant: None,
            skipped: None,
            cache_everything: None,
        };
        let encode = |keep_references| Signed::new(config(keep_references), &owner).encode();
        let [keeping, not_keeping] = [true, false].map(encode);
        // Behind the signature only the last byte differs.
        assert_eq!([&keeping[64..], &[0]].concat(), not_keeping[64..]);
        for (bytes, keep_references) in [(&keeping, true), (&not_keeping, false)] {
            let read = Signed::<CacheConfig>::decode(bytes).unwrap();
            assert_eq!(read.verify_owner(), Ok(&config(keep_references)));
        }
    }
}
