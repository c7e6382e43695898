//! Declares the node's Prometheus metrics, and encodes them for `/metrics`.
//!
//! Every series exists from the start, at 0, so that rates and alerts work on an idle node. Hot-path counters are found
//! by index, without a lock. A [`ScrapedGauge`] is not kept current: other code sets it just before each scrape.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{EncodeLabelValue, LabelValueEncoder};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::{Registry, Unit};

use crate::api::diagnosis::MissReason;
use crate::api::inspect::Severity;
use crate::metrics::cluster::ClusterMetrics;
use crate::metrics::table::{
    BucketMetrics, BuildMetrics, GcMetrics, HealthMetrics, NixStoreMetrics, PushMetrics,
    ScrapedGauge, StoreMetrics, register,
};

pub(crate) mod cluster;
mod table;

pub(crate) struct Metrics {
    registry: Registry,
    requests: [[Counter; STATUS_CLASSES.len()]; Route::NAMES.len()],
    sent: [Counter; Origin::NAMES.len()],
    narinfo_hits: [Counter; Origin::NAMES.len()],
    pub(crate) narinfo_misses: Counter,
    misses: [Counter; MissReason::NAMES.len()],
    /// Bytes of NARs sent, compressed as sent.
    pub(crate) nar_sent: Counter,
    /// Bytes that members did not have to send, because they sent only the difference to an older NAR.
    pub(crate) delta_saved: Counter,
    pub(crate) push: PushMetrics,
    pub(crate) gc: GcMetrics,
    pub(crate) store: StoreMetrics,
    pub(crate) bucket: BucketMetrics,
    pub(crate) cluster: ClusterMetrics,
    pub(crate) nix_store: NixStoreMetrics,
    pub(crate) builds: BuildMetrics,
    pub(crate) connections: Gauge,
    pub(crate) health: HealthMetrics,
    /// For each configuration key, how many of the addresses and files that it names cannot be used.
    pub(crate) unmet_prerequisites: [(&'static str, ScrapedGauge); PREREQUISITE_KEYS.len()],
    /// The number of problems that `status` lists, for each severity.
    pub(crate) problems: [(Severity, ScrapedGauge); 3],
    pub(crate) connections_refused: Counter,
    rss: ScrapedGauge,
}

#[derive(Clone, Default)]
pub(crate) struct UpstreamMetrics {
    pub(crate) hits: Counter,
    /// NAR bytes received, as transferred.
    pub(crate) bytes: Counter,
    pub(crate) errors: Counter,
    /// It is 1 while the upstream gets no requests because it has failed.
    pub(crate) unavailable: ScrapedGauge,
    /// The mean time of a narinfo request, in seconds. It is set on scrape.
    pub(crate) latency: Gauge<f64, AtomicU64>,
    pub(crate) label: UpstreamLabel,
}

/// The value of the label `url`. Everybody can read the metrics, so a private upstream is named only by `index`, its
/// position in the configuration from 1. Only `index` is compared, so a series survives a change of `public_url`.
#[derive(Clone, Debug, Default)]
pub(crate) struct UpstreamLabel {
    index: usize,
    /// Set on scrape, since a cache can become private at any time.
    public_url: Arc<Mutex<Option<String>>>,
}

impl UpstreamLabel {
    pub(crate) fn set_public_url(&self, url: Option<String>) {
        *self.public_url.lock() = url;
    }
}

impl PartialEq for UpstreamLabel {
    fn eq(&self, other: &Self) -> bool {
        self.index == other.index
    }
}

impl Eq for UpstreamLabel {}

impl Hash for UpstreamLabel {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.index.hash(state);
    }
}

impl EncodeLabelValue for UpstreamLabel {
    fn encode(&self, encoder: &mut LabelValueEncoder) -> fmt::Result {
        match &*self.public_url.lock() {
            Some(url) => encoder.write_str(url),
            None => write!(encoder, "private-{}", self.index),
        }
    }
}

/// Declares the values of a label, each with its text.
macro_rules! label {
    ($(#[$doc:meta])* enum $name:ident { $($(#[$note:meta])* $value:ident = $text:literal,)* }) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
        pub(crate) enum $name { $($(#[$note])* $value,)* }

        impl $name {
            const NAMES: [&str; [$($text),*].len()] = [$($text),*];
        }
    };
}

label! {
    /// The `route` label of a request.
    enum Route {
        CacheInfo = "cache-info",
        Narinfo = "narinfo",
        Nar = "nar",
        Listing = "listing",
        Blob = "blob",
        Upload = "upload",
        Attic = "attic",
        Push = "push",
        Admin = "admin",
        Probe = "probe",
        Other = "other",
    }
}

label! {
    /// The origin of served bytes.
    enum Origin {
        Local = "local",
        Peer = "peer",
        S3 = "s3",
        Upstream = "upstream",
        /// A member's Nix store.
        NixStore = "nix-store",
    }
}

impl Route {
    pub(crate) fn name(self) -> &'static str {
        Self::NAMES[self as usize]
    }
}

const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

type Labels<const N: usize> = [(&'static str, &'static str); N];

impl Metrics {
    pub(crate) fn new() -> Self {
        let mut root = Registry::with_prefix("attic_node");
        let registry = &mut root;
        let requests = register(registry, "http_requests", "Requests answered");
        let series = |route, status| counter(&requests, &[("route", route), ("status", status)]);
        Self {
            requests: Route::NAMES.map(|route| STATUS_CLASSES.map(|status| series(route, status))),
            sent: sources(registry, "sent_bytes", "Body bytes sent, by origin"),
            narinfo_hits: sources(registry, "narinfo_hits", "Narinfos found, by origin"),
            nix_store: NixStoreMetrics::new(registry),
            builds: BuildMetrics::new(registry),
            narinfo_misses: register(registry, "narinfo_misses", "Narinfos not found anywhere"),
            misses: {
                let help = "Narinfos and NARs answered with 404, by reason";
                let family = register(registry, "misses", help);
                MissReason::NAMES.map(|reason| counter(&family, &[("reason", reason)]))
            },
            nar_sent: register(registry, "nar_sent_bytes", "Bytes of NARs sent"),
            delta_saved: register(
                registry,
                "delta_saved_bytes",
                "Bytes of downloads that deltas saved",
            ),
            push: PushMetrics::new(registry),
            gc: GcMetrics::new(registry),
            store: StoreMetrics::new(registry),
            bucket: BucketMetrics::new(registry),
            cluster: ClusterMetrics::new(registry),
            connections: register(registry, "connections", "Open client connections"),
            connections_refused: register(
                registry,
                "connections_refused",
                "Connections closed at the limit",
            ),
            health: HealthMetrics::new(registry),
            unmet_prerequisites: {
                let family: Family<Labels<1>, ScrapedGauge> = register(
                    registry,
                    "unmet_prerequisites",
                    "Addresses and files that the configuration names, and that are missing, unusable or about to expire",
                );
                PREREQUISITE_KEYS.map(|key| (key, family.get_or_create(&[("key", key)]).clone()))
            },
            problems: {
                let family: Family<Labels<1>, ScrapedGauge> =
                    register(registry, "problems", "Problems that `status` lists");
                let gauge = |name| family.get_or_create(&[("severity", name)]).clone();
                [
                    (Severity::Error, gauge("error")),
                    (Severity::Warning, gauge("warning")),
                    (Severity::Notice, gauge("notice")),
                ]
            },
            rss: register(
                registry,
                "process_resident_memory_bytes",
                "Resident memory of the process",
            ),
            registry: root,
        }
    }

    /// Registers the metrics of upstreams, and returns them in the same order. Upstreams with one URL share theirs.
    pub(crate) fn add_upstreams(&mut self, urls: &[String]) -> Vec<UpstreamMetrics> {
        type UpstreamFamily<M> = Family<[(&'static str, UpstreamLabel); 1], M>;
        let registry = &mut self.registry;
        let mut counters = |name, help| register::<UpstreamFamily<Counter>>(registry, name, help);
        let hits = counters("upstream_narinfo_hits", "Narinfos found on the upstream");
        let help = "NAR bytes received from the upstream";
        let bytes = counters("upstream_received_bytes", help);
        let errors = counters("upstream_errors", "Failed requests and rejected answers");
        let help = "1 while the upstream is paused because it failed";
        let unavailable: UpstreamFamily<ScrapedGauge> =
            register(registry, "upstream_unavailable", help);
        let latency = UpstreamFamily::<Gauge<f64, AtomicU64>>::default();
        let help = "Mean latency of narinfo requests";
        registry.register_with_unit("upstream_latency", help, Unit::Seconds, latency.clone());
        let mut by_url = BTreeMap::new();
        let metrics_for = |(index, url): (usize, &String)| {
            let public_url = Arc::default();
            let label = by_url
                .entry(url.clone())
                .or_insert(UpstreamLabel { index, public_url });
            let labels = [("url", label.clone())];
            UpstreamMetrics {
                label: label.clone(),
                hits: hits.get_or_create(&labels).clone(),
                bytes: bytes.get_or_create(&labels).clone(),
                errors: errors.get_or_create(&labels).clone(),
                unavailable: unavailable.get_or_create(&labels).clone(),
                latency: latency.get_or_create(&labels).clone(),
            }
        };
        (1..).zip(urls).map(metrics_for).collect()
    }

    pub(crate) fn count_response(&self, route: Route, status: u16) {
        self.requests[route as usize][usize::from(status / 100).clamp(2, 5) - 2].inc();
    }

    /// Returns the number of fetch and push requests so far. Background copying yields to clients while this grows.
    pub(crate) fn client_requests(&self) -> u64 {
        use Route::{Attic, Nar, Narinfo, Push, Upload};
        let routes = [Narinfo, Nar, Upload, Push, Attic];
        let counters = routes.map(|route| &self.requests[route as usize]);
        counters.into_iter().flatten().map(Counter::get).sum()
    }

    pub(crate) fn sent(&self, source: Origin) -> &Counter {
        &self.sent[source as usize]
    }

    pub(crate) fn misses(&self, reason: MissReason) -> &Counter {
        &self.misses[reason as usize]
    }

    pub(crate) fn narinfo_hits_total(&self) -> u64 {
        self.narinfo_hits.iter().map(Counter::get).sum()
    }

    pub(crate) fn narinfo_hits(&self, source: Origin) -> &Counter {
        &self.narinfo_hits[source as usize]
    }

    /// All metrics in Prometheus' text format. Unlike OpenMetrics, it declares counters with `_total`, and has no EOF.
    pub(crate) fn text(&self) -> String {
        redeclare_counters(&self.open_metrics()).replace("# EOF\n", "")
    }

    pub(crate) fn open_metrics(&self) -> String {
        self.rss.set(rss_bytes().unwrap_or(0));
        let mut text = String::new();
        encode(&mut text, &self.registry).expect("a String takes everything");
        text
    }
}

/// Rewrites the HELP and TYPE lines of each counter: `x` becomes `x_total`.
fn redeclare_counters(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len() + (1 << 12));
    let mut lines = open_metrics.lines().peekable();
    while let Some(line) = lines.next() {
        let described = line.strip_prefix("# HELP ").and_then(|rest| {
            let (name, help) = rest.split_once(' ')?;
            let counter = format!("# TYPE {name} counter");
            (lines.next_if_eq(&counter.as_str())).map(|_| (name, help))
        });
        match described {
            Some((name, help)) => {
                text += &format!("# HELP {name}_total {help}\n# TYPE {name}_total counter\n");
            }
            None => text.extend([line, "\n"]),
        }
    }
    text
}

/// Registers a family with one counter for each [`Origin`], under the label `source`.
fn sources(registry: &mut Registry, name: &str, help: &str) -> [Counter; Origin::NAMES.len()] {
    let family = register(registry, name, help);
    Origin::NAMES.map(|source| counter(&family, &[("source", source)]))
}

fn counter<const N: usize>(family: &Family<Labels<N>, Counter>, labels: &Labels<N>) -> Counter {
    family.get_or_create(labels).clone()
}

const PREREQUISITE_KEYS: [&str; 7] = [
    "http.listen",
    "http.tls-listen",
    "http.unix-socket",
    "mesh.listen",
    "http.tls-certificate",
    "auth.token-keys",
    "upstream",
];

pub(crate) fn rss_bytes() -> Option<u64> {
    memory_stats::memory_stats().map(|stats| stats.physical_mem as u64)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::metrics::cluster::ClusterValues;

    #[test]
    fn every_series_exists_at_zero() {
        let text = Metrics::new().text();
        let mut lines = text.lines().peekable();
        let mut families = 0;
        while let Some(line) = lines.next() {
            if line.starts_with("# TYPE ") {
                families += 1;
                let next = lines.peek();
                assert!(next.is_some_and(|next| !next.starts_with('#')), "{line}");
            } else if !line.starts_with('#') && !line.starts_with("attic_node_process_") {
                assert!(line.ends_with(" 0") || line.ends_with(" 0.0"), "{line}");
            }
        }
        assert!(families > 100, "{text}");
    }

    #[test]
    fn a_cluster_metric_is_either_a_gauge_or_a_counter() {
        let metrics = Metrics::new();
        metrics.cluster.set(&ClusterValues {
            peers: 2,
            holes_punched: 3,
            ..ClusterValues::default()
        });
        let text = metrics.open_metrics();
        assert!(text.contains("\nattic_node_mesh_peers 2\n"), "{text}");
        assert!(text.contains("_holes_punched_total 3\n"), "{text}");
        assert!(text.contains("_holes_punched counter\n"), "{text}");
        assert!(!text.contains("_holes_punched gauge\n"), "{text}");
    }

    /// Prometheus rejects the whole scrape if one name has two types.
    #[test]
    fn no_two_series_have_one_name() {
        let mut metrics = Metrics::new();
        metrics.add_upstreams(&["https://a.example/".to_owned()]);
        let text = metrics.text();
        let mut types = BTreeMap::new();
        for line in text.lines() {
            if let Some(rest) = line.strip_prefix("# TYPE ") {
                let (name, kind) = rest.split_once(' ').unwrap();
                assert_eq!(types.insert(name, kind), None, "{name}");
            } else if !line.starts_with('#') {
                let name = line.split(['{', ' ']).next().unwrap();
                let kind = types.get(name).unwrap_or_else(|| panic!("{name}\n{text}"));
                assert_eq!(*kind == "counter", name.ends_with("_total"), "{name}");
            }
        }
    }

    #[test]
    fn the_series_of_upstreams_exist_at_zero() {
        let mut metrics = Metrics::new();
        let urls = [
            "https://a.example/".to_owned(),
            "http://b.example/c/".to_owned(),
        ];
        let upstreams = metrics.add_upstreams(&urls);
        for (upstream, url) in upstreams.iter().zip(urls) {
            upstream.label.set_public_url(Some(url));
        }
        upstreams[1].bytes.inc_by(7);
        let text = metrics.text();
        for series in [
            "upstream_narinfo_hits_total{url=\"https://a.example/\"} 0",
            "upstream_received_bytes_total{url=\"https://a.example/\"} 0",
            "upstream_received_bytes_total{url=\"http://b.example/c/\"} 7",
            "upstream_errors_total{url=\"http://b.example/c/\"} 0",
            "upstream_unavailable{url=\"http://b.example/c/\"} 0",
            "upstream_latency_seconds{url=\"https://a.example/\"} 0.0",
        ] {
            assert!(
                text.contains(&format!("attic_node_{series}")),
                "{series}\n{text}"
            );
        }
    }

    #[test]
    fn requests_are_counted_where_they_belong() {
        let metrics = Metrics::new();
        metrics.count_response(Route::Nar, 206);
        metrics.count_response(Route::Nar, 416);
        let text = metrics.text();
        for status in ["2xx", "4xx"] {
            let series = format!("http_requests_total{{route=\"nar\",status=\"{status}\"}} 1");
            assert!(text.contains(&series), "{text}");
        }
    }
}
