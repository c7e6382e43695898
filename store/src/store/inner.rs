//! The components of an open store, and the chunk lookups and damage marks that its operations share.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use crate::cache_name::CacheName;
use crate::dropped::DroppedPaths;
use crate::error::Result;
use crate::guard::EvictionGuard;
use crate::hash::{ChunkId, NarHash};
use crate::index::StoreIndex;
use crate::lease::{Lease, LeaseTable};
use crate::locator::{ChunkLocation, ChunkLocator, LocatorError};
use crate::lock::{Mutex, RwLock};
use crate::pack::FooterEntry;
use crate::pack_set::PackDirectory;
use crate::pool::ThreadPool;
use crate::record::RecordKind;
use crate::store::commit_queue::CommitQueue;
use crate::store::emergency_space::EmergencySpaceFile;
use crate::store::located_nar::LocatedNarCache;
use crate::store::open_index::ReopenableIndex;
use crate::store::options::StoreOptions;
use crate::store::progress::CollectionProgress;
use crate::store::replay;
use crate::store::sequence::SequenceAllocator;
use crate::store::size::SizeCounters;
use crate::store::timeline::ClockTimeline;
use crate::store_path::StorePathHash;

/// The state that all handles of a [`Store`](super::Store) share.
pub(crate) struct StoreInner {
    pub(crate) dir: PathBuf,
    pub(crate) options: StoreOptions,
    pub(crate) packs: PackDirectory,
    pub(crate) index: ReopenableIndex,
    pub(crate) locator: ChunkLocator,
    pub(crate) leases: Arc<LeaseTable>,
    pub(crate) pool: ThreadPool,
    pub(crate) nars: LocatedNarCache,
    /// In-memory copy of the index's set of damaged NARs.
    pub(crate) damaged: RwLock<HashSet<NarHash>>,
    /// For each cache, the paths that are hidden because their removal could not be written, with their NARs.
    pub(super) withheld: RwLock<BTreeMap<CacheName, BTreeMap<StorePathHash, NarHash>>>,
    /// Counts events that may hide paths (damage, expiry, a reopened index). Callers drop cached results when it grows.
    pub(super) losses: AtomicU64,
    /// Packs with needed data that had vanished when the store was opened.
    pub(super) lost_packs: u64,
    pub(super) seq: SequenceAllocator,
    pub(crate) timeline: ClockTimeline,
    pub(super) commits: CommitQueue,
    /// The callbacks that may veto an eviction.
    pub(crate) guard: OnceLock<EvictionGuard>,
    pub(super) touches: PendingAccessTimes,
    /// Held shared while paths are published or pinned, and exclusively while unused paths or NARs are removed, so that
    /// nothing is removed just as it comes into use.
    pub(crate) publishing: RwLock<()>,
    /// Admits one garbage collection or verification at a time.
    pub(crate) housekeeping: Mutex<()>,
    pub(crate) collect_progress: Mutex<CollectionProgress>,
    pub(crate) size: SizeCounters,
    pub(crate) dropped: DroppedPaths,
    pub(crate) emergency_space: EmergencySpaceFile,
    /// Keeps other processes out until the store is dropped.
    pub(super) _lock: File,
}

/// Paths served since access times were last written, and when.
pub(super) type PendingAccessTimes = Mutex<HashMap<(CacheName, StorePathHash), u64>>;

impl StoreInner {
    /// The current index. After a failed write it may have been closed; it is then reopened, which can fail.
    pub(crate) fn index(&self) -> Result<Arc<StoreIndex>> {
        self.index.current().map_or_else(|| self.reopen_index(), Ok)
    }

    /// Like [`index`](Self::index), for writers. The caller must not already have a handle to the index, because it may
    /// have to be closed and reopened.
    pub(crate) fn writable_index(&self) -> Result<Arc<StoreIndex>> {
        let index = self.index()?;
        // While the disk is full, keep the index open for reads.
        if index.is_writable() || self.check_fits_on_disk(0).is_err() {
            return Ok(index);
        }
        drop(index);
        self.reopen_index()
    }

