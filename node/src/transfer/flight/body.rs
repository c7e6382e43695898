//! Reads a NAR while it is being fetched.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use attic_store::frame::FrameDecoder;
use bytes::Bytes;
use tokio::sync::watch;
use tokio::task::{JoinHandle, spawn_blocking};

use crate::metrics::Source;
use crate::sys::task::joined;
use crate::transfer::flight::plan::Plan;
use crate::transfer::flight::state::{Shared, Stage};
use crate::transfer::flight::{FlightError, Follower};

/// A range of a NAR in flight: of its `.nar.zst`, or of the plain bytes.
///
/// Yields the manifest's chunks in order as they arrive. The last chunk is withheld until the whole
/// NAR is verified, so a reader that reaches the end has the right bytes. Reads one block ahead.
pub(crate) struct FlightReader {
    follower: Follower,
    plan: Arc<Plan>,
    landings: watch::Receiver<()>,
    form: Form,
    /// Each chunk's offset in this form, followed by the total length.
    offsets: Vec<u64>,
    number: u64,
    /// The remaining bytes.
    range: Range<u64>,
    /// The next chunk to read.
    chunk: u32,
    ready: VecDeque<(Source, Bytes)>,
    ahead: Option<JoinHandle<Block>>,
}

/// Consecutive chunks, as they are read.
type Block = Result<Vec<Bytes>, FlightError>;

/// The form in which chunks are read.
#[derive(Clone, Copy)]
enum Form {
    Frames,
    Plain,
}

/// The chunk containing `position`, clamped to the last chunk.
fn chunk_at(offsets: &[u64], position: u64) -> u32 {
    offsets[1..offsets.len() - 1].partition_point(|offset| *offset <= position) as u32
}

impl FlightReader {
    /// Reads a range of the `.nar.zst`, clipped to its size. `None` until the manifest is known.
    pub(crate) fn frames(follower: Follower, range: Range<u64>) -> Option<FlightReader> {
        FlightReader::new(follower, Form::Frames, range)
    }

    /// Like `frames`, for the uncompressed NAR.
    pub(crate) fn plain(follower: Follower, range: Range<u64>) -> Option<FlightReader> {
        FlightReader::new(follower, Form::Plain, range)
    }

    fn new(follower: Follower, form: Form, range: Range<u64>) -> Option<FlightReader> {
        let flight = &follower.flight;
        let plan = Arc::clone(flight.plan()?);
        let (mut offsets, mut size) = (vec![0], 0);
        for entry in plan.manifest.chunks() {
            size += u64::from(match form {
                Form::Frames => entry.frame_len,
                Form::Plain => entry.raw_len,
            });
            offsets.push(size);
        }
        let range = range.start.min(size)..range.end.min(size);
        let chunk = chunk_at(&offsets, range.start);
        let (number, landings) = (flight.reads(chunk), flight.landings());
        Some(FlightReader {
            follower,
            plan,
            landings,
            form,
            offsets,
            number,
            range,
            chunk,
            ready: VecDeque::new(),
            ahead: None,
        })
    }

    /// The next bytes, and where they came from; `None` at the end of the range. Waits for them as long
    /// as the flight goes on. Cancel safe.
    ///
    /// **Errors**: the error that ended the flight, or [`FlightError::Lost`] if a chunk cannot be
    /// read back. Earlier bytes are valid.
    pub(crate) async fn next(&mut self) -> Result<Option<(Source, Bytes)>, FlightError> {
        self.begun().await?;
        Ok(self.ready.pop_front())
    }

    /// Waits until there is something to yield, or nothing more will come. Cancel safe.
    pub(crate) async fn begun(&mut self) -> Result<(), FlightError> {
        while self.ready.is_empty() && !self.range.is_empty() {
            if self.ahead.is_none() {
                let count = self.landed().await?;
                self.read(count);
            }
            if let Some(ahead) = &mut self.ahead {
                let block = joined(ahead.await);
                self.ahead = None;
                self.take(block?);
            }
            // The next block is read while this one is sent.
            let count = self.here()?;
            if count > 0 {
                self.read(count);
            }
        }
        Ok(())
    }

