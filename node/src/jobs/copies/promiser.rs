//! Answers the requests of members to keep paths: checks or fetches them, and promises them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::Answer;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::PathRecord;
use attic_store::record::PathRow;
use attic_store::{NarHash, StoreError, StorePathHash};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use crate::caches::SharedCache;
use crate::caches::announce::Cause;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::KeepRequest;
use crate::cluster::paths::eviction::is_safe_elsewhere;
use crate::cluster::paths::promises::space::Need;
use crate::cluster::paths::promises::{Promises, Settled};
use crate::cluster::replica::share_error::log_failure;
use crate::cluster::replica::writer::{LogWriter, Writes};
use crate::cluster::tasks::ClusterTasks;
use crate::download::spec::Purpose;
use crate::source::cluster_path::ClusterPaths;
use crate::sys::recent::{Recent, recent};

pub(crate) struct Promiser {
    pub(crate) context: ClusterContext,
    pub(crate) promises: Arc<Promises>,
    paths: Arc<ClusterPaths>,
    tasks: ClusterTasks,
    state: Mutex<State>,
}

struct State {
    /// The paths that are being fetched or checked.
    working: BTreeSet<(CacheId, Build)>,
    /// Declined for a while, so that the next member is asked.
    failed: Recent<(CacheId, StorePathHash), ()>,
    checked: Recent<NarHash, ()>,
}

/// What a request for one path takes.
enum Step {
    Answer(Answer),
    /// The path is stored and checked.
    Promise,
    Check(Work, NarHash),
    Fetch(Work, Arc<PathRecord>),
}

/// Room for one path, and its place among those being worked on.
struct Work {
    promiser: Arc<Promiser>,
    id: CacheId,
    build: Build,
    len: u64,
}

impl Drop for Work {
    fn drop(&mut self) {
        self.promiser.promises.space.settle(self.len);
        self.promiser
            .state
            .lock()
            .working
            .remove(&(self.id, self.build));
    }
}

impl Promiser {
    pub(crate) fn new(
        promises: Arc<Promises>,
        paths: Arc<ClusterPaths>,
        tasks: ClusterTasks,
    ) -> Promiser {
        let state = State {
            working: BTreeSet::new(),
            failed: recent(FAILED_FOR, REMEMBERED_MAX),
            checked: recent(CHECKED_FOR, REMEMBERED_MAX),
        };
        Promiser {
            context: promises.context.clone(),
            promises,
            paths,
            tasks,
            state: Mutex::new(state),
        }
    }