    fn reopen_index(&self) -> Result<Arc<StoreIndex>> {
        let catch_up = |index: &StoreIndex| replay::catch_up(&self.packs, &self.damaged, index);
        let reopened = self.index.reopen(&self.emergency_space, catch_up);
        self.advance_generation();
        reopened
    }

    pub(crate) fn lease(&self) -> Lease {
        Lease::new(&self.leases)
    }

    pub(crate) fn lookup(&self, id: &ChunkId) -> Result<Option<ChunkLocation>> {
        Ok(self.lookup_many(std::slice::from_ref(id))?.pop().flatten())
    }

    /// The chunks' locations, in input order. If a file of the locator is damaged, its entries are rebuilt first.
    pub(crate) fn lookup_many(&self, ids: &[ChunkId]) -> Result<Vec<Option<ChunkLocation>>> {
        match self.locator.lookup_many(ids) {
            Err(error @ (LocatorError::Damaged { .. } | LocatorError::Read { .. })) => {
                tracing::warn!(%error, "locator run set aside; reading its packs again");
                replay::reindex_lost_packs(&self.packs, &self.locator)?;
                Ok(self.locator.lookup_many(ids)?)
            }
            outcome => Ok(outcome?),
        }
    }

    /// Locates a chunk and retains it under the lease. `None` if it must be stored (again).
    pub(crate) fn locate(&self, lease: &Lease, id: &ChunkId) -> Result<Option<ChunkLocation>> {
        Ok(self.lookup(id)?.filter(|at| self.retain(lease, id, at)))
    }

    /// Adds the chunk at `at` to the lease. Returns `false` if its pack is gone or about to be deleted.
    pub(crate) fn retain(&self, lease: &Lease, id: &ChunkId, at: &ChunkLocation) -> bool {
        lease.retain_chunk(id, at.pack, || self.packs.contains(at.pack))
    }

    /// Reads a chunk's frame and checksum. `None` if this copy is missing or damaged; later lookups then skip it.
    pub(crate) fn read_frame(
        &self,
        id: &ChunkId,
        at: &ChunkLocation,
    ) -> Result<Option<(Vec<u8>, u64)>> {
        let Some(pack) = self.packs.file(at.pack)? else {
            self.locator.hide_copy(id, at);
            return Ok(None);
        };
        match pack.read_record(&footer_entry(id, at))? {
            Some((header, frame)) => Ok(Some((frame, header.body_check))),
            None => self.quarantine(id, at).map(|()| None),
        }
    }

    /// Hides a damaged copy of a chunk from lookups, and records that in the index so that it outlasts a restart.
    pub(crate) fn quarantine(&self, id: &ChunkId, at: &ChunkLocation) -> Result<()> {
        tracing::error!(chunk = %id, pack = %at.pack, offset = at.offset, "damaged chunk quarantined");
        self.locator.hide_copy(id, at);
        self.index()?.add_bad_copy(id, at)?;
        self.flush_damage_marks();
        Ok(())
    }

    /// Persists damage marks, so that damaged data is not offered again after a crash, which would cut a download
    /// short. A failure is only logged, because such a download would detect the damage again.
    pub(crate) fn flush_damage_marks(&self) {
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
            self.advance_generation();
            self.index()?.set_damaged(nar, damaged)?;
            self.nars.forget(nar);
        }
        Ok(())
    }

    pub(crate) fn is_damaged(&self, nar: &NarHash) -> bool {
        self.damaged.read().contains(nar)
    }

    pub(super) fn advance_generation(&self) {
        self.losses.fetch_add(1, Ordering::Release);
    }
}

/// What the header of the chunk's record must say, in the form that `read_record` checks.
pub(crate) fn footer_entry(id: &ChunkId, at: &ChunkLocation) -> FooterEntry {
    FooterEntry {
        kind: RecordKind::Chunk,
        key: *id.as_bytes(),
        offset: at.offset,
        raw_len: at.raw_len,
        body_len: at.frame_len,
    }
}

/// Copies of a chunk tried before it counts as lost.
pub(crate) const COPIES_MAX: usize = 4;
