//! Decodes the deltas that members send.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use attic_p2p::ids::NodeId;
use attic_store::delta::{self, BaseRegion};
use attic_store::frame::FrameEncoder;
use prometheus_client::metrics::counter::Counter;

use crate::cluster::requests::delta_bases::BaseCandidate;
use crate::local_node::LocalNode;
use crate::local_node::delta_base::DeltaBase;

/// Decodes the deltas of one download. After the first failure, the base is no longer offered to any member.
pub(crate) struct DeltaDecoder {
    pub(super) base: DeltaBase,
    /// The members that have the base, and may be told that this node has it too.
    members: Vec<NodeId>,
    saved_bytes: Counter,
    has_failed: AtomicBool,
}

pub(super) struct DecodedDelta {
    pub(super) plain: Vec<u8>,
    /// `plain` compressed as a store would do it. Its length less the delta's is the traffic that was saved.
    pub(super) frame: Vec<u8>,
}

impl DeltaDecoder {
    pub(crate) fn new(base: DeltaBase, members: Vec<NodeId>, saved_bytes: Counter) -> Self {
        Self {
            base,
            members,
            saved_bytes,
            has_failed: AtomicBool::new(false),
        }
    }

    pub(super) async fn open(local: &Arc<LocalNode>, chosen: BaseCandidate) -> Option<Self> {
        let base = chosen.open(local).await?;
        let saved_bytes = local.metrics.delta_saved.clone();
        Some(Self::new(base, chosen.members, saved_bytes))
    }

    /// Returns whether the next request to a member may name the base.
    pub(super) fn may_offer_to(&self, member: &NodeId) -> bool {
        !self.has_failed.load(Ordering::Relaxed) && self.members.contains(member)
    }

    /// Decodes a delta, which blocks. Returns `None` if the delta is wrong, or the local base is damaged or gone. These
    /// cases look the same, so nobody is blamed, and the rest of the NAR is requested without the base.
    pub(super) fn decode(
        &self,
        region: BaseRegion,
        delta: &[u8],
        len: usize,
        is_valid: impl FnOnce(&DecodedDelta) -> bool,
    ) -> Option<DecodedDelta> {
        let Some(decoded) = self.try_decode(region, delta, len).filter(is_valid) else {
            tracing::debug!(base = %self.base.name.path, "a delta did not decode");
            self.has_failed.store(true, Ordering::Relaxed);
            return None;
        };
        let saved = decoded.frame.len().saturating_sub(delta.len());
        self.saved_bytes.inc_by(saved as u64);
        Some(decoded)
    }

    fn try_decode(&self, region: BaseRegion, delta: &[u8], len: usize) -> Option<DecodedDelta> {
        let plain = delta::decode(&self.base.read(region)?, delta, len)?;
        let frame = FrameEncoder::new().encode(&plain).ok()?;
        Some(DecodedDelta { plain, frame })
    }
}