    /// Answers when the copies have begun, which paces the asker, and within two seconds.
    pub(crate) async fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: KeepRequest,
    ) -> Vec<Answer> {
        let deadline = Instant::now() + ANSWER_WITHIN;
        let id = request.cache;
        let declined = vec![Answer::Declined; request.builds.len()];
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
        let Some((steps, logged)) = log_failure(decided.await) else {
            return declined;
        };
        let mut begun = Vec::new();
        let mut answers = Vec::new();
        for step in steps {
            answers.push(match step {
                Step::Answer(answer) => answer,
                Step::Promise => Answer::Promised,
                Step::Check(work, nar) => {
                    self.tasks.spawn(work.check(cache.clone(), nar));
                    Answer::Working
                }
                Step::Fetch(work, record) => {
                    let (begins, has_begun) = oneshot::channel();
                    self.tasks.spawn(work.fetch(cache.clone(), record, begins));
                    begun.push(has_begun);
                    Answer::Working
                }
            });
        }
        let unless_logged = match timeout_at(deadline + LOGGED_WITHIN, logged).await {
            Ok(Ok(())) => Answer::Promised,
            Ok(Err(_)) | Err(_) => Answer::Declined,
        };
        for answer in answers
            .iter_mut()
            .filter(|answer| **answer == Answer::Promised)
        {
            *answer = unless_logged;
        }
        let _ = timeout_at(deadline, join_all(begun)).await;
        answers
    }

    /// Answers an older member, which names no builds: fetches paths or, for a handover, promises
    /// those that are stored.
    pub(crate) async fn answer_older(
        self: &Arc<Self>,
        from: NodeId,
        (id, hashes): (CacheId, Vec<StorePathHash>),
        is_handover: bool,
    ) -> Vec<Answer> {
        let mut answers = vec![Answer::Declined; hashes.len()];
        if !self.context.view.may_write(from, id) {
            return answers;
        }
        let mut places = Vec::new();
        let mut builds = Vec::new();
        for (place, hash) in hashes.iter().enumerate() {
            if is_handover {
                self.promises.older.forget((id, *hash));
            }
            if let Some(record) = self.paths.finder.announced_or_found(id, *hash).await {
                places.push(place);
                builds.push(Build::of(&record.info));
            }
        }
        let request = KeepRequest {
            cache: id,
            builds,
            is_handover,
            frontiers: Vec::new(),
        };
        for (place, answer) in places.into_iter().zip(self.answer(from, request).await) {
            answers[place] = answer;
        }
        // An older member does not see to the other copies.
        self.promises.shortage.add(id, &hashes, Cause::Repeated);
        answers
    }

    /// Asks the peers for paths that gossip has not brought yet.
    async fn look_up_unannounced(self: &Arc<Self>, from: NodeId, request: &KeepRequest) {
        let id = request.cache;
        let mut builds = request.builds.clone();
        let unannounced = self.blocking(move |promiser| {
            let view = &promiser.context.view;
            let may_ask = view.may_write(from, id);
            builds.retain(|build| may_ask && !view.is_announced(id, &build.hash));
            builds
        });
        let unannounced = unannounced.await.into_iter();
        join_all(unannounced.map(|build| self.paths.finder.path(id, build.hash))).await;
    }

    /// The step for each path, and the wait for the promises among them.
    fn decide(
        self: &Arc<Self>,
        from: NodeId,
        cache: &SharedCache,
        request: &KeepRequest,
        deadline: Instant,
    ) -> Result<(Vec<Step>, Settled), StoreError> {
        let id = request.cache;
        let context = &self.context;
        let census = self.promises.census(id);
        let may_read = context.view.may_read(from, id);
        let may_write = context.view.may_write(from, id);
        let can_take_over = |build: &Build| {
            context.view.with_directory(|directory| {
                directory.can_take_over((id, build.hash), build.nar, &request.frontiers)
            })
        };
        let mut steps = Vec::new();
        let mut ready = Vec::new();
        for build in &request.builds {
            let copies = context
                .view
                .with_directory(|directory| census.copies(directory, *build));
            let row = context.local.store.path(&cache.name, &build.hash)?;
            let step = match row.filter(|row| Build::of(&row.info) == *build) {
                _ if !may_read || !census.roster.is_due(&copies, from, may_write) => {
                    Step::Answer(Answer::Declined)
                }
                _ if self.state.lock().working.contains(&(id, *build)) => {
                    Step::Answer(Answer::Working)
                }
                Some(_) if request.is_handover && !can_take_over(build) => {
                    Step::Answer(Answer::Working)
                }
                Some(row) => self.step_for_stored(cache, &row, request.is_handover, deadline)?,
                None => self.step_for_missing(cache, *build)?,
            };
            if matches!(step, Step::Promise) {
                ready.push(*build);
            }
            steps.push(step);
        }
        let (given, logged) = self.promises.promise(cache, &ready)?;
        for (step, build) in steps.iter_mut().zip(&request.builds) {
            if matches!(step, Step::Promise) && !given.contains(build) {
                *step = Step::Answer(Answer::Declined);
            }
        }
        Ok((steps, logged))
    }

    fn step_for_stored(
        self: &Arc<Self>,
        cache: &SharedCache,
        row: &PathRow,
        is_handover: bool,
        deadline: Instant,
    ) -> Result<Step, StoreError> {
        let context = &self.context;
        let nar = row.info.nar_hash;
        let is_promised = self.promises.is_promised(cache.id, row);
        if is_promised && !is_handover {
            return Ok(Step::Promise);
        }
        let mut len = 0;
        if !is_promised && !is_safe_elsewhere(context, cache, &row.info) {
            len = context
                .local
                .store
                .nar(&nar)?
                .map_or(0, |nar| nar.file_size);
        }
        let work = match self.begin(cache.id, Build::of(&row.info), len, Need::Stored)? {
            Ok(work) => work,
            Err(answer) => return Ok(Step::Answer(answer)),
        };
        if self
            .state
            .lock()
            .checked
            .find(&nar, Instant::now().into_std())
            .is_some()
        {
            return Ok(Step::Promise);
        }
        if row.info.nar_size > CHECKED_AT_ONCE_MAX || Instant::now() + ANSWER_WITHIN / 2 > deadline
        {
            return Ok(Step::Check(work, nar));
        }
        // The next request finds the path damaged, and fetches it.
        Ok(if self.check(&nar)? {
            Step::Promise
        } else {
            Step::Answer(Answer::Working)
        })
    }

    fn step_for_missing(
        self: &Arc<Self>,
        cache: &SharedCache,
        build: Build,
    ) -> Result<Step, StoreError> {
        let context = &self.context;
        let now = Instant::now().into_std();
        if self
            .state
            .lock()
            .failed
            .find(&(cache.id, build.hash), now)
            .is_some()
        {
            return Ok(Step::Answer(Answer::Declined));
        }
        let record = context.view.path(cache.id, &build.hash).map(Arc::new);
        let record = record.or_else(|| self.paths.finder.found_by_query(cache.id, &build.hash));
        let Some(record) = record.filter(|record| Build::of(&record.info) == build) else {
            return Ok(Step::Answer(Answer::Declined));
        };
        let need = if is_safe_elsewhere(context, cache, &record.info) {
            Need::Spare
        } else {
            Need::Fetched
        };
        Ok(match self.begin(cache.id, build, record.file_size, need)? {
            Ok(work) => Step::Fetch(work, record),
            Err(answer) => Step::Answer(answer),
        })
    }

    /// Takes room for a path, or returns the answer if it cannot be worked on now.
    fn begin(
        self: &Arc<Self>,
        id: CacheId,
        build: Build,
        len: u64,
        need: Need,
    ) -> Result<Result<Work, Answer>, StoreError> {
        if self.state.lock().working.len() >= WORKING_MAX {
            // The asker comes back.
            return Ok(Err(Answer::Working));
        }
        if len > 0 && !self.promises.space.reserve(len, need)? {
            return Ok(Err(Answer::NoRoom));
        }
        if !self.state.lock().working.insert((id, build)) {
            self.promises.space.settle(len);
            return Ok(Err(Answer::Working));
        }
        Ok(Ok(Work {
            promiser: Arc::clone(self),
            id,
            build,
            len,
        }))
    }

    /// Reads a stored NAR and compares it with its hash.
    fn check(&self, nar: &NarHash) -> Result<bool, StoreError> {
        let local = &self.context.local;
        let is_whole = local.store.recheck(nar)?;
        if is_whole {
            self.state
                .lock()
                .checked
                .keep(*nar, (), 1, Instant::now().into_std());
        }
        Ok(is_whole)
    }
}

