//! Declares the groups of metrics that have no labels. Each line gives a field, its type, its name and its help text.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Metric, Registry};

/// A gauge that is not kept current, but is set just before Prometheus reads the metrics.
pub(super) type ScrapedGauge = Gauge<u64, AtomicU64>;

pub(super) fn register<M: Metric + Clone + Default>(
    registry: &mut Registry,
    name: &str,
    help: &str,
) -> M {
    let metric = M::default();
    registry.register(name, help, metric.clone());
    metric
}

macro_rules! groups {
    ($($group:ident { $($field:ident: $kind:ty = $name:literal, $help:literal;)* })*) => {$(
        pub(crate) struct $group {
            $(#[doc = $help] pub(crate) $field: $kind,)*
        }

        impl $group {
            pub(super) fn new(registry: &mut Registry) -> $group {
                $group { $($field: register(registry, $name, $help),)* }
            }
        }
    )*};
}

groups! {
    PushMetrics {
        received_bytes: Counter = "push_received_bytes", "Bytes received from pushing clients";
        chunks: Counter = "push_chunks", "Chunks received";
        chunks_asked: Counter = "push_chunks_asked", "Chunks that clients asked about";
        chunks_known: Counter = "push_chunks_known", "Queried chunks that were already stored";
        nar_bytes: Counter = "push_nar_bytes", "NAR bytes of published paths";
        new_bytes: Counter = "push_new_bytes", "Compressed bytes sent for published paths";
        paths: Counter = "push_paths", "Paths published";
        paths_refused: Counter = "push_paths_refused", "Paths refused";
        sessions_expired: Counter = "push_sessions_expired", "Push sessions ended unused";
        sessions: ScrapedGauge = "push_sessions", "Open push sessions";
        queue_paths: ScrapedGauge = "push_queue_paths", "Builds of this machine that wait to be pushed";
        only_here_paths: ScrapedGauge = "push_only_here_paths", "Builds of this machine that no other member and no bucket has yet";
        only_here_bytes: ScrapedGauge = "push_only_here_bytes", "NAR bytes of the builds that no other member and no bucket has yet";
        not_on_server_paths: ScrapedGauge = "push_not_on_server_paths", "Builds of this machine that another member has, but not the bucket or a member that keeps all copies";
        queue_stalled: ScrapedGauge = "push_queue_stalled", "1 while their pushes fail or are held back, or nothing pushes them";
    }
    GcMetrics {
        runs: Counter = "gc_runs", "Garbage collections finished";
        failures: Counter = "gc_failures", "Garbage collections failed";
        evicted_paths: Counter = "gc_evicted_paths", "Paths evicted for the size cap";
        expired_paths: Counter = "gc_expired_paths", "Paths removed after being unused for too long";
        bucket_runs: Counter = "bucket_gc_runs", "Completed collections of the bucket";
        bucket_failures: Counter = "bucket_gc_failures", "Collections of the bucket that failed or were stopped";
        bucket_deleted_packs: Counter = "bucket_gc_deleted_packs", "Packs deleted from the bucket";
        bucket_freed_bytes: Counter = "bucket_gc_freed_bytes", "Bytes of packs deleted from the bucket";
        dropped_nars: Counter = "gc_dropped_nars", "NARs dropped";
        freed_bytes: Counter = "gc_freed_bytes", "Bytes of disk freed";
    }
    BucketMetrics {
        requests: Counter = "bucket_requests", "Requests to the bucket";
        throttled: Counter = "bucket_throttled", "Requests that the bucket's server throttled";
        sent_bytes: Counter = "bucket_sent_bytes", "Bytes written to the bucket";
        received_bytes: Counter = "bucket_received_bytes", "Bytes read from the bucket";
        waiting_paths: ScrapedGauge = "bucket_waiting_paths", "Paths that wait to be written to the bucket";
        unreachable: ScrapedGauge = "bucket_unreachable", "1 while the bucket does not answer";
        damaged_packs: ScrapedGauge = "bucket_damaged_packs", "Packs in the bucket known to be damaged";
    }
    HealthMetrics {
        members_away: ScrapedGauge = "members_away", "Members that are not connected";
        members_with_problems: ScrapedGauge = "members_with_problems", "Other connected members that report an error or a warning; only an administrator counts them";
        logs_stalled: ScrapedGauge = "logs_stalled", "1 while this node cannot write its log, or does not catch up with those of members";
    }
    StoreMetrics {
        read_errors: Counter = "store_read_errors", "Reads that found damage or failed";
        packs: ScrapedGauge = "store_packs", "Pack files";
        chunks: ScrapedGauge = "store_chunks", "Approximate number of chunks stored";
        damaged_nars: ScrapedGauge = "store_damaged_nars", "NARs not served because they are damaged";
        free_bytes: ScrapedGauge = "store_free_bytes", "Free space on the disk of the store";
        full: ScrapedGauge = "store_full", "1 while there is no room for anything new";
        bytes: ScrapedGauge = "store_bytes", "Disk taken by the store";
    }
    BuildMetrics {
        claimed: Counter = "builds_claimed", "Builds that this machine has claimed";
        fetched: Counter = "builds_fetched", "Builds whose outputs came from the member that claimed them";
        not_fetched: Counter = "builds_not_fetched", "Builds whose outputs were on offer and did not arrive";
        saved: Counter<f64, AtomicU64> = "builds_saved_seconds", "Time that the fetched builds took their builders";
        running: ScrapedGauge = "builds_running", "Claimed builds that this machine runs";
        awaited: ScrapedGauge = "builds_awaited", "Builds of other members that this machine waits for";
    }
    NixStoreMetrics {
        served_bytes: Counter = "nix_store_served_bytes", "NAR bytes sent to members from the Nix store";
        reused_bytes: Counter = "nix_store_reused_bytes", "Bytes of chunks found in the Nix store";
        paths: ScrapedGauge = "nix_store_offered_paths", "Paths of the Nix store that are offered";
        damaged_paths: ScrapedGauge = "nix_store_damaged_paths", "Paths of the Nix store that need a repair";
        filter_bytes: ScrapedGauge = "nix_store_filter_bytes", "Memory for the filters of other members";
    }
}
