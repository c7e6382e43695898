//! The store's index, kept in the sled database and rebuilt from the packs after any loss.
//!
//! It has each manifest's location and the current rows: paths, blobs, pins and the file names of uploads.
//!
//! Only this module uses sled. Every row carries its sequence number (`seq`) and every removal leaves a numbered
//! tombstone, so applying rows is idempotent and order-independent. A crash loses only sled's latest writes, and a pack
//! is [marked](StoreIndex::mark_applied) after its rows are applied, so recovery can skip every marked pack.

mod families; // Lists the newest versions of each package.
mod halt; // Ends the waits for a write that has failed.
mod keys;
mod panics; // Turns sled's panics into errors.
mod path_filter; // Answers most lookups of absent paths from memory.
mod reserve; // Preallocates disk space for sled.
mod seal; // Detects changes to the closed files.
mod summary; // Keeps each cache's totals and referrers in memory.

use std::collections::{BTreeSet, HashSet};
use std::ops::Bound;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use sled::{Db, IVec, Tree};

use crate::cache_name::CacheName;
use crate::error::{Result, StoreError};
use crate::hash::{ChunkId, FileHash, NarHash};
use crate::locator::ChunkLocation;
use crate::lock::Mutex;
use crate::manifest::Manifest;
use crate::pack::FooterEntry;
use crate::pack_id::PackId;
use crate::record::{
    BlobRow, ImportedManifest, MetadataChange, MetadataRow, PathRow, Pin, UploadName,
};
use crate::store_path::{StorePath, StorePathHash};

pub use families::FAMILY_NAR_LEN_MIN;
use families::{DeltaBaseScanState, FamilyTable};
use halt::{flush_or_halt, halt};
use panics::catch_panic;
use path_filter::PathKeyFilter;
use reserve::IndexDiskReserve;
use seal::IndexSealGuard;
pub use summary::CacheTotals;
use summary::{CacheSummary, CacheSummaryTable, PathWithFileSize};

/// The index's row for a stored NAR: its sizes, and the location of its manifest.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NarRow {
    pub nar_size: u64,
    /// SHA-256 of its `.nar.zst`.
    pub file_hash: FileHash,
    /// Bytes of its `.nar.zst`.
    pub file_size: u64,
    pub chunks: u32,
    /// When it was imported, in seconds since 1970.
    pub imported_at: u64,
    /// Whether a path was published with it since.
    pub published: bool,
    /// The sequence number of the import. The fields after it locate the manifest's record.
    pub(crate) seq: u64,
    pub(crate) pack: PackId,
    pub(crate) offset: u32,
    pub(crate) body_len: u32,
}

impl NarRow {
    pub(crate) fn new(
        manifest: &Manifest,
        imported: &ImportedManifest<'_>,
        pack: PackId,
        entry: &FooterEntry,
    ) -> Self {
        Self {
            nar_size: manifest.nar_size(),
            file_hash: *manifest.file_hash(),
            file_size: manifest.file_size(),
            chunks: manifest.chunks().len() as u32,
            imported_at: imported.imported_at,
            published: false,
            seq: imported.seq,
            pack,
            offset: entry.offset,
            body_len: entry.body_len,
        }
    }
}

/// The sequence numbers in a pack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SeqRange {
    pub(crate) min: u64,
    pub(crate) max: u64,
}

impl SeqRange {
    /// The range of a pack without rows.
    pub(crate) const EMPTY: SeqRange = SeqRange {
        min: u64::MAX,
        max: 0,
    };

    pub(crate) fn with(self, seq: u64) -> Self {
        Self {
            min: self.min.min(seq),
            max: self.max.max(seq),
        }
    }
}

#[derive(Serialize, Deserialize)]
struct NumberedRow<T> {
    seq: u64,
    row: T,
}

pub(crate) struct StoreIndex {
    db: Db,
    paths: Tree,
    paths_by_nar: Tree,
    nars: Tree,
    blobs: Tree,
    pins: Tree,
    uploads: Tree,
    /// Keys of removed rows and the sequence numbers of their removal.
    removed: Tree,
    /// Finished packs whose rows are all applied.
    packs: Tree,
    /// When each path was last served.
    accessed: Tree,
    /// The NARs that cannot be served, and the damaged copies of chunks.
    damaged: Tree,
    bad_copies: Tree,
    /// Locked while a row of `nars` is read and replaced.
    replacing_nar: Mutex<()>,
    /// Whether the seal of a clean close was present and still matched the files.
    pub(crate) was_sealed: bool,
    reserve: IndexDiskReserve,
    /// Writes a checksum of the files when dropped. It must be declared after the database, which is then closed first.
    _seal: IndexSealGuard,
    summaries: CacheSummaryTable,
    /// The newest paths of each family, as candidate bases for deltas.
    families: Mutex<FamilyTable>,
    path_filter: PathKeyFilter,
}

impl Drop for StoreIndex {
    fn drop(&mut self) {
        // Summaries are saved when they are dropped, so they are discarded if the rows behind them may not be on disk.
        if !self.is_writable() || self.flush().is_err() {
            self.summaries.by_cache.lock().clear();
        }
    }
}

