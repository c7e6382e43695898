//! The provider's state for one peer: its queued requests and its flow control. Times count from any fixed moment.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use attic_store::delta::BaseRegion;
use bytes::Bytes;

use crate::wire::{
    CREDIT_WINDOW, ChunkRange, ChunkedNarId, DeltaBaseName, Frame, MANIFEST_PART_LEN_MAX,
    NarLayout, RequestNumber, RequestPriority,
};

#[derive(Debug)]
pub(super) struct ServedPeer {
    /// The replies that are being sent, in order.
    pub(super) responses: VecDeque<PendingResponse>,
    /// The number of requests whose object is being looked up.
    pub(super) pending_lookups: usize,
    /// Bytes that are read, or being read from the disk, and not yet sent.
    pub(super) unsent: u64,
    /// Bytes being read from a bucket. They are counted separately, so that they delay no read from the disk.
    reading_remote: u64,
    /// Bytes sent since the peer's turn began.
    pub(super) sent_in_turn: u64,
    pub(super) turn_began: Duration,
    /// Bytes that the peer is ready to receive.
    credit: u64,
    pub(super) watches: BTreeMap<RequestNumber, SectionSubscription>,
}

/// A peer's watch of one object.
#[derive(Debug)]
pub(super) struct SectionSubscription {
    pub(super) object: ChunkedNarId,
    /// The sections gained while the lookup runs; `None` once the reply is sent.
    pub(super) queued_sections: Option<Vec<u32>>,
    /// Whether this node began to fetch the object during the lookup, which must then be repeated.
    pub(super) is_stale: bool,
    /// Whether the watch ever got a reply, which implies that the peer is authorised.
    pub(super) has_replied: bool,
}

/// The reply to one request, while it is being sent.
#[derive(Debug)]
pub(super) struct PendingResponse {
    pub(super) req: RequestNumber,
    pub(super) object: ChunkedNarId,
    pub(super) layout: Arc<NarLayout>,
    pub(super) is_remote: bool,
    pub(super) priority: RequestPriority,
    pub(super) expires_at: Duration,
    pub(super) manifest: Bytes,
    pub(super) manifest_sent: usize,
    /// Chunks to read, in order.
    pub(super) ranges: VecDeque<ChunkRange>,
    /// The base, and its region for each of the next chunks, which may then be sent as deltas.
    pub(super) base: Option<(DeltaBaseName, VecDeque<BaseRegion>)>,
    /// The number of chunks that are being read.
    pub(super) reading: usize,
}

/// The next part of a reply: a slice of the manifest to send, or a chunk to read.
pub(super) enum ResponsePart {
    Manifest(Frame),
    Chunk {
        req: RequestNumber,
        object: ChunkedNarId,
        chunk: u32,
        base: Option<(DeltaBaseName, BaseRegion)>,
        is_remote: bool,
    },
}

impl Default for ServedPeer {
    fn default() -> Self {
        Self {
            responses: VecDeque::new(),
            pending_lookups: 0,
            unsent: 0,
            reading_remote: 0,
            sent_in_turn: 0,
            turn_began: Duration::ZERO,
            credit: CREDIT_WINDOW.into(),
            watches: BTreeMap::new(),
        }
    }
}

impl ServedPeer {
    pub(super) fn requests(&self) -> usize {
        self.pending_lookups + self.responses.len()
    }

    pub(super) fn has_work(&self) -> bool {
        !self.responses.is_empty()
    }

    /// Queues a reply at the end. A bare manifest overtakes chunks, as the peer cannot plan its download without it.
    pub(super) fn enqueue(&mut self, response: PendingResponse) {
        let has_chunks = !response.ranges.is_empty();
        let queued = self.responses.iter();
        let ahead = queued.take_while(|other| has_chunks || other.ranges.is_empty());
        self.responses.insert(ahead.count(), response);
    }

    /// Adds credit, up to twice the initial amount: no honest peer gives more.
    pub(super) fn add_credit(&mut self, bytes: u32) {
        let credit_max = 2 * u64::from(CREDIT_WINDOW);
        self.credit = (self.credit + u64::from(bytes)).min(credit_max);
    }

