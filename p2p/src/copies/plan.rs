//! Decides what happens to one path on one node. This pure function is run by both the node and the simulator.
//!
//! [`plan`] turns a [`PathPlanInputs`] into [`PathAction`]s. It runs whenever the path changes in the store or in the
//! directory, and when a sweep finds that the two differ. Planning again is always harmless. A record counts only if
//! its version is signed with the cache's key.
//!
//! Four things happen outside the plan, because they depend on a client, another member or the entire store:
//!
//! - A push is promised and announced at once. The node of a CI job promises nothing.
//! - A member that gets a request for a copy fetches and promises it, if its policy and capacity allow that
//!   ([`next_step`](crate::copies::EvaluatedKeepRequest::next_step)).
//! - A node that is short of [capacity](crate::copies::StorageCapacity) hands its least recently used promises
//!   over, and evicts the paths that no promise protects. A node that leaves hands all of them over.
//! - The sweep withdraws the promises for versions that are gone or damaged. Those then need a new copy.

use attic_store::PathInfo;

use crate::copies::shortfall::ShortfallReasons;
use crate::copies::state::{
    LogSyncState, PathMismatch, PathPlanInputs, PlanTrigger, RejoinedPathOrigin, ReplacedVersion,
    StoredPath,
};
use crate::directory::PathStatus;
use crate::ids::RecordId;
use crate::record::{Attachment, NarTag};

/// One thing that a node has to do about a path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathAction {
    /// Store the signatures of the path's record.
    TakeSignatures(Box<PathInfo>),
    /// Promise the stored version and write its record again, with the time of its push.
    Announce,
    /// Fetch the connected members' logs, and plan again. If the path is still needed then, announce its
    /// [return](crate::directory::returns::find_needed). Logs arrive in any order, so a referrer or a pin may
    /// only seem alive.
    Return,
    Promise,
    /// Show in `status` that the cluster is missing the record, and that this node may not write it.
    ReportUnrecorded,
    /// Fetch and promise this winning version, which replaces the stored one when it is complete. The path waits
    /// if there is no capacity, or if this node has `copies = "own"` and the cluster does not rely on its copy.
    FetchRival(NarTag),
    /// Remove this record of a version that no member has, so that the stored version wins.
    RemoveRival(RecordId),
    /// Delete the path with its attachments and withdraw the promise, if the path still has this status.
    Delete(PathStatus),
    /// Request copies from the connected members, including this node, until this version has enough.
    RequestCopies(NarTag),
    /// Request that other members keep this version. Once they have enough copies, and one that may write the cache has
    /// confirmed its promise, withdraw this node's promise and evict the path, unless it is pinned.
    HandOver(NarTag),
    /// Write records for the stored attachments that have none.
    AnnounceAttachments,
    /// Fetch these attachments from a member that has them.
    FetchAttachments(Vec<Attachment>),
    /// Delete the attachments once a member that has promised the path confirms that it has them.
    HandOverAttachments,
    DeleteAttachments,
    /// Plan the path again, within 30 seconds.
    Wait,
}

/// Returns the actions for a path. An empty list means that nothing has to change.
pub fn plan(path: &PathPlanInputs) -> Vec<PathAction> {
    // Without the cache's configuration its writers are unknown, so every path would look removed.
    if !path.is_cache_known {
        let has_data = path.stored.is_some() || path.has_attachments;
        return if has_data {
            vec![PathAction::Wait]
        } else {
            vec![]
        };
    }
    let mut actions = Vec::new();
    if let Some(stored) = &path.stored
        && let Some(mismatch) = &stored.mismatch
    {
        actions = resolve_mismatch(path, stored, mismatch);
    }
    if !matches!(actions[..], [PathAction::Delete(_)]) {
        actions.extend(plan_copies(path));
        actions.extend(plan_attachments(path));
    }
    actions
}

/// Plans a stored path that differs from the directory. The first matching arm decides.
fn resolve_mismatch(
    path: &PathPlanInputs,
    stored: &StoredPath,
    mismatch: &PathMismatch,
) -> Vec<PathAction> {
    // This node owes the cluster a copy that it has promised or announced, but not one that Nix has merely fetched.
    let is_owed = stored.is_intact && (stored.is_promised || path.has_own_record);
    match *mismatch {
        PathMismatch::Signatures(ref info) => vec![PathAction::TakeSignatures(info.clone())],
        // Its record cannot be verified yet, but the key or the certificate for that may still arrive.
        PathMismatch::Unverified => vec![],
        // The path was stored ahead of its record, and is planned again when that arrives.
        PathMismatch::AwaitsRecord => vec![],
        // This node has left the cluster and joined again, and no log has the path.
        PathMismatch::Rejoined { is_signed, .. } if path.may_write && is_signed => {
            vec![PathAction::Announce]
        }
        // It cannot announce the path now. It promises a copy that may be the only one, so that it is not evicted.
        PathMismatch::Rejoined { origin, .. } => {
            if stored.is_promised || origin == RejoinedPathOrigin::PushedWhileAway {
                vec![PathAction::Promise, PathAction::Wait]
            } else {
                vec![]
            }
        }
        // Records are still arriving. They may include a later push, which would overrule the deletions below.
        _ if is_owed && path.sync_state == LogSyncState::CatchingUp => vec![PathAction::Wait],
        // Its remover had not seen the path or pin that needs it. A member that may not write keeps its copy.
        PathMismatch::Removed { is_needed } if is_needed && stored.is_intact => {
            vec![if path.may_write {
                PathAction::Return
            } else {
                PathAction::Wait
            }]
        }
        PathMismatch::Removed { .. } => vec![PathAction::Delete(PathStatus::Removed)],
        // The member that let it expire had not seen this use or pin.
        PathMismatch::Expired { is_needed } if path.may_write && is_needed => {
            vec![PathAction::Announce]
        }
        PathMismatch::Expired { .. } => vec![PathAction::Delete(PathStatus::Expired)],
        // `is_doubtful` means that the cluster may have removed the path, and dropped all traces of that, while this
        // node was away. A use is then not enough to bring the path back.
        PathMismatch::Unrecorded {
            is_used,
            is_pinned,
            is_doubtful,
        } => plan_unrecorded(path, is_pinned || (is_owed && is_used && !is_doubtful)),
        PathMismatch::Replaced(ref replacement) => {
            vec![plan_replaced(path, replacement, is_owed)]
        }
    }
}

