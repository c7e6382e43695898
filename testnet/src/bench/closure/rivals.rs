//! Compares the node with attic, harmonia and static nginx, in turns, each with its default settings.
//!
//! Most figures come from the loopback of one host, where the processors are the limit and compressing only costs time.
//! One more fetch crosses a link that is the limit.

use std::collections::BTreeMap;
use std::env;
use std::net::SocketAddr;

use self::server::{ComparedServer, RunningCacheServer};
use super::case::SLOW_MBIT;
use super::fetch::{NixVersion, TimedNixFetch};
use super::origin::SignedCorpus;
use crate::bench::wrk::WrkLoadGenerator;
use crate::bench::{ResultRow, cpu, median, progress, timed};
use crate::http::Request;
use crate::link::TwoHostLink;
use crate::program::use_long_timeout;
use crate::seed::TestRng;
use crate::sys::{disk_bytes_below, hash_part};

mod chart;
mod server;

/// One row for each corpus and figure, with the other sides as its details.
pub(in crate::bench) fn rivals(repeat: u32) -> Vec<ResultRow> {
    // attic may take minutes for the large closure.
    use_long_timeout();
    let mut sides = ComparedServer::available();
    let corpora = env::var("ATTIC_NODE_BENCH_CORPUS").unwrap_or_else(|_| "S,L1,files".to_owned());
    let mut rows = Vec::new();
    for corpus in corpora.split(',') {
        let origin = match corpus {
            "files" => SignedCorpus::of_many_files(),
            corpus => SignedCorpus::from_corpus(corpus),
        };
        let mut samples: BTreeMap<_, BTreeMap<ComparedServer, Vec<f64>>> = BTreeMap::new();
        for round in 1..=repeat {
            for &side in &sides {
                progress(&format!("{corpus}, {round} of {repeat}: {}", side.name()));
                let mut figures = measure_server(side, &origin);
                figures.extend(measure_across_link(side, &origin));
                for ResultRow { what, ours, .. } in figures {
                    let of_sides = samples.entry((what, ours.unit)).or_default();
                    of_sides.entry(side).or_default().push(ours.value);
                }
            }
            sides.reverse();
        }
        for ((what, unit), mut of_sides) in samples {
            let ours = of_sides
                .remove(&ComparedServer::Node)
                .expect("the node has every figure");
            let mut row = ResultRow::new(format!("{corpus}: {what}"), median(ours), unit);
            for (side, values) in of_sides {
                row = row.detail(side.name(), median(values), unit);
            }
            rows.push(row);
        }
        if corpus == "S" {
            chart::write(&rows);
        }
    }
    rows
}

/// The figures of one new server.
fn measure_server(side: ComparedServer, origin: &SignedCorpus) -> Vec<ResultRow> {
    let link = TwoHostLink::lan();
    let mut server = side.start(&link, origin);
    // nginx spreads its CPU time and memory over worker processes, so only its speed is compared.
    if side == ComparedServer::Nginx {
        let seconds = time_fetch(&server, &link, origin);
        let mut rows = vec![ResultRow::new("fetch, time", seconds, "s")];
        rows.extend(measure_load(&server, &link, origin));
        return rows;
    }
    let mut rows = vec![ResultRow::new(
        "memory at the start",
        server.peak_mib(),
        "MiB",
    )];
    if let Some(mut push) = server.push.take() {
        let before = disk_bytes_below(&push.data_dir);
        rows.extend(measure_cost("push", &server, &link, || {
            timed(|| push.run())
        }));
        let stored = disk_bytes_below(&push.data_dir).saturating_sub(before);
        rows.push(ResultRow::new("stored", stored as f64 / 1e6, "MB"));
    }
    if side != ComparedServer::NodeWithAtticClient {
        rows.extend(measure_cost("fetch", &server, &link, || {
            time_fetch(&server, &link, origin)
        }));
        rows.extend(measure_load(&server, &link, origin));
    }
    rows.push(ResultRow::new(
        "memory at the peak",
        server.peak_mib(),
        "MiB",
    ));
    rows
}

