//! The `mesh_…` metrics, which describe this node's membership in a cluster. In the table, a *flight* is one NAR's
//! download from peers.

use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::registry::Registry;

use crate::metrics::table::{ScrapedGauge, register};

type Current = ScrapedGauge;
/// Counts since the node entered its cluster or started.
type Total = Counter;

macro_rules! cluster_metrics {
    ($($name:ident: $kind:ty, $help:literal;)*) => {
        /// These are set on scrape, and are 0 outside a cluster.
        pub(crate) struct ClusterMetrics {
            $($name: $kind,)*
        }

        /// The value of each metric, under its name.
        #[derive(Default)]
        pub(crate) struct ClusterValues {
            $(pub(crate) $name: u64,)*
        }

        impl ClusterMetrics {
            pub(super) fn new(registry: &mut Registry) -> Self {
                Self {
                    $($name: register(registry, concat!("mesh_", stringify!($name)), $help),)*
                }
            }

            /// A counter's value is stored, not added: it is a total already, and restarts when the node joins again.
            pub(crate) fn set(&self, values: &ClusterValues) {
                $(self.$name.inner().store(values.$name, Ordering::Relaxed);)*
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
