//! Tests the pure decisions on when a member takes a copy of a path, and when it deletes or hands over one.

use attic_p2p::copies::{
    EvaluatedKeepRequest, KeepReply, KeepStep, LocalCopyState, LogSyncState, PathAction,
    PathMismatch, PathPlanInputs, PlanTrigger, RejoinedPathOrigin, ReplacedVersion,
    RivalAvailability, ShortfallReasons, StoredPath, plan,
};
use attic_p2p::directory::PathStatus;
use attic_p2p::record::{Attachment, NarTag};
use attic_store::NarHash;

use crate::cluster::ClusterFixture;

#[test]
fn a_path_with_a_live_record_stays() {
    let record = ClusterFixture::new().path(1);
    let take = PathAction::TakeSignatures(Box::new(record.info.clone()));
    for (status, actions) in [
        (None, &[][..]),
        (Some(&PathStatus::Unverified), &[]),
        (Some(&PathStatus::Alive(Box::new(record))), &[&take]),
    ] {
        check(
            status,
            &[
                (&[], actions),
                (
                    &[
                        PathCondition::Fetched,
                        PathCondition::Unused,
                        PathCondition::Full,
                    ],
                    actions,
                ),
                (&[PathCondition::CatchingUp], actions),
            ],
        );
    }
}

#[test]
fn a_removed_path_that_is_needed_returns_through_a_writer() {
    use PathCondition::{Damaged, Fetched, NeededAfterAll, Reader};
    check(
        Some(&PathStatus::Removed),
        &[
            (&[NeededAfterAll], &[&PathAction::Return]),
            (&[NeededAfterAll, Fetched], &[&PathAction::Return]),
            (&[NeededAfterAll, Reader], &[&PathAction::Wait]),
            (
                &[NeededAfterAll, Damaged],
                &[&PathAction::Delete(PathStatus::Removed)],
            ),
        ],
    );
}

#[test]
fn a_removed_path_goes_once_the_member_has_caught_up() {
    let delete = PathAction::Delete(PathStatus::Removed);
    check(
        Some(&PathStatus::Removed),
        &[
            (&[], &[&delete]),
            (&[PathCondition::Pinned], &[&delete]),
            (&[PathCondition::AwaitsRecord], &[]),
            (&[PathCondition::HasLog], &[&delete]),
            (&[PathCondition::Unconfirmed], &[&delete]),
            (&[PathCondition::CatchingUp], &[&PathAction::Wait]),
            (
                &[PathCondition::CatchingUp, PathCondition::Fetched],
                &[&delete],
            ),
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
            (&[PathCondition::Reader], &[&delete]),
            (
                &[PathCondition::Unused, PathCondition::Pinned],
                &[&PathAction::Announce],
            ),
            (&[PathCondition::Unused], &[&delete]),
            (
                &[PathCondition::Unused, PathCondition::CatchingUp],
                &[&PathAction::Wait],
            ),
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
                &[PathCondition::Reader],
                &[&PathAction::ReportUnrecorded, &PathAction::Wait],
            ),
            (&[PathCondition::CatchingUp], &[&PathAction::Wait]),
            (&[PathCondition::Unconfirmed], &[&PathAction::Wait]),
            (
                &[PathCondition::Unconfirmed, PathCondition::Unused],
                &[&PathAction::Wait],
            ),
            (&[PathCondition::Unused], &[&delete]),
            (
                &[PathCondition::Unused, PathCondition::Pinned],
                &[&PathAction::Announce],
            ),
            (&[PathCondition::Doubtful], &[&delete]),
            (&[PathCondition::Fetched, PathCondition::AwaitsRecord], &[]),
            (
                &[PathCondition::Fetched, PathCondition::UnknownCache],
                &[&PathAction::Wait],
            ),
            (&[PathCondition::Fetched], &[&delete]),
            (
                &[PathCondition::Fetched, PathCondition::Pinned],
                &[&PathAction::Announce],
            ),
        ],
    );
}

