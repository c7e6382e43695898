//! Finds out why servers do not have some pushed paths yet: they are offline, full, or still copying.
//!
//! Only a server knows whether a path fits, so it is sent a request to keep the paths. That starts no copy which the
//! server would not make by itself.

use std::time::Duration;

use attic_p2p::copies::KeepReply;
use attic_p2p::ids::NodeId;
use futures::future::join_all;
use tokio::time::timeout;

use crate::api::own_builds::{ServerCopyState, UnreplicatedBuilds};
use crate::cluster::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::KeepPathsRequest;
use crate::cluster::paths::sole_copies::SoleCopyFinder;
use crate::service::cluster::Cluster;

/// The paths that would be lost with this machine, and the queries to online servers that will explain why.
#[derive(Default)]
pub(crate) struct SoleCopyFindings {
    pub(crate) builds: UnreplicatedBuilds,
    queries: Vec<ServerKeepRequest>,
}

/// A request to keep some paths, prepared for one online server.
struct ServerKeepRequest {
    context: ClusterContext,
    server: NodeId,
    name: String,
    request: KeepPathsRequest,
}

impl SoleCopyFindings {
    /// Records that a cache's servers do not have these versions, each given with its size. Blocks on the disk.
    pub(super) fn add_servers(
        &mut self,
        cluster: &Cluster,
        copies: &SoleCopyFinder<'_>,
        mut missing: Vec<(PathVersion, u64)>,
    ) {
        let members = &copies.members;
        // The smallest paths are queried: a server that refuses those has no space for the others either.
        // If members have pushed different NARs for a path, the query names the one that a server would copy.
        missing.sort_unstable_by_key(|(_, size)| *size);
        let mut versions = Vec::new();
        for (PathVersion { hash, nar }, _) in missing.into_iter().take(QUERIED_PATHS_MAX) {
            let nar = cluster
                .context
                .view
                .read(|directory, log| members.version_to_copy(directory, log, hash, nar));
            versions.push(PathVersion { hash, nar });
        }
        let request = KeepPathsRequest {
            cache: copies.cache.id,
            versions,
            // This node keeps its own copies, so the server need not first catch up to any log positions (`frontiers`).
            is_handover: false,
            frontiers: Vec::new(),
        };
        for &server in members.servers() {
            let name = cluster.member.name_of(server);
            if members.is_available(server) {
                self.queries.push(ServerKeepRequest {
                    context: cluster.context.clone(),
                    server,
                    name,
                    request: request.clone(),
                });
            } else {
                self.builds.add_server(name, ServerCopyState::Off);
            }
        }
    }

    /// Queries the online servers. A refusal comes at once, while a busy server delays its consent. So a server that
    /// is silent for `wait` beyond its round trips counts as copying. Cancel safe.
    pub(crate) async fn query_servers(mut self, wait: Duration) -> UnreplicatedBuilds {
        let queries = self.queries.into_iter();
        for (name, state) in join_all(queries.map(|query| query.send(wait))).await {
            self.builds.add_server(name, state);
        }
        self.builds
    }
}

impl ServerKeepRequest {
    async fn send(self, wait: Duration) -> (String, ServerCopyState) {
        if self.context.stays_silent(self.server).await {
            return (self.name, ServerCopyState::Off);
        }
        let round_trip = self.context.round_trip(&self.server);
        let limit = wait + (2 * round_trip).min(DELAY_MAX);
        let state = match timeout(limit, self.context.call(self.server, self.request)).await {
            Ok(Ok(replies)) if is_refusal(&replies) => ServerCopyState::Full,
            _ => ServerCopyState::Copying,
        };
        (self.name, state)
    }
}

/// Whether the server has no space for some path, and neither copies nor has promised to keep any of the others.
fn is_refusal(replies: &[KeepReply]) -> bool {
    let takes_any = replies.contains(&KeepReply::Working) || replies.contains(&KeepReply::Promised);
    replies.contains(&KeepReply::NoCapacity) && !takes_any
}

/// How long a command that is about these paths waits for a server.
pub(crate) const SERVER_WAIT: Duration = Duration::from_secs(1);
/// Limits the extra wait that a server gets for its round trips.
const DELAY_MAX: Duration = Duration::from_secs(1);
/// The query is kept small, so that the reply is quick.
const QUERIED_PATHS_MAX: usize = 32;
