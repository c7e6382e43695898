//! Stores and distributes the keys of private caches.
//!
//! Every member has all logs, so the records of a private cache are sealed in them. The cache's owners derive its keys
//! from the secret owner seed. They grant the newest key to every member that may read or write, and start a new epoch
//! when a recipient loses access.
//!
//! A new key is used at once, so that a full disk cannot hide private paths. It is saved afterwards, so that records
//! can be unsealed after a restart.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::log::LogError;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::private::{
    EpochKey, Keyring, SealRecordError, grant_read, open_escrow, open_read_grant,
};
use attic_p2p::record::{CacheGenesis, CacheRight, KeyGrant, Record};
use attic_p2p::signed::{Signed, StatementSigner};
use attic_store::CacheName;
use parking_lot::{Mutex, RwLock, RwLockUpgradableReadGuard};
use thiserror::Error;

use crate::cluster::files::ClusterFileError;
use crate::cluster::membership::members::MembershipState;
use crate::directory::view::DirectoryView;
use crate::sys::random::random;

/// The read keys of the private caches that this node may read.
///
/// The `LogWriter` seals records with it. The `DirectoryApplier` installs granted keys, and the `CacheConfigWriter`
/// creates grants. The replica gets the same keyring. All methods block.
pub(crate) struct PrivateCacheKeys {
    /// This node's secret key, which decrypts the grants that are sealed to it.
    pub(crate) opening_key: OpeningKey,
    view: DirectoryView,
    members: Arc<MembershipState>,
    /// The write lock is held while a key is added, until the replica has the new keyring too.
    pub(crate) keyring: RwLock<Arc<Keyring>>,
    /// The recipients of grants since startup, by cache and epoch. The log may not have these grants yet.
    given: Mutex<BTreeMap<(CacheId, u32), BTreeSet<NodeId>>>,
    /// The caches whose newest key is not on disk yet.
    unsaved: Mutex<BTreeSet<CacheId>>,
}

impl PrivateCacheKeys {
    pub(crate) fn new(
        identity: &Identity,
        view: DirectoryView,
        members: Arc<MembershipState>,
        keyring: Arc<Keyring>,
    ) -> Self {
        Self {
            opening_key: OpeningKey::from_identity(identity),
            view,
            members,
            keyring: RwLock::new(keyring),
            given: Mutex::default(),
            unsaved: Mutex::default(),
        }
    }

    pub(crate) fn has_key_for(&self, cache: CacheId) -> bool {
        self.keyring.read().newest(cache).is_some()
    }

    /// Returns the epoch of this node's newest key for the cache, or 0 if it has none, as for a public cache.
    pub(crate) fn epoch(&self, cache: CacheId) -> u32 {
        self.keyring.read().newest(cache).map_or(0, EpochKey::epoch)
    }

    /// Seals records for the readers of a private cache.
    ///
    /// **Errors**: a record cannot be sealed; the caller must not publish any of them.
    pub(crate) fn seal(
        &self,
        cache: CacheId,
        records: &[Record],
    ) -> Result<Vec<Record>, SealRecordError> {
        let keyring = Arc::clone(&self.keyring.read());
        records
            .iter()
            .map(|record| keyring.seal(self.view.me, cache, record, random()))
            .collect()
    }

    /// Derives and saves the first key of a cache that this node creates.
    pub(crate) fn init(&self, cache: CacheId, seed: &[u8; 32]) -> Result<(), ReaderKeyError> {
        let first = EpochKey::derive(seed, 1).ok_or(ReaderKeyError::EpochsExhausted(cache))?;
        self.install(cache, first)?;
        self.save()
    }

    /// Writes the keys that were installed. After an error the next call writes the rest.
    pub(crate) fn save(&self) -> Result<(), ReaderKeyError> {
        let keyring = self.keyring.upgradable_read();
        let mut unsaved = self.unsaved.lock();
        while let Some(cache) = unsaved.first() {
            if let Some(key) = keyring.newest(*cache) {
                self.members.files.write_epoch_key(cache, key)?;
            }
            unsaved.pop_first();
        }
        Ok(())
    }

    /// Installs the keys granted to this node. Returns whether they unsealed any records.
    pub(crate) fn install_granted(&self) -> Result<bool, ReaderKeyError> {
        let cluster = self.members.cluster();
        let mut has_unsealed = false;
        // An administrator derives read keys from the owner seeds in escrow.
        if let Ok(cluster_key) = self.members.admin_key() {
            for grant in &self.newer_grants(cluster_key.public(), CacheRight::Own) {
                if let Some(key) =
                    open_escrow(grant, &cluster_key, cluster).and_then(|secret| secret.epoch_key())
                {
                    has_unsealed |= self.install(grant.value().cache, key)?;
                }
            }
        }
        for grant in &self.newer_grants(self.view.me, CacheRight::Read) {
            if let Some((genesis, key)) = open_read_grant(grant, &self.opening_key, cluster)
                && let Some(own) = self.members.effective_certificate()
                && own.scopes.may_decrypt(&genesis.name)
            {
                tracing::debug!(cache = %genesis.name, "received the key to read a private cache");
                has_unsealed |= self.install(genesis.cache_id(), key)?;
            }
        }
        Ok(has_unsealed)
    }

