//! Tests how the directory folds logs: equal logs give equal state, and only authorised records count.

use std::collections::BTreeMap;
use std::slice;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use attic_p2p::collector::RecordLiveness;
use attic_p2p::directory::{
    Directory, DirectoryChange, LiveRecord, RenewalOfRemovedPush, SegmentRejection, fallback_names,
};
use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::log::{LogStore, MemoryLog};
use attic_p2p::membership::Role;
use attic_p2p::membership::genesis::ClusterKey;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    DepartureRecord, PathRecord, PathTag, Pin, Record, RemovalReason, RevokedToken, TouchRecord,
};
use attic_p2p::segment::Segment;
use attic_store::CacheName;
use proptest::prelude::*;

use crate::cluster::{ClusterFixture, TestLogWriter, del, del_for, node, path_hash, tag};

mod admin_notes;
mod ended_jobs;
mod fewer_rights;
mod jobs;
mod placement;
mod pushers;
mod quarantine;
mod required_keys;

static CLUSTER: LazyLock<ClusterFixture> = LazyLock::new(ClusterFixture::new);

/// A directory with its log, to which segments are offered in any order, again and again.
struct DirectoryFixture {
    directory: Directory,
    log: MemoryLog,
}

impl DirectoryFixture {
    fn apply(&mut self, segment: &Segment) -> Result<Vec<DirectoryChange>, SegmentRejection> {
        let folded = self.directory.add_segment(segment, &mut self.log)?;
        for (node, seq) in folded.obsolete_before {
            self.log.forget_before(node, seq).unwrap();
        }
        Ok(folded.changes)
    }

    /// Offers all segments until none is new; proofs of forks are folded.
    fn apply_all<'a>(&mut self, segments: impl Iterator<Item = &'a Segment> + Clone) {
        let mut progress = true;
        let mut rounds = 0;
        while progress {
            progress = false;
            rounds += 1;
            assert!(rounds < 500, "it goes on for ever");
            for segment in segments.clone() {
                match self.apply(segment) {
                    Ok(_) => progress = true,
                    Err(SegmentRejection::Fork(proof)) => {
                        self.directory
                            .add_fork_proof(*proof, &mut self.log)
                            .unwrap();
                        progress = true;
                    }
                    Err(_) => {}
                }
            }
        }
    }

    fn append(&mut self, writer: &mut TestLogWriter, record: Record) -> Vec<DirectoryChange> {
        self.apply(&writer.append(&[record])).unwrap()
    }

    fn has(&self, number: u32) -> bool {
        let directory = &self.directory;
        let hash = path_hash(number);
        let found = directory.path(&self.log, CLUSTER.cache(), hash);
        found.unwrap().is_some()
    }

    /// The records that a checkpoint of `node` would restate, with their positions.
    fn live(&self, node: NodeId) -> Vec<(u64, u16, Record)> {
        let live = self.directory.live_records(node, &self.log).unwrap();
        let entry = |one: LiveRecord| (one.seq, one.index, Record::decode(&one.encoded).unwrap());
        live.read(&self.log, ..)
            .unwrap()
            .into_iter()
            .map(entry)
            .collect()
    }
}

fn fold(writers: &[&TestLogWriter]) -> DirectoryFixture {
    let directory = CLUSTER.directory();
    let log = MemoryLog::default();
    let mut fold = DirectoryFixture { directory, log };
    fold.apply_all(writers.iter().flat_map(|writer| &writer.segments));
    fold
}

fn touch(hour: u32, numbers: &[u32]) -> Record {
    let tags = numbers.iter().map(|n| PathTag::of(&path_hash(*n)));
    let cache = CLUSTER.cache();
    let paths = tags.collect();
    Record::Touch(TouchRecord { cache, hour, paths })
}

fn live_touches(writer: &TestLogWriter) -> Vec<Record> {
    let live = fold(&[writer]).live(writer.node());
    let records = live.into_iter().map(|(_, _, record)| record);
    records
        .filter(|record| matches!(record, Record::Touch(_)))
        .collect()
}

fn removal_reason(writers: &[&TestLogWriter], number: u32) -> Option<RemovalReason> {
    let directory = fold(writers).directory;
    directory.removal_reason(CLUSTER.cache(), path_hash(number))
}

#[test]
fn a_signed_path_of_a_writer_is_found_by_path_and_by_nar() {
    let mut writer = CLUSTER.writer(1);
    let path = CLUSTER.path(7);
    writer.append(&[CLUSTER.config(1), Record::Path(path.clone())]);
    writer.append(&[Record::Have(vec![tag(7)])]);
    let fold = fold(&[&writer]);
    let directory = &fold.directory;
    let found = directory.path(&fold.log, CLUSTER.cache(), path_hash(7));
    assert_eq!(found.unwrap().map(|(_, path)| path), Some(path.clone()));
    let found = directory.path_by_nar(&fold.log, CLUSTER.cache(), &path.info.nar_hash);
    assert_eq!(found.unwrap().map(|(_, path)| path), Some(path));
    assert_eq!(directory.holders(tag(7)), [writer.node()]);
    assert_eq!(directory.paths(CLUSTER.cache(), None, 10), [path_hash(7)]);
    let name = "main".parse().unwrap();
    let id = directory.cache_by_name(&name).map(|view| view.id);
    assert_eq!(id, Some(CLUSTER.cache()));
}

#[test]
fn a_path_without_a_valid_signature_is_not_found() {
    let mut writer = CLUSTER.writer(1);
    let mut forged = CLUSTER.path(8);
    forged.info.nar_size += 1;
    let unsigned = Record::Path(CLUSTER.unsigned_path(7));
    writer.append(&[CLUSTER.config(1), unsigned, Record::Path(forged)]);
    let fold = fold(&[&writer]);
    assert!(!fold.has(7));
    assert!(!fold.has(8));
}

