//! Creates and opens the grants that give one member the key of a private cache.

use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use crate::identity::Identity;
use crate::ids::ClusterId;
use crate::membership::certificate::Certificate;
use crate::membership::sealing::{OpeningKey, ScopeKey, SealError, SealingKey, SecretContext};
use crate::private::EpochKey;
use crate::record::{CacheGenesis, CacheRight, KeyGrant};
use crate::signed::Signed;

/// The plaintext of a grant: the key, and the cache's genesis. The cache's id is the hash of the genesis, which names
/// the owner. So even a node that does not know the cache yet can check the grant's signature.
#[derive(Serialize, Deserialize)]
pub(super) struct KeyGrantPlaintext {
    pub(super) genesis: CacheGenesis,
    pub(super) key: [u8; 32],
}

impl KeyGrantPlaintext {
    /// Encrypts the secret for `context.recipient`, whose key is `to`. `random` must be fresh for every call.
    pub(super) fn seal(
        &self,
        context: &SecretContext,
        to: &SealingKey,
        random: [u8; 32],
    ) -> Result<Vec<u8>, SealError> {
        let encoded = Zeroizing::new(postcard::to_vec(self).expect("plain data"));
        to.seal(context, &encoded, random)
    }

    /// Opens a grant of the `expected` right. `None` unless the cache's owner made it for `opening_key`.
    pub(super) fn open(
        grant: &Signed<KeyGrant>,
        expected: CacheRight,
        opening_key: &OpeningKey,
        cluster: ClusterId,
    ) -> Option<Self> {
        let KeyGrant { cache, node, .. } = *grant.value();
        if grant.value().right != expected {
            return None;
        }
        let context = SecretContext {
            cluster,
            cache,
            recipient: node,
        };
        let plain = opening_key.open(&context, &grant.value().sealed).ok()?;
        let (secret, _) = postcard::take_from_bytes::<Self>(&plain).ok()?;
        let is_from_owner =
            secret.genesis.cache_id() == cache && grant.verify(&secret.genesis.owner).is_ok();
        is_from_owner.then_some(secret)
    }
}

/// Gives the member named in `reader` the key of a private cache. `random` must be fresh for every call.
///
/// **Errors**: [`SealError::Key`] if the reader's sealing key is invalid.
pub fn grant_read(
    owner: &Identity,
    genesis: &CacheGenesis,
    key: &EpochKey,
    reader: &Certificate,
    random: [u8; 32],
) -> Result<Signed<KeyGrant>, SealError> {
    let cache = genesis.cache_id();
    let context = SecretContext {
        cluster: reader.cluster,
        cache,
        recipient: reader.node,
    };
    let secret = KeyGrantPlaintext {
        genesis: genesis.clone(),
        key: *key.key().as_bytes(),
    };
    let grant = KeyGrant {
        cache,
        node: reader.node,
        right: CacheRight::Read,
        epoch: key.epoch(),
        sealed: secret.seal(&context, &reader.sealing_key, random)?,
    };
    Ok(Signed::new(grant, owner))
}

/// Opens a read grant into the cache's genesis and key. `None` unless the cache's owner made it for `opening_key`.
pub fn open_read_grant(
    grant: &Signed<KeyGrant>,
    opening_key: &OpeningKey,
    cluster: ClusterId,
) -> Option<(CacheGenesis, EpochKey)> {
    let secret = KeyGrantPlaintext::open(grant, CacheRight::Read, opening_key, cluster)?;
    let key = EpochKey::new(grant.value().epoch, ScopeKey::from_bytes(secret.key))?;
    Some((secret.genesis, key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::fixture::{self, identity};

    const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);

    fn certificate(number: u8) -> Certificate {
        Certificate {
            cluster: CLUSTER,
            ..fixture::certificate(number)
        }
    }

    fn genesis(owner: &Identity) -> CacheGenesis {
        CacheGenesis {
            name: "vault".parse().unwrap(),
            owner: owner.node_id(),
            nonce: [3; 16],
        }
    }

    #[test]
    fn only_the_reader_opens_its_grant() {
        let [owner, reader, other] = [1, 2, 3].map(identity);
        let key = EpochKey::derive(&[4; 32], 5).unwrap();
        let genesis = genesis(&owner);
        let grant = grant_read(&owner, &genesis, &key, &certificate(2), [6; 32]).unwrap();
        let (found, opened) =
            open_read_grant(&grant, &OpeningKey::from_identity(&reader), CLUSTER).unwrap();
        assert_eq!((&found, opened.to_bytes()), (&genesis, key.to_bytes()));
        assert!(open_read_grant(&grant, &OpeningKey::from_identity(&other), CLUSTER).is_none());
        let elsewhere = ClusterId::from_bytes([9; 16]);
        assert!(open_read_grant(&grant, &OpeningKey::from_identity(&reader), elsewhere).is_none());
        assert!(!grant.encode().windows(5).any(|window| window == b"vault"));
        let again = Signed::<KeyGrant>::decode(&grant.encode()).unwrap();
        assert!(open_read_grant(&again, &OpeningKey::from_identity(&reader), CLUSTER).is_some());
    }

    #[test]
    fn only_the_owner_grants_read_access() {
        let [owner, thief, reader] = [1, 2, 3].map(identity);
        let key = EpochKey::derive(&[4; 32], 5).unwrap();
        let reader_key = OpeningKey::from_identity(&reader);
        let reader = certificate(3);
        // A grant not signed by the cache's owner.
        let stolen = grant_read(&thief, &genesis(&owner), &key, &reader, [6; 32]).unwrap();
        assert!(open_read_grant(&stolen, &reader_key, CLUSTER).is_none());
        // The thief's own cache under the id of another.
        let own = grant_read(&thief, &genesis(&thief), &key, &reader, [6; 32]).unwrap();
        let mut grant = own.value().clone();
        grant.cache = genesis(&owner).cache_id();
        let passed_off = Signed::new(grant, &thief);
        assert!(open_read_grant(&passed_off, &reader_key, CLUSTER).is_none());
        // A right of another kind.
        let good = grant_read(&owner, &genesis(&owner), &key, &reader, [6; 32]).unwrap();
        let mut grant = good.value().clone();
        grant.right = CacheRight::Sign;
        let other_right = Signed::new(grant, &owner);
        assert!(open_read_grant(&other_right, &reader_key, CLUSTER).is_none());
    }
}
