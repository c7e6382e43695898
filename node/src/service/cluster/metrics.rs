//! Gathers the current [`ClusterValues`] for Prometheus from the cluster's parts.

use crate::cluster::exchange::BanCause;
use crate::fetch::download::Downloads;
use crate::metrics::Origin;
use crate::metrics::cluster::ClusterValues;
use crate::service::cluster::Cluster;

impl Cluster {
    /// `members` is their number as `status` counts it.
    pub(crate) fn metrics(&self, members: u64, downloads: &Downloads) -> ClusterValues {
        let (stats, segments, bytes) = self.context.view.sizes();
        let counters = *self.member.counters.borrow();
        let status = self.context.network.status();
        let downloads = downloads.stats(Origin::Peer);
        let peers = status.peers.iter();
        let lags = peers.filter_map(|peer| Some(self.context.view.lag(peer.node)?.behind));
        let repairs = self.context.view.replica().repair_stats();
        let too_long = self.context.view.replica().too_long_count();
        ClusterValues {
            peers: status.peers.len() as u64,
            members,
            path_records: stats.paths as u64,
            log_segments: segments,
            log_size_bytes: bytes,
            logs_too_long: too_long as u64,
            gossip_sent: counters.gossip_sent,
            gossip_received: counters.gossip_received,
            gossip_rejected: counters.gossip_rejected,
            gossip_lag_segments: lags.max().unwrap_or(0),
            gossip_queue_paths: self.member.announcer.count_pending() as u64,
            copies_queue_paths: self.context.queue.paths.untried_count() as u64,
            sync_sent_bytes: counters.sync_sent_bytes,
            sync_received_bytes: counters.sync_received_bytes,
            misbehaviour: counters.misbehaved,
            records_rejected: counters.rejected_records,
            bans_wrong_bytes: self.context.exchange.ban_count(BanCause::WrongBytes),
            bans_protocol: self.context.exchange.ban_count(BanCause::Protocol),
            bans_records: self.context.exchange.ban_count(BanCause::Records),
            bans_flood: self.context.exchange.ban_count(BanCause::Flood),
            banned: self.context.banned_count(),
            gossip_limited: status.counters.gossip_limited,
            gossip_dropped: status.counters.gossip_dropped,
            gossip_unsent: status.counters.gossip_unsent,
            requests_limited: status.counters.requests_limited,
            requests_dropped: status.counters.requests_dropped,
            streams_dropped: status.counters.bulk_dropped,
            inbound_failed: status.counters.inbound_failed,
            network_restarts: status.counters.restarts,
            bulk_received_bytes: self.context.exchange.traffic().total().received,
            bulk_sent_bytes: self.context.exchange.traffic().total().sent,
            requests_refused: self.providers.chunks.stats().refused,
            flights: downloads.running,
            flights_landed: downloads.completed,
            flights_failed: downloads.failed,
            hedged_bytes: self.sources.paths.chunks.totals().hedged,
            log_damaged: repairs.damaged as u64,
            log_mended: repairs.repaired,
            state_healed: repairs.corrected,
            dials_failed: status.counters.dials_failed,
            addresses_confirmed: status.counters.confirmed,
            circuits_carried: status.counters.circuits_carried,
            holes_punched: status.counters.punched,
            promised_paths: self.member.promises.count_promises() as u64,
            paths_lacking_copies: self.member.shortage.under_replicated().paths,
        }
    }
}
