//! Writes a run page by page. Only its tail grows in memory: the fence, the Bloom filter and the list of packs.

use std::hash::Hasher;
use std::io::{self, BufWriter, Write};
use std::path::{Path, PathBuf};

use twox_hash::XxHash3_64;

use crate::atomic_file::{AtomicFile, DEFAULT_MODE};
use crate::bloom::{BloomFilter, id_word};
use crate::locator::page::{self, ENTRIES_PER_PAGE, PageEntry};
use crate::locator::run::{FlushSpan, PackEntryCount, RunTail, RunTrailer, SortedRun};
use crate::pack_id::PackId;

/// Writes a run to a temporary file, which is removed on drop.
pub(super) struct RunWriter {
    path: PathBuf,
    out: BufWriter<AtomicFile>,
    tail: RunTail,
    page: Vec<PageEntry>,
}

impl RunWriter {
    /// Starts a run of these packs. `span` names the file and seeds its checksums. `entries_max` sizes the Bloom
    /// filter.
    pub(super) fn create(
        dir: &Path,
        span: FlushSpan,
        packs: impl IntoIterator<Item = PackId>,
        entries_max: u64,
    ) -> io::Result<Self> {
        let path = dir.join(span.file_name());
        let file = AtomicFile::create(&path, DEFAULT_MODE)?;
        let packs = packs
            .into_iter()
            .map(|id| PackEntryCount { id, entries: 0 });
        let tail = RunTail {
            entries: 0,
            span,
            fence: Vec::new(),
            filter: BloomFilter::with_capacity(entries_max),
            packs: packs.collect(),
        };
        Ok(Self {
            path,
            out: BufWriter::with_capacity(BUFFER_LEN, file),
            tail,
            page: Vec::with_capacity(ENTRIES_PER_PAGE),
        })
    }

    /// Appends an entry. Ids must not decrease, and the entry's pack must be in the list.
    pub(super) fn push(&mut self, entry: PageEntry) -> io::Result<()> {
        if self.page.is_empty() {
            self.tail.fence.push(id_word(&entry.id, 0));
        }
        self.tail.filter.insert(&entry.id);
        if let Some(pack) = self.tail.packs.get_mut(entry.pack as usize) {
            pack.entries += 1;
        }
        self.tail.entries += 1;
        self.page.push(entry);
        if self.page.len() == ENTRIES_PER_PAGE {
            self.end_page()?;
        }
        Ok(())
    }

    /// Completes the file, renames it into place and returns the open run. The data is synced first, so that a crash
    /// leaves no damaged run. The rename is not synced, because a lost run is rebuilt from the packs.
    pub(super) fn finish(mut self) -> io::Result<SortedRun> {
        if !self.page.is_empty() {
            self.end_page()?;
        }
        let tail_check = self.write_tail()?;
        let trailer = RunTrailer {
            entries: self.tail.entries,
            span: self.tail.span,
            packs: self.tail.packs.len() as u32,
            filter_blocks: self.tail.filter.blocks(),
            tail_check,
        };
        self.out.write_all(&trailer.encode())?;
        let file = self.out.into_inner().map_err(|error| error.into_error())?;
        file.file().sync_data()?;
        let file = file.commit_unsynced()?;
        Ok(SortedRun::new(self.path, file, self.tail))
    }

    fn end_page(&mut self) -> io::Result<()> {
        self.out
            .write_all(&page::encode(&self.page, self.tail.span.seed()))?;
        self.page.clear();
        Ok(())
    }

    /// Writes fence, filter and packs; returns their checksum.
    fn write_tail(&mut self) -> io::Result<u64> {
        let mut check = XxHash3_64::with_seed(self.tail.span.seed());
        let mut put = |bytes: &[u8]| {
            check.write(bytes);
            self.out.write_all(bytes)
        };
        for word in self.tail.fence.iter().chain(&self.tail.filter.words) {
            put(&word.to_le_bytes())?;
        }
        for pack in &self.tail.packs {
            put(pack.id.as_bytes())?;
            put(&pack.entries.to_le_bytes())?;
        }
        Ok(check.finish())
    }
}

const BUFFER_LEN: usize = 256 << 10;