    /// The next part of the oldest reply of this priority, and its length, if flow control allows one.
    pub(super) fn next_part(
        &mut self,
        now: Duration,
        priority: RequestPriority,
    ) -> Option<(ResponsePart, u64)> {
        if self.unsent >= UNSENT_MAX {
            return None;
        }
        let ready = |response: &PendingResponse| {
            response.priority == priority
                && response.expires_at > now
                && response.has_more()
                && (!response.is_remote || self.reading_remote < READING_REMOTE_MAX)
        };
        let at = self.responses.iter().position(ready)?;
        let response = &mut self.responses[at];
        let (response_part, len) = response.next_part(self.credit)?;
        let is_chunk = matches!(response_part, ResponsePart::Chunk { .. });
        if is_chunk && response.is_remote {
            self.reading_remote += len;
        } else {
            self.unsent += len;
        }
        if is_chunk {
            self.credit -= len;
        }
        if response.is_finished() {
            self.responses.remove(at);
        }
        Some((response_part, len))
    }

    /// Records that a read from a bucket has ended. Its bytes count as unsent from now on.
    pub(super) fn on_remote_read_done(&mut self, len: u64) {
        self.reading_remote -= len;
        self.unsent += len;
    }

    /// Records a finished read. Returns whether it was the request's last, or `None` if the request is gone.
    pub(super) fn on_read_done(&mut self, req: RequestNumber) -> Option<bool> {
        let reads = |response: &PendingResponse| response.req == req && response.reading > 0;
        let at = self.responses.iter().position(reads)?;
        let response = &mut self.responses[at];
        response.reading -= 1;
        let last = response.is_finished();
        if last {
            self.responses.remove(at);
        }
        Some(last)
    }

    /// Returns the credit for bytes that were counted for a chunk but will not be sent.
    pub(super) fn refund(&mut self, len: u64) {
        self.unsent = self.unsent.saturating_sub(len);
        self.credit += len;
    }
}

impl PendingResponse {
    fn has_more(&self) -> bool {
        self.manifest_sent < self.manifest.len() || !self.ranges.is_empty()
    }

    fn is_finished(&self) -> bool {
        !self.has_more() && self.reading == 0
    }

    /// The next part and its length. A chunk is returned only if the credit covers it.
    fn next_part(&mut self, credit: u64) -> Option<(ResponsePart, u64)> {
        if self.manifest_sent < self.manifest.len() {
            let offset = self.manifest_sent;
            let end = self.manifest.len().min(offset + PART_LEN);
            self.manifest_sent = end;
            let part = Frame::Manifest {
                req: self.req,
                offset: u32::try_from(offset).ok()?,
                total: u32::try_from(self.manifest.len()).ok()?,
                bytes: self.manifest.slice(offset..end),
            };
            return Some((ResponsePart::Manifest(part), (end - offset) as u64));
        }
        let range = self.ranges.front_mut()?;
        let chunk = range.first;
        let len = self.layout.chunk_len(chunk);
        if len > credit {
            return None;
        }
        range.first += 1;
        range.count -= 1;
        if range.count == 0 {
            self.ranges.pop_front();
        }
        self.reading += 1;
        let response_part = ResponsePart::Chunk {
            req: self.req,
            object: self.object,
            chunk,
            base: self.next_region(),
            is_remote: self.is_remote,
        };
        Some((response_part, len))
    }

    fn next_region(&mut self) -> Option<(DeltaBaseName, BaseRegion)> {
        let (name, regions) = self.base.as_mut()?;
        Some((*name, regions.pop_front()?))
    }
}

/// Maximum bytes read but not yet sent to one peer. May be exceeded by one chunk.
pub const UNSENT_MAX: u64 = 512 << 10;
/// The separate limit for reads from a bucket. It is enough for 100 MB/s from 40 ms away.
pub(super) const READING_REMOTE_MAX: u64 = 4 << 20;
/// The longest part of a manifest that is sent at a time.
pub(super) const PART_LEN: usize = MANIFEST_PART_LEN_MAX / 4;
