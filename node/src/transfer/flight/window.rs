//! A NAR that is passed on to one client without being stored, because there is no room for it.
//!
//! Frames stay in memory until the client takes them, in order and once each. Fetching runs at most
//! [`AHEAD_MAX`] ahead of the client. Chunks already in the store are read from it.

use std::collections::BTreeMap;

use attic_p2p::fetch::Event;
use attic_store::frame::FrameDecoder;
use attic_store::{ChunkId, Imported, NarHash, Sha256};
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;

use crate::transfer::flight::FlightError;
use crate::transfer::flight::arrival::Arrival;
use crate::transfer::flight::plan::Plan;
use crate::transfer::link::is_pinned;

/// Frames buffered for the client.
pub(super) struct Window {
    /// Keyed by chunk index.
    frames: Mutex<BTreeMap<u32, Bytes>>,
    /// The next chunk to hash, and the hash of all before it. `None` for a client that begins in the middle.
    digest: Mutex<Option<(u32, Sha256)>>,
    _turn: OwnedSemaphorePermit,
}

impl Window {
    /// `turn` is a permit that limits the number of windows, and so their memory.
    pub(super) fn new(turn: OwnedSemaphorePermit) -> Window {
        Window {
            frames: Mutex::default(),
            digest: Mutex::new(Some((0, Sha256::default()))),
            _turn: turn,
        }
    }

    /// Verifies frames and their chunks against the manifest, and buffers the good ones.
    pub(super) fn take_in(&self, plan: &Plan, arrivals: &[Arrival]) -> Vec<Event> {
        let mut decoder = FrameDecoder::new();
        let check = |arrival: &Arrival| {
            let (entry, frame) = (plan.entry(arrival.chunk), &arrival.received.bytes);
            let is_chunk = |chunk: Vec<u8>| ChunkId::of(&chunk) == entry.id;
            let decoded = decoder.decode(frame, entry.raw_len as usize);
            let good = is_pinned(frame, entry) && decoded.is_ok_and(is_chunk);
            if good {
                // A copy: the frame may share the buffer of others.
                let frame = Bytes::copy_from_slice(frame);
                self.frames.lock().insert(arrival.chunk, frame);
            }
            arrival.checked(good)
        };
        arrivals.iter().map(check).collect()
    }

    pub(super) fn take(&self, chunk: u32) -> Option<Bytes> {
        self.frames.lock().remove(&chunk)
    }

    /// Hashes the next chunk that the client gets. Fails at the last chunk of a wrong NAR.
    pub(super) fn check(
        &self,
        nar: &NarHash,
        plan: &Plan,
        (chunk, plain): (u32, &[u8]),
    ) -> Result<(), FlightError> {
        let mut state = self.digest.lock();
        let Some((_, mut digest)) = state.take().filter(|(next, _)| *next == chunk) else {
            return Ok(());
        };
        digest.update(plain);
        if chunk + 1 < plan.layout.chunks() {
            *state = Some((chunk + 1, digest));
            return Ok(());
        }
        let is_it = digest.finish() == *nar.as_bytes();
        is_it.then_some(()).ok_or(FlightError::WrongNar)
    }
}

/// The import result of a fully streamed NAR, from its manifest. Nothing is stored.
pub(super) fn passed_on(plan: &Plan) -> Imported {
    let manifest = &plan.manifest;
    Imported {
        nar_hash: *manifest.nar_hash(),
        nar_size: manifest.nar_size(),
        file_hash: *manifest.file_hash(),
        file_size: manifest.file_size(),
        new_raw_bytes: 0,
        new_bytes: 0,
    }
}

/// Compressed bytes fetched ahead of the client, plus up to one segment.
pub(super) const AHEAD_MAX: u64 = 2 << 20;

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use attic_p2p::wire::Layout;
    use attic_store::FileHash;
    use attic_store::frame::{FrameEncoder, check};
    use attic_store::manifest::{Manifest, ManifestEntry};
    use tokio::sync::Semaphore;

    use super::*;

    /// A manifest may list the chunks of a different NAR.
    #[test]
    fn the_last_chunk_of_a_wrong_nar_is_withheld() {
        let entry = |chunk: &&[u8]| {
            let frame = FrameEncoder::new().encode(chunk).unwrap();
            ManifestEntry {
                id: ChunkId::of(chunk),
                raw_len: chunk.len() as u32,
                frame_len: frame.len() as u32,
                frame_check: check(&frame),
            }
        };
        let chunks = [&b"one"[..], b"three"];
        let entries = chunks.iter().map(entry).collect();
        let right = NarHash::of(&chunks.concat());
        let manifest = Manifest::new(right, FileHash::from_bytes([0; 32]), entries, Vec::new());
        let manifest = manifest.unwrap();
        let layout = Layout::of(&manifest).unwrap();
        let plan = Plan::new(manifest, Bytes::new(), layout);
        for (nar, is_right) in [(right, true), (NarHash::from_bytes([9; 32]), false)] {
            let turn = Arc::new(Semaphore::new(1)).try_acquire_owned();
            let window = Window::new(turn.unwrap());
            assert!(window.check(&nar, &plan, (0, chunks[0])).is_ok());
            let last = window.check(&nar, &plan, (1, chunks[1]));
            assert_eq!(last.is_ok(), is_right, "{last:?}");
        }
    }
}
