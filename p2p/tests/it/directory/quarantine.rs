//! Tests that a quarantine cancels every push whose author had not seen the quarantine.

use attic_p2p::directory::PathStatus;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    NarTag, OriginalPush, PathRecord, RawRecord, Record, RemovalReason, TombstoneRecord,
};

use super::{CLUSTER, fold};
use crate::cluster::path_hash;

#[test]
fn only_a_push_that_has_seen_the_quarantine_lifts_it() {
    for (origin, seen, stays) in [
        (OriginalPush::Push(BEFORE), NEVER, false),
        (OriginalPush::Push(AFTER), NEVER, false),
        (OriginalPush::Repeat(AFTER), NEVER, false),
        (OriginalPush::Push(AFTER), BEFORE, false),
        (OriginalPush::Push(AFTER), AT, true),
        (OriginalPush::Repeat(AFTER), AT, true),
    ] {
        check(
            &[(RemovalReason::Quarantine, AT)],
            origin,
            Some(seen),
            stays,
        );
    }
}

#[test]
fn a_record_of_an_older_version_goes_by_the_time_of_its_push() {
    for (origin, stays) in [
        (OriginalPush::Push(BEFORE), false),
        (OriginalPush::Push(AT), false),
        (OriginalPush::Repeat(BEFORE), false),
        (OriginalPush::Push(AFTER), true),
        (OriginalPush::Repeat(AFTER), true),
        (OriginalPush::Unstated, true),
    ] {
        check(&[(RemovalReason::Quarantine, AT)], origin, None, stays);
    }
}

#[test]
fn rm_spares_a_push_that_it_does_not_name() {
    let removals = [(RemovalReason::Removed, AT)];
    for seen in [None, Some(NEVER)] {
        check(&removals, OriginalPush::Push(BEFORE), seen, true);
        check(&removals, OriginalPush::Repeat(BEFORE), seen, false);
    }
}

#[test]
fn a_later_rm_neither_ends_nor_renews_a_quarantine() {
    let removals = [
        (RemovalReason::Quarantine, BEFORE),
        (RemovalReason::Removed, AFTER),
    ];
    check(&removals, OriginalPush::Push(AT), Some(NEVER), false);
    check(&removals, OriginalPush::Push(AT), Some(BEFORE), true);
}

/// Folds a record and removals that do not name it, in both orders and after a checkpoint.
#[track_caller]
fn check(
    removals: &[(RemovalReason, UnixTime)],
    origin: OriginalPush,
    seen_quarantine: Option<UnixTime>,
    stays: bool,
) {
    let cache = CLUSTER.cache();
    let hash = path_hash(7);
    let record = PathRecord {
        origin,
        seen_quarantine,
        ..CLUSTER.path(7)
    };
    let mut pusher = CLUSTER.writer(1);
    pusher.append(&[Record::Path(record.clone())]);
    let mut remover = CLUSTER.writer(2);
    remover.append(&[CLUSTER.config(1)]);
    for &(reason, at) in removals {
        let paths = vec![hash];
        remover.append(&[Record::Tombstones(TombstoneRecord {
            marks: Default::default(),
            cache,
            reason,
            at,
            paths,
            versions: Vec::new(),
        })]);
    }
    let mut compacted = remover.clone();
    let mut entries = vec![(0, 0, CLUSTER.member(2))];
    entries.extend(fold(&[&remover]).live(remover.node()));
    compacted.segments.clear();
    compacted.checkpoint(&entries);

    let case = format!("{origin:?}, seen {seen_quarantine:?}");
    for logs in [
        [&pusher, &remover],
        [&remover, &pusher],
        [&compacted, &pusher],
    ] {
        let fold = fold(&logs);
        assert_eq!(fold.has(7), stays, "{case}");
        let status = fold.directory.status(
            &fold.log,
            (cache, hash),
            &record.info.nar_hash,
            record.pushed_at(),
        );
        assert_eq!(status.unwrap() != PathStatus::Removed, stays, "{case}");
        assert!(
            stays || !fold.directory.may_serve_peer_record(&record),
            "{case}"
        );
    }
}

#[test]
fn the_versions_of_a_quarantine_outlast_a_checkpoint_and_change_no_other_field() {
    let nar = NarTag::of(&CLUSTER.path(7).info.nar_hash);
    let quarantine = |versions| {
        Record::Tombstones(TombstoneRecord {
            marks: Default::default(),
            cache: CLUSTER.cache(),
            reason: RemovalReason::Quarantine,
            at: AT,
            paths: vec![path_hash(7), path_hash(8)],
            versions,
        })
    };
    let records = [
        quarantine(Vec::new()),
        quarantine(vec![(path_hash(7), nar)]),
    ];
    let [older, newer] = records.each_ref().map(|record| record.encode().unwrap());
    let body = |bytes| RawRecord::split_first(bytes).unwrap().0.body;
    assert!(body(&newer).starts_with(body(&older)));

    let mut remover = CLUSTER.writer(2);
    remover.append(&[CLUSTER.config(1)]);
    remover.append(&records[1..]);
    let mut entries = vec![(0, 0, CLUSTER.member(2))];
    entries.extend(fold(&[&remover]).live(remover.node()));
    remover.segments.clear();
    remover.checkpoint(&entries);
    let directory = fold(&[&remover]).directory;
    let builds =
        [7, 8].map(|path| directory.quarantined_versions(CLUSTER.cache(), path_hash(path)));
    assert_eq!(builds, [vec![(AT, nar)], vec![]]);
}

const NEVER: UnixTime = UnixTime(0);
const BEFORE: UnixTime = UnixTime(AT.0 - 60);
const AT: UnixTime = UnixTime(1_800_000_000);
const AFTER: UnixTime = UnixTime(AT.0 + 60);
