//! The store's entry point: a directory of packs with its index.
//!
//! All calls block; asynchronous callers run them on blocking threads. A [`Store`] is a cheap
//! handle, safe to share.
//!
//! Write order: chunk durable → manifest → path row → return to the caller. A crash at any point
//! leaves garbage for [`Store::collect`], never a path without its chunks.

use std::collections::HashSet;
use std::fs::{self, File, TryLockError};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use crate::atomic_file::{self, DEFAULT_MODE};
use crate::cache_name::CacheName;
use crate::error::{Context, Result, StoreError};
use crate::evicted::Evicted;
use crate::hash::{ChunkId, NarHash};
use crate::lease::{Lease, LeaseTable};
use crate::locator::{Location, Locator, LocatorError};
use crate::lock::{Mutex, RwLock};
use crate::pack::FooterEntry;
use crate::pack_set::PackSet;
use crate::pool::Pool;
use crate::record::RecordKind;
use crate::store::ballast::Ballast;
use crate::store::located::NarCache;
use crate::store::open_index::{OpenIndex, remove_dir};
use crate::store::progress::CollectProgress;
use crate::store::sequence::Sequence;
use crate::store::timeline::Timeline;
use crate::store_path::StorePathHash;

mod append;
mod ballast;
mod commit;
pub(crate) mod located;
mod open_index;
pub(crate) mod progress;
mod recover;
mod rows;
mod sequence;
mod size;
mod timeline;

pub(crate) use append::{Appender, Cap, Stored};
pub use size::Usage;

/// Store settings.
#[derive(Clone, Debug)]
pub struct Options {
    /// Size in bytes at which a pack is sealed; 16 to 64 MiB. Limited to a sixteenth of the size
    /// cap, to leave room for rewriting a pack.
    pub pack_len_target: u64,
    /// Maximum bytes on disk, enforced by evicting the least recently used paths.
    pub size_cap: Option<u64>,
    /// How long an uploaded NAR may wait for the narinfo that publishes it.
    pub upload_grace: Duration,
    /// Maximum NAR size in bytes.
    pub nar_size_max: u64,
    /// Threads that hash and compress.
    pub threads: usize,
    /// Packs whose live share is below this are rewritten by collection; 0 to 1.
    pub compact_below: f64,
}

impl Default for Options {
    fn default() -> Self {
        Options {
            pack_len_target: 32 << 20,
            size_cap: None,
            upload_grace: Duration::from_secs(24 * 3600),
            nar_size_max: 128 << 30,
            threads: std::thread::available_parallelism().map_or(2, usize::from),
            compact_below: 0.5,
        }
    }
}

/// A store of chunks, manifests and paths in one directory.
#[derive(Clone)]
pub struct Store {
    pub(crate) inner: Arc<Inner>,
}

/// Returns true for paths that must not be evicted.
type Guard = Box<dyn Fn(&CacheName, &StorePathHash) -> bool + Send + Sync>;

pub(crate) struct Inner {
    pub(crate) dir: PathBuf,
    pub(crate) options: Options,
    pub(crate) packs: PackSet,
    pub(crate) index: OpenIndex,
    pub(crate) locator: Locator,
    pub(crate) leases: Arc<LeaseTable>,
    pub(crate) pool: Pool,
    pub(crate) nars: NarCache,
    /// In-memory copy of the index's set of damaged NARs.
    pub(crate) damaged: RwLock<HashSet<NarHash>>,
    seq: Sequence,
    pub(crate) timeline: Timeline,
    commits: commit::Queue,
    pub(crate) guard: OnceLock<Guard>,
    touches: rows::Touches,
    /// Held shared while rows are published, exclusively while unreferenced NARs are dropped.
    pub(crate) publishing: RwLock<()>,
    /// One collection or verification at a time.
    pub(crate) housekeeping: Mutex<()>,
    pub(crate) collect_progress: Mutex<CollectProgress>,
    pub(crate) size: size::Size,
    pub(crate) evicted: Evicted,
    pub(crate) ballast: Ballast,
    /// Keeps other processes out until the store is dropped.
    _lock: File,
}

