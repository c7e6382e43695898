//! What a source states about a NAR before it is downloaded.

use std::time::Duration;

use attic_p2p::ids::{CacheId, ManifestId};
use attic_p2p::peer_stats::Urgency;
use attic_p2p::wire::Object;
use attic_store::{FileHash, NarHash, StorePathHash};

use crate::metrics::Origin;

#[derive(Clone, Copy, Debug)]
pub(crate) struct DownloadSpec {
    pub(crate) key: Key,
    pub(crate) nar_size: u64,
    /// Hash and length of the `.nar.zst`, if the source sends the frames that stores hold.
    pub(crate) file: Option<(FileHash, u64)>,
    /// The cache's local id and the path that the NAR is kept for. `None` if it is only served.
    pub(crate) keep_as: Option<(u32, StorePathHash)>,
    pub(crate) holdback: Holdback,
    /// How long a client waits for the first bytes.
    pub(crate) timeout: Duration,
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

    /// An upper bound of the bytes that the NAR takes in the store.
    pub(super) fn stored_len(&self) -> u64 {
        self.len(NarEncoding::Frames).unwrap_or(self.nar_size)
    }

    pub(super) fn contradicts(&self, other: &DownloadSpec) -> bool {
        (self.nar_size, self.file) != (other.nar_size, other.file)
    }
}

/// Requests with the same key share a download.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct Key {
    pub(crate) origin: Origin,
    pub(crate) nar: NarHash,
    /// Set where a cache may get only the bytes that were supplied for it.
    pub(crate) cache: Option<CacheId>,
    /// The local id of the private cache that an upstream supplies the bytes for.
    pub(crate) private_cache: Option<u32>,
    pub(crate) manifest: Option<ManifestId>,
}

impl Key {
    pub(crate) fn new(origin: Origin, nar: NarHash) -> Key {
        Key {
            origin,
            nar,
            cache: None,
            private_cache: None,
            manifest: None,
        }
    }

    /// The key of a NAR of the cluster's caches.
    pub(crate) fn of_object(object: &Object) -> Key {
        Key {
            cache: object.cache,
            manifest: Some(object.manifest),
            ..Key::new(Origin::Peer, object.nar)
        }
    }
}

/// The bytes that no reader gets before the NAR is verified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Holdback {
    /// The last block of the NAR.
    NarEnd,
    /// Also the last block of a range that ends earlier.
    RangeEnd,
    /// All of them, so that wrong bytes can be replaced unseen.
    Everything,
}

/// Who holds a handle.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// A client of this node is waiting.
    Client,
    /// A client will ask for the NAR soon.
    Ahead,
    /// Another member reads the NAR through this node.
    Peer,
    /// A background job wants the NAR in the store.
    Copy,
}

impl Purpose {
    pub(super) fn is_for_client(self) -> bool {
        matches!(self, Purpose::Client | Purpose::Ahead)
    }

    pub(super) fn urgency(self) -> Urgency {
        match self {
            Purpose::Client | Purpose::Peer => Urgency::Client,
            Purpose::Ahead => Urgency::Ahead,
            Purpose::Copy => Urgency::Copy,
        }
    }
}

/// How the bytes of a NAR are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NarEncoding {
    /// As `.nar.zst`: the frames of its chunks, one after the other.
    Frames,
    Plain,
}
