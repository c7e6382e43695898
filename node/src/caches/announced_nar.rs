//! The hashes and sizes by which a path record identifies its NAR.

use attic_p2p::ids::{CacheId, ManifestId};
use attic_p2p::record::PathRecord;
use attic_p2p::wire::ChunkedNarId;
use attic_store::{FileHash, NarHash};

/// A NAR as a signed record announces it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct AnnouncedNar {
    /// The cache in which it was announced.
    pub(crate) cache: CacheId,
    pub(crate) nar: NarHash,
    pub(crate) manifest: ManifestId,
    pub(crate) nar_size: u64,
    /// The hash and length of the NAR's `.nar.zst`.
    pub(crate) file: (FileHash, u64),
}

impl AnnouncedNar {
    pub(crate) fn of(record: &PathRecord) -> Self {
        Self {
            cache: record.cache,
            nar: record.info.nar_hash,
            manifest: record.manifest,
            nar_size: record.info.nar_size,
            file: (record.file_hash, record.file_size),
        }
    }

    /// Returns the name by which a request to a peer refers to this NAR.
    pub(crate) fn object(&self) -> ChunkedNarId {
        ChunkedNarId {
            nar: self.nar,
            manifest: self.manifest,
            cache: self.cache,
        }
    }
}
