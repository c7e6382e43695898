//! For any frames from two peers, a provider stays within its limits, does not panic and reads only
//! requested chunks.
//!
//! The first byte of each piece selects the sender and whether pending actions run.
//!
//! In `p2p/`: `cargo +nightly fuzz run provider`.

#![no_main]

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::provider::{LocalCopy, ProviderAction, ProviderEvent, ProviderScheduler};
use attic_p2p::wire::{ChunkedNarId, Frame, HeldSections, NarLayout, WireDecoder};
use bytes::Bytes;
use libfuzzer_sys::fuzz_target;

fuzz_target!(|input: &[u8]| {
    let mut harness = ProviderHarness::new();
    for (number, part) in input.chunks(PART_LEN).enumerate() {
        let Some((first, bytes)) = part.split_first() else {
            continue;
        };
        let peer = NodeId::from_bytes([first % 2; 32]);
        let mut decoder = WireDecoder::default();
        decoder.feed(bytes);
        while let Ok(Some(frame)) = decoder.next() {
            harness.step(number, ProviderEvent::Frame { peer, frame });
        }
        match first % 5 {
            0 => harness.work(number),
            1 => harness.step(number, ProviderEvent::PeerGone { peer }),
            _ => harness.step(number, ProviderEvent::Tick),
        }
    }
    harness.work(input.len());
});

/// A provider and its pending actions.
struct ProviderHarness {
    provider: ProviderScheduler,
    layout: Arc<NarLayout>,
    waiting: Vec<ProviderAction>,
}

impl ProviderHarness {
    fn new() -> ProviderHarness {
        let layout = NarLayout::new([CHUNK_LEN; CHUNKS]).expect("the layout is valid");
        ProviderHarness {
            provider: ProviderScheduler::default(),
            layout: Arc::new(layout),
            waiting: Vec::new(),
        }
    }

    fn step(&mut self, seconds: usize, event: ProviderEvent) {
        let now = Duration::from_secs(seconds as u64);
        for action in self.provider.handle(now, event) {
            match action {
                ProviderAction::LookUp { .. } | ProviderAction::Read { .. } => {
                    self.waiting.push(action)
                }
                ProviderAction::Send { peer, frame } => self.sent(seconds, peer, &frame),
            }
        }
    }

    fn sent(&mut self, seconds: usize, peer: NodeId, frame: &Frame) {
        let bytes = match frame {
            Frame::Data { bytes, chunk, .. } | Frame::Delta { bytes, chunk, .. } => {
                assert!((*chunk as usize) < CHUNKS);
                bytes.len()
            }
            Frame::Manifest { bytes, .. } => bytes.len(),
            _ => return,
        };
        let bytes = bytes as u64;
        self.step(seconds, ProviderEvent::Sent { peer, bytes });
    }

    /// Runs all pending actions.
    fn work(&mut self, seconds: usize) {
        for _ in 0..WORK_MAX {
            let Some(action) = self.waiting.pop() else {
                return;
            };
            let event = match action {
                ProviderAction::LookUp { task, object, .. } => match self.local_copy(&object) {
                    Some(copy) => ProviderEvent::Found { task, copy },
                    None => ProviderEvent::Absent { task },
                },
                ProviderAction::Read {
                    task,
                    offer: Some(offer),
                    ..
                } if offer.region.offset % 2 == 0 => {
                    let bytes = Bytes::from_static(&[7; CHUNK_LEN as usize / 5]);
                    ProviderEvent::Delta { task, bytes }
                }
                ProviderAction::Read { task, chunk, .. } => {
                    assert!((chunk as usize) < CHUNKS);
                    let bytes = Some(Bytes::from_static(&[7; CHUNK_LEN as usize]));
                    ProviderEvent::Read { task, bytes }
                }
                ProviderAction::Send { .. } => continue,
            };
            self.step(seconds, event);
        }
    }

    /// Half of all objects exist.
    fn local_copy(&self, object: &ChunkedNarId) -> Option<LocalCopy> {
        let manifest = Bytes::from_static(&[1; 3000]);
        let is_there = object.nar.as_bytes()[0].is_multiple_of(2);
        is_there.then(|| LocalCopy {
            is_remote: false,
            layout: Arc::clone(&self.layout),
            have: HeldSections::Complete,
            manifest,
        })
    }
}

const CHUNKS: usize = 40;
const CHUNK_LEN: u32 = 1000;
/// Fits the longest frame of a requester.
const PART_LEN: usize = 700;
/// Bounds the chain of lookups and reads. A provider does no more work than was requested.
const WORK_MAX: usize = 100_000;
