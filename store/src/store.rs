//! The on-disk store of a node's binary caches.
//!
//! All calls block; asynchronous callers run them on blocking threads. A [`Store`] is a cheap handle, safe to share.
//! Chunks and manifests are made durable before the row that publishes their path. A crash at any point therefore
//! leaves garbage for [`Store::collect`], never a path without its chunks.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::atomic_file::{self, DEFAULT_MODE};
use crate::dropped::DroppedPaths;
use crate::error::{IoContext, Result, StoreError};
use crate::hash::{ChunkId, NarHash};
use crate::lease::Lease;
use crate::locator::{ChunkLocation, ChunkLocator};
use crate::lock::{Mutex, RwLock};
use crate::pack_set::PackDirectory;
use crate::pool::ThreadPool;
use crate::store::commit_queue::CommitQueue;
use crate::store::emergency_space::EmergencySpaceFile;
use crate::store::inner::StoreInner;
use crate::store::located_nar::LocatedNarCache;
use crate::store::open_index::{ReopenableIndex, remove_dir};
use crate::store::options::StoreOptions;
use crate::store::sequence::SequenceAllocator;
use crate::store::size::SizeCounters;
use crate::store::timeline::ClockTimeline;

pub(crate) mod append;
mod attachments; // Ties build logs and the like to paths.
pub(crate) mod cap; // Enforces the size cap.
mod commit; // Writes rows, with one sync for concurrent callers.
mod commit_queue;
mod emergency_space;
pub(crate) mod inner; // Has the state that all handles share.
pub(crate) mod located_nar; // Caches the chunk locations of NARs.
pub(crate) mod object_reader; // Streams blobs and listings.
mod open_index; // Reopens the index after a failed write.
pub(crate) mod options;
pub(crate) mod progress; // Reports on garbage collection.
mod recover;
mod replay; // Reads packs into the index and the locator.
mod rows; // Reads and changes metadata.
mod sequence; // Numbers the rows.
mod size;
pub(crate) mod timeline; // Measures ages across jumps of the clock.
mod withheld; // Hides paths whose removal failed.

/// A store of chunks, manifests and paths in one directory.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<StoreInner>,
}

