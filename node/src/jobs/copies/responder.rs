//! Handles requests from members to keep a copy of a path: it verifies or fetches the path, and then promises it.
//!
//! [`EvaluatedKeepRequest::next_step`] decides for each version. Slow work continues in the background. The reply is
//! then `Working`, and the requester tries again later. In a handover, the requester wants to drop its own copy. This
//! node must first have read the members' logs up to the request's `frontiers`, since it might delete a path whose
//! latest push it has not seen.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{CacheMembers, EvaluatedKeepRequest, KeepReply, KeepStep, LocalCopyState};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::PathRecord;
use attic_store::record::PathRow;
use attic_store::{NarHash, StoreError, StorePathHash};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::caches::SharedCache;
use crate::cluster::log_writer::{HasLogWriter, LogWriter};
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::KeepPathsRequest;
use crate::cluster::paths::promises::LogWriteFuture;
use crate::cluster::paths::promises::capacity::ReservationKind;
use crate::cluster::replica::change_error::log_failure;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::jobs::copies::eviction::is_safe_elsewhere;
use crate::sys::batcher::Batcher;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};

/// Replies to the keep requests of other members, and of this node's own repairs. It replies `Promised` only once the
/// promise is in the log, and runs at most one fetch or check for each version.
pub(crate) struct PromiseResponder {
    member: Arc<Member>,
    paths: Arc<ClusterPathFetcher>,
    state: Mutex<ResponderState>,
    /// Joins the versions whose fetch or check has ended, so that they share a sync of the logs and a record. The
    /// outcome lists those that were promised.
    finished: Batcher<CacheId, PathVersion, Arc<[PathVersion]>>,
}

struct ResponderState {
    /// The paths that are being fetched or checked.
    working: BTreeSet<(CacheId, PathVersion)>,
    /// The versions whose fetch has failed. They are refused for a while, so that the requester tries another member.
    failed: ExpiringMap<(CacheId, PathVersion), FailedFetch>,
    /// The NARs whose hash was verified recently, so that a repeated request does not read them again.
    checked: ExpiringMap<NarHash, ()>,
}

#[derive(Clone)]
struct FailedFetch {
    reply: KeepReply,
    nar: NarHash,
    /// The members with the NAR that were connected when the fetch began.
    holders: Vec<NodeId>,
}

enum KeepAction {
    Reply(KeepReply),
    /// The path is stored and verified, so it only has to be promised.
    Promise,
    Check(CopyInProgress, NarHash),
    Fetch(CopyInProgress, Arc<PathRecord>),
}

/// A guard for a version that is being fetched or checked. It owns `len` reserved bytes and an entry in `working`.
struct CopyInProgress {
    responder: Arc<PromiseResponder>,
    id: CacheId,
    version: PathVersion,
    len: u64,
}

impl Drop for CopyInProgress {
    fn drop(&mut self) {
        let responder = &self.responder;
        responder.member.capacity.end_reservation(self.len);
        let key = (self.id, self.version);
        responder.state.lock().working.remove(&key);
    }
}

impl PromiseResponder {
    pub(crate) fn new(member: Arc<Member>, paths: Arc<ClusterPathFetcher>) -> Self {
        let state = ResponderState {
            working: BTreeSet::new(),
            failed: expiring_map(FAILED_TTL, REMEMBERED_MAX),
            checked: expiring_map(CHECKED_TTL, REMEMBERED_MAX),
        };
        Self {
            member,
            paths,
            state: Mutex::new(state),
            finished: Batcher::new(),
        }
    }

    /// Replies once the downloads have started, which paces the requester. It waits at most two seconds for them.
    pub(crate) async fn handle_request(
        self: &Arc<Self>,
        from: NodeId,
        request: KeepPathsRequest,
    ) -> Vec<KeepReply> {
        let deadline = Instant::now() + REPLY_WITHIN;
        let id = request.cache;
        let declined = vec![KeepReply::Declined; request.versions.len()];
        let context = &self.member.context;
        let Some(cache) = context.local.caches.find_shared(&id) else {
            return declined;
        };
        // `left` is set from when this node leaves the cluster until it has rejoined and reconciled the cache's paths.
        if self.member.promises.is_leaving() || cache.settings.left.is_some() {
            return declined;
        }
        let _ = timeout_at(deadline, self.look_up_unannounced(from, &request)).await;
        let responder = Arc::clone(self);
        let local = cache.clone();
        let decided = self.blocking(move |_| responder.decide(from, &local, &request, deadline));
        let Some((tasks, logged)) = log_failure(decided.await) else {
            return declined;
        };
        let mut begun = Vec::new();
        let mut replies = Vec::new();
        for task in tasks {
            replies.push(match task {
                KeepAction::Reply(reply) => reply,
                KeepAction::Promise => KeepReply::Promised,
                KeepAction::Check(work, nar) => {
                    context.tasks.spawn(work.check(cache.clone(), nar));
                    KeepReply::Working
                }
                KeepAction::Fetch(work, record) => {
                    let (begins, has_begun) = oneshot::channel();
                    context
                        .tasks
                        .spawn(work.fetch(cache.clone(), record, begins));
                    begun.push(has_begun);
                    KeepReply::Working
                }
            });
        }
        // A promise counts only once it is on disk, so it is declined if the log fails or is too slow.
        let promise_reply = match timeout_at(deadline + LOGGED_WITHIN, logged).await {
            Ok(Ok(())) => KeepReply::Promised,
            Ok(Err(_)) | Err(_) => KeepReply::Declined,
        };
        for reply in &mut replies {
            if *reply == KeepReply::Promised {
                *reply = promise_reply;
            }
        }
        let _ = timeout_at(deadline, join_all(begun)).await;
        replies
    }

