//! When a member takes a copy, and when it lets go of one.

use attic_p2p::copies::{Answer, Fate, Holding, Knowledge, Request, Rival, Step, StoredPath};
use attic_p2p::directory::Standing;

use crate::cluster::Cluster;

#[test]
fn a_path_with_a_live_record_stays() {
    let alive = Standing::Alive(Box::new(Cluster::new().path(1)));
    for standing in [alive, Standing::Unverified] {
        check_fates(
            &standing,
            &[
                (&[], Fate::Keep),
                (&[Fact::Fetched, Fact::Unused, Fact::Full], Fate::Keep),
                (&[Fact::CatchingUp], Fate::Keep),
            ],
        );
    }
}

#[test]
fn a_removed_path_goes_once_the_member_has_caught_up() {
    check_fates(
        &Standing::Removed,
        &[
            (&[], Fate::Delete),
            (&[Fact::Pinned], Fate::Delete),
            (&[Fact::Unconfirmed], Fate::Delete),
            (&[Fact::CatchingUp], Fate::Wait),
            (&[Fact::CatchingUp, Fact::Fetched], Fate::Delete),
        ],
    );
}

#[test]
fn an_expired_path_goes_unless_a_writer_knows_of_a_use() {
    check_fates(
        &Standing::Expired,
        &[
            (&[], Fate::Announce),
            (&[Fact::Reader], Fate::Delete),
            (&[Fact::Unused], Fate::Delete),
            (&[Fact::Unused, Fact::CatchingUp], Fate::Wait),
        ],
    );
}

#[test]
fn a_missing_record_alone_deletes_no_promised_path() {
    check_fates(
        &Standing::Unrecorded,
        &[
            (&[], Fate::Announce),
            (&[Fact::Reader], Fate::Report),
            (&[Fact::CatchingUp], Fate::Wait),
            (&[Fact::Unconfirmed], Fate::Wait),
            (&[Fact::Unconfirmed, Fact::Unused], Fate::Wait),
            (&[Fact::Unused], Fate::Delete),
            (&[Fact::Unused, Fact::Pinned], Fate::Announce),
            (&[Fact::Doubtful], Fate::Delete),
            (&[Fact::Fetched], Fate::Delete),
            (&[Fact::Fetched, Fact::Pinned], Fate::Announce),
        ],
    );
}

#[test]
fn a_losing_build_goes_only_if_the_winner_has_its_copies() {
    let cluster = Cluster::new();
    let replaced = Standing::Replaced(cluster.writer(1).next_dot(), Box::new(cluster.path(1)));
    check_fates(
        &replaced,
        &[
            (&[], Fate::Swap),
            (&[Fact::Full], Fate::Swap),
            (&[Fact::Fetched], Fate::Swap),
            (&[Fact::CatchingUp], Fate::Wait),
            (&[Fact::RivalCopied], Fate::Swap),
            (&[Fact::RivalCopied, Fact::Full], Fate::Delete),
            (&[Fact::RivalCopied, Fact::Fetched], Fate::Delete),
            (&[Fact::RivalOff], Fate::Wait),
            (&[Fact::RivalOff, Fact::RivalCopied, Fact::Full], Fate::Wait),
            (&[Fact::RivalLost], Fate::RemoveRival),
            (&[Fact::RivalLost, Fact::Unannounced], Fate::Announce),
            (&[Fact::RivalLost, Fact::Reader], Fate::Wait),
            (&[Fact::RivalLost, Fact::Fetched], Fate::Wait),
            (&[Fact::RivalLost, Fact::Unconfirmed], Fate::Wait),
        ],
    );
}

#[test]
fn a_member_promises_only_what_it_has_checked_and_has_room_for() {
    let new = Request {
        is_due: true,
        is_promised: false,
        is_handover: false,
        is_behind: false,
    };
    let undue = Request {
        is_due: false,
        ..new
    };
    let repeated = Request {
        is_promised: true,
        ..new
    };
    let handover = Request {
        is_handover: true,
        ..repeated
    };
    let behind = Request {
        is_behind: true,
        ..handover
    };
    let declined = Step::Answer(Answer::Declined);
    let working = Step::Answer(Answer::Working);
    for (request, holding, step, takes_room) in [
        (undue, Holding::Checked, declined, false),
        (undue, Holding::Record, declined, false),
        (new, Holding::Nothing, declined, false),
        (new, Holding::Busy, working, false),
        (new, Holding::Record, Step::Fetch, true),
        (new, Holding::Stored, Step::Check, true),
        (new, Holding::Checked, Step::Promise, true),
        (repeated, Holding::Nothing, declined, false),
        (repeated, Holding::Record, Step::Fetch, true),
        (repeated, Holding::Stored, Step::Promise, false),
        (handover, Holding::Stored, Step::Check, false),
        (handover, Holding::Checked, Step::Promise, false),
        (behind, Holding::Record, Step::Fetch, true),
        (behind, Holding::Stored, working, false),
        (behind, Holding::Checked, working, false),
    ] {
        let when_full = if takes_room {
            Step::Answer(Answer::NoRoom)
        } else {
            step
        };
        let steps = [true, false].map(|has_room| request.step(holding, || has_room));
        assert_eq!(steps, [step, when_full], "{request:?}, {holding:?}");
    }
}

/// How a case differs from [`PROMISED`].
#[derive(Debug)]
enum Fact {
    Fetched,
    Reader,
    CatchingUp,
    Unconfirmed,
    Unused,
    Pinned,
    Doubtful,
    Full,
    Unannounced,
    RivalCopied,
    RivalOff,
    RivalLost,
}

#[track_caller]
fn check_fates(standing: &Standing, rows: &[(&[Fact], Fate)]) {
    for (facts, expected) in rows {
        let mut path = PROMISED;
        for fact in *facts {
            match fact {
                Fact::Fetched => path.is_bound = false,
                Fact::Reader => path.may_write = false,
                Fact::CatchingUp => path.knowledge = Knowledge::CatchingUp,
                Fact::Unconfirmed => path.knowledge = Knowledge::Unconfirmed,
                Fact::Unused => path.is_used = false,
                Fact::Pinned => path.is_pinned = true,
                Fact::Doubtful => path.is_doubtful = true,
                Fact::Unannounced => path.is_announced = false,
                Fact::Full => path.is_full = true,
                Fact::RivalCopied => path.rival.has_copies = true,
                Fact::RivalOff => path.rival.is_in_reach = false,
                Fact::RivalLost => path.rival = Rival::default(),
            }
        }
        assert_eq!(path.fate(standing), *expected, "{facts:?}");
    }
}

const PROMISED: StoredPath = StoredPath {
    is_bound: true,
    may_write: true,
    knowledge: Knowledge::CaughtUp,
    is_used: true,
    is_pinned: false,
    is_announced: true,
    is_doubtful: false,
    rival: Rival {
        is_kept: true,
        is_in_reach: true,
        has_copies: false,
    },
    is_full: false,
};
