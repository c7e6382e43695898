//! The node's view of the cluster's S3 bucket: an index of the packs in it, and reads through that index.
//!
//! The index is built from the tables of contents at the ends of the packs. It is on local disk, so lookups cost no
//! request. It may be stale, so data is verified before use. Packs are discovered by periodic listings, and in between
//! from the keepers' journals.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant, SystemTime};

use attic_p2p::ids::{ClusterId, ManifestId, NodeId};
use attic_p2p::journal::{ENTRY_LEN_MAX, JOURNALS, JournalEntry};
use attic_p2p::link::{PeerLink, Reachability};
use attic_p2p::signed::Signed;
use attic_store::bucket::pack::{BuiltPack, PackContents, is_manifest};
use attic_store::bucket::{Bucket, BucketError, ListedObject, for_each_object};
use attic_store::{ChunkId, ChunkLocation, ChunkLocator, LocatorError, PackId};
use bytes::Bytes;
use futures::future::select_all;
use futures::stream::{self, BoxStream, StreamExt};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use crate::bucket::client::ClusterBucketClient;
use crate::bucket::damage::PackDamage;
use crate::bucket::excerpt::PackExcerpt;
use crate::bucket::losses::LossTracker;
use crate::bucket::outage::OutageLog;
use crate::sys::expiring_map::{ExpiringMap, ExpiringSet, expiring_map};
use crate::sys::log::chain;
use crate::sys::task::{blocking, joined, spawn};

pub(crate) mod client;
pub(crate) mod clock;
pub(crate) mod confirm;
pub(crate) mod damage;
pub(crate) mod excerpt;
pub(crate) mod journals;
pub(crate) mod listing_order;
pub(crate) mod losses;
pub mod objects;
pub(crate) mod outage;
pub(crate) mod refresh;
pub(crate) mod runs;
pub(crate) mod s3;
pub(crate) mod verify;

/// The cluster's bucket, with its local index and all that this node knows about damage, losses and outages.
///
/// Downloads and uploads to peers read through it. Background workers in `jobs/bucket/` refresh it and write packs.
pub(crate) struct SharedBucket {
    pub(crate) remote: Arc<dyn Bucket>,
    /// The same client as `remote`.
    client: Arc<ClusterBucketClient>,
    /// Display name: `s3://bucket/prefix`.
    pub(crate) name: String,
    pub(crate) cluster: ClusterId,
    /// The local index. Its methods block on the disk. Entries may be stale, so the caller must verify what it reads.
    pub(crate) index: ChunkLocator,
    pub(crate) outage: OutageLog,
    pub(crate) losses: LossTracker,
    /// The key of an entry that this node has written to its own journal. If it vanishes, the bucket has lost data.
    pub(crate) own_entry: Mutex<Option<String>>,
    /// Whether this node has read the members' changes from the journals since startup, or has tried and failed.
    pub(crate) has_read_journals: AtomicBool,
    /// The former keepers whose journals this node has read to the end since startup.
    pub(crate) finished_journals: Mutex<BTreeSet<NodeId>>,
    /// For each keeper, the entry of its journal up to which all packs are indexed.
    read: Mutex<BTreeMap<NodeId, String>>,
    dir: PathBuf,
    damage: Mutex<PackDamage>,
    verified: ExpiringSet<PackId>,
    /// Notified when damage is found or suspected.
    pub(crate) damage_found: Notify,
    /// Each pack's length when first seen since startup. Costs 24 bytes per pack.
    pack_lens: Mutex<HashMap<PackId, u64>>,
    packs_written: AtomicU64,
    packs_indexed: AtomicU64,
    /// Wakes the worker that refreshes the index: when a keeper announces an upload, on a miss, or after a failure.
    pub(crate) refresh_due: Notify,
    /// Makes that worker skip its usual pause, because a lookup is waiting.
    pub(crate) index_missed: Notify,
    /// Set in a CI job until it needs the index, which takes a request for each pack to build.
    is_index_deferred: AtomicBool,
    /// Recent index misses and when each first occurred.
    misses: Mutex<ExpiringMap<ManifestId, Instant>>,
    /// NARs with missing or damaged chunks, and one affected chunk of each.
    incomplete: Mutex<ExpiringMap<ManifestId, ChunkId>>,
    /// Start time of the last completed index refresh. `None` until the first listing.
    refreshed: watch::Sender<Option<Instant>>,
}

