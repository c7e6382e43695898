//! Serves the adversary's bulk streams, with the wrong chunks and manifests that its mode calls for.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard};
use std::time::Duration;

use attic_p2p::bulk::{BulkError, BulkReceiver, BulkSender, BulkStream};
use attic_p2p::ids::{ClusterId, ManifestId, NodeId};
use attic_p2p::network::NetworkHandle;
use attic_p2p::wire::{
    CREDIT_WINDOW, ChunkRange, ChunkedNarId, Frame, HeldSections, NarLayout, PROTOCOL, StreamHello,
    WireDecoder,
};
use attic_store::manifest::Manifest;
use bytes::{Bytes, BytesMut};
use tokio::time::timeout;

use super::mode::AdversaryMode;

/// Serves the bulk streams that peers open, and misbehaves as the mode requires.
pub(super) struct MaliciousBulkServer {
    network: NetworkHandle,
    cluster: ClusterId,
    mode: AdversaryMode,
    /// Manifests from honest nodes. Peers need the manifest before they request chunks.
    manifests: Mutex<BTreeMap<ChunkedNarId, Bytes>>,
}

impl MaliciousBulkServer {
    pub(super) fn new(
        network: NetworkHandle,
        cluster: ClusterId,
        mode: AdversaryMode,
    ) -> MaliciousBulkServer {
        MaliciousBulkServer {
            network,
            cluster,
            mode,
            manifests: Mutex::default(),
        }
    }

    /// Answers one stream to its end.
    pub(super) async fn serve(&self, stream: BulkStream) {
        let requester = stream.node();
        // The requester may have closed the stream.
        let _ = self.respond(&mut FrameStream::new(stream), requester).await;
    }

    async fn respond(&self, frames: &mut FrameStream, requester: NodeId) -> Result<(), BulkError> {
        frames.send(self.greeting()).await?;
        while let Some(frame) = frames.next().await? {
            match frame {
                Frame::HaveQuery { req, .. } => {
                    // Wrong chunks would get it banned, which wrong pulls must not.
                    let have = match self.mode {
                        AdversaryMode::WrongPulls => HeldSections::Nothing,
                        _ => HeldSections::Complete,
                    };
                    frames.send(Frame::Have { req, have }).await?;
                }
                Frame::ManifestQuery { req, object } => {
                    let manifest = match self.mode {
                        AdversaryMode::WrongManifest => Some(Bytes::from(vec![1; 1000])),
                        AdversaryMode::NoManifest => continue,
                        _ => self.manifest(object, requester).await,
                    };
                    frames.send_manifest(req, manifest).await?;
                }
                Frame::Get {
                    req,
                    object,
                    ranges,
                    ..
                } => self.send_chunks(frames, req, object, &ranges).await?,
                _ => {}
            }
        }
        Ok(())
    }

    async fn send_chunks(
        &self,
        frames: &mut FrameStream,
        req: u32,
        object: ChunkedNarId,
        ranges: &[ChunkRange],
    ) -> Result<(), BulkError> {
        match self.mode {
            AdversaryMode::Silent => return Ok(()),
            AdversaryMode::NotFound => {
                return frames.send(Frame::NotFound { req, chunk: None }).await;
            }
            AdversaryMode::GarbageFrames => return frames.sender.send(&[0xee; 4096], &[]).await,
            _ => {}
        }
        let layout = self.layout(&object);
        let chunks = |range: &ChunkRange| range.first..range.first + range.count;
        for chunk in ranges.iter().flat_map(chunks) {
            let len = layout.as_ref().map_or(1 << 16, |layout| match chunk {
                chunk if chunk < layout.chunk_count() => layout.chunk_len(chunk),
                _ => 1,
            });
            let len = match self.mode {
                AdversaryMode::WrongLengths => (len - 1).max(1),
                _ => len,
            };
            let bytes = Bytes::from(vec![0x66; usize::try_from(len).unwrap_or(1)]);
            loop {
                let frame = Frame::Data {
                    req,
                    chunk,
                    last: false,
                    bytes: bytes.clone(),
                };
                frames.send(frame).await?;
                if self.mode != AdversaryMode::Endless {
                    break;
                }
            }
        }
        Ok(())
    }

