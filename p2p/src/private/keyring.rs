//! A node's keys to private caches, with which it seals and unseals their records.

use std::collections::BTreeMap;

use thiserror::Error;

use crate::directory::RecordUnsealer;
use crate::ids::{CacheId, ClusterId, NodeId};
use crate::membership::sealing::{NONCE_LEN, RecordContext};
use crate::private::EpochKey;
use crate::raw_record::RecordError;
use crate::record::{Record, SealedRecord};

/// The newest key of every private cache that a node may read. A node that receives a key builds a new keyring.
#[derive(Clone, Debug)]
pub struct Keyring {
    cluster: ClusterId,
    keys: BTreeMap<CacheId, EpochKey>,
}

impl Keyring {
    pub const CACHES_MAX: usize = 1024;

    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            keys: BTreeMap::new(),
        }
    }

    /// Adds a key. Returns false if the keyring is full or already has this or a later epoch.
    pub fn insert(&mut self, cache: CacheId, key: EpochKey) -> bool {
        let known = self.keys.get(&cache).map(EpochKey::epoch);
        let is_full = known.is_none() && self.keys.len() >= Self::CACHES_MAX;
        if is_full || known >= Some(key.epoch()) {
            return false;
        }
        self.keys.insert(cache, key);
        true
    }

    pub fn newest(&self, cache: CacheId) -> Option<&EpochKey> {
        self.keys.get(&cache)
    }

    /// Seals a record of `author` for the readers of `cache`, with the newest key. `nonce` must be random and unique.
    pub fn seal(
        &self,
        author: NodeId,
        cache: CacheId,
        record: &Record,
        nonce: [u8; NONCE_LEN],
    ) -> Result<Record, SealRecordError> {
        let newest = self.newest(cache).ok_or(SealRecordError::NoKey(cache))?;
        let encoded = record.encode()?;
        let epoch = newest.epoch();
        let context = self.context(author, cache, epoch);
        let ciphertext = newest.key().seal(&context, &nonce, &encoded);
        Ok(Record::Sealed(SealedRecord {
            cache,
            epoch,
            nonce,
            ciphertext,
        }))
    }

    /// The data that is authenticated with a record, so that it cannot be replayed by another author or elsewhere.
    fn context(&self, author: NodeId, cache: CacheId, epoch: u32) -> RecordContext {
        RecordContext {
            cluster: self.cluster,
            cache,
            epoch: epoch.into(),
            author,
        }
    }
}

impl RecordUnsealer for Keyring {
    fn unseal(&self, author: NodeId, sealed: &SealedRecord) -> Option<Vec<u8>> {
        let key = self.newest(sealed.cache)?.key_at(sealed.epoch)?;
        let context = self.context(author, sealed.cache, sealed.epoch);
        key.open(&context, &sealed.nonce, &sealed.ciphertext).ok()
    }
}

#[derive(Debug, Error)]
pub enum SealRecordError {
    #[error("no key of cache {0}")]
    NoKey(CacheId),
    /// The record has no wire form.
    #[error(transparent)]
    Record(#[from] RecordError),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::NarTag;

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
    const CACHE: CacheId = CacheId::from_bytes([2; 16]);
    const AUTHOR: NodeId = NodeId::from_bytes([3; 32]);

    fn keyring(epoch: u32) -> Keyring {
        let mut keyring = Keyring::new(CLUSTER);
        let key = EpochKey::derive(&[4; 32], epoch).unwrap();
        assert!(keyring.insert(CACHE, key));
        keyring
    }

    fn sealed(keyring: &Keyring) -> SealedRecord {
        let have = Record::Have(vec![NarTag::from_bytes(*b"theirtag")]);
        match keyring.seal(AUTHOR, CACHE, &have, [5; 24]) {
            Ok(Record::Sealed(sealed)) => sealed,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn key_opens_earlier_epochs_but_not_later() {
        let old = keyring(1);
        let new = keyring(2);
        assert!(new.unseal(AUTHOR, &sealed(&old)).is_some());
        assert!(new.unseal(AUTHOR, &sealed(&new)).is_some());
        assert!(old.unseal(AUTHOR, &sealed(&new)).is_none());
    }

    #[test]
    fn sealed_record_is_opaque_and_bound_to_its_context() {
        let keyring = keyring(1);
        let good = sealed(&keyring);
        let encoded = Record::Sealed(good.clone()).encode().unwrap();
        assert!(!encoded.windows(8).any(|window| window == b"theirtag"));
        let plain = keyring.unseal(AUTHOR, &good).unwrap();
        assert!(plain.windows(8).any(|window| window == b"theirtag"));
        assert!(keyring.unseal(NodeId::from_bytes([9; 32]), &good).is_none());
        let other_cache = SealedRecord {
            cache: CacheId::from_bytes([9; 16]),
            ..good.clone()
        };
        let other_epoch = SealedRecord { epoch: 0, ..good };
        for elsewhere in [other_cache, other_epoch] {
            assert!(keyring.unseal(AUTHOR, &elsewhere).is_none());
        }
    }

    #[test]
    fn only_newer_keys_are_taken_and_not_for_too_many_caches() {
        let key = |epoch| EpochKey::derive(&[4; 32], epoch).unwrap();
        let mut keyring = keyring(2);
        assert!(!keyring.insert(CACHE, key(1)));
        assert!(!keyring.insert(CACHE, key(2)));
        assert!(keyring.insert(CACHE, key(3)));
        for number in 1..Keyring::CACHES_MAX as u128 {
            let cache = CacheId::from_bytes(number.to_be_bytes());
            assert!(keyring.insert(cache, key(1)));
        }
        assert!(!keyring.insert(CacheId::from_bytes([8; 16]), key(1)));
        assert!(keyring.insert(CACHE, key(4)));
    }

    #[test]
    fn sealing_fails_without_a_key() {
        let keyring = Keyring::new(CLUSTER);
        let have = Record::Have(Vec::new());
        let outcome = keyring.seal(AUTHOR, CACHE, &have, [5; 24]);
        assert!(matches!(outcome, Err(SealRecordError::NoKey(CACHE))));
    }
}
