//! The `mesh_…` metrics, which describe this node's membership in a cluster. In the table, a *flight* is one NAR's
//! download from peers.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::metrics::table::{ScrapedGauge, register};

/// Each metric's gauge, and its counter, which only a `Total` exports. They are set on scrape, and 0 outside a cluster.
pub(crate) struct ClusterMetrics([(ScrapedGauge, Counter); CLUSTER_METRICS.len()]);

impl ClusterMetrics {
    pub(super) fn new(registry: &mut Registry) -> Self {
        Self(CLUSTER_METRICS.map(|(kind, name, help)| {
            let name = format!("mesh_{name}");
            // Earlier versions exported only gauges, so counters keep theirs for compatibility.
            let gauge = register(registry, &name, help);
            let counter = (kind == MetricKind::Total).then(|| register(registry, &name, help));
            (gauge, counter.unwrap_or_default())
        }))
    }

    /// Sets all values, in the order of [`CLUSTER_METRICS`].
    pub(crate) fn set(&self, values: [u64; CLUSTER_METRICS.len()]) {
        for ((gauge, counter), value) in self.0.iter().zip(values) {
            gauge.set(value);
            // The value is stored, not added: it is a total already, and restarts at 0 when the node joins again.
            counter.inner().store(value, Ordering::Relaxed);
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MetricKind {
    /// A gauge.
    Current,
    /// A counter since the node entered its cluster or started.
    Total,
}

macro_rules! cluster_metrics {
    ($($name:ident: $kind:ident, $help:literal;)*) => {
        /// Kind, name and help text of each metric.
        pub(crate) const CLUSTER_METRICS: [(MetricKind, &str, &str); [$($help),*].len()] =
            [$((MetricKind::$kind, stringify!($name), $help)),*];

        /// The value of each metric, under its name.
        #[derive(Default)]
        pub(crate) struct ClusterValues {
            $(pub(crate) $name: u64,)*
        }

        impl ClusterValues {
            pub(crate) fn in_order(&self) -> [u64; CLUSTER_METRICS.len()] {
                [$(self.$name),*]
            }
        }
    };
}

cluster_metrics! {
    peers: Current, "Connected nodes of the cluster";
    members: Current, "Members of the cluster, without CI jobs";
    path_records: Current, "Number of path records, including removed paths until their author compacts";
    log_segments: Current, "Segments of all logs";
    log_size_bytes: Current, "Bytes of all logs";
    logs_too_long: Current, "Nodes whose log is longer than mesh.log-max; the excess is ignored";
    gossip_sent: Total, "Gossip messages sent";
    gossip_received: Total, "Gossip messages received";
    gossip_rejected: Total, "Invalid gossip messages";
    gossip_lag_segments: Current, "Segments that the connected peer who is furthest ahead has and this node has not";
    gossip_queue_paths: Current, "Paths published here and not yet announced to the cluster";
    copies_queue_paths: Current, "Paths published here whose copies on other nodes are not checked yet";
    sync_sent_bytes: Total, "Bytes sent to compare and complete logs";
    sync_received_bytes: Total, "Bytes received to compare and complete logs";
    misbehaviour: Total, "Times a member misbehaved";
    records_rejected: Total, "Records of this node that could not be published";
    bans_wrong_bytes: Total, "Peers banned because of wrong bytes";
    bans_protocol: Total, "Peers banned for breaking the protocol";
    bans_records: Total, "Peers banned because of invalid records or claims about logs";
    bans_flood: Total, "Peers banned because of flooding";
    banned: Current, "Peers that are banned now";
    gossip_limited: Total, "Gossip messages dropped because their sender sent too many";
    gossip_dropped: Total, "Gossip messages dropped because this node was too slow";
    gossip_unsent: Total, "Gossip messages dropped because the receiving peer was too slow";
    requests_limited: Total, "Requests of peers dropped because their sender sent too many";
    requests_dropped: Total, "Requests of peers dropped because this node was too slow";
    streams_dropped: Total, "Streams of peers reset because they had too many";
    inbound_failed: Total, "Connections from outside that were not admitted or failed on the way";
    network_restarts: Total, "Starts of the network's task after it panicked";
    bulk_received_bytes: Total, "Bytes of chunks received from peers";
    bulk_sent_bytes: Total, "Bytes of chunks sent to peers";
    requests_refused: Total, "Peer requests refused for exceeding a limit";
    flights: Current, "NARs being fetched from peers";
    flights_landed: Total, "NARs fetched from peers";
    flights_failed: Total, "NARs that could not be fetched from peers";
    hedged_bytes: Total, "Bytes asked of a second peer";
    log_damaged: Current, "Corrupt log segments awaiting repair";
    log_mended: Total, "Corrupt log segments repaired";
    state_healed: Total, "Times the directory was wrong and was rebuilt";
    dials_failed: Total, "Failed connection attempts";
    addresses_confirmed: Total, "Times a peer found that it can reach an address of ours";
    circuits_carried: Total, "Connections of others carried as a relay";
    holes_punched: Total, "Direct connections made after meeting through a relay";
    promised_paths: Current, "Paths that this node has promised to keep";
    paths_lacking_copies: Current, "Paths stored here that fewer than mesh.replicas members have promised to keep";
}
