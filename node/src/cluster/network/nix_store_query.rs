//! Defines the messages with which a member fetches paths straight from the Nix store of another member, the *sharer*.
//! The sharer describes the paths that it offers with a filter, which works like a Bloom filter. NARs travel in pieces
//! of 512 KiB.

use attic_p2p::control::RESPONSE_LEN_MAX;
use attic_p2p::ids::CacheId;
use attic_p2p::wire::DeltaBaseName;
use attic_store::delta::BaseRegion;
use attic_store::{NarHash, PathInfo, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::api::diagnosis::PathOfferStatus;
use crate::nix_store::checks::CheckLevel;
use crate::nix_store::filter::FilterSummary;
use crate::nix_store::rules::OfferScope;

/// A request about a shared Nix store. Variants are encoded by position, so their order must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NixStoreQuery {
    /// Tells the receiver that the set of paths that the sender offers may have changed.
    Changed,
    /// Requests a `FilterSummary` for each set of paths, public or private, that is offered to the sender.
    Offer,
    /// Requests a part of the filter whose hash, from a [`FilterSummary`], is `name`.
    Filter { name: [u8; 32], piece: u64 },
    /// Requests a path's `PathInfo`, as JSON.
    Path { cache: CacheId, hash: StorePathHash },
    /// Requests a piece of a NAR, as one zstd frame.
    Nar {
        cache: CacheId,
        hash: StorePathHash,
        nar: NarHash,
        piece: u64,
        /// A byte range of an older NAR that the sender has. It allows the reply [`NixStoreReply::Delta`], which is
        /// compressed against that range.
        base: Option<(DeltaBaseName, BaseRegion)>,
        /// [`CheckLevel::Size`] allows the reply [`NixStoreReply::Unhashed`].
        check: CheckLevel,
        /// Lets the sharer choose another byte range of the older NAR, and reply [`NixStoreReply::RegionDelta`].
        takes_any_region: bool,
    },
    /// Requests whether a path is offered, and if not, why.
    Explain { cache: CacheId, hash: StorePathHash },
    /// Requests the narinfos of those paths that are offered, and of some of their closure: see [`encode_paths`].
    Paths {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Makes the sharer hash a path, and reply [`NixStoreReply::Intact`] if it matches `nar`. It is sent only to a
    /// member that has replied [`NixStoreReply::Unhashed`].
    Hash {
        cache: CacheId,
        hash: StorePathHash,
        nar: NarHash,
    },
}

/// The sharer's reply to a [`NixStoreQuery`]. Variants are encoded by position, so their order must not change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NixStoreReply {
    Unavailable,
    /// The sharer is still reading its store, or has reached its upload limit.
    RetryLater,
    Offer(Vec<(OfferScope, FilterSummary)>),
    Bytes(Bytes),
    Explanation(PathOfferStatus),
    /// A piece of a NAR, as a delta against the query's region.
    Delta(Bytes),
    /// A piece of a path whose size the sharer has checked, but not its hash, as one zstd frame.
    Unhashed(Bytes),
    Intact,
    /// A piece of a NAR, as a delta against a region that the sharer has chosen.
    RegionDelta(BaseRegion, Bytes),
}

impl NixStoreReply {
    /// Returns the bytes that this reply carries, such as the piece that a [`NixStoreQuery::Nar`] requested.
    pub(crate) fn frame(&self) -> Option<&Bytes> {
        match self {
            Self::Bytes(frame)
            | Self::Delta(frame)
            | Self::RegionDelta(_, frame)
            | Self::Unhashed(frame) => Some(frame),
            Self::Unavailable
            | Self::RetryLater
            | Self::Intact
            | Self::Offer(_)
            | Self::Explanation(_) => None,
        }
    }
}

/// Encodes paths as a JSON list in one zstd frame. Returns `None` if the list is too long for a reply.
pub(crate) fn encode_paths(paths: &[&PathInfo]) -> Option<Bytes> {
    let json = serde_json::to_vec(paths).ok()?;
    let frame = zstd::bulk::compress(&json, 1).ok()?;
    (json.len() <= PATHS_LEN_MAX).then(|| frame.into())
}

pub(crate) fn decode_paths(frame: &[u8]) -> Option<Vec<PathInfo>> {
    let len = zstd::zstd_safe::get_frame_content_size(frame).ok()??;
    let json = zstd::bulk::decompress(frame, len.min(PATHS_LEN_MAX as u64) as usize).ok()?;
    serde_json::from_slice(&json).ok()
}

/// Estimates the bytes that a narinfo takes, in memory or as JSON.
pub(crate) fn path_weight(info: &PathInfo) -> usize {
    let other_lines = serde_json::to_vec(&info.other_lines).map_or(0, |json| json.len());
    256 + 64 * info.references.len() + 128 * info.signatures.len() + other_lines
}

/// The maximum length of the JSON list. It fits into a reply even if it does not compress.
const PATHS_LEN_MAX: usize = RESPONSE_LEN_MAX - (64 << 10);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_of_paths_is_refused_if_it_is_cut_or_unpacks_to_too_much() {
        let frame = encode_paths(&[]).unwrap();
        assert_eq!(decode_paths(&frame), Some(Vec::new()));
        for len in 0..frame.len() {
            assert_eq!(decode_paths(&frame[..len]), None);
        }
        let long = format!("[{}]", " ".repeat(PATHS_LEN_MAX));
        let frame = zstd::bulk::compress(long.as_bytes(), 1).unwrap();
        assert_eq!(decode_paths(&frame), None);
    }
}
