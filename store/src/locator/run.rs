//! Reads runs, the locator's immutable files.
//!
//! A run has either all of a pack's entries or none. Losing the file therefore just leaves its packs unindexed, and
//! needs no separate detection. A lookup asks the run's Bloom filter, and then the fence for the page to read.
//!
//! **Shape**, little endian: [pages](super::page) | fence: the first 8 bytes of each page's first id, read as a
//! big-endian number | filter: 64 bytes a block | packs: id (16), entries (4) | trailer (64):
//!
//! | offset | bytes | field |
//! |---|---|---|
//! | 0 | 8 | magic `ANLOC1\n` and a zero |
//! | 8 | 8 | entries |
//! | 16 | 16 | span: first and last sequence number of the flushes merged here |
//! | 32 | 8 | packs, filter blocks (4 each) |
//! | 40 | 8 | zero |
//! | 48 | 8 | XXH3 of fence, filter and packs, seeded like the pages |
//! | 56 | 8 | XXH3 of bytes 0 to 55 |
//!
//! Fence, filter and packs stay in memory (1.4 bytes per entry); pages are read one at a time.

use std::fs::File;
use std::hash::Hasher;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use twox_hash::XxHash3_64;

use crate::bloom::{BLOCK_WORDS, BloomFilter, id_word};
use crate::fields::{array_at, u32_at, u64_at};
use crate::hash::ChunkId;
use crate::locator::error::LocatorError;
use crate::locator::location::ChunkLocation;
use crate::locator::page::{ENTRIES_PER_PAGE, PAGE_LEN, PageEntry, RunPage};
use crate::pack_id::PackId;

#[derive(Debug)]
pub(super) struct SortedRun {
    pub(super) path: PathBuf,
    pub(super) file: File,
    pub(super) tail: RunTail,
    /// Set when a page is found damaged: the run's packs may no longer be fully indexed.
    damaged: AtomicBool,
}

/// The part of a run after its pages, which stays in memory.
#[derive(Debug)]
pub(super) struct RunTail {
    pub(super) entries: u64,
    pub(super) span: FlushSpan,
    pub(super) fence: Vec<u64>,
    pub(super) filter: BloomFilter,
    pub(super) packs: Vec<PackEntryCount>,
}

/// The range of flushes whose entries a run contains, by sequence number, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FlushSpan {
    pub(super) first: u64,
    pub(super) last: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PackEntryCount {
    pub(super) id: PackId,
    pub(super) entries: u32,
}

impl SortedRun {
    pub(super) fn new(path: PathBuf, file: File, tail: RunTail) -> Self {
        Self {
            path,
            file,
            tail,
            damaged: AtomicBool::new(false),
        }
    }

    /// Opens a run, and reads and checks all but its pages. Returns `None` if it is torn, damaged, unreadable or of
    /// another version, and fails only if the file cannot be opened.
    pub(super) fn open(path: &Path) -> io::Result<Option<Self>> {
        let file = File::open(path)?;
        Ok(read_tail(&file).map(|tail| Self::new(path.to_owned(), file, tail)))
    }

    /// The first copy of a chunk that `is_servable` accepts, newest pack first.
    pub(super) fn find(
        &self,
        id: &ChunkId,
        mut is_servable: impl FnMut(&ChunkLocation) -> bool,
    ) -> Result<Option<ChunkLocation>, LocatorError> {
        if !self.tail.filter.may_contain(id) {
            return Ok(None);
        }
        let key = id_word(id, 0);
        let fence = &self.tail.fence;
        // The fence has only id prefixes, so copies may also end the page before the first one that starts with `key`.
        let first = fence
            .partition_point(|start| *start < key)
            .saturating_sub(1);
        let end = fence.partition_point(|start| *start <= key);
        let mut bytes = [0; PAGE_LEN];
        for number in (first..end).rev() {
            self.read_pages(number, &mut bytes)?;
            let page = self.page(number, &bytes)?;
            for n in page.find(id).rev() {
                let at = self.location(number, &page.entry(n))?;
                if is_servable(&at) {
                    return Ok(Some(at));
                }
            }
        }
        Ok(None)
    }

