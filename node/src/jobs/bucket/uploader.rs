//! Uploads the cluster's paths to the bucket in the background, which makes them durable. It runs on each keeper.
//!
//! The work is every path record that no keeper has announced as durable. So a crash needs no state beyond the
//! bucket's, and an outage costs no disk. The backlog is only in memory, and is filled from the directory at startup
//! and periodically. A keeper immediately handles its own records and its share by rendezvous hashing, and takes over
//! the rest after a delay.
//!
//! A batch follows the steps of [`DurabilityStateMachine`]. Each starts only after the previous one is acknowledged:
//!
//! 1. Write chunks not known to be in the bucket to new, uniquely named packs.
//! 2. Append an entry to this keeper's journal, with the records' references and the segments that all logs have gained
//!    since the previous entry.
//! 3. Read all keepers' condemnations.
//! 4. Check that every needed pack exists.
//! 5. Announce the records as durable in this node's log.
//!
//! A pack that fails step 3 or 4 is dropped from the local index of the bucket, and its records start over with other
//! packs. The name of an unacknowledged pack or entry is never reused; the contents are written under a new name. If
//! the upload did succeed, a listing finds it and indexes its chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::collector::{DurabilityResult, DurabilityStateMachine};
use attic_p2p::ids::{ManifestId, NodeId, RecordId};
use attic_p2p::journal::{CONDEMNATIONS, Condemnations, PackReference};
use attic_p2p::placement::rank;
use attic_p2p::record::PathRecord;
use attic_p2p::signed::Signed;
use attic_store::bucket::BucketError;
use attic_store::{PackId, StoreError};
use tokio::sync::{Mutex as AsyncMutex, OnceCell};
use tokio::time::{Instant, sleep, timeout};

use crate::bucket::{SharedBucket, keys};
use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::cluster::provenance::NarProvenance;
use crate::directory::view::PathKey;
use crate::fetch::source::cluster_path::ClusterPathFetcher;
use crate::jobs::bucket::backlog::{RETRY_BACKOFF, UploadBacklog, WriteError};
use crate::jobs::bucket::journal::JournalWriter;
use crate::jobs::bucket::nar_downloader::NarDownloader;
use crate::jobs::bucket::packing::{PackUploader, PathToUpload};
use crate::jobs::bucket::reupload_list::ReuploadList;
use crate::sys::clock::until_next_second;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

mod rewrite;

/// Writes this keeper's packs and its journal.
///
/// New paths are queued here as their records arrive, the [`WriteBehindWorker`] uploads them, and the garbage collector
/// rewrites durable ones.
pub(crate) struct BucketUploader {
    context: ClusterContext,
    provenance: Arc<NarProvenance>,
    bucket: Arc<SharedBucket>,
    paths: Arc<ClusterPathFetcher>,
    backlog: Arc<UploadBacklog>,
    /// The paths that were announced as durable, but that the bucket has lost. This list is saved on disk.
    reuploads: ReuploadList,
    /// The cell is empty until the end of the journal has been found.
    journal: OnceCell<AsyncMutex<JournalWriter>>,
}

/// The worker that drains the [`UploadBacklog`]. It records its failures there, and `status` and pushes report them.
pub(super) struct WriteBehindWorker {
    uploader: Arc<BucketUploader>,
    missing: NarDownloader,
    scan_at: Instant,
    /// When new log segments are next journaled, even if no path is due.
    journal_at: Instant,
    /// The count of bucket listings at the last journal check. A listing newer than any sign of loss causes another.
    checked_listings: u64,
    /// Whether the backlog has told the worker to stop, which it does after a last write of the journal.
    has_ended: bool,
}

impl WriteBehindWorker {
    pub(super) fn new(uploader: &Arc<BucketUploader>) -> Self {
        Self {
            missing: NarDownloader::new(&uploader.context, &uploader.paths, &uploader.backlog),
            uploader: Arc::clone(uploader),
            scan_at: Instant::now(),
            journal_at: Instant::now() + JOURNAL_EVERY,
            checked_listings: 0,
            has_ended: false,
        }
    }
}

impl Worker for WriteBehindWorker {
    type Error = !;

