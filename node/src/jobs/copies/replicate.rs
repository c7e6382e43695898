//! Repairs the paths that this node stores and that have too few copies. A member that keeps all
//! fetches the others by the same means.
//!
//! New paths come from a [queue](crate::cluster::paths::promises::shortage). All others are found by a
//! sweep through the directory, so the work survives a restart and makes up for a member that has
//! gone. A member answers when it has begun the copies, which paces the sweep. While nobody takes
//! what is left, sweeps become rare.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{Answer, Goal, Search};
use attic_p2p::ids::CacheId;
use attic_p2p::record::CopyPolicy;
use attic_store::{Backoff, StorePathHash};
use tokio::time::{Instant, sleep, timeout};

use crate::api::cluster::CopiesLack;
use crate::cluster::directory::events::{ClusterEvent, Subscription};
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::HASHES_MAX;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::flush::flush;
use crate::cluster::paths::promises::Promises;
use crate::cluster::paths::promises::shortage::Stuck;
use crate::cluster::replica::writer::Writes;
use crate::jobs::copies::ask::Asker;
use crate::jobs::copies::promiser::Promiser;
use crate::jobs::copies::shortfalls::{
    SOLE_MAX, count_shortfalls, due_builds, due_page, is_at_risk, is_from_upstream, sole_paths,
};
use crate::sys::worker::{Pace, Worker};

/// Has members keep the paths of this node.
pub(crate) struct Replicator {
    context: ClusterContext,
    promiser: Arc<Promiser>,
    promises: Arc<Promises>,
    clients: Clients,
}

/// Runs the [`Replicator`] on new paths, and on sweeps.
pub(super) struct ReplicationJob {
    replicator: Replicator,
    peers_changed: Subscription,
    copies_changed: Subscription,
    /// `None` until the log is writable.
    schedule: Option<Schedule>,
    sweep: Option<Sweep>,
}

impl ReplicationJob {
    pub(super) fn new(promiser: &Arc<Promiser>) -> ReplicationJob {
        let events = &promiser.context.events;
        ReplicationJob {
            replicator: Replicator::new(Arc::clone(promiser)),
            peers_changed: events.subscribe(ClusterEvent::PeersChanged),
            copies_changed: events.subscribe(ClusterEvent::CopiesChanged),
            schedule: None,
            sweep: None,
        }
    }
}

impl Worker for ReplicationJob {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "replicator"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let promises = Arc::clone(&self.replicator.promises);
        let shortage = &promises.shortage;
        if self.schedule.is_none() {
            promises.writer.written().await;
        }
        let schedule = self.schedule.get_or_insert_with(Schedule::new);
        if self.replicator.repair_queued().await || shortage.queue.take_scan() {
            schedule.bring_forward();
        }
        if Instant::now() >= schedule.count_at {
            let begun = Instant::now();
            let counts = promises.blocking(count_shortfalls).await;
            shortage.set_lacking(counts.lacking, counts.missed);
            schedule.after_count(begun.elapsed());
            if counts.due > 0 && self.sweep.is_none() {
                if Instant::now() >= schedule.sweep_at {
                    self.sweep = Some(self.replicator.begin_sweep());
                } else {
                    schedule.count_before_sweep();
                }
            }
        }
        let Some(sweep) = &mut self.sweep else {
            let until_count = schedule.count_at.duration_since(Instant::now());
            return Ok(until_count.min(shortage.queue.until_due().unwrap_or(until_count)));
        };
        self.replicator.sweep_page(sweep).await;
        schedule.count_for_progress();
        if let Some(Sweep { begun, tally, .. }) =
            self.sweep.take_if(|sweep| sweep.caches.is_empty())
        {
            shortage.set_stuck(tally.stuck);
            schedule.after_sweep(begun.elapsed(), tally.is_moving);
        }
        Ok(Duration::ZERO)
    }

    async fn woken(&mut self) {
        // A change during a sweep counts after it, since the sweep has missed it for some paths.
        if self.sweep.is_some() {
            return std::future::pending().await;
        }
        tokio::select! {
            () = self.replicator.promises.shortage.queue.changed() => return,
            () = self.peers_changed.next() => {}
            () = self.copies_changed.next() => {}
        }
        if let Some(schedule) = &mut self.schedule {
            schedule.after_change();
        }
    }
}

/// One pass through all caches.
struct Sweep {
    /// The caches that are left, each with the path after which the sweep goes on.
    caches: VecDeque<(CacheId, Option<StorePathHash>, Asker)>,
    begun: Instant,
    tally: Tally,
}

