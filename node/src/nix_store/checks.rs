//! Checks the files of a path in the Nix store against Nix's recorded NarSize or NarHash before the path is served, and
//! caches the outcome. Blocks on the disk.
//!
//! A path is hashed once, and each piece's checksum then shows that it has not changed. To save traffic, a NAR can also
//! supply chunks, or be the base of a delta.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use attic_store::chunker::Chunker;
use attic_store::delta::{BaseRegion, scaled_region};
use attic_store::nix_store_reader::NixStoreReader;
use attic_store::{ChunkId, PathInfo, StorePath, StorePathHash};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::nix_store::archive::{NarFileMap, piece_range};
use crate::nix_store::catalog::ValidPathCatalog;
use crate::nix_store::dump::DumpError;
use crate::nix_store::file_offsets::FileOffsets;
use crate::sys::expiring_map::{ExpiringMap, MapLimits};
use crate::sys::file::{FileSecrecy, read_file, replace_file};
use crate::sys::log::chain;
use crate::sys::stamp::FileStamp;

/// How closely a path is compared with Nix's record of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum CheckLevel {
    /// Compares only the size, and reads no file. That is enough if the bytes are verified later.
    Size,
    Hash,
}

/// A path whose files have passed a check, and whose NAR can now be read.
pub(crate) struct CheckedPath {
    pub(crate) info: PathInfo,
    file_map: NarFileMap,
    chunks: OnceLock<HashMap<ChunkId, ChunkSpan>>,
    files: OnceLock<FileOffsets>,
}

/// Where a chunk first occurs in the NAR.
struct ChunkSpan {
    range: Range<u64>,
    is_repeated: bool,
}

impl CheckedPath {
    /// `None` if the files differ from `info`.
    fn open(
        location: &Path,
        info: &PathInfo,
        check: CheckLevel,
    ) -> Result<Option<Self>, DumpError> {
        let mut file_map = NarFileMap::list(location, Some(info.nar_size))?;
        if file_map.len != info.nar_size {
            return Ok(None);
        }
        let read_error = |source| DumpError::read_error(location, source);
        if check == CheckLevel::Hash
            && file_map.compute_hash().map_err(read_error)? != info.nar_hash
        {
            return Ok(None);
        }
        Ok(Some(Self {
            info: info.clone(),
            file_map,
            chunks: OnceLock::new(),
            files: OnceLock::new(),
        }))
    }

    pub(crate) fn passed_level(&self) -> CheckLevel {
        if self.file_map.is_hashed() {
            CheckLevel::Hash
        } else {
            CheckLevel::Size
        }
    }

    pub(super) fn read_chunk(&self, id: &ChunkId) -> Option<Vec<u8>> {
        let bytes = self.read(self.chunk_span(id)?.range.clone())?;
        (ChunkId::of(&bytes) == *id).then_some(bytes)
    }

    /// The offset of a chunk, by which a delta's base is aligned. `None` also if the chunk repeats, which is ambiguous.
    pub(crate) fn offset_of(&self, id: &ChunkId) -> Option<u64> {
        let span = self.chunk_span(id)?;
        (!span.is_repeated).then_some(span.range.start)
    }

    /// The region of `base`, an older version, that has the files of piece `number`. `None` if it has none of them.
    pub(crate) fn region_in(&self, base: &Self, number: u64) -> Option<BaseRegion> {
        let piece = piece_range(number, self.file_map.len);
        let len = piece.end - piece.start;
        let start = self.files().start_in(base.files(), piece)?;
        // Equal sizes turn the scaling off, since `start` is an offset in the base already. Only margins are added.
        let size = base.file_map.len;
        Some(scaled_region(start..start + len, size, size))
    }

    fn files(&self) -> &FileOffsets {
        self.files.get_or_init(|| self.file_map.file_offsets())
    }