    /// Starts the downloads of `versions`, to promise them here. Returns the paths for which there is no capacity.
    pub(crate) async fn fetch_copies(
        self: &Arc<Self>,
        cache: CacheId,
        versions: Vec<PathVersion>,
    ) -> Vec<StorePathHash> {
        let request = KeepPathsRequest {
            cache,
            versions: versions.clone(),
            is_handover: false,
            frontiers: Vec::new(),
        };
        let replies = self.handle_request(self.member.context.me, request).await;
        versions
            .into_iter()
            .zip(replies)
            .filter(|(_, reply)| *reply == KeepReply::NoCapacity)
            .map(|(version, _)| version.hash)
            .collect()
    }

    /// Queries the peers for the requested paths whose records gossip has not delivered yet.
    async fn look_up_unannounced(self: &Arc<Self>, from: NodeId, request: &KeepPathsRequest) {
        let id = request.cache;
        let mut versions = request.versions.clone();
        let unannounced = self.blocking(move |responder| {
            let view = &responder.member.context.view;
            let may_request = view.may_write(from, id);
            versions.retain(|version| may_request && !view.is_announced(id, &version.hash));
            versions
        });
        let unannounced = unannounced.await.into_iter();
        join_all(unannounced.map(|version| self.member.finder.find_path(id, version.hash))).await;
    }

    /// Decides the task for each path, and promises those that are ready. Also returns the wait for those promises.
    fn decide(
        self: &Arc<Self>,
        from: NodeId,
        cache: &SharedCache,
        request: &KeepPathsRequest,
        deadline: Instant,
    ) -> Result<(Vec<KeepAction>, LogWriteFuture), StoreError> {
        let members = self.member.context.cache_members(cache.id);
        let handover = request.is_handover.then_some(&request.frontiers[..]);
        let mut tasks = Vec::new();
        let mut ready = Vec::new();
        let local = &self.member.context.local;
        for version in &request.versions {
            let row = local.store.path(&cache.name, &version.hash)?;
            let stored = row.as_ref().map(|row| PathVersion::of(&row.info));
            let request = self.member.context.view.read(|directory, log| {
                let copies = members.copies(directory, version.hash, version.nar);
                let stored = stored.map(PathVersion::tag);
                members.evaluate_request(directory, log, &copies, from, handover, stored)
            });
            let task = match row {
                Some(row) if stored == Some(*version) => {
                    self.task_for_stored(cache, &request, &row, deadline)?
                }
                _ if !self.may_fetch(&members, from, *version) => {
                    KeepAction::Reply(KeepReply::Declined)
                }
                other => self.task_for_missing(cache, &request, *version, other)?,
            };
            if matches!(task, KeepAction::Promise) {
                ready.push(*version);
            }
            tasks.push(task);
        }
        let (promised, logged) = self.promise(cache, &ready)?;
        for (task, version) in tasks.iter_mut().zip(&request.versions) {
            if matches!(task, KeepAction::Promise) && !promised.contains(version) {
                *task = KeepAction::Reply(KeepReply::Declined);
            }
        }
        Ok((tasks, logged))
    }

    /// Returns whether the requester, another member or the bucket can send the version. The requester may have the NAR
    /// unannounced, so it counts whenever it is connected.
    fn may_fetch(&self, members: &CacheMembers, requester: NodeId, version: PathVersion) -> bool {
        let view = &self.member.context.view;
        members.is_connected(requester)
            || members.is_in_reach(&view.directory(), version.hash, version.nar)
    }

