//! Measures many laptops that fetch one closure at once, from a wired member and from nginx on the same host.

use std::env;

use super::fetch::NixVersion;
use super::origin::SignedCorpus;
use crate::bench::{ResultRow, medians, progress, timed};
use crate::cluster::{ONE_COPY, ProcessCluster};
use crate::link::GIGABIT;
use crate::nginx::NginxServer;
use crate::nix::NixClient;
use crate::program::{self, use_long_timeout};
use crate::sys::{env_number, in_parallel};

#[derive(Clone, Copy, PartialEq, Eq)]
enum NetworkMedium {
    /// Each port has the rate.
    Switch,
    /// All laptops share the rate.
    Air,
}

/// The rates are so low that the processors are not the limit.
pub(in crate::bench) fn crowd(repeat: u32) -> Vec<ResultRow> {
    use_long_timeout();
    let corpus = env::var("ATTIC_NODE_BENCH_CORPUS").unwrap_or("S".to_owned());
    let origin = SignedCorpus::from_corpus(&corpus);
    let laptops = env_number("ATTIC_NODE_BENCH_LAPTOPS", 10) as usize;
    let mut rows = Vec::new();
    for (medium, name, mbit, goal) in [
        (NetworkMedium::Switch, "a switch", 40, 0.35),
        (NetworkMedium::Air, "Wi-Fi", 60, 1.1),
    ] {
        let mbit = env_number("ATTIC_NODE_BENCH_MBIT", mbit);
        let what = format!("{laptops} laptops fetch {corpus} on {name}, {mbit} Mbit/s");
        progress(&what);
        let rounds: Vec<_> = (0..repeat)
            .map(|_| {
                let (cluster, clients) =
                    start_office(&origin, laptops, medium, GIGABIT * mbit / 1000);
                measure_round(cluster, &clients, &origin)
            })
            .collect();
        let [seconds, nginx_seconds, copies, received] = medians(&rounds);
        rows.push(
            ResultRow::new(what, seconds, "s")
                .detail("the holder sent", copies, "copies")
                .detail("the laptops received", received, "times nginx's bytes")
                .against("nginx", nginx_seconds)
                .at_most(goal),
        );
    }
    rows
}

/// Node 0 has the closure, and the others are the laptops. Each shares the store of its Nix.
fn start_office(
    origin: &SignedCorpus,
    laptops: usize,
    medium: NetworkMedium,
    bytes_per_second: u64,
) -> (ProcessCluster, Vec<NixClient>) {
    let mut cluster = ProcessCluster::with_config(laptops + 1, ONE_COPY);
    let key = cluster[0].public_key("main");
    let mut clients = Vec::new();
    for laptop in 1..=laptops {
        let client = NixClient::empty();
        cluster[laptop].configure(&format!("{ONE_COPY}{}", client.sharing_config(&origin.key)));
        if medium == NetworkMedium::Air {
            cluster.network().make_wireless(laptop);
        }
        cluster[laptop].crash_and_restart();
        let node = &cluster[laptop];
        clients.push(
            client
                .substituter(&node.url("main"))
                .trusting(&key)
                .on_host_of(node),
        );
    }
    let mut cluster = cluster.join_all();
    cluster[0].push(&[&origin.root]).succeeds();
    cluster.wait_listed(origin.path_count as u64);
    let network = cluster.network();
    match medium {
        NetworkMedium::Air => network.share_air(1..laptops + 1, bytes_per_second),
        NetworkMedium::Switch => {
            network.limit_server(0, bytes_per_second);
            for host in 1..=laptops {
                network.limit(host, Some(bytes_per_second));
            }
        }
    }
    (cluster, clients)
}

fn measure_round(
    mut cluster: ProcessCluster,
    clients: &[NixClient],
    origin: &SignedCorpus,
) -> [f64; 4] {
    let laptops = 1..cluster.size();
    let ours = fetch_all(&mut cluster, clients, origin);
    // The nodes' own counters omit the packets that were dropped and sent again.
    let received_by_nodes: f64 = laptops
        .clone()
        .map(|laptop| cluster[laptop].cluster_metric("bulk_received_bytes"))
        .sum();
    let copy_len = received_by_nodes / clients.len() as f64;
    let copies = cluster[0].cluster_metric("bulk_sent_bytes") / copy_len;
    for node in 0..cluster.size() {
        cluster[node].kill();
    }

    let address = cluster.network().address(0);
    let files = origin.static_cache("zstd");
    let nginx = cluster[0]
        .netns()
        .enter(|| NginxServer::serve_at(address, &files));
    let clients: Vec<_> = laptops
        .map(|laptop| {
            NixClient::empty()
                .in_netns(cluster[laptop].netns().clone())
                .substituter(&nginx.url())
                .trusting(&origin.key.public)
        })
        .collect();
    let theirs = fetch_all(&mut cluster, &clients, origin);
    [
        ours.seconds,
        theirs.seconds,
        copies,
        ours.received / theirs.received,
    ]
}

struct CrowdFetchTotals {
    /// Until the last laptop has the closure.
    seconds: f64,
    /// Bytes, by all laptops.
    received: f64,
}

fn fetch_all(
    cluster: &mut ProcessCluster,
    clients: &[NixClient],
    origin: &SignedCorpus,
) -> CrowdFetchTotals {
    let network = cluster.network();
    let received = || -> f64 {
        let laptops = 1..network.size();
        laptops
            .map(|host| network.traffic(host, "eth0").1 as f64)
            .sum()
    };
    let nix_store = NixVersion::selected()
        .unwrap_or(NixVersion::Newer)
        .nix_store();
    let received_before = received();
    let seconds = timed(|| {
        in_parallel(0..clients.len(), |client| {
            let mut realise = clients[client].command(&nix_store, &["--realise", &origin.root]);
            let log = program::run(&mut realise).succeeds().stderr;
            assert!(!log.contains("retrying"), "a download broke off: {log}");
        })
    });
    CrowdFetchTotals {
        seconds,
        received: received() - received_before,
    }
}