    /// Reads a range of the NAR without verifying it. The caller must check the bytes.
    pub(crate) fn read(&self, range: Range<u64>) -> Option<Vec<u8>> {
        self.file_map.read(range).ok()
    }

    /// Finds a chunk in the NAR. The first call cuts the entire NAR into chunks.
    fn chunk_span(&self, id: &ChunkId) -> Option<&ChunkSpan> {
        self.chunks.get_or_init(|| self.cut_into_chunks()).get(id)
    }

    /// Estimates the memory of this value: 1 KiB, the file map, and a thousandth of the NAR for its chunks' spans.
    fn memory_bytes(&self) -> usize {
        1024 + self.file_map.memory_bytes() + (self.info.nar_size >> 10) as usize
    }

    fn cut_into_chunks(&self) -> HashMap<ChunkId, ChunkSpan> {
        let mut spans = HashMap::<ChunkId, ChunkSpan>::new();
        let mut offset = 0;
        let mut record_chunk = |chunk: &[u8]| {
            let start = offset;
            offset += chunk.len() as u64;
            spans
                .entry(ChunkId::of(chunk))
                .and_modify(|span| span.is_repeated = true)
                .or_insert(ChunkSpan {
                    range: start..offset,
                    is_repeated: false,
                });
        };
        let mut chunker = Chunker::default();
        let numbers = self.file_map.piece_numbers();
        for piece in numbers.map_while(|number| self.file_map.read_piece(number)) {
            chunker.push(&piece, &mut record_chunk);
        }
        chunker.finish(&mut record_chunk);
        spans
    }
}

pub(crate) enum CheckOutcome {
    Passed(Arc<CheckedPath>),
    /// Another thread is checking this path, or too many checks are running. Try again later.
    Busy,
    /// The path is damaged, gone or unreadable.
    Unusable,
}

/// Runs the checks, one at a time for each path, and remembers which paths have passed and which are damaged.
pub(super) struct PathChecker {
    /// The file that lists the damaged paths. Without it, each could break another download after a restart.
    file: PathBuf,
    state: Mutex<PathCheckerState>,
    check_ended: Condvar,
}

struct PathCheckerState {
    running: Vec<StorePathHash>,
    passed: ExpiringMap<StorePathHash, Arc<CheckedPath>>,
    /// Each damaged path with its inode, length and change time. A repair replaces the path, which changes these.
    damaged: BTreeMap<StorePath, FileStamp>,
}

impl PathCheckerState {
    /// Caches a path that has passed, as the most recently used entry.
    fn keep(&mut self, checked: Arc<CheckedPath>) -> CheckOutcome {
        // The weight is capped, because even a huge path must stay cached while it is read.
        let weight = checked.memory_bytes().min(PASSED_LIMITS.weight_max / 16);
        let hash = *checked.info.path.hash();
        self.passed
            .insert(hash, Arc::clone(&checked), weight, Instant::now());
        CheckOutcome::Passed(checked)
    }
}

impl PathChecker {
    pub(super) fn open(file: PathBuf) -> Self {
        let text = read_file(&file).unwrap_or_default();
        let state = PathCheckerState {
            running: Vec::new(),
            passed: ExpiringMap::new(PASSED_LIMITS),
            damaged: serde_json::from_str(&text).unwrap_or_default(),
        };
        Self {
            file,
            state: Mutex::new(state),
            check_ended: Condvar::new(),
        }
    }