impl StoreIndex {
    /// Opens or creates the index in `dir`, with a disk reserve of `reserve` bytes for its writes.
    ///
    /// **Errors**: [`StoreError::IndexDamaged`], [`StoreError::IndexRow`] or [`StoreError::Index`];
    /// unless it [is in use](is_in_use), the caller may delete `dir` and rebuild.
    pub(crate) fn open(dir: &Path, reserve: u64) -> Result<Self> {
        let seal = IndexSealGuard::take(dir)?;
        catch_panic(|| {
            let index = Self::open_files(dir, reserve, seal)?;
            // Without a seal, as after a crash, every row is checked.
            if seal.is_none() {
                index.read_all()?;
            }
            index.rebuild_paths_by_nar()?;
            Ok(index)
        })
    }

    fn open_files(dir: &Path, reserve: u64, seal: Option<[u8; 8]>) -> Result<Self> {
        let db = open_when_free(dir)?;
        let tree = |name: &str| db.open_tree(name);
        Ok(Self {
            paths: tree("paths")?,
            paths_by_nar: tree("nar_of")?,
            nars: tree("nars")?,
            blobs: tree("blobs")?,
            pins: tree("pins")?,
            uploads: tree("uploads")?,
            removed: tree("removed")?,
            packs: tree("packs")?,
            accessed: tree("accessed")?,
            damaged: tree("damaged")?,
            bad_copies: tree("bad_copies")?,
            db,
            replacing_nar: Mutex::default(),
            was_sealed: seal.is_some(),
            reserve: IndexDiskReserve::open(dir.join("db"), reserve)?,
            _seal: IndexSealGuard::new(dir),
            summaries: CacheSummaryTable::open(dir, seal),
            families: Mutex::default(),
            path_filter: PathKeyFilter::default(),
        })
    }

    /// Reads every row, so damage is detected now rather than during a request.
    fn read_all(&self) -> Result<()> {
        for name in self.db.tree_names() {
            for row in &self.db.open_tree(name)? {
                row?;
            }
        }
        Ok(())
    }

    pub(crate) fn is_new(&self) -> bool {
        !self.db.was_recovered()
    }

    /// Whether the index is writable. After a failed write, false until it is reopened.
    pub(crate) fn is_writable(&self) -> bool {
        self.db.context.global_error().is_ok()
    }

    /// Builds `paths_by_nar` from `paths` if needed: an index may predate that tree.
    fn rebuild_paths_by_nar(&self) -> Result<()> {
        if self.paths_by_nar.contains_key(COMPLETE_MARKER)? {
            return Ok(());
        }
        for row in self.all_paths() {
            self.paths_by_nar.insert(keys::path_by_nar(&row?), &[])?;
        }
        self.paths_by_nar.insert(COMPLETE_MARKER, &[])?;
        Ok(())
    }

    /// Reserves space before `len` bytes of rows are written, or fails with `NoSpace`: sled must not meet a full disk.
    pub(crate) fn reserve_space(&self, len: u64) -> Result<()> {
        self.reserve.ensure(len * LOG_FACTOR)
    }

    /// Like [`reserve_space`](Self::reserve_space), for writes that remove or shrink rows.
    pub(crate) fn reserve_space_for_removal(&self, len: u64) -> Result<()> {
        self.reserve.ensure_for_removal(len * LOG_FACTOR)
    }

    /// Makes everything applied so far durable.
    pub(crate) fn flush(&self) -> Result<()> {
        Ok(flush_or_halt(&self.db, FLUSH_TIMEOUT)?)
    }

    /// Applies a row, unless a later one for its key was applied before.
    pub(crate) fn apply(&self, row: &MetadataRow) -> Result<()> {
        let outcome = self.write_row(row);
        // Rows can make a page large, and sled does not record that the write of such a page has failed.
        if let Err(StoreError::NoSpace { .. } | StoreError::Index(sled::Error::Io(_))) = &outcome {
            halt(&self.db);
        }
        outcome
    }

    fn write_row(&self, row: &MetadataRow) -> Result<()> {
        let seq = row.seq;
        match &row.change {
            MetadataChange::Path(path) => self.put_path(path, seq),
            MetadataChange::RemovePath(cache, hash) => self.remove_path(cache, hash, seq),
            MetadataChange::Blob(blob) => {
                let key = keys::named(&blob.cache, &blob.key);
                self.put(&self.blobs, BLOBS, &blob.cache, key, seq, blob)
            }
            MetadataChange::Pin(pin) => {
                let key = keys::pin(&pin.cache, &pin.name, &pin.path);
                self.put(&self.pins, PINS, &pin.cache, key, seq, pin)
            }
            MetadataChange::Unpin(cache, name, path) => {
                self.remove(&self.pins, PINS, keys::pin(cache, name, path), seq)
            }
            MetadataChange::UploadName(upload) => {
                let key = keys::named(&upload.cache, &upload.file);
                self.put(&self.uploads, UPLOADS, &upload.cache, key, seq, upload)
            }
            MetadataChange::RemoveBlob(cache, key) => {
                self.remove(&self.blobs, BLOBS, keys::named(cache, key), seq)
            }
            MetadataChange::PurgeCache(cache) => self.purge(cache, seq),
        }
    }

