//! Tracks which chunks of a download are stored, requested or *open* (neither), by section.

use std::sync::Arc;

use crate::wire::{ChunkRange, NarLayout, RANGES_MAX, SectionSet};

#[derive(Debug)]
pub(super) struct ChunkStates {
    layout: Arc<NarLayout>,
    /// The number of requests for each chunk, or [`STORED`].
    request_counts: Vec<u8>,
    /// For each section, the number of chunks that are not stored.
    missing: Vec<u32>,
    /// For each section, the number of open chunks.
    open: Vec<u32>,
    pub(super) stored: SectionSet,
}

impl ChunkStates {
    pub(super) fn new(layout: Arc<NarLayout>) -> Self {
        let counts: Vec<u32> = (0..layout.sections())
            .map(|section| layout.chunks_of(section).len() as u32)
            .collect();
        Self {
            request_counts: vec![0; layout.chunk_count() as usize],
            missing: counts.clone(),
            open: counts,
            stored: SectionSet::empty(layout.sections()),
            layout,
        }
    }

    pub(super) fn is_stored(&self, chunk: u32) -> bool {
        self.request_counts[chunk as usize] == STORED
    }

    pub(super) fn request_count(&self, chunk: u32) -> u8 {
        match self.request_counts[chunk as usize] {
            STORED => 0,
            request_count => request_count,
        }
    }

    pub(super) fn open_chunk_count(&self, section: u32) -> u32 {
        self.open[section as usize]
    }

    pub(super) fn is_started(&self, section: u32) -> bool {
        (self.open_chunk_count(section) as usize) < self.layout.chunks_of(section).len()
    }

    /// Marks a chunk as stored, unless it is out of range. Returns the section that this completes.
    pub(super) fn mark_stored(&mut self, chunk: u32) -> Option<u32> {
        let request_count = std::mem::replace(self.request_counts.get_mut(chunk as usize)?, STORED);
        if request_count == STORED {
            return None;
        }
        let section = self.layout.section_of(chunk);
        self.open[section as usize] -= u32::from(request_count == 0);
        self.missing[section as usize] -= 1;
        (self.missing[section as usize] == 0 && self.stored.insert(section)).then_some(section)
    }

    /// Adds a request for the chunk, which must not be stored.
    pub(super) fn add_request(&mut self, chunk: u32) {
        let requested = &mut self.request_counts[chunk as usize];
        if *requested == 0 {
            self.open[self.layout.section_of(chunk) as usize] -= 1;
        }
        *requested = (*requested + 1).min(STORED - 1);
    }

    /// Removes a request for the chunk. Does nothing if the chunk is stored.
    pub(super) fn remove_request(&mut self, chunk: u32) {
        let requested = &mut self.request_counts[chunk as usize];
        match *requested {
            0 | STORED => {}
            1 => {
                *requested = 0;
                self.open[self.layout.section_of(chunk) as usize] += 1;
            }
            _ => *requested -= 1,
        }
    }

    /// The chunks for one request: the first open ones of a section, as many as fit into `bytes` but at least one. They
    /// form at most [`RANGES_MAX`] consecutive runs, the limit of a request on the wire.
    pub(super) fn next_block(&self, section: u32, bytes: u64) -> Vec<u32> {
        let mut block: Vec<u32> = Vec::new();
        let mut len = 0;
        let mut runs = 0;
        for chunk in self.layout.chunks_of(section) {
            if self.request_counts[chunk as usize] != 0 {
                continue;
            }
            runs += usize::from(block.last().is_none_or(|last| last + 1 != chunk));
            len += self.layout.chunk_len(chunk);
            if (len > bytes && !block.is_empty()) || runs > RANGES_MAX {
                break;
            }
            block.push(chunk);
        }
        block
    }
}

/// Merges ascending chunk indexes into ranges.
pub(super) fn to_ranges(chunks: &[u32]) -> Vec<ChunkRange> {
    let mut ranges: Vec<ChunkRange> = Vec::new();
    for &first in chunks {
        match ranges.last_mut() {
            Some(range) if range.first + range.count == first => range.count += 1,
            _ => ranges.push(ChunkRange { first, count: 1 }),
        }
    }
    ranges
}

const STORED: u8 = u8::MAX;
