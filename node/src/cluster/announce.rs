//! Turns local changes into records, and applies remote records locally.
//!
//! A locally published path is added to the outbox, committed, announced, and cleared from the
//! outbox once the log has it. A local removal names exactly the records known to this node. Remote
//! records create and update caches, delete local rows and grant keys.
//!
//! Pushing an existing path announces it again, even if this node announced it before. A concurrent
//! removal may cover all earlier records, and the new push must survive it. So each push gets its
//! own record, unless that of an earlier push is still unwritten. A record takes 300 to 500 bytes
//! in the log and in gossip, and supersedes this node's previous one, which the next checkpoint
//! drops. A plan is one outbox entry, synced before the response, and its records share segments. A
//! client that pushes faster than the log is written waits. A node without write access announces
//! nothing, since peers would ignore it.
//!
//! Records of a private cache are sealed ([`private`](crate::cluster::private)). Its paths stay in the
//! outbox until the key is available.
//!
//! A local row of a shared cache counts as removed if it has no live record and is not in the
//! outbox. This is checked only when the directory reports a change to the path: a node that lost
//! its logs must not treat its paths as removed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use attic_p2p::ids::{CacheId, Dot, ManifestId, NodeId};
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{Del, DelReason, Left, NarTag, PathRecord, Record, RevokedToken};
use attic_p2p::signed::Signed;
use attic_store::{CacheName, StoreError, StorePathHash};
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard, ReentrantMutex};
use thiserror::Error;
use tokio::sync::{Notify, mpsc, oneshot};

use crate::api::token::TokenId;
use crate::auth::token_store::TokenStore;
use crate::caches::announce::GROUP;
use crate::caches::{Cache, CacheError};
use crate::cluster::announce::needed::{Needed, Snapshot};
use crate::cluster::files::{ClusterFileError, ClusterFiles};
use crate::cluster::last_copies::LastCopies;
use crate::cluster::members::{Members, now};
use crate::cluster::outbox::{Cause, Outbox};
use crate::cluster::private::{PrivateKeyError, PrivateKeys};
use crate::cluster::replicas::Replicas;
use crate::cluster::runtime::{FoundSegments, UNWRITTEN_MAX};
use crate::cluster::view::{DirectoryView, PathKey};
use crate::local::Local;
use crate::sys::log::chain;
use crate::sys::task::blocking;

mod adopt;
mod changes;
mod holdings;
mod keys;
pub(crate) mod needed;
mod prune;
mod publishing;
mod settings;
pub(crate) mod uses;
mod whole_cache;

/// Announces local changes and applies remote ones. Its methods block, unless async.
pub(crate) struct Announcer {
    pub(crate) local: Arc<Local>,
    pub(crate) me: NodeId,
    pub(crate) files: ClusterFiles,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<Members>,
    pub(crate) keys: PrivateKeys,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) last_copies: Arc<LastCopies>,
    records: mpsc::Sender<Vec<Record>>,
    segments: mpsc::Sender<FoundSegments>,
    /// Read-locked by each [`Announcer::blocking`], whose work outlives its cancelled task.
    working: Arc<tokio::sync::RwLock<()>>,
    outbox: Mutex<Outbox>,
    /// Held while a page of a whole cache is announced, or its cursor is reset.
    paging: Mutex<()>,
    /// Wake the jobs in [`jobs::announce`](crate::jobs::announce).
    pub(crate) pages_due: Notify,
    pub(crate) retry_due: Notify,
    pub(crate) prune_due: Notify,
    /// Paths that were found longer than [`PathRecord::LEN_MAX`] since startup. They stay in the
    /// outbox so that they are not treated as removed.
    oversized: Mutex<BTreeSet<PathKey>>,
    /// Caches in which a path changed before the log had their configuration. This happens to a
    /// node's own caches after a crash.
    unpruned: Mutex<BTreeSet<CacheId>>,
    /// Whether this node has announced that it is leaving.
    is_leaving: AtomicBool,
    /// Whether cluster caches whose name is taken locally get another name. Until then, the local
    /// cache may still free the name.
    is_settled: AtomicBool,
    /// Notified when outbox entries are cleared.
    cleared: Condvar,
    /// Serializes updates of local caches from the directory, so that a stale update cannot undo a
    /// newer one.
    adopting: Mutex<()>,
    /// The highest version announced for each owned cache since startup. The directory lags, and if
    /// a version were reused the newer record might not win.
    versions: Mutex<BTreeMap<CacheId, u64>>,
    /// Held from reading a configuration until the log has the next one.
    pub(crate) editing: ReentrantMutex<()>,
    /// Notified when the directory has changed. Waiters hold `waiting`.
    shown: Condvar,
    waiting: Mutex<()>,
    /// Serializes expiry and pinning, so that a path cannot expire while it is being pinned.
    lifetimes: Mutex<()>,
    unused: Mutex<BTreeMap<(CacheId, Needed), Snapshot>>,
    /// Access times of paths that were evicted before the access was announced.
    pub(crate) evicted: Mutex<BTreeMap<PathKey, u64>>,
}

