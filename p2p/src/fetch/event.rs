//! The events and actions of the download scheduler.

use std::time::Duration;

use thiserror::Error;

use crate::ids::NodeId;
use crate::peer_stats::DownloadUrgency;
use crate::wire::{ChunkRange, HeldSections};

/// Network distance of a source. Nearer sources are preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum SourceTier {
    /// On the same local network.
    Lan,
    /// On the same local network, but many nodes there fetch from it and share its bandwidth.
    Crowded,
    /// On the same local network by Wi-Fi, where its bytes take air time from all others.
    Wireless,
    /// Connected directly, but not near. Also a wired neighbour that is too slow.
    Site,
    /// Connected through a relay, which is another member that forwards the bytes.
    Wan,
    /// The cluster's S3 bucket, which is not a peer and is costly to read from.
    Origin,
    /// A member at any distance that is paused: it works for others only if no other member can.
    Paused,
}

impl SourceTier {
    /// Whether this is a member on the same local network, by cable or by Wi-Fi.
    pub fn is_local(self) -> bool {
        self <= Self::Wireless
    }

    /// Whether this source is *far*: a member from which a local network should fetch each byte only once.
    pub fn is_far(self) -> bool {
        !matches!(self, Self::Lan | Self::Origin)
    }
}

/// A request's sequence number, counting up from 0.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RequestId(pub u32);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchEvent {
    /// A peer announced its sections, replacing its earlier announcement. A peer that is still fetching sends
    /// [`HeldSections::Partial`], even if empty. A bitmap of the wrong length disqualifies the peer.
    SourceAnnounced {
        node: NodeId,
        tier: SourceTier,
        have: HeldSections,
    },
    SectionsGained {
        node: NodeId,
        /// The new sections. Out-of-range sections are ignored.
        sections: Vec<u32>,
    },
    /// A neighbour is fetching sections from afar, so this node should wait for them. Replaces its earlier intent.
    Intent {
        /// The source. Ignored unless it is on the local network.
        node: NodeId,
        sections: Vec<u32>,
    },
    /// The connection to a source ended.
    SourceGone { node: NodeId },
    /// A peer with the NAR may soon be a source, so the timeouts start anew: it is out of reach, or has yet to reply.
    Resuming,
    /// A chunk arrived and was verified; it counts even if the request is over.
    ChunkArrived {
        node: NodeId,
        request: RequestId,
        chunk: u32,
        /// The number of bytes transferred, if the chunk came as a delta.
        delta_len: Option<u32>,
    },
    /// A chunk was stored by other means.
    ChunkStored { chunk: u32 },
    /// A source sent bytes that failed verification.
    BadChunk { node: NodeId },
    /// A source has no free slot and rejected the whole request.
    Busy {
        node: NodeId,
        request: RequestId,
        /// How long to wait before the next request.
        retry: Duration,
    },
    /// A source does not have data that it announced. The announcement counts as stale, not as malicious.
    NotFound {
        node: NodeId,
        request: RequestId,
        /// The missing chunk, or `None` for the whole NAR.
        chunk: Option<u32>,
    },
    /// A request failed at the source's end or on the way.
    Error { node: NodeId, request: RequestId },
    /// The client that reads the NAR in order needs this chunk next.
    ReaderMoved {
        /// The chunk's index, or the chunk count when the reader is done.
        chunk: u32,
    },
    /// The download's urgency has changed: a client waits for it, will request it soon, or it is a background copy.
    Urgency(DownloadUrgency),
    /// Time passed.
    Tick,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FetchAction {
    Request {
        node: NodeId,
        request: RequestId,
        /// At most [`RANGES_MAX`](crate::wire::RANGES_MAX) chunk ranges of one section.
        ranges: Vec<ChunkRange>,
        deadline: Duration,
    },
    /// Cancel a request.
    Cancel { node: NodeId, request: RequestId },
    /// Ban a node whose chunk failed verification. The peer table has already recorded the ban.
    Ban { node: NodeId, time: Duration },
    /// A section is complete. Announce it to interested peers.
    SectionComplete { section: u32 },
    /// Tell interested peers that these sections are on their way from a far source.
    Intent {
        /// The sections' indexes; never empty.
        sections: Vec<u32>,
    },
    /// Every chunk is stored. This is the last action.
    Done,
    /// The download failed. Received chunks remain valid. The last action.
    Failed(FetchError),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum FetchError {
    #[error("no source holds the missing chunks")]
    NoSource,
    /// The sources of the missing chunks do not deliver them.
    #[error("no source delivers the chunks it holds")]
    NoProgress,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FetchStats {
    /// Bytes of chunks that arrived and were needed.
    pub arrived: u64,
    /// Bytes requested again while the first request was in flight.
    pub hedged: u64,
}
