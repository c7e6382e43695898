//! Tells the node which paths builds were made with. A compiler is in no closure of what it
//! compiles, and would otherwise expire while it is in daily use.

use std::collections::BTreeSet;

use attic_node_core::api::{PLAN_PATHS_MAX, UsedPathsRequest};
use attic_node_core::nix_store::push_policy::inputs::InputGraph;
use attic_store::{CacheName, StorePath, StorePathHash};
use tokio::task::spawn_blocking;

use crate::client::Client;
use crate::nix::{Closure, LocalPath, LocalStore};

/// The builds of one push.
pub(crate) struct PushedBuilds {
    derivations: BTreeSet<StorePath>,
    /// All paths of the push, which renews their closures by itself.
    pushed: BTreeSet<StorePath>,
}

impl PushedBuilds {
    pub(crate) fn of(closure: &Closure, is_built: impl Fn(&LocalPath) -> bool) -> Self {
        let built = closure.paths.iter().filter(|path| is_built(path));
        Self {
            derivations: built.filter_map(|path| path.info.deriver.clone()).collect(),
            pushed: closure
                .paths
                .iter()
                .map(|path| path.info.path.clone())
                .collect(),
        }
    }

    /// Reports the builds' inputs. Errors, as with an older node, are ignored: the next build reports its inputs again.
    ///
    /// The inputs come with their closures, since the cache may have a tool but not its wrapper.
    /// `inputs` has those that were looked up already.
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