#[test]
fn caches_with_one_name_get_unique_id_suffixes() {
    let named = |name: &str, nonce| CLUSTER.other_cache(name, nonce);
    let mut same: Vec<_> = (1..4).map(|nonce| named("foo", nonce)).collect();
    same.sort_by_key(|(id, _)| *id);
    let by_id = |number: usize, digits: usize| {
        let (id, _) = &same[number];
        format!("foo-{}", &id.to_string()[..digits])
    };
    // A cache with a lower id that takes another cache's fallback name.
    let squatter = (1..=255).map(|nonce| named(&by_id(1, 8), nonce));
    let squatter = { squatter }.find(|(id, _)| *id < same[1].0);
    let squatter = squatter.expect("one of many ids is low");
    let mut writer = CLUSTER.writer(1);
    writer.append(&[&same[2], &squatter, &same[0], &same[1]].map(|(_, config)| config.clone()));
    let fold = fold(&[&writer]);
    let found: BTreeMap<_, _> = { fold.directory.caches().into_iter() }
        .map(|view| (view.name.to_string(), view.id))
        .collect();
    let expected = BTreeMap::from([
        ("foo".to_owned(), same[0].0),
        (by_id(1, 8), squatter.0),
        (by_id(1, 16), same[1].0),
        (by_id(2, 8), same[2].0),
    ]);
    assert_eq!(found, expected);
    let long: CacheName = "x".repeat(CacheName::LEN_MAX).parse().unwrap();
    let names: Vec<_> = fallback_names(&long, same[0].0).collect();
    let digits = same[0].0.to_string();
    let cut = |count: usize| format!("{}-{}", "x".repeat(49 - count), &digits[..count]);
    let expected: Vec<CacheName> = [8, 16, 32].map(|n| cut(n).parse().unwrap()).into();
    assert_eq!(names, expected);
}

#[test]
fn path_counts_as_removed_until_republished() {
    let mut writer = CLUSTER.writer(1);
    let mut other = CLUSTER.writer(2);
    writer.append(&[CLUSTER.config(1)]);
    let dot = writer.next_dot();
    writer.append(&[Record::Path(CLUSTER.path(7))]);
    let is_removed = |writers: &[&TestLogWriter], number| removal_reason(writers, number).is_some();
    assert!(!is_removed(&[&writer, &other], 7), "published");
    assert!(!is_removed(&[&writer, &other], 8), "never published");
    other.append(&[del(vec![dot])]);
    assert!(is_removed(&[&writer, &other], 7));
    assert!(!is_removed(&[&writer], 7), "not received yet");
    other.append(&[Record::Path(CLUSTER.path(7))]);
    assert!(!is_removed(&[&writer, &other], 7), "published again");
}

/// A key change on a node that missed a removal does not restore the path.
#[test]
fn renewals_of_removed_records_are_found() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    let pushed = [one.next_dot(), two.next_dot()];
    one.append(&[Record::Path(CLUSTER.path(7)), CLUSTER.config(1)]);
    two.append(&[Record::Path(CLUSTER.path(7))]);
    let renewing = one.next_dot();
    let renews = pushed.to_vec();
    one.append(&[Record::Path(PathRecord {
        renews,
        ..CLUSTER.path(7)
    })]);
    let stale_renewals = |writers: &[&TestLogWriter]| {
        let DirectoryFixture { directory, log } = fold(writers);
        let found = directory.stale_renewals(&log, CLUSTER.cache(), path_hash(7));
        found.unwrap()
    };
    let del = |dot, reason| del_for(&[dot], reason);
    let mut other = CLUSTER.writer(3);
    assert_eq!(stale_renewals(&[&one, &two, &other]), []);
    other.append(&[del(pushed[0], RemovalReason::Quarantine)]);
    assert_eq!(
        stale_renewals(&[&one, &two, &other]),
        [],
        "a second push is live"
    );
    other.append(&[del(pushed[1], RemovalReason::Removed)]);
    let found = RenewalOfRemovedPush {
        dot: renewing,
        reason: RemovalReason::Removed,
    };
    for order in [[&one, &two, &other], [&other, &one, &two]] {
        assert_eq!(stale_renewals(&order), slice::from_ref(&found));
    }
    two.append(&[Record::Path(CLUSTER.path(7))]);
    let after_push = stale_renewals(&[&one, &two, &other]);
    assert_eq!(after_push, slice::from_ref(&found), "a push of its own");
    other.append(&[del(renewing, found.reason)]);
    assert_eq!(stale_renewals(&[&one, &two, &other]), []);
}

/// Access times are merged as a maximum.
#[test]
fn last_use_is_the_latest_report() {
    let mut writer = CLUSTER.writer(1);
    let mut other = CLUSTER.writer(2);
    let pushed = PathRecord {
        used_at: UnixTime(7_000),
        ..CLUSTER.path(7)
    };
    writer.append(&[CLUSTER.config(1), Record::Path(pushed.clone())]);
    let touch = |hour| touch(hour, &[7]);
    let used_at = |writers: &[&TestLogWriter]| {
        let fold = fold(writers);
        let uses = fold
            .directory
            .path_usages(&fold.log, CLUSTER.cache(), None, 9);
        let uses = uses.unwrap();
        assert_eq!(uses.len(), 1);
        assert_eq!(uses[0].hash, path_hash(7));
        assert_eq!(uses[0].dots.len(), 1);
        let references = pushed.info.references.iter().map(|path| *path.hash());
        assert_eq!(uses[0].references, references.collect::<Vec<_>>());
        uses[0].used_at.0
    };
    assert_eq!(used_at(&[&writer]), 7_000);
    other.append(&[touch(5)]);
    assert_eq!(used_at(&[&writer, &other]), 6 * 3600, "the hour's end");
    writer.append(&[touch(4)]);
    assert_eq!(used_at(&[&writer, &other]), 6 * 3600);
    other.append(&[touch(3)]);
    assert_eq!(used_at(&[&writer, &other]), 6 * 3600, "reported late");
    writer.append(&[touch(9)]);
    assert_eq!(used_at(&[&writer, &other]), 10 * 3600);
    assert_eq!(used_at(&[&writer]), 10 * 3600);
}

#[test]
fn a_checkpoint_restates_the_last_touch_of_each_path() {
    let mut writer = CLUSTER.writer(1);
    writer.append(&[CLUSTER.config(1), touch(5, &[1, 2]), touch(6, &[2])]);
    writer.append(&[touch(4, &[1, 3])]);
    let fold = fold(&[&writer]);
    let touches = live_touches(&writer);
    assert_eq!(touches, [touch(5, &[1]), touch(6, &[2]), touch(4, &[3])]);
    assert_eq!(fold.directory.stats().touches, 3);
}

