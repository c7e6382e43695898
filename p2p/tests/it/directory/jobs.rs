//! Tests that the directory copes with any number of short-lived CI job nodes.

use attic_p2p::ids::{NodeId, RecordId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{CacheRight, MemberAbilities, MemberPresence, Record};

use super::{CLUSTER, fold};
use crate::cluster::{node, tag};

#[test]
fn a_silent_job_is_no_member_but_a_silent_machine_is() {
    let mut machine = CLUSTER.writer(1);
    machine.append(&[presence(0, false)]);
    let mut job = CLUSTER.writer(2);
    job.append(&[presence(0, true)]);
    let mut fold = fold(&[&machine, &job]);
    assert_eq!(fold.directory.members_at(day(1)).count(), 2);
    assert_eq!(fold.directory.members_at(day(2)).count(), 1);
    assert_eq!(fold.directory.gone_since(job.node(), day(2)), Some(day(0)));
    fold.append(&mut job, presence(2, true));
    assert_eq!(fold.directory.members_at(day(2)).count(), 2);
}

#[test]
fn a_log_is_taken_after_more_than_65_536_nodes() {
    let mut keeper = CLUSTER.writer(1);
    keeper.append(&[CLUSTER.config(1)]);
    // A node that a record names takes a number as an author does, and costs no signatures.
    let dots: Vec<_> = (0..66_000_u32)
        .map(|number| RecordId {
            node: NodeId::from_bytes(blake3::hash(&number.to_le_bytes()).into()),
            seq: 1,
            index: 0,
        })
        .collect();
    for dots in dots.chunks(1000) {
        keeper.append(&[Record::Durable(dots.to_vec())]);
    }
    let mut job = CLUSTER.writer(2);
    job.append(&[Record::Path(CLUSTER.path(7)), Record::Have(vec![tag(7)])]);
    let fold = fold(&[&keeper, &job]);
    assert!(fold.has(7));
    assert_eq!(fold.directory.holders(tag(7)), [job.node()]);
}

#[test]
fn grants_to_many_jobs_displace_no_other_record() {
    let mut owner = CLUSTER.writer(1);
    let grants = vec![CLUSTER.read_grant(2, 1, CLUSTER.owner()); 100];
    for _ in 0..42 {
        owner.append(&grants);
    }
    owner.append(&[CLUSTER.config(1), CLUSTER.read_grant(3, 1, CLUSTER.owner())]);
    let directory = fold(&[&owner]).directory;
    assert_eq!(
        directory
            .grants(CLUSTER.cache(), node(3), CacheRight::Read)
            .len(),
        1
    );
}

/// The certificates of the tests are issued on day 0.
pub(super) fn day(number: u64) -> UnixTime {
    UnixTime(1_800_000_000 + number * 24 * 60 * 60)
}

pub(super) fn presence(on: u64, is_temporary: bool) -> Record {
    Record::Presence(MemberPresence {
        at: day(on),
        is_temporary,
        abilities: MemberAbilities::CURRENT,
        policy: Default::default(),
        is_paused: false,
        is_spared_as_relay: false,
        is_wireless: false,
    })
}
