//! Finds the wired holders that are so slow that a wireless member should deliver instead.
//!
//! Bytes between two wireless members cross the air twice. On a busy access point every holder looks slow, and turning
//! to wireless members would only add to the load. So a holder is judged by its rate for all its recipients together.
//! The recipients are the neighbours in its [queue](crate::cluster::exchange::speed_test_queue), which they join if
//! they find the holder slow.

use std::cell::LazyCell;
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::link_speed::LinkSpeed;

use crate::cluster::context::ClusterContext;
use crate::fetch::source::queue_positions::QueuePositions;

/// Moves a wired (`Lan`) holder to the tier `Site`, which ranks after `Wireless`, if it would be slow even if it
/// served only this node, and wireless members are much faster or not measured yet. Never blocks.
pub(super) fn demote_slow_holders(
    context: &ClusterContext,
    queues: &Arc<QueuePositions>,
    holders: &mut [(NodeId, SourceTier)],
) {
    let is_wireless = |(_, tier): &(NodeId, SourceTier)| *tier == SourceTier::Wireless;
    let has_rival = holders.iter().any(is_wireless);
    // A wireless node is counted even without a rival, since the others must know of it by the time they have one.
    if !has_rival && !context.view.is_wireless(context.me) {
        return;
    }
    let rivals = LazyCell::new(|| wireless_speeds(context));
    let now = Instant::now();
    for (node, tier) in holders {
        let speed = context.exchange.speed(node).unwrap_or_default();
        // The test with one recipient comes first, so that a fast holder is never queried for its count.
        if *tier == SourceTier::Lan
            && speed.is_outrun(1, Vec::new, now)
            && let Some(position) = queues.at(*node)
            && has_rival
            && speed.is_outrun(position.others.saturating_add(1), || rivals.clone(), now)
        {
            *tier = SourceTier::Site;
        }
    }
}

/// Wireless members share one radio channel, so the speed of any of them represents that of the wireless holders.
fn wireless_speeds(context: &ClusterContext) -> Vec<LinkSpeed> {
    context
        .source_tiers(&context.connected())
        .iter()
        .filter(|(_, tier)| *tier == SourceTier::Wireless)
        .filter_map(|(node, _)| context.exchange.speed(node))
        .collect()
}
