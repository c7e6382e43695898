//! Drives the provider of each host, which looks up, reads and sends requested chunks.

use std::time::Duration;

use attic_p2p::ids::NodeId;
use attic_p2p::provider::{self, LocalCopy, ProviderTaskId};
use attic_p2p::wire::{ChunkedNarId, Frame, HeldSections};
use bytes::Bytes;

use crate::content::ChunkIdentity;
use crate::index::HostIndex;
use crate::mutant::Mutant;
use crate::scenario::HostBehaviour;
use crate::world::exchange::slot;
use crate::world::{HostTimer, SimulatedWorld};

impl SimulatedWorld {
    pub(crate) fn drive_provider(&mut self, at: HostIndex, event: provider::ProviderEvent) {
        let now = self.now();
        let host = &mut self.hosts[at];
        let actions = host.provider.handle(host.clock.monotonic(now), event);
        for action in actions {
            match action {
                provider::ProviderAction::LookUp { task, peer, object } => {
                    let event = self.look_up(at, task, peer, object);
                    self.set_timer(at, Duration::ZERO, HostTimer::Provider(event));
                }
                provider::ProviderAction::Read {
                    task,
                    object,
                    chunk,
                    offer,
                } => {
                    let event = match self.read(at, object, chunk) {
                        Some(frame) if offer.is_some() => {
                            let bytes = frame.slice(..frame.len().div_ceil(FRAME_PER_DELTA));
                            provider::ProviderEvent::Delta { task, bytes }
                        }
                        bytes => provider::ProviderEvent::Read { task, bytes },
                    };
                    self.set_timer(at, READ_TIME, HostTimer::Provider(event));
                }
                provider::ProviderAction::Send { peer, frame } => {
                    if let Some(to) = self.index(peer) {
                        let identity = self.identity(at, to, &frame);
                        self.send_frame(at, to, frame, identity);
                    }
                }
            }
        }
    }

    fn look_up(
        &self,
        at: HostIndex,
        task: ProviderTaskId,
        peer: NodeId,
        object: ChunkedNarId,
    ) -> provider::ProviderEvent {
        let host = &self.hosts[at];
        let may_read = self.has_mutant(Mutant::AdmitsAnybody) || !host.gate.is_revoked(peer);
        if !may_read {
            return provider::ProviderEvent::Absent { task };
        }
        let Some(nar) = self.content.by_object(&object) else {
            return provider::ProviderEvent::Absent { task };
        };
        let is_complete =
            host.store.complete.contains(&nar) || host.behaviour == HostBehaviour::Boasts;
        let have = match host.downloads.get(&nar) {
            _ if is_complete => HeldSections::Complete,
            Some(download) => HeldSections::Partial(download.fetch.stored().clone()),
            None => return provider::ProviderEvent::Absent { task },
        };
        let copy = LocalCopy {
            is_remote: false,
            layout: self.content.nars[nar].layout.clone(),
            have,
            manifest: Bytes::new(),
        };
        provider::ProviderEvent::Found { task, copy }
    }

    fn read(&self, at: HostIndex, object: ChunkedNarId, chunk: u32) -> Option<Bytes> {
        let host = &self.hosts[at];
        self.content.by_object(&object).and_then(|nar| {
            let download = host.downloads.get(&nar);
            let has_arrived = download.is_some_and(|download| download.chunks[chunk as usize]);
            let is_stored = host.store.complete.contains(&nar) || has_arrived;
            let len = self.content.nars[nar].layout.chunk_len(chunk);
            is_stored.then(|| zeros(len))
        })
    }

    /// The true identity of the bytes in an outgoing frame.
    fn identity(&self, at: HostIndex, to: HostIndex, frame: &Frame) -> ChunkIdentity {
        let host = &self.hosts[at];
        if let Frame::Data { req, chunk, .. } | Frame::Delta { req, chunk, .. } = *frame
            && let Some(&nar) = self.hosts[to].slots.get(slot(req))
            && host.behaviour != HostBehaviour::Lies
            && !host.store.wrong.contains(&(nar, chunk))
        {
            return ChunkIdentity::Chunk(nar, chunk);
        }
        ChunkIdentity::Junk
    }

    /// Schedules the provider's expiry sweep, which runs every second while it is busy.
    pub(crate) fn sweep_soon(&mut self, at: HostIndex) {
        if !std::mem::replace(&mut self.hosts[at].sweeping, true) {
            self.set_timer(at, SWEEP_EVERY, HostTimer::Sweep);
        }
    }

    pub(crate) fn sweep(&mut self, at: HostIndex) {
        self.hosts[at].sweeping = false;
        self.drive_provider(at, provider::ProviderEvent::Tick);
        if self.hosts[at].provider.stats().requests > 0 {
            self.sweep_soon(at);
        }
    }
}

fn zeros(len: u64) -> Bytes {
    static ZEROS: [u8; 1 << 20] = [0; 1 << 20];
    Bytes::from_static(&ZEROS[..len as usize])
}

/// A frame is so many times as long as its delta.
const FRAME_PER_DELTA: usize = 5;
const READ_TIME: Duration = Duration::from_micros(100);
const SWEEP_EVERY: Duration = Duration::from_secs(1);
