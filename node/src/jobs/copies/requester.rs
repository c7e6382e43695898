//! Requests promises from members, including this node.
//!
//! A [`PromiseSearch`] chooses the next members for one version, and collects their replies. This file sends the
//! requests, one per member for many versions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::copies::{KeepReply, PromiseSearch, SearchGoal};
use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;
use futures::future::join_all;
use parking_lot::Mutex;

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::KeepPathsRequest;
use crate::cluster::replica::change_error::log_failure;
use crate::jobs::copies::responder::PromiseResponder;
use crate::sys::task::blocking;

/// Requests promises for the paths of one cache, during a repair or a handover. During a repair, a member that refuses
/// all of a large request is skipped for a moment, because a new member declines until it has the logs.
pub(crate) struct PromiseRequester {
    member: Arc<Member>,
    responder: Arc<PromiseResponder>,
    cache: CacheId,
    goal: SearchGoal,
    recent_refusals: Mutex<BTreeMap<NodeId, (KeepReply, Instant)>>,
}

impl PromiseRequester {
    pub(crate) fn new(
        member: &Arc<Member>,
        responder: &Arc<PromiseResponder>,
        cache: CacheId,
        goal: SearchGoal,
    ) -> Self {
        Self {
            member: Arc::clone(member),
            responder: Arc::clone(responder),
            cache,
            goal,
            recent_refusals: Mutex::default(),
        }
    }

    /// Runs the search for each version to its end. `versions` must fit into one request (`HASHES_MAX`).
    pub(crate) async fn search(&self, versions: &[PathVersion]) -> Vec<PromiseSearch> {
        let searches = begin_searches(&self.member, self.cache, versions.to_vec(), self.goal).await;
        run_searches(searches, versions, |node, versions| {
            self.request_promises(node, versions)
        })
        .await
    }

    /// Requests that members keep `versions`, and withdraws this node's promise for each that finds a successor.
    /// Returns the members' replies for each version, except for those that were already being handed over.
    pub(super) async fn hand_over(
        &self,
        versions: Vec<PathVersion>,
    ) -> Vec<(PathVersion, PromiseSearch)> {
        let member = &self.member;
        let Some(cache) = member.context.local.caches.find_shared(&self.cache) else {
            return Vec::new();
        };
        // Until `end_handover`, this node promises these paths to nobody, so two full members cannot both let go.
        let versions = member.promises.begin_handover(self.cache, versions);
        let searches = self.search(&versions).await;
        let searched: Vec<_> = versions.into_iter().zip(searches).collect();
        let successors: Vec<_> = searched
            .iter()
            .map(|(version, search)| (*version, search.successor_of_handover()))
            .collect();
        let withdrawn =
            member.blocking(move |member| member.promises.end_handover(&cache, &successors));
        let logged = withdrawn.await;
        log_failure(logged.await);
        searched
    }

    /// Returns one member's reply for each version. A failed request or a malformed reply counts as `Declined`.
    async fn request_promises(&self, node: NodeId, versions: Vec<PathVersion>) -> Vec<KeepReply> {
        let count = versions.len();
        if let Some((reply, at)) = self.recent_refusals.lock().get(&node)
            && at.elapsed() < REFUSAL_TTL
        {
            return vec![*reply; count];
        }
        let context = &self.member.context;
        let cache = self.cache;
        let is_handover = self.goal != SearchGoal::Repair;
        // The member that takes over must have read the members' logs up to these positions, to know these paths.
        let mut frontiers = Vec::new();
        if is_handover {
            let hashes: Vec<StorePathHash> = versions.iter().map(|version| version.hash).collect();
            let view = context.view.clone();
            frontiers = blocking(move || view.directory().frontiers(cache, &hashes)).await;
        }
        let request = KeepPathsRequest {
            cache,
            versions,
            is_handover,
            frontiers,
        };
        let replies = if node == context.me {
            Some(self.responder.handle_request(node, request).await)
        } else {
            context.call(node, request).await.ok()
        };
        let replies = replies.filter(|replies| replies.len() == count);
        tracing::debug!(%node, count, has_answered = replies.is_some(), "asked for promises");
        let replies = replies.unwrap_or_else(|| vec![KeepReply::Declined; count]);
        let takes_none = replies
            .iter()
            .all(|reply| matches!(reply, KeepReply::NoCapacity | KeepReply::Declined));
        if !is_handover && count >= LARGE_REQUEST && takes_none {
            let refusal = (replies[0], Instant::now());
            self.recent_refusals.lock().insert(node, refusal);
        }
        replies
    }
}

pub(super) async fn begin_searches(
    member: &Arc<Member>,
    cache: CacheId,
    versions: Vec<PathVersion>,
    goal: SearchGoal,
) -> Vec<PromiseSearch> {
    let started = member.blocking(move |member| {
        let members = member.context.cache_members(cache);
        let mut searches = Vec::new();
        for version in versions {
            searches.push(member.context.view.read(|directory, log| {
                let copies = members.copies(directory, version.hash, version.nar);
                members.start_search(directory, log, &copies, goal)
            }));
        }
        searches
    });
    started.await
}

/// Runs the search for each item to its end. `send_request` sends one member its items, and returns one reply for each.
pub(super) async fn run_searches<Item: Clone, Replies: Future<Output = Vec<KeepReply>>>(
    mut searches: Vec<PromiseSearch>,
    items: &[Item],
    send_request: impl Fn(NodeId, Vec<Item>) -> Replies,
) -> Vec<PromiseSearch> {
    loop {
        let mut indices: BTreeMap<NodeId, Vec<usize>> = BTreeMap::new();
        for (index, search) in searches.iter().enumerate() {
            for node in search.next_members() {
                indices.entry(node).or_default().push(index);
            }
        }
        if indices.is_empty() {
            return searches;
        }
        let mut requests = Vec::new();
        for (node, indices) in &indices {
            let node_items = indices.iter().map(|index| items[*index].clone()).collect();
            requests.push(send_request(*node, node_items));
        }
        for ((node, indices), replies) in indices.into_iter().zip(join_all(requests).await) {
            for (index, reply) in indices.into_iter().zip(replies) {
                searches[index].record_reply(node, reply);
            }
        }
    }
}

const LARGE_REQUEST: usize = 64;
const REFUSAL_TTL: Duration = Duration::from_secs(2);
