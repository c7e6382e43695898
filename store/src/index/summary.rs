//! The in-memory *summary* of each binary cache: its totals and its paths' referrers, so that no request scans a cache.
//!
//! The index builds a summary by counting the paths in batches, in hash order, and then reports every change to it. At
//! a clean close, large summaries are saved in the file `summaries` with the index's [seal](super::seal). They are
//! loaded only for an index with the same seal.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use crate::cache_name::CacheName;
use crate::frame::checksum;
use crate::hash::NarHash;
use crate::index::seal::IndexSealGuard;
use crate::lock::Mutex;
use crate::narinfo::PathInfo;
use crate::references::ReferrerIndex;
use crate::store_path::StorePathHash;

/// The size of a cache, without deduplication.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheTotals {
    pub paths: u64,
    pub nar_bytes: u64,
    pub file_bytes: u64,
}

#[derive(Default, Serialize, Deserialize)]
pub(super) struct CacheSummary {
    pub(super) totals: CacheTotals,
    pub(super) referrers: ReferrerIndex<StorePathHash>,
    /// NARs that paths name but that are missing from the store. If one returns, `file_bytes` is wrong.
    pub(super) absent: BTreeSet<NarHash>,
    /// The last path counted so far.
    pub(super) counted: Option<StorePathHash>,
    /// Whether all paths are counted.
    pub(super) is_complete: bool,
}

/// A path, and the size of its compressed NAR if the store has that.
pub(super) type PathWithFileSize<'a> = (&'a PathInfo, Option<u64>);

impl CacheSummary {
    /// Whether counting has passed this path. A change to a later path is not applied, because counting will find it.
    pub(super) fn covers(&self, hash: &StorePathHash) -> bool {
        self.is_complete || self.counted.is_some_and(|last| *hash <= last)
    }

    /// Subtracts a path's `old` row and adds its `new` one. `referrers` only grows, so it keeps the old references.
    pub(super) fn replace(
        &mut self,
        old: Option<PathWithFileSize<'_>>,
        new: Option<PathWithFileSize<'_>>,
    ) {
        let totals = &mut self.totals;
        if let Some((info, file_size)) = old {
            totals.paths = totals.paths.saturating_sub(1);
            totals.nar_bytes = totals.nar_bytes.saturating_sub(info.nar_size);
            totals.file_bytes = totals.file_bytes.saturating_sub(file_size.unwrap_or(0));
        }
        let Some((info, file_size)) = new else { return };
        totals.paths += 1;
        totals.nar_bytes = totals.nar_bytes.saturating_add(info.nar_size);
        totals.file_bytes = totals.file_bytes.saturating_add(file_size.unwrap_or(0));
        if file_size.is_none() {
            self.absent.insert(info.nar_hash);
        }
        if old.is_none_or(|(old, _)| old.references != info.references) {
            self.referrers.add(*info.path.hash(), info);
        }
    }

    /// Whether most entries of `referrers` are of removed paths, so that counting again saves memory.
    pub(super) fn is_bloated(&self) -> bool {
        self.referrers.added_count() > 2 * self.totals.paths + SAVED_PATHS_MIN
    }
}

/// The summaries of all caches, complete or not. Must be dropped after the index's seal is written.
pub(super) struct CacheSummaryTable {
    index_dir: PathBuf,
    /// Locked while a path's row changes.
    pub(super) by_cache: Mutex<BTreeMap<CacheName, CacheSummary>>,
}

impl CacheSummaryTable {
    /// Loads the summaries saved with this `seal`. Their file (seal, checksum, body) is removed, as it will be stale.
    pub(super) fn open(index_dir: &Path, seal: Option<[u8; 8]>) -> Self {
        let saved = fs::read(summaries_path(index_dir)).unwrap_or_default();
        let _ = fs::remove_file(summaries_path(index_dir));
        let load = || {
            let (expected, body) = saved.strip_prefix(&seal?)?.split_first_chunk()?;
            (u64::from_le_bytes(*expected) == checksum(body))
                .then(|| postcard::from_bytes(body).ok())?
        };
        Self {
            index_dir: index_dir.to_owned(),
            by_cache: Mutex::new(load().unwrap_or_default()),
        }
    }
}

impl Drop for CacheSummaryTable {
    fn drop(&mut self) {
        let by_cache = self.by_cache.lock();
        let paths: u64 = by_cache.values().map(|summary| summary.totals.paths).sum();
        if paths >= SAVED_PATHS_MIN
            && let Some(seal) = IndexSealGuard::read(&self.index_dir)
            && let Ok(body) = postcard::to_vec(&*by_cache)
        {
            let bytes = [&seal[..], &checksum(&body).to_le_bytes(), &body].concat();
            // Without the file, the next start counts again.
            let _ = fs::write(summaries_path(&self.index_dir), bytes);
        }
    }
}

/// The file lies next to the index, where every release has put it.
fn summaries_path(index_dir: &Path) -> PathBuf {
    index_dir.with_file_name("summaries")
}

/// Summaries of fewer paths are not saved, as they are counted in a few milliseconds.
pub(super) const SAVED_PATHS_MIN: u64 = 1024;