    /// Stores a path's row. The stale `paths_by_nar` entry is removed before `paths` changes. A crash can then only
    /// leave an entry missing, which replaying the row restores.
    fn put_path(&self, path: &PathRow, seq: u64) -> Result<()> {
        let hash = path.info.path.hash();
        let key = keys::path(&path.cache, hash);
        if !self.is_newest(&self.paths, PATHS, &path.cache, &key, seq)? {
            return Ok(());
        }
        let old = self.path(&path.cache, hash)?;
        if let Some(old) = &old
            && old.info.nar_hash != path.info.nar_hash
        {
            self.paths_by_nar.remove(keys::path_by_nar(old))?;
        }
        self.replace_path(&path.cache, hash, old.as_ref(), Some(path), || {
            let row = encode(&NumberedRow { seq, row: path });
            self.path_filter
                .add(&key, || Ok(self.paths.insert(&key, row).map(drop)?))
        })?;
        self.paths_by_nar.insert(keys::path_by_nar(path), &[])?;
        self.families.lock().add(path);
        self.mark_published(&path.info.nar_hash)
    }

    /// Removes a path's row and access time, and leaves a tombstone. A row that is newer than `seq` stays.
    fn remove_path(&self, cache: &CacheName, hash: &StorePathHash, seq: u64) -> Result<()> {
        let key = keys::path(cache, hash);
        let mut gone = None;
        if let Some(row) = self.path(cache, hash)? {
            self.mark_published(&row.info.nar_hash)?;
            if seq_at(&self.paths, &key)? <= Some(seq) {
                self.paths_by_nar.remove(keys::path_by_nar(&row))?;
                self.families.lock().remove(&row);
                gone = Some(row);
            }
        }
        self.replace_path(cache, hash, gone.as_ref(), None, || {
            self.remove(&self.paths, PATHS, key.clone(), seq)
        })?;
        self.accessed.remove(key)?;
        Ok(())
    }

    /// Runs `change` on a path's row, and updates the cache's summary to match.
    fn replace_path(
        &self,
        cache: &CacheName,
        hash: &StorePathHash,
        old: Option<&PathRow>,
        new: Option<&PathRow>,
        change: impl FnOnce() -> Result<()>,
    ) -> Result<()> {
        let mut summaries = self.summaries.by_cache.lock();
        if !summaries.contains_key(cache) && new.is_some() {
            // The summary of an empty cache is complete at once. Otherwise `with_summary` counts the paths on demand.
            let is_complete = self.paths(cache, None).next().is_none();
            summaries.entry(cache.clone()).or_default().is_complete = is_complete;
        }
        let old = old.map(|row| self.with_file_size(row)).transpose()?;
        let new = new.map(|row| self.with_file_size(row)).transpose()?;
        change()?;
        // A path that the count has not reached is left to it. A summary bloated by removed paths is counted afresh.
        if let Some(summary) = summaries.get_mut(cache)
            && summary.covers(hash)
        {
            summary.replace(old, new);
            if summary.is_bloated() {
                *summary = CacheSummary::default();
            }
        }
        Ok(())
    }

