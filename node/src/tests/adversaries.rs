//! Dishonest and faulty peers for the transfer tests. Each public function serves one bulk stream.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use attic_p2p::bulk::{BulkReceiver, BulkSender, BulkStream};
use attic_p2p::fetch::NO_SOURCE_AFTER;
use attic_p2p::provider::RETRY;
use attic_p2p::wire::{ChunkedNarId, Frame, HeldSections, WireDecoder};
use attic_store::Store;
use bytes::Bytes;
use futures::future::BoxFuture;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::cluster::exchange::stream::greeting;
use crate::tests::world::CLUSTER;

/// One bit of every frame is wrong.
pub(super) fn flip_bits(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve_wrong_chunks(stream, store, |frames, chunk| {
        let mut frame = frames[chunk].to_vec();
        let middle = frame.len() / 2;
        frame[middle] ^= 1;
        vec![frame.into()]
    }))
}

/// Sends a different chunk of the same NAR.
pub(super) fn swap_chunks(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve_wrong_chunks(stream, store, |frames, chunk| {
        vec![frames[(chunk + 1) % frames.len()].clone()]
    }))
}

pub(super) fn truncate_frames(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve_wrong_chunks(stream, store, |frames, chunk| {
        vec![frames[chunk].slice(..frames[chunk].len() - 1)]
    }))
}

/// Sends every chunk 1,000 times.
pub(super) fn flood_chunks(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve_wrong_chunks(stream, store, |frames, chunk| {
        vec![frames[chunk].clone(); 1_000]
    }))
}

/// Advertises chunks but never sends them.
pub(super) fn withhold_chunks(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve_wrong_chunks(stream, store, |_, _| Vec::new()))
}

/// Is honest, but its first streams break: one at once, and two after some chunks. Two take longer
/// to open than a download lasts without a source. Serves one test only.
pub(super) fn break_first_streams(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    static STREAMS: AtomicU32 = AtomicU32::new(0);
    Box::pin(async move {
        let number = STREAMS.fetch_add(1, Ordering::Relaxed);
        match number {
            0 => return,
            1 | 2 => sleep(NO_SOURCE_AFTER + Duration::from_millis(500)).await,
            _ => {}
        }
        let sent = AtomicU32::new(0);
        let broken = CancellationToken::new();
        let serving = serve(stream, store, |frames, req, chunk, _| {
            if number <= 2 && sent.fetch_add(1, Ordering::Relaxed) >= 3 {
                broken.cancel();
                return Vec::new();
            }
            vec![data(req, chunk, frames[chunk as usize].clone())]
        });
        broken.run_until_cancelled(serving).await;
    })
}

/// Answers only requests for whole NARs.
pub(super) fn send_only_small_nars(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut requester = RequesterStream::greet(stream).await;
        while let Some(frame) = requester.next().await {
            if let Frame::GetMany { req, objects } = frame {
                requester.send(manifest(&store, req, &objects[0])).await;
                for (chunk, frame) in (0..).zip(frames(&store, &objects[0])) {
                    requester.send(data(req, chunk, frame)).await;
                }
            }
        }
    })
}

/// Damages the last frame of a NAR, so that the receiver has accepted the others by then.
pub(super) fn damage_last_frame(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve_wrong_chunks(stream, store, |frames, chunk| {
        let mut frame = frames[chunk].to_vec();
        frame[0] ^= u8::from(chunk + 1 == frames.len());
        vec![frame.into()]
    }))
}

/// Refuses whole NARs. Says what it has only long after the manifest, and keeps its link busy
/// meanwhile. Serves one NAR of one chunk.
pub(super) fn reply_late(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut requester = RequesterStream::greet(stream).await;
        let mut query = 0;
        while let Some(frame) = requester.next().await {
            match frame {
                Frame::GetMany { req, .. } => {
                    requester.send(Frame::Busy { req, retry: RETRY }).await
                }
                Frame::HaveQuery { req, .. } => query = req,
                Frame::ManifestQuery { req, object } => {
                    requester.send(manifest(&store, req, &object)).await;
                    let reply_at = Instant::now() + NO_SOURCE_AFTER + Duration::from_secs(1);
                    while Instant::now() < reply_at {
                        requester.send(Frame::Credit { bytes: 1 }).await;
                        sleep(RETRY).await;
                    }
                    let have = HeldSections::Complete;
                    requester.send(Frame::Have { req: query, have }).await;
                }
                Frame::Get { req, object, .. } => {
                    requester
                        .send(data(req, 0, frames(&store, &object).remove(0)))
                        .await;
                }
                _ => {}
            }
        }
    })
}

/// Sends the wrong manifest.
pub(super) fn send_wrong_manifest(stream: BulkStream, _: Store) -> BoxFuture<'static, ()> {
    Box::pin(async {
        let mut requester = RequesterStream::greet(stream).await;
        while let Some(frame) = requester.next().await {
            let reply = match frame {
                Frame::HaveQuery { req, .. } => Frame::Have {
                    req,
                    have: HeldSections::Complete,
                },
                Frame::ManifestQuery { req, .. } => Frame::Manifest {
                    req,
                    offset: 0,
                    total: 1_000,
                    bytes: vec![1; 1_000].into(),
                },
                _ => continue,
            };
            requester.send(reply).await;
        }
    })
}

/// Sends a manifest one byte a second.
pub(super) fn trickle_manifest(stream: BulkStream, _: Store) -> BoxFuture<'static, ()> {
    Box::pin(begin_manifests(stream, 1, 1_000))
}

