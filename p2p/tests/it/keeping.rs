//! Tests the pure decisions on when a member takes a copy of a path, and when it deletes or hands over one.

use attic_p2p::copies::{
    Action, Answer, Difference, Holding, Knowledge, PathState, Rejoined, Replacement, Request,
    Rival, Shortfall, Step, StoredPath, Trigger, plan,
};
use attic_p2p::directory::Standing;
use attic_p2p::record::{Attachment, NarTag};
use attic_store::NarHash;

use crate::cluster::Cluster;

#[test]
fn a_path_with_a_live_record_stays() {
    let record = Cluster::new().path(1);
    let take = Action::TakeSignatures(Box::new(record.info.clone()));
    for (standing, actions) in [
        (None, &[][..]),
        (Some(&Standing::Unverified), &[]),
        (Some(&Standing::Alive(Box::new(record))), &[&take]),
    ] {
        check(
            standing,
            &[
                (&[], actions),
                (&[Fact::Fetched, Fact::Unused, Fact::Full], actions),
                (&[Fact::CatchingUp], actions),
            ],
        );
    }
}

#[test]
fn a_removed_path_goes_once_the_member_has_caught_up() {
    let delete = Action::Delete(Standing::Removed);
    check(
        Some(&Standing::Removed),
        &[
            (&[], &[&delete]),
            (&[Fact::Pinned], &[&delete]),
            (&[Fact::AwaitsRecord], &[]),
            (&[Fact::HasLog], &[&delete]),
            (&[Fact::Unconfirmed], &[&delete]),
            (&[Fact::CatchingUp], &[&Action::Wait]),
            (&[Fact::CatchingUp, Fact::Fetched], &[&delete]),
        ],
    );
}

#[test]
fn an_expired_path_goes_unless_a_writer_knows_of_a_use() {
    let delete = Action::Delete(Standing::Expired);
    check(
        Some(&Standing::Expired),
        &[
            (&[], &[&Action::Announce]),
            (&[Fact::Reader], &[&delete]),
            (&[Fact::Unused, Fact::Pinned], &[&Action::Announce]),
            (&[Fact::Unused], &[&delete]),
            (&[Fact::Unused, Fact::CatchingUp], &[&Action::Wait]),
        ],
    );
}

#[test]
fn a_missing_record_alone_deletes_no_promised_path() {
    let delete = Action::Delete(Standing::Unrecorded);
    check(
        Some(&Standing::Unrecorded),
        &[
            (&[], &[&Action::Announce]),
            (&[Fact::Reader], &[&Action::Report, &Action::Wait]),
            (&[Fact::CatchingUp], &[&Action::Wait]),
            (&[Fact::Unconfirmed], &[&Action::Wait]),
            (&[Fact::Unconfirmed, Fact::Unused], &[&Action::Wait]),
            (&[Fact::Unused], &[&delete]),
            (&[Fact::Unused, Fact::Pinned], &[&Action::Announce]),
            (&[Fact::Doubtful], &[&delete]),
            (&[Fact::Fetched, Fact::AwaitsRecord], &[]),
            (&[Fact::Fetched, Fact::UnknownCache], &[&Action::Wait]),
            (&[Fact::Fetched], &[&delete]),
            (&[Fact::Fetched, Fact::Pinned], &[&Action::Announce]),
        ],
    );
}