    /// Decides on a stored version. A promise prevents eviction, so it needs space, unless the path is safe elsewhere:
    /// in the bucket or an upstream cache. The NAR is verified first, in the background if that would delay the reply.
    fn task_for_stored(
        self: &Arc<Self>,
        cache: &SharedCache,
        request: &EvaluatedKeepRequest,
        row: &PathRow,
        deadline: Instant,
    ) -> Result<KeepAction, StoreError> {
        let nar = row.info.nar_hash;
        let mut work = self.begin_work(cache.id, PathVersion::of(&row.info));
        let is_checked = self.state.lock().checked.find(&nar, now()).is_some();
        let copy_state = match work {
            None => LocalCopyState::Busy,
            Some(_) if is_checked => LocalCopyState::Checked,
            Some(_) => LocalCopyState::Stored,
        };
        let len = self.file_size(row)?;
        let step = request.next_step(copy_state, || {
            is_safe_elsewhere(&self.member, cache, &row.info)
                || work
                    .as_mut()
                    .is_some_and(|work| work.reserve(len, ReservationKind::Stored))
        });
        let takes_long =
            row.info.nar_size > CHECKED_AT_ONCE_MAX || Instant::now() + REPLY_WITHIN / 2 > deadline;
        Ok(match (step, work) {
            (KeepStep::Reply(reply), _) => KeepAction::Reply(reply),
            (KeepStep::Promise, _) => KeepAction::Promise,
            (KeepStep::Check, Some(work)) if takes_long => KeepAction::Check(work, nar),
            (KeepStep::Check, _) if self.check(&nar)? => KeepAction::Promise,
            // The next request finds the path damaged, and fetches it.
            (KeepStep::Check | KeepStep::Fetch, _) => KeepAction::Reply(KeepReply::Working),
        })
    }

    /// Decides on a version that is not stored. It replaces `other`, a stored version of the same path, only if it is
    /// the one that the cluster serves (`view.path`). The bytes that are promised for `other` then count as free.
    fn task_for_missing(
        self: &Arc<Self>,
        cache: &SharedCache,
        request: &EvaluatedKeepRequest,
        version: PathVersion,
        other: Option<PathRow>,
    ) -> Result<KeepAction, StoreError> {
        if request.should_keep
            && let Some(reply) = self.recent_refusal(cache.id, version)
        {
            return Ok(KeepAction::Reply(reply));
        }
        let view = &self.member.context.view;
        let reported = self.member.finder.found_by_query(cache.id, &version.hash);
        let record = match other {
            Some(_) => view.path(cache.id, &version.hash).map(Arc::new),
            None => view
                .version(cache.id, &version.hash, version.nar)
                .map(Arc::new)
                .or(reported),
        };
        let record = record.filter(|record| PathVersion::of(&record.info) == version);
        let freed = match &other {
            Some(other) if self.member.promises.is_promised(cache.id, other) => {
                self.file_size(other)?
            }
            Some(_) | None => 0,
        };
        let mut work = self.begin_work(cache.id, version);
        let copy_state = match (&work, &record) {
            (None, _) => LocalCopyState::Busy,
            (Some(_), Some(_)) => LocalCopyState::Fetchable,
            (Some(_), None) => LocalCopyState::Unavailable,
        };
        let step = request.next_step(copy_state, || {
            let (Some(work), Some(record)) = (&mut work, &record) else {
                return false;
            };
            let kind = if is_safe_elsewhere(&self.member, cache, &record.info) {
                ReservationKind::Evictable
            } else {
                ReservationKind::Fetched
            };
            work.reserve(record.file_size.saturating_sub(freed), kind)
        });
        Ok(match (step, work, record) {
            (KeepStep::Reply(reply), ..) => KeepAction::Reply(reply),
            (KeepStep::Fetch, Some(work), Some(record)) => KeepAction::Fetch(work, record),
            _ => KeepAction::Reply(KeepReply::Declined),
        })
    }

    /// Returns the refusal for a version whose fetch has just failed, or `None` if a member not tried yet has the NAR.
    /// That member is tried at once, because it may be a CI job that is gone before the failure expires.
    fn recent_refusal(&self, id: CacheId, version: PathVersion) -> Option<KeepReply> {
        let key = (id, version);
        let failed = self.state.lock().failed.find(&key, now())?.clone();
        let holders = self.member.finder.holders(&failed.nar);
        let has_tried_all = holders.iter().all(|node| failed.holders.contains(node));
        has_tried_all.then_some(failed.reply)
    }

    fn file_size(&self, row: &PathRow) -> Result<u64, StoreError> {
        let nar = self.member.context.local.store.nar(&row.info.nar_hash)?;
        Ok(nar.map_or(0, |nar| nar.file_size))
    }

