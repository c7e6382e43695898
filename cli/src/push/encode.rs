//! Puts the chunks of a push into request bodies, on a bounded number of threads. Each chunk becomes a record, whose
//! frame is compressed if it leaves the machine.

use std::sync::{Arc, Mutex};

use attic_node_core::api::wire::{CHUNK_HEADER_LEN, ChunkHeader};
use attic_store::frame::{FrameEncoder, frame_len_max};
use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio::task::{JoinError, JoinHandle, spawn_blocking};

use super::window::{ChunkWindow, WindowChunk};

#[derive(Clone)]
pub(super) struct EncoderPool {
    permits: Arc<Semaphore>,
    make: fn() -> FrameEncoder,
    /// Idle encoders, at most one per permit, reused because their tables are large.
    spare: Arc<Mutex<Vec<FrameEncoder>>>,
}

impl EncoderPool {
    /// Encodes at most `threads` chunks at once, with encoders created by `make`.
    pub(super) fn new(threads: usize, make: fn() -> FrameEncoder) -> Self {
        Self {
            permits: Arc::new(Semaphore::new(threads)),
            make,
            spare: Arc::default(),
        }
    }

    /// Encodes `chunks` into request bodies, each a list of segments to be sent one after the other. No body is longer
    /// than `body_max`, as long as every single record is shorter.
    ///
    /// Dropping the future stops encoding after the groups in progress.
    pub(super) async fn encode(
        &self,
        window: &Arc<ChunkWindow>,
        chunks: Vec<WindowChunk>,
        body_max: usize,
    ) -> Result<Vec<Vec<Bytes>>, JoinError> {
        let mut groups = Vec::new();
        // Half a body leaves space for the headers, and for frames that are larger than their chunks.
        let group_len = GROUP_LEN.min(body_max / 2);
        for group in split(chunks, |chunk| chunk.len() as usize, group_len) {
            groups.push(self.spawn(Arc::clone(window), group).await);
        }
        let mut records = Vec::new();
        for group in groups {
            records.push(group.await?);
        }
        Ok(split(records, Bytes::len, body_max))
    }

    async fn spawn(&self, window: Arc<ChunkWindow>, chunks: Vec<WindowChunk>) -> JoinHandle<Bytes> {
        let permit = Arc::clone(&self.permits)
            .acquire_owned()
            .await
            .expect("the semaphore is never closed");
        let spare = Arc::clone(&self.spare);
        let make = self.make;
        spawn_blocking(move || {
            let spare = || spare.lock().expect("no panic under this lock");
            let idle = spare().pop();
            let mut encoder = idle.unwrap_or_else(make);
            let records = encode(&mut encoder, &window, &chunks);
            spare().push(encoder);
            drop(permit);
            records
        })
    }
}

fn encode(encoder: &mut FrameEncoder, window: &ChunkWindow, chunks: &[WindowChunk]) -> Bytes {
    let record_len_max = |chunk| CHUNK_HEADER_LEN + frame_len_max(window.plain(chunk).len());
    let mut records = Vec::with_capacity(chunks.iter().map(record_len_max).sum());
    for chunk in chunks {
        let plain = window.plain(chunk);
        let start = records.len();
        records.resize(start + CHUNK_HEADER_LEN, 0);
        let frame_len = encoder
            .encode_into(plain, &mut records)
            .expect("the chunker keeps to a frame's bounds");
        let header = ChunkHeader {
            id: chunk.id,
            raw_len: plain.len() as u32,
            frame_len: frame_len as u32,
        };
        records[start..start + CHUNK_HEADER_LEN].copy_from_slice(&header.to_bytes());
    }
    records.shrink_to_fit();
    records.into()
}

/// Splits `items`, in order, into groups of at most `len_max` bytes. A longer item is a group of its own.
pub(super) fn split<T>(items: Vec<T>, len_of: fn(&T) -> usize, len_max: usize) -> Vec<Vec<T>> {
    let mut groups: Vec<Vec<T>> = Vec::new();
    let mut len = 0;
    for item in items {
        len += len_of(&item);
        match groups.last_mut() {
            Some(group) if len <= len_max => group.push(item),
            _ => {
                len = len_of(&item);
                groups.push(vec![item]);
            }
        }
    }
    groups
}

/// The most uncompressed bytes that one thread encodes at a time.
const GROUP_LEN: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::nix::LocalPath;
    use crate::push::window::{WINDOW_LEN, WindowPool, read};
    use crate::push::{PushEvent, PushObserver};

    struct NullObserver;

    impl PushObserver for NullObserver {
        fn event(&self, _: &PushEvent<'_>) {}
    }

    /// An encoder is created only when none is idle, so their number is the peak concurrency.
    async fn encoders_used(threads: usize) -> usize {
        let dir = tempfile::tempdir().unwrap();
        let location = dir.path().join("text");
        let text: Vec<u8> = (0..400_000u32)
            .flat_map(|n| n.to_string().into_bytes())
            .cycle()
            .take(3 * WINDOW_LEN)
            .collect();
        fs::write(&location, &text).unwrap();
        let info = crate::fixtures::info(0, text.len() as u64 + 112, &[]);
        let path = Arc::new(LocalPath::new(info, location));
        let encoders = EncoderPool::new(threads, FrameEncoder::for_sending);
        let pool = WindowPool::new(1);
        let mut windows = read(vec![path], None, Arc::new(NullObserver), pool);
        let mut encoding = Vec::new();
        while let Some(window) = windows.recv().await {
            let window = Arc::new(window.unwrap());
            let encoders = encoders.clone();
            encoding.push(tokio::spawn(async move {
                let chunks = window.chunks.clone();
                encoders.encode(&window, chunks, usize::MAX).await.unwrap()
            }));
        }
        for encoding in encoding {
            assert!(!encoding.await.unwrap().is_empty());
        }
        encoders.spare.lock().unwrap().len()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn no_more_threads_compress_than_are_allowed() {
        assert_eq!(encoders_used(1).await, 1);
        assert!((1..=2).contains(&encoders_used(2).await));
        assert!((1..=3).contains(&encoders_used(3).await));
    }
}
