//! The metrics of a member of a cluster.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use self::Kind::{Current, Total};
use crate::metrics::table::{Level, registered};

/// Set on scrape; 0 outside a cluster.
pub(crate) struct ClusterMetrics([(Level, Counter); CLUSTER_METRICS.len()]);

impl ClusterMetrics {
    pub(super) fn new(registry: &mut Registry) -> ClusterMetrics {
        ClusterMetrics(CLUSTER_METRICS.map(|(kind, name, help)| {
            let name = format!("mesh_{name}");
            // Earlier versions exported only gauges, so counters keep theirs for compatibility.
            let gauge = registered(registry, &name, help);
            let counter = (kind == Total).then(|| registered(registry, &name, help));
            (gauge, counter.unwrap_or_default())
        }))
    }

    /// Sets all values, in the order of [`CLUSTER_METRICS`].
    pub(crate) fn set(&self, values: [u64; CLUSTER_METRICS.len()]) {
        for ((gauge, counter), value) in self.0.iter().zip(values) {
            gauge.set(value);
            // After rejoining, the node counts from 0.
            counter.inner().store(value, Ordering::Relaxed);
        }
    }
}

/// The kind of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// A gauge.
    Current,
    /// A counter since the node entered its cluster or started.
    Total,
}

/// Kind, name and help text of each metric.
pub(crate) const CLUSTER_METRICS: [(Kind, &str, &str); 45] = [
    (Current, "peers", "Connected nodes of the cluster"),
    (Current, "members", "Nodes of the cluster"),
    (
        Current,
        "path_records",
        "Number of path records, including removed paths until their author compacts",
    ),
    (Current, "log_segments", "Segments of all logs"),
    (Current, "log_size_bytes", "Bytes of all logs"),
    (
        Current,
        "logs_too_long",
        "Nodes whose log is longer than mesh.log-max; the excess is ignored",
    ),
    (Total, "gossip_sent", "Gossip messages sent"),
    (Total, "gossip_received", "Gossip messages received"),
    (Total, "gossip_rejected", "Invalid gossip messages"),
    (
        Current,
        "gossip_lag_segments",
        "Segments that the connected peer who is furthest ahead has and this node has not",
    ),
    (
        Current,
        "gossip_queue_paths",
        "Paths published here and not yet announced to the cluster",
    ),
    (
        Current,
        "copies_queue_paths",
        "Paths published here whose copies on other nodes are not checked yet",
    ),
    (
        Total,
        "sync_sent_bytes",
        "Bytes sent to compare and complete logs",
    ),
    (
        Total,
        "sync_received_bytes",
        "Bytes received to compare and complete logs",
    ),
    (Total, "misbehaviour", "Times a member misbehaved"),
    (
        Total,
        "records_rejected",
        "Records of this node that could not be published",
    ),
    (
        Total,
        "bans_wrong_bytes",
        "Peers banned because of wrong bytes",
    ),
    (
        Total,
        "bans_protocol",
        "Peers banned for breaking the protocol",
    ),
    (
        Total,
        "bans_records",
        "Peers banned because of invalid records or claims about logs",
    ),
    (Total, "bans_flood", "Peers banned because of flooding"),
    (Current, "banned", "Peers that are banned now"),
    (
        Total,
        "gossip_limited",
        "Gossip messages dropped because their sender sent too many",
    ),
    (
        Total,
        "gossip_dropped",
        "Gossip messages dropped because this node was too slow",
    ),
    (
        Total,
        "gossip_unsent",
        "Gossip messages dropped because the receiving peer was too slow",
    ),
    (
        Total,
        "requests_limited",
        "Requests of peers dropped because their sender sent too many",
    ),
    (
        Total,
        "requests_dropped",
        "Requests of peers dropped because this node was too slow",
    ),
    (
        Total,
        "streams_dropped",
        "Streams of peers reset because they had too many",
    ),
    (
        Total,
        "inbound_failed",
        "Connections from outside that were not admitted or failed on the way",
    ),
    (
        Total,
        "network_restarts",
        "Starts of the network's task after it panicked",
    ),
    (
        Total,
        "bulk_received_bytes",
        "Bytes of chunks received from peers",
    ),
    (Total, "bulk_sent_bytes", "Bytes of chunks sent to peers"),
    (
        Total,
        "requests_refused",
        "Peer requests refused for exceeding a limit",
    ),
    (Current, "flights", "NARs being fetched from peers"),
    (Total, "flights_landed", "NARs fetched from peers"),
    (
        Total,
        "flights_failed",
        "NARs that could not be fetched from peers",
    ),
    (Total, "hedged_bytes", "Bytes asked of a second peer"),
    (
        Current,
        "log_damaged",
        "Corrupt log segments awaiting repair",
    ),
    (Total, "log_mended", "Corrupt log segments repaired"),
    (
        Total,
        "state_healed",
        "Times the folded state was wrong and was rebuilt",
    ),
    (Total, "dials_failed", "Failed connection attempts"),
    (
        Total,
        "addresses_confirmed",
        "Times a peer found that it can reach an address of ours",
    ),
    (
        Total,
        "circuits_carried",
        "Connections of others carried as a relay",
    ),
    (
        Total,
        "holes_punched",
        "Direct connections made after meeting through a relay",
    ),
    (
        Current,
        "promised_paths",
        "Paths that this node has promised to keep",
    ),
    (
        Current,
        "paths_lacking_copies",
        "Paths stored here that fewer than mesh.replicas members have promised to keep",
    ),
];
