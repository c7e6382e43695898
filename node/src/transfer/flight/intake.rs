//! Verifies untrusted frames and stores their chunks. Runs on a blocking thread.

use attic_p2p::fetch::Event;
use attic_store::{ChunkId, ImportError};

use crate::transfer::flight::arrival::Arrival;
use crate::transfer::flight::plan::Plan;
use crate::transfer::flight::state::Shared;
use crate::transfer::link::is_pinned;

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
) -> Result<Vec<Event>, ImportError> {
    if let Some(window) = &flight.window {
        return Ok(window.take_in(plan, &arrivals));
    }
    let fits = |arrival: &Arrival| is_pinned(&arrival.received.bytes, plan.entry(arrival.chunk));
    let mut good: Vec<bool> = arrivals.iter().map(fits).collect();
    let unknown = |index: &usize| good[*index] && !flight.is_held(arrivals[*index].chunk);
    let unknown: Vec<usize> = (0..arrivals.len()).filter(unknown).collect();
    let frame = |index: &usize| -> (ChunkId, u32, &[u8]) {
        let arrival = &arrivals[*index];
        let entry = plan.entry(arrival.chunk);
        (entry.id, entry.raw_len, &arrival.received.bytes)
    };
    let frames: Vec<_> = unknown.iter().map(frame).collect();
    if !store(flight, &frames)? {
        // The store names a chunk, of which there may be a good and a bad frame.
        for (index, frame) in unknown.iter().zip(frames) {
            good[*index] = store(flight, &[frame])?;
        }
    }
    let checked = |(arrival, good): (&Arrival, _)| arrival.checked(good);
    Ok(arrivals.iter().zip(good).map(checked).collect())
}

/// Stores frames. False if one of them does not hold its chunk.
fn store(flight: &Shared, frames: &[(ChunkId, u32, &[u8])]) -> Result<bool, ImportError> {
    match flight.store.put_frames(&flight.lease, frames) {
        Ok(()) => Ok(true),
        Err(ImportError::Frame { .. } | ImportError::WrongChunk(_)) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Frames stored per batch: twice the store's parallelism.
pub(super) const BATCH_MAX: usize = 32;
