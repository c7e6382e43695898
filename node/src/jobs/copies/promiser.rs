//! Handles requests from members to keep a copy of a path: it verifies or fetches the path, and then *promises* it,
//! which means that it records in its log that it keeps the path.
//!
//! [`EvaluatedKeepRequest::next_step`] decides for each *version*, which is a path with one particular NAR. Slow work
//! continues in the background. The reply is then `Working`, and the requester tries again later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::{
    CacheMembers, EvaluatedKeepRequest, KeepReply, KeepStep, LocalCopyState, SweepDepth,
};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::PathRecord;
use attic_store::record::PathRow;
use attic_store::{NarHash, StoreError, StorePathHash};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::caches::SharedCache;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::KeepRequest;
use crate::cluster::paths::eviction::is_safe_elsewhere;
use crate::cluster::paths::promises::capacity::ReservationKind;
use crate::cluster::paths::promises::{LogWriteFuture, Promises};
use crate::cluster::replica::change_error::log_failure;
use crate::cluster::replica::writer::{HasLogWriter, LogWriter};
use crate::cluster::start::LogComponents;
use crate::cluster::tasks::ClusterTasks;
use crate::download::spec::Purpose;
use crate::source::cluster_path::ClusterPaths;
use crate::sys::recent::{Recent, recent};

/// Replies to the keep requests of other members, and of this node's own repairs. It replies `Promised` only once the
/// promise is in the log, and runs at most one fetch or check for each version.
pub(crate) struct Promiser {
    pub(crate) context: ClusterContext,
    pub(crate) promises: Arc<Promises>,
    paths: Arc<ClusterPaths>,
    tasks: ClusterTasks,
    state: Mutex<PromiserState>,
}

struct PromiserState {
    /// The paths that are being fetched or checked.
    working: BTreeSet<(CacheId, PathVersion)>,
    /// The versions whose fetch has failed. They are refused for a while, so that the requester tries another member.
    failed: Recent<(CacheId, PathVersion), FailedFetch>,
    checked: Recent<NarHash, ()>,
}

#[derive(Clone)]
struct FailedFetch {
    answer: KeepReply,
    nar: NarHash,
    /// The members with the NAR that were connected when the fetch began.
    holders: Vec<NodeId>,
}

/// The work that is needed to handle the request for one path.
enum Task {
    Answer(KeepReply),
    /// The path is stored and verified, so it only has to be promised.
    Promise,
    Check(Work, NarHash),
    Fetch(Work, Arc<PathRecord>),
}

/// A guard for a version that is being fetched or checked. It owns `len` reserved bytes and an entry in `working`.
struct Work {
    promiser: Arc<Promiser>,
    id: CacheId,
    build: PathVersion,
    len: u64,
}

impl Drop for Work {
    fn drop(&mut self) {
        let promiser = &self.promiser;
        promiser.promises.capacity.end_reservation(self.len);
        promiser.state.lock().working.remove(&(self.id, self.build));
    }
}

impl Promiser {
    pub(crate) fn new(
        owners: &LogComponents,
        paths: Arc<ClusterPaths>,
        tasks: ClusterTasks,
    ) -> Promiser {
        let state = PromiserState {
            working: BTreeSet::new(),
            failed: recent(FAILED_FOR, REMEMBERED_MAX),
            checked: recent(CHECKED_FOR, REMEMBERED_MAX),
        };
        Promiser {
            context: paths.context.clone(),
            promises: Arc::clone(&owners.promises),
            paths,
            tasks,
            state: Mutex::new(state),
        }
    }