#[test]
fn most_severe_removal_reason_wins() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    let dot = one.next_dot();
    one.append(&[Record::Path(CLUSTER.path(7)), CLUSTER.config(1)]);
    let del = |reason| del_for(&[dot], reason);
    let why = |writers: &[&TestLogWriter]| removal_reason(writers, 7);
    assert_eq!(why(&[&one, &two]), None);
    one.append(&[del(RemovalReason::Expired)]);
    assert_eq!(why(&[&one, &two]), Some(RemovalReason::Expired));
    two.append(&[del(RemovalReason::Removed)]);
    assert_eq!(why(&[&one, &two]), Some(RemovalReason::Removed));
    // The node that removed one record may not have known the other.
    let mut three = CLUSTER.writer(3);
    let pushed_again = three.next_dot();
    three.append(&[Record::Path(CLUSTER.path(7))]);
    assert_eq!(why(&[&one, &two, &three]), None);
    three.append(&[del_for(&[pushed_again], RemovalReason::Expired)]);
    assert_eq!(why(&[&one, &two, &three]), Some(RemovalReason::Expired));
}

/// A touch that keeps nothing any more is not restated for ever.
#[test]
fn a_checkpoint_drops_touches_whose_time_is_over() {
    const HOUR: u64 = 3600;
    const PERIOD: u64 = 30 * 24 * HOUR;
    let touches = |period: Option<u64>, now: u64| {
        let mut writer = CLUSTER.writer(1);
        writer.append(&[CLUSTER.config_with_retention(period)]);
        writer.position.hlc = now * 1000;
        writer.append(&[touch(1000, &[1])]);
        live_touches(&writer).len()
    };
    let read_at = 1000 * HOUR;
    let over = read_at + 2 * PERIOD + 7 * 24 * HOUR;
    assert_eq!(touches(Some(PERIOD), over), 1);
    assert_eq!(touches(Some(PERIOD), over + 1), 0);
    assert_eq!(touches(None, over + 1), 1, "a period may be set yet");
    assert_eq!(touches(Some(u64::MAX), over + 1), 1);
}

#[test]
fn a_pin_counts_until_it_is_withdrawn_and_that_is_remembered() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    one.append(&[CLUSTER.config(1)]);
    let pin = Pin {
        cache: CLUSTER.cache(),
        name: "release".to_owned(),
        path: CLUSTER.path(7).info.path,
        keep: 1,
        created_at: UnixTime(5),
        published: false,
    };
    let dot = one.next_dot();
    one.append(&[Record::Pin(pin.clone())]);
    let fold = |writers: &[&TestLogWriter]| fold(writers).directory;
    let pinned = fold(&[&one, &two]);
    let pins = pinned.pins(CLUSTER.cache());
    assert_eq!(pins.len(), 1);
    assert_eq!((pins[0].dot, pins[0].pin), (dot, &pin));
    assert!(!pinned.was_unpinned(&pin));
    two.append(&[Record::Unpin(vec![dot])]);
    let unpinned = fold(&[&one, &two]);
    assert!(unpinned.pins(CLUSTER.cache()).is_empty());
    assert!(unpinned.was_unpinned(&pin));
    let set_again = Pin {
        created_at: UnixTime(6),
        ..pin
    };
    assert!(!unpinned.was_unpinned(&set_again));
}

#[test]
fn reader_cannot_add_remove_or_create() {
    let mut reader = CLUSTER.newcomer(2);
    let certificate = CLUSTER.certificate(2, Scopes::read_all());
    reader.append(&[Record::Member(certificate), CLUSTER.config(1)]);
    reader.append(&[Record::Path(CLUSTER.path(8))]);
    let alone = fold(&[&reader]);
    assert!(alone.directory.caches().is_empty());

    let mut writer = CLUSTER.writer(1);
    let dot = writer.next_dot();
    writer.append(&[Record::Path(CLUSTER.path(7)), CLUSTER.config(1)]);
    reader.append(&[del(vec![dot])]);
    let fold = fold(&[&writer, &reader]);
    assert!(fold.has(7));
    assert!(!fold.has(8));
}

#[test]
fn removal_is_permanent_but_spares_a_new_push() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    let dot = one.next_dot();
    one.append(&[Record::Path(CLUSTER.path(7)), CLUSTER.config(1)]);
    two.append(&[del(vec![dot])]);
    let mut gone = fold(&[&one, &two]);
    assert!(!gone.has(7));
    gone.apply_all(one.segments.iter());
    assert!(!gone.has(7), "replayed");
    one.append(&[Record::Path(CLUSTER.path(7))]);
    assert!(fold(&[&one, &two]).has(7));
}

/// A path is pushed again, by its author or another node, concurrently with a removal of all known
/// records. The path survives in any arrival order.
#[test]
fn removal_spares_a_concurrent_push() {
    for by_its_author in [true, false] {
        let [mut one, mut two, mut three] = [1, 2, 3].map(|number| CLUSTER.writer(number));
        let old = one.next_dot();
        let first = one.append(&[Record::Path(CLUSTER.path(7)), CLUSTER.config(1)]);
        let removal = three.append(&[del(vec![old])]);
        let again_by = if by_its_author { &mut one } else { &mut two };
        let new = again_by.next_dot();
        let again = again_by.append(&[Record::Path(CLUSTER.path(7))]);
        let orders = [[&first, &removal, &again], [&first, &again, &removal]];
        let [early, late] = orders.map(|order| {
            let mut fold = fold(&[]);
            for writer in [&one, &two, &three] {
                fold.apply(&writer.segments[0]).unwrap();
            }
            for segment in order {
                fold.apply(segment).unwrap();
            }
            fold
        });
        assert_eq!(early.directory.digest(), late.directory.digest());
        for mut fold in [early, late] {
            let cache = CLUSTER.cache();
            assert!(fold.has(7));
            assert_eq!(fold.directory.live_dots(cache, path_hash(7)), [new]);
            let announced_at = |fold: &DirectoryFixture| {
                fold.directory.announced_at(new.node, cache, path_hash(7))
            };
            assert_eq!(announced_at(&fold), Some(new.seq));
            // A node that has the new record can remove it.
            let mut knowing = three.clone();
            fold.append(&mut knowing, del(vec![new]));
            assert!(!fold.has(7));
            assert_eq!(announced_at(&fold), Some(new.seq), "removed since or not");
        }
    }
}

