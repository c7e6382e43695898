//! Fetches the build logs and realisations of promised paths, and hands them over.

use std::collections::{BTreeMap, BTreeSet};
use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::copies::{Answer, Goal, Roster};
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::{Attachment, CopyPolicy};
use attic_store::{Backoff, StorePathHash};
use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::sleep;

use crate::caches::SharedCache;
use crate::cluster::directory::view::PathKey;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::path_build::Build;
use crate::cluster::network::query::AttachmentRequest;
use crate::cluster::network::request::FetchBlob;
use crate::cluster::paths::attachments::{Attachments, Chore};
use crate::cluster::paths::rounds::{Round, Rounds};
use crate::cluster::replica::share_error::{ShareError, log_failure};
use crate::cluster::replica::writer::{Commit, LogWriter, Writes};
use crate::cluster::tasks::ClusterTasks;
use crate::jobs::copies::ask::{begin_searches, run_searches};
use crate::sys::recent::{Recent, recent};
use crate::sys::worker::{Pace, UNTIL_WOKEN, Worker};

pub(crate) struct AttachmentCopier {
    context: ClusterContext,
    pub(crate) attachments: Arc<Attachments>,
    tasks: ClusterTasks,
    fetches: Semaphore,
    /// The attachments that are being fetched on request.
    working: Mutex<BTreeSet<(PathKey, String)>>,
    /// Declined for a while, so that the next member is asked.
    failed: Mutex<Recent<(PathKey, String), ()>>,
}

/// Looks through all paths for attachments that need work: at the start, and on request.
pub(super) struct AttachmentReviewer(pub(super) Arc<Attachments>);

impl Worker for AttachmentReviewer {
    type Error = ShareError;

    fn name(&self) -> &'static str {
        "reviewer of attachments"
    }

    async fn step(&mut self) -> Result<Duration, ShareError> {
        self.0.writer().written().await;
        let begun = Instant::now();
        self.0.blocking(Attachments::review).await?;
        sleep(Pace::Unhurried.rest(begun.elapsed())).await;
        Ok(UNTIL_WOKEN)
    }

    async fn woken(&mut self) {
        self.0.review_due.notified().await;
    }
}

/// Fetches, hands over or deletes the attachments of the paths that are due.
pub(super) struct AttachmentFollower {
    copier: Arc<AttachmentCopier>,
    rounds: Rounds,
}

impl AttachmentFollower {
    pub(super) fn new(copier: &Arc<AttachmentCopier>) -> AttachmentFollower {
        AttachmentFollower {
            rounds: Rounds::new(&copier.context.events, RETRY),
            copier: Arc::clone(copier),
        }
    }
}

impl Worker for AttachmentFollower {
    type Error = Infallible;

    fn name(&self) -> &'static str {
        "copier of attachments"
    }

    async fn step(&mut self) -> Result<Duration, Infallible> {
        let copier = &self.copier;
        let queue = &copier.attachments.due;
        let round = Round::begin(queue);
        let paths = round.paths();
        let mut left = Vec::new();
        for paths in paths.chunks(FETCHES_MAX) {
            let followed = join_all(paths.iter().map(|path| copier.follow(*path))).await;
            left.extend(followed.into_iter().flatten());
        }
        if !paths.is_empty() {
            // The next round must find the records of this one.
            copier.writer().written().await;
        }
        let pause = self.rounds.end(queue, round, left);
        if queue.take_scan() {
            copier.attachments.review_due.notify_one();
        }
        Ok(pause)
    }

    async fn woken(&mut self) {
        self.rounds.woken(&self.copier.attachments.due).await;
    }
}

/// An attachment that no member has taken over.
pub(crate) struct Untaken {
    pub(crate) path: PathKey,
    pub(crate) key: String,
    /// Whether a member is fetching it.
    pub(crate) is_moving: bool,
}

impl AttachmentCopier {
    pub(crate) fn new(attachments: Arc<Attachments>, tasks: ClusterTasks) -> AttachmentCopier {
        AttachmentCopier {
            context: attachments.context.clone(),
            attachments,
            tasks,
            fetches: Semaphore::new(FETCHES_MAX),
            working: Mutex::default(),
            failed: Mutex::new(recent(FAILED_FOR, WORKING_MAX)),
        }
    }