impl Work {
    async fn check(self, cache: SharedCache, nar: NarHash) {
        let promiser = Arc::clone(&self.promiser);
        let Ok(permit) = promiser.paths.copies.acquire().await else {
            return;
        };
        let is_whole = log_failure(
            promiser
                .blocking(move |promiser| promiser.check(&nar))
                .await,
        );
        drop(permit);
        if is_whole == Some(true) {
            self.promise(cache).await;
        }
    }

    async fn fetch(self, cache: SharedCache, record: Arc<PathRecord>, begins: oneshot::Sender<()>) {
        let paths = Arc::clone(&self.promiser.paths);
        let Ok(permit) = paths.copies.acquire().await else {
            return;
        };
        drop(begins);
        let hash = record.info.nar_hash;
        let nar = paths.nar(&cache, record);
        // The handle keeps the path from being evicted until it is promised. A download logs its failure.
        if paths.downloads.can_keep(&nar.spec()).await
            && let Ok(handle) = paths.downloads.start_spooled(nar, Purpose::Copy)
            && handle.stored().await.is_ok()
        {
            drop(permit);
            if self.promise(cache).await {
                self.promiser
                    .state
                    .lock()
                    .checked
                    .keep(hash, (), 1, Instant::now().into_std());
                return;
            }
        }
        let key = (self.id, self.build.hash);
        self.promiser
            .state
            .lock()
            .failed
            .keep(key, (), 1, Instant::now().into_std());
    }

    async fn promise(&self, cache: SharedCache) -> bool {
        let build = self.build;
        let promised = self
            .promiser
            .promises
            .blocking(move |promises| promises.promise(&cache, &[build]));
        log_failure(promised.await).is_some_and(|(given, _)| !given.is_empty())
    }
}

impl Writes for Promiser {
    fn writer(&self) -> &LogWriter {
        &self.promises.writer
    }
}

/// Together well below the time limit of a request.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);
const LOGGED_WITHIN: Duration = Duration::from_secs(2);
/// A larger NAR is checked in the background.
const CHECKED_AT_ONCE_MAX: u64 = 32 << 20;
const WORKING_MAX: usize = 1024;
const FAILED_FOR: Duration = Duration::from_secs(15);
/// Long enough for the asker to come back.
const CHECKED_FOR: Duration = Duration::from_secs(15);
const REMEMBERED_MAX: usize = 4096;