    /// Returns the grants to the recipient `to` whose epoch is newer than this node's key.
    fn newer_grants(&self, to: NodeId, right: CacheRight) -> Vec<Signed<KeyGrant>> {
        let keyring = Arc::clone(&self.keyring.read());
        let is_newer = |grant: &&Signed<KeyGrant>| {
            let KeyGrant { cache, epoch, .. } = grant.value();
            keyring.newest(*cache).map_or(0, EpochKey::epoch) < *epoch
        };
        let directory = self.view.directory();
        let grants = directory.grants_to(to, right);
        grants.filter(is_newer).cloned().collect()
    }

    /// Creates the missing read grants of an owned cache. It rotates the key first if a recipient of the newest key has
    /// lost access.
    pub(crate) fn create_grants(
        &self,
        genesis: &CacheGenesis,
        owner_seed: &[u8; 32],
    ) -> Result<Vec<Record>, ReaderKeyError> {
        let cache = genesis.cache_id();
        let owner = Identity::from_seed(*owner_seed);
        let key = self.current_key(genesis, owner_seed)?;
        let epoch = key.epoch();
        let given = self.recent_grantees(cache, epoch);
        let mut records = Vec::new();
        for reader in self.view.key_recipients() {
            let node = reader.node;
            let name = &genesis.name;
            let has_key = node == self.view.me
                || given.contains(&node)
                || self.view.has_grant(cache, node, CacheRight::Read, epoch);
            if has_key || !reader.scopes.may_decrypt(name) || self.is_excluded(node, name) {
                continue;
            }
            match grant_read(&owner, genesis, &key, &reader, random()) {
                Ok(grant) => {
                    tracing::info!(%node, cache = %name, "made a node a reader");
                    let mut given = self.given.lock();
                    given.entry((cache, epoch)).or_default().insert(node);
                    records.push(Record::Grant(grant));
                }
                Err(error) => tracing::warn!(%node, %error, "a member cannot be given a key"),
            }
        }
        Ok(records)
    }

    /// Returns the key to grant to readers: the newest known one or, if one of its recipients is excluded, the next.
    fn current_key(
        &self,
        genesis: &CacheGenesis,
        owner_seed: &[u8; 32],
    ) -> Result<EpochKey, ReaderKeyError> {
        let cache = genesis.cache_id();
        // `grantees` is newest first, unverified, and long (every CI job has a grant), so signatures are checked last.
        let grantees = self.view.directory().grantees(cache, CacheRight::Read);
        let is_signed = |epoch, node| self.view.has_grant(cache, node, CacheRight::Read, epoch);
        let is_excluded = |node| self.is_excluded(node, &genesis.name);
        let logged = grantees
            .iter()
            .find(|(epoch, node)| is_signed(*epoch, *node))
            .map(|(epoch, _)| *epoch);
        let installed = self.keyring.read().newest(cache).map(EpochKey::epoch);
        let epoch = logged.max(installed).unwrap_or(1);
        let recent = self.recent_grantees(cache, epoch);
        let lost = recent.into_iter().any(is_excluded)
            || grantees
                .iter()
                .any(|(of, node)| *of == epoch && is_excluded(*node) && is_signed(epoch, *node));
        let next = EpochKey::derive(owner_seed, epoch + u32::from(lost));
        let key = next.ok_or(ReaderKeyError::EpochsExhausted(cache))?;
        if lost {
            tracing::info!(cache = %genesis.name, "a reader lost access: the cache has a new key");
        }
        self.install(cache, key.clone())?;
        Ok(key)
    }

    /// Installs a key if it is new. Returns whether it unsealed any records.
    fn install(&self, cache: CacheId, key: EpochKey) -> Result<bool, ReaderKeyError> {
        let current = self.keyring.upgradable_read();
        let mut next = Keyring::clone(&current);
        if !next.insert(cache, key) {
            return Ok(false);
        }
        self.unsaved.lock().insert(cache);
        let mut current = RwLockUpgradableReadGuard::upgrade(current);
        *current = Arc::new(next);
        Ok(!self.view.replica().set_keys(current.clone())?.is_empty())
    }

    /// Returns the nodes that were granted this key since startup, except ended CI jobs whose logs were dropped.
    fn recent_grantees(&self, cache: CacheId, epoch: u32) -> BTreeSet<NodeId> {
        let mut given = self.given.lock();
        let nodes = given.entry((cache, epoch)).or_default();
        nodes.retain(|node| !self.view.is_forgotten(*node));
        nodes.clone()
    }

    /// Returns whether a node definitely may not read a cache. A missing certificate is not enough, since the node's
    /// log may not have arrived yet. `members` is asked besides the logs (`view`), as it knows of local changes first.
    pub(crate) fn is_excluded(&self, node: NodeId, name: &CacheName) -> bool {
        let membership = self.members.view();
        self.members.is_revoked(node)
            || membership
                .rights_of(&node)
                .is_some_and(|rights| !rights.scopes.may_decrypt(name))
            || self.view.is_excluded(node)
            || matches!(self.view.member(node), Some(member) if !member.scopes.may_decrypt(name))
    }
}

#[derive(Debug, Error)]
pub(crate) enum ReaderKeyError {
    /// The cache's readers changed too often.
    #[error("cache {0} has no keys left: make another")]
    EpochsExhausted(CacheId),
    #[error(transparent)]
    File(#[from] ClusterFileError),
    /// The node's cluster components must be restarted after this error.
    #[error("open sealed records")]
    Log(#[from] LogError),
}
