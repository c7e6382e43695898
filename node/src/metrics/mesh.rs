//! The metrics of a member of a cluster.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use self::Number::{Count, Now};
use crate::metrics::table::{Level, registered};

/// Set on scrape; 0 outside a cluster.
pub(crate) struct MeshMetrics([(Level, Counter); MESH_NUMBERS.len()]);

impl MeshMetrics {
    pub(super) fn new(registry: &mut Registry) -> MeshMetrics {
        MeshMetrics(MESH_NUMBERS.map(|(kind, name, help)| {
            let name = format!("mesh_{name}");
            // Earlier versions exported only gauges, so counters keep theirs for compatibility.
            let gauge = registered(registry, &name, help);
            let counter = (kind == Count).then(|| registered(registry, &name, help));
            (gauge, counter.unwrap_or_default())
        }))
    }

    /// Sets all numbers, in the order of [`MESH_NUMBERS`].
    pub(crate) fn set(&self, numbers: [u64; MESH_NUMBERS.len()]) {
        for ((gauge, counter), number) in self.0.iter().zip(numbers) {
            gauge.set(number);
            // A restarted mesh counts from 0.
            counter.inner().store(number, Ordering::Relaxed);
        }
    }
}

/// The kind of a metric.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Number {
    /// A gauge.
    Now,
    /// A counter since the mesh started.
    Count,
}

/// Kind, name and help text of each mesh metric.
pub(crate) const MESH_NUMBERS: [(Number, &str, &str); 44] = [
    (Now, "peers", "Connected nodes of the cluster"),
    (Now, "members", "Nodes of the cluster"),
    (
        Now,
        "path_records",
        "Number of path records, including removed paths until their author compacts",
    ),
    (Now, "log_segments", "Segments of all logs"),
    (Now, "log_size_bytes", "Bytes of all logs"),
    (
        Now,
        "logs_too_long",
        "Nodes whose log is longer than mesh.log-max; the excess is ignored",
    ),
    (Count, "gossip_sent", "Gossip messages sent"),
    (Count, "gossip_received", "Gossip messages received"),
    (Count, "gossip_rejected", "Invalid gossip messages"),
    (
        Now,
        "gossip_lag_segments",
        "Segments that the connected peer who is furthest ahead has and this node has not",
    ),
    (
        Now,
        "gossip_queue_paths",
        "Paths published here and not yet announced to the cluster",
    ),
    (
        Now,
        "copies_queue_paths",
        "Paths published here whose copies on other nodes are not checked yet",
    ),
    (
        Count,
        "sync_sent_bytes",
        "Bytes sent to compare and complete logs",
    ),
    (
        Count,
        "sync_received_bytes",
        "Bytes received to compare and complete logs",
    ),
    (Count, "misbehaviour", "Times a member misbehaved"),
    (
        Count,
        "records_rejected",
        "Records of this node that could not be published",
    ),
    (
        Count,
        "bans_wrong_bytes",
        "Peers kept out because of wrong bytes",
    ),
    (
        Count,
        "bans_protocol",
        "Peers kept out because of the protocol",
    ),
    (
        Count,
        "bans_records",
        "Peers kept out because of invalid records or claims about logs",
    ),
    (Count, "bans_flood", "Peers kept out because of flooding"),
    (Now, "banned", "Peers that are kept out now"),
    (
        Count,
        "gossip_limited",
        "Gossip messages dropped because their sender sent too many",
    ),
    (
        Count,
        "gossip_dropped",
        "Gossip messages dropped because this node was too slow",
    ),
    (
        Count,
        "gossip_unsent",
        "Gossip messages dropped because the receiving peer was too slow",
    ),
    (
        Count,
        "requests_limited",
        "Requests of peers dropped because their sender sent too many",
    ),
    (
        Count,
        "requests_dropped",
        "Requests of peers dropped because this node was too slow",
    ),
    (
        Count,
        "streams_dropped",
        "Streams of peers reset because they had too many",
    ),
    (
        Count,
        "inbound_failed",
        "Connections from outside that were not admitted or failed on the way",
    ),
    (
        Count,
        "network_restarts",
        "Starts of the network's task after it panicked",
    ),
    (
        Count,
        "bulk_received_bytes",
        "Bytes of chunks received from peers",
    ),
    (Count, "bulk_sent_bytes", "Bytes of chunks sent to peers"),
    (
        Count,
        "requests_refused",
        "Peer requests refused for exceeding a limit",
    ),
    (Now, "flights", "NARs being fetched from peers"),
    (Count, "flights_landed", "NARs fetched from peers"),
    (
        Count,
        "flights_failed",
        "NARs that could not be fetched from peers",
    ),
    (Count, "hedged_bytes", "Bytes asked of a second peer"),
    (Now, "log_damaged", "Corrupt log segments awaiting repair"),
    (Count, "log_mended", "Corrupt log segments repaired"),
    (
        Count,
        "state_healed",
        "Times the folded state was wrong and was rebuilt",
    ),
    (Count, "dials_failed", "Failed connection attempts"),
    (
        Count,
        "addresses_confirmed",
        "Times a peer found that it can reach an address of ours",
    ),
    (
        Count,
        "circuits_carried",
        "Connections of others carried as a relay",
    ),
    (
        Count,
        "holes_punched",
        "Direct connections made after meeting through a relay",
    ),
    (
        Now,
        "promised_paths",
        "Paths that are kept in another node's place until they are durable",
    ),
];