impl Store {
    /// Opens the store in `dir`, creating it if it is absent. Recovers from a crash, and rebuilds a damaged index.
    ///
    /// **Errors**: [`StoreError::Locked`] if another process has it open, [`StoreError::Format`] if
    /// it is of another version, [`StoreError::Io`] if the directory or a pack cannot be read.
    pub fn open(dir: &Path, mut options: StoreOptions) -> Result<Self> {
        if let Some(cap) = options.size_cap {
            options.pack_len_target = options.pack_len_target.min(cap / PACKS_UNDER_CAP);
        }
        let lock = lock_dir(dir)?;
        check_format(dir)?;
        let packs = PackDirectory::open(&dir.join("packs"), options.pack_len_target)?;
        // Two kinds of space are set aside for a full disk: the index's reserve and the emergency space. Both count
        // towards the cap, so a small cap shrinks them.
        let reserve = INDEX_RESERVE.min(options.size_cap.unwrap_or(u64::MAX) / 32);
        let emergency_space = EmergencySpaceFile::new(dir, reserve / 2);
        let index = emergency_space
            .retry_if_disk_full(|| ReopenableIndex::new(dir.join("index"), reserve))?;
        let locator = ChunkLocator::open(&dir.join("locator"))?;
        let mut inner = StoreInner {
            lost_packs: 0,
            dir: dir.to_owned(),
            pool: ThreadPool::new(options.threads),
            packs,
            index,
            locator,
            leases: Arc::default(),
            nars: LocatedNarCache::default(),
            damaged: RwLock::default(),
            withheld: RwLock::default(),
            losses: AtomicU64::new(0),
            seq: SequenceAllocator::open(dir)?,
            timeline: ClockTimeline::open(dir),
            commits: CommitQueue::default(),
            guard: OnceLock::new(),
            touches: Mutex::default(),
            publishing: RwLock::default(),
            housekeeping: Mutex::default(),
            collect_progress: Mutex::default(),
            size: SizeCounters::default(),
            dropped: DroppedPaths::load(dir),
            emergency_space,
            options,
            _lock: lock,
        };
        // Recovery writes to the index, so its disk reserve is filled first. The 0 asks for nothing beyond the reserve.
        let _ = inner.index()?.reserve_space(0);
        inner.lost_packs = recover::run(&inner)?;
        // The reserve is topped up again. A full disk must not keep the store from opening.
        let _ = inner.index()?.reserve_space(0);
        inner.emergency_space.grow();
        inner.measure_size();
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Deletes the index and locator table, so the next [`Store::open`] rebuilds them from packs.
    ///
    /// Access times are lost: no path [expires](Store::expire) until a full retention period has
    /// passed, and eviction falls back to publish order.
    pub fn forget_index(dir: &Path) -> Result<()> {
        let _lock = lock_dir(dir)?;
        remove_dir(&dir.join("index"))?;
        remove_dir(&dir.join("locator"))
    }

    /// Seals all idle packs and makes everything durable. The store stays usable. After an error, nothing acknowledged
    /// is lost, and the next open recovers.
    pub fn close(&self) -> Result<()> {
        self.inner.dropped.save(&self.inner.dir);
        self.inner.timeline.save();
        self.inner.flush_access_times(0)?;
        self.inner.seal_idle()?;
        self.inner.locator.flush()?;
        self.inner.index()?.flush()
    }

    /// A counter that grows whenever paths disappear by eviction, expiry or damage, so callers can drop cached results.
    pub fn generation(&self) -> u64 {
        self.evicted_paths() + self.inner.losses.load(Ordering::Acquire)
    }

    /// Starts a lease: the chunks that are found or written under it survive garbage collection until it is dropped.
    pub fn lease(&self) -> Lease {
        self.inner.lease()
    }

    /// Protects the paths with these NARs, and their closures, from eviction. Check which NARs are
    /// present only after this call.
    pub fn retain_nars(&self, lease: &Lease, nars: impl IntoIterator<Item = NarHash>) {
        // Must not run between planning an eviction and finishing it.
        let _shared = self.inner.publishing.read();
        nars.into_iter().for_each(|nar| lease.retain_nar(nar));
    }

    /// Like [`Store::retain_nars`], but returns `false` instead of waiting for an eviction and its syncs.
    pub fn try_retain_nar(&self, lease: &Lease, nar: NarHash) -> bool {
        let Some(_shared) = self.inner.publishing.try_read() else {
            return false;
        };
        lease.retain_nar(nar);
        true
    }

    /// Runs one step of background work. Returns `true` if more work is ready.
    ///
    /// It checks for clock jumps, refills the disk reserves, writes out access times, measures the size, scans paths
    /// for [`Store::family`], and repairs and merges the locator's files. After an error, the next step does the rest.
    pub fn maintain(&self) -> Result<bool> {
        self.inner.timeline.check();
        self.inner.dropped.save(&self.inner.dir);
        // A flush reveals a stuck index, which the next step then reopens.
        self.inner.writable_index()?.flush()?;
        self.inner.index()?.reserve_space(0)?;
        self.inner.emergency_space.grow();
        self.inner.flush_access_times(ACCESS_TIME_GRANULARITY)?;
        self.inner.measure_size();
        replay::reindex_lost_packs(&self.inner.packs, &self.inner.locator)?;
        let has_more_paths = self.inner.index()?.scan_families()?;
        Ok(self.inner.locator.maintain()? || has_more_paths)
    }

    /// Returns whether each chunk must be uploaded. The lease retains the chunks already present.
    pub fn missing(&self, lease: &Lease, ids: &[ChunkId]) -> Result<Vec<bool>> {
        let found = self.inner.lookup_many(ids)?;
        let is_retained = |(id, at): (&ChunkId, Option<ChunkLocation>)| {
            at.is_some_and(|at| self.inner.retain(lease, id, &at))
        };
        Ok(ids.iter().zip(found).map(|at| !is_retained(at)).collect())
    }

    /// The plain bytes of a chunk; `None` if no undamaged copy of it is here.
    pub fn chunk(&self, id: &ChunkId) -> Result<Option<Vec<u8>>> {
        self.inner.read_small(std::iter::once(*id))
    }
}

fn lock_dir(dir: &Path) -> Result<File> {
    fs::create_dir_all(dir).context("create folder", dir)?;
    let path = dir.join("lock");
    let mut options = File::options();
    options.create(true).truncate(false).write(true);
    let file = options.open(&path).context("open", &path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::Locked(dir.to_owned())),
        Err(TryLockError::Error(error)) => Err(StoreError::io("lock", &path, error)),
    }
}

/// Refuses a store of another format version. A missing or damaged `format` file is written anew.
fn check_format(dir: &Path) -> Result<()> {
    let path = dir.join("format");
    let found = match fs::read(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        found => found.context("read", &path)?,
    };
    let found = String::from_utf8_lossy(&found).trim().to_owned();
    if found == FORMAT {
        return Ok(());
    }
    let version = found.strip_prefix(FORMAT_NAME);
    if version.is_some_and(|version| version.parse::<u32>().is_ok()) {
        let path = dir.to_owned();
        let known = FORMAT;
        return Err(StoreError::Format { path, found, known });
    }
    // An empty file means the first start crashed.
    if !found.is_empty() {
        tracing::warn!(file = %path.display(), "format file is damaged; rewriting it");
    }
    atomic_file::replace(&path, FORMAT, DEFAULT_MODE).context("write", &path)
}

/// Minimum seconds between persisted access times of a path.
const ACCESS_TIME_GRANULARITY: u64 = 600;
/// Minimum number of packs that fit under a size cap. Packs must be small, as freeing one first needs space for a copy.
const PACKS_UNDER_CAP: u64 = 16;
/// Bytes reserved so the index never hits a full disk; less under a small cap.
const INDEX_RESERVE: u64 = 2 << 20;
const FORMAT: &str = "attic-node store 1";
const FORMAT_NAME: &str = "attic-node store ";
