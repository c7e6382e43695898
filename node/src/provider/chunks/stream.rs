//! Serves one peer's request stream.

use attic_p2p::bulk::{BulkReceiver, BulkSender, BulkStream};
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::provider::Event;
use attic_p2p::wire::{Encoded, Frame};
use tokio::sync::mpsc::{Receiver, Sender};

use crate::exchange::Exchange;
use crate::exchange::stream::{FrameReader, LinkError, greeting, send};

/// A message from a stream to the server task.
pub(super) enum Incoming {
    /// A frame was received or sent.
    Event(StreamId, Event),
    /// The stream ended.
    Over(StreamId),
}

/// Distinguishes successive streams of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct StreamId {
    pub(super) peer: NodeId,
    pub(super) number: u64,
}

/// The dependencies of a stream.
pub(super) struct StreamParts {
    pub(super) id: StreamId,
    pub(super) cluster: ClusterId,
    pub(super) exchange: Exchange,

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
        let peer = self.id.peer;
        let mut frames = FrameReader::new(receiver, self.cluster);
        while let Some(frame) = frames.next().await? {
            self.report(Event::Frame { peer, frame }).await;
        }
        Ok(())
    }

    /// Sends the provider's frames until the channel closes.
    async fn write(&self, mut to: BulkSender, mut queue: Receiver<Frame>) -> Result<(), LinkError> {
        send(&mut to, greeting(self.cluster).encode()).await?;
        while let Some(frame) = queue.recv().await {
            let (Frame::Data { bytes, .. }
            | Frame::Delta { bytes, .. }
            | Frame::Manifest { bytes, .. }) = &frame
            else {
                send(&mut to, frame.encode()).await?;
                continue;
            };
            let peer = self.id.peer;
            let bytes = bytes.len() as u64;
            self.send_within_limit(&mut to, frame.encode()).await?;
            self.exchange.traffic().sent(peer, bytes);
            self.report(Event::Sent { peer, bytes }).await;
        }
        Ok(())
    }

    async fn send_within_limit(
        &self,
        to: &mut BulkSender,
        frame: Encoded,
    ) -> Result<(), LinkError> {
        let mut head = &frame.head[..];
        let mut rest = &frame.body[..];
        while !head.is_empty() || !rest.is_empty() {
            let slice = self.exchange.uploads().admit_slice(rest).await;
            to.send(std::mem::take(&mut head), slice).await?;
            rest = &rest[slice.len()..];
        }
        Ok(())
    }

    async fn report(&self, event: Event) {
        // The server task aborts its streams when it ends.
        let _ = self.inbox.send(Incoming::Event(self.id, event)).await;
    }
}