#[test]
fn a_losing_build_goes_only_if_the_winner_has_its_copies() {
    let cluster = Cluster::new();
    let dot = cluster.writer(1).next_dot();
    let replaced = Standing::Replaced(dot, Box::new(cluster.path(1)));
    let delete = Action::Delete(replaced.clone());
    let fetch = Action::FetchRival(NarTag::of(&cluster.path(1).info.nar_hash));
    check(
        Some(&replaced),
        &[
            (&[], &[&fetch]),
            (&[Fact::Full], &[&fetch]),
            (&[Fact::Fetched], &[&fetch]),
            (&[Fact::CatchingUp], &[&Action::Wait]),
            (&[Fact::RivalCopied], &[&fetch]),
            (&[Fact::RivalCopied, Fact::Full], &[&delete]),
            (&[Fact::RivalCopied, Fact::Fetched], &[&delete]),
            (&[Fact::RivalOff], &[&Action::Wait]),
            (
                &[Fact::RivalOff, Fact::RivalCopied, Fact::Full],
                &[&Action::Wait],
            ),
            (&[Fact::RivalLost], &[&Action::RemoveRival(dot)]),
            (&[Fact::RivalLost, Fact::Unannounced], &[&Action::Announce]),
            (
                &[Fact::RivalLost, Fact::Unannounced, Fact::Unsigned],
                &[&Action::Wait],
            ),
            (&[Fact::RivalLost, Fact::Reader], &[&Action::Wait]),
            (&[Fact::RivalLost, Fact::Fetched], &[&Action::Wait]),
            (&[Fact::RivalLost, Fact::Unconfirmed], &[&Action::Wait]),
        ],
    );
}

#[test]
fn a_member_that_rejoins_loses_no_push() {
    let old = Fact::Rejoined(Rejoined::StoredBefore);
    let new = Fact::Rejoined(Rejoined::PushedWhileAway);
    let keep = [&Action::Promise, &Action::Wait];
    check(
        Some(&Standing::Unrecorded),
        &[
            (&[old, Fact::Fetched, Fact::Unused], &[&Action::Announce]),
            (&[old, Fact::Reader], &keep),
            (&[new, Fact::Reader, Fact::Fetched], &keep),
            (&[new, Fact::Unsigned, Fact::Fetched], &keep),
            (&[old, Fact::Reader, Fact::Fetched], &[]),
        ],
    );
}

#[test]
fn the_pusher_asks_for_copies_at_once_and_other_holders_after_a_sweep() {
    let ask = Action::AskForCopies(own_nar());
    check(
        None,
        &[
            (&[Fact::Pusher], &[]),
            (&[Fact::LacksCopies, Fact::Pusher], &[&ask]),
            (&[Fact::LacksCopies], &[]),
            (&[Fact::LacksCopies, Fact::Swept, Fact::Fetched], &[&ask]),
            (&[Fact::LacksCopies, Fact::Swept, Fact::Damaged], &[]),
            (&[Fact::LacksCopies, Fact::Swept, Fact::NotStored], &[]),
            (&[Fact::KeepsAll, Fact::NotStored], &[&ask]),
            (&[Fact::KeepsAll, Fact::NotStored, Fact::OthersOff], &[]),
        ],
    );
}

#[test]
fn a_promise_against_the_policy_is_handed_over() {
    check(
        None,
        &[
            (&[Fact::Unwanted], &[&Action::HandOver(own_nar())]),
            (&[Fact::Unwanted, Fact::OthersOff], &[&Action::Wait]),
            (&[Fact::Unwanted, Fact::Fetched], &[]),
        ],
    );
}

