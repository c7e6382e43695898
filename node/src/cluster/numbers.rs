//! The cluster's metrics.

use attic_p2p::network::Status as NetworkStatus;

use crate::cluster::Mesh;
use crate::metrics::cluster::CLUSTER_METRICS;
use crate::transfer::exchange::BanCause;
use crate::transfer::offer::Offer;

impl Mesh {
    /// Metric values, in the order of [`CLUSTER_METRICS`].
    pub(crate) fn numbers(&self) -> [u64; CLUSTER_METRICS.len()] {
        let (stats, segments, bytes) = self.view.sizes();
        let counters = *self.counters.borrow();
        let status = self.network.status();
        let flights = self.flights.stats();
        let offer = self.offer.lock().as_ref().map(Offer::stats);
        let offer = offer.unwrap_or_default();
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
            self.announcer.noted() as u64,
            self.replicas.waiting() as u64,
            counters.sync_sent_bytes,
            counters.sync_received_bytes,
            counters.misbehaved,
            counters.rejected_records,
            self.exchange.bans(BanCause::WrongBytes),
            self.exchange.bans(BanCause::Protocol),
            self.exchange.bans(BanCause::Records),
            self.exchange.bans(BanCause::Flood),
            self.kept_out(&status),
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
            offer.refused,
            flights.flying as u64,
            flights.landed,
            flights.failed,
            flights.hedged,
            repairs.damaged as u64,
            repairs.repaired,
            repairs.corrected,
            status.counters.dials_failed,
            status.counters.confirmed,
            status.counters.circuits_carried,
            status.counters.punched,
            self.last_copies.promised() as u64,
        ]
    }

    /// Number of members banned for misbehaviour. Revoked nodes are not counted.
    pub(crate) fn kept_out(&self, status: &NetworkStatus) -> u64 {
        let bans = status.bans.iter();
        bans.filter(|ban| !self.view.is_revoked(ban.node)).count() as u64
    }
}
