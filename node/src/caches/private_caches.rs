//! Records the paths and keys of this node's private caches in the [history](super::private_history), a file that never
//! forgets, so that such a path is not made public by accident after it has left its cache. The keys are public signing
//! keys, including retired ones: a signature by one of them shows that a path comes from a private cache.

use attic_store::{PublicKey, Store, StorePathHash};

use crate::caches::audience::PrivateCacheId;
use crate::caches::private_history::HistoryUpdate;
use crate::caches::rows::for_each_row;
use crate::caches::{Cache, CacheError, CacheRegistry};
use crate::directory::view::DirectoryView;
use crate::sys::file::FileError;
use crate::sys::log::chain;

/// A private cache as the logs describe it.
pub(super) struct LoggedPrivateCache {
    pub(super) cache: PrivateCacheId,
    pub(super) is_tenant_cache: bool,
    keys: Vec<PublicKey>,
}

/// Returns the private caches whose records this node can read, destroyed ones included.
pub(super) fn logged_private_caches(view: &DirectoryView) -> Vec<LoggedPrivateCache> {
    let directory = view.directory();
    directory
        .private_caches()
        .map(|(id, config)| LoggedPrivateCache {
            cache: PrivateCacheId::from_config(id, config),
            is_tenant_cache: directory.tenant_mark(id).is_some_and(|mark| mark.is_set),
            keys: config.public_keys.clone(),
        })
        .collect()
}

impl CacheRegistry {
    /// Records paths of a private cache. Call this before they enter the cache, so that a crash forgets none.
    pub(super) fn remember_paths(
        &self,
        cache: &Cache,
        paths: &[StorePathHash],
    ) -> Result<(), FileError> {
        let Some(private) = cache.as_private() else {
            return Ok(());
        };
        let contents = HistoryUpdate {
            paths,
            ..HistoryUpdate::default()
        };
        self.private_history.remember(&private, contents)
    }

    /// Records keys of private caches that this machine's Nix uses, and that this node may not know otherwise.
    pub(crate) fn remember_foreign_keys(&self, keys: &[PublicKey]) -> Result<(), FileError> {
        if keys.is_empty() {
            return Ok(());
        }
        let contents = HistoryUpdate {
            keys,
            ..HistoryUpdate::default()
        };
        self.private_history
            .remember(&PrivateCacheId::foreign(), contents)
    }

    pub(crate) fn count_foreign_keys(&self) -> usize {
        let keys = self.private_history.keys();
        keys.iter().filter(|(cache, _)| cache.is_foreign()).count()
    }

    /// Whether the store may have paths of a private cache that are missing from the history, as after an upgrade.
    pub(crate) fn may_miss_stored_paths(&self, cache: &Cache) -> bool {
        cache
            .as_private()
            .is_some_and(|private| !self.private_history.has_stored_paths(&private))
    }

    /// Records `paths` and all stored paths of a private cache. `has_stored_paths` notes that this scan was done.
    pub(crate) fn remember_stored_paths(
        &self,
        cache: &Cache,
        store: &Store,
        mut paths: Vec<StorePathHash>,
    ) -> Result<(), CacheError> {
        let Some(private) = cache.as_private() else {
            return Ok(());
        };
        for_each_row(store, cache, |row| {
            paths.push(*row.info.path.hash());
            Ok(())
        })?;
        let contents = HistoryUpdate {
            paths: &paths,
            has_stored_paths: true,
            ..HistoryUpdate::default()
        };
        Ok(self.private_history.remember(&private, contents)?)
    }

    /// Remembers the keys of a cache that is about to be destroyed, and whether it is a tenant's. A write error is only
    /// logged, because destroying a cache must work on a full disk too.
    pub(super) fn remember_last_state(&self, cache: &Cache) {
        let keys = self.current_and_ended_keys(cache);
        // `tenant_marks` lists every cache in the history. This one may be there under several ids, from before it was
        // shared with a cluster or made public. If it is public now, its keys sign public paths and are not recorded.
        let mut ids: Vec<_> = self.private_history.tenant_marks().into_keys().collect();
        ids.retain(|private| cache.is_or_was(private));
        ids.extend(cache.as_private());
        for private in ids {
            let contents = HistoryUpdate {
                keys: if cache.settings.public { &[] } else { &keys },
                is_tenant_cache: Some(cache.settings.tenant),
                ..HistoryUpdate::default()
            };
            if let Err(error) = self.private_history.remember(&private, contents) {
                tracing::warn!(
                    cause = chain(&error),
                    "remember the keys of a private cache"
                );
            }
        }
    }

    /// Returns the keys that private caches have or had, from the history, the cluster's logs (`logged`) and the
    /// current settings. A former key that a public cache now uses signs public paths, and is left out.
    pub(super) fn private_keys(
        &self,
        logged: &[LoggedPrivateCache],
        foreign_keys: &[PublicKey],
    ) -> Vec<(PrivateCacheId, PublicKey)> {
        let caches = self.snapshot();
        let mut keys = self.private_history.keys();
        for key in foreign_keys {
            keys.push((PrivateCacheId::foreign(), key.clone()));
        }
        // The history lags a moment behind the logs, so their keys are added too.
        for entry in logged {
            for key in &entry.keys {
                keys.push((entry.cache.clone(), key.clone()));
            }
        }
        for cache in caches.values().filter(|cache| cache.settings.public) {
            keys.retain(|(_, key)| !cache.own_keys.keys().contains(key));
        }
        for cache in caches.values() {
            if let Some(private) = cache.as_private() {
                for key in self.current_and_ended_keys(cache) {
                    keys.push((private.clone(), key));
                }
            }
        }
        // `use` records the keys of this node's own private caches too, whose readers are known.
        let (foreign, mut keys): (Vec<_>, Vec<_>) =
            keys.into_iter().partition(|(cache, _)| cache.is_foreign());
        for (cache, key) in foreign {
            if keys.iter().all(|(_, known)| *known != key) {
                keys.push((cache, key));
            }
        }
        keys.sort_by(|(one, key), (other, next)| {
            (one, key.as_bytes()).cmp(&(other, next.as_bytes()))
        });
        keys.dedup();
        keys
    }

    pub(super) fn current_and_ended_keys(&self, cache: &Cache) -> Vec<PublicKey> {
        let ended = self.ended_keys.for_cache(&cache.name);
        [cache.own_keys.keys(), &ended].concat()
    }
}
