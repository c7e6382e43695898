//! Encodes and searches the pages of a run. A page is the unit that a lookup reads and verifies.
//!
//! **Shape**: 4096 bytes, little endian: 85 entries, their XXH3 (8 bytes), and 8 zero bytes. The hash uses the run's
//! [seed](super::run::FlushSpan::seed), so a page of another run fails it. An entry is a chunk id (32 bytes), then the
//! pack's number, the offset, and the raw and compressed lengths (4 each). A run's last page is padded with zeros.

use std::ops::Range;

use twox_hash::XxHash3_64;

use crate::fields::{array_at, u32_at};
use crate::hash::ChunkId;

/// One copy of a chunk. `pack` is the number of its pack in the run's list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct PageEntry {
    pub(super) id: ChunkId,
    pub(super) pack: u32,
    pub(super) offset: u32,
    pub(super) raw_len: u32,
    pub(super) frame_len: u32,
}

impl PageEntry {
    fn decode(bytes: &[u8; ENTRY_LEN]) -> Self {
        Self {
            id: ChunkId::from_bytes(array_at(bytes, 0)),
            pack: u32_at(bytes, 32),
            offset: u32_at(bytes, 36),
            raw_len: u32_at(bytes, 40),
            frame_len: u32_at(bytes, 44),
        }
    }

    fn encode(&self) -> [u8; ENTRY_LEN] {
        let mut bytes = [0; ENTRY_LEN];
        bytes[..32].copy_from_slice(self.id.as_bytes());
        let numbers = [self.pack, self.offset, self.raw_len, self.frame_len];
        for (part, number) in bytes[32..].as_chunks_mut().0.iter_mut().zip(numbers) {
            *part = number.to_le_bytes();
        }
        bytes
    }
}

/// Encodes at most [`ENTRIES_PER_PAGE`] entries as a page.
pub(super) fn encode(entries: &[PageEntry], seed: u64) -> [u8; PAGE_LEN] {
    let mut bytes = [0; PAGE_LEN];
    for (part, entry) in bytes[..CHECK_AT].as_chunks_mut().0.iter_mut().zip(entries) {
        *part = entry.encode();
    }
    let check = XxHash3_64::oneshot_with_seed(seed, &bytes[..CHECK_AT]);
    bytes[CHECK_AT..CHECK_AT + 8].copy_from_slice(&check.to_le_bytes());
    bytes
}

/// An undamaged page.
pub(super) struct RunPage<'a> {
    entries: &'a [[u8; ENTRY_LEN]],
}

impl<'a> RunPage<'a> {
    /// The page in `bytes` with `len` entries; `None` if it is damaged.
    pub(super) fn check(bytes: &'a [u8; PAGE_LEN], len: usize, seed: u64) -> Option<RunPage<'a>> {
        let (body, rest) = bytes.split_at(CHECK_AT);
        let check = XxHash3_64::oneshot_with_seed(seed, body);
        let (entries, _) = body.as_chunks::<ENTRY_LEN>();
        (rest[..8] == check.to_le_bytes()).then_some(RunPage {
            entries: entries.get(..len)?,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The `n`-th entry; `n` is below [`len`](Self::len).
    pub(super) fn entry(&self, n: usize) -> PageEntry {
        PageEntry::decode(&self.entries[n])
    }

    /// The index range of a chunk's entries.
    pub(super) fn find(&self, id: &ChunkId) -> Range<usize> {
        let entries = self.entries;
        let id = &id.as_bytes()[..];
        let start = entries.partition_point(|entry| &entry[..32] < id);
        let rest = entries[start..].iter();
        start..start + rest.take_while(|entry| entry.starts_with(id)).count()
    }
}

pub(super) const PAGE_LEN: usize = 4096;
pub(super) const ENTRIES_PER_PAGE: usize = 85;
const ENTRY_LEN: usize = 48;
const CHECK_AT: usize = ENTRIES_PER_PAGE * ENTRY_LEN;

#[cfg(test)]
mod tests {
    use super::{ENTRIES_PER_PAGE, PageEntry, RunPage, encode};
    use crate::hash::ChunkId;

    fn entries() -> Vec<PageEntry> {
        let entry = |n: u32| PageEntry {
            id: ChunkId::from_bytes([(n / 3 * 2) as u8; 32]),
            pack: n,
            offset: n * 1000,
            raw_len: u32::MAX - n,
            frame_len: 7,
        };
        (0..ENTRIES_PER_PAGE as u32).map(entry).collect()
    }

    #[test]
    fn page_gives_back_its_entries() {
        for len in [0, 1, 84, 85] {
            let bytes = encode(&entries()[..len], 9);
            let page = RunPage::check(&bytes, len, 9).expect("undamaged");
            let read: Vec<PageEntry> = (0..page.len()).map(|n| page.entry(n)).collect();
            assert_eq!(read, entries()[..len]);
        }
    }

    #[test]
    fn page_finds_all_copies_of_a_chunk_and_only_those() {
        let bytes = encode(&entries(), 9);
        let page = RunPage::check(&bytes, ENTRIES_PER_PAGE, 9).expect("undamaged");
        for (byte, copies) in [(0, 0..3), (1, 3..3), (2, 3..6), (56, 84..85), (57, 85..85)] {
            assert_eq!(
                page.find(&ChunkId::from_bytes([byte; 32])),
                copies,
                "{byte}"
            );
        }
    }

    #[test]
    fn page_with_any_entry_changed_or_of_another_run_is_refused() {
        let bytes = encode(&entries(), 9);
        assert!(RunPage::check(&bytes, ENTRIES_PER_PAGE, 10).is_none());
        for at in 0..4088 {
            let mut bad = bytes;
            bad[at] ^= 0x10;
            assert!(
                RunPage::check(&bad, ENTRIES_PER_PAGE, 9).is_none(),
                "byte {at}"
            );
        }
    }
}