#[test]
fn a_losing_version_is_deleted_only_if_the_winner_has_its_copies() {
    let cluster = ClusterFixture::new();
    let dot = cluster.writer(1).next_dot();
    let replaced = PathStatus::Replaced(dot, Box::new(cluster.path(1)));
    let delete = PathAction::Delete(replaced.clone());
    let fetch = PathAction::FetchRival(NarTag::of(&cluster.path(1).info.nar_hash));
    check(
        Some(&replaced),
        &[
            (&[], &[&fetch]),
            (&[PathCondition::Full], &[&fetch]),
            (&[PathCondition::Fetched], &[&fetch]),
            (&[PathCondition::CatchingUp], &[&PathAction::Wait]),
            (&[PathCondition::RivalCopied], &[&fetch]),
            (
                &[PathCondition::RivalCopied, PathCondition::Full],
                &[&delete],
            ),
            (
                &[PathCondition::RivalCopied, PathCondition::Fetched],
                &[&delete],
            ),
            (&[PathCondition::RivalOff], &[&PathAction::Wait]),
            (
                &[
                    PathCondition::RivalOff,
                    PathCondition::RivalCopied,
                    PathCondition::Full,
                ],
                &[&PathAction::Wait],
            ),
            (
                &[PathCondition::RivalLost],
                &[&PathAction::RemoveRival(dot)],
            ),
            (
                &[PathCondition::RivalLost, PathCondition::Unannounced],
                &[&PathAction::Announce],
            ),
            (
                &[
                    PathCondition::RivalLost,
                    PathCondition::Unannounced,
                    PathCondition::Unsigned,
                ],
                &[&PathAction::Wait],
            ),
            (
                &[PathCondition::RivalLost, PathCondition::Reader],
                &[&PathAction::Wait],
            ),
            (
                &[PathCondition::RivalLost, PathCondition::Fetched],
                &[&PathAction::Wait],
            ),
            (
                &[PathCondition::RivalLost, PathCondition::Unconfirmed],
                &[&PathAction::Wait],
            ),
        ],
    );
}

#[test]
fn a_member_that_rejoins_loses_no_push() {
    let old = PathCondition::Rejoined(RejoinedPathOrigin::StoredBefore);
    let new = PathCondition::Rejoined(RejoinedPathOrigin::PushedWhileAway);
    let keep = [&PathAction::Promise, &PathAction::Wait];
    check(
        Some(&PathStatus::Unrecorded),
        &[
            (
                &[old, PathCondition::Fetched, PathCondition::Unused],
                &[&PathAction::Announce],
            ),
            (&[old, PathCondition::Reader], &keep),
            (&[new, PathCondition::Reader, PathCondition::Fetched], &keep),
            (
                &[new, PathCondition::Unsigned, PathCondition::Fetched],
                &keep,
            ),
            (&[old, PathCondition::Reader, PathCondition::Fetched], &[]),
        ],
    );
}

#[test]
fn the_pusher_requests_copies_at_once_and_other_holders_after_a_sweep() {
    let request = PathAction::RequestCopies(own_nar());
    check(
        None,
        &[
            (&[PathCondition::Pusher], &[]),
            (
                &[PathCondition::LacksCopies, PathCondition::Pusher],
                &[&request],
            ),
            (&[PathCondition::LacksCopies], &[]),
            (
                &[
                    PathCondition::LacksCopies,
                    PathCondition::Swept,
                    PathCondition::Fetched,
                ],
                &[&request],
            ),
            (
                &[
                    PathCondition::LacksCopies,
                    PathCondition::Swept,
                    PathCondition::Damaged,
                ],
                &[],
            ),
            (
                &[
                    PathCondition::LacksCopies,
                    PathCondition::Swept,
                    PathCondition::NotStored,
                ],
                &[],
            ),
            (
                &[PathCondition::KeepsAll, PathCondition::NotStored],
                &[&request],
            ),
            (
                &[
                    PathCondition::KeepsAll,
                    PathCondition::NotStored,
                    PathCondition::OthersOff,
                ],
                &[],
            ),
        ],
    );
}

#[test]
fn a_promise_against_the_policy_is_handed_over() {
    check(
        None,
        &[
            (
                &[PathCondition::Unwanted],
                &[&PathAction::HandOver(own_nar())],
            ),
            (
                &[PathCondition::Unwanted, PathCondition::OthersOff],
                &[&PathAction::Wait],
            ),
            (&[PathCondition::Unwanted, PathCondition::Fetched], &[]),
        ],
    );
}

#[test]
fn attachments_go_where_their_path_is_promised() {
    let announce = PathAction::AnnounceAttachments;
    let orphan = [
        PathCondition::HasLog,
        PathCondition::NotStored,
        PathCondition::Unannounced,
    ];
    check(
        None,
        &[
            (&[PathCondition::HasLog], &[&announce]),
            (&[PathCondition::HasLog, PathCondition::Reader], &[]),
            (
                &[PathCondition::LacksLog],
                &[&PathAction::FetchAttachments(vec![build_log()])],
            ),
            (&[PathCondition::LacksLog, PathCondition::Fetched], &[]),
            (
                &[PathCondition::HasLog, PathCondition::NotStored],
                &[&announce, &PathAction::HandOverAttachments],
            ),
            (&orphan, &[&PathAction::DeleteAttachments]),
            (
                &[&orphan[..], &[PathCondition::Unconfirmed]].concat(),
                &[&PathAction::Wait],
            ),
        ],
    );
}

#[test]
fn a_member_promises_only_what_it_has_checked_and_has_capacity_for() {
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
    for (request, copy_state, step, takes_capacity) in [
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
        let when_full = if takes_capacity {
            KeepStep::Reply(KeepReply::NoCapacity)
        } else {
            step
        };
        let steps =
            [true, false].map(|has_capacity| request.next_step(copy_state, || has_capacity));
        assert_eq!(steps, [step, when_full], "{request:?}, {copy_state:?}");
    }
}

