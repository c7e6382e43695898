//! Verifies untrusted frames and stores their chunks. Runs on a blocking thread.

use attic_store::{ChunkId, ImportError};

use crate::transfer::flight::arrival::{Arrival, Checked};
use crate::transfer::flight::plan::{Plan, is_pinned};
use crate::transfer::flight::state::Shared;

/// Verifies frames and stores the good ones, in memory if the NAR is only streamed. Releases the
/// credit of all frames on return.
///
/// A frame is good if it is the very frame the manifest names and holds the chunk it names.
///
/// **Errors**: the store failed; no arrival gets a result.
pub(super) fn take_in(
    flight: &Shared,
    plan: &Plan,
    arrivals: Vec<Arrival>,
) -> Result<Vec<Checked>, ImportError> {
    if let Some(window) = &flight.window {
        return Ok(window.take_in(plan, &arrivals));
    }
    let frame = |arrival: &Arrival| -> bool {
        is_pinned(arrival.received.bytes(), plan.entry(arrival.chunk))
    };
    let mut good: Vec<bool> = arrivals.iter().map(frame).collect();
    let unknown = |index: &usize| good[*index] && !flight.is_held(arrivals[*index].chunk);
    let unknown: Vec<usize> = (0..arrivals.len()).filter(unknown).collect();
    let frame = |index: &usize| -> (ChunkId, u32, &[u8]) {
        let arrival = &arrivals[*index];
        let entry = plan.entry(arrival.chunk);
        (entry.id, entry.raw_len, arrival.received.bytes())
    };
    let frames: Vec<_> = unknown.iter().map(frame).collect();
    match flight.store.put_frames(&flight.lease, &frames) {
        Ok(()) => {}
        // The error names a chunk, of which there may be a good and a bad frame.
        Err(ImportError::Frame { .. } | ImportError::WrongChunk(_)) => {
            for (index, frame) in unknown.iter().zip(&frames) {
                good[*index] = is_chunk(flight, frame)?;
            }
        }
        Err(error) => return Err(error),
    }
    let checked = arrivals.iter().zip(good);
    Ok(checked
        .map(|(arrival, good)| arrival.checked(good))
        .collect())
}

/// Stores one frame, if it holds its chunk.
fn is_chunk(flight: &Shared, frame: &(ChunkId, u32, &[u8])) -> Result<bool, ImportError> {
    let (id, raw_len, bytes) = frame;
    match flight.store.put_frame(&flight.lease, *id, *raw_len, bytes) {
        Ok(()) => Ok(true),
        Err(ImportError::Frame { .. } | ImportError::WrongChunk(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Frames stored per batch: twice the store's parallelism.
pub(super) const BATCH_MAX: usize = 32;
