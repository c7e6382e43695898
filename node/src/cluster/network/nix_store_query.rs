//! The messages by which members share their Nix stores. A member of an older version drops them.

use attic_p2p::control::RESPONSE_LEN_MAX;
use attic_p2p::ids::CacheId;
use attic_p2p::wire::BaseName;
use attic_store::delta::Region;
use attic_store::{NarHash, PathInfo, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use crate::api::diagnosis::StoreOffer;
use crate::nix_store::checked::Check;
use crate::nix_store::filter::Summary;
use crate::nix_store::rules::Scope;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoreQuery {
    /// The sender's offer may have changed.
    Changed,
    /// The sets of paths that are offered to the sender.
    Offer,
    /// A piece of the filter that a [`Summary`] names.
    Filter { name: [u8; 32], piece: u64 },
    /// A `PathInfo`, as JSON.
    Path { cache: CacheId, hash: StorePathHash },
    /// A piece of a NAR, as one zstd frame.
    Nar {
        cache: CacheId,
        hash: StorePathHash,
        nar: NarHash,
        piece: u64,
        /// Allows [`StoreReply::Delta`]. Older versions ignore the fields from here on.
        #[serde(default, deserialize_with = "or_default")]
        base: Option<(BaseName, Region)>,
        /// [`Check::Size`] allows [`StoreReply::Unhashed`].
        #[serde(default, deserialize_with = "or_default")]
        check: Check,
        /// Allows [`StoreReply::PlacedDelta`].
        #[serde(default, deserialize_with = "or_default")]
        takes_any_region: bool,
    },
    /// Whether a path is offered, and why not.
    Explain { cache: CacheId, hash: StorePathHash },
    /// The given paths that are offered, and some of their closure: see [`encode_paths`]. Only
    /// for a member with that ability.
    Paths {
        cache: CacheId,
        hashes: Vec<StorePathHash>,
    },
    /// Has the owner hash a path, and answer [`StoreReply::Intact`]. Only for a member that has sent
    /// [`StoreReply::Unhashed`].
    Hash {
        cache: CacheId,
        hash: StorePathHash,
        nar: NarHash,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoreReply {
    Nothing,
    /// The store is still being read, or the upload limit is reached: ask again.
    Later,
    Offer(Vec<(Scope, Summary)>),
    Bytes(Bytes),
    Explanation(StoreOffer),
    /// A piece of a NAR, as a delta against the query's region.
    Delta(Bytes),
    /// A piece of a path that its owner has not hashed, as one zstd frame.
    Unhashed(Bytes),
    Intact,
    /// A piece of a NAR, as a delta against a region that the owner has chosen.
    PlacedDelta(Region, Bytes),
}

impl StoreReply {
    /// The bytes of a piece, if this answers [`StoreQuery::Nar`] with one.
    pub(crate) fn frame(&self) -> Option<&Bytes> {
        match self {
            StoreReply::Bytes(frame)
            | StoreReply::Delta(frame)
            | StoreReply::PlacedDelta(_, frame)
            | StoreReply::Unhashed(frame) => Some(frame),
            StoreReply::Nothing
            | StoreReply::Later
            | StoreReply::Intact
            | StoreReply::Offer(_)
            | StoreReply::Explanation(_) => None,
        }
    }
}

/// A JSON list in one zstd frame. `None` if that is too long for a reply.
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

/// About the bytes that a narinfo takes, in memory or as JSON.
pub(crate) fn path_weight(info: &PathInfo) -> usize {
    let other_lines = serde_json::to_vec(&info.other_lines).map_or(0, |json| json.len());
    256 + 64 * info.references.len() + 128 * info.signatures.len() + other_lines
}

/// The query of an older version ends before this field.
fn or_default<'de, D: Deserializer<'de>, T: Deserialize<'de> + Default>(
    deserializer: D,
) -> Result<T, D::Error> {
    Ok(T::deserialize(deserializer).unwrap_or_default())
}

/// Of the JSON. It fits a reply even if it does not compress.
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