/// How a case differs from a promised path on a writer that has caught up.
#[derive(Clone, Copy, Debug, PartialEq)]
enum PathCondition {
    Fetched,
    Reader,
    CatchingUp,
    Unconfirmed,
    Unused,
    Pinned,
    NeededAfterAll,
    Doubtful,
    Full,
    Unannounced,
    RivalCopied,
    RivalOff,
    RivalLost,
    Unsigned,
    AwaitsRecord,
    UnknownCache,
    Rejoined(RejoinedPathOrigin),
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
fn check(status: Option<&PathStatus>, rows: &[(&[PathCondition], &[&PathAction])]) {
    for (conditions, expected) in rows {
        let actions = plan(&state(status, conditions));
        assert_eq!(
            actions.iter().collect::<Vec<_>>(),
            *expected,
            "{conditions:?}"
        );
    }
}

fn state(status: Option<&PathStatus>, conditions: &[PathCondition]) -> PathPlanInputs {
    let is = |condition| conditions.contains(&condition);
    let mut path = PathPlanInputs {
        is_cache_known: !is(PathCondition::UnknownCache),
        may_write: !is(PathCondition::Reader),
        sync_state: LogSyncState::CaughtUp,
        trigger: PlanTrigger::Change,
        is_announced: !is(PathCondition::Unannounced),
        has_own_record: is(PathCondition::Pusher),
        stored: Some(StoredPath {
            nar: own_nar(),
            is_intact: !is(PathCondition::Damaged),
            is_promised: !is(PathCondition::Fetched),
            is_unwanted: is(PathCondition::Unwanted),
            has_successors: !is(PathCondition::OthersOff),
            mismatch: status.map(|status| difference(status, conditions)),
        }),
        shortfalls: Vec::new(),
        has_attachments: is(PathCondition::HasLog),
        missing_attachments: Vec::new(),
    };
    for condition in conditions {
        match condition {
            PathCondition::CatchingUp => path.sync_state = LogSyncState::CatchingUp,
            PathCondition::Unconfirmed => path.sync_state = LogSyncState::Unconfirmed,
            PathCondition::Full => path.trigger = PlanTrigger::NoCapacity,
            PathCondition::Swept => path.trigger = PlanTrigger::Sweep,
            PathCondition::NotStored => path.stored = None,
            PathCondition::LacksLog => path.missing_attachments.push(build_log()),
            PathCondition::LacksCopies | PathCondition::KeepsAll => {
                path.shortfalls.push(ShortfallReasons {
                    nar: own_nar(),
                    is_under_replicated: is(PathCondition::LacksCopies),
                    is_missed_here: is(PathCondition::KeepsAll),
                    is_in_reach: !is(PathCondition::OthersOff),
                })
            }
            _ => {}
        }
    }
    path
}

fn difference(status: &PathStatus, conditions: &[PathCondition]) -> PathMismatch {
    let is = |condition| conditions.contains(&condition);
    let is_signed = !is(PathCondition::Unsigned);
    match (status.clone(), conditions.first()) {
        (PathStatus::Alive(record), _) => PathMismatch::Signatures(Box::new(record.info)),
        (PathStatus::Unverified, _) => PathMismatch::Unverified,
        (PathStatus::Unrecorded, Some(&PathCondition::Rejoined(origin))) => {
            PathMismatch::Rejoined { origin, is_signed }
        }
        _ if is(PathCondition::AwaitsRecord) => PathMismatch::AwaitsRecord,
        (PathStatus::Removed, _) => PathMismatch::Removed {
            is_needed: is(PathCondition::NeededAfterAll),
        },
        (PathStatus::Expired, _) => PathMismatch::Expired {
            is_needed: !is(PathCondition::Unused) || is(PathCondition::Pinned),
        },
        (PathStatus::Unrecorded, _) => PathMismatch::Unrecorded {
            is_used: !is(PathCondition::Unused),
            is_pinned: is(PathCondition::Pinned),
            is_doubtful: is(PathCondition::Doubtful),
        },
        (PathStatus::Replaced(dot, record), _) => PathMismatch::Replaced(ReplacedVersion {
            rival: RivalAvailability {
                is_kept: !is(PathCondition::RivalLost),
                is_in_reach: !is(PathCondition::RivalLost) && !is(PathCondition::RivalOff),
                has_enough_copies: is(PathCondition::RivalCopied),
            },
            is_announced: !is(PathCondition::Unannounced),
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
    let record = ClusterFixture::new().path(1);
    Attachment {
        cache: record.cache,
        path: *record.info.path.hash(),
        key: "log/hello.drv".to_owned(),
        len: 0,
        digest: [0; 32],
    }
}
