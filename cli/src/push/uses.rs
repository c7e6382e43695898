//! Tells the node which paths the pushed builds were made with, so that these count as used. A cache expires paths that
//! are not used. A compiler is in no closure of what it compiles, so it would otherwise expire while in daily use.

use std::collections::BTreeSet;

use attic_node_core::api::{PLAN_PATHS_MAX, UsedPathsRequest};
use attic_node_core::auto_push::policy::inputs::InputGraph;
use attic_store::{CacheName, StorePath, StorePathHash};
use tokio::task::spawn_blocking;

use crate::client::Client;
use crate::nix::{Closure, LocalPath, LocalStore};

pub(crate) struct BuildInputReporter {
    derivations: BTreeSet<StorePath>,
    /// All paths of the push. They need no report, since pushing a path counts as a use.
    pushed: BTreeSet<StorePath>,
}

impl BuildInputReporter {
    pub(crate) fn of(closure: &Closure, is_built: impl Fn(&LocalPath) -> bool) -> Self {
        let built = closure.paths.iter().filter(|path| is_built(path));
        let pushed = closure.paths.iter().map(|path| path.info.path.clone());
        Self {
            derivations: built.filter_map(|path| path.info.deriver.clone()).collect(),
            pushed: pushed.collect(),
        }
    }

    /// Reports the builds' inputs. Errors are ignored: the next build reports its inputs again.
    ///
    /// The inputs are reported with their closures, since the cache may have a tool but not the wrapper that a build
    /// names. `inputs` has those that were looked up in the store already.
    pub(crate) async fn report_inputs(
        self,
        client: &Client,
        cache: &CacheName,
        store: &LocalStore,
        mut inputs: InputGraph,
    ) {
        let store = store.clone();
        let used = spawn_blocking(move || inputs.used_by(&store, &self.derivations, &self.pushed));
        let Ok(Ok(used)) = used.await else {
            return;
        };
        let hashes: Vec<StorePathHash> = used.iter().map(|path| *path.hash()).collect();
        for paths in hashes.chunks(PLAN_PATHS_MAX) {
            let uses = UsedPathsRequest {
                cache: cache.clone(),
                paths: paths.to_vec(),
            };
            if client.record_uses(&uses).await.is_err() {
                return;
            }
        }
    }
}
