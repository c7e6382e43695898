//! Tells the node which paths builds were made with. A compiler is in no closure of what it
//! compiles, and would otherwise expire while it is in daily use.

use std::collections::{BTreeMap, BTreeSet};

use attic_node_core::api::{PLAN_PATHS_MAX, PushUses};
use attic_store::{CacheName, StorePath, StorePathHash};
use tokio::task::spawn_blocking;

use crate::client::Client;
use crate::nix::derivation::{inputs, named_outputs, sources};
use crate::nix::{Closure, Extent, LocalPath, LocalStore};

/// The builds of one push.
pub(crate) struct Builds {
    derivations: BTreeSet<StorePath>,
    /// The push renews the closures of these by itself.
    pushed: BTreeSet<StorePath>,
}

impl Builds {
    pub(crate) fn of(closure: &Closure, is_built: impl Fn(&LocalPath) -> bool) -> Builds {
        let built = closure.paths.iter().filter(|path| is_built(path));
        Builds {
            derivations: built.filter_map(|path| path.info.deriver.clone()).collect(),
            pushed: closure
                .paths
                .iter()
                .map(|path| path.info.path.clone())
                .collect(),
        }
    }

    /// A failure, as with an older node, fails no push. The next build reports its inputs again.
    pub(crate) async fn report_inputs(
        self,
        client: &Client,
        cache: &CacheName,
        store: &LocalStore,
    ) {
        let store = store.clone();
        let used = spawn_blocking(move || self.used_paths(&store)).await;
        for paths in used.unwrap_or_default().chunks(PLAN_PATHS_MAX) {
            let uses = PushUses {
                cache: cache.clone(),
                paths: paths.to_vec(),
            };
            if client.note_uses(&uses).await.is_err() {
                return;
            }
        }
    }

    /// With their closures, since the cache may have a tool and lack its wrapper.
    fn used_paths(&self, store: &LocalStore) -> Vec<StorePathHash> {
        let mut used: BTreeSet<StorePath> = self
            .direct_inputs(store)
            .difference(&self.pushed)
            .cloned()
            .collect();
        if !used.is_empty()
            && let Ok(closure) = store.query(&used, Extent::Closure)
        {
            used.extend(closure.paths.into_iter().map(|path| path.info.path));
        }
        used.iter().map(|path| *path.hash()).collect()
    }

    fn direct_inputs(&self, store: &LocalStore) -> BTreeSet<StorePath> {
        let parse = |path: &str| StorePath::parse_full(&store.store_dir, path).ok();
        let read = |derivation: &StorePath| store.read_derivation(derivation).unwrap_or_default();
        let mut paths = BTreeSet::new();
        let mut wanted: BTreeMap<StorePath, BTreeSet<String>> = BTreeMap::new();
        for text in self.derivations.iter().map(read) {
            paths.extend(sources(&text).filter_map(parse));
            for (input, names) in inputs(&text) {
                if let Some(input) = parse(input) {
                    wanted
                        .entry(input)
                        .or_default()
                        .extend(names.into_iter().map(str::to_owned));
                }
            }
        }
        for (input, names) in wanted {
            for (name, path) in named_outputs(&read(&input)) {
                if names.contains(name) {
                    paths.extend(parse(path));
                }
            }
        }
        paths
    }
}
