//! The progress of one download of a NAR. This module does no I/O.
//!
//! Blocks are either appended in order, or are the chunks of a manifest. Offsets exist in two encodings: plain, and as
//! frames.

use std::collections::BTreeMap;
use std::ops::Range;

use attic_p2p::ids::NodeId;
use attic_p2p::wire::SectionSet;

use crate::fetch::download::block::Block;
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::spec::{DownloadPurpose, NarEncoding, WithheldBytes};

/// The mutable state of a download, which `Download` shares through a watch channel.
///
/// The slots are in the order of the NAR. Blocks may arrive in any order, but are checked and released from the front.
/// A pass-through discards a released block, and any other download keeps it on disk.
#[derive(Default)]
pub(super) struct DownloadState {
    slots: Vec<BlockSlot>,
    /// The sections that have arrived completely, once the manifest is known.
    pub(super) sections: Option<SectionSet>,
    is_pass_through: bool,
    pub(super) withheld: WithheldBytes,
    /// Whether readers may begin, because every block has arrived or has a source.
    pub(super) is_available: bool,
    /// Whether a source is sending chunks, even if for another download. This one is then not stalled, only waiting.
    pub(super) is_queued: bool,
    /// Whether a public cache could deliver the NAR too. The members then first send the NARs that only they have.
    pub(super) is_replaceable: bool,
    /// The number of leading blocks that the verification has processed.
    pub(super) checked: usize,
    /// Whether a pass-through has skipped chunks, as its reader began mid-NAR. Only chunk hashes can then be checked.
    pub(super) is_partial: bool,
    /// The number of leading blocks that no longer take memory.
    released_blocks: usize,
    pub(super) handles: Vec<DownloadPurpose>,
    /// Counts all handles ever opened, as `readers_opened` does for readers.
    pub(super) handles_opened: u64,
    /// Maps the id of each reader to its encoding and the offset of its next byte.
    pub(super) readers: BTreeMap<u64, (NarEncoding, u64)>,
    pub(super) readers_opened: u64,
    /// `readers_opened` at the last `give_up` of a handle. The download waits only for later readers to reconnect.
    pub(super) readers_given_up: u64,
    /// Whether a reader has taken a block. The download can then no longer restart.
    pub(super) was_read: bool,
    /// The peers that requested this NAR from this node, and so download it too.
    pub(super) requesters: Vec<NodeId>,
    /// Whether a caller waits for the NAR to be stored.
    pub(super) is_urgent: bool,
    pub(super) verified: Option<Result<(), DownloadError>>,
    pub(super) stored: Option<Result<(), DownloadError>>,
}

/// A block's end offsets in both encodings (`frames_end` is 0 without a manifest), and the block once it has arrived.
struct BlockSlot {
    plain_end: u64,
    frames_end: u64,
    block: Option<Block>,
}

impl BlockSlot {
    fn end(&self, encoding: NarEncoding) -> u64 {
        match encoding {
            NarEncoding::Plain => self.plain_end,
            NarEncoding::Frames => self.frames_end,
        }
    }
}

impl DownloadState {
    pub(super) fn new(withheld: WithheldBytes, is_pass_through: bool) -> Self {
        Self {
            is_pass_through,
            withheld,
            ..Self::default()
        }
    }

    pub(super) fn create_slots(&mut self, map: &ChunkMap) {
        let mut plain_end = 0;
        let mut frames_end = 0;
        let slots = map.manifest.chunks().iter().map(|entry| {
            plain_end += u64::from(entry.raw_len);
            frames_end += u64::from(entry.frame_len);
            BlockSlot {
                plain_end,
                frames_end,
                block: None,
            }
        });
        self.slots = slots.collect();
        self.sections = Some(SectionSet::empty(map.layout.sections()));
    }

    pub(super) fn put(&mut self, map: &ChunkMap, chunk: u32, block: Block) {
        if (chunk as usize) < self.released_blocks {
            return;
        }
        self.slots[chunk as usize].block.get_or_insert(block);
        let section = map.layout.section_of(chunk);
        let mut chunks = map.layout.chunks_of(section).rev();
        if chunks.all(|chunk| self.block(chunk as usize).is_some())
            && let Some(sections) = &mut self.sections
        {
            sections.insert(section);
        }
    }

    pub(super) fn append(&mut self, block: Block) {
        let start = self.block_start(self.slots.len(), NarEncoding::Plain);
        self.slots.push(BlockSlot {
            plain_end: start + u64::from(block.plain_len),
            frames_end: 0,
            block: Some(block),
        });
        self.is_available = true;
    }