impl Store {
    /// Opens the store in `dir`, creating it if it is absent, and recovers from a crash.
    ///
    /// An index that cannot be opened is rebuilt from the packs.
    ///
    /// **Errors**: [`StoreError::Locked`] if another process has it open, [`StoreError::Format`] if
    /// it is of another version, [`StoreError::Io`] if the directory or a pack cannot be read.
    pub fn open(dir: &Path, mut options: Options) -> Result<Store> {
        if let Some(cap) = options.size_cap {
            options.pack_len_target = options.pack_len_target.min(cap / PACKS_UNDER_CAP);
        }
        let lock = lock(dir)?;
        check_format(dir)?;
        let packs = PackSet::open(&dir.join("packs"), options.pack_len_target)?;
        let reserve = match options.size_cap {
            Some(cap) => INDEX_RESERVE.min(cap / 32),
            None => INDEX_RESERVE,
        };
        let ballast = Ballast::new(dir, reserve / 2);
        let index = ballast.or_drop(|| OpenIndex::new(dir.join("index"), reserve))?;
        let locator = Locator::open(&dir.join("locator"))?;
        let inner = Inner {
            dir: dir.to_owned(),
            pool: Pool::new(options.threads),
            packs,
            index,
            locator,
            leases: Arc::default(),
            nars: NarCache::default(),
            damaged: RwLock::default(),
            seq: Sequence::open(dir)?,
            timeline: Timeline::open(dir),
            commits: commit::Queue::default(),
            guard: OnceLock::new(),
            touches: rows::Touches::default(),
            publishing: RwLock::default(),
            housekeeping: Mutex::default(),
            collect_progress: Mutex::default(),
            size: size::Size::default(),
            evicted: Evicted::load(dir),
            ballast,
            options,
            _lock: lock,
        };
        // Recovery writes to the index, so reserve space first if possible.
        let _ = inner.index()?.make_room(0);
        recover::run(&inner)?;
        // Ignore a full disk; space may free up later.
        let _ = inner.index()?.make_room(0);
        inner.ballast.take_on();
        inner.size.measure(&inner);
        Ok(Store {
            inner: Arc::new(inner),
        })
    }

    /// Deletes the index and locator table, so the next [`Store::open`] rebuilds them from packs.
    ///
    /// Access times are lost: no path [expires](Store::expire) until a full retention period has
    /// passed, and eviction falls back to publish order.
    pub fn forget_index(dir: &Path) -> Result<()> {
        let _lock = lock(dir)?;
        remove_dir(&dir.join("index"))?;
        remove_dir(&dir.join("locator"))
    }

    /// Seals all packs and makes everything durable. The store stays usable.
    /// After an error, nothing acknowledged is lost, the next open recovers.
    pub fn close(&self) -> Result<()> {
        self.inner.evicted.save(&self.inner.dir);
        self.inner.timeline.save();
        self.inner.flush_touches(0)?;
        self.inner.seal_idle()?;
        self.inner.locator.flush()?;
        self.inner.index()?.flush()
    }

    /// A lease: chunks seen or written under it survive collection until it is dropped.
    pub fn lease(&self) -> Lease {
        self.inner.lease()
    }

    /// Protects the paths with these NARs, and their closures, from eviction. Check which NARs are
    /// present only after this call.
    pub fn hold(&self, lease: &Lease, nars: impl IntoIterator<Item = NarHash>) {
        // Must not run between planning an eviction and finishing it.
        let _shared = self.inner.publishing.read();
        nars.into_iter().for_each(|nar| lease.hold(nar));
    }

    /// Runs one step of background work. Returns `true` if more work is ready.
    ///
    /// Merges locator runs, writes out access times, measures the size.
    /// After an error, the next step does the rest.
    pub fn maintain(&self) -> Result<bool> {
        self.inner.timeline.look();
        self.inner.writable_index()?.make_room(0)?;
        self.inner.ballast.take_on();
        self.inner.flush_touches(rows::TOUCH_GRAIN)?;
        self.inner.size.measure(&self.inner);
        recover::locate_again(&self.inner)?;
        Ok(self.inner.locator.maintain()?)
    }

    /// Returns whether each chunk must be uploaded. The lease holds the chunks already present.
    pub fn missing(&self, lease: &Lease, ids: &[ChunkId]) -> Result<Vec<bool>> {
        let found = self.inner.lookup_many(ids)?;
        let is_held = |(id, at): (&ChunkId, Option<Location>)| {
            at.is_some_and(|at| self.inner.hold(lease, id, &at))
        };
        Ok(ids.iter().zip(found).map(|at| !is_held(at)).collect())
    }

    /// The plain bytes of a chunk; `None` if no undamaged copy of it is here.
    pub fn chunk(&self, id: &ChunkId) -> Result<Option<Vec<u8>>> {
        self.inner.read_small(std::iter::once(*id))
    }
}

impl Inner {
    pub(crate) fn lease(&self) -> Lease {
        Lease::new(&self.leases)
    }

    pub(crate) fn lookup(&self, id: &ChunkId) -> Result<Option<Location>> {
        Ok(self.lookup_many(std::slice::from_ref(id))?.pop().flatten())
    }

    /// The chunks' locations, in input order.
    pub(crate) fn lookup_many(&self, ids: &[ChunkId]) -> Result<Vec<Option<Location>>> {
        match self.locator.lookup_many(ids) {
            Err(error @ (LocatorError::Damaged { .. } | LocatorError::Read { .. })) => {
                tracing::warn!(%error, "locator run set aside; reading its packs again");
                recover::locate_again(self)?;
                Ok(self.locator.lookup_many(ids)?)
            }
            outcome => Ok(outcome?),
        }
    }

