//! The description of a download: what a source states about a NAR before it is fetched.

use std::time::Duration;

use attic_p2p::ids::{CacheId, ManifestId};
use attic_p2p::peer_stats::DownloadUrgency;
use attic_p2p::wire::ChunkedNarId;
use attic_store::{FileHash, NarHash, StorePathHash};

use crate::metrics::Origin;

/// Describes one download. The source creates it from the path's metadata, and it does not change afterwards.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DownloadSpec {
    pub(crate) key: DownloadKey,
    pub(crate) nar_size: u64,
    /// The hash and length of the `.nar.zst`, if the source sends the same zstd frames that a node stores.
    pub(crate) file: Option<(FileHash, u64)>,
    /// The local id of the cache and the path that the NAR is kept for. It is `None` if the NAR is only served.
    pub(crate) keep_as: Option<(u32, StorePathHash)>,
    pub(crate) withheld: WithheldBytes,
    /// How long the transfer goes on without a handle, so that a client can reconnect.
    pub(crate) linger: Duration,
}

impl DownloadSpec {
    pub(crate) fn len(&self, encoding: NarEncoding) -> Option<u64> {
        match encoding {
            NarEncoding::Plain => Some(self.nar_size),
            NarEncoding::Frames => self.file.map(|(_, len)| len),
        }
    }

    /// Returns an upper bound of the bytes that the NAR takes in the store.
    pub(super) fn stored_len(&self) -> u64 {
        self.len(NarEncoding::Frames).unwrap_or(self.nar_size)
    }

    pub(super) fn contradicts(&self, other: &Self) -> bool {
        (self.nar_size, self.file) != (other.nar_size, other.file)
    }
}

/// Identifies a download. Requests with the same key share one download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct DownloadKey {
    pub(crate) origin: Origin,
    pub(crate) nar: NarHash,
    /// The cluster's cache that the download is for, if it must not get bytes that were supplied for another cache.
    pub(crate) cache: Option<CacheId>,
    /// The local id of the private cache that an upstream supplies the bytes for. No other cache shares that download.
    pub(crate) private_cache: Option<u32>,
    /// The NAR's manifest, if it is fetched in chunks.
    pub(crate) manifest: Option<ManifestId>,
}

impl DownloadKey {
    pub(crate) fn new(origin: Origin, nar: NarHash) -> Self {
        Self {
            origin,
            nar,
            cache: None,
            private_cache: None,
            manifest: None,
        }
    }

    /// Returns the key for a NAR that is fetched in chunks from the cluster. `object` is how peers name it in requests.
    pub(crate) fn from_object(object: &ChunkedNarId) -> Self {
        Self {
            cache: Some(object.cache),
            manifest: Some(object.manifest),
            ..Self::new(Origin::Peer, object.nar)
        }
    }
}

/// The bytes that no reader gets before the NAR is verified.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum WithheldBytes {
    /// The last block of the NAR is withheld.
    NarEnd,
    /// The last block of the NAR is withheld, and so is the last block of a range that ends earlier.
    RangeEnd,
    /// All bytes are withheld, so that wrong bytes can be replaced before a client sees them.
    #[default]
    Everything,
}

/// The reason for which a handle keeps a download running. It determines the download's urgency.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DownloadPurpose {
    /// A client of this node is waiting.
    Client,
    /// The NAR is prefetched, because a client will request it soon.
    Ahead,
    /// Another member reads the NAR through this node.
    Peer,
    /// A background job wants the NAR in the store.
    Copy,
}

impl DownloadPurpose {
    pub(super) fn is_for_client(self) -> bool {
        matches!(self, Self::Client | Self::Ahead)
    }

    pub(super) fn urgency(self) -> DownloadUrgency {
        match self {
            Self::Client | Self::Peer => DownloadUrgency::Client,
            Self::Ahead => DownloadUrgency::Ahead,
            Self::Copy => DownloadUrgency::Copy,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NarEncoding {
    /// The NAR is sent as `.nar.zst`: the zstd frames of its chunks, one after the other.
    Frames,
    Plain,
}