/// Only a keeper can declare a record durable. The claim covers that one record, in any arrival
/// order.
#[test]
fn only_a_keeper_declares_a_record_durable() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    let mut keeper = CLUSTER.newcomer(3);
    let certificate = CLUSTER.certificate_as(Role::Keeper, 3, Scopes::all());
    keeper.append(&[Record::Member(certificate.clone())]);
    one.append(&[CLUSTER.config(1)]);
    let first = one.next_dot();
    one.append(&[Record::Path(CLUSTER.path(7)), Record::Path(CLUSTER.path(8))]);
    let second = RecordId { index: 1, ..first };
    two.append(&[Record::Durable(vec![first, second])]);
    let mut fold = fold(&[&one, &two, &keeper]);
    let not_durable =
        |fold: &DirectoryFixture| fold.directory.non_durable_paths(CLUSTER.cache(), None, 10);
    assert_eq!(not_durable(&fold).len(), 2, "a member is no keeper");

    let claim = Record::Durable(vec![first]);
    let changes = fold.append(&mut keeper, claim.clone());
    assert_eq!(changes, [DirectoryChange::Durable(keeper.node())]);
    let durable =
        |fold: &DirectoryFixture| [first, second].map(|dot| fold.directory.is_durable(dot));
    assert_eq!(durable(&fold), [true, false]);
    assert_eq!(not_durable(&fold), [(path_hash(8), vec![second])]);
    let after = Some(path_hash(8));
    assert_eq!(
        fold.directory.non_durable_paths(CLUSTER.cache(), after, 10),
        []
    );

    // Republishing a path creates a new record.
    let again = one.next_dot();
    fold.append(&mut one, Record::Path(CLUSTER.path(7)));
    assert_eq!(durable(&fold), [true, false]);
    assert!(not_durable(&fold).contains(&(path_hash(7), vec![again])));
    fold.append(&mut two, del(vec![second]));
    assert_eq!(not_durable(&fold), [(path_hash(7), vec![again])], "removed");

    let [position] = fold.live(keeper.node()).try_into().expect("one record");
    assert_eq!(position.2, claim);
    let before = keeper.segments.len();
    keeper.checkpoint(&[(0, 0, Record::Member(certificate)), position]);
    for segment in &keeper.segments[before..] {
        fold.apply(segment).unwrap();
    }
    assert_eq!(durable(&fold), [true, false]);
    let late = crate::directory::fold(&[&keeper, &two, &one]);
    assert_eq!(late.directory.digest(), fold.directory.digest());
    assert_eq!(durable(&late), [true, false]);
    fold.append(&mut two, CLUSTER.revocation(keeper.node(), 1));
    assert_eq!(durable(&fold), [false, false], "taken out");
}

/// An unreceived or unreadable record does not count as dead.
#[test]
fn a_record_is_dead_only_when_that_is_certain() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    one.append(&[CLUSTER.config(1)]);
    let first = one.next_dot();
    one.append(&[Record::Path(CLUSTER.path(7)), Record::Path(CLUSTER.path(8))]);
    let second = RecordId { index: 1, ..first };
    let unreceived = one.next_dot();
    let mut fold = fold(&[&one, &two]);
    let life = |fold: &DirectoryFixture, dot| fold.directory.liveness(&fold.log, dot).unwrap();
    assert_eq!(life(&fold, first), RecordLiveness::Live);
    assert_eq!(life(&fold, second), RecordLiveness::Live);
    assert_eq!(life(&fold, unreceived), RecordLiveness::Unknown);
    let stranger = RecordId {
        node: node(9),
        ..first
    };
    assert_eq!(life(&fold, stranger), RecordLiveness::Unknown);
    fold.append(&mut two, del(vec![second]));
    assert_eq!(life(&fold, first), RecordLiveness::Live);
    assert_eq!(life(&fold, second), RecordLiveness::Dead);
    let mut living = Vec::new();
    fold.directory
        .for_each_live_path(|dot, is_durable| living.push((dot, is_durable)));
    assert_eq!(living, [(first, false)]);
    // A lost segment does not make the record dead.
    let damaged = MemoryLog::default();
    assert_eq!(
        fold.directory.liveness(&damaged, first).unwrap(),
        RecordLiveness::Unknown
    );
    // After the revocation, the unreceived rest of the log never counts.
    fold.append(&mut two, CLUSTER.revocation(one.node(), first.seq));
    assert_eq!(life(&fold, first), RecordLiveness::Live);
    assert_eq!(life(&fold, unreceived), RecordLiveness::Dead);
}

/// A record dropped by a checkpoint is dead, whether or not the node had received it.
#[test]
fn records_dropped_by_a_checkpoint_are_dead() {
    let writer = checkpointed();
    let late = fold(&[&writer]);
    let mut early = fold(&[]);
    for segment in &writer.segments {
        early.apply(segment).unwrap();
    }
    for fold in [&early, &late] {
        let life = |seq| {
            let node = writer.node();
            let index = 0;
            let dot = RecordId { node, seq, index };
            fold.directory.liveness(&fold.log, dot).unwrap()
        };
        let lives = [3, 4, 5, 6].map(life);
        assert_eq!(
            lives,
            [
                RecordLiveness::Dead,
                RecordLiveness::Live,
                RecordLiveness::Dead,
                RecordLiveness::Dead
            ]
        );
    }
}

#[test]
fn a_removal_waits_for_its_target() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    let dot = one.next_dot();
    one.append(&[Record::Path(CLUSTER.path(7))]);
    let removal = two.append(&[del(vec![dot])]);
    let mut early = fold(&[]);
    early.apply(&two.segments[0]).unwrap();
    let outcome = early.apply(&removal);
    assert!(
        matches!(outcome, Err(SegmentRejection::Waiting(f)) if f.node == one.node() && f.seq == 2)
    );
    early.apply_all(one.segments.iter());
    assert!(early.apply(&removal).is_ok());
}

/// Even a checkpoint cannot remove a record before it is written.
#[test]
fn a_checkpoint_waits_for_its_removal_targets() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    one.append(&[CLUSTER.config(1)]);
    let dot = one.next_dot();
    one.append(&[Record::Path(CLUSTER.path(7))]);
    two.append(&[Record::Have(vec![tag(7)])]);
    let certificate = CLUSTER.member(2);
    two.checkpoint(&[(0, 0, certificate), (2, 0, del(vec![dot]))]);
    let mut early = fold(&[]);
    early.apply_all(two.segments.iter());
    early.apply_all(one.segments.iter().take(2));
    let holders = early.directory.holders(tag(7));
    assert_eq!(holders, [two.node()], "not in force");
    assert_eq!(early.directory.seq(two.node()), 3);
    early.apply_all(one.segments.iter());
    assert!(early.directory.holders(tag(7)).is_empty());
    assert_eq!(early.directory.seq(two.node()), 4);
    assert!(!early.has(7));
}

