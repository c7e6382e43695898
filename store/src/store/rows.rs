//! The store's metadata API. Every write here may be retried after an error.
//!
//! Eviction and expiry hold the `publishing` lock, so nothing is published or pinned meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;

use crate::cache_name::CacheName;
use crate::dropped::DropCause;
use crate::error::{ImportError, Result, StoreError};
use crate::hash::NarHash;
use crate::index::{CacheTotals, NarRow, StoreIndex};
use crate::liveness::{ExpiryProtectionScope, PathUseGraph, UnusedPaths};
use crate::record::{BlobRow, MetadataChange, PathRow, Pin, UploadName};
use crate::store::Store;
use crate::store::append::CapEnforcement;
use crate::store::inner::StoreInner;
use crate::store::timeline::now;
use crate::store_path::{StorePath, StorePathHash};

/// Maximum access times buffered between flushes. Further accesses are ignored.
const PENDING_ACCESSES_MAX: usize = 100_000;
/// Paths renamed per commit.
const RENAME_BATCH_LEN: usize = 512;
/// Paths removed per commit.
const EXPIRE_BATCH_LEN: usize = 1024;

impl Store {
    /// Publishes paths: all are durable and visible when this returns. The lease on their NARs must live until then.
    ///
    /// **Errors**: [`StoreError::NarAbsent`] if a row's NAR is not here, or has another size; then
    /// no row is published. Otherwise any [`StoreError`], and a retry is safe.
    pub fn publish(&self, rows: Vec<PathRow>) -> Result<()> {
        self.publish_with_references(rows, |_| true)
    }

    /// Like [`Store::publish`], for paths uploaded one at a time after their references. Fails if a reference was
    /// recently evicted, is still missing, and `is_available_elsewhere` returns false for it.
    ///
    /// References that were never stored are ignored, as they may be missing on purpose.
    ///
    /// **Errors**: [`StoreError::ReferenceEvicted`], and then no row is published; else as [`Store::publish`].
    pub fn publish_with_references(
        &self,
        rows: Vec<PathRow>,
        is_available_elsewhere: impl Fn(&StorePathHash) -> bool,
    ) -> Result<()> {
        // Block eviction between the check and the commit.
        let _shared = self.inner.publishing.read();
        for row in &rows {
            self.inner.check_references(row, &is_available_elsewhere)?;
        }
        // The rows carry timestamps, so expiry must remember the clock's current setting in case the clock jumps later.
        self.inner.timeline.mark_used();
        for row in &rows {
            let nar = self.nar(&row.info.nar_hash)?;
            if nar.is_none_or(|nar| nar.nar_size != row.info.nar_size) {
                return Err(StoreError::NarAbsent(row.info.nar_hash));
            }
        }
        // Build logs that are already stored are attached to the new paths in the same commit.
        let mut changes = self.ties_to_logs(&rows)?;
        changes.extend(rows.iter().cloned().map(MetadataChange::Path));
        self.inner.commit(changes)?;
        for row in &rows {
            self.inner.dropped.forget(&row.cache, row.info.path.hash());
            self.stop_withholding(&row.cache, row.info.path.hash());
        }
        Ok(())
    }

    /// The path of a cache with this hash; `None` also while it is withheld, or its NAR cannot be served.
    pub fn path(&self, cache: &CacheName, hash: &StorePathHash) -> Result<Option<PathRow>> {
        let row = self.listed_path(cache, hash)?;
        if self.is_withheld(cache, hash) {
            return Ok(None);
        }
        Ok(row.filter(|row| !self.inner.is_damaged(&row.info.nar_hash)))
    }

    /// Returns false only if the cache lacks the path. It never blocks, and knows of most absent paths once
    /// [`Store::note_miss`] was called a few times for every thousand stored ones.
    pub fn may_have_path(&self, cache: &CacheName, hash: &StorePathHash) -> bool {
        let index = self.inner.index.try_current();
        index.is_none_or(|index| index.may_have_path(cache, hash))
    }