impl Announcer {
    /// Loads the outbox and the promises. `records` and `segments` lead to the replica.
    pub(super) fn open(
        local: Arc<Local>,
        view: DirectoryView,
        members: Arc<Members>,
        keys: PrivateKeys,
        records: mpsc::Sender<Vec<Record>>,
        segments: mpsc::Sender<FoundSegments>,
    ) -> io::Result<Announcer> {
        let files = members.files.clone();
        Ok(Announcer {
            me: view.me,
            outbox: Mutex::new(Outbox::open(&files.path("outbox"), view.log_end())?),
            last_copies: Arc::new(LastCopies::open(&files.path("promised"))?),
            local,
            files,
            view,
            members,
            keys,
            records,
            segments,
            working: Arc::default(),
            paging: Mutex::new(()),
            pages_due: Notify::new(),
            retry_due: Notify::new(),
            prune_due: Notify::new(),
            replicas: Arc::default(),
            oversized: Mutex::default(),
            unpruned: Mutex::default(),
            is_leaving: AtomicBool::new(false),
            is_settled: AtomicBool::new(false),
            cleared: Condvar::new(),
            adopting: Mutex::new(()),
            versions: Mutex::default(),
            editing: ReentrantMutex::new(()),
            shown: Condvar::new(),
            waiting: Mutex::new(()),
            lifetimes: Mutex::new(()),
            unused: Mutex::default(),
            evicted: Mutex::default(),
        })
    }