#[test]
fn strangers_and_other_clusters_are_refused() {
    let mut stranger = CLUSTER.newcomer(9);
    let segment = stranger.append(&[Record::Have(vec![tag(1)])]);
    let mut fold = fold(&[]);
    assert!(matches!(
        fold.apply(&segment),
        Err(SegmentRejection::NotMember)
    ));
    // A certificate counts in its node's own log only.
    let mut thief = CLUSTER.newcomer(9);
    let segment = thief.append(&[CLUSTER.member(1)]);
    assert!(matches!(
        fold.apply(&segment),
        Err(SegmentRejection::NotMember)
    ));
    let mut foreign = CLUSTER.newcomer(1);
    foreign.position.cluster = attic_p2p::ids::ClusterId::from_bytes([9; 16]);
    let segment = foreign.append(&[CLUSTER.member(1)]);
    assert!(matches!(
        fold.apply(&segment),
        Err(SegmentRejection::WrongCluster)
    ));
}

#[test]
fn gaps_are_refused_and_named() {
    let mut writer = CLUSTER.writer(1);
    writer.append(&[]);
    let third = writer.append(&[]);
    let mut fold = fold(&[]);
    fold.apply(&writer.segments[0]).unwrap();
    assert!(matches!(
        fold.apply(&third),
        Err(SegmentRejection::Gap { next: 2 })
    ));
    let again = fold.apply(&writer.segments[0]);
    assert!(matches!(again, Err(SegmentRejection::Duplicate)));
}

#[test]
fn a_fork_takes_the_whole_log_out_whichever_branch_came_first() {
    let mut honest = CLUSTER.writer(1);
    honest.append(&[CLUSTER.config(1), Record::Path(CLUSTER.path(1))]);
    let mut left = CLUSTER.writer(2);
    left.append(&[Record::Path(CLUSTER.path(7))]);
    let mut right = left.clone();
    left.append(&[Record::Path(CLUSTER.path(8))]);
    left.append(&[Record::Have(vec![tag(8)])]);
    right.append(&[Record::Path(CLUSTER.path(9))]);
    let one = fold(&[&honest, &left, &right]);
    let two = fold(&[&right, &left, &honest]);
    assert!(one.directory.has_forked(left.node()));
    assert!(one.has(1));
    assert!(!one.has(7));
    assert_eq!(one.directory.digest(), two.directory.digest());
    assert_eq!(
        one.directory.uncarried_records().len(),
        1,
        "not published yet"
    );
    // A proof from another log has the same effect.
    let proof = one.directory.uncarried_records().remove(0);
    let mut remote = fold(&[]);
    let mut carrier = CLUSTER.writer(3);
    carrier.append(&[proof]);
    remote.apply_all(left.segments.iter().chain(&carrier.segments));
    assert!(remote.directory.has_forked(left.node()));
    assert!(remote.directory.uncarried_records().is_empty());
    let outcome = remote.apply(&right.segments[0]);
    assert!(matches!(outcome, Err(SegmentRejection::ForkedEarlier)));
}

#[test]
fn a_revocation_cuts_the_log_on_every_node_alike() {
    let mut bad = CLUSTER.writer(2);
    bad.append(&[CLUSTER.config(1), Record::Path(CLUSTER.path(7))]);
    bad.append(&[Record::Path(CLUSTER.path(8)), Record::Have(vec![tag(8)])]);
    let mut admin = CLUSTER.writer(1);
    admin.append(&[CLUSTER.revocation(bad.node(), 2), CLUSTER.config(1)]);
    let late = fold(&[&bad, &admin]);
    let early = fold(&[&admin, &bad]);
    assert_eq!(late.directory.digest(), early.directory.digest());
    assert_eq!(late.directory.seq(bad.node()), 2);
    assert!(late.has(7));
    assert!(!late.has(8));
    assert!(late.directory.is_revoked(bad.node()));
    assert!(late.directory.holders(tag(8)).is_empty());
}

/// The cluster key ends a cache permanently on every node. The owner cannot revive it, and the same
/// record signed by another key has no effect.
#[test]
fn the_cluster_key_ends_a_cache_permanently() {
    let mut owner = CLUSTER.writer(2);
    owner.append(&[CLUSTER.config(1), Record::Path(CLUSTER.path(7))]);
    let foreign = ClusterKey::from_seed([99; 32]);
    let mut admin = CLUSTER.writer(1);
    admin.append(&[CLUSTER.end_of_cache(&foreign)]);
    let before = fold(&[&owner, &admin]);
    assert!(before.has(7));
    assert!(!before.directory.is_ended(CLUSTER.cache()));
    let creators = before.directory.config_authors(CLUSTER.cache());
    assert!(creators.into_iter().eq([owner.node()]));

    admin.append(&[CLUSTER.end_of_cache(&CLUSTER.key)]);
    owner.append(&[CLUSTER.config(9), Record::Path(CLUSTER.path(8))]);
    let late = fold(&[&owner, &admin]);
    let early = fold(&[&admin, &owner]);
    assert_eq!(late.directory.digest(), early.directory.digest());
    for folded in [&late, &early] {
        assert!(folded.directory.is_ended(CLUSTER.cache()));
        assert!(!folded.has(7) && !folded.has(8));
        assert!(folded.directory.caches().is_empty());
        assert!(folded.directory.paths(CLUSTER.cache(), None, 9).is_empty());
    }
}

