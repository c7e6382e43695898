//! Streams a plain NAR while it is fetched from an upstream.

use std::collections::VecDeque;
use std::ops::Range;

use attic_store::Store;
use attic_store::frame::FrameDecoder;
use bytes::Bytes;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::sys::task::joined;
use crate::upstream::flight::{Follower, Landed, PullError};

/// A range of a NAR in flight.
///
/// Yields chunks in order as they are stored, reading one block ahead. The last chunk is withheld
/// until the NAR is verified, so a reader that reaches the end has the right bytes. A slow reader's
/// backlog stays on disk.
pub(crate) struct PullReader {
    follower: Follower,
    store: Store,
    /// The bytes not yet yielded.
    range: Range<u64>,
    /// Offset of the next block; earlier bytes are read or being read.
    next: u64,
    ready: VecDeque<Bytes>,
    ahead: Option<JoinHandle<Block>>,
}

/// Consecutive chunks with their offsets.
type Block = Result<Vec<(u64, Bytes)>, PullError>;

impl PullReader {
    /// A reader of `range`, clipped to the NAR's size.
    pub(crate) fn new(store: Store, follower: Follower, range: Range<u64>) -> PullReader {
        let size = follower.flight.size;
        let range = range.start.min(size)..range.end.min(size);
        PullReader {
            follower,
            store,
            next: range.start,
            range,
            ready: VecDeque::new(),
            ahead: None,
        }
    }

    /// The next bytes; `None` at the end of the range. Waits for them as long as the flight goes on.
    /// May be dropped and called again.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, PullError> {
        while self.ready.is_empty() {
            if self.range.is_empty() {
                return Ok(None);
            }
            if self.ahead.is_none() {
                self.follower.readable(self.next).await?;
                self.read_ahead()?;
            }
            if let Some(ahead) = &mut self.ahead {
                let block = joined(ahead.await);
                self.ahead = None;
                self.take(block?);
            }
            // The next block is read while this one is sent.
            self.read_ahead()?;
        }
        Ok(self.ready.pop_front())
    }

    /// Begins to read the next block, if any of its chunks are readable.
    fn read_ahead(&mut self) -> Result<(), PullError> {
        let len = self.range.end.saturating_sub(self.next).min(BLOCK_LEN);
        if len == 0 {
            return Ok(());
        }
        let chunks = self.follower.flight.readable(self.next, len)?;
        if let Some(last) = chunks.last() {
            self.next = last.end;
            let store = self.store.clone();
            self.ahead = Some(spawn_blocking(move || read_all(&store, &chunks)));
        }
        Ok(())
    }

    /// Takes a block, cut to the range.
    fn take(&mut self, block: Vec<(u64, Bytes)>) {
        for (begin, chunk) in block {
            let from = self.range.start.saturating_sub(begin) as usize;
            let to = (self.range.end - begin).min(chunk.len() as u64) as usize;
            self.range.start = begin + to as u64;
            self.ready.push_back(chunk.slice(from..to));
        }
    }
}

/// Plain bytes of chunks. Blocks.
fn read_all(store: &Store, chunks: &[Landed]) -> Block {
    let mut decoder = FrameDecoder::new();
    let mut plain = |landed: &Landed| {
        let frame = store.frame(&landed.chunk)?;
        let raw_len = (landed.end - landed.begin) as usize;
        let chunk = frame.and_then(|frame| decoder.decode(&frame, raw_len).ok());
        let chunk = chunk.ok_or(PullError::Lost(landed.chunk))?;
        Ok((landed.begin, Bytes::from(chunk)))
    };
    chunks.iter().map(&mut plain).collect()
}

/// Plain bytes read at a time, up to one chunk more.
const BLOCK_LEN: u64 = 1 << 20;