    fn name(&self) -> &'static str {
        "bucket writer"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let uploader = &self.uploader;
        let backlog = &uploader.backlog;
        if self.has_ended {
            return Ok(UNTIL_WOKEN);
        }
        if !uploader.context.is_keeper() {
            return Ok(until_next_second());
        }
        let journal = uploader.open_journal().await;
        let losses = &uploader.bucket.losses;
        let listings = losses.listings();
        if listings != self.checked_listings && losses.is_index_current() {
            if let Err(error) = uploader.check_journal(journal).await {
                backlog.record_failure(&uploader.bucket, &error.into());
                return Ok(RETRY_BACKOFF.first);
            }
            self.checked_listings = listings;
        }
        // The queue requests a scan of the directory if it has overflowed.
        if backlog.queue.take_scan() || self.scan_at <= Instant::now() {
            uploader.blocking(BucketUploader::enqueue_all).await;
            self.scan_at = Instant::now() + SCAN_EVERY;
        }
        if backlog.queue.until_due() == Some(Duration::ZERO)
            && backlog.queue.len() < BATCH_PATHS_MAX
        {
            sleep(BATCH_DELAY).await;
        }
        let due = backlog.take_due(BATCH_PATHS_MAX);
        if !due.is_empty() {
            uploader.write_due(journal, due, &mut self.missing).await;
            return Ok(Duration::ZERO);
        }
        // No path is due. The logs are still journaled periodically, and on request at a shutdown or a change of keys.
        let request = backlog.pending_journal_request();
        if request.is_some() || self.journal_at <= Instant::now() {
            self.journal_at = Instant::now() + JOURNAL_EVERY;
            match journal
                .lock()
                .await
                .write(&uploader.bucket, Vec::new())
                .await
            {
                Ok(true) => backlog.record_success(&uploader.bucket, 0),
                Ok(false) => {}
                Err(error) => backlog.record_failure(&uploader.bucket, &error),
            }
        }
        if let Some(request) = request {
            backlog.close_journal_request(request);
        }
        self.has_ended = backlog.has_ended();
        let next = backlog.queue.until_due().unwrap_or_else(until_next_second);
        Ok(next.clamp(Duration::from_millis(10), POLL_INTERVAL))
    }

    async fn woken(&mut self) {
        self.uploader.backlog.queue.changed().await;
    }
}

impl BucketUploader {
    pub(crate) fn new(
        member: &Member,
        bucket: &Arc<SharedBucket>,
        backlog: &Arc<UploadBacklog>,
        paths: &Arc<ClusterPathFetcher>,
    ) -> Self {
        Self {
            context: member.context.clone(),
            provenance: Arc::clone(&member.provenance),
            bucket: Arc::clone(bucket),
            paths: Arc::clone(paths),
            backlog: Arc::clone(backlog),
            reuploads: ReuploadList::open(member.context.members.files.clone()),
            journal: OnceCell::new(),
        }
    }

    /// Writes the `due` paths, each given with its number of failed attempts, and queues those that fail again.
    async fn write_due(
        self: &Arc<Self>,
        journal: &AsyncMutex<JournalWriter>,
        due: BTreeMap<PathKey, u32>,
        missing: &mut NarDownloader,
    ) {
        let bucket = &self.bucket;
        let items = self.prepare_batch(&due, missing).await;
        let attempted: Vec<PathKey> = items.iter().map(|item| item.key).collect();
        let packs_before = bucket.packs_written();
        let error = match self.write(journal, items, &BTreeSet::new()).await {
            Ok(to_retry) => {
                for key in to_retry {
                    self.backlog.put_back(key, due[&key]);
                }
                return;
            }
            Err(error) => error,
        };
        self.backlog.record_failure(bucket, &error);
        // The backoff grows only while no pack gets into the bucket.
        let has_advanced = bucket.packs_written() > packs_before;
        for key in attempted {
            let failures = if has_advanced { 0 } else { due[&key] };
            self.backlog.put_back(key, failures);
        }
        if matches!(&error, WriteError::Bucket(BucketError::Unclear { .. })) {
            // The response was lost, so the upload may have succeeded. If so, indexing it avoids a second one.
            let _ = bucket.index_all_packs().await;
        }
        sleep(RETRY_BACKOFF.first).await;
    }

