//! Compares the node with attic and harmonia, in turns, each with its default settings.
//!
//! All runs on the loopback of one host. Compressing only costs time there, so bytes are counted too.

use std::collections::BTreeMap;
use std::env;

use self::server::{Server, Side};
use super::fetch::{Fetch, Nix};
use super::origin::Origin;
use crate::bench::wrk::Wrk;
use crate::bench::{Row, cpu, median, progress, timed};
use crate::link::Link;
use crate::program::be_patient;
use crate::sys::{disk_bytes_below, hash_part};

mod server;

/// One row for each corpus and figure, with the other sides as its details.
pub(in crate::bench) fn rivals(repeat: u32) -> Vec<Row> {
    // attic may take minutes for the large closure.
    be_patient();
    let mut sides = Side::available();
    let corpora = env::var("ATTIC_NODE_BENCH_CORPUS").unwrap_or_else(|_| "S,L1".to_owned());
    let mut rows = Vec::new();
    for corpus in corpora.split(',') {
        let origin = Origin::of(corpus);
        let mut samples: BTreeMap<_, BTreeMap<Side, Vec<f64>>> = BTreeMap::new();
        for round in 1..=repeat {
            for &side in &sides {
                progress(&format!("{corpus}, {round} of {repeat}: {}", side.name()));
                for Row { what, ours, .. } in turn(side, &origin) {
                    let of_sides = samples.entry((what, ours.unit)).or_default();
                    of_sides.entry(side).or_default().push(ours.value);
                }
            }
            sides.reverse();
        }
        for ((what, unit), mut of_sides) in samples {
            let ours = of_sides
                .remove(&Side::Node)
                .expect("the node has every figure");
            let mut row = Row::new(format!("{corpus}: {what}"), median(ours), unit);
            for (side, values) in of_sides {
                row = row.detail(side.name(), median(values), unit);
            }
            rows.push(row);
        }
    }
    rows
}

/// The figures of one new server.
fn turn(side: Side, origin: &Origin) -> Vec<Row> {
    let link = Link::lan();
    let mut server = side.start(&link, origin);
    let mut rows = vec![Row::new("memory at the start", server.peak_mib(), "MiB")];
    if let Some(mut push) = server.push.take() {
        let before = disk_bytes_below(&push.data_dir);
        rows.extend(cost("push", &server, &link, || timed(|| push.run())));
        let stored = disk_bytes_below(&push.data_dir).saturating_sub(before);
        rows.push(Row::new("stored", stored as f64 / 1e6, "MB"));
    }
    if side != Side::NodeWithAtticClient {
        let fetch = Fetch {
            nix: Nix::selected().unwrap_or(Nix::Newer),
            root: &origin.root,
            link: &link,
        };
        let url = format!("http://{}{}", server.address, server.prefix);
        rows.extend(cost("fetch", &server, &link, || {
            fetch.time(&url, &server.key)
        }));
        rows.extend(narinfo_rates(&server, &link, origin));
    }
    rows.push(Row::new("memory at the peak", server.peak_mib(), "MiB"));
    rows
}

/// The cost of `work`, which returns its seconds.
fn cost(what: &str, server: &Server, link: &Link, work: impl FnOnce() -> f64) -> [Row; 4] {
    let server_cpu = server.cpu_seconds();
    let client_cpu = cpu::of_children();
    let bytes = link.loopback_bytes();
    let seconds = work();
    let row = |figure, value, unit| Row::new(format!("{what}, {figure}"), value, unit);
    [
        row("time", seconds, "s"),
        row("CPU of the server", server.cpu_seconds() - server_cpu, "s"),
        row("CPU of the client", cpu::of_children() - client_cpu, "s"),
        row("sent", (link.loopback_bytes() - bytes) as f64 / 1e6, "MB"),
    ]
}

fn narinfo_rates(server: &Server, link: &Link, origin: &Origin) -> [Row; 2] {
    let target = |hash: &str| format!("{}/{hash}.narinfo", server.prefix);
    let paths = origin.store.query("--requisites", &[&origin.root]);
    let present: Vec<_> = paths.iter().map(|path| target(hash_part(path))).collect();
    let absent: Vec<_> = (0..2000)
        .map(|number| target(&format!("{number:032}")))
        .collect();
    let address = server.address;
    link.near().enter(|| {
        let hits = Wrk::requesting(&present).rate(address, 2);
        let misses = Wrk::requesting(&absent).miss_rate(address, 2);
        [
            Row::new("narinfo hits", hits, "req/s"),
            Row::new("narinfo misses", misses, "req/s"),
        ]
    })
}
