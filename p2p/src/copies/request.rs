//! Decides what a member does when it gets a request to keep a version.

use crate::copies::cache_members::{CacheMembers, PromisedCopies};
use crate::copies::search::KeepReply;
use crate::directory::Directory;
use crate::ids::NodeId;
use crate::log::LogStore;
use crate::record::{CopyPolicy, LogPosition, VersionTag};

/// A request to keep one version, evaluated against the directory. `jobs/copies/responder.rs` in the node executes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvaluatedKeepRequest {
    pub should_keep: bool,
    pub is_promised: bool,
    /// Whether the requester is about to give up its copy.
    pub is_handover: bool,
    /// In a handover, whether this node has yet to see the path's records. It might delete the path without them.
    pub is_behind: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LocalCopyState {
    /// The member is busy fetching or checking.
    Busy,
    /// The member stores the version, and has just verified its hash.
    Checked,
    Stored,
    /// The member knows the version from the logs, and stores no other NAR of the path that takes precedence over it.
    Fetchable,
    /// The member cannot fetch the version.
    Unavailable,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeepStep {
    Reply(KeepReply),
    /// Put the logs and the promise on disk, and confirm.
    Promise,
    /// Verify the hash of the stored version, and then promise it.
    Check,
    Fetch,
}

impl EvaluatedKeepRequest {
    /// Decides the next step. `reserve_space` reserves the space for a new promise, or returns false if there is none.
    pub fn next_step(
        &self,
        copy_state: LocalCopyState,
        reserve_space: impl FnOnce() -> bool,
    ) -> KeepStep {
        let step = match copy_state {
            _ if !self.should_keep => return KeepStep::Reply(KeepReply::Declined),
            LocalCopyState::Unavailable => return KeepStep::Reply(KeepReply::Declined),
            LocalCopyState::Busy => return KeepStep::Reply(KeepReply::Working),
            LocalCopyState::Fetchable => KeepStep::Fetch,
            LocalCopyState::Stored | LocalCopyState::Checked if self.is_behind => {
                return KeepStep::Reply(KeepReply::Working);
            }
            // The stored bytes are verified before a new promise, and before the requester gives up its copy for them.
            LocalCopyState::Stored if self.is_handover || !self.is_promised => KeepStep::Check,
            LocalCopyState::Stored | LocalCopyState::Checked => KeepStep::Promise,
        };
        let needs_space = step == KeepStep::Fetch || !self.is_promised;
        if needs_space && !reserve_space() {
            return KeepStep::Reply(KeepReply::NoCapacity);
        }
        step
    }
}

impl CacheMembers {
    /// Evaluates the request of `requester`. For a handover, `handover` lists the log positions that this node must
    /// have reached. `stored` is this node's version of the path. A node whose promises do not count declines.
    pub fn evaluate_request(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        copies: &PromisedCopies,
        requester: NodeId,
        handover: Option<&[LogPosition]>,
        stored: Option<VersionTag>,
    ) -> EvaluatedKeepRequest {
        let is_promised = copies.promised_by.contains(&self.me);
        let live_records = directory.live_dots(self.cache, copies.hash);
        let has_own_record = live_records.iter().any(|id| id.node == self.me);
        // With `mesh.copies = "own"`, a node keeps only the paths that it has pushed, or has promised in this or the
        // stored version. Its own record shows a push, unless it merely signed for another member (`is_unwanted`).
        let is_own = is_promised
            || (has_own_record && !self.is_unwanted(directory, log, copies.hash))
            || stored.is_some_and(|version| directory.has_promised(self.me, self.cache, version));
        let is_willing = is_own || self.policy(self.me) != CopyPolicy::Own;
        EvaluatedKeepRequest {
            should_keep: is_willing
                && self.is_counted(self.me)
                && self.may_request(directory, copies, requester),
            is_promised,
            is_handover: handover.is_some(),
            is_behind: handover.is_some_and(|positions| {
                !directory.may_take_over((self.cache, copies.hash), copies.nar, positions)
            }),
        }
    }

    /// Returns whether `requester` may request this copy. A writer of the cache always may. So that a reader cannot
    /// fill this node's disk, it may only if other members have too few copies, or this node keeps all paths.
    fn may_request(
        &self,
        directory: &Directory,
        copies: &PromisedCopies,
        requester: NodeId,
    ) -> bool {
        let (Some(scopes), Some(config)) =
            (directory.scopes(requester), directory.cache(self.cache))
        else {
            return false;
        };
        let name = &config.genesis.name;
        if requester == self.me || scopes.may_write(name) {
            return true;
        }
        let promisers = copies.promised_by.iter();
        let others = promisers.filter(|node| **node != requester && **node != self.me);
        scopes.may_read(name, config.public)
            && (self.policy(self.me) == CopyPolicy::All || others.count() < self.target_copies())
    }
}
