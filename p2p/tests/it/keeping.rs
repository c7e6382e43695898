//! Tests the pure decisions on when a member takes a copy of a path, and when it deletes or hands over one.

use attic_p2p::copies::{
    CopyShortfall, EvaluatedKeepRequest, IndexMismatch, KeepReply, KeepStep, LocalCopyState,
    LogSyncState, PathAction, PathState, PlanTrigger, RejoinOrigin, ReplacedVersion,
    RivalAvailability, StoredPath, plan,
};
use attic_p2p::directory::PathStatus;
use attic_p2p::record::{Attachment, NarTag};
use attic_store::NarHash;

use crate::cluster::Cluster;

#[test]
fn a_path_with_a_live_record_stays() {
    let record = Cluster::new().path(1);
    let take = PathAction::TakeSignatures(Box::new(record.info.clone()));
    for (standing, actions) in [
        (None, &[][..]),
        (Some(&PathStatus::Unverified), &[]),
        (Some(&PathStatus::Alive(Box::new(record))), &[&take]),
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
    let delete = PathAction::Delete(PathStatus::Removed);
    check(
        Some(&PathStatus::Removed),
        &[
            (&[], &[&delete]),
            (&[Fact::Pinned], &[&delete]),
            (&[Fact::AwaitsRecord], &[]),
            (&[Fact::HasLog], &[&delete]),
            (&[Fact::Unconfirmed], &[&delete]),
            (&[Fact::CatchingUp], &[&PathAction::Wait]),
            (&[Fact::CatchingUp, Fact::Fetched], &[&delete]),
        ],
    );
}

#[test]
fn an_expired_path_goes_unless_a_writer_knows_of_a_use() {
    let delete = PathAction::Delete(PathStatus::Expired);
    check(
        Some(&PathStatus::Expired),
        &[
            (&[], &[&PathAction::Announce]),
            (&[Fact::Reader], &[&delete]),
            (&[Fact::Unused, Fact::Pinned], &[&PathAction::Announce]),
            (&[Fact::Unused], &[&delete]),
            (&[Fact::Unused, Fact::CatchingUp], &[&PathAction::Wait]),
        ],
    );
}

#[test]
fn a_missing_record_alone_deletes_no_promised_path() {
    let delete = PathAction::Delete(PathStatus::Unrecorded);
    check(
        Some(&PathStatus::Unrecorded),
        &[
            (&[], &[&PathAction::Announce]),
            (
                &[Fact::Reader],
                &[&PathAction::ReportUnrecorded, &PathAction::Wait],
            ),
            (&[Fact::CatchingUp], &[&PathAction::Wait]),
            (&[Fact::Unconfirmed], &[&PathAction::Wait]),
            (&[Fact::Unconfirmed, Fact::Unused], &[&PathAction::Wait]),
            (&[Fact::Unused], &[&delete]),
            (&[Fact::Unused, Fact::Pinned], &[&PathAction::Announce]),
            (&[Fact::Doubtful], &[&delete]),
            (&[Fact::Fetched, Fact::AwaitsRecord], &[]),
            (&[Fact::Fetched, Fact::UnknownCache], &[&PathAction::Wait]),
            (&[Fact::Fetched], &[&delete]),
            (&[Fact::Fetched, Fact::Pinned], &[&PathAction::Announce]),
        ],
    );
}

#[test]
fn a_losing_build_goes_only_if_the_winner_has_its_copies() {
    let cluster = Cluster::new();
    let dot = cluster.writer(1).next_dot();
    let replaced = PathStatus::Replaced(dot, Box::new(cluster.path(1)));
    let delete = PathAction::Delete(replaced.clone());
    let fetch = PathAction::FetchRival(NarTag::of(&cluster.path(1).info.nar_hash));
    check(
        Some(&replaced),
        &[
            (&[], &[&fetch]),
            (&[Fact::Full], &[&fetch]),
            (&[Fact::Fetched], &[&fetch]),
            (&[Fact::CatchingUp], &[&PathAction::Wait]),
            (&[Fact::RivalCopied], &[&fetch]),
            (&[Fact::RivalCopied, Fact::Full], &[&delete]),
            (&[Fact::RivalCopied, Fact::Fetched], &[&delete]),
            (&[Fact::RivalOff], &[&PathAction::Wait]),
            (
                &[Fact::RivalOff, Fact::RivalCopied, Fact::Full],
                &[&PathAction::Wait],
            ),
            (&[Fact::RivalLost], &[&PathAction::RemoveRival(dot)]),
            (
                &[Fact::RivalLost, Fact::Unannounced],
                &[&PathAction::Announce],
            ),
            (
                &[Fact::RivalLost, Fact::Unannounced, Fact::Unsigned],
                &[&PathAction::Wait],
            ),
            (&[Fact::RivalLost, Fact::Reader], &[&PathAction::Wait]),
            (&[Fact::RivalLost, Fact::Fetched], &[&PathAction::Wait]),
            (&[Fact::RivalLost, Fact::Unconfirmed], &[&PathAction::Wait]),
        ],
    );
}

#[test]
fn a_member_that_rejoins_loses_no_push() {
    let old = Fact::Rejoined(RejoinOrigin::StoredBefore);
    let new = Fact::Rejoined(RejoinOrigin::PushedWhileAway);
    let keep = [&PathAction::Promise, &PathAction::Wait];
    check(
        Some(&PathStatus::Unrecorded),
        &[
            (
                &[old, Fact::Fetched, Fact::Unused],
                &[&PathAction::Announce],
            ),
            (&[old, Fact::Reader], &keep),
            (&[new, Fact::Reader, Fact::Fetched], &keep),
            (&[new, Fact::Unsigned, Fact::Fetched], &keep),
            (&[old, Fact::Reader, Fact::Fetched], &[]),
        ],
    );
}

#[test]
fn the_pusher_asks_for_copies_at_once_and_other_holders_after_a_sweep() {
    let ask = PathAction::RequestCopies(own_nar());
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
            (&[Fact::Unwanted], &[&PathAction::HandOver(own_nar())]),
            (&[Fact::Unwanted, Fact::OthersOff], &[&PathAction::Wait]),
            (&[Fact::Unwanted, Fact::Fetched], &[]),
        ],
    );
}

