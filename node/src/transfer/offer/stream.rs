//! Serves one peer's request stream.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::bulk::{BulkReceiver, BulkSender, BulkStream};
use attic_p2p::ids::ClusterId;
use attic_p2p::provider::Event;
use attic_p2p::wire::Frame;
use parking_lot::Mutex;
use tokio::sync::mpsc::{Receiver, Sender};
use tokio::time::{Instant, sleep_until};

use crate::transfer::exchange::Exchange;
use crate::transfer::link::{FrameReader, LinkError, greeting, send};
use crate::transfer::offer::{Incoming, StreamId};

/// The dependencies of a stream.
pub(super) struct StreamParts {
    pub(super) id: StreamId,
    pub(super) cluster: ClusterId,
    pub(super) exchange: Exchange,
    pub(super) pace: Arc<Pace>,
    pub(super) inbox: Sender<Incoming>,
}

impl StreamParts {
    /// Serves a stream until it ends, then notifies the server task.
    pub(super) async fn serve(self, stream: BulkStream, frames: Receiver<Frame>) {
        let (sender, receiver) = stream.split();
        let outcome = tokio::select! {
            outcome = self.write(sender, frames) => outcome,
            outcome = self.read(receiver) => outcome,
        };
        self.exchange.stream_ended(self.id.peer, outcome);
        let _ = self.inbox.send(Incoming::Over(self.id)).await;
    }

    async fn read(&self, receiver: BulkReceiver) -> Result<(), LinkError> {
        let (peer, mut frames) = (self.id.peer, FrameReader::new(receiver, self.cluster));
        while let Some(frame) = frames.next().await? {
            self.report(Event::Frame { peer, frame }).await;
        }
        Ok(())
    }

    /// Sends the provider's frames until the channel closes.
    async fn write(&self, mut to: BulkSender, mut queue: Receiver<Frame>) -> Result<(), LinkError> {
        send(&mut to, greeting(self.cluster).encode()).await?;
        while let Some(frame) = queue.recv().await {
            let (Frame::Data { bytes, .. } | Frame::Manifest { bytes, .. }) = &frame else {
                send(&mut to, frame.encode()).await?;
                continue;
            };
            let (peer, bytes) = (self.id.peer, bytes.len() as u64);
            self.pace.wait(bytes).await;
            send(&mut to, frame.encode()).await?;
            self.exchange.traffic().sent(peer, bytes);
            self.report(Event::Sent { peer, bytes }).await;
        }
        Ok(())
    }

    async fn report(&self, event: Event) {
        // The server task aborts its streams when it ends.
        let _ = self.inbox.send(Incoming::Event(self.id, event)).await;
    }
}

/// The rate at which all streams together send.
///
/// Senders reserve time slices in arrival order. Unused time accumulates up to [`BURST`].
pub(crate) struct Pace {
    rate: Option<NonZeroU64>,
    /// When the next bytes may leave.
    free_at: Mutex<Instant>,
}

impl Pace {
    /// Limits sending to `rate` bytes per second. `None` is unlimited.
    pub(crate) fn new(rate: Option<NonZeroU64>) -> Pace {
        let free_at = Mutex::new(Instant::now());
        Pace { rate, free_at }
    }

    /// The limit in bytes per second.
    pub(crate) fn per_second(&self) -> u64 {
        self.rate.map_or(u64::MAX, NonZeroU64::get)
    }

    /// The time that the next call of [`Pace::wait`] would take.
    pub(crate) fn backlog(&self) -> Duration {
        self.free_at.lock().duration_since(Instant::now())
    }

    /// Waits until `bytes` may be sent. Cancelling wastes the slice.
    pub(crate) async fn wait(&self, bytes: u64) {
        if let Some(rate) = self.rate {
            sleep_until(self.slice(Instant::now(), bytes, rate)).await;
        }
    }

    fn slice(&self, now: Instant, bytes: u64, rate: NonZeroU64) -> Instant {
        let micros = bytes.saturating_mul(1_000_000) / rate;
        let mut free_at = self.free_at.lock();
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let begin = (*free_at).max(earliest);
        *free_at = begin + Duration::from_micros(micros);
        begin
    }
}

/// Maximum accumulated idle time.
const BURST: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_pace_holds_on_average_and_allows_a_short_burst() {
        let rate = NonZeroU64::new(1_000_000).unwrap();
        let pace = Pace::new(Some(rate));
        let now = Instant::now() + Duration::from_secs(1);
        // 50 ms are saved up, and the next second takes a million bytes.
        let last = (0..105).map(|_| pace.slice(now, 10_000, rate)).last();
        let wait = last.unwrap() - now;
        assert_eq!(wait.as_millis(), 990, "{wait:?}");
    }
}
