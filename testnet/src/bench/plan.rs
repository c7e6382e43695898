//! Time and memory needed to find the garbage of a large cluster.

use std::collections::HashMap;
use std::fs;
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::collector::{
    ClockReadings, CollectionPlan, ListedPack, PackReferenceIndex, PlanInput, RecordLiveness,
    SafetyLimits,
};
use attic_p2p::directory::{Directory, KeylessUnsealer};
use attic_p2p::ids::RecordId;
use attic_p2p::journal::PackReference;
use attic_p2p::log::MemoryLog;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_p2p::segment::{Segment, SegmentId, SegmentPosition};
use attic_store::PackId;
use attic_store::liveness::{ExpiryProtectionScope, PathUseGraph};
use testnet_sim::credentials::ClusterCredentials;

use super::{ResultRow, mib, progress};
use crate::program;

const PATHS: usize = 1_000_000;
/// Packs that each record needs.
const NEEDED: u128 = 20;
const PACKS: u128 = 60_000;
/// The number of records that fit in a segment.
const RECORDS: usize = 24;

/// Plans expiry and pack deletion for a million paths with twenty million pack references.
pub(super) fn plan() -> Vec<ResultRow> {
    progress("make the log of a million paths");
    let credentials = ClusterCredentials::new(6);
    let identity = credentials.identity(1);
    let cluster = credentials.genesis.cluster_id();
    let mut log = MemoryLog::default();
    let mut directory = Directory::new(credentials.genesis.clone(), Arc::new(KeylessUnsealer));
    let mut position = SegmentPosition {
        cluster,
        seq: 1,
        prev: SegmentId::before_first(&cluster),
        hlc: 1,
    };
    let mut dots = Vec::with_capacity(PATHS);
    let mut append = |records: &[Record]| {
        let encoded = records.iter().map(|record| record.encode().expect("short"));
        let body = encoded.collect::<Vec<_>>().concat();
        let segment = Segment::append(&identity, position, &body).expect("it fits");
        for (index, record) in (0u16..).zip(records) {
            if matches!(record, Record::Path(_)) {
                dots.push(RecordId {
                    node: identity.node_id(),
                    seq: position.seq,
                    index,
                });
            }
        }
        position.seq += 1;
        position.prev = segment.id();
        position.hlc += 1;
        directory
            .add_segment(&segment, &mut log)
            .expect("a segment");
    };
    let certificate = credentials.certificate(&identity, Scopes::all());
    append(&[Record::Member(certificate), credentials.config()]);
    for first in (0..PATHS).step_by(RECORDS) {
        let records = (first..PATHS.min(first + RECORDS)).map(|number| {
            let mut path = credentials.path(number, 100_000);
            path.used_at = UnixTime(number as u64);
            Record::Path(path)
        });
        append(&records.collect::<Vec<_>>());
    }

    progress("find the expired paths");
    let finish = measure("expired paths, of a million paths");
    let mut uses = PathUseGraph::default();
    let mut after = None;
    loop {
        let page = directory
            .path_usages(&log, credentials.cache(), after, 4096)
            .expect("the log");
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
        .unused_since(PATHS as u64 / 2, ExpiryProtectionScope::Closure, [])
        .paths
        .len();
    let expiry = finish();
    progress(&format!("{expired} expired"));

    progress("see which packs go");
    let finish = measure("which packs go, of a million paths with twenty million references");
    let pack = |number: u128| PackId::from_bytes((number + 1).to_be_bytes());
    let mut references = PackReferenceIndex::default();
    for (number, dot) in (0u128..).zip(&dots) {
        let packs = (0..NEEDED).map(|next| (pack((number * 7 + next * 31) % PACKS), 50_000));
        let reference = PackReference {
            dot: *dot,
            packs: packs.collect(),
        };
        references.add(&reference).expect("room");
    }
    let mut living = HashMap::new();
    directory.for_each_live_path(|dot, is_durable| {
        living.insert(dot, is_durable);
    });
    let listed: Vec<ListedPack> = (0..PACKS * 11 / 10)
        .map(|number| ListedPack {
            pack: pack(number),
            len: 16 << 20,
            modified: UnixTime(1),
        })
        .collect();
    let now = UnixTime(10_000_000);
    let plan = CollectionPlan::new(
        PlanInput {
            listed: &listed,
            references: &references,
            damaged: &[],
            damaged_packs: &[],
            condemned: &[],
            allowed: &[],
            now: ClockReadings {
                server: now,
                own: now,
            },
            limits: SafetyLimits::default(),
        },
        |dot| {
            if living.contains_key(dot) {
                RecordLiveness::Live
            } else {
                RecordLiveness::Dead
            }
        },
    );
    let collection = finish();
    assert_eq!(plan.garbage().count() as u128, PACKS / 10);
    [expiry, collection].concat()
}

/// Starts to measure time and added memory. The returned function ends the measurement.
fn measure(what: &str) -> impl FnOnce() -> [ResultRow; 2] {
    // Resets the peak to the current resident size.
    fs::write("/proc/self/clear_refs", "5").expect("Linux");
    let peak = || mib(program::rss_peak(rustix::process::getpid()).expect("Linux"));
    let before = peak();
    let started = Instant::now();
    move || {
        let time = ResultRow::new(what, started.elapsed().as_secs_f64(), "s");
        let memory = ResultRow::new("… memory", peak() - before, "MiB");
        [time.at_most(60.0), memory.at_most(512.0)]
    }
}