    /// Marks the next `count` blocks as checked. With `uncache`, it also drops their uncompressed bytes from memory.
    pub(super) fn mark_checked(&mut self, count: usize, uncache: bool) {
        if uncache {
            for slot in self.slots.iter_mut().skip(self.checked).take(count) {
                if let Some(block) = &mut slot.block {
                    block.uncache();
                }
            }
        }
        self.checked += count;
    }

    /// Discards all blocks, so that the transfer can be retried from the beginning.
    pub(super) fn restart(&mut self, withheld: WithheldBytes) {
        self.slots.clear();
        self.checked = 0;
        self.released_blocks = 0;
        self.withheld = withheld;
    }

    pub(super) fn block(&self, index: usize) -> Option<&Block> {
        self.slots.get(index)?.block.as_ref()
    }

    pub(super) fn all_blocks(&self) -> Vec<Option<Block>> {
        self.slots.iter().map(|slot| slot.block.clone()).collect()
    }

    /// Returns the blocks from `index` up to the first gap, each with its range in the NAR.
    pub(super) fn consecutive_blocks(
        &self,
        index: usize,
        encoding: NarEncoding,
    ) -> impl Iterator<Item = (Range<u64>, &Block)> {
        (index..).map_while(move |index| {
            let block = self.block(index)?;
            let range = self.block_start(index, encoding)..self.slots[index].end(encoding);
            Some((range, block))
        })
    }

    /// Returns the index of the block that contains a byte, or the number of blocks if none contains it yet.
    pub(super) fn index_at(&self, encoding: NarEncoding, position: u64) -> usize {
        self.slots
            .partition_point(|slot| slot.end(encoding) <= position)
    }

    fn block_start(&self, index: usize, encoding: NarEncoding) -> u64 {
        let before = index.checked_sub(1);
        before.map_or(0, |before| self.slots[before].end(encoding))
    }

    /// Returns the number of uncompressed bytes that were appended and are not released.
    pub(super) fn buffered_len(&self) -> u64 {
        self.block_start(self.slots.len(), NarEncoding::Plain)
            - self.block_start(self.released_blocks, NarEncoding::Plain)
    }

    /// Returns the first chunk that a reader waits for, or else the number of chunks. A pass-through advances at its
    /// reader's pace, so it returns the first chunk that is not released.
    pub(super) fn first_needed_chunk(&self) -> usize {
        if self.is_pass_through {
            return self.released_blocks;
        }
        let start = self.is_awaiting_reader().then_some(0);
        let positions = self.reader_indices().chain(start);
        let first = positions
            .filter_map(|from| (from.max(self.checked)..).find(|at| self.block(*at).is_none()))
            .min();
        first.unwrap_or(self.slots.len())
    }

    pub(super) fn has_client(&self) -> bool {
        self.handles.iter().any(|purpose| purpose.is_for_client())
    }

    /// Returns whether a client waits for the source. A pass-through whose reader lags behind waits for that instead.
    pub(super) fn keeps_client_waiting(&self) -> bool {
        let has_unread_block = self.reader_indices().any(|at| self.block(at).is_some());
        let waits_for_reader = self.is_pass_through && has_unread_block;
        self.handles.contains(&DownloadPurpose::Client) && !waits_for_reader
    }

    /// Returns whether a client has yet to open its reader. It is expected to begin at the first block.
    fn is_awaiting_reader(&self) -> bool {
        self.readers_opened == 0 && self.has_client()
    }

    fn reader_indices(&self) -> impl Iterator<Item = usize> {
        let readers = self.readers.values();
        readers.map(|(encoding, position)| self.index_at(*encoding, *position))
    }

    /// Frees the memory of the blocks that are checked and that every reader, including an expected one, has passed.
    pub(super) fn release_memory(&mut self) {
        let without_readers = if self.is_awaiting_reader() {
            0
        } else {
            self.slots.len()
        };
        let passed = self.reader_indices().min().unwrap_or(without_readers);
        let is_chunked_pass_through = self.is_pass_through && self.sections.is_some();
        // If the first read is of a later range, the chunks before it are skipped, so the NAR cannot be hashed.
        self.is_partial |= is_chunked_pass_through && !self.was_read && passed > self.checked;
        let end = if self.is_partial {
            passed
        } else {
            passed.min(self.checked)
        };
        for slot in self.slots.iter_mut().take(end).skip(self.released_blocks) {
            match &mut slot.block {
                Some(block) if !self.is_pass_through => block.uncache(),
                block => *block = None,
            }
        }
        self.released_blocks = self.released_blocks.max(end);
    }
}