/// The outcome of searches.
#[derive(Default)]
struct Tally {
    is_moving: bool,
    stuck: Stuck,
}

impl Replicator {
    pub(crate) fn new(promiser: Arc<Promiser>) -> Replicator {
        Replicator {
            context: promiser.context.clone(),
            promises: Arc::clone(&promiser.promises),
            promiser,
            clients: Clients::default(),
        }
    }

    /// Asks for copies of new paths. Returns whether there were any.
    async fn repair_queued(&self) -> bool {
        let due = self.promises.shortage.queue.take_due(HASHES_MAX);
        if due.is_empty() {
            return false;
        }
        // Members find a path in its record.
        let _ = timeout(SETTLE, self.promises.writer.written()).await;
        self.repair(due.into_iter().map(|(path, _)| path).collect())
            .await;
        true
    }

    /// Returns whether a member is fetching any of the paths.
    async fn repair(&self, paths: Vec<PathKey>) -> bool {
        let mut by_cache: BTreeMap<CacheId, Vec<StorePathHash>> = BTreeMap::new();
        for (id, hash) in paths {
            by_cache.entry(id).or_default().push(hash);
        }
        let mut is_moving = false;
        for (id, hashes) in by_cache {
            let builds = self
                .promises
                .blocking(move |promises| due_builds(promises, id, &hashes))
                .await;
            let asker = Asker::new(Arc::clone(&self.promiser), id, Goal::Repair);
            for builds in builds.chunks(HASHES_MAX) {
                let searches = asker.search(builds).await;
                is_moving |= searches.iter().any(|search| search.has(Answer::Working));
            }
        }
        is_moving
    }

    fn begin_sweep(&self) -> Sweep {
        let mut caches = VecDeque::new();
        for cache in self.context.local.caches.shared() {
            caches.push_back((
                cache.id,
                None,
                Asker::new(Arc::clone(&self.promiser), cache.id, Goal::Repair),
            ));
        }
        Sweep {
            caches,
            begun: Instant::now(),
            tally: Tally::default(),
        }
    }

    /// Requests copies for one page, more slowly while clients use the node.
    async fn sweep_page(&mut self, sweep: &mut Sweep) {
        let Some((id, after, asker)) = sweep.caches.pop_front() else {
            return;
        };
        let page = self
            .promises
            .blocking(move |promises| due_page(promises, id, after));
        let (builds, next) = page.await;
        let mut left = &builds[..];
        while !left.is_empty() {
            let requests = self.context.local.metrics.client_requests();
            let has_clients = self.clients.are_active(requests) && builds.len() > HASHES_MAX;
            let len_max = if has_clients {
                YIELDING_LEN
            } else {
                HASHES_MAX
            };
            let (batch, rest) = left.split_at(left.len().min(len_max));
            left = rest;
            let searches = asker.search(batch).await;
            let is_moving = searches.iter().any(|search| search.has(Answer::Working));
            sweep.tally.is_moving |= is_moving;
            self.count_stuck(id, batch, &searches, &mut sweep.tally)
                .await;
            if has_clients && is_moving {
                sleep(YIELDING_PAUSE).await;
            }
        }
        if next.is_some() {
            sweep.caches.push_back((id, next, asker));
        }
    }

    /// Notes the paths whose search has ended without the copies, and why.
    async fn count_stuck(
        &self,
        id: CacheId,
        builds: &[Build],
        searches: &[Search],
        tally: &mut Tally,
    ) {
        let keeps_all = self.context.local.config.cluster.copies == CopyPolicy::All;
        let mut single = Vec::new();
        let mut without_room = Vec::new();
        for (build, search) in builds.iter().zip(searches) {
            if keeps_all && search.answer_of(self.context.me) == Some(Answer::NoRoom) {
                without_room.push(build.hash);
            }
            if search.is_complete() || search.has(Answer::Working) {
                continue;
            }
            let because = if search.has(Answer::NoRoom) {
                CopiesLack::NoRoom
            } else {
                CopiesLack::NoMember
            };
            tally.stuck.because = tally.stuck.because.max(Some(because));
            if search.promises() <= 1 {
                single.push(build.hash);
            }
        }
        if single.is_empty() && without_room.is_empty() {
            return;
        }
        let counted = self.promises.blocking(move |promises| {
            single.retain(|hash| is_at_risk(promises, id, hash));
            without_room.retain(|hash| !is_from_upstream(promises, id, hash));
            (single.len(), without_room.len())
        });
        let (single, without_room) = counted.await;
        tally.stuck.single += single as u64;
        tally.stuck.without_room += without_room as u64;
    }