/// A node that left is no longer a holder. Its next certificate, even the same one, makes it a
/// member again. Leaving affects only the author.
#[test]
fn node_has_left_until_its_next_certificate() {
    let mut goes = CLUSTER.writer(1);
    let mut stays = CLUSTER.writer(2);
    let left = Record::Left(DepartureRecord { at: UnixTime(7) });
    goes.append(&[Record::Have(vec![tag(1)])]);
    stays.append(&[Record::Have(vec![tag(1)])]);
    let before = fold(&[&goes, &stays]);
    assert_eq!(before.directory.holders(tag(1)).len(), 2);

    goes.append(std::slice::from_ref(&left));
    let mut gone = fold(&[&goes, &stays]);
    let node = goes.node();
    assert_eq!(gone.directory.left_at(node), Some(UnixTime(7)));
    assert_eq!(gone.directory.left_at(stays.node()), None);
    assert_eq!(gone.directory.holders(tag(1)), [stays.node()]);
    gone.directory = CLUSTER.load(&mut gone.log);
    assert_eq!(gone.directory.left_at(node), Some(UnixTime(7)));
    let is_restated =
        |fold: &DirectoryFixture| fold.live(node).iter().any(|(.., record)| *record == left);
    assert!(is_restated(&gone));

    let changes = gone.append(&mut goes, CLUSTER.member(1));
    assert!(changes.contains(&DirectoryChange::Member(node)));
    assert_eq!(gone.directory.left_at(node), None);
    assert_eq!(gone.directory.holders(tag(1)).len(), 2);
    assert!(!is_restated(&gone));

    // The record has the same effect in a checkpoint.
    let mut other = CLUSTER.writer(3);
    let dot = other.next_dot();
    other.append(std::slice::from_ref(&left));
    let own = CLUSTER.member(3);
    other.checkpoint(&[(0, 0, own), (dot.seq, dot.index, left)]);
    let fold = fold(&[&other]);
    assert_eq!(fold.directory.left_at(other.node()), Some(UnixTime(7)));
}

#[test]
fn token_revokers_are_tracked_across_checkpoints() {
    let mut one = CLUSTER.writer(1);
    let mut two = CLUSTER.writer(2);
    let revoked = |at| {
        let mark = [7; 16];
        let at = UnixTime(at);
        Record::RevokedTokens(vec![RevokedToken { mark, at }])
    };
    one.append(&[revoked(5)]);
    one.append(&[revoked(3)]);
    two.append(&[revoked(9)]);
    let mut fold = fold(&[&one, &two]);
    let expected = BTreeMap::from([(one.node(), UnixTime(5)), (two.node(), UnixTime(9))]);
    let known = |directory: &Directory| BTreeMap::from_iter(directory.token_revokers(&[7; 16]));
    assert_eq!(known(&fold.directory), expected);
    assert!(fold.directory.token_revokers(&[8; 16]).is_empty());
    let restarted = CLUSTER.load(&mut fold.log);
    assert_eq!(known(&restarted), expected);

    let own = CLUSTER.member(1);
    let live = restarted.live_records(one.node(), &fold.log).unwrap();
    assert_eq!(
        live.read(&fold.log, ..).unwrap().len(),
        2,
        "both are restated"
    );
    one.checkpoint(&[(0, 0, own)]);
    fold.apply_all(one.segments.iter());
    let left = BTreeMap::from([(two.node(), UnixTime(9))]);
    assert_eq!(known(&fold.directory), left, "only restated ones count");
}

fn checkpointed() -> TestLogWriter {
    let mut writer = CLUSTER.writer(1);
    writer.append(&[CLUSTER.config(1)]);
    let [first, kept, third, fourth] = [0, 1, 2, 3].map(|number| {
        let dot = writer.next_dot();
        writer.append(&[Record::Path(CLUSTER.path(number))]);
        dot
    });
    writer.append(&[del(vec![first, third, fourth])]);
    writer.checkpoint(&[
        (0, 0, CLUSTER.member(1)),
        (2, 0, CLUSTER.config(1)),
        (kept.seq, kept.index, Record::Path(CLUSTER.path(1))),
    ]);
    writer.append(&[Record::Have(vec![tag(1)])]);
    writer
}

#[test]
fn a_late_joiner_needs_the_checkpoint_only() {
    let writer = checkpointed();
    let all = fold(&[&writer]);
    let mut late = fold(&[]);
    let from = all.directory.first_needed_seq(writer.node()) as usize - 1;
    late.apply_all(writer.segments[from..].iter());
    assert_eq!(late.directory.digest(), all.directory.digest());
    assert!(late.has(1));
    assert!(!late.has(0));
    assert_eq!(all.log.range(writer.node()).unwrap().0, from as u64 + 1);
    let dot = late.directory.live_dots(CLUSTER.cache(), path_hash(1));
    assert_eq!(dot[0].seq, 4, "the dot is the first one");
    // And a restart folds the same.
    let digest = late.directory.digest();
    assert_eq!(CLUSTER.load(&mut late.log).digest(), digest);
}

#[test]
fn a_checkpoint_counts_when_it_is_complete() {
    let writer = checkpointed();
    let last_part = writer.segments.len() - 2;
    let mut partial = fold(&[]);
    partial.apply_all(writer.segments[..last_part].iter());
    let node = writer.node();
    assert_eq!(partial.directory.seq(node), last_part as u64);
    assert_eq!(partial.directory.first_needed_seq(node), 1);
    assert!(partial.has(1));

    let mut late = fold(&[]);
    let parts = &writer.segments[last_part - 2..last_part];
    late.apply_all(parts.iter());
    assert_eq!(late.directory.seq(node), 0);
    assert_eq!(late.directory.next_missing_seq(node), last_part as u64 + 1);
    // An interrupted one survives a restart.
    let reloaded = CLUSTER.load(&mut late.log);
    assert_eq!(reloaded.next_missing_seq(node), last_part as u64 + 1);
    late.apply_all(writer.segments[last_part..].iter());
    assert!(late.has(1));
}

#[test]
fn an_abandoned_checkpoint_means_nothing() {
    let mut writer = checkpointed();
    let certificate = CLUSTER.member(1);
    let before = fold(&[&writer]).directory.stats();
    let segments = writer.segments.len();
    let position = writer.position;
    writer.checkpoint(&[(0, 0, certificate.clone()), (0, 1, certificate)]);
    writer.segments.truncate(segments + 1);
    writer.position = position;
    writer.position.seq += 1;
    writer.position.prev = writer.segments[segments].id();
    writer.append(&[Record::Have(vec![tag(3)])]);
    let after = fold(&[&writer]);
    assert!(after.has(1));
    assert_eq!(after.directory.stats().paths, before.paths);
    assert_eq!(after.directory.holders(tag(3)), [writer.node()]);
}

