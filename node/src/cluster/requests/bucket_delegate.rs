//! Finds a *delegate*: a member that reads a NAR from the S3 bucket for a node that cannot reach the bucket itself.
//!
//! The delegate then serves the NAR as if it stored it ([`serve_peers::bucket`](crate::serve_peers::bucket)). It reads
//! only its own bucket, so no request is forwarded further.

use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::rank;
use attic_p2p::record::MemberAbilities;
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::BucketServeRequest;

impl ClusterContext {
    /// Returns the first member that agrees to serve the NAR. They are tried one by one, nearest first. Cancel safe.
    pub(crate) async fn find_bucket_delegate(&self, nar: &AnnouncedNar) -> Option<NodeId> {
        let request = BucketServeRequest {
            cache: nar.cache,
            nar: nar.nar,
            manifest: nar.manifest,
        };
        let mut calls = FuturesUnordered::new();
        for node in self.reachable_bucket_readers(nar.cache).await {
            calls.push(self.request_offer(node, request));
            if let Ok(Some(Some(delegate))) = timeout(HEAD_START, calls.next()).await {
                return Some(delegate);
            }
        }
        loop {
            if let Some(delegate) = calls.next().await? {
                return Some(delegate);
            }
        }
    }

    /// Lists the other members that would read a cache from the bucket. Keepers come first.
    pub(crate) fn bucket_readers(&self, cache: CacheId) -> Vec<NodeId> {
        let directory = self.view.directory();
        let mut nodes: Vec<NodeId> = directory
            .current_members()
            .map(|member| member.node)
            .filter(|node| {
                *node != self.me && directory.has_ability(*node, MemberAbilities::SHARES_BUCKET)
            })
            .collect();
        drop(directory);
        self.view.retain_readers(&mut nodes, cache);
        // Rendezvous hashing gives each node its own order, which spreads the load.
        let mut nodes = rank(self.me.as_bytes(), nodes);
        nodes.sort_by_cached_key(|node| !self.view.acts_as_keeper(*node));
        nodes
    }

    /// Connects to responsive bucket readers if needed, and returns those to try, by tier.
    async fn reachable_bucket_readers(&self, cache: CacheId) -> Vec<NodeId> {
        let mut nodes = self.bucket_readers(cache);
        nodes.retain(|node| self.is_reachable(*node) || !self.is_connected(node));
        if !nodes.is_empty() {
            self.network.reach(&nodes).await;
        }
        let mut tiers = self.source_tiers(&nodes);
        tiers.sort_by_key(|(_, tier)| *tier);
        // An entire site may be cut off from the bucket, so keepers are queried even if they are far away.
        tiers
            .into_iter()
            .enumerate()
            .filter(|(index, (node, _))| *index < NEAREST_MAX || self.view.acts_as_keeper(*node))
            .map(|(_, (node, _))| node)
            .collect()
    }

    async fn request_offer(&self, node: NodeId, request: BucketServeRequest) -> Option<NodeId> {
        let link = self.network.link(node);
        let call = self.call_prompt(node, request, None);
        let reply = link.wait(REPLY_TIMEOUT, call).await.ok()?;
        (reply == Ok(true)).then_some(node)
    }
}

/// A member has this long to agree before the next one is tried in parallel.
const HEAD_START: Duration = Duration::from_millis(150);
/// This is far longer than `mesh.deadline`, because the path is known to exist and Nix would build it after a miss.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
const NEAREST_MAX: usize = 8;
