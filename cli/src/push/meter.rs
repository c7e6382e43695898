//! Measures how far the upload of a push is. A chunk counts when it has left the machine, or when the node turns out to
//! have it. It does not count when it is read, since reading is up to 24 MiB ahead.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::client::BytesWritten;
use crate::client::send_queue::unacknowledged_bytes;
use crate::nix::LocalPath;
use crate::push::batch::UploadBatch;
use crate::push::event::{PushEvent, PushObserver, PushProgress};

/// Counts the bytes of an upload. Paths are identified by their position in the upload.
pub(super) struct ProgressMeter {
    nar_sizes: Vec<u64>,
    counts: Mutex<ByteCounts>,
}

#[derive(Default)]
struct ByteCounts {
    /// NAR bytes of each path, without those in `transfers`.
    done: Vec<u64>,
    /// Bytes of the bodies that the node has taken, without those in `transfers`.
    sent: u64,
    transfers: BTreeMap<u64, BatchTransfer>,
    next_id: u64,
}

/// The request bodies that were made of one window.
pub(super) struct BatchTransfer {
    /// The index of the path, and the uncompressed length, of each chunk.
    pub(super) chunks: Vec<(usize, u64)>,
    /// The total length of the bodies in bytes, compressed as they are sent.
    pub(super) len: u64,
    /// For each body, a live count of the bytes that were written to its socket.
    pub(super) bodies: Vec<BytesWritten>,
}

/// A transfer under way. Its bytes are no longer counted if it is dropped unfinished.
pub(super) struct TransferGuard<'a> {
    meter: &'a ProgressMeter,
    id: u64,
}

impl ProgressMeter {
    pub(super) fn new(nar_sizes: Vec<u64>) -> Self {
        let counts = Mutex::new(ByteCounts {
            done: vec![0; nar_sizes.len()],
            ..ByteCounts::default()
        });
        Self { nar_sizes, counts }
    }

    /// Emits [`PushEvent::Progress`] until the future is dropped.
    pub(super) async fn report(
        &self,
        paths: &[Arc<LocalPath>],
        batches: &[UploadBatch],
        observer: &dyn PushObserver,
    ) -> ! {
        let mut unacknowledged = 0;
        loop {
            let path = self
                .busiest_path()
                .or_else(|| self.first_unfinished(batches))
                .map(|at| &paths[at].info.path);
            observer.event(&PushEvent::Progress(self.progress(unacknowledged), path));
            sleep(INTERVAL).await;
            unacknowledged = spawn_blocking(unacknowledged_bytes).await.unwrap_or(0);
        }
    }

    /// Resets a path's count, because the path is read from its start again.
    pub(super) fn restart(&self, path: usize) {
        self.lock().done[path] = 0;
    }

    /// Counts a chunk that need not be sent.
    pub(super) fn skip(&self, path: usize, len: u64) {
        self.lock().done[path] += len;
    }

    /// Counts a path as entirely done, whether it was pushed or has failed.
    pub(super) fn end(&self, path: usize) {
        self.lock().done[path] = self.nar_sizes[path];
    }

    pub(super) fn begin(&self, transfer: BatchTransfer) -> TransferGuard<'_> {
        let mut counts = self.lock();
        let id = counts.next_id;
        counts.next_id += 1;
        counts.transfers.insert(id, transfer);
        TransferGuard { meter: self, id }
    }

    /// Returns the bytes of the finished transfers.
    pub(super) fn sent(&self) -> u64 {
        self.lock().sent
    }

    /// Returns the progress, given that `unacknowledged` of the written bytes are still in their sockets. Progress is
    /// in NAR bytes, but sockets count compressed ones, so a running transfer counts by the share that has arrived.
    fn progress(&self, unacknowledged: u64) -> PushProgress {
        let counts = self.lock();
        let mut len = 0;
        let mut written = 0;
        let mut written_plain = 0;
        for transfer in counts.transfers.values() {
            let part: u64 = transfer.bodies.iter().map(BytesWritten::bytes).sum();
            let plain: u64 = transfer.chunks.iter().map(|(_, len)| len).sum();
            len += transfer.len;
            written += part;
            written_plain += plain * part / transfer.len.max(1);
        }
        let arrived = written.saturating_sub(unacknowledged);
        let total = self.nar_sizes.iter().sum();
        let done = counts.done.iter().sum::<u64>() + written_plain * arrived / written.max(1);
        PushProgress {
            total,
            done: done.min(total),
            sent: counts.sent + arrived,
            queued: len - arrived,
        }
    }

    /// The path with the most bytes on their way.
    fn busiest_path(&self) -> Option<usize> {
        let mut bytes = BTreeMap::<usize, u64>::new();
        for transfer in self.lock().transfers.values() {
            for (path, len) in &transfer.chunks {
                *bytes.entry(*path).or_default() += len;
            }
        }
        let (path, _) = bytes.into_iter().max_by_key(|(_, len)| *len)?;
        Some(path)
    }

    fn first_unfinished(&self, batches: &[UploadBatch]) -> Option<usize> {
        let counts = self.lock();
        let mut paths = batches.iter().flat_map(|batch| &batch.paths).copied();
        paths.find(|&at| counts.done[at] < self.nar_sizes[at])
    }

    fn lock(&self) -> MutexGuard<'_, ByteCounts> {
        self.counts.lock().expect("no panic under this lock")
    }
}

impl TransferGuard<'_> {
    /// Records that the node has accepted all bodies.
    pub(super) fn finish(self) {
        let mut counts = self.meter.lock();
        if let Some(transfer) = counts.transfers.remove(&self.id) {
            counts.sent += transfer.len;
            for (path, len) in transfer.chunks {
                counts.done[path] += len;
            }
        }
    }
}

impl Drop for TransferGuard<'_> {
    fn drop(&mut self) {
        self.meter.lock().transfers.remove(&self.id);
    }
}

const INTERVAL: Duration = Duration::from_millis(500);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_count_once_they_have_left_their_socket() {
        let meter = ProgressMeter::new(vec![1000]);
        let read = |unacknowledged| {
            let progress = meter.progress(unacknowledged);
            [progress.done, progress.sent, progress.queued]
        };
        let written = BytesWritten::default();
        let transfer = || BatchTransfer {
            chunks: vec![(0, 800)],
            len: 400,
            bodies: vec![written.clone()],
        };
        meter.skip(0, 200);
        let failing = meter.begin(transfer());
        assert_eq!(read(0), [200, 0, 400]);
        written.set(400);
        assert_eq!(read(300), [400, 100, 300]);

        drop(failing);
        meter.restart(0);
        assert_eq!(read(0), [0, 0, 0]);
        meter.skip(0, 200);
        meter.begin(transfer()).finish();
        assert_eq!(read(50), [1000, 400, 0]);
    }
}