    /// Returns the journal. The first call waits until it has found the journal's end in the bucket.
    async fn open_journal(&self) -> &AsyncMutex<JournalWriter> {
        let begin = || async {
            let journal =
                JournalWriter::open_with_retry(&self.context, &self.bucket, &self.backlog).await;
            self.backlog.record_success(&self.bucket, 0);
            AsyncMutex::new(journal)
        };
        let journal = self.journal.get_or_init(begin).await;
        self.bucket.wait_for_first_listing().await;
        journal
    }

    /// Queues all paths in the directory that are not durable, and those that the bucket has lost.
    fn enqueue_all(&self) {
        let view = &self.context.view;
        view.for_each_not_durable(|key, dots| self.enqueue(key, dots));
        for key in self.reuploads.paths() {
            self.enqueue(key, &view.dots(key.0, &key.1));
        }
    }

    /// Checks the journal. If entries are gone, it queues the logs and all durable paths for another upload.
    async fn check_journal(
        self: &Arc<Self>,
        journal: &AsyncMutex<JournalWriter>,
    ) -> Result<(), BucketError> {
        let mut journal = journal.lock().await;
        journal.check(&self.bucket).await?;
        if std::mem::take(&mut journal.has_lost_references) {
            let enqueue_durable = |uploader: &Self| {
                uploader.enqueue_lost(uploader.context.view.paths_made_durable().collect())
            };
            self.blocking(enqueue_durable).await;
            self.backlog.request_journal_write();
        }
        Ok(())
    }

    /// Queues durable paths that the bucket has lost. Returns false if this node has not opened a journal. Blocks.
    pub(super) fn enqueue_lost(&self, keys: Vec<PathKey>) -> bool {
        if !self.journal.initialized() {
            return false;
        }
        for key in self.reuploads.add(keys) {
            self.enqueue(key, &self.context.view.dots(key.0, &key.1));
        }
        true
    }

    /// Prepares those records of a path that are missing from the bucket.
    fn prepare_due(&self, key: PathKey) -> Result<PrepareOutcome, StoreError> {
        let view = &self.context.view;
        if !self.reuploads.contains(&key) {
            return self.prepare(key, view.dots_not_durable(key.0, key.1));
        }
        let prepared = self.prepare(key, view.dots(key.0, &key.1))?;
        if matches!(prepared, PrepareOutcome::Skipped) {
            self.reuploads.remove(&[key]);
        }
        Ok(prepared)
    }

    /// Returns the paths that are ready to write, and starts to fetch missing NARs.
    async fn prepare_batch(
        self: &Arc<Self>,
        due: &BTreeMap<PathKey, u32>,
        missing: &mut NarDownloader,
    ) -> Vec<PathToUpload> {
        let mut items = Vec::new();
        let mut is_fetching = false;
        for (&key, &failures) in due {
            match self
                .blocking(move |uploader| uploader.prepare_due(key))
                .await
            {
                Ok(PrepareOutcome::Ready(item)) => items.push(*item),
                Ok(PrepareOutcome::Skipped) => {}
                Ok(PrepareOutcome::NeedsDownload(..)) => {
                    missing.start(key, failures);
                    is_fetching = true;
                }
                Err(error) => {
                    let cause = chain(&error);
                    tracing::error!(cause, "a path cannot be read to be made durable");
                    self.backlog.put_back(key, failures);
                }
            }
        }
        if items.is_empty() && is_fetching {
            // Paths that arrive together share a batch, and so the requests to the bucket.
            let _ = timeout(DOWNLOAD_WAIT_MAX, missing.finish()).await;
        }
        items
    }