    fn manifests(&self) -> MutexGuard<'_, BTreeMap<ChunkedNarId, Bytes>> {
        self.manifests.lock().expect("no panic under this lock")
    }

    fn layout(&self, object: &ChunkedNarId) -> Option<NarLayout> {
        NarLayout::from_manifest(&Manifest::decode(self.manifests().get(object)?).ok()?).ok()
    }

    /// Gets an object's manifest from a peer other than `requester`.
    async fn manifest(&self, object: ChunkedNarId, requester: NodeId) -> Option<Bytes> {
        if let Some(manifest) = self.manifests().get(&object) {
            return Some(manifest.clone());
        }
        for peer in self.network.peers() {
            let fetched = timeout(FETCH_TIME, self.fetch(peer.node, object));
            if peer.node != requester
                && let Ok(Some(manifest)) = fetched.await
            {
                self.manifests().insert(object, manifest.clone());
                return Some(manifest);
            }
        }
        None
    }

    async fn fetch(&self, from: NodeId, object: ChunkedNarId) -> Option<Bytes> {
        let mut frames = FrameStream::new(self.network.open_bulk(from).await.ok()?);
        frames.send(self.greeting()).await.ok()?;
        let req = 1;
        frames
            .send(Frame::ManifestQuery { req, object })
            .await
            .ok()?;
        let mut buffer = BytesMut::new();
        while let Some(frame) = frames.next().await.ok()? {
            match frame {
                Frame::Manifest { total, bytes, .. } => {
                    buffer.extend_from_slice(&bytes);
                    if buffer.len() >= total as usize {
                        let bytes = buffer.freeze();
                        return (ManifestId::of(&bytes) == object.manifest).then_some(bytes);
                    }
                }
                Frame::NotFound { .. } | Frame::Error { .. } | Frame::Busy { .. } => return None,
                _ => {}
            }
        }
        None
    }

    fn greeting(&self) -> Frame {
        Frame::Hello(StreamHello {
            protocol: PROTOCOL,
            capabilities: 0,
            window: CREDIT_WINDOW,
            cluster: self.cluster,
        })
    }
}

/// Frames in both directions.
struct FrameStream {
    sender: BulkSender,
    receiver: BulkReceiver,
    decoder: WireDecoder,
}

impl FrameStream {
    fn new(stream: BulkStream) -> FrameStream {
        let (sender, receiver) = stream.split();
        FrameStream {
            sender,
            receiver,
            decoder: WireDecoder::default(),
        }
    }

    /// The next frame; `None` at the end or on malformed input.
    async fn next(&mut self) -> Result<Option<Frame>, BulkError> {
        loop {
            match self.decoder.next() {
                Ok(Some(frame)) => return Ok(Some(frame)),
                Ok(None) => {}
                Err(_) => return Ok(None),
            }
            let Some(bytes) = self.receiver.receive().await? else {
                return Ok(None);
            };
            self.decoder.feed(&bytes);
        }
    }

    async fn send(&mut self, frame: Frame) -> Result<(), BulkError> {
        let frame = frame.encode();
        self.sender.send(&frame.head, &frame.body).await
    }

    async fn send_manifest(&mut self, req: u32, manifest: Option<Bytes>) -> Result<(), BulkError> {
        let Some(bytes) = manifest else {
            return self.send(Frame::NotFound { req, chunk: None }).await;
        };
        for (number, part) in bytes.chunks(MANIFEST_PART_LEN).enumerate() {
            let frame = Frame::Manifest {
                req,
                offset: (number * MANIFEST_PART_LEN) as u32,
                total: bytes.len() as u32,
                bytes: bytes.slice_ref(part),
            };
            self.send(frame).await?;
        }
        Ok(())
    }
}

/// The part size that honest nodes use.
const MANIFEST_PART_LEN: usize = 64 << 10;
const FETCH_TIME: Duration = Duration::from_secs(3);