    /// Locates a chunk and holds it under the lease. `None` if it must be stored (again).
    pub(crate) fn locate(&self, lease: &Lease, id: &ChunkId) -> Result<Option<Location>> {
        Ok(self.lookup(id)?.filter(|at| self.hold(lease, id, at)))
    }

    /// Holds the chunk found at `at`. Returns `false` if the caller must not rely on that copy.
    pub(crate) fn hold(&self, lease: &Lease, id: &ChunkId, at: &Location) -> bool {
        lease.hold_chunk(id, at.pack, || self.packs.contains(at.pack))
    }

    /// Reads a chunk's frame. `None` if this copy is missing or damaged.
    ///
    /// A damaged copy is quarantined.
    pub(crate) fn read_frame(&self, id: &ChunkId, at: &Location) -> Result<Option<(Vec<u8>, u64)>> {
        let Some(pack) = self.packs.file(at.pack)? else {
            self.locator.forget(id, at);
            return Ok(None);
        };
        match pack.read_record(&footer_entry(id, at))? {
            Some((header, frame)) => Ok(Some((frame, header.body_check))),
            None => self.quarantine(id, at).map(|()| None),
        }
    }

    /// Permanently retires a damaged copy of a chunk.
    pub(crate) fn quarantine(&self, id: &ChunkId, at: &Location) -> Result<()> {
        tracing::error!(chunk = %id, pack = %at.pack, offset = at.offset, "damaged chunk quarantined");
        self.locator.forget(id, at);
        self.index()?.add_bad_copy(id, at)?;
        self.keep_findings();
        Ok(())
    }

    /// Persists damage marks, so damaged data is not offered again after a crash. Its replacement
    /// may be gone by then, which would cut a download short.
    ///
    /// If the flush fails, that download detects the damage again.
    pub(crate) fn keep_findings(&self) {
        let flushed = self.index().and_then(|index| index.flush());
        if let Err(error) = flushed {
            tracing::warn!(%error, "cannot persist damage marks");
        }
    }

    /// Marks a NAR as not servable, or clears the mark.
    pub(crate) fn set_damaged(&self, nar: &NarHash, damaged: bool) -> Result<()> {
        let mut set = self.damaged.write();
        let changed = if damaged {
            set.insert(*nar)
        } else {
            set.remove(nar)
        };
        if changed {
            self.index()?.set_damaged(nar, damaged)?;
            self.nars.forget(nar);
        }
        Ok(())
    }

    pub(crate) fn is_damaged(&self, nar: &NarHash) -> bool {
        self.damaged.read().contains(nar)
    }
}

/// The footer entry a chunk's record must have.
pub(crate) fn footer_entry(id: &ChunkId, at: &Location) -> FooterEntry {
    FooterEntry {
        kind: RecordKind::Chunk,
        key: *id.as_bytes(),
        offset: at.offset,
        raw_len: at.raw_len,
        body_len: at.frame_len,
    }
}

/// Wall-clock seconds since 1970. For display and LRU only, never for safety.
pub(crate) fn now() -> u64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |since| since.as_secs())
}

fn lock(dir: &Path) -> Result<File> {
    fs::create_dir_all(dir).context("create folder", dir)?;
    let path = dir.join("lock");
    let file = open_or_create(&path).context("open", &path)?;
    match file.try_lock() {
        Ok(()) => Ok(file),
        Err(TryLockError::WouldBlock) => Err(StoreError::Locked(dir.to_owned())),
        Err(TryLockError::Error(error)) => Err(StoreError::io("lock", &path, error)),
    }
}

/// Opens a file for writing and keeps its contents.
fn open_or_create(path: &Path) -> std::io::Result<File> {
    let mut options = File::options();
    options.create(true).truncate(false).write(true).open(path)
}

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
        let (path, known) = (dir.to_owned(), FORMAT);
        return Err(StoreError::Format { path, found, known });
    }
    // An empty file means the first start crashed.
    if !found.is_empty() {
        tracing::warn!(file = %path.display(), "format file is damaged; rewriting it");
    }
    atomic_file::replace(&path, FORMAT, DEFAULT_MODE).context("write", &path)
}

/// Copies of a chunk tried before it counts as lost.
pub(crate) const COPIES_MAX: usize = 4;
/// Minimum number of packs that fit under a size cap.
const PACKS_UNDER_CAP: u64 = 16;
/// Bytes reserved so the index never hits a full disk; less under a small cap.
const INDEX_RESERVE: u64 = 2 << 20;
const FORMAT: &str = "attic-node store 1";
const FORMAT_NAME: &str = "attic-node store ";
