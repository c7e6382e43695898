//! The nodes of CI jobs come and go in any number.

use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{Abilities, Presence, Record};

use super::{CLUSTER, fold};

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

/// The certificates of the tests are issued on day 0.
pub(super) fn day(number: u64) -> UnixTime {
    UnixTime(1_800_000_000 + number * 24 * 60 * 60)
}

pub(super) fn presence(on: u64, is_temporary: bool) -> Record {
    Record::Presence(Presence {
        at: day(on),
        is_temporary,
        abilities: Abilities::CURRENT,
        policy: Default::default(),
        is_paused: false,
        is_spared_as_relay: false,
    })
}
