//! Copies the paths and keys of private caches from the logs to this node's permanent history, which keeps those paths
//! from being made public by accident.
//!
//! The logs alone are not enough: they forget an expired path when they are compacted, and a retired key at once.

use std::collections::BTreeMap;

use attic_p2p::directory::DirectoryChange;
use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;

use crate::caches::CacheError;
use crate::caches::audience::PrivateCacheId;
use crate::caches::private_history::HistoryUpdate;
use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::steps::CacheSelection;

impl DirectoryApplier {
    pub(super) fn remember_private_caches(
        &self,
        selection: &CacheSelection,
    ) -> Result<(), CacheError> {
        self.remember_private(selection, |id| {
            self.context.view.directory().all_known_paths(id)
        })
    }

    pub(super) fn remember_private_paths(
        &self,
        changes: &[DirectoryChange],
    ) -> Result<(), CacheError> {
        let mut changed = BTreeMap::<CacheId, Vec<StorePathHash>>::new();
        for change in changes {
            if let DirectoryChange::Path { cache, hash } = change {
                changed.entry(*cache).or_default().push(*hash);
            }
        }
        self.remember_private(&CacheSelection::affected_by(changes), |id| {
            let mut paths = changed.remove(&id).unwrap_or_default();
            paths.retain(|hash| self.context.view.directory().has_ever_had(id, *hash));
            paths
        })
    }

    /// Adds each selected private cache to the history: its keys, the paths from `paths_of`, and its tenant mark.
    ///
    /// **Errors**: the history file cannot be written. The history in memory is complete even then.
    fn remember_private(
        &self,
        selection: &CacheSelection,
        mut paths_of: impl FnMut(CacheId) -> Vec<StorePathHash>,
    ) -> Result<(), CacheError> {
        let directory = self.context.view.directory();
        let private: Vec<_> = directory
            .private_caches()
            .filter(|(id, _)| selection.contains(*id))
            .map(|(id, config)| (id, config.clone(), directory.tenant_mark(id)))
            .collect();
        drop(directory);
        let mut written = Ok(());
        for (id, config, mark) in private {
            let contents = HistoryUpdate {
                paths: &paths_of(id),
                keys: &config.public_keys,
                has_stored_paths: false,
                is_tenant_cache: mark.map(|mark| mark.is_set),
            };
            let history = &self.context.local.caches.private_history;
            // Only the last result matters, because a successful write includes the data of earlier failed ones.
            written = history.remember(&PrivateCacheId::from_config(id, &config), contents);
        }
        Ok(written?)
    }
}
