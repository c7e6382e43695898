//! Checks the files of a path in the Nix store against Nix's recorded NarSize or NarHash before the path is served, and
//! caches the outcome. Blocks on the disk.
//!
//! A path is hashed once. After that, the checksum of each 512 KiB piece shows that it has not changed.

use std::collections::{BTreeMap, HashMap};
use std::io::ErrorKind;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use attic_store::chunker::{Chunker, ChunkerParams};
use attic_store::delta::{BaseRegion, scaled_region};
use attic_store::{ChunkId, PathInfo, StorePath, StorePathHash};
use parking_lot::{Condvar, Mutex};
use serde::{Deserialize, Serialize};

use crate::nix_store::archive::{Archive, piece_range};
use crate::nix_store::catalog::Catalog;
use crate::nix_store::dump::DumpError;
use crate::nix_store::file_places::FilePlaces;
use crate::sys::file::{Secrecy, read_file, replace_file};
use crate::sys::log::chain;
use crate::sys::recent::{Bounds, Recent};
use crate::sys::stamp::Stamp;

/// How closely a path is compared with Nix's record of it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Check {
    /// Compares only the size, and reads no file. That is enough if the bytes are verified later.
    Size,
    #[default]
    Hash,
}

/// A path whose files have passed a check, and whose NAR can now be read.
pub(crate) struct Checked {
    pub(crate) info: PathInfo,
    archive: Archive,
    chunks: OnceLock<HashMap<ChunkId, ChunkSpan>>,
    files: OnceLock<FilePlaces>,
}

/// Where a chunk first occurs in the NAR.
struct ChunkSpan {
    range: Range<u64>,
    is_repeated: bool,
}

impl Checked {
    /// `None` if the files differ from `info`.
    fn open(location: &Path, info: &PathInfo, check: Check) -> Result<Option<Checked>, DumpError> {
        let mut archive = Archive::list(location, Some(info.nar_size))?;
        if archive.len != info.nar_size {
            return Ok(None);
        }
        let unread = |source| DumpError::unread(location, source);
        if check == Check::Hash && archive.hash().map_err(unread)? != info.nar_hash {
            return Ok(None);
        }
        Ok(Some(Checked {
            info: info.clone(),
            archive,
            chunks: OnceLock::new(),
            files: OnceLock::new(),
        }))
    }

    pub(crate) fn passed(&self) -> Check {
        if self.archive.is_hashed() {
            Check::Hash
        } else {
            Check::Size
        }
    }

    pub(super) fn chunk(&self, id: &ChunkId) -> Option<Vec<u8>> {
        let bytes = self.read(self.place(id)?.range.clone())?;
        (ChunkId::of(&bytes) == *id).then_some(bytes)
    }

    /// The offset of a chunk that occurs once.
    pub(crate) fn offset_of(&self, id: &ChunkId) -> Option<u64> {
        let place = self.place(id)?;
        (!place.is_repeated).then_some(place.range.start)
    }

    /// The region of `base`, an older version, that has the files of piece `number`. `None` if it has none of them.
    pub(crate) fn region_in(&self, base: &Checked, number: u64) -> Option<BaseRegion> {
        let piece = piece_range(number, self.archive.len);
        let len = piece.end - piece.start;
        let start = self.files().start_in(base.files(), piece)?;
        // `start` is already an offset in the base, so this only adds the margins.
        let size = base.archive.len;
        Some(scaled_region(start..start + len, size, size))
    }

    fn files(&self) -> &FilePlaces {
        self.files.get_or_init(|| self.archive.file_places())
    }

    /// Reads a range of the NAR without verifying it. The caller must check the bytes.
    pub(crate) fn read(&self, range: Range<u64>) -> Option<Vec<u8>> {
        self.archive.read(range).ok()
    }

    /// Finds a chunk in the NAR. The first call cuts the entire NAR into chunks.
    fn place(&self, id: &ChunkId) -> Option<&ChunkSpan> {
        self.chunks.get_or_init(|| self.cut()).get(id)
    }

    /// The approximate memory that this value takes, including the spans of its chunks.
    fn weight(&self) -> usize {
        1024 + self.archive.weight() + (self.info.nar_size >> 10) as usize
    }

    fn cut(&self) -> HashMap<ChunkId, ChunkSpan> {
        let mut places = HashMap::<ChunkId, ChunkSpan>::new();
        let mut at = 0;
        let mut note = |chunk: &[u8]| {
            let start = at;
            at += chunk.len() as u64;
            places
                .entry(ChunkId::of(chunk))
                .and_modify(|place| place.is_repeated = true)
                .or_insert(ChunkSpan {
                    range: start..at,
                    is_repeated: false,
                });
        };
        let mut chunker = Chunker::new(ChunkerParams::CURRENT);
        let numbers = self.archive.pieces();
        for piece in numbers.map_while(|number| self.archive.piece(number)) {
            chunker.push(&piece, &mut note);
        }
        chunker.finish(&mut note);
        places
    }
}

