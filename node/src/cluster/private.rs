//! Stores and distributes the keys of private caches.
//!
//! Records of a private cache are sealed ([`attic_p2p::private`]). The cache's creator derives its
//! keys from the owner seed, grants the newest to every member with read or write scope, and
//! rotates it when a recipient loses access. Members find their grants in the log, sealed to them.
//!
//! Each key is written to disk before use, so that records can be unsealed after a restart.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::directory::Change;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, ClusterId, NodeId};
use attic_p2p::log::LogError;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::revocation::Subject;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::private::{EpochKey, Keyring, SealRecordError, grant_read, open_read_grant};
use attic_p2p::record::{CacheGenesis, Record, Right};
use attic_store::CacheName;
use parking_lot::Mutex;
use thiserror::Error;

use crate::cluster::files::{ClusterFileError, ClusterFiles};
use crate::cluster::members::Members;
use crate::cluster::view::{DirectoryView, may_know};
use crate::sys::random::random;

/// The keys of the private caches that this node may read. All methods block.
pub(crate) struct PrivateKeys {
    me: NodeId,
    cluster: ClusterId,
    opening_key: OpeningKey,
    files: ClusterFiles,
    view: DirectoryView,
    members: Arc<Members>,
    /// Locked while keys change. The directory has the same keyring or is about to.
    keyring: Mutex<Arc<Keyring>>,
    /// Grants issued since startup, which may not be in the log yet.
    given: Mutex<BTreeSet<(CacheId, NodeId, u32)>>,
}

/// Inputs for [`PrivateKeys`].
pub(crate) struct Parts {
    pub(crate) me: NodeId,
    pub(crate) opening_key: OpeningKey,
    pub(crate) files: ClusterFiles,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<Members>,
    /// The keyring that the directory uses.
    pub(crate) keyring: Arc<Keyring>,
}

/// The keys that are on disk.
///
/// **Errors**: a file cannot be read or is damaged.
pub(crate) fn load(files: &ClusterFiles, cluster: ClusterId) -> Result<Keyring, ClusterFileError> {
    let mut keyring = Keyring::new(cluster);
    for (cache, key) in files.epoch_keys()? {
        keyring.insert(cache, key);
    }
    Ok(keyring)
}

impl PrivateKeys {
    pub(crate) fn new(parts: Parts) -> PrivateKeys {
        PrivateKeys {
            me: parts.me,
            cluster: parts.members.view().genesis.cluster_id(),
            opening_key: parts.opening_key,
            files: parts.files,
            view: parts.view,
            members: parts.members,
            keyring: Mutex::new(parts.keyring),
            given: Mutex::default(),
        }
    }

    /// Whether this node has a key for the private cache.
    pub(crate) fn has(&self, cache: CacheId) -> bool {
        self.keyring.lock().newest(cache).is_some()
    }

    /// The epoch of this node's newest key, or 0 without a key, as for a public cache.
    pub(crate) fn epoch(&self, cache: CacheId) -> u32 {
        self.keyring.lock().newest(cache).map_or(0, EpochKey::epoch)
    }

    /// Seals records for the readers of a private cache.
    ///
    /// **Errors**: a record cannot be sealed; the caller must not publish any of them.
    pub(crate) fn seal(
        &self,
        cache: CacheId,
        records: &[Record],
    ) -> Result<Vec<Record>, SealRecordError> {
        let keyring = Arc::clone(&self.keyring.lock());
        let seal = |record| keyring.seal(self.me, cache, record, random());
        records.iter().map(seal).collect()
    }

    /// Makes the first key of a cache that this node founds.
    ///
    /// **Errors**: [`PrivateKeyError`]; there is no key then.
    pub(crate) fn found(
        &self,
        cache: CacheId,
        owner_seed: &[u8; 32],
    ) -> Result<(), PrivateKeyError> {
        let first = EpochKey::derive(owner_seed, 1).ok_or(PrivateKeyError::UsedUp(cache))?;
        self.take(cache, first).map(drop)
    }

    /// Installs the keys granted to this node. Returns the changes from newly unsealed records.
    pub(crate) fn take_granted(&self) -> Result<Vec<Change>, PrivateKeyError> {
        let keyring = Arc::clone(&self.keyring.lock());
        let grants = self.view.read_grants(self.me);
        let news = grants.iter().filter(|grant| {
            let known = keyring.newest(grant.value().cache).map(EpochKey::epoch);
            known < Some(grant.value().epoch)
        });
        let mut changes = Vec::new();
        for grant in news {
            let opened = open_read_grant(grant, &self.opening_key, self.cluster);
            let Some((genesis, key)) = opened else {
                continue;
            };
            let own = self.members.certificate();
            if own.is_some_and(|own| may_know(&own.value().scopes, &genesis.name)) {
                tracing::debug!(cache = %genesis.name, "received the key to read a private cache");
                changes.extend(self.take(genesis.cache_id(), key)?);
            }
        }
        Ok(changes)
    }

