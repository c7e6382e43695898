//! Time and memory needed to find the garbage of a large cluster.

use std::collections::HashMap;
use std::fs;
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::collector::{Clocks, Life, Limits, Listed, Plan, PlanInput, References};
use attic_p2p::directory::{Directory, NoKeys};
use attic_p2p::ids::Dot;
use attic_p2p::journal::Reference;
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::segment::{Place, Segment, SegmentId};
use attic_store::PackId;
use attic_store::liveness::{Reach, Uses};

use crate::sim::charter::Charter;

use super::{Bound, Row, say};

const PATHS: usize = 1_000_000;
/// Packs that each record needs.
const NEEDED: u128 = 20;
const PACKS: u128 = 60_000;
/// The number of records that fit in a segment.
const RECORDS: usize = 24;

/// Plans expiry and pack deletion for a million paths with twenty million pack references.
pub(super) fn plan() -> Vec<Row> {
    say("make the log of a million paths");
    let charter = Charter::new(6);
    let identity = charter.identity(1);
    let cluster = charter.genesis.cluster_id();
    let mut log = MemoryLog::default();
    let mut directory = Directory::new(charter.genesis.clone(), Arc::new(NoKeys));
    let mut place = Place {
        cluster,
        seq: 1,
        prev: SegmentId::before_first(&cluster),
        hlc: 1,
    };
    let mut dots = Vec::with_capacity(PATHS);
    let mut append = |records: &[Record]| {
        let encoded = records.iter().map(|record| record.encode().expect("short"));
        let body = encoded.collect::<Vec<_>>().concat();
        let segment = Segment::append(&identity, place, &body).expect("it fits");
        for (index, record) in (0u16..).zip(records) {
            if matches!(record, Record::Path(_)) {
                dots.push(Dot {
                    node: identity.node_id(),
                    seq: place.seq,
                    index,
                });
            }
        }
        (place.seq, place.prev, place.hlc) = (place.seq + 1, segment.id(), place.hlc + 1);
        directory.take(&segment, &mut log).expect("a segment");
    };
    let certificate = charter.certificate(&identity, Scopes::all());
    append(&[Record::Member(certificate), charter.config()]);
    for first in (0..PATHS).step_by(RECORDS) {
        let records = (first..PATHS.min(first + RECORDS)).map(|number| {
            let mut path = charter.path(number, 100_000);
            path.used_at = UnixTime(number as u64);
            Record::Path(path)
        });
        append(&records.collect::<Vec<_>>());
    }

    say("see what has expired");
    let before = rss("VmRSS");
    forget_peak();
    let started = Instant::now();
    let mut uses = Uses::default();
    let mut after = None;
    loop {
        let page = directory.uses(&log, charter.cache(), after, 4096);
        let page = page.expect("the log");
        let Some(last) = page.last() else {
            break;
        };
        after = Some(last.hash);
        for path in page {
            uses.insert(path.hash, path.used_at.0, path.references);
        }
    }
    // Each path refers to the five before it, so every old path is reachable from a recent path.
    let expired = uses
        .unused_since(PATHS as u64 / 2, Reach::Closure, [])
        .len();
    let expiry = (started.elapsed(), rss("VmHWM") - before);
    say(&format!("{expired} expired"));

    say("see which packs go");
    let before = rss("VmRSS");
    forget_peak();
    let started = Instant::now();
    let pack = |number: u128| PackId::from_bytes((number + 1).to_be_bytes());
    let mut references = References::default();
    for (number, dot) in (0u128..).zip(&dots) {
        let packs = (0..NEEDED).map(|next| (pack((number * 7 + next * 31) % PACKS), 50_000));
        let reference = Reference {
            dot: *dot,
            packs: packs.collect(),
        };
        references.add(&reference).expect("room");
    }
    let mut living = HashMap::new();
    directory.each_living(|dot, is_durable| {
        living.insert(dot, is_durable);
    });
    let listed: Vec<Listed> = (0..PACKS * 11 / 10)
        .map(|number| Listed {
            pack: pack(number),
            len: 16 << 20,
            modified: UnixTime(1),
        })
        .collect();
    let now = UnixTime(10_000_000);
    let plan = Plan::new(
        PlanInput {
            listed: &listed,
            references: &references,
            damaged: &[],
            spoilt: &[],
            condemned: &[],
            allowed: &[],
            now: Clocks {
                server: now,
                own: now,
            },
            limits: Limits::default(),
        },
        |dot| match living.contains_key(dot) {
            true => Life::Live,
            false => Life::Dead,
        },
    );
    let collection = (started.elapsed(), rss("VmHWM") - before);
    assert_eq!(plan.would_go().count() as u128, PACKS / 10);
    let rows = |what: &str, (time, memory): (std::time::Duration, f64)| {
        let (seconds, most) = (time.as_secs_f64(), Some(Bound::AtMost(60.0)));
        [
            Row::alone(what.to_owned(), seconds, "s", most),
            Row::alone("… memory", memory, "MiB", Some(Bound::AtMost(512.0))),
        ]
    };
    let expiry = rows("what has expired, of a million paths", expiry);
    let collection = rows(
        "which packs go, of a million paths with twenty million references",
        collection,
    );
    expiry.into_iter().chain(collection).collect()
}

/// A line of this process's `status`, in MiB.
fn rss(name: &str) -> f64 {
    let status = fs::read_to_string("/proc/self/status").expect("Linux");
    let mut lines = status.lines();
    let line = lines.find(|line| line.starts_with(name)).expect("a line");
    let kib = line.split_whitespace().nth(1).expect("a number");
    kib.parse::<f64>().expect("a number") / 1024.0
}

fn forget_peak() {
    fs::write("/proc/self/clear_refs", "5").expect("Linux");
}
