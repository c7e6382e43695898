//! Tests how the directory decides whether a member pushed a path, even if that member's own records lie.

use attic_p2p::directory::PushResponsibility;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{OriginalPush, PathRecord, Record};
use attic_store::pusher::PathPushRecord;

use super::{CLUSTER, fold};
use crate::cluster::path_hash;

const THIEF: u8 = 2;
const HONEST: u8 = 3;
const PUSH: OriginalPush = OriginalPush::Push(UnixTime(100));
const REPEAT: OriginalPush = OriginalPush::Repeat(UnixTime(100));

/// An author, the origin of its record, and the pushers that it names, each with its witnesses.
type PusherStatement<'a> = (u8, OriginalPush, &'a [(u8, &'a [u8])]);

#[test]
fn only_the_records_of_others_clear_a_suspect_member() {
    use PushResponsibility::{None, Shared, Sole, Unconfirmed, Unknown};
    let cases: [(&[PusherStatement], PushResponsibility); 11] = [
        (&[(THIEF, PUSH, &[(THIEF, &[])])], Sole),
        // An older version.
        (&[(THIEF, PUSH, &[])], Sole),
        // Another member has signed for it, or repeats its push.
        (&[(HONEST, PUSH, &[(THIEF, &[])])], Sole),
        (&[(HONEST, REPEAT, &[(THIEF, &[])])], Sole),
        (&[(THIEF, PUSH, &[]), (HONEST, PUSH, &[])], Shared),
        (&[(THIEF, REPEAT, &[]), (HONEST, PUSH, &[])], None),
        (&[(THIEF, PUSH, &[(HONEST, &[])])], Unconfirmed),
        (
            &[(THIEF, PUSH, &[(THIEF, &[]), (HONEST, &[4])])],
            Unconfirmed,
        ),
        // A copy has taken the lie over.
        (&[(HONEST, REPEAT, &[(4, &[THIEF])])], Unconfirmed),
        (&[(HONEST, REPEAT, &[])], Unknown),
        (&[(THIEF, OriginalPush::Unstated, &[])], Unknown),
    ];
    for (statements, expected) in cases {
        assert_eq!(thief_involvement(statements), expected, "{statements:?}");
    }
}

fn thief_involvement(statements: &[PusherStatement]) -> PushResponsibility {
    let id = |number: u8| *CLUSTER.writer(number).node().as_bytes();
    let mut founder = CLUSTER.writer(1);
    founder.append(&[CLUSTER.config(1)]);
    let mut writers = vec![founder];
    for (author, origin, named) in statements {
        let pushers = named.iter().map(|(node, witnesses)| PathPushRecord {
            node: id(*node),
            witnesses: witnesses.iter().copied().map(id).collect(),
            ..PathPushRecord::default()
        });
        let mut writer = CLUSTER.writer(*author);
        writer.append(&[Record::Path(PathRecord {
            origin: *origin,
            seen_quarantine: Some(UnixTime(0)),
            pushers: pushers.collect::<Vec<_>>().into(),
            ..CLUSTER.path(7)
        })]);
        writers.push(writer);
    }
    let fold = fold(&Vec::from_iter(&writers));
    let thief = CLUSTER.writer(THIEF).node();
    let found = fold
        .directory
        .involvement(&fold.log, (CLUSTER.cache(), path_hash(7)), thief);
    found.unwrap().0
}