/// The time of a fetch from a new server on another host.
fn measure_across_link(side: ComparedServer, origin: &SignedCorpus) -> Option<ResultRow> {
    let link = TwoHostLink::limited(SLOW_MBIT);
    let server = side.start_across(&link, origin)?;
    let what = format!("fetch across {SLOW_MBIT} Mbit/s, time");
    Some(ResultRow::new(
        what,
        time_fetch(&server, &link, origin),
        "s",
    ))
}

fn time_fetch(server: &RunningCacheServer, link: &TwoHostLink, origin: &SignedCorpus) -> f64 {
    let fetch = TimedNixFetch {
        nix: NixVersion::selected().unwrap_or(NixVersion::Newer),
        root: &origin.root,
        link,
    };
    let url = format!("http://{}{}", server.address, server.prefix);
    fetch.time(&url, &server.key)
}

/// The cost of `work`, which returns its seconds.
fn measure_cost(
    what: &str,
    server: &RunningCacheServer,
    link: &TwoHostLink,
    work: impl FnOnce() -> f64,
) -> [ResultRow; 4] {
    let server_cpu = server.cpu_seconds();
    let client_cpu = cpu::of_children();
    let bytes = link.loopback_bytes();
    let seconds = work();
    let row = |figure, value, unit| ResultRow::new(format!("{what}, {figure}"), value, unit);
    [
        row("time", seconds, "s"),
        row("CPU of the server", server.cpu_seconds() - server_cpu, "s"),
        row("CPU of the client", cpu::of_children() - client_cpu, "s"),
        row("sent", (link.loopback_bytes() - bytes) as f64 / 1e6, "MB"),
    ]
}

/// The rates at which a filled server answers many clients.
fn measure_load(
    server: &RunningCacheServer,
    link: &TwoHostLink,
    origin: &SignedCorpus,
) -> [ResultRow; 3] {
    let prefix = server.prefix;
    let address = server.address;
    let target = |hash: &str| format!("{prefix}/{hash}.narinfo");
    let paths = origin.store.query("--requisites", &[&origin.root]);
    let present: Vec<_> = paths.iter().map(|path| target(hash_part(path))).collect();
    // Random hashes spread over an index, as real ones do. Nix's alphabet has no `e`.
    let mut rng = TestRng::new(1);
    let absent: Vec<_> = (0..2000)
        .map(|_| target(&format!("{:016x}", rng.bits()).repeat(2).replace('e', "g")))
        .collect();
    link.near().enter(|| {
        let hits = WrkLoadGenerator::requesting(&present).rate(address, 2);
        let misses = WrkLoadGenerator::requesting(&absent).miss_rate(address, 2);
        let nars = nar_throughput(address, prefix, &present);
        [
            ResultRow::new("narinfo hits", hits, "req/s"),
            ResultRow::new("narinfo misses", misses, "req/s"),
            ResultRow::new("NARs to 8 readers, unpacked", nars, "MB/s"),
        ]
    })
}

/// Megabytes per second while eight readers fetch all NARs in turn. It counts unpacked bytes, since only some
/// servers compress.
fn nar_throughput(address: SocketAddr, prefix: &str, narinfo_targets: &[String]) -> f64 {
    let download = |target: &str| {
        let response = Request::get(target).send(address).expect("an answer");
        assert_eq!(response.status, 200, "{target}");
        assert!(response.complete, "{target} is truncated");
        response
    };
    let mut targets = Vec::new();
    let mut unpacked_bytes = 0.0;
    let mut sent_bytes = 0.0;
    for narinfo_target in narinfo_targets {
        let fields = download(narinfo_target).fields();
        let target = format!("{prefix}/{}", fields["URL"]);
        unpacked_bytes += fields["NarSize"].parse::<f64>().expect("a size");
        // attic's narinfos have no `FileSize`.
        sent_bytes += download(&target).body.len() as f64;
        targets.push(target);
    }
    let readers = WrkLoadGenerator::requesting(&targets).on_connections(8);
    readers.throughput(address, 5) * unpacked_bytes / sent_bytes
}
