//! The messages by which members share their Nix stores. A member of an older version drops them.

use attic_p2p::ids::CacheId;
use attic_p2p::wire::BaseName;
use attic_store::delta::Region;
use attic_store::{NarHash, StorePathHash};
use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize};

use crate::api::diagnosis::StoreOffer;
use crate::nix_store::filter::Summary;
use crate::nix_store::rules::Scope;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
        /// Allows [`StoreReply::Delta`]. It stands last, where older versions ignore it.
        #[serde(default, deserialize_with = "base_if_any")]
        base: Option<(BaseName, Region)>,
    },
    /// Whether a path is offered, and why not.
    Explain { cache: CacheId, hash: StorePathHash },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StoreReply {
    Nothing,
    /// The NAR is still being checked, or the upload limit is reached: ask again.
    Later,
    Offer(Vec<(Scope, Summary)>),
    Bytes(Bytes),
    Explanation(StoreOffer),
    /// A piece of a NAR, as a delta against the query's region.
    Delta(Bytes),
}

/// The query of an older version ends before this field.
fn base_if_any<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<(BaseName, Region)>, D::Error> {
    Ok(Option::deserialize(deserializer).unwrap_or(None))
}
