//! Implements key escrow, which lets administrators own every cache, and caches survive the loss of all nodes.
//!
//! The node that creates a cache stores its owner key, and also publishes it in its log, sealed to the cluster key.
//! Keepers copy the log to the bucket, from where `cluster rebuild` takes it.
//!
//! A cache that predates escrow is added when its creator starts. A private cache cannot be rebuilt without its escrow,
//! so its paths are not reported as durable until the bucket has that record.

use attic_p2p::ids::CacheId;
use attic_p2p::private::{open_escrow, put_into_escrow};
use attic_p2p::record::{CacheGenesis, CacheRight, Record};
use attic_p2p::signed::{Signed, StatementSigner};

use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::context::ClusterContext;
use crate::cluster::files::ClusterFileError;
use crate::sys::random::random;

impl CacheConfigWriter {
    /// Returns the seed of a cache's owner key, if this node has created the cache or is an administrator.
    pub(crate) fn owner_seed(&self, id: &CacheId) -> Result<Option<[u8; 32]>, ClusterFileError> {
        let from_escrow = || {
            let key = self.context.members.admin_key().ok()?;
            let directory = self.context.view.directory();
            let grants = directory.grants(*id, key.public(), CacheRight::Own);
            let grant = Signed::clone(grants.first()?);
            drop(directory);
            Some(*open_escrow(&grant, &key, self.context.members.cluster())?.owner_seed)
        };
        Ok(self
            .context
            .members
            .files
            .owner_seed(id)?
            .or_else(from_escrow))
    }

    /// Puts an owned cache into escrow, unless its escrow is current.
    pub(crate) fn put_into_escrow(&self, genesis: &CacheGenesis, owner_seed: &[u8; 32]) {
        let cache = genesis.cache_id();
        if self.is_in_escrow(cache) {
            return;
        }
        let epoch = self.context.reader_keys.epoch(cache);
        let members = self.context.members.view();
        match put_into_escrow(owner_seed, genesis, epoch, &members.genesis, random()) {
            Ok(grant) => self.context.log.append(vec![Record::Grant(grant)]).detach(),
            Err(error) => tracing::warn!(%error, "nothing can be sealed to the cluster's key"),
        }
    }

    /// Returns whether the cache's escrow covers the newest epoch that this node knows.
    pub(crate) fn is_in_escrow(&self, cache: CacheId) -> bool {
        let ClusterContext { view, members, .. } = &self.context;
        let cluster = members.view().genesis.cluster_key;
        let epoch = self.context.reader_keys.epoch(cache);
        view.has_grant(cache, cluster, CacheRight::Own, epoch)
    }

    /// Returns whether the bucket has the cache's current escrow record. `dot` is the id of such a record.
    pub(crate) fn is_escrow_durable(&self, cache: CacheId) -> bool {
        let epoch = self.context.reader_keys.epoch(cache);
        let directory = self.context.view.directory();
        let mut escrows = directory.escrows(cache).into_iter();
        escrows.any(|(dot, escrow_epoch)| escrow_epoch >= epoch && directory.is_durable(dot))
    }
}