    /// Replies once the downloads have started, which paces the requester. It waits at most two seconds for them.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: KeepRequest,
    ) -> Vec<KeepReply> {
        let deadline = Instant::now() + ANSWER_WITHIN;
        let id = request.cache;
        let declined = vec![KeepReply::Declined; request.versions.len()];
        let Some(cache) = self.context.local.caches.find_shared(&id) else {
            return declined;
        };
        if self.promises.is_leaving() || cache.settings.left.is_some() {
            return declined;
        }
        let _ = timeout_at(deadline, self.look_up_unannounced(from, &request)).await;
        let promiser = Arc::clone(self);
        let local = cache.clone();
        let decided = self.blocking(move |_| promiser.decide(from, &local, &request, deadline));
        let Some((tasks, logged)) = log_failure(decided.await) else {
            return declined;
        };
        let mut begun = Vec::new();
        let mut answers = Vec::new();
        for task in tasks {
            answers.push(match task {
                Task::Answer(answer) => answer,
                Task::Promise => KeepReply::Promised,
                Task::Check(work, nar) => {
                    self.tasks.spawn(work.check(cache.clone(), nar));
                    KeepReply::Working
                }
                Task::Fetch(work, record) => {
                    let (begins, has_begun) = oneshot::channel();
                    self.tasks.spawn(work.fetch(cache.clone(), record, begins));
                    begun.push(has_begun);
                    KeepReply::Working
                }
            });
        }
        let unless_logged = match timeout_at(deadline + LOGGED_WITHIN, logged).await {
            Ok(Ok(())) => KeepReply::Promised,
            Ok(Err(_)) | Err(_) => KeepReply::Declined,
        };
        for answer in &mut answers {
            if *answer == KeepReply::Promised {
                *answer = unless_logged;
            }
        }
        let _ = timeout_at(deadline, join_all(begun)).await;
        answers
    }

    /// Starts the downloads of `versions`, to promise them here. Returns the paths for which there is no capacity.
    pub(crate) async fn fetch_copies(
        self: &Arc<Self>,
        cache: CacheId,
        builds: Vec<PathVersion>,
    ) -> Vec<StorePathHash> {
        let request = KeepRequest {
            cache,
            versions: builds.clone(),
            is_handover: false,
            frontiers: Vec::new(),
        };
        let answers = self.answer(self.context.me, request).await;
        builds
            .into_iter()
            .zip(answers)
            .filter(|(_, answer)| *answer == KeepReply::NoCapacity)
            .map(|(build, _)| build.hash)
            .collect()
    }

    /// Handles the request of a member of an older release, which names paths instead of versions. It fetches the paths
    /// or, for a handover, promises those that are stored.
    pub(crate) async fn answer_older(
        self: &Arc<Self>,
        from: NodeId,
        (id, hashes): (CacheId, Vec<StorePathHash>),
        is_handover: bool,
    ) -> Vec<KeepReply> {
        let mut answers = vec![KeepReply::Declined; hashes.len()];
        if !self.context.view.may_write(from, id) {
            return answers;
        }
        let mut places = Vec::new();
        let mut builds = Vec::new();
        for (place, hash) in hashes.iter().enumerate() {
            if is_handover {
                self.promises.older.forget((id, *hash));
            }
            if let Some(record) = self.paths.finder.find_announced_or_query(id, *hash).await {
                places.push(place);
                builds.push(PathVersion::of(&record.info));
            }
        }
        let request = KeepRequest {
            cache: id,
            versions: builds,
            is_handover,
            frontiers: Vec::new(),
        };
        for (place, answer) in places.into_iter().zip(self.answer(from, request).await) {
            answers[place] = answer;
        }
        // Such a member requests no further copies, so this node's sweep has to.
        self.promises.queue.request_sweep(SweepDepth::Copies);
        answers
    }

    /// Queries the peers for the requested paths whose records gossip has not delivered yet.
    async fn look_up_unannounced(self: &Arc<Self>, from: NodeId, request: &KeepRequest) {
        let id = request.cache;
        let mut builds = request.versions.clone();
        let unannounced = self.blocking(move |promiser| {
            let view = &promiser.context.view;
            let may_ask = view.may_write(from, id);
            builds.retain(|build| may_ask && !view.is_announced(id, &build.hash));
            builds
        });
        let unannounced = unannounced.await.into_iter();
        join_all(unannounced.map(|build| self.paths.finder.find_path(id, build.hash))).await;
    }

    /// Decides the task for each path, and promises those that are ready. Also returns the wait for those promises.
    fn decide(
        self: &Arc<Self>,
        from: NodeId,
        cache: &SharedCache,
        request: &KeepRequest,
        deadline: Instant,
    ) -> Result<(Vec<Task>, LogWriteFuture), StoreError> {
        let counter = self.promises.copy_counter(cache.id);
        let members = &counter.members;
        let handover = request.is_handover.then_some(&request.frontiers[..]);
        let mut tasks = Vec::new();
        let mut ready = Vec::new();
        for build in &request.versions {
            let row = self.context.local.store.path(&cache.name, &build.hash)?;
            let stored = row.as_ref().map(|row| PathVersion::of(&row.info));
            let request = self.context.view.read(|directory, log| {
                let copies = counter.copies(directory, *build);
                let stored = stored.map(PathVersion::tag);
                members.evaluate_request(directory, log, &copies, from, handover, stored)
            });
            let task = match row {
                Some(row) if stored == Some(*build) => {
                    self.task_for_stored(cache, &request, &row, deadline)?
                }
                _ if !self.can_fetch(members, from, *build) => Task::Answer(KeepReply::Declined),
                other => self.task_for_missing(cache, &request, *build, other)?,
            };
            if matches!(task, Task::Promise) {
                ready.push(*build);
            }
            tasks.push(task);
        }
        let (given, logged) = self.promise(cache, &ready)?;
        for (task, build) in tasks.iter_mut().zip(&request.versions) {
            if matches!(task, Task::Promise) && !given.contains(build) {
                *task = Task::Answer(KeepReply::Declined);
            }
        }
        Ok((tasks, logged))
    }

    /// Whether the requester, a holder or the bucket can send the version. A connected requester may be a holder that
    /// the
    /// directory does not show yet. A member of an older release can send requests through a relay, but no paths.
    fn can_fetch(&self, members: &CacheMembers, asker: NodeId, build: PathVersion) -> bool {
        members.is_connected(asker)
            || members.is_in_reach(&self.context.view.directory(), build.hash, build.nar)
    }

    fn task_for_stored(
        self: &Arc<Self>,
        cache: &SharedCache,
        request: &EvaluatedKeepRequest,
        row: &PathRow,
        deadline: Instant,
    ) -> Result<Task, StoreError> {
        let nar = row.info.nar_hash;
        let mut work = self.begin(cache.id, PathVersion::of(&row.info));
        let is_checked = self.state.lock().checked.find(&nar, now()).is_some();
        let holding = match work {
            None => LocalCopyState::Busy,
            Some(_) if is_checked => LocalCopyState::Checked,
            Some(_) => LocalCopyState::Stored,
        };
        let len = self.file_size(row)?;
        let step = request.next_step(holding, || {
            is_safe_elsewhere(&self.promises, cache, &row.info)
                || work
                    .as_mut()
                    .is_some_and(|work| work.reserve(len, ReservationKind::Stored))
        });
        let takes_long = row.info.nar_size > CHECKED_AT_ONCE_MAX
            || Instant::now() + ANSWER_WITHIN / 2 > deadline;
        Ok(match (step, work) {
            (KeepStep::Reply(answer), _) => Task::Answer(answer),
            (KeepStep::Promise, _) => Task::Promise,
            (KeepStep::Check, Some(work)) if takes_long => Task::Check(work, nar),
            (KeepStep::Check, _) if self.check(&nar)? => Task::Promise,
            // The next request finds the path damaged, and fetches it.
            (KeepStep::Check | KeepStep::Fetch, _) => Task::Answer(KeepReply::Working),
        })
    }

    /// `other` is a different version of the path, if this node stores one.
    fn task_for_missing(
        self: &Arc<Self>,
        cache: &SharedCache,
        request: &EvaluatedKeepRequest,
        build: PathVersion,
        other: Option<PathRow>,
    ) -> Result<Task, StoreError> {
        if request.should_keep
            && let Some(answer) = self.recent_refusal(cache.id, build)
        {
            return Ok(Task::Answer(answer));
        }
        let view = &self.context.view;
        let record = match other {
            Some(_) => view.path(cache.id, &build.hash).map(Arc::new),
            None => view
                .version(cache.id, &build.hash, build.nar)
                .map(Arc::new)
                .or_else(|| self.paths.finder.found_by_query(cache.id, &build.hash)),
        };
        let record = record.filter(|record| PathVersion::of(&record.info) == build);
        let freed = match &other {
            Some(other) if self.promises.is_promised(cache.id, other) => self.file_size(other)?,
            Some(_) | None => 0,
        };
        let mut work = self.begin(cache.id, build);
        let holding = match (&work, &record) {
            (None, _) => LocalCopyState::Busy,
            (Some(_), Some(_)) => LocalCopyState::Fetchable,
            (Some(_), None) => LocalCopyState::Unavailable,
        };
        let step = request.next_step(holding, || {
            let (Some(work), Some(record)) = (&mut work, &record) else {
                return false;
            };
            let need = if is_safe_elsewhere(&self.promises, cache, &record.info) {
                ReservationKind::Evictable
            } else {
                ReservationKind::Fetched
            };
            work.reserve(record.file_size.saturating_sub(freed), need)
        });
        Ok(match (step, work, record) {
            (KeepStep::Reply(answer), ..) => Task::Answer(answer),
            (KeepStep::Fetch, Some(work), Some(record)) => Task::Fetch(work, record),
            _ => Task::Answer(KeepReply::Declined),
        })
    }

    /// The reply for a version whose fetch has just failed. A new holder makes this `None`, because it may be a CI job,
    /// which cannot wait for the failure to expire.
    fn recent_refusal(&self, id: CacheId, build: PathVersion) -> Option<KeepReply> {
        let failed = self.state.lock().failed.find(&(id, build), now())?.clone();
        let holders = self.paths.finder.holders(&failed.nar);
        let has_tried_all = holders.iter().all(|node| failed.holders.contains(node));
        has_tried_all.then_some(failed.answer)
    }

    fn file_size(&self, row: &PathRow) -> Result<u64, StoreError> {
        let nar = self.context.local.store.nar(&row.info.nar_hash)?;
        Ok(nar.map_or(0, |nar| nar.file_size))
    }

    /// Returns `None` if this version, or too many others, are being worked on. The requester then tries again later.
    fn begin(self: &Arc<Self>, id: CacheId, build: PathVersion) -> Option<Work> {
        let working = &mut self.state.lock().working;
        if working.len() >= WORKING_MAX || !working.insert((id, build)) {
            return None;
        }
        Some(Work {
            promiser: Arc::clone(self),
            id,
            build,
            len: 0,
        })
    }

    /// Like [`Promises::promise`], but also queues the paths so that their attachments are fetched.
    fn promise(
        &self,
        cache: &SharedCache,
        builds: &[PathVersion],
    ) -> Result<(Vec<PathVersion>, LogWriteFuture), StoreError> {
        let (given, logged) = self.promises.promise(cache, builds)?;
        let view = &self.context.view;
        for build in &given {
            if view.directory().has_attachments(cache.id, build.hash) {
                self.promises.queue.paths.add((cache.id, build.hash));
            }
        }
        Ok((given, logged))
    }

    /// Reads a stored NAR and compares it with its hash.
    fn check(&self, nar: &NarHash) -> Result<bool, StoreError> {
        let is_whole = self.context.local.store.recheck(nar)?;
        if is_whole {
            self.state.lock().checked.keep(*nar, (), 1, now());
        }
        Ok(is_whole)
    }
}