    /// Returns the cached outcome if it is for the same NAR and at least as strict. Otherwise checks the files.
    pub(super) fn check(
        &self,
        catalog: &ValidPathCatalog,
        info: &PathInfo,
        check: CheckLevel,
    ) -> CheckOutcome {
        let hash = *info.path.hash();
        let mut state = self.state.lock();
        // The pieces of a NAR are requested together, and waiting for a check is usually faster than a retry.
        let is_running = |state: &mut PathCheckerState| state.running.contains(&hash);
        self.check_ended
            .wait_while_for(&mut state, is_running, WAIT_MAX);
        if let Some(checked) = state.passed.find(&hash, Instant::now()).cloned()
            && checked.info.nar_hash == info.nar_hash
            && checked.passed_level() >= check
        {
            return state.keep(checked);
        }
        if state.damaged.contains_key(&info.path) {
            return CheckOutcome::Unusable;
        }
        if state.running.contains(&hash) || state.running.len() == RUNNING_MAX {
            return CheckOutcome::Busy;
        }
        state.running.push(hash);
        state.passed.remove(&hash);
        drop(state);

        let checked = self.check_files(catalog, info, check).map(Arc::new);
        let mut state = self.state.lock();
        state.running.retain(|running| *running != hash);
        self.check_ended.notify_all();
        checked.map_or(CheckOutcome::Unusable, |checked| state.keep(checked))
    }

    fn check_files(
        &self,
        catalog: &ValidPathCatalog,
        info: &PathInfo,
        check: CheckLevel,
    ) -> Option<CheckedPath> {
        let path = &info.path;
        let location = catalog.location(&info.path);
        match CheckedPath::open(&location, info, check) {
            Ok(Some(checked)) => return Some(checked),
            Err(DumpError::Read { source, .. }) if source.kind() != ErrorKind::NotFound => {
                tracing::warn!(%path, %source, "read a path of the Nix store");
            }
            // A path that Nix is collecting is not damaged. Nix makes it invalid before it deletes the files.
            _ if catalog.find(path.hash()).ok()??.parse()?.nar_hash != info.nar_hash => {}
            _ => {
                tracing::error!(
                    "the Nix store is damaged: run `sudo nix-store --repair-path /nix/store/{path}`"
                );
                self.record_damage(path, FileStamp::of(&location));
            }
        }
        None
    }

    /// Records and saves a damaged path. The entry may stay in the file after a repair, since the stamp then differs.
    fn record_damage(&self, path: &StorePath, stamp: FileStamp) {
        let mut state = self.state.lock();
        state.damaged.insert(path.clone(), stamp);
        let text = serde_json::to_string(&state.damaged).expect("a store path is a text");
        if let Err(error) = replace_file(&self.file, &text, FileSecrecy::Secret) {
            let cause = chain(&error);
            tracing::warn!(cause, "save the damaged paths of the Nix store");
        }
    }

    /// Reads one piece. If that fails, the entire path is hashed again, so that it is recorded as damaged if it is.
    pub(super) fn read_piece(
        &self,
        catalog: &ValidPathCatalog,
        checked: &CheckedPath,
        number: u64,
    ) -> Option<Vec<u8>> {
        let piece = checked.file_map.read_piece(number);
        if piece.is_none() && checked.file_map.piece_numbers().contains(&number) {
            self.state.lock().passed.remove(checked.info.path.hash());
            self.check(catalog, &checked.info, CheckLevel::Hash);
        }
        piece
    }

    pub(super) fn is_damaged(&self, path: &StorePath) -> bool {
        self.state.lock().damaged.contains_key(path)
    }

    pub(super) fn damaged(&self) -> Vec<StorePath> {
        self.state.lock().damaged.keys().cloned().collect()
    }

    pub(super) fn forget_repaired(&self, catalog: &ValidPathCatalog) {
        let damaged = &mut self.state.lock().damaged;
        damaged.retain(|path, stamp| FileStamp::of(&catalog.location(path)) == *stamp);
    }
}

/// At most this many checks run at once. A request waits `WAIT_MAX` for a running check of its own path.
const RUNNING_MAX: usize = 16;
const WAIT_MAX: Duration = Duration::from_millis(100);
/// The limits of the cache of paths that have passed. The weight is memory in bytes.
const PASSED_LIMITS: MapLimits = MapLimits {
    ttl: Duration::from_hours(24),
    len_max: 16 << 10,
    weight_max: 32 << 20,
};