    pub(super) fn page_count(&self) -> usize {
        self.tail.fence.len()
    }

    /// Fills `bytes` with whole pages, the first being `number`.
    pub(super) fn read_pages(&self, number: usize, bytes: &mut [u8]) -> Result<(), LocatorError> {
        let offset = number as u64 * PAGE_LEN as u64;
        let read = self.file.read_exact_at(bytes, offset);
        read.map_err(|source| LocatorError::Read {
            path: self.path.clone(),
            source,
        })
    }

    /// Validates `bytes` as page `number`: by its checksum, and by the fence, which detects a page at a wrong offset.
    pub(super) fn page<'a>(
        &self,
        number: usize,
        bytes: &'a [u8; PAGE_LEN],
    ) -> Result<RunPage<'a>, LocatorError> {
        let before = number as u64 * ENTRIES_PER_PAGE as u64;
        let len = (self.tail.entries - before).min(ENTRIES_PER_PAGE as u64);
        let page = RunPage::check(bytes, len as usize, self.tail.span.seed());
        page.filter(|page| id_word(&page.entry(0).id, 0) == self.tail.fence[number])
            .ok_or_else(|| self.damage_error(number))
    }

    fn location(&self, page: usize, entry: &PageEntry) -> Result<ChunkLocation, LocatorError> {
        let pack = self.tail.packs.get(entry.pack as usize);
        Ok(ChunkLocation {
            pack: pack.ok_or_else(|| self.damage_error(page))?.id,
            offset: entry.offset,
            raw_len: entry.raw_len,
            frame_len: entry.frame_len,
        })
    }

    pub(super) fn damage_error(&self, page: usize) -> LocatorError {
        let path = self.path.clone();
        LocatorError::Damaged { path, page }
    }

    pub(super) fn is_damaged(&self) -> bool {
        self.damaged.load(Ordering::Acquire)
    }

    pub(super) fn set_damaged(&self) {
        self.damaged.store(true, Ordering::Release);
    }
}

impl FlushSpan {
    /// The combined span of adjacent runs.
    pub(super) fn union(self, other: Self) -> Self {
        Self {
            first: self.first.min(other.first),
            last: self.last.max(other.last),
        }
    }

    /// Whether a run with this span supersedes a run with span `other`.
    pub(super) fn contains(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }

    /// Seeds the run's checksums, so a stale block from another run fails them.
    pub(super) fn seed(self) -> u64 {
        self.first ^ self.last.rotate_left(32)
    }

    pub(super) fn file_name(self) -> String {
        format!("{:016x}-{:016x}.run", self.first, self.last)
    }
}

/// The fixed-size end of a run, which gives the sizes of its other parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RunTrailer {
    pub(super) entries: u64,
    pub(super) span: FlushSpan,
    pub(super) packs: u32,
    pub(super) filter_blocks: u32,
    pub(super) tail_check: u64,
}

impl RunTrailer {
    pub(super) fn encode(&self) -> [u8; TRAILER_LEN] {
        let mut bytes = [0; TRAILER_LEN];
        bytes[..8].copy_from_slice(MAGIC);
        bytes[8..16].copy_from_slice(&self.entries.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.span.first.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.span.last.to_le_bytes());
        bytes[32..36].copy_from_slice(&self.packs.to_le_bytes());
        bytes[36..40].copy_from_slice(&self.filter_blocks.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.tail_check.to_le_bytes());
        let check = XxHash3_64::oneshot(&bytes[..56]);
        bytes[56..].copy_from_slice(&check.to_le_bytes());
        bytes
    }