    /// Returns `None` if this version, or too many others, are being worked on. The requester then tries again later.
    fn begin_work(self: &Arc<Self>, id: CacheId, version: PathVersion) -> Option<CopyInProgress> {
        let working = &mut self.state.lock().working;
        if working.len() >= WORKING_MAX || !working.insert((id, version)) {
            return None;
        }
        Some(CopyInProgress {
            responder: Arc::clone(self),
            id,
            version,
            len: 0,
        })
    }

    /// Runs `PromiseLedger::promise`, and queues the paths so that their build logs and realisations are fetched.
    fn promise(
        &self,
        cache: &SharedCache,
        versions: &[PathVersion],
    ) -> Result<(Vec<PathVersion>, LogWriteFuture), StoreError> {
        let (promised, logged) = self.member.promises.promise(cache, versions)?;
        let context = &self.member.context;
        for version in &promised {
            if context
                .view
                .directory()
                .has_attachments(cache.id, version.hash)
            {
                context.queue.paths.add((cache.id, version.hash));
            }
        }
        Ok((promised, logged))
    }

    /// Reads a stored NAR and compares it with its hash. Only a match is remembered in `checked`.
    fn check(&self, nar: &NarHash) -> Result<bool, StoreError> {
        let is_intact = self.member.context.local.store.verify_stored_nar(nar)?;
        if is_intact {
            self.state.lock().checked.insert(*nar, (), 1, now());
        }
        Ok(is_intact)
    }
}

impl CopyInProgress {
    /// Reserves space for the path until the work is over. Returns false if it does not fit.
    fn reserve(&mut self, len: u64, kind: ReservationKind) -> bool {
        let capacity = &self.responder.member.capacity;
        let fits = len == 0 || log_failure(capacity.reserve(len, kind)) == Some(true);
        if fits {
            self.len = len;
        }
        fits
    }

    async fn check(self, cache: SharedCache, nar: NarHash) {
        let responder = Arc::clone(&self.responder);
        let Ok(permit) = responder.paths.copy_permits.acquire().await else {
            return;
        };
        let checked = responder.blocking(move |responder| responder.check(&nar));
        let is_intact = log_failure(checked.await);
        drop(permit);
        if is_intact == Some(true) {
            self.promise(cache).await;
        }
    }

    /// Downloads and promises the version, or remembers the failure. Dropping `begins` tells that the download starts.
    async fn fetch(self, cache: SharedCache, record: Arc<PathRecord>, begins: oneshot::Sender<()>) {
        let PromiseResponder {
            member,
            paths,
            state,
            ..
        } = &*self.responder;
        let Ok(permit) = paths.copy_permits.acquire().await else {
            return;
        };
        drop(begins);
        let hash = record.info.nar_hash;
        let holders = member.finder.holders(&hash);
        let nar = paths.nar_for_copy(&cache, record);
        let has_capacity = paths.can_keep(&*nar).await;
        // The handle keeps the path from being evicted until it is promised. A download logs its failure.
        if has_capacity && let Some(_download) = paths.store(nar).await {
            drop(permit);
            if self.promise(cache).await {
                state.lock().checked.insert(hash, (), 1, now());
                return;
            }
        }
        let key = (self.id, self.version);
        let reply = if has_capacity {
            KeepReply::Declined
        } else {
            KeepReply::NoCapacity
        };
        let failed = FailedFetch {
            reply,
            nar: hash,
            holders,
        };
        state.lock().failed.insert(key, failed, 1, now());
    }

    async fn promise(&self, cache: SharedCache) -> bool {
        let responder = Arc::clone(&self.responder);
        let promise_all = move |versions: Vec<PathVersion>| async move {
            let promised =
                responder.blocking(move |responder| responder.promise(&cache, &versions));
            let given = log_failure(promised.await).map(|(given, _)| given);
            Arc::<[PathVersion]>::from(given.unwrap_or_default())
        };
        let finished = &self.responder.finished;
        let given = finished.run(self.id, self.version, promise_all).await;
        given.is_some_and(|given| given.contains(&self.version))
    }
}

impl HasLogWriter for PromiseResponder {
    fn writer(&self) -> &LogWriter {
        &self.member.context.log
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// A reply waits this long for work, and `LOGGED_WITHIN` more for the log. The sum must be below a request's 5 s limit.
const REPLY_WITHIN: Duration = Duration::from_secs(2);
const LOGGED_WITHIN: Duration = Duration::from_secs(2);
/// A larger NAR is checked in the background.
const CHECKED_AT_ONCE_MAX: u64 = 32 << 20;
const WORKING_MAX: usize = 1024;
const FAILED_TTL: Duration = Duration::from_secs(15);
/// A check stays valid long enough for the requester to try again.
const CHECKED_TTL: Duration = Duration::from_secs(15);
const REMEMBERED_MAX: usize = 4096;
