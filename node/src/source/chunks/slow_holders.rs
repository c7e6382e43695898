//! Finds the wired *holders* (peers that have a NAR) that are so slow that a wireless member should deliver instead.
//!
//! Bytes between two wireless members cross the air twice. On a busy access point every holder looks slow, and turning
//! to wireless members would only add to the load. So a holder is judged by its rate for all its recipients together.
//! Those are the neighbours in its [queue](crate::exchange::speed_test_queue), which they join if they find it slow.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::NodeId;
use attic_p2p::link_speed::LinkSpeed;
use attic_p2p::network::RequestError;
use parking_lot::Mutex;

use crate::cluster::network::call::CallError;
use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::request::JoinSpeedTestQueue;
use crate::exchange::ChunkExchange;
use crate::sys::task::spawn;

/// Ranks slow wired holders after wireless ones. `ClusterHolders` calls it for each NAR, and it never blocks.
pub(crate) struct SlowHolderDetector {
    context: ClusterContext,
    exchange: ChunkExchange,
    /// There is at most one entry, and one open query, for each member.
    loads: Arc<Mutex<BTreeMap<NodeId, HolderLoad>>>,
}

struct HolderLoad {
    /// The number of members that the holder serves, including this node. It is `None` before the first reply.
    recipients: Option<u32>,
    /// This is `None` while a query is open.
    next_query_at: Option<Instant>,
}

impl SlowHolderDetector {
    pub(crate) fn new(context: ClusterContext, exchange: ChunkExchange) -> Self {
        Self {
            context,
            exchange,
            loads: Arc::default(),
        }
    }

    /// Moves a wired (`Lan`) holder to the tier `Site`, which ranks after `Wireless`, if it is *outrun*: it would be
    /// slow even if it served only this node, and wireless members are much faster or not measured yet.
    pub(super) fn adjust_tiers(&self, holders: &mut [(NodeId, SourceTier)]) {
        let is_wireless = |(_, tier): &(NodeId, SourceTier)| *tier == SourceTier::Wireless;
        let has_rival = holders.iter().any(is_wireless);
        // A wireless node is counted even without a rival, since the others must know of it by the time they have one.
        if !has_rival && !self.context.view.is_wireless(self.context.me) {
            return;
        }
        let rivals = LazyCell::new(|| self.wireless_speeds());
        let now = Instant::now();
        for (node, tier) in holders {
            let speed = self.exchange.speed(node).unwrap_or_default();
            // The test with one recipient comes first, so that a fast holder is never queried for its count.
            if *tier == SourceTier::Lan
                && speed.is_outrun(1, Vec::new, now)
                && let Some(recipients) = self.recipients(*node)
                && has_rival
                && speed.is_outrun(recipients, || rivals.clone(), now)
            {
                *tier = SourceTier::Site;
            }
        }
    }

    /// Wireless members share one radio channel, so the speed of any of them represents that of the wireless holders.
    fn wireless_speeds(&self) -> Vec<LinkSpeed> {
        self.context
            .source_tiers(&self.context.connected())
            .iter()
            .filter(|(_, tier)| *tier == SourceTier::Wireless)
            .filter_map(|(node, _)| self.exchange.speed(node))
            .collect()
    }

    /// Returns the latest count of a holder's recipients, and requests a new one if that is due.
    fn recipients(&self, node: NodeId) -> Option<u32> {
        let now = Instant::now();
        let mut loads = self.loads.lock();
        let load = loads.entry(node).or_insert(HolderLoad {
            recipients: None,
            next_query_at: Some(now),
        });
        if load.next_query_at.take_if(|at| *at <= now).is_some() {
            let context = self.context.clone();
            let loads = Arc::clone(&self.loads);
            let last_count = load.recipients;
            // This task ends with the deadline of its request.
            spawn(async move {
                let recipients = match context.call(node, JoinSpeedTestQueue).await {
                    Ok(position) => Some(position.others.saturating_add(1)),
                    // An older member drops the query, and counts as serving only this node.
                    Err(CallError::Request(RequestError::Failed)) => last_count.or(Some(1)),
                    // Queries time out when the Wi-Fi is congested, which does not mean that the others have left.
                    Err(_) => last_count,
                };
                let load = HolderLoad {
                    recipients,
                    next_query_at: Some(Instant::now() + QUERY_EVERY),
                };
                loads.lock().insert(node, load);
            });
        }
        load.recipients
    }
}

const QUERY_EVERY: Duration = Duration::from_millis(500);
