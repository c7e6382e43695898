//! The cluster's metrics.

use crate::exchange::BanCause;
use crate::metrics::Origin;
use crate::metrics::cluster::CLUSTER_METRICS;
use crate::service::cluster::Cluster;

impl Cluster {
    /// Metric values, in the order of [`CLUSTER_METRICS`].
    pub(crate) fn metrics(&self) -> [u64; CLUSTER_METRICS.len()] {
        let (stats, segments, bytes) = self.view.sizes();
        let counters = *self.counters.borrow();
        let status = self.context.network.status();
        let downloads = self.paths().downloads.stats(Origin::Peer);
        let peers = status.peers.iter();
        let lags = peers.filter_map(|peer| Some(self.view.lag(peer.node)?.behind));
        let repairs = self.view.replica().repairs();
        let too_long = self.view.replica().too_long();
        [
            status.peers.len() as u64,
            stats.logs as u64,
            stats.paths as u64,
            segments,
            bytes,
            too_long as u64,
            counters.gossip_sent,
            counters.gossip_received,
            counters.gossip_rejected,
            lags.max().unwrap_or(0),
            self.owners.announcer.noted() as u64,
            self.owners.promises.queue.paths.untried() as u64,
            counters.sync_sent_bytes,
            counters.sync_received_bytes,
            counters.misbehaved,
            counters.rejected_records,
            self.exchange.bans(BanCause::WrongBytes),
            self.exchange.bans(BanCause::Protocol),
            self.exchange.bans(BanCause::Records),
            self.exchange.bans(BanCause::Flood),
            self.context.banned(),
            status.counters.gossip_limited,
            status.counters.gossip_dropped,
            status.counters.gossip_unsent,
            status.counters.requests_limited,
            status.counters.requests_dropped,
            status.counters.bulk_dropped,
            status.counters.inbound_failed,
            status.counters.restarts,
            self.exchange.traffic().all().received,
            self.exchange.traffic().all().sent,
            self.providers.chunks.stats().refused,
            downloads.running,
            downloads.completed,
            downloads.failed,
            self.paths().chunks.totals().hedged,
            repairs.damaged as u64,
            repairs.repaired,
            repairs.corrected,
            status.counters.dials_failed,
            status.counters.confirmed,
            status.counters.circuits_carried,
            status.counters.punched,
            self.owners.promises.count() as u64,
            self.owners.promises.shortage.lacking().paths,
        ]
    }
}