    /// Makes paths durable without using damaged or `excluded` packs. Returns the paths to retry, because their packs
    /// were condemned or missing, or a local chunk is corrupt. No path of a failed batch is announced as durable.
    pub(super) async fn write(
        self: &Arc<Self>,
        journal: &AsyncMutex<JournalWriter>,
        items: Vec<PathToUpload>,
        excluded: &BTreeSet<PackId>,
    ) -> Result<Vec<PathKey>, WriteError> {
        let bucket = &self.bucket;
        let mut items = items.into_iter().peekable();
        let mut to_retry = Vec::new();
        let excluded = Arc::new(excluded | &bucket.damaged_packs());
        while items.peek().is_some() {
            let store = self.context.local.store.clone();
            let mut uploader = PackUploader::new(store, bucket.clone(), excluded.clone());
            let mut batch: Vec<(PathToUpload, BTreeMap<PackId, u32>)> = Vec::new();
            for item in items.by_ref() {
                match uploader.add(&item).await {
                    Ok(needs) => batch.push((item, needs)),
                    // A local chunk is corrupt. The other paths need not wait for its repair.
                    Err(WriteError::Store(StoreError::Chunk(_))) => to_retry.push(item.key),
                    Err(error) => return Err(error),
                }
                self.backlog.count_packed_path();
                if uploader.is_batch_full() {
                    break;
                }
            }
            uploader.finish().await?;
            let references = batch.iter().flat_map(|(item, needs)| {
                item.dots.iter().map(|&dot| {
                    let packs = needs.clone().into_iter().collect();
                    PackReference { dot, packs }
                })
            });
            let references = references.collect();
            let done = self.commit_references(journal, references).await?;
            for pack in &done.unreliable {
                // The pack was collected or is about to be.
                tracing::debug!(%pack, "a pack is not relied on; its chunks are written again");
                bucket.index.drop_pack(*pack);
            }
            let written: Vec<PathKey> = batch
                .extract_if(.., |(_, needs)| {
                    needs.keys().all(|pack| !done.unreliable.contains(pack))
                })
                .map(|(item, _)| item.key)
                .collect();
            to_retry.extend(batch.into_iter().map(|(item, _)| item.key));
            let count = done.durable.len();
            self.blocking(move |uploader| {
                uploader.context.log.append_durable(&done.durable);
                uploader.reuploads.remove(&written);
            })
            .await;
            self.backlog.record_success(bucket, count);
        }
        Ok(to_retry)
    }

    /// Journals `references`, and checks that their packs exist and are not condemned (steps 2 to 4).
    async fn commit_references(
        self: &Arc<Self>,
        journal: &AsyncMutex<JournalWriter>,
        references: Vec<PackReference>,
    ) -> Result<DurabilityResult, WriteError> {
        let bucket = &self.bucket;
        let mut state = DurabilityStateMachine::new(references);
        loop {
            state = match state {
                DurabilityStateMachine::WriteReferences(step) => {
                    let references = step.references().to_vec();
                    journal.lock().await.write(bucket, references).await?;
                    step.written()
                }
                DurabilityStateMachine::List(list) => {
                    let keys = keys(&*bucket.remote, CONDEMNATIONS).await?;
                    list.listed(keys.iter().map(String::as_str))?
                }
                DurabilityStateMachine::Read(read) => {
                    let (keeper, key) = read.next();
                    let condemnations = read_condemnations(bucket, keeper, key).await?;
                    read.read(&condemnations)
                }
                DurabilityStateMachine::CheckPacks(step) => {
                    let existing = bucket.existing_packs(step.packs()).await?;
                    bucket.read_damage_marks().await?;
                    step.checked(&(&existing - &bucket.damaged_packs()))
                }
                DurabilityStateMachine::Done(done) => return Ok(done),
            };
        }
    }

    /// Queues a path, with a delay if another keeper should go first.
    pub(crate) fn enqueue(&self, key: PathKey, dots: &[RecordId]) {
        let is_own = dots.iter().any(|dot| dot.node == self.context.me);
        let due = if is_own || self.is_first_keeper(&key, dots) {
            Instant::now()
        } else {
            Instant::now() + TAKEOVER_DELAY
        };
        self.backlog.queue.add_at(key, due);
    }

    /// Returns whether this node ranks first among the connected keepers for a path that another member announced.
    /// Returns false if a connected keeper announced it, since keepers handle their own paths.
    fn is_first_keeper(&self, key: &PathKey, dots: &[RecordId]) -> bool {
        let keepers = self.context.connected_keepers();
        if dots.iter().any(|dot| keepers.contains(&dot.node)) {
            return false;
        }
        let candidates = keepers.into_iter().chain([self.context.me]);
        rank(key.1.as_bytes(), candidates).first() == Some(&self.context.me)
    }