    /// Lets [`Store::may_have_path`] learn more of the stored paths, after it has failed to spare a lookup.
    pub fn note_miss(&self) -> Result<()> {
        self.inner.index()?.extend_path_filter()
    }

    /// Like [`Store::path`], but also finds a path that is withheld or damaged.
    pub fn listed_path(&self, cache: &CacheName, hash: &StorePathHash) -> Result<Option<PathRow>> {
        self.inner.index()?.path(cache, hash)
    }

    /// Up to `limit` paths of a cache, by hash, after `after`.
    pub fn paths(
        &self,
        cache: &CacheName,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Result<Vec<PathRow>> {
        let index = self.inner.index()?;
        index.paths(cache, after.as_ref()).take(limit).collect()
    }

    /// A few paths of a cache that are [versions of the same package](StorePath::family) as `path`, from new to old.
    ///
    /// Takes constant time, so in a large store the first calls may miss paths that [`Store::maintain`] has not read.
    pub fn family(&self, cache: &CacheName, path: &StorePath) -> Result<Vec<PathRow>> {
        let mut rows = Vec::new();
        for hash in self.inner.index()?.family(cache, path)? {
            rows.extend(self.path(cache, &hash)?);
        }
        Ok(rows)
    }

    /// The size of a cache. Damaged NARs count only towards `nar_bytes`.
    ///
    /// The first call after a crash scans the cache; later calls are cheap.
    pub fn totals(&self, cache: &CacheName) -> Result<CacheTotals> {
        let index = self.inner.index()?;
        let mut totals = index.totals(cache)?;
        for nar in index.damaged()? {
            let file_size = index.nar(&nar)?.map_or(0, |row| row.file_size);
            let paths = index.paths_with_nar(cache, &nar).count() as u64;
            totals.file_bytes = totals.file_bytes.saturating_sub(paths * file_size);
        }
        Ok(totals)
    }

    /// The `nar_bytes` of [`Store::totals`].
    pub fn nar_bytes(&self, cache: &CacheName) -> Result<u64> {
        Ok(self.inner.index()?.totals(cache)?.nar_bytes)
    }

    /// The paths of a cache that may refer to one of `paths`. The result may include paths that are gone or do not.
    pub fn referrer_candidates(
        &self,
        cache: &CacheName,
        paths: &BTreeSet<StorePathHash>,
    ) -> Result<BTreeSet<StorePathHash>> {
        self.inner.index()?.referrer_candidates(cache, paths)
    }

    /// Removes from `paths` those that a path of the cache outside of `ignored` refers to.
    pub fn retain_unreferenced(
        &self,
        cache: &CacheName,
        paths: &mut BTreeSet<StorePathHash>,
        ignored: &BTreeSet<StorePathHash>,
    ) -> Result<()> {
        let index = self.inner.index()?;
        index.retain_unreferenced(cache, paths, ignored)
    }

    /// A path's contribution to [`Store::nar_bytes`]; 0 if the path is absent.
    pub fn nar_bytes_of(&self, cache: &CacheName, hash: &StorePathHash) -> Result<u64> {
        let row = self.inner.index()?.path(cache, hash)?;
        Ok(row.map_or(0, |row| row.info.nar_size))
    }

    /// Removes paths and their attachments from a cache, and returns how many existed. The next
    /// collection frees their data unless another path needs it.
    pub fn remove(&self, cache: &CacheName, hashes: &[StorePathHash]) -> Result<usize> {
        let mut changes = Vec::new();
        let index = self.inner.index()?;
        for hash in hashes {
            if index.path(cache, hash)?.is_some() {
                changes.push(MetadataChange::RemovePath(cache.clone(), *hash));
            }
        }
        // A commit may have to reopen the index, which waits until all handles are dropped.
        drop(index);
        let count = changes.len();
        changes.extend(self.detach_changes(cache, hashes)?);
        self.commit_removals(&changes)?;
        for hash in hashes {
            self.stop_withholding(cache, hash);
        }
        let dropped = &self.inner.dropped;
        dropped.record(cache, hashes.iter().copied(), DropCause::Removed, now());
        Ok(count)
    }

    /// Whether a path has left the cache so lately that a Nix may still count on it. An eviction of the last day does
    /// not count, since [`Store::publish_with_references`] reports that with its cause.
    pub fn was_dropped(&self, cache: &CacheName, hash: &StorePathHash) -> bool {
        let dropped = &self.inner.dropped;
        dropped.contains(cache, hash, now()) && !dropped.was_just_evicted(cache, hash, now())
    }

    /// Commits removals. If the disk is full, a placeholder file is deleted to provide the space for that.
    pub(super) fn commit_removals(&self, changes: &[MetadataChange]) -> Result<()> {
        let commit = || self.inner.commit(changes.to_vec());
        self.inner.emergency_space.retry_if_disk_full(commit)
    }

    /// Copies a cache's paths, small objects and pins to `to`, then purges `from`.
    /// After an error, both names may have the contents, and a retry is safe.
    pub fn rename_cache(&self, from: &CacheName, to: &CacheName) -> Result<()> {
        let mut after = None;
        loop {
            let page = self.paths(from, after, RENAME_BATCH_LEN)?;
            let Some(last) = page.last() else {
                break;
            };
            after = Some(*last.info.path.hash());
            let renamed = page.into_iter().map(|row| PathRow {
                cache: to.clone(),
                ..row
            });
            self.inner
                .commit(renamed.map(MetadataChange::Path).collect())?;
        }
        let blobs = self.inner.index()?.blobs(from)?;
        for blob in blobs {
            let cache = to.clone();
            self.inner
                .commit(vec![MetadataChange::Blob(BlobRow { cache, ..blob })])?;
        }
        // Oldest generation first, to preserve the order.
        for pin in self.pins(from)?.into_iter().rev() {
            let cache = to.clone();
            self.pin(Pin { cache, ..pin })?;
        }
        self.purge_cache(from)
    }

    pub fn purge_cache(&self, cache: &CacheName) -> Result<()> {
        self.commit_removals(&[MetadataChange::PurgeCache(cache.clone())])?;
        self.inner.dropped.forget_cache(cache);
        self.inner.withheld.write().remove(cache);
        Ok(())
    }

    /// The NAR with this hash, unless it is missing or known to be damaged.
    pub fn nar(&self, hash: &NarHash) -> Result<Option<NarRow>> {
        if self.inner.is_damaged(hash) {
            return Ok(None);
        }
        self.inner.index()?.nar(hash)
    }

    /// Whether a stored NAR was found to be damaged.
    pub fn is_damaged(&self, hash: &NarHash) -> bool {
        self.inner.is_damaged(hash)
    }

    /// Records the file names under which NARs were uploaded to a cache, in one commit.
    pub fn set_upload_names(&self, uploads: Vec<UploadName>) -> Result<()> {
        let changes = uploads.into_iter().map(MetadataChange::UploadName);
        self.inner.commit(changes.collect())
    }

    /// Records the file name of a NAR whose narinfo is still to come. Like the NAR, the name is visible at once, and
    /// durable after the next commit or [`Store::sync`].
    pub fn stage_upload_name(&self, upload: UploadName) -> Result<()> {
        self.inner
            .write_unsynced(MetadataChange::UploadName(upload))
    }

    /// Makes everything that was written so far durable.
    pub fn sync(&self) -> Result<()> {
        self.inner.sync()
    }

    /// The upload with this file name in a cache, if its NAR is still stored.
    pub fn upload_name(&self, cache: &CacheName, file: &str) -> Result<Option<UploadName>> {
        let Some(upload) = self.inner.index()?.upload(cache, file)? else {
            return Ok(None);
        };
        Ok(self.nar(&upload.nar_hash)?.map(|_| upload))
    }

    /// Whether a path in the cache has this NAR, making it readable through the cache. Does not
    /// check that the NAR is stored.
    pub fn exposes_nar(&self, cache: &CacheName, nar: &NarHash) -> Result<bool> {
        Ok(self.inner.index()?.has_path_with_nar(cache, nar)? && !self.is_nar_withheld(cache, nar))
    }

    /// The upload with this file name, if it is readable through the cache: a path in the cache has
    /// its NAR, or its narinfo has not arrived yet.
    pub fn visible_upload(&self, cache: &CacheName, file: &str) -> Result<Option<UploadName>> {
        let Some(upload) = self.inner.index()?.upload(cache, file)? else {
            return Ok(None);
        };
        let Some(nar) = self.nar(&upload.nar_hash)? else {
            return Ok(None);
        };
        // The narinfo is still to come only if the NAR was never published and the name was written after it (`seq`
        // orders writes). Otherwise the NAR came another way or has left this cache, and the name must not expose it.
        let upload_seq = self.inner.index()?.upload_seq(cache, file)?;
        let is_in_progress = !nar.published && upload_seq > Some(nar.seq);
        let is_visible = is_in_progress || self.exposes_nar(cache, &upload.nar_hash)?;
        Ok(is_visible.then_some(upload))
    }

    /// Stores a small object of a cache: a log, a build trace. Durable when this returns.
    pub fn put_blob(&self, cache: &CacheName, key: &str, bytes: &[u8]) -> Result<(), ImportError> {
        let lease = self.lease();
        let entries = self
            .inner
            .store_small_object(&lease, bytes, CapEnforcement::Enforced)?;
        let row = BlobRow {
            cache: cache.clone(),
            key: key.to_owned(),
            len: bytes.len() as u64,
            chunks: entries.iter().map(|entry| entry.id).collect(),
        };
        Ok(self.inner.commit(vec![MetadataChange::Blob(row)])?)
    }

    /// A small object of a cache; `None` if it is not here or damaged.
    pub fn blob(&self, cache: &CacheName, key: &str) -> Result<Option<Bytes>> {
        let Some(row) = self.inner.index()?.blob(cache, key)? else {
            return Ok(None);
        };
        let bytes = self.inner.read_small(row.chunks.into_iter())?;
        Ok(bytes.map(Bytes::from))
    }

    /// Sets a pin and drops its older generations beyond `keep`.
    pub fn pin(&self, mut pin: Pin) -> Result<()> {
        let _shared = self.inner.publishing.read();
        let mut older = self.pins_named(&pin.cache, &pin.name)?;
        older.retain(|old| old.path != pin.path);
        // Make this the newest generation regardless of the clock.
        if let Some(newest) = older.first() {
            pin.created_at = pin.created_at.max(newest.created_at.saturating_add(1));
        }
        let surplus = older.into_iter().skip((pin.keep.max(1) - 1) as usize);
        let mut changes: Vec<MetadataChange> = surplus.map(unpin).collect();
        changes.insert(0, MetadataChange::Pin(pin));
        self.inner.commit(changes)
    }

    /// Replaces all pins of a cache.
    pub fn set_pins(&self, cache: &CacheName, pins: &[Pin]) -> Result<()> {
        self.replace_pins(&self.pins(cache)?, pins)
    }

    /// Replaces the stored pins `known` with `pins`, and writes only what differs.
    pub fn replace_pins(&self, known: &[Pin], pins: &[Pin]) -> Result<()> {
        let _shared = self.inner.publishing.read();
        let known_by_key = by_key(known);
        let desired = by_key(pins);
        let new = pins
            .iter()
            .filter(|pin| known_by_key.get(&(&pin.name, &pin.path)) != Some(pin));
        let is_gone = |pin: &&Pin| !desired.contains_key(&(&pin.name, &pin.path));
        let gone = known.iter().filter(is_gone).cloned().map(unpin);
        let changes = new.cloned().map(MetadataChange::Pin).chain(gone);
        self.inner.commit(changes.collect())
    }

    /// Removes a pin with all its generations; returns how many there were.
    pub fn unpin(&self, cache: &CacheName, name: &str) -> Result<usize> {
        let generations = self.pins_named(cache, name)?;
        let changes: Vec<MetadataChange> = generations.into_iter().map(unpin).collect();
        let count = changes.len();
        self.inner.commit(changes)?;
        Ok(count)
    }

    pub fn unpin_generation(&self, pin: Pin) -> Result<()> {
        self.inner.commit(vec![unpin(pin)])
    }

    /// The generations of one pin, the newest first.
    pub fn pins_named(&self, cache: &CacheName, name: &str) -> Result<Vec<Pin>> {
        self.inner.index()?.pins_named(cache, name)
    }

    /// The pins of a cache, by name, the newest generation first.
    pub fn pins(&self, cache: &CacheName) -> Result<Vec<Pin>> {
        self.inner.index()?.pins(cache)
    }

    /// A cache's paths last published or served before `time`, in seconds since 1970. Excludes
    /// paths needed by a pin or a lease. `scope` says whether a path used since also protects its closure.
    pub fn unused_since(
        &self,
        cache: &CacheName,
        time: u64,
        scope: ExpiryProtectionScope,
    ) -> Result<UnusedPaths> {
        let mut uses = PathUseGraph::default();
        let index = self.inner.index()?;
        // Access times were lost when the index was last rebuilt, so any path may have been used until then.
        let used_until = index.rebuilt_at()?;
        for row in index.paths(cache, None) {
            let row = row?;
            let used_at = if self.inner.leases.is_nar_leased(&row.info.nar_hash) {
                u64::MAX
            } else {
                self.inner.accessed_at(&index, &row)?.max(used_until)
            };
            let references = row.info.references.iter().map(|path| *path.hash());
            uses.insert(*row.info.path.hash(), used_at, references);
        }
        let pins = index.pins(cache)?;
        Ok(uses.unused_since(time, scope, pins.iter().map(|pin| *pin.path.hash())))
    }

    /// Removes the paths that [`Store::unused_since`] returns, sparing any that are published, served or pinned
    /// meanwhile. After an error, some paths may already be removed.
    pub fn expire(
        &self,
        cache: &CacheName,
        time: u64,
        scope: ExpiryProtectionScope,
    ) -> Result<UnusedPaths> {
        // Most runs find nothing, and need not block pushes for a scan.
        let unused = self.unused_since(cache, time, scope)?;
        if unused.paths.is_empty() {
            return Ok(unused);
        }
        let _exclusive = self.inner.publishing.write();
        let unused = self.unused_since(cache, time, scope)?;
        for hashes in unused.paths.chunks(EXPIRE_BATCH_LEN) {
            let removed = self.remove(cache, hashes);
            // The store's change counter (no pin generation) makes callers drop cached results, even after an error.
            self.inner.advance_generation();
            removed?;
        }
        Ok(unused)
    }

    /// The latest wall-clock time, in seconds since 1970, that is certainly at least `period` ago.
    /// Earlier than `now - period` if the clock jumped or the machine was off.
    pub fn time_before(&self, period: Duration) -> u64 {
        self.inner.timeline.time_before(period)
    }

    /// Whether the system's clock jumped within the last `period`, so that it may be wrong now.
    pub fn clock_jumped_within(&self, period: Duration) -> bool {
        self.inner.timeline.has_jumped_within(period)
    }

    /// Records that the NAR of a path was read through a cache, as [`Store::touch`] does.
    pub fn touch_nar(&self, cache: &CacheName, nar: &NarHash, at: u64) -> Result<()> {
        for hash in self.inner.index()?.paths_with_nar(cache, nar) {
            self.touch(cache, &hash?, at);
        }
        Ok(())
    }

    /// Up to `limit` of the paths of a cache that have this NAR.
    pub fn paths_with_nar(
        &self,
        cache: &CacheName,
        nar: &NarHash,
        limit: usize,
    ) -> Result<Vec<StorePathHash>> {
        let index = self.inner.index()?;
        index.paths_with_nar(cache, nar).take(limit).collect()
    }

    /// Records that a path was served at `at`, which delays its eviction and expiry. [`Store::maintain`] writes it out.
    pub fn touch(&self, cache: &CacheName, hash: &StorePathHash, at: u64) {
        let mut pending = self.inner.touches.lock();
        if pending.len() < PENDING_ACCESSES_MAX {
            pending.insert((cache.clone(), *hash), at);
        }
    }

    /// When a path was last served or published, in seconds since 1970.
    pub fn accessed_at(&self, row: &PathRow) -> Result<u64> {
        self.inner.accessed_at(&*self.inner.index()?, row)
    }
}

impl StoreInner {
    /// Fails if `row` refers to a path that the size cap evicted lately, and that is neither here nor elsewhere.
    fn check_references(
        &self,
        row: &PathRow,
        is_available_elsewhere: &impl Fn(&StorePathHash) -> bool,
    ) -> Result<()> {
        let Some(cap) = self.options.size_cap else {
            return Ok(());
        };
        let own = row.info.path.hash();
        for reference in &row.info.references {
            let hash = reference.hash();
            if hash != own
                && self.dropped.was_just_evicted(&row.cache, hash, now())
                && self.index()?.path(&row.cache, hash)?.is_none()
                && !is_available_elsewhere(hash)
            {
                return Err(StoreError::ReferenceEvicted {
                    path: row.info.path.clone(),
                    reference: reference.clone(),
                    cap,
                });
            }
        }
        Ok(())
    }

