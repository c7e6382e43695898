//! Requests more copies from members for the paths that have too few. Such a run is called a *repair*.
//!
//! A member delays its reply until its downloads start, which paces the repair. It replies `Working` until it has the
//! path, and then promises it.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{KeepReply, PathAction, PlanTrigger, PromiseSearch, SearchGoal};
use attic_p2p::ids::CacheId;
use attic_p2p::record::CopyPolicy;
use attic_store::StorePathHash;
use tokio::time::{Instant, sleep};

use crate::api::cluster::CopyShortageCause;
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::promises::shortage::StuckRepairs;
use crate::cluster::provenance::is_upstream;
use crate::jobs::copies::requester::PromiseRequester;
use crate::jobs::copies::responder::PromiseResponder;
use crate::jobs::copies::shortfalls::PathsByCache;

/// Runs repairs. The replication monitor starts one after it has counted copies, and a stopping node runs a short one.
#[derive(Clone)]
pub(super) struct CopyRepairer {
    member: Arc<Member>,
    responder: Arc<PromiseResponder>,
}

#[derive(Default)]
pub(super) struct RepairResult {
    /// Whether a member is fetching any of the paths.
    pub(super) is_in_transfer: bool,
    pub(super) stuck: StuckRepairs,
    pub(super) took: Duration,
}

impl CopyRepairer {
    pub(super) fn new(member: &Arc<Member>, responder: &Arc<PromiseResponder>) -> Self {
        Self {
            member: Arc::clone(member),
            responder: Arc::clone(responder),
        }
    }

    /// Repairs the caches in turns, a batch at a time. A repair of many batches slows down while clients use the node.
    pub(super) async fn run(&self, paths: PathsByCache) -> RepairResult {
        let started_at = Instant::now();
        let is_long = paths.values().any(|hashes| hashes.len() > HASHES_MAX);
        let mut caches = VecDeque::new();
        for (id, hashes) in &paths {
            caches.push_back((*id, &hashes[..], self.requester(*id)));
        }
        let mut clients = ClientActivityDetector::default();
        let mut result = RepairResult::default();
        while let Some((id, hashes, requester)) = caches.pop_front() {
            let requests = self.member.context.local.metrics.client_requests();
            let yields = clients.is_active(requests) && is_long;
            let len_max = if yields { YIELDING_LEN } else { HASHES_MAX };
            let (batch, rest) = hashes.split_at(hashes.len().min(len_max));
            let searches = self.request(id, &requester, batch).await;
            self.count_stuck(id, &searches, &mut result.stuck).await;
            if is_in_transfer(&searches) {
                result.is_in_transfer = true;
                if yields {
                    sleep(YIELDING_PAUSE).await;
                }
            }
            if !rest.is_empty() {
                caches.push_back((id, rest, requester));
            }
        }
        result.took = started_at.elapsed();
        result
    }

    pub(super) fn requester(&self, id: CacheId) -> PromiseRequester {
        PromiseRequester::new(&self.member, &self.responder, id, SearchGoal::Repair)
    }

    /// Requests copies of the paths that still need them according to the planner. Its other actions are left to
    /// another job. Returns the members' replies for each version.
    pub(super) async fn request(
        &self,
        id: CacheId,
        requester: &PromiseRequester,
        hashes: &[StorePathHash],
    ) -> Vec<(PathVersion, PromiseSearch)> {
        let hashes = hashes.to_vec();
        let planned = self
            .member
            .blocking(move |member| member.planner.act(id, &hashes, PlanTrigger::Sweep));
        let mut versions = Vec::new();
        for (hash, action) in planned.await {
            if let PathAction::RequestCopies(nar) = action {
                versions.push(PathVersion { hash, nar });
            }
        }
        let mut searches = Vec::new();
        for versions in versions.chunks(HASHES_MAX) {
            searches.extend(requester.search(versions).await);
        }
        versions.into_iter().zip(searches).collect()
    }

    /// Adds two counts to `stuck`, which `attic-node status` reports: the paths that the searches have left with one
    /// copy, and, if this node is a server, those that it has no capacity for.
    async fn count_stuck(
        &self,
        id: CacheId,
        searches: &[(PathVersion, PromiseSearch)],
        stuck: &mut StuckRepairs,
    ) {
        let keeps_all = self.member.context.local.config.cluster.copies == CopyPolicy::All;
        let mut single_copy = Vec::new();
        let mut without_capacity = Vec::new();
        for (version, search) in searches {
            if keeps_all && search.reply_of(self.member.context.me) == Some(KeepReply::NoCapacity) {
                without_capacity.push(version.hash);
            }
            if search.is_complete() || search.has(KeepReply::Working) {
                continue;
            }
            let reason = if search.has(KeepReply::NoCapacity) {
                CopyShortageCause::NoRoom
            } else {
                CopyShortageCause::NoMember
            };
            // Only one reason is reported, and `NoRoom` outranks `NoMember`.
            stuck.reason = stuck.reason.max(Some(reason));
            if search.count_promises() <= 1 {
                single_copy.push(version.hash);
            }
        }
        if single_copy.is_empty() && without_capacity.is_empty() {
            return;
        }
        let counted = self.member.blocking(move |member| {
            let ClusterContext { local, view, .. } = &member.context;
            let Some(cache) = local.caches.find_shared(&id) else {
                return (0, true, without_capacity.len());
            };
            // A path that the bucket or an upstream has is not at risk.
            single_copy.retain(|hash| {
                let row = local.store.path(&cache.name, hash);
                !view.is_durable(id, *hash)
                    && matches!(row, Ok(Some(row)) if !is_upstream(local, &cache, &row.info))
            });
            without_capacity.retain(|hash| {
                let record = view.unverified_path(id, hash);
                record.is_none_or(|record| !is_upstream(local, &cache, &record.info))
            });
            let members = member.context.cache_members(id);
            let is_on_server = single_copy
                .iter()
                .all(|hash| members.is_kept_by_server(&view.directory(), *hash));
            (single_copy.len(), is_on_server, without_capacity.len())
        });
        let (single_copy, is_on_server, without_capacity) = counted.await;
        if single_copy > 0 {
            // This stays true only while every path with a single copy, in all batches, has that copy on a server.
            stuck.is_single_on_server =
                is_on_server && (stuck.single_copy == 0 || stuck.is_single_on_server);
        }
        stuck.single_copy += single_copy as u64;
        stuck.without_capacity += without_capacity as u64;
    }
}

/// Returns whether a member is fetching any of the versions.
pub(super) fn is_in_transfer(searches: &[(PathVersion, PromiseSearch)]) -> bool {
    searches
        .iter()
        .any(|(_, search)| search.has(KeepReply::Working))
}

/// Clients count as active for a second after the total number of their requests has changed.
#[derive(Default)]
struct ClientActivityDetector {
    requests: Option<u64>,
    active_until: Option<Instant>,
}

impl ClientActivityDetector {
    fn is_active(&mut self, requests: u64) -> bool {
        let before = self.requests.replace(requests);
        if before.is_some_and(|before| before != requests) {
            self.active_until = Some(Instant::now() + Duration::from_secs(1));
        }
        self.active_until
            .is_some_and(|until| Instant::now() < until)
    }
}

/// While clients use the node, a long repair requests only this many copies after each pause.
const YIELDING_LEN: usize = 4;
const YIELDING_PAUSE: Duration = Duration::from_millis(30);