    fn with_file_size<'a>(&self, row: &'a PathRow) -> Result<PathWithFileSize<'a>> {
        let nar = self.nar(&row.info.nar_hash)?;
        Ok((&row.info, nar.map(|nar| nar.file_size)))
    }

    /// Reads a cache's summary. An incomplete one is counted first, a page at a time so that writers can go on.
    fn with_summary<T>(
        &self,
        cache: &CacheName,
        read: impl FnOnce(&CacheSummary) -> T,
    ) -> Result<T> {
        loop {
            let mut summaries = self.summaries.by_cache.lock();
            let summary = summaries.entry(cache.clone()).or_default();
            if summary.is_complete {
                return Ok(read(summary));
            }
            let mut len = 0;
            let after = summary.counted;
            for row in self.paths(cache, after.as_ref()).take(COUNT_BATCH_LEN) {
                let row = row?;
                summary.replace(None, Some(self.with_file_size(&row)?));
                summary.counted = Some(*row.info.path.hash());
                len += 1;
            }
            summary.is_complete = len < COUNT_BATCH_LEN;
            drop(summaries);
            thread::yield_now();
        }
    }

    pub(crate) fn may_have_path(&self, cache: &CacheName, hash: &StorePathHash) -> bool {
        self.path_filter.may_contain(&keys::path(cache, hash))
    }

    pub(crate) fn extend_path_filter(&self) -> Result<()> {
        self.path_filter.scan_page(&self.paths)
    }

    /// The number and size of a cache's paths, including those with damaged NARs.
    pub(crate) fn totals(&self, cache: &CacheName) -> Result<CacheTotals> {
        self.with_summary(cache, |summary| summary.totals)
    }

    /// The paths of a cache that may refer to one of `paths`. The caller must check each.
    pub(crate) fn referrer_candidates(
        &self,
        cache: &CacheName,
        paths: &BTreeSet<StorePathHash>,
    ) -> Result<BTreeSet<StorePathHash>> {
        self.with_summary(cache, |summary| {
            summary.referrers.candidates(paths).copied().collect()
        })
    }

    /// Removes from `paths` those that a path of the cache outside of `ignored` refers to.
    pub(crate) fn retain_unreferenced(
        &self,
        cache: &CacheName,
        paths: &mut BTreeSet<StorePathHash>,
        ignored: &BTreeSet<StorePathHash>,
    ) -> Result<()> {
        let look_up = |hash: &StorePathHash| {
            let row = self.path(cache, hash)?;
            if ignored.contains(hash) {
                return Ok(None);
            }
            Ok(row.map(|row| row.info))
        };
        self.with_summary(cache, |summary| {
            summary.referrers.retain_unreferenced(paths, look_up)
        })?
    }

    /// The newest paths of a cache that are versions of the same package as `path`, among those scanned so far.
    pub(crate) fn family(&self, cache: &CacheName, path: &StorePath) -> Result<Vec<StorePathHash>> {
        let mut families = self.families.lock();
        if matches!(families.scan, DeltaBaseScanState::NotBegun) {
            families.scan = DeltaBaseScanState::From(Vec::new());
        }
        self.scan_page(&mut families)?;
        Ok(families.members_of(cache, path))
    }

    /// Scans more paths for [`family`](Self::family), if that was ever called. Returns whether any are left.
    pub(crate) fn scan_families(&self) -> Result<bool> {
        self.scan_page(&mut self.families.lock())
    }

    fn scan_page(&self, families: &mut FamilyTable) -> Result<bool> {
        let DeltaBaseScanState::From(from) = families.scan.clone() else {
            return Ok(false);
        };
        for (number, row) in self.paths.range(from..).enumerate() {
            let (key, row) = row?;
            if number == SCAN_BATCH_LEN {
                families.scan = DeltaBaseScanState::From(key.to_vec());
                return Ok(true);
            }
            families.add(&decode_row(&row, "path")?);
        }
        families.scan = DeltaBaseScanState::Done;
        Ok(false)
    }

    /// The caches that have paths. It reads one row of each cache, and then skips to the next cache's keys.
    pub(crate) fn caches(&self) -> Result<Vec<CacheName>> {
        let mut caches = Vec::new();
        let mut from = Vec::new();
        while let Some((_, row)) = self.paths.range(from..).next().transpose()? {
            let PathRow { cache, .. } = decode_row(&row, "path")?;
            from = keys::after_cache(&cache);
            caches.push(cache);
        }
        Ok(caches)
    }

    /// Whether the packs must keep the row, because an index that is rebuilt without it would differ. A removal is
    /// needed only if an older row may remain: `oldest_elsewhere` is the lowest sequence number in any other pack.
    pub(crate) fn is_current(&self, row: &MetadataRow, oldest_elsewhere: u64) -> Result<bool> {
        if let Some((kind, key)) = removal_key(&row.change) {
            let seq = self.removal_seq(kind, &key)?;
            return Ok(seq == Some(row.seq) && oldest_elsewhere < row.seq);
        }
        let live = |tree, key: Vec<u8>| seq_at(tree, &key).map(|seq| seq == Some(row.seq));
        match &row.change {
            MetadataChange::Path(path) => {
                live(&self.paths, keys::path(&path.cache, path.info.path.hash()))
            }
            MetadataChange::Blob(blob) => live(&self.blobs, keys::named(&blob.cache, &blob.key)),
            MetadataChange::Pin(pin) => {
                live(&self.pins, keys::pin(&pin.cache, &pin.name, &pin.path))
            }
            MetadataChange::UploadName(upload) => {
                // An upload's name is useless once its NAR is dropped.
                let nar_here = self.nars.contains_key(upload.nar_hash.as_bytes())?;
                Ok(nar_here && live(&self.uploads, keys::named(&upload.cache, &upload.file))?)
            }
            MetadataChange::RemovePath(..)
            | MetadataChange::Unpin(..)
            | MetadataChange::PurgeCache(..)
            | MetadataChange::RemoveBlob(..) => Ok(false),
        }
    }

    /// Drops the index state of a row that leaves the packs because it is no longer
    /// [current](Self::is_current): an obsolete tombstone, or the upload name of a dropped NAR.
    pub(crate) fn forget(&self, row: &MetadataRow) -> Result<()> {
        if let Some((kind, key)) = removal_key(&row.change)
            && self.removal_seq(kind, &key)? == Some(row.seq)
        {
            self.removed.remove(keys::removal(kind, &key))?;
        }
        if let MetadataChange::UploadName(upload) = &row.change {
            let key = keys::named(&upload.cache, &upload.file);
            if seq_at(&self.uploads, &key)? == Some(row.seq) {
                self.uploads.remove(key)?;
            }
        }
        Ok(())
    }

    /// Stores a blob, pin or upload name, unless its key has a newer write or removal.
    fn put<T: Serialize>(
        &self,
        tree: &Tree,
        kind: u8,
        cache: &CacheName,
        key: Vec<u8>,
        seq: u64,
        row: &T,
    ) -> Result<()> {
        if self.is_newest(tree, kind, cache, &key, seq)? {
            tree.insert(key, encode(&NumberedRow { seq, row }))?;
        }
        Ok(())
    }

    /// Whether the key has no write, removal or purge of its cache newer than `seq`. `kind` tags its tombstones.
    fn is_newest(
        &self,
        tree: &Tree,
        kind: u8,
        cache: &CacheName,
        key: &[u8],
        seq: u64,
    ) -> Result<bool> {
        let newest = seq_at(tree, key)?
            .max(self.removal_seq(kind, key)?)
            .max(self.removal_seq(CACHES, &keys::cache(cache))?);
        Ok(newest.is_none_or(|newest| newest <= seq))
    }

    /// Removes a key and leaves a tombstone, which keeps an older row that is replayed later from coming back.
    fn remove(&self, tree: &Tree, kind: u8, key: Vec<u8>, seq: u64) -> Result<()> {
        if seq_at(tree, &key)? > Some(seq) {
            return Ok(());
        }
        if self.removal_seq(kind, &key)? < Some(seq) {
            self.removed
                .insert(keys::removal(kind, &key), &seq.to_be_bytes())?;
        }
        tree.remove(key)?;
        Ok(())
    }

    /// Removes all rows of a cache that are older than `seq`. One tombstone stands for them all.
    fn purge(&self, cache: &CacheName, seq: u64) -> Result<()> {
        let key = keys::cache(cache);
        if self.removal_seq(CACHES, &key)? >= Some(seq) {
            return Ok(());
        }
        for row in self.paths(cache, None) {
            let row = row?;
            self.mark_published(&row.info.nar_hash)?;
            if seq_at(&self.paths, &keys::path(cache, row.info.path.hash()))? < Some(seq) {
                self.paths_by_nar.remove(keys::path_by_nar(&row))?;
            }
        }
        for tree in [&self.paths, &self.blobs, &self.pins, &self.uploads] {
            for row in tree.scan_prefix(&key) {
                let (key, value) = row?;
                if seq_of(&value) < Some(seq) {
                    tree.remove(key)?;
                }
            }
        }
        // The summary is counted again on demand.
        self.summaries.by_cache.lock().remove(cache);
        for key in self.accessed.scan_prefix(&key).keys() {
            self.accessed.remove(key?)?;
        }
        // Written last, so replaying the row after a crash finishes the purge.
        self.removed
            .insert(keys::removal(CACHES, &key), &seq.to_be_bytes())?;
        Ok(())
    }

    fn removal_seq(&self, kind: u8, key: &[u8]) -> Result<Option<u64>> {
        number_at(&self.removed, &keys::removal(kind, key))
    }

    pub(crate) fn path(&self, cache: &CacheName, hash: &StorePathHash) -> Result<Option<PathRow>> {
        let row = self.paths.get(keys::path(cache, hash))?;
        row.map(|row| decode_row(&row, "path")).transpose()
    }

    /// The paths of a cache, by hash, after `after`.
    pub(crate) fn paths(
        &self,
        cache: &CacheName,
        after: Option<&StorePathHash>,
    ) -> impl Iterator<Item = Result<PathRow>> {
        let prefix = keys::cache(cache);
        let from = match after {
            Some(hash) => Bound::Excluded(keys::path(cache, hash)),
            None => Bound::Included(prefix.clone()),
        };
        self.paths
            .range((from, Bound::Unbounded))
            .take_while(move |row| row.iter().all(|(key, _)| key.starts_with(&prefix)))
            .map(|row| decode_row(&row?.1, "path"))
    }

    pub(crate) fn has_path_with_nar(&self, cache: &CacheName, nar: &NarHash) -> Result<bool> {
        let first = self.paths_by_nar.scan_prefix(keys::nar(cache, nar)).next();
        Ok(first.transpose()?.is_some())
    }

    pub(crate) fn is_nar_referenced(&self, caches: &[CacheName], nar: &NarHash) -> Result<bool> {
        for cache in caches {
            if self.has_path_with_nar(cache, nar)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    pub(crate) fn paths_with_nar(
        &self,
        cache: &CacheName,
        nar: &NarHash,
    ) -> impl Iterator<Item = Result<StorePathHash>> {
        let keys = self.paths_by_nar.scan_prefix(keys::nar(cache, nar)).keys();
        keys.map(|key| {
            let bytes = key?.last_chunk().copied();
            let hash = bytes.map(StorePathHash::from_bytes);
            hash.ok_or(StoreError::IndexRow("path by NAR"))
        })
    }

    pub(crate) fn all_paths(&self) -> impl Iterator<Item = Result<PathRow>> {
        self.paths.iter().map(|row| decode_row(&row?.1, "path"))
    }

    /// Like [`all_paths`](Self::all_paths), with the sequence numbers of their rows.
    pub(crate) fn numbered_paths(&self) -> impl Iterator<Item = Result<(PathRow, u64)>> {
        self.paths.iter().map(|row| {
            let NumberedRow { seq, row } = decode(&row?.1, "path")?;
            Ok((row, seq))
        })
    }

    pub(crate) fn blob(&self, cache: &CacheName, name: &str) -> Result<Option<BlobRow>> {
        let row = self.blobs.get(keys::named(cache, name))?;
        row.map(|row| decode_row(&row, "blob")).transpose()
    }

    pub(crate) fn blobs(&self, cache: &CacheName) -> Result<Vec<BlobRow>> {
        let rows = self.blobs.scan_prefix(keys::cache(cache));
        rows.map(|row| decode_row(&row?.1, "blob")).collect()
    }

    /// The keys of the blobs that begin with `prefix`, without it.
    pub(crate) fn blob_keys(&self, cache: &CacheName, prefix: &str) -> Result<Vec<String>> {
        let prefix = keys::named(cache, prefix);
        let keys = self.blobs.scan_prefix(&prefix).keys();
        keys.map(|key| Ok(String::from_utf8_lossy(&key?[prefix.len()..]).into_owned()))
            .collect()
    }

    pub(crate) fn all_blobs(&self) -> impl Iterator<Item = Result<BlobRow>> {
        self.blobs.iter().map(|row| decode_row(&row?.1, "blob"))
    }

    /// Whether the index has a row whose number is not in `known`, the rows that are intact in the packs.
    pub(crate) fn has_row_outside(&self, known: &HashSet<u64>) -> Result<bool> {
        for tree in [&self.paths, &self.blobs, &self.pins, &self.uploads] {
            for value in tree.iter().values() {
                if seq_of(&value?).is_none_or(|seq| !known.contains(&seq)) {
                    return Ok(true);
                }
            }
        }
        Ok(false)
    }

    /// The rows whose numbers are not in `known`. Their records are damaged, so the caller writes them again.
    pub(crate) fn rows_outside(&self, known: &HashSet<u64>) -> Result<Vec<MetadataChange>> {
        use MetadataChange::{Blob, Path, Pin, UploadName};
        type RowDecoder = fn(&[u8]) -> Result<MetadataChange>;
        let trees: [(&Tree, RowDecoder); 4] = [
            (&self.paths, |row| decode_row(row, "path").map(Path)),
            (&self.blobs, |row| decode_row(row, "blob").map(Blob)),
            (&self.pins, |row| decode_row(row, "pin").map(Pin)),
            (&self.uploads, |row| {
                decode_row(row, "upload").map(UploadName)
            }),
        ];
        let mut changes = Vec::new();
        for (tree, decode) in trees {
            for row in tree.iter().values() {
                let row = row?;
                if seq_of(&row).is_none_or(|seq| !known.contains(&seq)) {
                    changes.push(decode(&row)?);
                }
            }
        }
        Ok(changes)
    }

    /// The pins of a cache, by name, the newest generation first.
    pub(crate) fn pins(&self, cache: &CacheName) -> Result<Vec<Pin>> {
        self.pins_with_prefix(keys::cache(cache))
    }

    /// The generations of one pin, the newest first. A zero byte ends the name in each key.
    pub(crate) fn pins_named(&self, cache: &CacheName, name: &str) -> Result<Vec<Pin>> {
        self.pins_with_prefix([keys::named(cache, name), vec![0]].concat())
    }

    fn pins_with_prefix(&self, prefix: Vec<u8>) -> Result<Vec<Pin>> {
        let rows = self.pins.scan_prefix(prefix);
        let numbered = rows.map(|row| decode(&row?.1, "pin"));
        let mut pins: Vec<NumberedRow<Pin>> = numbered.collect::<Result<_>>()?;
        // Pins from other members arrive in any order, so the creation time decides before the sequence number.
        pins.sort_by(|a, b| {
            let newest_first = (b.row.created_at, b.seq).cmp(&(a.row.created_at, a.seq));
            a.row.name.cmp(&b.row.name).then(newest_first)
        });
        Ok(pins.into_iter().map(|numbered| numbered.row).collect())
    }

    pub(crate) fn upload(&self, cache: &CacheName, file: &str) -> Result<Option<UploadName>> {
        let row = self.uploads.get(keys::named(cache, file))?;
        row.map(|row| decode_row(&row, "upload")).transpose()
    }

    /// The sequence number of the row that [`upload`](Self::upload) finds.
    pub(crate) fn upload_seq(&self, cache: &CacheName, file: &str) -> Result<Option<u64>> {
        seq_at(&self.uploads, &keys::named(cache, file))
    }

    /// Records a manifest, unless a later import of the NAR is already recorded.
    pub(crate) fn put_nar(&self, hash: &NarHash, mut row: NarRow) -> Result<()> {
        let _exclusive = self.replacing_nar.lock();
        let mut is_resized = false;
        if let Some(known) = self.nar(hash)? {
            if known.seq > row.seq {
                return Ok(());
            }
            // The same `seq` means that the manifest was only moved or replayed. A new import starts unpublished.
            row.published = known.seq == row.seq && known.published;
            is_resized = known.file_size != row.file_size;
        }
        self.nars.insert(hash.as_bytes(), encode(&row))?;
        // Summaries that counted another size for this NAR, or none, are wrong now and must be counted again.
        let mut summaries = self.summaries.by_cache.lock();
        summaries.retain(|_, summary| !is_resized && !summary.absent.contains(hash));
        Ok(())
    }

    pub(crate) fn nar(&self, hash: &NarHash) -> Result<Option<NarRow>> {
        let row = self.nars.get(hash.as_bytes())?;
        row.map(|row| decode(&row, "nar")).transpose()
    }

    pub(crate) fn nars(&self) -> impl Iterator<Item = Result<(NarHash, NarRow)>> {
        self.nars.iter().map(|row| {
            let (key, value) = row?;
            let key = decode_key(&key, "nar")?;
            Ok((NarHash::from_bytes(key), decode(&value, "nar")?))
        })
    }

    /// Forgets a NAR's location until its manifest is recorded again.
    pub(crate) fn forget_nar(&self, hash: &NarHash) -> Result<()> {
        let _exclusive = self.replacing_nar.lock();
        self.nars.remove(hash.as_bytes())?;
        self.summaries.by_cache.lock().clear();
        Ok(())
    }

    /// Drops a NAR for good, with its damage mark. No path may refer to it, so no summary changes.
    pub(crate) fn remove_nar(&self, hash: &NarHash) -> Result<()> {
        let _exclusive = self.replacing_nar.lock();
        self.nars.remove(hash.as_bytes())?;
        self.damaged.remove(hash.as_bytes())?;
        Ok(())
    }

    /// Notes that a path has had this NAR. Once unreferenced, it is then dropped without the grace period of uploads.
    /// Removing a path calls this too, because importing the NAR again may have cleared the mark.
    fn mark_published(&self, hash: &NarHash) -> Result<()> {
        let _exclusive = self.replacing_nar.lock();
        if let Some(mut row) = self.nar(hash)?.filter(|row| !row.published) {
            row.published = true;
            self.nars.insert(hash.as_bytes(), encode(&row))?;
        }
        Ok(())
    }

    /// Marks a sealed pack as *applied*: the index has all its rows, whose sequence numbers are in this range.
    pub(crate) fn mark_applied(&self, pack: PackId, range: SeqRange) -> Result<()> {
        self.packs.insert(pack.as_bytes(), encode(&range))?;
        Ok(())
    }

    pub(crate) fn applied(&self) -> Result<Vec<(PackId, SeqRange)>> {
        let row = |row: sled::Result<(IVec, IVec)>| {
            let (key, value) = row?;
            let key = decode_key(&key, "pack")?;
            Ok((PackId::from_bytes(key), decode(&value, "pack")?))
        };
        self.packs.iter().map(row).collect()
    }

    pub(crate) fn remove_pack(&self, pack: PackId) -> Result<()> {
        self.packs.remove(pack.as_bytes())?;
        for row in self.bad_copies.scan_prefix(pack.as_bytes()) {
            self.bad_copies.remove(row?.0)?;
        }
        Ok(())
    }

    pub(crate) fn set_damaged(&self, hash: &NarHash, damaged: bool) -> Result<()> {
        if damaged {
            self.damaged.insert(hash.as_bytes(), &[])?
        } else {
            self.damaged.remove(hash.as_bytes())?
        };
        Ok(())
    }

    pub(crate) fn damaged(&self) -> Result<Vec<NarHash>> {
        let keys = self.damaged.iter().keys();
        keys.map(|key| decode_key(&key?, "damaged").map(NarHash::from_bytes))
            .collect()
    }

    /// Quarantines one copy of a chunk: records it as damaged, so that it stays hidden after a restart.
    pub(crate) fn add_bad_copy(&self, id: &ChunkId, at: &ChunkLocation) -> Result<()> {
        let value = encode(&(*id, at.raw_len, at.frame_len));
        self.bad_copies
            .insert(keys::chunk_copy(at.pack, at.offset), value)?;
        Ok(())
    }

    pub(crate) fn bad_copies(&self) -> Result<Vec<(ChunkId, ChunkLocation)>> {
        let row = |row: sled::Result<(IVec, IVec)>| {
            let (key, value) = row?;
            let (pack, offset) =
                keys::parse_chunk_copy(&key).ok_or(StoreError::IndexRow("copy"))?;
            let (id, raw_len, frame_len) = decode(&value, "copy")?;
            let at = ChunkLocation {
                pack,
                offset,
                raw_len,
                frame_len,
            };
            Ok((id, at))
        };
        self.bad_copies.iter().map(row).collect()
    }

    /// Records when the index was rebuilt, in seconds since 1970. A rebuild loses access times, as no pack has them.
    pub(crate) fn set_rebuilt_at(&self, at: u64) -> Result<()> {
        self.accessed.insert(REBUILT_AT_KEY, &at.to_be_bytes())?;
        Ok(())
    }

    /// When access times were lost; 0 if they never were.
    pub(crate) fn rebuilt_at(&self) -> Result<u64> {
        Ok(number_at(&self.accessed, &REBUILT_AT_KEY)?.unwrap_or(0))
    }

    /// Records when a path was last served, in seconds since 1970.
    pub(crate) fn set_accessed(
        &self,
        cache: &CacheName,
        hash: &StorePathHash,
        at: u64,
    ) -> Result<()> {
        self.accessed
            .insert(keys::path(cache, hash), &at.to_be_bytes())?;
        Ok(())
    }

    pub(crate) fn accessed(&self, cache: &CacheName, hash: &StorePathHash) -> Result<Option<u64>> {
        number_at(&self.accessed, &keys::path(cache, hash))
    }
}

/// The kind and key that a change removes, if any.
fn removal_key(change: &MetadataChange) -> Option<(u8, Vec<u8>)> {
    match change {
        MetadataChange::RemovePath(cache, hash) => Some((PATHS, keys::path(cache, hash))),
        MetadataChange::Unpin(cache, name, path) => Some((PINS, keys::pin(cache, name, path))),
        MetadataChange::RemoveBlob(cache, key) => Some((BLOBS, keys::named(cache, key))),
        MetadataChange::PurgeCache(cache) => Some((CACHES, keys::cache(cache))),
        MetadataChange::Path(_)
        | MetadataChange::Blob(_)
        | MetadataChange::Pin(_)
        | MetadataChange::UploadName(_) => None,
    }
}

fn encode<T: Serialize>(row: &T) -> Vec<u8> {
    postcard::to_vec(row).expect("a row is made of plain data, which always encodes")
}

/// Decodes a value. `kind` names it in the error.
fn decode<T: DeserializeOwned>(bytes: &[u8], kind: &'static str) -> Result<T> {
    postcard::from_bytes(bytes).map_err(|_| StoreError::IndexRow(kind))
}

fn decode_row<T: DeserializeOwned>(bytes: &[u8], kind: &'static str) -> Result<T> {
    decode(bytes, kind).map(|numbered: NumberedRow<T>| numbered.row)
}

fn decode_key<const N: usize>(key: &[u8], kind: &'static str) -> Result<[u8; N]> {
    key.try_into().map_err(|_| StoreError::IndexRow(kind))
}

/// A numbered row's sequence number, which is its first field.
fn seq_of(row: &[u8]) -> Option<u64> {
    postcard::from_bytes(row).ok()
}

fn seq_at(tree: &Tree, key: &[u8]) -> Result<Option<u64>> {
    Ok(tree.get(key)?.and_then(|row| seq_of(&row)))
}

fn number_at(tree: &Tree, key: &[u8]) -> Result<Option<u64>> {
    let bytes = tree.get(key)?.and_then(|value| value[..].try_into().ok());
    Ok(bytes.map(u64::from_be_bytes))
}

/// Opens the database, retrying while it is locked: after a close, a sled thread or a forked child may still hold it.
fn open_when_free(dir: &Path) -> sled::Result<Db> {
    let config = sled::Config::new()
        .path(dir)
        .cache_capacity(CACHE_BYTES)
        .flush_every_ms(Some(FLUSH_EVERY_MS));
    let until = Instant::now() + IN_USE_TIMEOUT;
    loop {
        match config.open() {
            Err(error) if is_in_use(&error) && Instant::now() < until => {
                thread::sleep(IN_USE_PAUSE);
            }
            opened => return opened,
        }
    }
}

/// Whether opening failed because the index is already open. sled reports this only in the message text.
pub(crate) fn is_in_use(error: &sled::Error) -> bool {
    matches!(error, sled::Error::Io(error) if error.to_string().starts_with("could not acquire lock"))
}

const IN_USE_TIMEOUT: Duration = Duration::from_secs(5);
const IN_USE_PAUSE: Duration = Duration::from_millis(10);
/// sled's page cache size, excluding per-key overhead.
const CACHE_BYTES: u64 = 32 << 20;
/// Rows that were not flushed are replayed from their pack, so this only bounds that work.
const FLUSH_EVERY_MS: u64 = 5000;
/// A flush writes a few megabytes at most, so one that takes this long is stuck. A wrong guess only reopens the index.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(20);
/// Paths counted per lock acquisition.
const COUNT_BATCH_LEN: usize = 256;
/// Paths that are read in one step for the table of families. A search waits for one step at most.
const SCAN_BATCH_LEN: usize = 8192;
/// Bytes that sled writes per byte of rows, allowing for several trees and rewritten pages.
const LOG_FACTOR: u64 = 4;

/// Marker key: `paths_by_nar` covers every path. Cannot collide with a cache's keys.
const COMPLETE_MARKER: [u8; 1] = [0];
/// Key in `accessed` for the time since which access times are complete. Cannot collide with a path's key.
const REBUILT_AT_KEY: [u8; 1] = [0];

// These tags begin a key in `removed`, and tell which kind of thing was removed.
const PATHS: u8 = b'p';
const BLOBS: u8 = b'b';
const PINS: u8 = b'i';
const UPLOADS: u8 = b'u';
const CACHES: u8 = b'c';

#[cfg(test)]
mod tests;