pub(crate) enum Outcome {
    Good(Arc<Checked>),
    /// Another thread is checking this path, or too many checks are running. Try again later.
    Later,
    /// The path is damaged, gone or unreadable.
    Unusable,
}

/// Runs the checks, one at a time for each path, and remembers which paths have passed and which are damaged.
pub(super) struct Checks {
    /// The file that lists the damaged paths. Without it, each could break another download after a restart.
    file: PathBuf,
    state: Mutex<ChecksState>,
    check_ended: Condvar,
}

struct ChecksState {
    running: Vec<StorePathHash>,
    good: Recent<StorePathHash, Arc<Checked>>,
    /// Each damaged path with its stamp. A repair replaces the path, which changes the stamp.
    damaged: BTreeMap<StorePath, Stamp>,
}

impl ChecksState {
    /// Caches a path that has passed, as the most recently used entry.
    fn keep(&mut self, checked: Arc<Checked>) -> Outcome {
        // The weight is capped, because even a huge path must stay cached while it is read.
        let weight = checked.weight().min(GOOD.weight_max / 16);
        let hash = *checked.info.path.hash();
        self.good
            .keep(hash, Arc::clone(&checked), weight, Instant::now());
        Outcome::Good(checked)
    }
}

impl Checks {
    pub(super) fn open(file: PathBuf) -> Checks {
        let damaged = read_file(&file)
            .ok()
            .and_then(|text| serde_json::from_str(&text).ok());
        let state = ChecksState {
            running: Vec::new(),
            good: Recent::new(GOOD),
            damaged: damaged.unwrap_or_default(),
        };
        Checks {
            file,
            state: Mutex::new(state),
            check_ended: Condvar::new(),
        }
    }

    pub(super) fn check(&self, catalog: &Catalog, info: &PathInfo, check: Check) -> Outcome {
        let hash = *info.path.hash();
        let mut state = self.state.lock();
        // The pieces of a NAR are requested together, and waiting for a check is usually faster than a retry.
        let is_running = |state: &mut ChecksState| state.running.contains(&hash);
        self.check_ended
            .wait_while_for(&mut state, is_running, WAIT_MAX);
        if let Some(checked) = state.good.find(&hash, Instant::now()).cloned()
            && checked.info.nar_hash == info.nar_hash
            && checked.passed() >= check
        {
            return state.keep(checked);
        }
        if state.damaged.contains_key(&info.path) {
            return Outcome::Unusable;
        }
        if state.running.contains(&hash) || state.running.len() == RUNNING_MAX {
            return Outcome::Later;
        }
        state.running.push(hash);
        state.good.forget(&hash);
        drop(state);

        let checked = self.scan(catalog, info, check).map(Arc::new);
        let mut state = self.state.lock();
        state.running.retain(|running| *running != hash);
        self.check_ended.notify_all();
        checked.map_or(Outcome::Unusable, |checked| state.keep(checked))
    }

    fn scan(&self, catalog: &Catalog, info: &PathInfo, check: Check) -> Option<Checked> {
        let path = &info.path;
        let location = catalog.location(&info.path);
        match Checked::open(&location, info, check) {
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
                self.note_damage(path, Stamp::of(&location));
            }
        }
        None
    }

    /// Records and saves a damaged path. The entry may stay in the file after a repair, since the stamp then differs.
    fn note_damage(&self, path: &StorePath, stamp: Stamp) {
        let mut state = self.state.lock();
        state.damaged.insert(path.clone(), stamp);
        let text = serde_json::to_string(&state.damaged).expect("a store path is a text");
        if let Err(error) = replace_file(&self.file, &text, Secrecy::Secret) {
            tracing::warn!(
                cause = chain(&error),
                "save the damaged paths of the Nix store"
            );
        }
    }

    /// Reads one piece. If it is unreadable or fails its checksum, the entire path is hashed again.
    pub(super) fn piece(
        &self,
        catalog: &Catalog,
        checked: &Checked,
        number: u64,
    ) -> Option<Vec<u8>> {
        let piece = checked.archive.piece(number);
        if piece.is_none() && checked.archive.pieces().contains(&number) {
            self.state.lock().good.forget(checked.info.path.hash());
            self.check(catalog, &checked.info, Check::Hash);
        }
        piece
    }

    pub(super) fn is_damaged(&self, path: &StorePath) -> bool {
        self.state.lock().damaged.contains_key(path)
    }

    pub(super) fn damaged(&self) -> Vec<StorePath> {
        self.state.lock().damaged.keys().cloned().collect()
    }

    pub(super) fn tidy(&self, catalog: &Catalog) {
        self.state
            .lock()
            .damaged
            .retain(|path, stamp| Stamp::of(&catalog.location(path)) == *stamp);
    }
}

const RUNNING_MAX: usize = 16;
const WAIT_MAX: Duration = Duration::from_millis(100);
const GOOD: Bounds = Bounds {
    ttl: Duration::from_secs(24 * 3600),
    len_max: 16 << 10,
    weight_max: 32 << 20,
};