#[derive(Debug, Error)]
pub(crate) enum ReadError {
    #[error(transparent)]
    Bucket(#[from] BucketError),
    #[error("read the bucket index")]
    Index(#[from] LocatorError),
}

impl SharedBucket {
    /// Opens a cluster's bucket with its index in `dir`. Blocks on the disk.
    pub(crate) fn open(
        client: ClusterBucketClient,
        name: String,
        endpoint: &str,
        cluster: ClusterId,
        dir: &Path,
    ) -> Result<Self, LocatorError> {
        let index = ChunkLocator::open(dir).or_else(|error| {
            tracing::warn!(cause = chain(&error), "rebuilding the bucket index");
            // Nothing is lost: the index is rebuilt from the bucket.
            let _ = std::fs::remove_dir_all(dir);
            ChunkLocator::open(dir)
        })?;
        let client = Arc::new(client);
        Ok(Self {
            remote: client.clone(),
            client,
            losses: LossTracker::open(dir, format!("{name} {endpoint}")),
            own_entry: Mutex::default(),
            has_read_journals: AtomicBool::new(false),
            finished_journals: Mutex::default(),
            name,
            cluster,
            index,
            outage: OutageLog::default(),
            read: Mutex::default(),
            dir: dir.to_owned(),
            damage: Mutex::default(),
            verified: ExpiringSet::new(VERIFIED_TTL, VERIFIED_MAX),
            damage_found: Notify::new(),
            pack_lens: Mutex::default(),
            packs_written: AtomicU64::new(0),
            packs_indexed: AtomicU64::new(0),
            refresh_due: Notify::new(),
            index_missed: Notify::new(),
            is_index_deferred: AtomicBool::new(false),
            misses: Mutex::new(expiring_map(MISS_TTL, MISSES_MAX)),
            incomplete: Mutex::new(expiring_map(INCOMPLETE_TTL, MISSES_MAX)),
            refreshed: watch::Sender::new(None),
        })
    }

    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> T + Send + 'static,
    ) -> T {
        let shared = Arc::clone(self);
        blocking(move || work(&shared)).await
    }

    /// Probes the bucket with one HEAD request. It names a known journal entry if it can, to notice an emptied bucket.
    pub(crate) async fn probe(self: &Arc<Self>) -> Result<(), BucketError> {
        let own = self.own_entry.lock().clone();
        let entry = own.or_else(|| self.read.lock().values().next().cloned());
        let key = entry.as_deref().unwrap_or(ABSENT_KEY);
        let len = self.remote.head(key).await?;
        if entry.is_some() && len.is_none() {
            self.own_entry.lock().take();
            self.record_loss().await;
        }
        Ok(())
    }

    /// Records a sign of data loss, such as a missing journal entry, or a missing path that a keeper has just uploaded.
    pub(crate) async fn record_loss(self: &Arc<Self>) {
        self.blocking(|shared| shared.losses.record_sign()).await;
        self.refresh_due.notify_one();
    }

    /// Drops a pack that no longer exists from the index. A keeper may have deleted it as garbage, so this does not
    /// count as a loss until the workers find a path that needs it.
    fn forget_vanished_pack(&self, pack: PackId) {
        tracing::debug!(%pack, "a pack is not in the bucket any more");
        self.index.drop_pack(pack);
        self.losses.record_vanished_pack();
        self.refresh_due.notify_one();
        self.damage_found.notify_one();
    }

    /// Like `forget_vanished_pack`, but also has a keeper verify the pack, since its next listing may be far off.
    fn report_vanished_pack(&self, pack: PackId) {
        self.suspect_pack(pack);
        self.forget_vanished_pack(pack);
    }

    /// Whether the bucket can be read: recent reads work, and the client's circuit breaker is not pausing requests.
    pub(crate) fn is_reachable(&self) -> bool {
        let health = self.remote.health();
        let open_until = health.breaker_open_until;
        !health.reads_fail && open_until.is_none_or(|until| until <= SystemTime::now())
    }

    /// Unlike `is_reachable`, this notices a silent bucket before any request has timed out.
    pub(crate) fn reachability(&self) -> Reachability {
        let by_replies = self
            .link()
            .map_or(Reachability::Reachable, PeerLink::reachability);
        if self.is_reachable() {
            by_replies
        } else {
            by_replies.max(Reachability::after(self.outage.duration()))
        }
    }

    /// Whether downloads send requests to the bucket. They do so while it is silent, until it is given up.
    pub(crate) fn is_worth_reading(&self) -> bool {
        self.is_reachable() && self.reachability() != Reachability::GivenUp
    }

    /// Reports all later requests, and the bytes that they bring, to `link`.
    pub(crate) fn report_to(&self, link: PeerLink) {
        self.client.report_to(link);
    }

    pub(crate) fn link(&self) -> Option<&PeerLink> {
        self.client.link()
    }

    /// Whether all packs have been listed since startup. Until then, a miss in the index proves nothing.
    pub(crate) fn is_indexed(&self) -> bool {
        self.refreshed.borrow().is_some()
    }

    /// Keeps the index from being built until [`SharedBucket::request_index`] is called.
    pub(crate) fn defer_index(&self) {
        self.is_index_deferred.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_index_deferred(&self) -> bool {
        self.is_index_deferred.load(Ordering::Relaxed)
    }

    /// Has the index built or refreshed, which also finds out whether the bucket responds.
    pub(crate) fn request_index(&self) {
        self.is_index_deferred.store(false, Ordering::Relaxed);
        self.refresh_due.notify_one();
    }

    /// Locates a copy of the chunk or manifest with the id `key` that is not known to be damaged. Blocks on the disk.
    pub(crate) fn find(&self, key: &[u8; 32]) -> Result<Option<ChunkLocation>, LocatorError> {
        self.index.lookup(&ChunkId::from_bytes(*key))
    }

    /// Whether the index has the manifest, and the chunk that was last found missing, if any. Blocks on the disk.
    pub(crate) fn has(&self, manifest: &ManifestId) -> bool {
        let is_known = |key: &[u8; 32]| matches!(self.find(key), Ok(Some(_)));
        let now = Instant::now();
        let missing = self.incomplete.lock().find(manifest, now).copied();
        is_known(manifest.as_bytes()) && missing.is_none_or(|chunk| is_known(chunk.as_bytes()))
    }

    /// Records that a chunk of this NAR cannot be read from the bucket.
    pub(crate) fn record_incomplete_nar(&self, manifest: ManifestId, missing: ChunkId) {
        let now = Instant::now();
        self.incomplete.lock().insert(manifest, missing, 1, now);
    }

    /// Whether the bucket is reachable and has the NAR. Waits up to `deadline` for the index.
    pub(crate) async fn can_deliver(
        self: &Arc<Self>,
        manifest: ManifestId,
        deadline: Duration,
    ) -> bool {
        self.is_reachable() && timeout(deadline, self.has_after_refresh(manifest)).await == Ok(true)
    }

    /// Like `has`, but refreshes the index on a miss.
    ///
    /// Has no timeout. Dropping the future does not cancel the refresh, so a later call sees its result.
    pub(crate) async fn has_after_refresh(self: &Arc<Self>, manifest: ManifestId) -> bool {
        let since = self.first_miss_at(manifest);
        let mut refreshed = self.refreshed.subscribe();
        loop {
            let is_conclusive = refreshed.borrow_and_update().is_some_and(|at| at >= since);
            if self.blocking(move |shared| shared.has(&manifest)).await {
                return true;
            }
            if is_conclusive {
                return false;
            }
            self.refresh_due.notify_one();
            self.index_missed.notify_one();
            // The sender lives as long as `self`.
            let _ = refreshed.changed().await;
        }
    }

    /// When the index first missed the manifest. If a refresh that began later does not find it, the bucket lacks it.
    fn first_miss_at(&self, manifest: ManifestId) -> Instant {
        let now = Instant::now();
        let mut misses = self.misses.lock();
        if let Some(since) = misses.find(&manifest, now) {
            return *since;
        }
        misses.insert(manifest, now, 1, now);
        now
    }

    /// Reads and verifies an encoded manifest. `None` if the bucket no longer has it.
    pub(crate) async fn read_manifest(
        self: &Arc<Self>,
        id: ManifestId,
    ) -> Result<Option<Bytes>, ReadError> {
        let read = self.read_manifest_after(id, 0).await?;
        Ok(read.map(|(manifest, _)| manifest))
    }

    /// Like `read_manifest`, and also returns up to `lead_len` bytes that precede the manifest in its pack.
    pub(crate) async fn read_manifest_after(
        self: &Arc<Self>,
        id: ManifestId,
        lead_len: u64,
    ) -> Result<Option<(Bytes, PackExcerpt)>, ReadError> {
        let found = self.blocking(move |shared| shared.find(id.as_bytes()));
        let Some(location) = found.await? else {
            return Ok(None);
        };
        let pack = location.pack;
        let range = location.frame_range();
        let start = range.start.saturating_sub(lead_len);
        if let Some(bytes) = self.read(&pack, start..range.end).await? {
            let excerpt = PackExcerpt { pack, start, bytes };
            if let Some(manifest) = excerpt.slice(&pack, range)
                && is_manifest(id.as_bytes(), &manifest)
            {
                return Ok(Some((manifest, excerpt)));
            }
        }
        self.avoid_copy(id.as_bytes(), &location);
        Ok(None)
    }

    /// Reads a range of a pack. `None` if the pack is too short, in cold storage, or gone (it then leaves the index).
    pub(crate) async fn read(
        &self,
        pack: &PackId,
        range: std::ops::Range<u64>,
    ) -> Result<Option<Bytes>, BucketError> {
        match self.read_range(&pack.object_key(), range).await {
            Ok(bytes) => Ok(Some(bytes)),
            Err(BucketError::NotFound { .. }) => {
                self.report_vanished_pack(*pack);
                Ok(None)
            }
            Err(BucketError::Truncated { .. } | BucketError::Archived { .. }) => Ok(None),
            Err(error) => {
                // A server aborts the response when it reaches data that it cannot read.
                if matches!(error, BucketError::InvalidResponse { .. }) {
                    self.suspect_pack(*pack);
                }
                // Fetches now skip the bucket, until the index worker finds that it responds again.
                self.refresh_due.notify_one();
                Err(error)
            }
        }
    }

    /// Adds a read of the same range if no bytes of any object arrive. TCP doubles its pause after each lost packet, so
    /// a new request gets through sooner after an outage. The earlier ones go on, as the server may only be slow.
    async fn read_range(
        &self,
        key: &str,
        range: std::ops::Range<u64>,
    ) -> Result<Bytes, BucketError> {
        let mut reads = select_all([self.remote.get_range(key, range.clone())]);
        if let Some(link) = self.link() {
            for silence in REPEAT_AFTER_SECONDS.map(Duration::from_secs) {
                if let Ok((outcome, ..)) = link.wait(silence, &mut reads).await {
                    return outcome;
                }
                let another = self.remote.get_range(key, range.clone());
                reads = select_all(reads.into_inner().into_iter().chain([another]));
            }
        }
        reads.await.0
    }

    /// Marks a pack as damaged so that keepers do not rely on it.
    pub(crate) fn record_damaged_pack(&self, pack: PackId) {
        if self.damage().record_damaged(pack) {
            tracing::warn!(%pack, "a pack in the bucket is damaged");
            self.damage_found.notify_one();
        }
    }

    /// Records a pack's length. Packs are immutable, so a changed length means damage.
    pub(crate) fn record_pack_len(&self, pack: PackId, len: u64) {
        if *self.pack_lens.lock().entry(pack).or_insert(len) != len {
            self.record_damaged_pack(pack);
        }
    }

    pub(crate) fn damaged_packs(&self) -> BTreeSet<PackId> {
        self.damage().packs.clone()
    }

    pub(crate) fn damaged_count(&self) -> usize {
        self.damage().packs.len()
    }

    /// Waits for the first listing since startup, so that existing data is not uploaded again.
    pub(crate) async fn wait_for_first_listing(&self) {
        // The sender lives as long as `self`.
        let _ = self.refreshed.subscribe().wait_for(Option::is_some).await;
    }

    /// Adds a pack's table of contents to the index, and lets the index save and merge its files when that is due.
    pub(crate) async fn index_pack(self: &Arc<Self>, pack: PackId, contents: PackContents) {
        let add = move |shared: &Self| {
            shared.index.insert_pack(pack, contents.locations(pack));
            shared.losses.record_pack_found();
            let indexed = shared.packs_indexed.fetch_add(1, Ordering::Relaxed) + 1;
            if indexed.is_multiple_of(UNSAVED_PACKS_MAX) {
                shared.index.flush()?;
            }
            while shared.index.maintain()? {}
            Ok(())
        };
        self.blocking(add).await.unwrap_or_else(warn_unwritten);
    }

    pub(crate) async fn index_written_pack(self: &Arc<Self>, pack: BuiltPack) {
        self.packs_written.fetch_add(1, Ordering::Relaxed);
        self.record_pack_len(pack.id, pack.bytes.len() as u64);
        self.index_pack(pack.id, pack.contents).await;
    }

    /// The number of packs that this node has uploaded since startup.
    pub(crate) fn packs_written(&self) -> u64 {
        self.packs_written.load(Ordering::Relaxed)
    }

    pub(crate) fn damage(&self) -> MutexGuard<'_, PackDamage> {
        self.damage.lock()
    }
}

fn warn_unwritten(error: LocatorError) {
    tracing::warn!(cause = chain(&error), "cannot write the bucket index");
}

/// Runs a task for each item, [`REQUESTS_MAX`] at a time, and yields the results as they come.
/// Dropping the stream cancels the tasks.
pub(crate) fn fan_out<T: Clone + Send + 'static, F: Future<Output: Send> + Send + 'static>(
    shared: &Arc<SharedBucket>,
    items: impl IntoIterator<Item = T>,
    request: fn(Arc<SharedBucket>, T) -> F,
) -> BoxStream<'_, (T, F::Output)> {
    let tasks = stream::iter(Vec::from_iter(items)).map(move |item| {
        let request = request(Arc::clone(shared), item.clone());
        AbortOnDropHandle::new(spawn(async { (item, request.await) }))
    });
    tasks.buffer_unordered(REQUESTS_MAX).map(joined).boxed()
}