    /// Runs `work` on the blocking pool.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Announcer) -> T + Send + 'static,
    ) -> T {
        let announcer = Arc::clone(self);
        let working = Arc::clone(&self.working).read_owned().await;
        let done = blocking(move || {
            let _working = working;
            work(&announcer)
        });
        done.await
    }

    /// Like `blocking`, and logs a failure.
    pub(crate) async fn apply(
        self: &Arc<Self>,
        work: impl FnOnce(&Announcer) -> Result<(), ShareError> + Send + 'static,
    ) {
        log_failure(self.blocking(work).await);
    }

    /// Whether the runtime has ended, so that no record is written any more.
    pub(crate) fn has_stopped(&self) -> bool {
        self.records.is_closed()
    }

    /// After the stop, waits until no change of the cluster can reach the local caches any more.
    pub(crate) async fn drain(&self) {
        drop(self.working.write().await);
    }

    /// Folds log segments from the bucket into the replica, as far as they fit.
    pub(crate) async fn fold(&self, segments: Vec<Bytes>) {
        let (folded, done) = oneshot::channel();
        let found = FoundSegments { segments, folded };
        // The channels close only when the runtime ends.
        if self.segments.send(found).await.is_ok() {
            let _ = done.await;
        }
    }

    pub(crate) fn lifetimes(&self) -> MutexGuard<'_, ()> {
        self.lifetimes.lock()
    }

    /// The local caches that belong to the cluster.
    pub(crate) fn shared(&self) -> Vec<(CacheId, Arc<Cache>)> {
        let with_id = |cache: &Arc<Cache>| Some((cache.settings.shared_as?, Arc::clone(cache)));
        let snapshot = self.local.caches.snapshot();
        snapshot.values().filter_map(with_id).collect()
    }

    /// Adds paths to the outbox. Call this before committing them or looking them up. Returns the
    /// paths with no announcement in flight.
    ///
    /// **Errors**: the outbox cannot be written; the paths must not be committed.
    pub(crate) fn note(
        &self,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> io::Result<Vec<StorePathHash>> {
        let end = self.view.log_end();
        self.last_copies.cancel_handover(cache, hashes);
        self.outbox.lock().note(cache, hashes, end)
    }

    /// Whether peers accept this node's records for the cache, which takes write access. True if
    /// the cache is unknown.
    pub(crate) fn is_accepted(&self, cache: CacheId) -> bool {
        let config = self.view.cache(cache);
        config.is_none_or(|config| self.may_found(&config.genesis.name))
    }

    /// Number of paths waiting to be announced.
    pub(crate) fn noted(&self) -> usize {
        let noted = self.outbox.lock().len();
        noted.saturating_sub(self.oversized.lock().len())
    }

    /// The paths that have an entry in the outbox.
    pub(crate) fn noted_paths(&self) -> Vec<PathKey> {
        self.outbox.lock().paths()
    }

    /// Whether the runtime has received all appended records.
    pub(super) fn is_drained(&self) -> bool {
        self.records.capacity() == self.records.max_capacity()
    }

    /// Number of paths found too long to announce so far.
    pub(crate) fn unannounceable_paths(&self) -> u64 {
        self.oversized.lock().len() as u64
    }

    /// Whether the path's record is too long to announce.
    pub(crate) fn is_unannounceable(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.oversized.lock().contains(&(cache, *hash))
    }

    /// Whether the path is in the outbox, and so possibly unannounced.
    pub(crate) fn is_noted(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.outbox.lock().contains(cache, hash)
    }

    /// Adds paths to the outbox before their signatures change.
    pub(crate) fn note_renewal(&self, cache: CacheId, hashes: &[StorePathHash]) -> io::Result<()> {
        // A push that the log already has must not be announced as a push again.
        hashes
            .iter()
            .for_each(|hash| self.clear_if_logged(cache, hash));
        let end = self.view.log_end();
        self.last_copies.cancel_handover(cache, hashes);
        self.outbox.lock().note_renewal(cache, hashes, end)
    }

    /// Queues and announces paths whose signatures changed. A concurrent removal also removes such a
    /// record. A path with an unannounced push is announced as a push.
    pub(crate) fn renew(
        &self,
        cache: &Cache,
        id: CacheId,
        hashes: &[StorePathHash],
    ) -> io::Result<()> {
        self.note_renewal(id, hashes)?;
        let is_pushed =
            |hash: &&StorePathHash| self.outbox.lock().cause(id, hash) == Some(Cause::Pushed);
        let (pushed, renewed): (Vec<_>, Vec<_>) = hashes.iter().partition(is_pushed);
        self.announce_as(cache, id, &pushed, Cause::Pushed);
        self.announce_as(cache, id, &renewed, Cause::Renewed);
        Ok(())
    }

    /// Gives up the renewal of a path that was removed while the outbox kept it from being pruned.
    fn cancel_renewal(&self, cache: CacheId, hash: &StorePathHash) {
        let outbox = self.outbox.lock();
        if outbox.cause(cache, hash) == Some(Cause::Renewed) {
            self.clear_locked(outbox, cache, &[*hash]);
            self.prune_due.notify_one();
        }
    }

    /// Announces outbox paths after their commit.
    pub(crate) fn announce(&self, local: &Cache, cache: CacheId, hashes: &[StorePathHash]) {
        self.announce_as(local, cache, hashes, Cause::Pushed);
    }

    fn announce_as(&self, local: &Cache, cache: CacheId, hashes: &[StorePathHash], cause: Cause) {
        if !local.settings.public && !self.keys.has(cache) {
            tracing::debug!(cache = %local.name, "paths wait for the key of their cache");
            return;
        }
        for group in hashes.chunks(GROUP) {
            if self.is_log_stuck() {
                return tracing::debug!(cache = %local.name, "paths wait for the log");
            }
            let (mut records, mut announced) = (Vec::new(), Vec::new());
            for hash in group {
                match self.path_record(local, cache, hash) {
                    Ok(Some(mut record)) => {
                        if cause == Cause::Renewed {
                            record.renews = self.view.renewed(cache, hash);
                            // A record that renews nothing counts as a push.
                            if record.renews.is_empty()
                                && self.view.removal_reason(cache, hash).is_some()
                            {
                                self.cancel_renewal(cache, hash);
                                continue;
                            }
                        }
                        let tag = NarTag::of(&record.info.nar_hash);
                        let Ok(path) = record.into_records() else {
                            if self.oversized.lock().insert((cache, *hash)) {
                                let cache = &local.name;
                                tracing::warn!(%hash, %cache, "a path has too many references to be announced");
                            }
                            continue;
                        };
                        self.oversized.lock().remove(&(cache, *hash));
                        announced.push(*hash);
                        records.push(Record::Hold(vec![tag]));
                        let is_long = path.len() > 1;
                        records.extend(path);
                        if is_long {
                            // A group of long paths could overflow the replica's queue.
                            self.append_for(local, cache, std::mem::take(&mut records));
                        }
                    }
                    // Already deleted: nothing to announce.
                    Ok(None) => self.clear(cache, &[*hash]),
                    Err(error) => {
                        tracing::warn!(cause = chain(&error), "a path cannot be announced yet");
                    }
                }
            }
            self.append_for(local, cache, records);
            self.replicas.add(cache, &announced, cause == Cause::Pushed);
        }
    }

    /// Whether `append` might wait for as long as the log cannot be written.
    fn is_log_stuck(&self) -> bool {
        self.records.capacity() < self.records.max_capacity() / 2
            && self.view.replica().backlog().outbox_bytes >= UNWRITTEN_MAX
    }

    /// Builds the record of a path. `None` if the path is not stored locally.
    pub(crate) fn path_record(
        &self,
        local: &Cache,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Result<Option<PathRecord>, StoreError> {
        let Some(row) = self.local.store.path(&local.name, hash)? else {
            return Ok(None);
        };
        let Some(nar) = self.local.store.nar(&row.info.nar_hash)? else {
            return Ok(None);
        };
        let Some(manifest) = self.local.store.manifest(&row.info.nar_hash)? else {
            return Ok(None);
        };
        Ok(Some(PathRecord {
            cache,
            file_hash: nar.file_hash,
            file_size: nar.file_size,
            manifest: ManifestId::of(&manifest.encode()),
            used_at: UnixTime(self.local.store.accessed_at(&row)?),
            renews: Vec::new(),
            info: row.info,
        }))
    }

    /// Announces the removal of paths, and waits until the log has it: a restart would lose it
    /// before. First waits for their pending announcements, which would otherwise survive it.
    pub(crate) fn removed(&self, cache: CacheId, hashes: &[StorePathHash], reason: DelReason) {
        let is_noted = |outbox: &mut Outbox| {
            let is_noted = |hash: &&StorePathHash| outbox.noted_at(cache, hash).is_some();
            let mut noted = hashes.iter().filter(is_noted);
            noted.any(|hash| !self.is_unannounceable(cache, hash))
        };
        self.cleared
            .wait_while_for(&mut self.outbox.lock(), is_noted, WRITE_WAIT_MAX);
        // Announcements that are still pending must not be sent later.
        self.clear(cache, hashes);
        let (mut dots, mut last) = (Vec::new(), None);
        for hash in hashes {
            let of_path = self.view.to_remove(cache, hash);
            dots.extend(&of_path);
            last = (!of_path.is_empty()).then_some((hash, of_path)).or(last);
        }
        self.announce_removal(&dots, reason);
        // Records are written in order, so the last path stands for all.
        if let Some((hash, removed)) = last {
            let is_live = |dot: &Dot| removed.contains(dot);
            self.wait_until(REMOVAL_WAIT_MAX, &|| {
                !self.view.dots(cache, hash).iter().any(is_live)
            });
        }
    }

    /// Waits for a change to show in the directory, for at most `time_limit`.
    fn wait_until(&self, time_limit: Duration, is_shown: &dyn Fn() -> bool) {
        self.shown
            .wait_while_for(&mut self.waiting.lock(), |()| !is_shown(), time_limit);
    }

    /// Wakes the callers that wait for a change to show in the directory.
    pub(crate) fn directory_changed(&self) {
        // Take the lock so that no waiter misses the notification between its check and its wait.
        drop(self.waiting.lock());
        self.shown.notify_all();
    }

    /// Announces that the bucket has these records.
    pub(crate) fn announce_durable(&self, dots: &[Dot]) {
        for dots in dots.chunks(DURABLE_MAX) {
            self.append(vec![Record::Durable(dots.to_vec())]);
        }
    }

    pub(crate) fn announce_removal(&self, dots: &[Dot], reason: DelReason) {
        for dots in dots.chunks(DOTS_MAX) {
            let dots = dots.to_vec();
            self.append(vec![Record::Del(Del { dots, reason })]);
        }
    }

    /// Announces local token revocations that this node has not announced yet.
    pub(crate) fn announce_revoked_tokens(&self, tokens: &TokenStore) {
        let is_announced = |mark: &TokenId, at: u64| {
            let mut revokers = self.view.token_revokers(mark).into_iter();
            revokers.any(|(node, since)| node == self.me && since.0 >= at)
        };
        let unannounced = tokens.revoked().into_iter();
        let unannounced = unannounced.filter(|(mark, at)| !is_announced(mark, *at));
        let unannounced = unannounced.map(|(mark, at)| RevokedToken {
            mark: *mark.as_bytes(),
            at: UnixTime(at),
        });
        for tokens in unannounced.collect::<Vec<_>>().chunks(TAGS_MAX) {
            self.append(vec![Record::RevokedTokens(tokens.to_vec())]);
        }
    }

    /// Publishes records to the cache's readers.
    pub(crate) fn append_for(&self, local: &Cache, cache: CacheId, records: Vec<Record>) {
        if local.settings.public {
            return self.append(records);
        }
        match self.keys.seal(cache, &records) {
            Ok(sealed) => self.append(sealed),
            Err(error) => tracing::error!(
                cause = chain(&error),
                "cannot seal records of a private cache"
            ),
        }
    }

    pub(crate) fn append(&self, records: Vec<Record>) {
        if !records.is_empty() && self.records.blocking_send(records).is_err() {
            tracing::debug!("the cluster has stopped");
        }
    }

    /// Whether this node may write or create a cache with this name.
    pub(crate) fn may_found(&self, name: &CacheName) -> bool {
        // Peers go by the certificate, which may not have caught up with the rights.
        let both = self.members.certificate().zip(self.members.in_force());
        both.is_some_and(|(own, in_force)| {
            own.value().scopes.may_write(name) && in_force.scopes.may_write(name)
        })
    }

    /// The paths in the outbox. Returns after pushes under way have committed and announced theirs.
    pub(crate) fn backlog(&self) -> Vec<PathKey> {
        let noted = self.noted_paths();
        for (_, cache) in self.shared() {
            cache.lifecycle.paths.wait_for_holders();
        }
        noted
    }

    /// Announces the paths of a [`backlog`](Self::backlog) that the log still lacks. Runs at startup
    /// and periodically, because the log is not always writable.
    pub(crate) fn announce_noted(&self, noted: &[PathKey]) -> Result<(), ShareError> {
        for &(id, hash) in noted {
            let Some(cache) = self.local.caches.find_shared(&id) else {
                self.clear(id, &[hash]);
                continue;
            };
            // A path that is noted but not committed yet must not be taken for deleted.
            let _locks = cache.lifecycle.paths.lock(&[hash]);
            if self.is_unannounceable(id, &hash) {
                if self.local.store.path(&cache.name, &hash)?.is_none() {
                    self.clear(id, &[hash]);
                }
                continue;
            }
            self.clear_if_logged(id, &hash);
            let cause = self.outbox.lock().cause(id, &hash);
            if let Some(cause) = cause {
                self.announce_as(&cache, id, &[hash], cause);
            }
        }
        Ok(())
    }

    /// Whether the path has its own outbox entry: it was pushed here and may not be logged yet.
    pub(crate) fn is_noted_by_itself(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.outbox.lock().noted_at(cache, hash).is_some() && !self.is_unannounceable(cache, hash)
    }

    /// Whether this node has a live record for the path.
    pub(crate) fn is_announced_here(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let dots = self.view.dots(cache, hash);
        dots.iter().any(|dot| dot.node == self.me)
    }

    /// Clears a path that was logged since it was added to the outbox.
    fn clear_if_logged(&self, cache: CacheId, hash: &StorePathHash) {
        if self.outbox.lock().noted_at(cache, hash).is_none() {
            return;
        }
        let logged_at = self.view.announced_at(cache, hash);
        // One lock for the test and the change: a push may add the path again at any time.
        let outbox = self.outbox.lock();
        if outbox
            .noted_at(cache, hash)
            .is_some_and(|end| logged_at > Some(end))
        {
            self.clear_locked(outbox, cache, &[*hash]);
        }
    }

    fn clear(&self, cache: CacheId, hashes: &[StorePathHash]) {
        self.clear_locked(self.outbox.lock(), cache, hashes);
    }

    fn clear_locked(
        &self,
        mut outbox: MutexGuard<'_, Outbox>,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) {
        let mut oversized = self.oversized.lock();
        for hash in hashes {
            oversized.remove(&(cache, *hash));
        }
        drop(oversized);
        if let Err(error) = outbox.clear(cache, hashes) {
            tracing::error!(%error, "the outbox cannot be written");
        }
        self.cleared.notify_all();
    }

    /// Publishes this node's certificate if its log lacks it. Peers then count the node as a
    /// member, even if it had left.
    pub(crate) fn introduce(&self) {
        if let Some(certificate) = self.members.certificate()
            && !self.is_leaving.load(Ordering::Relaxed)
            && (self
                .view
                .with_directory(|it| it.member(self.me) != Some(certificate.value()))
                || self.view.left_at(self.me).is_some())
        {
            self.append(vec![Record::Member(certificate)]);
        }
    }

    /// Logs the rights of a member, and waits until the directory has them.
    pub(crate) fn announce_rights(&self, rights: Signed<MemberRights>) -> Result<(), ShareError> {
        let (node, rank) = (rights.value().node, rights.rank());
        self.append(vec![Record::Rights(rights)]);
        let is_logged = || {
            self.view
                .directory()
                .rights(node)
                .is_some_and(|it| it.rank() >= rank)
        };
        self.wait_until(CHANGE_WAIT_MAX, &is_logged);
        is_logged().then_some(()).ok_or(ShareError::Unlogged)
    }

    pub(crate) fn announce_departure(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.append(vec![Record::Left(Left { at: now() })]);
    }
}

pub(crate) fn log_failure<T, E: std::error::Error + 'static>(outcome: Result<T, E>) -> Option<T> {
    let log = |error: &E| tracing::error!(cause = chain(error), "apply a change from the cluster");
    outcome.inspect_err(log).ok()
}