    /// Returns the path if it has to be looked at again.
    async fn follow(self: &Arc<Self>, path: PathKey) -> Option<PathKey> {
        let (id, hash) = path;
        let cache = self.context.local.caches.find_shared(&id)?;
        let shared = cache.clone();
        let chore = self
            .attachments
            .blocking(move |attachments| attachments.follow(&shared, &hash));
        match log_failure(chore.await).unwrap_or(Some(Chore::Wait))? {
            Chore::Wait => Some(path),
            Chore::Fetch(records) => {
                let sources = self.blocking(move |copier| copier.sources(path)).await;
                (!self.fetch(&cache, records, &sources).await).then_some(path)
            }
            Chore::HandOver => {
                let untaken = log_failure(self.hand_over(&[path], Goal::Evict).await)?;
                if untaken.is_empty() {
                    let detached = self.blocking(move |copier| {
                        copier.context.local.store.detach(&cache.name, &[hash])
                    });
                    log_failure(detached.await);
                }
                // Otherwise the next collection tries again.
                untaken
                    .iter()
                    .any(|untaken| untaken.is_moving)
                    .then_some(path)
            }
        }
    }

    /// The connected readers of a path's cache, beginning with its pushers.
    fn sources(&self, path: PathKey) -> Vec<NodeId> {
        let (id, hash) = path;
        let dots = self.context.view.dots(id, &hash);
        let mut nodes = self.context.connected();
        nodes.retain(|node| self.context.view.may_read(*node, id));
        nodes.sort_by_key(|node| dots.iter().all(|dot| dot.node != *node));
        nodes
    }

    /// Stores one attachment for each key of `records`. Returns whether it has them all.
    async fn fetch(
        self: &Arc<Self>,
        cache: &SharedCache,
        mut records: Vec<Attachment>,
        sources: &[NodeId],
    ) -> bool {
        let _permit = self.fetches.acquire().await;
        for node in sources {
            let keys: BTreeSet<String> = records.iter().map(|record| record.key.clone()).collect();
            for key in keys {
                let request = FetchBlob {
                    cache: cache.id,
                    key: key.clone(),
                };
                let Ok(Some(bytes)) = self.context.call(*node, request).await else {
                    continue;
                };
                let Some(record) = records
                    .iter()
                    .find(|record| record.key == key && record.matches(&bytes))
                    .cloned()
                else {
                    continue;
                };
                let cache = cache.clone();
                if !self
                    .blocking(move |copier| copier.store(&cache, record, &bytes))
                    .await
                {
                    return false;
                }
                records.retain(|record| record.key != key);
            }
        }
        records.is_empty()
    }

    fn store(&self, cache: &SharedCache, record: Attachment, bytes: &[u8]) -> bool {
        let store = &self.context.local.store;
        let stored = cache.lifecycle.while_alive(|| {
            // The tie comes first, so that the bytes never look like an upload.
            store.attach(&cache.name, &[(record.path, record.key.clone())])?;
            store.put_blob(&cache.name, &record.key, bytes)
        });
        stored.and_then(log_failure).is_some()
    }

    /// Has other members confirm that they keep this node's attachments of these paths.
    pub(crate) async fn hand_over(
        self: &Arc<Self>,
        paths: &[PathKey],
        goal: Goal,
    ) -> Result<Vec<Untaken>, ShareError> {
        let paths = paths.to_vec();
        let Offer {
            by_cache,
            mut untaken,
        } = self.blocking(move |copier| copier.offer(&paths)).await?;
        for (id, offered) in by_cache {
            for batch in offered.chunks(OFFERED_AT_ONCE) {
                let builds = batch.iter().map(|(build, _)| *build).collect();
                let (roster, searches) =
                    begin_searches(&self.attachments.promises, id, builds, goal).await;
                let searches = run_searches(searches, batch, |node, items| {
                    let request = AttachmentRequest {
                        cache: id,
                        attachments: items
                            .into_iter()
                            .map(|(build, key)| (build.hash, key))
                            .collect(),
                        is_parting: goal == Goal::Leave,
                    };
                    self.ask(&roster, node, request)
                });
                for ((build, key), search) in batch.iter().zip(searches.await) {
                    if search.successor().is_none() {
                        untaken.push(Untaken {
                            path: (id, build.hash),
                            key: key.clone(),
                            is_moving: search.has(Answer::Working),
                        });
                    }
                }
            }
        }
        Ok(untaken)
    }