    /// Writes the pending access times to the index. To save writes for a path in constant use, a time stays pending
    /// while it is within `granularity` seconds of both the stored time and the present.
    pub(crate) fn flush_access_times(&self, granularity: u64) -> Result<()> {
        let index = self.writable_index()?;
        // Defer access times when space is short.
        if index.reserve_space(0).is_err() {
            return Ok(());
        }
        // Readers must still see the entries, so each is removed only after it is written, and only if it is unchanged.
        let pending = self.touches.lock().clone();
        let mut done = Vec::new();
        let now = now();
        for ((cache, hash), at) in pending {
            let stored = match index.path(&cache, &hash)? {
                Some(_) => index.accessed(&cache, &hash)?,
                // The path is gone, so its access is dropped unwritten.
                None => Some(u64::MAX),
            };
            if stored.is_none_or(|stored| stored < at) {
                if stored.is_some_and(|time| time + granularity > at) && at + granularity > now {
                    continue;
                }
                index.set_accessed(&cache, &hash, at)?;
            }
            done.push(((cache, hash), at));
        }
        let mut pending = self.touches.lock();
        for (path, at) in done {
            if pending.get(&path) == Some(&at) {
                pending.remove(&path);
            }
        }
        Ok(())
    }

    pub(crate) fn accessed_at(&self, index: &StoreIndex, row: &PathRow) -> Result<u64> {
        let hash = *row.info.path.hash();
        let touched = self.touches.lock().get(&(row.cache.clone(), hash)).copied();
        let served = touched.max(index.accessed(&row.cache, &hash)?);
        // A clock that ran ahead must not make a path immortal.
        Ok(served.unwrap_or(0).max(row.published_at).min(now()))
    }
}

fn by_key(pins: &[Pin]) -> BTreeMap<(&String, &StorePath), &Pin> {
    pins.iter()
        .map(|pin| ((&pin.name, &pin.path), pin))
        .collect()
}

fn unpin(pin: Pin) -> MetadataChange {
    MetadataChange::Unpin(pin.cache, pin.name, pin.path)
}