/// Sends the first part of a manifest, and then asks to be asked again.
pub(super) fn restart_manifest(stream: BulkStream, _: Store) -> BoxFuture<'static, ()> {
    Box::pin(begin_manifests(stream, 64 << 10, 1))
}

/// Answers each request for a manifest with `count` parts of `len` bytes, and then with `Busy`.
async fn begin_manifests(stream: BulkStream, len: u32, count: u32) {
    let mut requester = RequesterStream::greet(stream).await;
    while let Some(frame) = requester.next().await {
        let Frame::ManifestQuery { req, .. } = frame else {
            continue;
        };
        for number in 0..count {
            let part = Frame::Manifest {
                req,
                offset: number * len,
                total: 1 << 20,
                bytes: vec![1; len as usize].into(),
            };
            requester.send(part).await;
            sleep(Duration::from_secs(1)).await;
        }
        let retry = Duration::from_millis(10);
        requester.send(Frame::Busy { req, retry }).await;
    }
}

/// Answers a request that has a base with well-formed deltas of other bytes, and others honestly.
pub(super) fn forge_deltas(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve(stream, store, |frames, req, chunk, has_base| {
        let frame = frames[chunk as usize].clone();
        if !has_base {
            return vec![data(req, chunk, frame)];
        }
        let mut plain = zstd::decode_all(&frame[..]).unwrap();
        plain.fill(0);
        vec![delta(req, chunk, &plain)]
    }))
}

/// Sends deltas that nobody has allowed.
pub(super) fn force_deltas(stream: BulkStream, store: Store) -> BoxFuture<'static, ()> {
    Box::pin(serve(stream, store, |_, req, chunk, _| {
        vec![delta(req, chunk, &[0; 1000])]
    }))
}

fn data(req: u32, chunk: u32, bytes: Bytes) -> Frame {
    Frame::Data {
        req,
        chunk,
        last: false,
        bytes,
    }
}

fn delta(req: u32, chunk: u32, plain: &[u8]) -> Frame {
    let bytes = attic_store::delta::encode(&[], plain, usize::MAX)
        .unwrap()
        .into();
    Frame::Delta {
        req,
        chunk,
        last: false,
        bytes,
    }
}

/// Answers honestly but for the frames of chunks.
async fn serve_wrong_chunks(
    stream: BulkStream,
    store: Store,
    make_reply: fn(&[Bytes], usize) -> Vec<Bytes>,
) {
    let reply_for = |frames: &[Bytes], req, chunk: u32, _| {
        let frames = make_reply(frames, chunk as usize).into_iter();
        frames.map(|bytes| data(req, chunk, bytes)).collect()
    };
    serve(stream, store, reply_for).await;
}

/// `make_reply` gets the NAR's frames, the request's number, a chunk, and whether the request has a base.
async fn serve(
    stream: BulkStream,
    store: Store,
    make_reply: impl Fn(&[Bytes], u32, u32, bool) -> Vec<Frame>,
) {
    let mut requester = RequesterStream::greet(stream).await;
    while let Some(frame) = requester.next().await {
        match frame {
            Frame::HaveQuery { req, .. } => {
                let have = HeldSections::Complete;
                requester.send(Frame::Have { req, have }).await;
            }
            Frame::ManifestQuery { req, object } => {
                requester.send(manifest(&store, req, &object)).await;
            }
            Frame::GetMany { req, objects } => {
                requester.send(manifest(&store, req, &objects[0])).await;
                let frames = frames(&store, &objects[0]);
                for chunk in 0..frames.len() as u32 {
                    for frame in make_reply(&frames, req, chunk, false) {
                        requester.send(frame).await;
                    }
                }
            }
            Frame::Get {
                req,
                object,
                ranges,
                base,
                ..
            } => {
                let frames = frames(&store, &object);
                let chunks = ranges
                    .iter()
                    .flat_map(|range| range.first..range.first + range.count);
                for chunk in chunks {
                    for frame in make_reply(&frames, req, chunk, base.is_some()) {
                        requester.send(frame).await;
                    }
                }
            }
            _ => {}
        }
    }
}

fn manifest(store: &Store, req: u32, object: &ChunkedNarId) -> Frame {
    let manifest = store.manifest(&object.nar).unwrap().unwrap().encode();
    Frame::Manifest {
        req,
        offset: 0,
        total: manifest.len() as u32,
        bytes: manifest.into(),
    }
}

fn frames(store: &Store, object: &ChunkedNarId) -> Vec<Bytes> {
    let manifest = store.manifest(&object.nar).unwrap().unwrap();
    let frame = |id| store.frame(id).unwrap().unwrap();
    let entries = manifest.chunks().iter();
    entries.map(|entry| frame(&entry.id)).collect()
}

/// The other end of a stream.
struct RequesterStream {
    sender: BulkSender,
    receiver: BulkReceiver,
    decoder: WireDecoder,
}

impl RequesterStream {
    async fn greet(stream: BulkStream) -> Self {
        let (sender, receiver) = stream.split();
        let decoder = WireDecoder::default();
        let mut requester = Self {
            sender,
            receiver,
            decoder,
        };
        requester.send(greeting(CLUSTER)).await;
        requester
    }

    async fn next(&mut self) -> Option<Frame> {
        loop {
            if let Some(frame) = self.decoder.next().unwrap() {
                return Some(frame);
            }
            let bytes = self.receiver.receive().await.ok()??;
            self.decoder.feed(&bytes);
        }
    }

    async fn send(&mut self, frame: Frame) {
        let frame = frame.encode();
        let _ = self.sender.send(&frame.head, &frame.body).await;
    }
}
