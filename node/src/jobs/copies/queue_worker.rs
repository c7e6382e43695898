//! Takes changed paths from a queue, and has the planner choose their [`PathAction`]s. The planner executes the local
//! ones itself. This worker executes the others, which need members to promise a path, or to send data.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{KeepReply, PathAction, PlanTrigger, SearchGoal, SweepDepth};
use attic_p2p::ids::CacheId;
use attic_store::{Backoff, StorePathHash};
use tokio::time::{Instant, sleep};

use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::flush::catch_up;
use crate::cluster::paths::planner::{DeferredActions, PlanFailure};
use crate::cluster::replica::change_error::{LogChangeError, log_failure};
use crate::directory::events::{ClusterEvent, EventSubscription};
use crate::directory::view::PathKey;
use crate::jobs::copies::attachments::AttachmentCopier;
use crate::jobs::copies::requester::PromiseRequester;
use crate::jobs::copies::responder::PromiseResponder;
use crate::sys::worker::{CpuShare, UNTIL_WOKEN, Worker};

/// The worker that drains the path queue. A path that is not finished returns to the queue with a growing pause.
pub(super) struct PathQueueWorker {
    member: Arc<Member>,
    responder: Arc<PromiseResponder>,
    copier: Arc<AttachmentCopier>,
    peers_changed: EventSubscription,
    /// The shortest pause before a retry, so that many waiting paths take a small share of the time.
    pause_min: Duration,
    /// The paths whose last plan has failed. `attic-node status` shows `last_error` until none is left.
    failing: BTreeSet<PathKey>,
    last_error: Option<Arc<LogChangeError>>,
}

/// The paths that have to be planned again, each with the backoff to use.
type RetryBackoffByPath = BTreeMap<StorePathHash, &'static Backoff>;

impl Worker for PathQueueWorker {
    type Error = Arc<LogChangeError>;

    fn name(&self) -> &'static str {
        "planner of paths"
    }

    async fn step(&mut self) -> Result<Duration, Arc<LogChangeError>> {
        let queue = &self.member.context.queue;
        let events = &self.member.context.events;
        let mut due = BTreeMap::<CacheId, BTreeMap<StorePathHash, u32>>::new();
        for ((id, hash), failures) in queue.paths.take_due(HASHES_MAX) {
            due.entry(id).or_default().insert(hash, failures);
        }
        for (id, failures) in due {
            let started_at = Instant::now();
            let hashes: Vec<StorePathHash> = failures.keys().copied().collect();
            for hash in &hashes {
                self.failing.remove(&(id, *hash));
            }
            let (remaining, failure) = self
                .member
                .blocking(move |member| {
                    member
                        .planner
                        .try_plan_paths(id, &hashes, PlanTrigger::Queue)
                })
                .await;
            if let Some(PlanFailure { paths, error }) = failure {
                self.failing
                    .extend(paths.into_iter().map(|hash| (id, hash)));
                self.last_error = Some(Arc::new(error));
            }
            // This wakes the tasks that wait for the local caches to reflect the directory.
            events.send(ClusterEvent::DirectoryApplied);
            // Retries may take a tenth of the time (`Awaited`). This batch shows how long the entire queue would take.
            if failures.values().any(|count| *count > 0) {
                let batches = 1 + queue.paths.len() / HASHES_MAX;
                let round = started_at.elapsed() * batches as u32;
                self.pause_min = CpuShare::Awaited.pause_after(round).min(SOON.max);
            }
            for (hash, backoff) in self.execute_actions(id, remaining).await {
                let count = failures[&hash];
                let pause = backoff.pause(count).max(self.pause_min).min(backoff.max);
                queue.paths.put_back((id, hash), count, pause);
            }
        }
        // The queue is bounded. If it has had to drop paths, the most thorough kind of sweep finds them again.
        if queue.paths.take_scan() {
            queue.request_sweep(SweepDepth::Records);
        }
        if queue.paths.len() == 0 {
            self.pause_min = Duration::ZERO;
            self.failing.clear();
        }
        match &self.last_error {
            Some(error) if !self.failing.is_empty() => Err(Arc::clone(error)),
            Some(_) | None => Ok(UNTIL_WOKEN),
        }
    }

    /// The queue decides when to wake, so that the worker's pause after an error does not delay other paths. A change
    /// of the connected members brings the retries forward, since they may succeed now.
    async fn woken(&mut self) {
        let paths = &self.member.context.queue.paths;
        tokio::select! {
            () = sleep(paths.until_due().unwrap_or(UNTIL_WOKEN)) => {}
            () = paths.changed() => {}
            () = self.peers_changed.next() => {
                paths.retry_at(Instant::now() + SOON.first.max(self.pause_min));
            }
        }
    }
}

impl PathQueueWorker {
    pub(super) fn new(
        member: &Arc<Member>,
        responder: &Arc<PromiseResponder>,
        copier: &Arc<AttachmentCopier>,
    ) -> Self {
        Self {
            peers_changed: member.context.events.subscribe(ClusterEvent::PeersChanged),
            member: Arc::clone(member),
            responder: Arc::clone(responder),
            copier: Arc::clone(copier),
            pause_min: Duration::ZERO,
            failing: BTreeSet::new(),
            last_error: None,
        }
    }