#[test]
fn fold_stops_at_damage_and_resumes_after_repair() {
    let mut writer = CLUSTER.writer(1);
    for number in 0..5 {
        writer.append(&[Record::Have(vec![tag(number)])]);
    }
    let mut log = MemoryLog::default();
    for (seq, segment) in (1..).zip(&writer.segments) {
        let bytes = match seq {
            4 => vec![0; 100].into(),
            _ => segment.bytes().clone(),
        };
        log.append(writer.node(), seq, bytes).unwrap();
    }
    let mut directory = CLUSTER.load(&mut log);
    assert_eq!(directory.seq(writer.node()), 3);
    assert_eq!(log.range(writer.node()), Some((1, 6)), "the rest stays");
    directory
        .add_segment(&writer.segments[3], &mut log)
        .unwrap();
    assert_eq!(directory.seq(writer.node()), 6);
    let complete = CLUSTER.load(&mut log);
    assert_eq!(directory.digest(), complete.digest());
}

/// An author chooses a checkpoint's number, so loading must not iterate over the gap.
#[test]
fn a_log_with_a_gap_of_billions_is_loaded_at_once() {
    let mut writer = CLUSTER.writer(1);
    writer.append(&[Record::Have(vec![tag(1)])]);
    writer.position.seq = u64::from(u32::MAX);
    let certificate = CLUSTER.member(1);
    writer.checkpoint(&[(0, 0, certificate)]);
    let mut log = MemoryLog::default();
    let mut directory = CLUSTER.directory();
    for segment in &writer.segments {
        directory.add_segment(segment, &mut log).unwrap();
    }
    let range = log.range(writer.node());
    assert_eq!(range, Some((1, u64::from(u32::MAX))));
    let start = Instant::now();
    let loaded = CLUSTER.load(&mut log);
    assert_eq!(loaded.digest(), directory.digest());
    assert!(start.elapsed() < Duration::from_secs(10));
}

/// A generated node's next action.
#[derive(Clone, Debug)]
enum LogOperation {
    Path(u32),
    Hold(u32),
    Release(u32),
    Remove { of: usize, number: u32 },
    Touch { number: u32, hour: u32 },
    Config(u64),
    Checkpoint,
}

fn operation() -> impl Strategy<Value = LogOperation> {
    prop_oneof![
        4 => (0u32..8).prop_map(LogOperation::Path),
        3 => (0u32..8).prop_map(LogOperation::Hold),
        2 => (0u32..8).prop_map(LogOperation::Release),
        3 => (0usize..3, 0u32..8).prop_map(|(of, number)| LogOperation::Remove { of, number }),
        2 => (0u32..8, 1u32..4).prop_map(|(number, hour)| LogOperation::Touch { number, hour }),
        1 => (1u64..4).prop_map(LogOperation::Config),
        1 => Just(LogOperation::Checkpoint),
    ]
}

/// Applies the operations, each node seeing all earlier ones. All segments are in one causal order.
fn history(operations: &[(usize, LogOperation)]) -> (Vec<TestLogWriter>, DirectoryFixture) {
    let mut writers: Vec<TestLogWriter> = (1..=3).map(|number| CLUSTER.writer(number)).collect();
    let mut fold = fold(&writers.iter().collect::<Vec<_>>());
    for (who, operation) in operations {
        let record = match operation {
            LogOperation::Path(number) => Record::Path(CLUSTER.path(*number)),
            LogOperation::Hold(number) => Record::Have(vec![tag(*number)]),
            LogOperation::Release(number) => Record::Release(vec![tag(*number)]),
            LogOperation::Remove { of, number } => {
                let node = writers[*of].node();
                let dots = fold
                    .directory
                    .live_dots(CLUSTER.cache(), path_hash(*number));
                del(dots.into_iter().filter(|dot| dot.node == node).collect())
            }
            LogOperation::Touch { number, hour } => touch(*hour, &[*number]),
            LogOperation::Config(version) => CLUSTER.config(*version),
            LogOperation::Checkpoint => {
                let node = writers[*who].node();
                let live = fold.directory.live_records(node, &fold.log).unwrap();
                let certificate = CLUSTER.certificate(*who as u8 + 1, Scopes::all());
                let own = live.preamble(&certificate).into_iter().zip(0..);
                let own = own.map(|(record, index)| (0, index, record));
                let entries: Vec<_> = own.chain(fold.live(node)).collect();
                let before = writers[*who].segments.len();
                writers[*who].checkpoint(&entries);
                let state = |DirectoryFixture { directory, .. }: &DirectoryFixture| {
                    let holders: Vec<_> = (0..8).map(|n| directory.holders(tag(n))).collect();
                    (directory.paths(CLUSTER.cache(), None, 100), holders)
                };
                let state_before = state(&fold);
                for segment in &writers[*who].segments[before..] {
                    fold.apply(segment).unwrap();
                }
                assert_eq!(state(&fold), state_before, "a checkpoint changes nothing");
                continue;
            }
        };
        fold.append(&mut writers[*who], record);
    }
    (writers, fold)
}

/// Each node removes a record of the other and then compacts. The earlier segments are gone
/// everywhere.
#[test]
fn checkpoints_that_name_each_other_come_into_force_together() {
    let operations = [
        (1, LogOperation::Path(6)),
        (0, LogOperation::Path(0)),
        (0, LogOperation::Config(1)),
        (1, LogOperation::Remove { of: 0, number: 0 }),
        (0, LogOperation::Path(0)),
        (0, LogOperation::Path(0)),
        (0, LogOperation::Remove { of: 1, number: 6 }),
        (0, LogOperation::Checkpoint),
        (0, LogOperation::Path(3)),
        (1, LogOperation::Remove { of: 0, number: 3 }),
        (1, LogOperation::Checkpoint),
        (0, LogOperation::Path(4)),
    ];
    let (writers, complete) = history(&operations);
    let is_needed = |segment: &&Segment| {
        segment.head().seq >= complete.directory.first_needed_seq(segment.head().node)
    };
    let needed = |writer: &TestLogWriter| -> Vec<Segment> {
        let segments = writer.segments.iter().filter(is_needed);
        segments.cloned().collect()
    };
    let logs: Vec<Vec<Segment>> = writers.iter().map(needed).collect();
    // In both orders, with and without the start of the logs.
    for order in [[0, 1, 2], [2, 1, 0]] {
        for begun in [0, 1, 2] {
            let mut late = fold(&[]);
            for writer in &writers {
                late.apply_all(writer.segments.iter().take(begun));
            }
            let segments = order.iter().flat_map(|writer| &logs[*writer]);
            late.apply_all(segments);
            assert_eq!(late.directory.digest(), complete.directory.digest());
            assert!(late.has(0) && late.has(4));
            assert!(!late.has(3) && !late.has(6));
            assert_eq!(late.log.range(writers[0].node()), {
                let last = writers[0].segments.len() as u64;
                Some((complete.directory.first_needed_seq(writers[0].node()), last))
            });
            let reloaded = CLUSTER.load(&mut late.log);
            assert_eq!(reloaded.digest(), complete.directory.digest());
        }
    }
}