    /// Before a stop: sends pending announcements, and has members copy the paths that are nowhere
    /// else yet.
    pub(crate) async fn hand_over_pushes(&self) {
        let context = &self.context;

        flush(&self.promises.writer, context).await;
        while !context.network.peers().is_empty()
            && self.repair(self.promises.blocking(sole_paths).await).await
        {
            sleep(STOP_PAUSE).await;
        }
    }

    /// Warns of the paths that are neither on a peer nor in the bucket.
    pub(crate) async fn warn_of_sole_pushes(&self, announcer: &PathAnnouncer) {
        let context = &self.context;
        let mut paths = self.promises.blocking(sole_paths).await.len() as u64;
        if paths >= SOLE_MAX as u64 {
            paths = paths.max(self.promises.shortage.lacking().paths);
        }
        if context.local.config.cluster.replicas > 1 && !context.view.is_only_member() {
            paths = paths.max(announcer.noted() as u64);
        }
        if paths > 0 {
            tracing::warn!(
                paths,
                "pushed paths are stored only on this node: other members cannot fetch them until it is back"
            );
        }
    }
}

/// When to count the paths that lack copies, and when to sweep. Both scan the directory, so the
/// pauses grow with the time that they take.
struct Schedule {
    count_at: Instant,
    sweep_at: Instant,
    /// The earliest time that a change can move the count and the sweep to.
    rested_at: Instant,
    /// During a sweep the count only shows progress, and must not slow the copies.
    progress_at: Instant,
    /// Sweeps in a row that have achieved nothing. The start counts as one.
    failures: u32,
}

impl Schedule {
    fn new() -> Schedule {
        let settled_at = Instant::now() + SETTLE;
        Schedule {
            count_at: settled_at,
            sweep_at: settled_at,
            rested_at: settled_at,
            progress_at: settled_at,
            failures: 1,
        }
    }

    fn soon(&self) -> Instant {
        self.rested_at.max(Instant::now() + SETTLE)
    }

    fn bring_forward(&mut self) {
        let soon = self.soon();
        self.sweep_at = self.sweep_at.min(soon);
        self.count_at = self.count_at.min(soon);
    }

    /// Other peers or other copies may let a sweep succeed that has failed so far.
    fn after_change(&mut self) {
        self.failures = 0;
        self.bring_forward();
    }

    fn after_count(&mut self, took: Duration) {
        let now = Instant::now();
        self.rested_at = self.rested_at.max(now + Pace::Unhurried.rest(took));
        self.progress_at = now + SETTLE.max(took * 200);
        self.count_at = now + COUNT_EVERY.max(took * 1000);
    }

    /// A sweep begins only after a count.
    fn count_before_sweep(&mut self) {
        self.count_at = self.count_at.min(self.sweep_at.max(self.rested_at));
    }

    fn count_for_progress(&mut self) {
        self.count_at = self.count_at.min(self.progress_at);
    }

    fn after_sweep(&mut self, took: Duration, is_moving: bool) {
        self.count_at = self.count_at.min(self.soon());
        if is_moving {
            self.sweep_at = Instant::now() + SETTLE;
            self.failures = 0;
        } else {
            self.sweep_at = Instant::now() + RETRY.pause(self.failures);
            self.failures = self.failures.saturating_add(1);
            self.rested_at = self
                .rested_at
                .max(Instant::now() + Pace::Awaited.rest(took));
        }
    }
}

/// Tells from the count of their requests whether clients use the node.
#[derive(Default)]
struct Clients {
    requests: u64,
    active_until: Option<Instant>,
}

impl Clients {
    fn are_active(&mut self, requests: u64) -> bool {
        if std::mem::replace(&mut self.requests, requests) != requests {
            self.active_until = Some(Instant::now() + Duration::from_secs(1));
        }
        self.active_until
            .is_some_and(|until| Instant::now() < until)
    }
}

const STOP_PAUSE: Duration = Duration::from_millis(100);
/// Time for copies to arrive, or for a new member to fetch the logs.
const SETTLE: Duration = Duration::from_secs(1);
/// Pauses between sweeps that achieve nothing.
const RETRY: Backoff = Backoff {
    first: Duration::from_secs(4),
    max: Duration::from_secs(5 * 60),
};
/// While nothing changes, which is how promises lapse. Longer for a large directory.
const COUNT_EVERY: Duration = Duration::from_secs(20);
/// While clients use the node, a long sweep asks for so many copies after each pause.
const YIELDING_LEN: usize = 4;
const YIELDING_PAUSE: Duration = Duration::from_millis(30);