/// Why a cache was not shared or changed.
#[derive(Debug, Error)]
pub(crate) enum ShareError {
    #[error("only the node that made this cache, or an administrator, can change it")]
    NotOwner,
    #[error(
        "the node that made this cache runs an older version, which would ignore the change: make \
         it there, or upgrade that node, or revoke it if it is gone"
    )]
    OldOwner,
    #[error(
        "the node that made this cache is revoked, and has left no key with which to change it: \
         destroy it on an administrator, and create another"
    )]
    Orphaned,
    #[error("the cluster's log has not taken the change yet: see `attic-node status`")]
    Unlogged,
    #[error("the cache's newest key has not reached this node yet: try again")]
    NoKey,
    #[error("this cache is not in the log yet")]
    NotInLog,
    #[error("earlier pins are not in the log yet")]
    Pins,
    #[error("write the outbox")]
    Outbox(#[from] io::Error),
    #[error(transparent)]
    File(#[from] ClusterFileError),
    #[error(transparent)]
    Keys(#[from] PrivateKeyError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// How long a change waits for records to reach the log.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(2);
/// How long a change of rights or settings waits for its record.
const CHANGE_WAIT_MAX: Duration = Duration::from_secs(20);

/// How long a removal waits for its own records. After a start without peers, the log takes none
/// for three seconds.
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(5);
/// Dots in one record of removals, and in one of durable records.
const DOTS_MAX: usize = 64;
const DURABLE_MAX: usize = 256;
/// NARs, or tokens, named in one record.
const TAGS_MAX: usize = 512;