    /// Groups the actions by kind, because one request can name many paths, and executes them.
    async fn execute_actions(&self, id: CacheId, remaining: DeferredActions) -> RetryBackoffByPath {
        let mut batch = ActionBatch::default();
        let mut unwanted = Vec::new();
        let mut retries = RetryBackoffByPath::new();
        for (hash, action) in remaining {
            match action {
                PathAction::RequestCopies(nar) => {
                    batch.missing_copies.push(PathVersion { hash, nar })
                }
                PathAction::FetchRival(nar) => batch.rivals.push(PathVersion { hash, nar }),
                PathAction::HandOver(nar) => unwanted.push(PathVersion { hash, nar }),
                PathAction::Return => batch.returning.push(hash),
                PathAction::AnnounceAttachments => batch.with_attachments.push(hash),
                PathAction::HandOverAttachments => batch.only_attachments.push(hash),
                PathAction::FetchAttachments(records) => {
                    let has_started = self.copier.start_fetch((id, hash), records);
                    let backoff = if has_started { &SLOW_RETRY } else { &SOON };
                    retries.entry(hash).or_insert(backoff);
                }
                // The planner does these itself and returns only those that failed. Like `Wait`, they are retried.
                PathAction::Wait
                | PathAction::Announce
                | PathAction::TakeSignatures(_)
                | PathAction::Promise
                | PathAction::ReportUnrecorded
                | PathAction::RemoveRival(_)
                | PathAction::Delete(_)
                | PathAction::DeleteAttachments => _ = retries.insert(hash, &SOON),
            }
        }
        for hash in self.run_requests(id, batch).await {
            retries.insert(hash, &SOON);
        }
        if !unwanted.is_empty() {
            retries.extend(self.hand_over(id, unwanted).await);
        }
        retries
    }

    /// Returns the paths that need a retry. Paths that still have too few copies are left to a sweep instead.
    async fn run_requests(&self, id: CacheId, batch: ActionBatch) -> Vec<StorePathHash> {
        let mut unfinished = Vec::new();
        if !batch.returning.is_empty() {
            unfinished.extend(&batch.returning);
            // Without a peer the paths return all the same: a needless return costs only space.
            catch_up(&self.member.context).await;
            let member = &self.member;
            let returned =
                member.blocking(move |member| member.planner.bring_back(id, &batch.returning));
            log_failure(returned.await);
        }
        if !batch.missing_copies.is_empty() {
            let requester =
                PromiseRequester::new(&self.member, &self.responder, id, SearchGoal::Repair);
            for versions in batch.missing_copies.chunks(HASHES_MAX) {
                requester.search(versions).await;
            }
            let queue = &self.member.context.queue;
            queue.request_sweep(SweepDepth::Copies);
        }
        if !batch.with_attachments.is_empty() {
            unfinished.extend(self.copier.announce(id, batch.with_attachments).await);
        }
        if !batch.rivals.is_empty() {
            unfinished.extend(batch.rivals.iter().map(|version| version.hash));
            // If a rival does not fit here, the planner may delete the stored version without fetching it.
            let too_large = self.responder.fetch_copies(id, batch.rivals).await;
            self.member
                .blocking(move |member| member.planner.act(id, &too_large, PlanTrigger::NoCapacity))
                .await;
        }
        if !batch.only_attachments.is_empty() {
            let in_transfer = self.copier.hand_over_and_delete(id, batch.only_attachments);
            unfinished.extend(log_failure(in_transfer.await).unwrap_or_default());
        }
        unfinished
    }

    /// Evicts versions that this node need not keep. Besides a successor, `successor_of_handover` requires enough
    /// copies elsewhere and that no member is still fetching or verifying (`Working`). Even evicted versions are
    /// planned again, as their attachments remain.
    async fn hand_over(&self, id: CacheId, versions: Vec<PathVersion>) -> RetryBackoffByPath {
        let mut retries: RetryBackoffByPath = versions
            .iter()
            .map(|version| (version.hash, &SOON))
            .collect();
        let mut taken = Vec::new();
        let requester = PromiseRequester::new(&self.member, &self.responder, id, SearchGoal::Yield);
        for (version, search) in requester.hand_over(versions).await {
            if search.successor_of_handover().is_some() {
                taken.push(version.hash);
            } else if search.has(KeepReply::Working) {
                retries.insert(version.hash, &TRANSFER_RETRY);
            } else if search.successor().is_some() {
                retries.insert(version.hash, &SLOW_RETRY);
            }
        }
        if !taken.is_empty() {
            let member = &self.member;
            let evicted = member.blocking(move |member| member.planner.evict(id, &taken));
            log_failure(evicted.await);
        }
        retries
    }
}

#[derive(Default)]
struct ActionBatch {
    returning: Vec<StorePathHash>,
    missing_copies: Vec<PathVersion>,
    rivals: Vec<PathVersion>,
    /// The attachments of these paths must be announced, and those of `only_attachments` handed over and deleted.
    with_attachments: Vec<StorePathHash>,
    only_attachments: Vec<StorePathHash>,
}

const SOON: Backoff = Backoff {
    first: Duration::from_millis(250),
    max: Duration::from_secs(30),
};
/// This is for a path that another member is fetching or verifying. That member trusts its result for only 15 s.
const TRANSFER_RETRY: Backoff = Backoff {
    max: Duration::from_secs(2),
    ..SOON
};
/// This is for costly attempts, which query every connected member or make one check its copy in vain.
const SLOW_RETRY: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_mins(10),
};