    fn decode(bytes: &[u8; TRAILER_LEN]) -> Option<Self> {
        let intact =
            bytes.starts_with(MAGIC) && u64_at(bytes, 56) == XxHash3_64::oneshot(&bytes[..56]);
        intact.then(|| Self {
            entries: u64_at(bytes, 8),
            span: FlushSpan {
                first: u64_at(bytes, 16),
                last: u64_at(bytes, 24),
            },
            packs: u32_at(bytes, 32),
            filter_blocks: u32_at(bytes, 36),
            tail_check: u64_at(bytes, 48),
        })
    }

    fn page_count(&self) -> u64 {
        self.entries.div_ceil(ENTRIES_PER_PAGE as u64)
    }

    /// The file length in bytes; `None` on overflow. Each page adds 8 bytes to the fence.
    fn file_len(&self) -> Option<u64> {
        let pages = self.page_count().checked_mul(PAGE_LEN as u64 + 8)?;
        let filter = u64::from(self.filter_blocks) * (BLOCK_WORDS * 8) as u64;
        let packs = u64::from(self.packs) * PACK_LEN as u64;
        pages.checked_add(filter + packs + TRAILER_LEN as u64)
    }
}

/// Reads everything but the pages. Allocation is bounded by the file length.
fn read_tail(file: &File) -> Option<RunTail> {
    let len = file.metadata().ok()?.len();
    let at = len.checked_sub(TRAILER_LEN as u64)?;
    let mut bytes = [0; TRAILER_LEN];
    file.read_exact_at(&mut bytes, at).ok()?;
    let trailer = RunTrailer::decode(&bytes).filter(|trailer| trailer.file_len() == Some(len))?;
    let at = trailer.page_count() * PAGE_LEN as u64;
    let check = XxHash3_64::with_seed(trailer.span.seed());
    let mut reader = RunMetadataReader { file, at, check };
    let fence = reader.read_words(trailer.page_count() as usize)?;
    let filter = reader.read_words(trailer.filter_blocks as usize * BLOCK_WORDS)?;
    let packs = reader.read_packs(trailer.packs as usize)?;
    let tail = RunTail {
        entries: trailer.entries,
        span: trailer.span,
        fence,
        filter: BloomFilter { words: filter },
        packs,
    };
    (reader.check.finish() == trailer.tail_check).then_some(tail)
}

/// Reads a tail front to back, a block at a time, and hashes it.
struct RunMetadataReader<'a> {
    file: &'a File,
    at: u64,
    check: XxHash3_64,
}

impl RunMetadataReader<'_> {
    fn read_words(&mut self, count: usize) -> Option<Vec<u64>> {
        self.read_items(count, |bytes: &[u8; 8]| u64::from_le_bytes(*bytes))
    }

    fn read_packs(&mut self, count: usize) -> Option<Vec<PackEntryCount>> {
        self.read_items(count, |bytes: &[u8; PACK_LEN]| PackEntryCount {
            id: PackId::from_bytes(array_at(bytes, 0)),
            entries: u32_at(bytes, 16),
        })
    }

    fn read_items<T, const LEN: usize>(
        &mut self,
        count: usize,
        decode: impl Fn(&[u8; LEN]) -> T,
    ) -> Option<Vec<T>> {
        let mut items = Vec::with_capacity(count);
        let mut block = vec![0; ITEMS_PER_READ * LEN];
        while items.len() < count {
            let bytes = &mut block[..(count - items.len()).min(ITEMS_PER_READ) * LEN];
            self.file.read_exact_at(bytes, self.at).ok()?;
            self.at += bytes.len() as u64;
            self.check.write(bytes);
            items.extend(bytes.as_chunks::<LEN>().0.iter().map(&decode));
        }
        Some(items)
    }
}

const MAGIC: &[u8; 8] = b"ANLOC1\n\0";
const TRAILER_LEN: usize = 64;
/// Bytes of a pack in the list.
const PACK_LEN: usize = 20;
const ITEMS_PER_READ: usize = 8192;
