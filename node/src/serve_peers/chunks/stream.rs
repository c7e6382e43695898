//! Serves one peer's stream of chunk requests: passes its protocol frames to the server task, which schedules all
//! uploads, and writes that task's replies. Short replies are batched, because each write costs a packet.

use std::mem::take;

use attic_p2p::bulk::{BulkReceiver, BulkSender, BulkStream, FRAME_LEN_MAX};
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::provider::ProviderEvent;
use attic_p2p::wire::{EncodedFrame, Frame};
use tokio::sync::mpsc::{Receiver, Sender};

use crate::cluster::exchange::ChunkExchange;
use crate::cluster::exchange::stream::{BATCH_LEN_MAX, FrameReader, StreamError, greeting, send};

pub(super) enum StreamMessage {
    /// A frame was received or sent.
    Event(StreamId, ProviderEvent),
    Ended(StreamId),
}

/// Distinguishes successive streams of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamId {
    pub(super) peer: NodeId,
    pub(super) number: u64,
}

/// The task that reads and writes one peer's stream.
pub(super) struct StreamTask {
    pub(super) id: StreamId,
    pub(super) cluster: ClusterId,
    /// The state that all transfers share: the upload rate limit, the traffic counters and the bans.
    pub(super) exchange: ChunkExchange,
    pub(super) inbox: Sender<StreamMessage>,
}

impl StreamTask {
    /// Serves a stream until it ends, bans the peer if it broke the protocol, and notifies the server task.
    pub(super) async fn serve(self, stream: BulkStream, frames: Receiver<Frame>) {
        let (sender, receiver) = stream.split();
        let outcome = tokio::select! {
            outcome = self.write(sender, frames) => outcome,
            outcome = self.read(receiver) => outcome,
        };
        self.exchange.on_stream_ended(self.id.peer, outcome);
        let _ = self.inbox.send(StreamMessage::Ended(self.id)).await;
    }

    async fn read(&self, receiver: BulkReceiver) -> Result<(), StreamError> {
        let peer = self.id.peer;
        let mut frames = FrameReader::new(receiver, self.cluster);
        while let Some(frame) = frames.next().await? {
            self.report(ProviderEvent::Frame { peer, frame }).await;
        }
        Ok(())
    }

    /// Sends the server task's frames until the channel closes.
    async fn write(
        &self,
        mut sender: BulkSender,
        mut queue: Receiver<Frame>,
    ) -> Result<(), StreamError> {
        send(&mut sender, greeting(self.cluster).encode()).await?;
        let peer = self.id.peer;
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(frame) = queue.recv().await {
            let frame = frame.encode();
            bytes += frame.body.len() as u64;
            self.add_to_batch(&mut sender, &mut batch, frame).await?;
            if !batch.is_empty() && (queue.is_empty() || batch.len() >= BATCH_LEN_MAX) {
                sender.send(&take(&mut batch), &[]).await?;
            }
            // The server task limits the unsent bytes for each peer, so they are reported only once they are written.
            if batch.is_empty() && bytes > 0 {
                let bytes = take(&mut bytes);
                self.exchange.traffic().add_sent(peer, bytes);
                self.report(ProviderEvent::Sent { peer, bytes }).await;
            }
        }
        Ok(())
    }

    /// Adds a short frame to the batch. A long or rate-limited one is sent at once, in slices that the limit admits.
    async fn add_to_batch(
        &self,
        sender: &mut BulkSender,
        batch: &mut Vec<u8>,
        frame: EncodedFrame,
    ) -> Result<(), StreamError> {
        let uploads = self.exchange.uploads();
        batch.extend_from_slice(&frame.head);
        if frame.body.len() < BATCH_LEN_MAX && !uploads.is_limited() {
            batch.extend_from_slice(&frame.body);
            return Ok(());
        }
        let mut rest = &frame.body[..];
        while !rest.is_empty() {
            let len_max = rest.len().min(FRAME_LEN_MAX - batch.len());
            let slice = uploads.admit_slice(&rest[..len_max]).await;
            sender.send(&take(batch), slice).await?;
            rest = &rest[slice.len()..];
        }
        Ok(())
    }

    async fn report(&self, event: ProviderEvent) {
        // The server task aborts its streams when it ends.
        let _ = self.inbox.send(StreamMessage::Event(self.id, event)).await;
    }
}