    /// Waits until the next chunk may be read; returns how many may.
    async fn landed(&mut self) -> Result<u32, FlightError> {
        loop {
            self.landings.mark_unchanged();
            if let count @ 1.. = self.here()? {
                return Ok(count);
            }
            self.landings.changed().await.or(Err(FlightError::Ended))?;
        }
    }

    /// How many chunks may be read now, up to a block.
    fn here(&self) -> Result<u32, FlightError> {
        let all = self.plan.layout.chunks();
        let readable = match self.follower.flight.stage() {
            Stage::Failed(error) => return Err(error),
            Stage::Landed(_) => all,
            Stage::Searching | Stage::Promised => all - 1,
        };
        let end = self.end().min(readable);
        let offset = |chunk: u32| self.offsets[chunk as usize];
        let in_block = |chunk: &u32| offset(*chunk) - offset(self.chunk) < BLOCK_LEN;
        let wanted = (self.chunk..end).take_while(in_block).count() as u32;
        Ok(self.follower.flight.held_run(self.chunk, wanted))
    }

    /// One past the last chunk of the range.
    fn end(&self) -> u32 {
        let last = self.range.end.checked_sub(1);
        last.map_or(0, |last| chunk_at(&self.offsets, last) + 1)
    }

    /// Begins to read the next chunks.
    fn read(&mut self, count: u32) {
        let chunks = self.chunk..self.chunk + count;
        self.chunk = chunks.end;
        let next = (chunks.end < self.end()).then_some(chunks.end);
        self.follower.flight.reads_on(self.number, next);
        let (flight, plan) = (Arc::clone(&self.follower.flight), Arc::clone(&self.plan));
        let form = self.form;
        self.ahead = Some(spawn_blocking(move || read(&flight, &plan, form, chunks)));
    }

    /// Takes a block, cut to the range.
    fn take(&mut self, block: Vec<Bytes>) {
        let first = self.chunk - block.len() as u32;
        for (chunk, bytes) in (first..).zip(block) {
            let begin = self.offsets[chunk as usize];
            let from = (self.range.start - begin) as usize;
            let to = (self.range.end - begin).min(bytes.len() as u64) as usize;
            self.range.start = begin + to as u64;
            let source = self.follower.flight.source(chunk);
            self.ready.push_back((source, bytes.slice(from..to)));
        }
    }
}

impl Drop for FlightReader {
    fn drop(&mut self) {
        self.follower.flight.reads_on(self.number, None);
    }
}

/// Reads fetched chunks. Blocks.
fn read(flight: &Shared, plan: &Plan, form: Form, chunks: Range<u32>) -> Block {
    let mut decoder = FrameDecoder::new();
    let mut read = |chunk| -> Result<Bytes, FlightError> {
        let entry = plan.entry(chunk);
        let lost = || FlightError::Lost(entry.id);
        let frame = match flight.window.as_ref().and_then(|window| window.take(chunk)) {
            Some(frame) => frame,
            None => flight.frame(entry)?.ok_or_else(lost)?,
        };
        if let (Form::Frames, None) = (form, &flight.window) {
            return Ok(frame);
        }
        let plain = decoder.decode(&frame, entry.raw_len as usize);
        let plain = plain.map_err(|_| lost())?;
        if let Some(window) = &flight.window {
            window.check(&flight.wanted.nar, plan, (chunk, &plain))?;
        }
        Ok(match form {
            Form::Frames => frame,
            Form::Plain => plain.into(),
        })
    };
    chunks.map(&mut read).collect()
}

/// Bytes read at a time, rounded up to whole chunks.
const BLOCK_LEN: u64 = 1 << 20;
