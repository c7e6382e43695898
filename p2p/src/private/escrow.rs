//! Seals a cache's owner key to the cluster key, in a [`KeyGrant`] that is stored in the logs. The cluster key can thus
//! recover every cache after the loss of all nodes.

use zeroize::Zeroizing;

use crate::identity::Identity;
use crate::ids::{CacheId, ClusterId};
use crate::membership::genesis::{ClusterGenesis, ClusterKey};
use crate::membership::sealing::{OpeningKey, SealError, SealingKey, SecretContext};
use crate::private::EpochKey;
use crate::private::read_grant::KeyGrantPlaintext;
use crate::record::{CacheGenesis, CacheRight, KeyGrant};
use crate::signed::Signed;

pub struct EscrowedKey {
    pub cache: CacheId,
    /// The seed of the owner key.
    pub owner_seed: Zeroizing<[u8; 32]>,
    /// The newest epoch at the time of escrow; 0 for a public cache.
    pub epoch: u32,
}

impl EscrowedKey {
    /// The key to read the cache; `None` for a public one.
    pub fn epoch_key(&self) -> Option<EpochKey> {
        EpochKey::derive(&self.owner_seed, self.epoch)
    }
}

/// Seals a cache's owner key to the cluster key, in a grant that the owner key signs. `epoch` is the newest epoch, or 0
/// for a public cache. `random` must be fresh for every call.
///
/// **Errors**: [`SealError::Key`] if the cluster's public key is invalid.
pub fn put_into_escrow(
    owner_seed: &[u8; 32],
    genesis: &CacheGenesis,
    epoch: u32,
    cluster: &ClusterGenesis,
    random: [u8; 32],
) -> Result<Signed<KeyGrant>, SealError> {
    let context = SecretContext {
        cluster: cluster.cluster_id(),
        cache: genesis.cache_id(),
        recipient: cluster.cluster_key,
    };
    let secret = KeyGrantPlaintext {
        genesis: genesis.clone(),
        key: *owner_seed,
    };
    let sealing_key = SealingKey::of_cluster(&cluster.cluster_key)?;
    let grant = KeyGrant {
        cache: context.cache,
        node: context.recipient,
        right: CacheRight::Own,
        epoch,
        sealed: secret.seal(&context, &sealing_key, random)?,
    };
    Ok(Signed::new(grant, &Identity::from_seed(*owner_seed)))
}

/// Opens an escrow grant. `None` unless it contains the cache's owner key.
pub fn open_escrow(
    grant: &Signed<KeyGrant>,
    key: &ClusterKey,
    cluster: ClusterId,
) -> Option<EscrowedKey> {
    let opening_key = OpeningKey::of_cluster(key);
    let secret = KeyGrantPlaintext::open(grant, CacheRight::Own, &opening_key, cluster)?;
    let owner_seed = Zeroizing::new(secret.key);
    let owner = Identity::from_seed(*owner_seed).node_id();
    (owner == secret.genesis.owner).then(|| EscrowedKey {
        cache: grant.value().cache,
        owner_seed,
        epoch: grant.value().epoch,
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::membership::fixture::{cluster_key as key, genesis as cluster};

    const SEED: [u8; 32] = [4; 32];

    fn genesis(owner_seed: [u8; 32]) -> CacheGenesis {
        CacheGenesis {
            name: "vault".parse().unwrap(),
            owner: Identity::from_seed(owner_seed).node_id(),
            nonce: [3; 16],
        }
    }

    #[test]
    fn only_the_cluster_key_opens_an_escrow() {
        let cluster = cluster();
        let genesis = genesis(SEED);
        let grant = put_into_escrow(&SEED, &genesis, 5, &cluster, [6; 32]).unwrap();
        let found = open_escrow(&grant, &key(), cluster.cluster_id()).unwrap();
        assert_eq!((found.cache, *found.owner_seed), (genesis.cache_id(), SEED));
        let read = found.epoch_key().map(|key| key.to_bytes());
        assert_eq!(read, EpochKey::derive(&SEED, 5).map(|key| key.to_bytes()));
        let other = ClusterKey::from_seed([9; 32]);
        assert!(open_escrow(&grant, &other, cluster.cluster_id()).is_none());
        let elsewhere = ClusterId::from_bytes([9; 16]);
        assert!(open_escrow(&grant, &key(), elsewhere).is_none());
        let encoded = grant.encode();
        for secret in [&b"vault"[..], &SEED] {
            let is_there = encoded.windows(secret.len()).any(|part| part == secret);
            assert!(!is_there, "{secret:?} lies open");
        }
    }

    #[test]
    fn a_public_cache_has_no_key_to_be_read_with() {
        let cluster = cluster();
        let genesis = genesis(SEED);
        let grant = put_into_escrow(&SEED, &genesis, 0, &cluster, [6; 32]).unwrap();
        let found = open_escrow(&grant, &key(), cluster.cluster_id()).unwrap();
        assert!(found.epoch_key().is_none());
    }

    /// Accepting a wrong owner key would lose the cache.
    #[test]
    fn escrow_with_a_wrong_owner_key_is_refused() {
        let cluster = cluster();
        let thief = [5; 32];
        let opens = |grant| open_escrow(grant, &key(), cluster.cluster_id()).is_some();
        let foreign = put_into_escrow(&thief, &genesis(SEED), 1, &cluster, [6; 32]).unwrap();
        assert!(!opens(&foreign), "another's cache");
        let own = put_into_escrow(&thief, &genesis(thief), 1, &cluster, [6; 32]).unwrap();
        assert!(opens(&own));
        let mut passed_off = own.value().clone();
        passed_off.cache = genesis(SEED).cache_id();
        let passed_off = Signed::new(passed_off, &Identity::from_seed(thief));
        assert!(!opens(&passed_off), "the id of another's cache");
        let mut right = own.value().clone();
        right.right = CacheRight::Read;
        let right = Signed::new(right, &Identity::from_seed(thief));
        assert!(!opens(&right), "another right");
    }
}