    /// Announces the attachments of live paths, and lists them.
    fn offer(&self, paths: &[PathKey]) -> Result<Offer, ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        let mut live = Vec::new();
        let mut commit = Commit::default();
        for (id, hash) in paths {
            if let Some(cache) = local.caches.find_shared(id)
                && let Some(record) = view.unverified_path(*id, hash)
            {
                commit.add(self.attachments.announce(&cache, hash)?);
                live.push((cache, Build::of(&record.info)));
            }
        }
        log_failure(commit.wait());
        let mut offer = Offer::default();
        for (cache, build) in live {
            let announced = self.attachments.announced(&cache, &build.hash)?;
            for blob in local.store.attachments(&cache.name, &build.hash)? {
                if announced.iter().any(|record| record.key == blob.key) {
                    offer
                        .by_cache
                        .entry(cache.id)
                        .or_default()
                        .push((build, blob.key));
                } else {
                    offer.untaken.push(Untaken {
                        path: (cache.id, build.hash),
                        key: blob.key,
                        is_moving: false,
                    });
                }
            }
        }
        Ok(offer)
    }

    async fn ask(&self, roster: &Roster, node: NodeId, request: AttachmentRequest) -> Vec<Answer> {
        let count = request.attachments.len();
        if roster.keeps_attachments(node)
            && let Ok(answers) = self.context.call(node, request).await
            && answers.len() == count
        {
            return answers;
        }
        vec![Answer::Declined; count]
    }

    /// Confirms the attachments that are on disk with their records, and begins to fetch the others.
    /// Blocks.
    pub(crate) fn answer(
        self: &Arc<Self>,
        from: NodeId,
        request: AttachmentRequest,
    ) -> Result<Vec<Answer>, ShareError> {
        let ClusterContext { local, view, .. } = &self.context;
        let mut answers = vec![Answer::Declined; request.attachments.len()];
        let Some(cache) = local.caches.find_shared(&request.cache) else {
            return Ok(answers);
        };
        if self.attachments.promises.is_leaving() || !view.may_read(from, cache.id) {
            return Ok(answers);
        }
        let takes_any = request.is_parting && local.config.cluster.copies != CopyPolicy::Own;
        for (answer, (hash, key)) in answers.iter_mut().zip(request.attachments) {
            if takes_any || self.attachments.keeps(&cache, &hash)? {
                *answer = self.take(from, &cache, hash, key)?;
            }
        }
        view.sync_logs()?;
        Ok(answers)
    }

    fn take(
        self: &Arc<Self>,
        from: NodeId,
        cache: &SharedCache,
        hash: StorePathHash,
        key: String,
    ) -> Result<Answer, ShareError> {
        let mut records = self.attachments.announced(cache, &hash)?;
        records.retain(|record| record.key == key);
        if records.is_empty() {
            // The record is on its way.
            return Ok(Answer::Working);
        }
        let store = &self.context.local.store;
        let is_attached = store
            .attachments(&cache.name, &hash)?
            .iter()
            .any(|blob| blob.key == key);
        if is_attached && store.blob(&cache.name, &key)?.is_some() {
            return Ok(Answer::Promised);
        }
        let item = ((cache.id, hash), key);
        if self.failed.lock().find(&item, Instant::now()).is_some() {
            return Ok(Answer::Declined);
        }
        let mut working = self.working.lock();
        if working.len() < WORKING_MAX && working.insert(item.clone()) {
            let copier = Arc::clone(self);
            let cache = cache.clone();
            self.tasks.spawn(async move {
                if !copier.fetch(&cache, records, &[from]).await {
                    copier
                        .failed
                        .lock()
                        .keep(item.clone(), (), 1, Instant::now());
                }
                copier.working.lock().remove(&item);
            });
        }
        Ok(Answer::Working)
    }
}

impl Writes for AttachmentCopier {
    fn writer(&self) -> &LogWriter {
        self.attachments.writer()
    }
}

#[derive(Default)]
struct Offer {
    by_cache: BTreeMap<CacheId, Vec<(Build, String)>>,
    /// Attachments without a record, which nobody could take.
    untaken: Vec<Untaken>,
}

const FETCHES_MAX: usize = 4;
const WORKING_MAX: usize = 1024;
/// With the longest keys, a request still fits.
const OFFERED_AT_ONCE: usize = 64;
const FAILED_FOR: Duration = Duration::from_secs(15);
const RETRY: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_secs(10 * 60),
};