#[test]
fn attachments_go_where_their_path_is_promised() {
    let announce = Action::AnnounceAttachments;
    let orphan = [Fact::HasLog, Fact::NotStored, Fact::Unannounced];
    check(
        None,
        &[
            (&[Fact::HasLog], &[&announce]),
            (&[Fact::HasLog, Fact::Reader], &[]),
            (
                &[Fact::LacksLog],
                &[&Action::FetchAttachments(vec![build_log()])],
            ),
            (&[Fact::LacksLog, Fact::Fetched], &[]),
            (
                &[Fact::HasLog, Fact::NotStored],
                &[&announce, &Action::HandOverAttachments],
            ),
            (&orphan, &[&Action::DeleteAttachments]),
            (
                &[&orphan[..], &[Fact::Unconfirmed]].concat(),
                &[&Action::Wait],
            ),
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

/// How a case differs from a promised path on a writer that has caught up.
#[derive(Clone, Copy, Debug, PartialEq)]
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
    Unsigned,
    AwaitsRecord,
    UnknownCache,
    Rejoined(Rejoined),
    Pusher,
    Damaged,
    NotStored,
    Swept,
    LacksCopies,
    KeepsAll,
    OthersOff,
    Unwanted,
    HasLog,
    LacksLog,
}

/// Without a `status`, the stored path agrees with the directory.
#[track_caller]
fn check(standing: Option<&Standing>, rows: &[(&[Fact], &[&Action])]) {
    for (facts, expected) in rows {
        let actions = plan(&state(standing, facts));
        assert_eq!(actions.iter().collect::<Vec<_>>(), *expected, "{facts:?}");
    }
}

fn state(standing: Option<&Standing>, facts: &[Fact]) -> PathState {
    let is = |fact| facts.contains(&fact);
    let mut path = PathState {
        knows_cache: !is(Fact::UnknownCache),
        may_write: !is(Fact::Reader),
        knowledge: Knowledge::CaughtUp,
        trigger: Trigger::Change,
        is_announced: !is(Fact::Unannounced),
        has_own_record: is(Fact::Pusher),
        stored: Some(StoredPath {
            nar: own_nar(),
            is_whole: !is(Fact::Damaged),
            is_promised: !is(Fact::Fetched),
            is_unwanted: is(Fact::Unwanted),
            has_successors: !is(Fact::OthersOff),
            difference: standing.map(|standing| difference(standing, facts)),
        }),
        shortfalls: Vec::new(),
        has_attachments: is(Fact::HasLog),
        missing_attachments: Vec::new(),
    };
    for fact in facts {
        match fact {
            Fact::CatchingUp => path.knowledge = Knowledge::CatchingUp,
            Fact::Unconfirmed => path.knowledge = Knowledge::Unconfirmed,
            Fact::Full => path.trigger = Trigger::NoRoom,
            Fact::Swept => path.trigger = Trigger::Sweep,
            Fact::NotStored => path.stored = None,
            Fact::LacksLog => path.missing_attachments.push(build_log()),
            Fact::LacksCopies | Fact::KeepsAll => path.shortfalls.push(Shortfall {
                nar: own_nar(),
                lacks_copies: is(Fact::LacksCopies),
                is_missed_here: is(Fact::KeepsAll),
                is_unattended: false,
                is_in_reach: !is(Fact::OthersOff),
            }),
            _ => {}
        }
    }
    path
}

fn difference(standing: &Standing, facts: &[Fact]) -> Difference {
    let is = |fact| facts.contains(&fact);
    let is_signed = !is(Fact::Unsigned);
    match (standing.clone(), facts.first()) {
        (Standing::Alive(record), _) => Difference::Signatures(Box::new(record.info)),
        (Standing::Unverified, _) => Difference::Unverified,
        (Standing::Unrecorded, Some(&Fact::Rejoined(arrival))) => {
            Difference::Rejoined { arrival, is_signed }
        }
        _ if is(Fact::AwaitsRecord) => Difference::AwaitsRecord,
        (Standing::Removed, _) => Difference::Removed,
        (Standing::Expired, _) => Difference::Expired {
            is_needed: !is(Fact::Unused) || is(Fact::Pinned),
        },
        (Standing::Unrecorded, _) => Difference::Unrecorded {
            is_used: !is(Fact::Unused),
            is_pinned: is(Fact::Pinned),
            is_doubtful: is(Fact::Doubtful),
        },
        (Standing::Replaced(dot, record), _) => Difference::Replaced(Replacement {
            rival: Rival {
                is_kept: !is(Fact::RivalLost),
                is_in_reach: !is(Fact::RivalLost) && !is(Fact::RivalOff),
                has_copies: is(Fact::RivalCopied),
            },
            is_announced: !is(Fact::Unannounced),
            dot,
            record,
            is_signed,
        }),
    }
}

fn own_nar() -> NarTag {
    NarTag::of(&NarHash::of(b"stored"))
}

fn build_log() -> Attachment {
    let record = Cluster::new().path(1);
    Attachment {
        cache: record.cache,
        path: *record.info.path.hash(),
        key: "log/hello.drv".to_owned(),
        len: 0,
        digest: [0; 32],
    }
}