    /// Loads a path's manifest and leases its chunks, in order to make the records `dots` durable. Blocks.
    pub(super) fn prepare(
        &self,
        key: PathKey,
        mut dots: Vec<RecordId>,
    ) -> Result<PrepareOutcome, StoreError> {
        let (cache, hash) = key;
        if dots.is_empty() || self.context.local.caches.find_shared(&cache).is_none() {
            return Ok(PrepareOutcome::Skipped);
        }
        // The directory serves no record for this path, as when none is trusted, so nothing has to be uploaded.
        let Some(record) = self.context.view.path(cache, &hash) else {
            return Ok(PrepareOutcome::Skipped);
        };
        // Members may have pushed different NARs for one path. Only the one that the cache serves is made durable.
        dots.retain(|dot| {
            let path = self.context.view.path_at(*dot);
            path.is_some_and(|path| path.manifest == record.manifest)
        });
        if dots.is_empty() {
            return Ok(PrepareOutcome::Skipped);
        }
        let store = &self.context.local.store;
        let lease = store.lease();
        store.retain_nars(&lease, [record.info.nar_hash]);
        // A record can name another cache's private NAR by its hash. As members trust what a keeper makes durable, a
        // local NAR is used only if this cache is entitled to it.
        let is_stored = store.nar(&record.info.nar_hash)?.is_some()
            && self
                .provenance
                .may_reuse_whole_nar(&AnnouncedNar::of(&record));
        let manifest = if is_stored {
            store.manifest(&record.info.nar_hash)?
        } else {
            None
        };
        let Some(manifest) = manifest else {
            return Ok(PrepareOutcome::NeedsDownload(Arc::new(record), dots));
        };
        let encoded = manifest.encode();
        if ManifestId::of(&encoded) != record.manifest {
            tracing::error!(%hash, "a path is stored with one manifest but announced with another");
            return Ok(PrepareOutcome::Skipped);
        }
        Ok(PrepareOutcome::Ready(Box::new(PathToUpload {
            key,
            dots,
            manifest,
            encoded,
            _lease: lease,
        })))
    }

    /// Journals all new log segments. Returns false if the journal is not open yet.
    pub(super) async fn journal_logs(&self) -> Result<bool, WriteError> {
        let Some(journal) = self.journal.get() else {
            return Ok(false);
        };
        journal.lock().await.write(&self.bucket, Vec::new()).await?;
        Ok(true)
    }

    pub(super) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let uploader = Arc::clone(self);
        blocking(move || work(&uploader)).await
    }
}

pub(super) enum PrepareOutcome {
    Ready(Box<PathToUpload>),
    /// The NAR must be fetched first.
    NeedsDownload(Arc<PathRecord>, Vec<RecordId>),
    /// The path is durable, removed, or not this node's responsibility.
    Skipped,
}

/// Reads a keeper's condemnations from a listed object.
pub(crate) async fn read_condemnations(
    bucket: &SharedBucket,
    keeper: &NodeId,
    key: &str,
) -> Result<Condemnations, WriteError> {
    let read = match bucket.remote.get(key, CONDEMNATIONS_LEN_MAX).await {
        // The object was superseded and deleted since the listing.
        Err(BucketError::NotFound { .. }) => None,
        bytes => Signed::<Condemnations>::decode(&bytes?).ok(),
    };
    let sets = read.and_then(|signed| signed.verify(keeper).cloned().ok());
    sets.ok_or_else(|| WriteError::Condemnations(key.to_owned()))
}

/// The maximum number of paths that are made durable together.
const BATCH_PATHS_MAX: usize = 1000;
/// A batch waits this long for more paths, because those of one push arrive one by one and should share a pack.
const BATCH_DELAY: Duration = Duration::from_millis(100);
/// How long an empty batch waits for NARs that are being fetched.
const DOWNLOAD_WAIT_MAX: Duration = Duration::from_secs(2);
const CONDEMNATIONS_LEN_MAX: u64 = 64 << 20;
/// How long a path is left to the keeper that is responsible for it, before this one takes it over.
const TAKEOVER_DELAY: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between full scans of the directory.
const SCAN_EVERY: Duration = Duration::from_mins(10);
/// The interval at which records that cause no upload, such as removals and pins, are journaled.
const JOURNAL_EVERY: Duration = Duration::from_secs(30);