impl Work {
    /// Reserves space for the path until the work is over. Returns false if it does not fit.
    fn reserve(&mut self, len: u64, need: ReservationKind) -> bool {
        let space = &self.promiser.promises.capacity;
        let fits = len == 0 || log_failure(space.reserve(len, need)) == Some(true);
        if fits {
            self.len = len;
        }
        fits
    }

    async fn check(self, cache: SharedCache, nar: NarHash) {
        let promiser = Arc::clone(&self.promiser);
        let Ok(permit) = promiser.paths.copies.acquire().await else {
            return;
        };
        let checked = promiser.blocking(move |promiser| promiser.check(&nar));
        let is_whole = log_failure(checked.await);
        drop(permit);
        if is_whole == Some(true) {
            self.promise(cache).await;
        }
    }

    async fn fetch(self, cache: SharedCache, record: Arc<PathRecord>, begins: oneshot::Sender<()>) {
        let Promiser { paths, state, .. } = &*self.promiser;
        let Ok(permit) = paths.copies.acquire().await else {
            return;
        };
        drop(begins);
        let hash = record.info.nar_hash;
        let holders = paths.finder.holders(&hash);
        let nar = paths.nar(&cache, record);
        let has_room = paths.downloads.can_keep(&nar.spec()).await;
        // The handle keeps the path from being evicted until it is promised. A download logs its failure.
        if has_room
            && let Ok(handle) = paths.downloads.start_spooled(nar, Purpose::Copy)
            && handle.until_stored().await.is_ok()
        {
            drop(permit);
            if self.promise(cache).await {
                state.lock().checked.keep(hash, (), 1, now());
                return;
            }
        }
        let key = (self.id, self.build);
        let answer = if has_room {
            KeepReply::Declined
        } else {
            KeepReply::NoCapacity
        };
        let failed = FailedFetch {
            answer,
            nar: hash,
            holders,
        };
        state.lock().failed.keep(key, failed, 1, now());
    }

    async fn promise(&self, cache: SharedCache) -> bool {
        let build = self.build;
        let promised = self
            .promiser
            .blocking(move |promiser| promiser.promise(&cache, &[build]));
        log_failure(promised.await).is_some_and(|(given, _)| !given.is_empty())
    }
}

impl HasLogWriter for Promiser {
    fn writer(&self) -> &LogWriter {
        &self.promises.writer
    }
}

fn now() -> std::time::Instant {
    Instant::now().into_std()
}

/// The sum of these two must stay well below the time limit of a request.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const LOGGED_WITHIN: Duration = Duration::from_secs(2);
/// A larger NAR is checked in the background.
const CHECKED_AT_ONCE_MAX: u64 = 32 << 20;
const WORKING_MAX: usize = 1024;
const FAILED_FOR: Duration = Duration::from_secs(15);
/// A check stays valid long enough for the requester to try again.
const CHECKED_FOR: Duration = Duration::from_secs(15);
const REMEMBERED_MAX: usize = 4096;