/// A removed path must not reappear even briefly: a checkpoint that omits a removal waits for the
/// log that dropped the removed record.
#[test]
fn a_checkpoint_waits_for_its_dependencies() {
    let operations = [
        (0, LogOperation::Config(1)),
        (0, LogOperation::Path(0)),
        (1, LogOperation::Remove { of: 0, number: 0 }),
        (0, LogOperation::Checkpoint),
        (1, LogOperation::Checkpoint),
        (1, LogOperation::Path(1)),
    ];
    let (writers, complete) = history(&operations);
    let mut behind = fold(&[]);
    // The first writer's segments before its checkpoint.
    behind.apply_all(writers[0].segments.iter().take(3));
    assert!(behind.has(0));
    behind.apply_all(writers[1].segments.iter().take(2));
    assert!(!behind.has(0));
    behind.apply_all(writers[1].segments.iter());
    assert!(!behind.has(0), "it waits");
    assert!(!behind.has(1), "and so does its successor");
    let mut restarted = DirectoryFixture {
        directory: CLUSTER.load(&mut behind.log),
        log: behind.log,
    };
    assert!(!restarted.has(0), "and after a restart");
    restarted.apply_all(writers[0].segments.iter());
    restarted.apply_all(writers[2].segments.iter());
    assert!(!restarted.has(0) && restarted.has(1));
    assert_eq!(restarted.directory.digest(), complete.directory.digest());
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn any_order_and_repetition_of_the_same_logs_is_the_same_state(
        operations in proptest::collection::vec((0usize..3, operation()), 1..40),
        order in proptest::collection::vec(any::<prop::sample::Index>(), 60),
    ) {
        let (writers, causal) = history(&operations);
        let all: Vec<&Segment> = writers.iter().flat_map(|writer| &writer.segments).collect();
        let mut shuffled = fold(&[]);
        for index in &order {
            let _ = shuffled.apply(all[index.index(all.len())]);
        }
        shuffled.apply_all(all.iter().rev().copied());
        prop_assert_eq!(shuffled.directory.digest(), causal.directory.digest());
        // A late joiner sees the newest checkpoints and their successors.
        let mut late = fold(&[]);
        let needed = all.iter().filter(|segment| {
            segment.head().seq >= causal.directory.first_needed_seq(segment.head().node)
        });
        late.apply_all(needed.copied());
        prop_assert_eq!(late.directory.digest(), causal.directory.digest());
        let reloaded = CLUSTER.load(&mut late.log);
        prop_assert_eq!(reloaded.digest(), causal.directory.digest());
        for number in 0..8 {
            prop_assert_eq!(late.has(number), causal.has(number));
        }
    }
}

/// Few paths, so that it is quick. The bound itself is measured by
/// `MESH_MEMORY_PATHS=1000000 cargo test --release -p attic-p2p memory_for -- --nocapture`, and once
/// more with `MESH_MEMORY_SCATTERED=1`.
#[test]
fn memory_for_a_path_is_bounded() {
    let count: u32 = std::env::var("MESH_MEMORY_PATHS").map_or(2_000, |text| text.parse().unwrap());
    let mut directory = CLUSTER.directory();
    // Bodies are not measured, so each goes to a log that is dropped at once.
    let mut take = |writer: &mut TestLogWriter| {
        let segment = writer.segments.pop().unwrap();
        directory
            .add_segment(&segment, &mut MemoryLog::default())
            .unwrap();
    };
    let mut writers: Vec<TestLogWriter> = (1..=20).map(|number| CLUSTER.writer(number)).collect();
    writers.iter_mut().for_each(&mut take);
    let before = resident_bytes();
    let template = CLUSTER.unsigned_path(0);
    for start in (0..count).step_by(25) {
        let writer = &mut writers[start as usize / 25 % 20];
        let paths = start..(start + 25).min(count);
        let record = |number: u32| {
            let mut path = template.clone();
            let name = template.info.path.name();
            path.info.path = attic_store::StorePath::new(path_hash(number), name).unwrap();
            path.info.nar_hash = attic_store::NarHash::of(&number.to_le_bytes());
            path.info.references.clear();
            path.info.deriver = None;
            Record::Path(path)
        };
        writer.append(&paths.map(record).collect::<Vec<_>>());
        take(writer);
    }
    // Runs of paths have the same holders, or nearly each path holders of its own.
    let scattered = std::env::var("MESH_MEMORY_SCATTERED").is_ok();
    for start in (0..count).step_by(1000) {
        let run = start..(start + 1000).min(count);
        for number in 0..20u32 {
            let haves = |path: &u32| {
                if scattered {
                    u64::from(*path).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> (40 + number) & 1 == 1
                } else {
                    (start / 1000 + number) % 20 < 10
                }
            };
            let tags: Vec<_> = run.clone().filter(haves).map(tag).collect();
            let writer = &mut writers[number as usize];
            writer.append(&[Record::Have(tags)]);
            take(writer);
        }
    }
    let used = resident_bytes().saturating_sub(before);
    let stats = directory.stats();
    assert_eq!(stats.paths, count as usize);
    assert!(stats.stored_nars > count as usize * 9 / 10);
    let each = used / u64::from(count);
    println!("{count} paths with 10 holders: {used} bytes, {each} each");
    if count >= 1_000_000 {
        assert!(each <= 125, "120 MiB per million");
    }
}

fn resident_bytes() -> u64 {
    let text = std::fs::read_to_string("/proc/self/statm").unwrap();
    let pages: u64 = text.split(' ').nth(1).unwrap().parse().unwrap();
    pages * 4096
}