/// Plans a path that no log mentions. Either its record was lost, or it has expired and the compaction of a log has
/// dropped all traces of it. Once this node is sure to have all logs, it announces a needed path and deletes any other.
fn plan_unrecorded(path: &PathPlanInputs, is_needed: bool) -> Vec<PathAction> {
    if path.sync_state != LogSyncState::CaughtUp {
        vec![PathAction::Wait]
    } else if !is_needed {
        vec![PathAction::Delete(PathStatus::Unrecorded)]
    } else if path.may_write {
        vec![PathAction::Announce]
    } else {
        vec![PathAction::ReportUnrecorded, PathAction::Wait]
    }
}

/// Plans a path for which the directory prefers a rival to the stored version.
fn plan_replaced(
    path: &PathPlanInputs,
    replacement: &ReplacedVersion,
    is_owed: bool,
) -> PathAction {
    let ReplacedVersion {
        dot, record, rival, ..
    } = replacement;
    let may_overrule = is_owed && path.may_write && path.sync_state == LogSyncState::CaughtUp;
    // If neither the bucket nor any member, even an offline one, has the rival, this node makes its own version win: it
    // removes the rival's record, or announces its own. Otherwise it waits until it could fetch the rival.
    if !rival.is_kept && may_overrule {
        if replacement.is_announced {
            PathAction::RemoveRival(*dot)
        } else if replacement.is_signed {
            PathAction::Announce
        } else {
            PathAction::Wait
        }
    } else if !rival.is_in_reach {
        PathAction::Wait
    } else if rival.has_enough_copies && (!is_owed || path.trigger == PlanTrigger::NoCapacity) {
        // Others have enough copies, and this node either owes none or has found no room for one.
        PathAction::Delete(PathStatus::Replaced(*dot, record.clone()))
    } else {
        PathAction::FetchRival(NarTag::of(&record.info.nar_hash))
    }
}

/// Plans more copies of each version that has too few, and the handover of an unwanted stored one.
fn plan_copies(path: &PathPlanInputs) -> Vec<PathAction> {
    let intact = path.stored.as_ref().filter(|stored| stored.is_intact);
    let mut actions = Vec::new();
    for shortfall in &path.shortfalls {
        let is_stored = intact.is_some_and(|stored| stored.nar == shortfall.nar);
        // Members leave the first copies to the pusher, which knows the members near it. They step in at a sweep, or if
        // they keep all paths and have not promised this one (`is_missed_here`).
        let is_responsible =
            path.has_own_record || shortfall.is_missed_here || path.trigger == PlanTrigger::Sweep;
        if is_responsible && should_request_copies(shortfall, is_stored) {
            actions.push(PathAction::RequestCopies(shortfall.nar));
        }
    }
    // A node that signs a path for a pusher without the cache's key promises it too. With `copies = "own"` that copy is
    // unwanted, and is handed over once successors are available.
    if let Some(stored) = intact
        && stored.is_promised
        && stored.is_unwanted
    {
        actions.push(if stored.has_successors {
            PathAction::HandOver(stored.nar)
        } else {
            PathAction::Wait
        });
    }
    actions
}

/// Returns whether this node is responsible for requesting copies of a version that has too few.
///
/// Every member that stores the version is. Another member is if it can fetch the version, and has `copies = "all"`.
pub fn should_request_copies(shortfall: &ShortfallReasons, is_stored: bool) -> bool {
    is_stored || (shortfall.is_in_reach && shortfall.is_missed_here)
}

/// Build logs and realisations are stored on the members that promise their path. A link to debug information
/// consists only of its record, so every member has it for as long as its path lives.
fn plan_attachments(path: &PathPlanInputs) -> Vec<PathAction> {
    let mut actions = Vec::new();
    if path.has_attachments && path.is_announced && path.may_write {
        actions.push(PathAction::AnnounceAttachments);
    }
    if let Some(stored) = &path.stored {
        let missing = &path.missing_attachments;
        if stored.is_intact && stored.is_promised && !missing.is_empty() {
            actions.push(PathAction::FetchAttachments(missing.clone()));
        }
    } else if path.has_attachments {
        actions.push(if path.is_announced {
            PathAction::HandOverAttachments
        } else if path.sync_state == LogSyncState::CaughtUp {
            PathAction::DeleteAttachments
        } else {
            PathAction::Wait
        });
    }
    actions
}