    /// Creates the missing read grants of an owned cache. Rotates the key first if a holder of the
    /// newest key has lost access.
    pub(crate) fn grants(
        &self,
        genesis: &CacheGenesis,
        owner_seed: &[u8; 32],
    ) -> Result<Vec<Record>, PrivateKeyError> {
        let (cache, owner) = (genesis.cache_id(), Identity::from_seed(*owner_seed));
        let key = self.current_key(genesis, owner_seed)?;
        let readers = self
            .view
            .members()
            .into_iter()
            .filter(|member| member.node != self.me && self.is_reader(member, &genesis.name));
        let mut records = Vec::new();
        for reader in readers {
            if self.was_given(cache, reader.node, key.epoch()) {
                continue;
            }
            match grant_read(&owner, genesis, &key, &reader, random()) {
                Ok(grant) => {
                    tracing::info!(node = %reader.node, cache = %genesis.name, "made a node a reader");
                    self.given.lock().insert((cache, reader.node, key.epoch()));
                    records.push(Record::Grant(grant));
                }
                Err(error) => {
                    tracing::warn!(node = %reader.node, %error, "a member cannot be given a key");
                }
            }
        }
        Ok(records)
    }

    /// The key to grant to readers, rotated if necessary.
    fn current_key(
        &self,
        genesis: &CacheGenesis,
        owner_seed: &[u8; 32],
    ) -> Result<EpochKey, PrivateKeyError> {
        let cache = genesis.cache_id();
        let granted = self.view.granted(cache, Right::Read);
        let said = granted.iter().map(|grant| grant.value().epoch);
        let on_disk = self.keyring.lock().newest(cache).map(EpochKey::epoch);
        let epoch = said.chain(on_disk).max().unwrap_or(1);
        let in_log = granted.iter().filter(|grant| grant.value().epoch == epoch);
        let mut given: BTreeSet<NodeId> = in_log.map(|grant| grant.value().node).collect();
        let newest = |(of, _, at): &&(CacheId, NodeId, u32)| (*of, *at) == (cache, epoch);
        given.extend(
            self.given
                .lock()
                .iter()
                .filter(newest)
                .map(|(_, node, _)| *node),
        );
        let lost = given
            .iter()
            .any(|node| self.is_shut_out(*node, &genesis.name));
        let next = EpochKey::derive(owner_seed, epoch + u32::from(lost));
        let key = next.ok_or(PrivateKeyError::UsedUp(cache))?;
        if lost {
            tracing::info!(cache = %genesis.name, "a reader lost access: the cache has a new key");
        }
        self.take(cache, key.clone())?;
        Ok(key)
    }

    /// Stores a key if it is new, and unseals records with it.
    fn take(&self, cache: CacheId, key: EpochKey) -> Result<Vec<Change>, PrivateKeyError> {
        let mut current = self.keyring.lock();
        let mut next = Keyring::clone(&current);
        if !next.insert(cache, key.clone()) {
            return Ok(Vec::new());
        }
        self.files.write_epoch_key(&cache, &key)?;
        let next = Arc::new(next);
        *current = Arc::clone(&next);
        Ok(self.view.set_keys(next)?)
    }

    fn was_given(&self, cache: CacheId, node: NodeId, epoch: u32) -> bool {
        self.given.lock().contains(&(cache, node, epoch))
            || self.view.has_grant(cache, node, Right::Read, epoch)
    }

    fn is_reader(&self, member: &Certificate, name: &CacheName) -> bool {
        may_know(&member.scopes, name) && !self.is_shut_out(member.node, name)
    }

    /// Whether a node definitely may not read a cache. A missing certificate is not enough, since
    /// the node's log may not have arrived yet.
    pub(crate) fn is_shut_out(&self, node: NodeId, name: &CacheName) -> bool {
        let revocations = &self.members.view().revocations;
        revocations.of(Subject::Node(node)).is_some()
            || self.view.is_out(node)
            || self
                .view
                .member(node)
                .is_some_and(|member| !may_know(&member.scopes, name))
    }
}

/// An error installing or deriving keys.
#[derive(Debug, Error)]
pub(crate) enum PrivateKeyError {
    /// The cache's readers changed too often.
    #[error("cache {0} has no keys left: make another")]
    UsedUp(CacheId),
    #[error(transparent)]
    File(#[from] ClusterFileError),
    /// The logs cannot be read again.
    #[error("open sealed records")]
    Log(#[from] LogError),
}
