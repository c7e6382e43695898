//! The metrics of a member of a cluster.

use std::sync::atomic::{AtomicU64, Ordering};

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

use crate::metrics::table::registered;

/// Set on scrape; 0 outside a cluster.
pub(crate) struct MeshMetrics {
    pub(super) numbers: [MeshNumber; MESH_NUMBERS.len()],
}

impl MeshMetrics {
    pub(super) fn new(registry: &mut Registry) -> MeshMetrics {
        let numbers = MESH_NUMBERS.map(|(kind, name, help)| {
            let name = format!("mesh_{name}");
            MeshNumber {
                gauge: registered(registry, &name, help),
                counter: match kind {
                    Number::Count => registered(registry, &name, help),
                    Number::Now => Counter::default(),
                },
            }
        });
        MeshMetrics { numbers }
    }

    /// Sets all numbers, in the order of [`MESH_NUMBERS`].
    pub(crate) fn set(&self, numbers: [u64; MESH_NUMBERS.len()]) {
        for (shown, number) in self.numbers.iter().zip(numbers) {
            shown.gauge.set(number);
            // A restarted mesh counts from 0.
            shown.counter.inner().store(number, Ordering::Relaxed);
        }
    }
}

pub(super) struct MeshNumber {
    /// Earlier versions exported only gauges, so counters keep theirs for compatibility.
    pub(super) gauge: Gauge<u64, AtomicU64>,
    /// Only exported for [`Number::Count`].
    pub(super) counter: Counter,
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
    (Number::Now, "peers", "Connected nodes of the cluster"),
    (Number::Now, "members", "Nodes of the cluster"),
    (
        Number::Now,
        "path_records",
        "Number of path records, including removed paths until their author compacts",
    ),
    (Number::Now, "log_segments", "Segments of all logs"),
    (Number::Now, "log_size_bytes", "Bytes of all logs"),
    (
        Number::Now,
        "logs_too_long",
        "Nodes whose log is longer than mesh.log-max; the excess is ignored",
    ),
    (Number::Count, "gossip_sent", "Gossip messages sent"),
    (Number::Count, "gossip_received", "Gossip messages received"),
    (Number::Count, "gossip_rejected", "Invalid gossip messages"),
    (
        Number::Now,
        "gossip_lag_segments",
        "Segments that the connected peer who is furthest ahead has and this node has not",
    ),
    (
        Number::Now,
        "gossip_queue_paths",
        "Paths published here and not yet announced to the cluster",
    ),
    (
        Number::Now,
        "copies_queue_paths",
        "Paths published here whose copies on other nodes are not checked yet",
    ),
    (
        Number::Count,
        "sync_sent_bytes",
        "Bytes sent to compare and complete logs",
    ),
    (
        Number::Count,
        "sync_received_bytes",
        "Bytes received to compare and complete logs",
    ),
    (Number::Count, "misbehaviour", "Times a member misbehaved"),
    (
        Number::Count,
        "records_rejected",
        "Records of this node that could not be published",
    ),
    (
        Number::Count,
        "bans_wrong_bytes",
        "Peers kept out because of wrong bytes",
    ),
    (
        Number::Count,
        "bans_protocol",
        "Peers kept out because of the protocol",
    ),
    (
        Number::Count,
        "bans_records",
        "Peers kept out because of invalid records or claims about logs",
    ),
    (
        Number::Count,
        "bans_flood",
        "Peers kept out because of flooding",
    ),
    (Number::Now, "banned", "Peers that are kept out now"),
    (
        Number::Count,
        "gossip_limited",
        "Gossip messages dropped because their sender sent too many",
    ),
    (
        Number::Count,
        "gossip_dropped",
        "Gossip messages dropped because this node was too slow",
    ),
    (
        Number::Count,
        "gossip_unsent",
        "Gossip messages dropped because the receiving peer was too slow",
    ),
    (
        Number::Count,
        "requests_limited",
        "Requests of peers dropped because their sender sent too many",
    ),
    (
        Number::Count,
        "requests_dropped",
        "Requests of peers dropped because this node was too slow",
    ),
    (
        Number::Count,
        "streams_dropped",
        "Streams of peers reset because they had too many",
    ),
    (
        Number::Count,
        "inbound_failed",
        "Connections from outside that were not admitted or failed on the way",
    ),
    (
        Number::Count,
        "network_restarts",
        "Starts of the network's task after it panicked",
    ),
    (
        Number::Count,
        "bulk_received_bytes",
        "Bytes of chunks received from peers",
    ),
    (
        Number::Count,
        "bulk_sent_bytes",
        "Bytes of chunks sent to peers",
    ),
    (
        Number::Count,
        "requests_refused",
        "Peer requests refused for exceeding a limit",
    ),
    (Number::Now, "flights", "NARs being fetched from peers"),
    (Number::Count, "flights_landed", "NARs fetched from peers"),
    (
        Number::Count,
        "flights_failed",
        "NARs that could not be fetched from peers",
    ),
    (
        Number::Count,
        "hedged_bytes",
        "Bytes asked of a second peer",
    ),
    (
        Number::Now,
        "log_damaged",
        "Corrupt log segments awaiting repair",
    ),
    (Number::Count, "log_mended", "Corrupt log segments repaired"),
    (
        Number::Count,
        "state_healed",
        "Times the folded state was wrong and was rebuilt",
    ),
    (Number::Count, "dials_failed", "Failed connection attempts"),
    (
        Number::Count,
        "addresses_confirmed",
        "Times a peer found that it can reach an address of ours",
    ),
    (
        Number::Count,
        "circuits_carried",
        "Connections of others carried as a relay",
    ),
    (
        Number::Count,
        "holes_punched",
        "Direct connections made after meeting through a relay",
    ),
    (
        Number::Now,
        "promised_paths",
        "Paths that are kept in another node's place until they are durable",
    ),
];