/// The keys of all objects that begin with `prefix`, in order.
pub(crate) async fn keys(remote: &dyn Bucket, prefix: &str) -> Result<Vec<String>, BucketError> {
    let mut keys = Vec::new();
    for_each_object(remote, prefix, None, |object| keys.push(object.key)).await?;
    Ok(keys)
}

/// The entries of all journals, in the order of their keys.
pub(crate) async fn list_journals(remote: &dyn Bucket) -> Result<Vec<ListedObject>, BucketError> {
    let mut entries = Vec::new();
    for_each_object(remote, JOURNALS, None, |object| entries.push(object)).await?;
    // Some tools create placeholder objects for directories.
    entries.retain(|entry| !entry.key.ends_with('/'));
    Ok(entries)
}

/// Reads an entry of a keeper's journal. Logs and returns `None` if it is invalid.
///
/// **Errors**: bucket errors, including a missing object.
pub(crate) async fn read_journal_entry(
    remote: &dyn Bucket,
    cluster: &ClusterId,
    keeper: &NodeId,
    key: &str,
) -> Result<Option<JournalEntry>, BucketError> {
    let bytes = remote.get(key, ENTRY_OBJECT_LEN_MAX).await?;
    let read = Signed::<JournalEntry>::decode(&bytes).ok();
    let entry = read.and_then(|signed| signed.check(cluster, keeper).cloned().ok());
    if entry.is_none() {
        tracing::error!(key, "an entry of a journal in the bucket cannot be read");
    }
    Ok(entry)
}

pub(crate) const REQUESTS_MAX: usize = 16;
/// The silences after which a read is repeated.
const REPEAT_AFTER_SECONDS: [u64; 3] = [3, 6, 12];
/// The index is flushed after this many packs. After a crash, each unflushed pack costs one request.
const UNSAVED_PACKS_MAX: u64 = 32;
/// No object has this key. A probe requests it if no journal entry is known.
const ABSENT_KEY: &str = "check/none";
/// The maximum size of a journal entry with its signature.
const ENTRY_OBJECT_LEN_MAX: u64 = ENTRY_LEN_MAX as u64 + 64;
/// Lifetime and maximum number of cached index misses.
const MISS_TTL: Duration = Duration::from_secs(30);
const MISSES_MAX: usize = 4096;
const INCOMPLETE_TTL: Duration = Duration::from_hours(24);
/// How long members' reports about a verified pack are ignored.
const VERIFIED_TTL: Duration = Duration::from_hours(24);
const VERIFIED_MAX: usize = 1 << 16;