#[test]
fn attachments_go_where_their_path_is_promised() {
    let announce = PathAction::AnnounceAttachments;
    let orphan = [Fact::HasLog, Fact::NotStored, Fact::Unannounced];
    check(
        None,
        &[
            (&[Fact::HasLog], &[&announce]),
            (&[Fact::HasLog, Fact::Reader], &[]),
            (
                &[Fact::LacksLog],
                &[&PathAction::FetchAttachments(vec![build_log()])],
            ),
            (&[Fact::LacksLog, Fact::Fetched], &[]),
            (
                &[Fact::HasLog, Fact::NotStored],
                &[&announce, &PathAction::HandOverAttachments],
            ),
            (&orphan, &[&PathAction::DeleteAttachments]),
            (
                &[&orphan[..], &[Fact::Unconfirmed]].concat(),
                &[&PathAction::Wait],
            ),
        ],
    );
}

#[test]
fn a_member_promises_only_what_it_has_checked_and_has_room_for() {
    let new = EvaluatedKeepRequest {
        should_keep: true,
        is_promised: false,
        is_handover: false,
        is_behind: false,
    };
    let undue = EvaluatedKeepRequest {
        should_keep: false,
        ..new
    };
    let repeated = EvaluatedKeepRequest {
        is_promised: true,
        ..new
    };
    let handover = EvaluatedKeepRequest {
        is_handover: true,
        ..repeated
    };
    let behind = EvaluatedKeepRequest {
        is_behind: true,
        ..handover
    };
    let declined = KeepStep::Reply(KeepReply::Declined);
    let working = KeepStep::Reply(KeepReply::Working);
    for (request, holding, step, takes_room) in [
        (undue, LocalCopyState::Checked, declined, false),
        (undue, LocalCopyState::Fetchable, declined, false),
        (new, LocalCopyState::Unavailable, declined, false),
        (new, LocalCopyState::Busy, working, false),
        (new, LocalCopyState::Fetchable, KeepStep::Fetch, true),
        (new, LocalCopyState::Stored, KeepStep::Check, true),
        (new, LocalCopyState::Checked, KeepStep::Promise, true),
        (repeated, LocalCopyState::Unavailable, declined, false),
        (repeated, LocalCopyState::Fetchable, KeepStep::Fetch, true),
        (repeated, LocalCopyState::Stored, KeepStep::Promise, false),
        (handover, LocalCopyState::Stored, KeepStep::Check, false),
        (handover, LocalCopyState::Checked, KeepStep::Promise, false),
        (behind, LocalCopyState::Fetchable, KeepStep::Fetch, true),
        (behind, LocalCopyState::Stored, working, false),
        (behind, LocalCopyState::Checked, working, false),
    ] {
        let when_full = if takes_room {
            KeepStep::Reply(KeepReply::NoCapacity)
        } else {
            step
        };
        let steps = [true, false].map(|has_room| request.next_step(holding, || has_room));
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
    Rejoined(RejoinOrigin),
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
fn check(standing: Option<&PathStatus>, rows: &[(&[Fact], &[&PathAction])]) {
    for (facts, expected) in rows {
        let actions = plan(&state(standing, facts));
        assert_eq!(actions.iter().collect::<Vec<_>>(), *expected, "{facts:?}");
    }
}

fn state(standing: Option<&PathStatus>, facts: &[Fact]) -> PathState {
    let is = |fact| facts.contains(&fact);
    let mut path = PathState {
        is_cache_known: !is(Fact::UnknownCache),
        may_write: !is(Fact::Reader),
        sync_state: LogSyncState::CaughtUp,
        trigger: PlanTrigger::Change,
        is_announced: !is(Fact::Unannounced),
        has_own_record: is(Fact::Pusher),
        stored: Some(StoredPath {
            nar: own_nar(),
            is_intact: !is(Fact::Damaged),
            is_promised: !is(Fact::Fetched),
            is_unwanted: is(Fact::Unwanted),
            has_successors: !is(Fact::OthersOff),
            mismatch: standing.map(|standing| difference(standing, facts)),
        }),
        shortfalls: Vec::new(),
        has_attachments: is(Fact::HasLog),
        missing_attachments: Vec::new(),
    };
    for fact in facts {
        match fact {
            Fact::CatchingUp => path.sync_state = LogSyncState::CatchingUp,
            Fact::Unconfirmed => path.sync_state = LogSyncState::Unconfirmed,
            Fact::Full => path.trigger = PlanTrigger::NoCapacity,
            Fact::Swept => path.trigger = PlanTrigger::Sweep,
            Fact::NotStored => path.stored = None,
            Fact::LacksLog => path.missing_attachments.push(build_log()),
            Fact::LacksCopies | Fact::KeepsAll => path.shortfalls.push(CopyShortfall {
                nar: own_nar(),
                is_under_replicated: is(Fact::LacksCopies),
                is_missed_here: is(Fact::KeepsAll),
                is_only_on_legacy: false,
                is_in_reach: !is(Fact::OthersOff),
            }),
            _ => {}
        }
    }
    path
}

fn difference(standing: &PathStatus, facts: &[Fact]) -> IndexMismatch {
    let is = |fact| facts.contains(&fact);
    let is_signed = !is(Fact::Unsigned);
    match (standing.clone(), facts.first()) {
        (PathStatus::Alive(record), _) => IndexMismatch::Signatures(Box::new(record.info)),
        (PathStatus::Unverified, _) => IndexMismatch::Unverified,
        (PathStatus::Unrecorded, Some(&Fact::Rejoined(origin))) => {
            IndexMismatch::Rejoined { origin, is_signed }
        }
        _ if is(Fact::AwaitsRecord) => IndexMismatch::AwaitsRecord,
        (PathStatus::Removed, _) => IndexMismatch::Removed,
        (PathStatus::Expired, _) => IndexMismatch::Expired {
            is_needed: !is(Fact::Unused) || is(Fact::Pinned),
        },
        (PathStatus::Unrecorded, _) => IndexMismatch::Unrecorded {
            is_used: !is(Fact::Unused),
            is_pinned: is(Fact::Pinned),
            is_doubtful: is(Fact::Doubtful),
        },
        (PathStatus::Replaced(dot, record), _) => IndexMismatch::Replaced(ReplacedVersion {
            rival: RivalAvailability {
                is_kept: !is(Fact::RivalLost),
                is_in_reach: !is(Fact::RivalLost) && !is(Fact::RivalOff),
                has_enough_copies: is(Fact::RivalCopied),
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
