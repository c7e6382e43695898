//! Tests that a member's records stay valid after it loses the right to write.

use attic_p2p::membership::Role;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{DepartureRecord, Pin, Record};
use attic_p2p::signed::Signed;

use super::{CLUSTER, DirectoryFixture, fold};
use crate::cluster::{del, node};

#[test]
fn the_work_of_a_member_that_returns_as_a_reader_outlasts_its_checkpoints() {
    let mut other = CLUSTER.writer(2);
    let removed = other.next_dot();
    other.append(&[Record::Path(CLUSTER.path(8))]);
    let mut member = CLUSTER.newcomer(1);
    member.append(&[
        Record::Member(CLUSTER.certificate_as(Role::Keeper, 1, Scopes::all())),
        CLUSTER.config(1),
        Record::Path(CLUSTER.path(7)),
        Record::Pin(Pin {
            cache: CLUSTER.cache(),
            name: "release".to_owned(),
            path: CLUSTER.path(7).info.path,
            keep: 1,
            created_at: LEFT_AT,
            published: false,
        }),
    ]);
    member.append(&[
        del(vec![removed]),
        Record::Left(DepartureRecord { at: LEFT_AT }),
    ]);
    let reader = later_certificate(Scopes::read_all());
    member.append(&[Record::Member(reader.clone())]);

    let mut folded = fold(&[&other, &member]);
    assert_work_without_rights(&folded);
    for _ in 0..2 {
        let live = folded.directory.live_records(node(1), &folded.log).unwrap();
        let entries: Vec<_> = (0..)
            .zip(live.preamble(&reader))
            .map(|(index, record)| (0, index, record))
            .chain(folded.live(node(1)))
            .collect();
        member.segments.clear();
        member.checkpoint(&entries);
        folded = fold(&[&other, &member]);
        assert_work_without_rights(&folded);
    }
}

#[test]
fn a_checkpoint_drops_a_certificate_that_allowed_no_more() {
    let mut member = CLUSTER.writer(1);
    let renewed = later_certificate(Scopes::all());
    member.append(&[Record::Member(renewed.clone())]);
    let DirectoryFixture { directory, log } = fold(&[&member]);
    let live = directory.live_records(node(1), &log).unwrap();
    assert_eq!(live.preamble(&renewed), [Record::Member(renewed)]);
}

#[track_caller]
fn assert_work_without_rights(fold: &DirectoryFixture) {
    let directory = &fold.directory;
    assert!(directory.cache_by_name(&"main".parse().unwrap()).is_some());
    assert_eq!([fold.has(7), fold.has(8)], [true, false]);
    assert_eq!(directory.pins(CLUSTER.cache()).len(), 1);
    assert_eq!(directory.scopes(node(1)), Some(&Scopes::read_all()));
    assert!(!directory.is_active_keeper(node(1)));
}

fn later_certificate(scopes: Scopes) -> Signed<Certificate> {
    let mut certificate = CLUSTER.certificate(1, scopes).value().clone();
    certificate.issued_at.0 += 120;
    certificate.not_after.0 += 120;
    Signed::new(certificate, &CLUSTER.key)
}

const LEFT_AT: UnixTime = UnixTime(1_800_000_060);
