//! Decides what a member does when it gets a request to keep a *version*, which is a path with one particular NAR.
//! To accept, the member *promises* the version: it records in its log that it keeps a copy.

use crate::copies::cache_members::{CacheMembers, Copies};
use crate::copies::search::Answer;
use crate::directory::Directory;
use crate::ids::NodeId;
use crate::log::Log;
use crate::record::{BuildTag, CopyPolicy, Frontier};

/// A request to keep one version, evaluated against the directory. `jobs/copies/responder.rs` in the node executes it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Whether this node should keep the version, if it has the capacity.
    pub is_due: bool,
    /// Whether this node has already promised the version.
    pub is_promised: bool,
    /// Whether the requester is about to give up its copy.
    pub is_handover: bool,
    /// Whether this node is missing records of the path that it needs in order to take over.
    pub is_behind: bool,
}

/// What a member has of the version that it is requested to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// The member is busy fetching or checking.
    Busy,
    /// The member stores the version, and has just verified its hash.
    Checked,
    /// The member stores the version.
    Stored,
    /// The member has the version's record, and stores no version that wins over it.
    Record,
    /// The member cannot fetch the version.
    Nothing,
}

/// A member's next step for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Send this reply.
    Answer(Answer),
    /// Put the logs and the promise on disk, and confirm.
    Promise,
    /// Verify the hash of the stored version, and then promise it.
    Check,
    /// Fetch the version, and then promise it.
    Fetch,
}

impl Request {
    /// Decides the next step. `reserve_space` reserves the space for a new promise, or returns false if there is none.
    pub fn step(&self, holding: Holding, take_room: impl FnOnce() -> bool) -> Step {
        let step = match holding {
            _ if !self.is_due => return Step::Answer(Answer::Declined),
            Holding::Nothing => return Step::Answer(Answer::Declined),
            Holding::Busy => return Step::Answer(Answer::Working),
            Holding::Record => Step::Fetch,
            Holding::Stored | Holding::Checked if self.is_behind => {
                return Step::Answer(Answer::Working);
            }
            Holding::Stored if self.is_handover || !self.is_promised => Step::Check,
            Holding::Stored | Holding::Checked => Step::Promise,
        };
        let needs_room = step == Step::Fetch || !self.is_promised;
        if needs_room && !take_room() {
            return Step::Answer(Answer::NoRoom);
        }
        step
    }
}

impl CacheMembers {
    /// Evaluates the request of `requester`. For a handover, `handover` lists the log positions that this node must
    /// have
    /// reached. `stored` is this node's version of the path.
    pub fn request(
        &self,
        directory: &Directory,
        log: &impl Log,
        copies: &Copies,
        asker: NodeId,
        handover: Option<&[Frontier]>,
        stored: Option<BuildTag>,
    ) -> Request {
        let is_promised = copies.promised_by.contains(&self.me);
        let has_own_record = directory
            .dots(self.cache, copies.hash)
            .iter()
            .any(|dot| dot.node == self.me);
        let is_own = is_promised
            || (has_own_record && !self.is_unwanted(directory, log, copies.hash))
            || stored.is_some_and(|build| directory.has_promised(self.me, self.cache, build));
        let is_willing = is_own || self.policy(self.me) != CopyPolicy::Own;
        Request {
            is_due: is_willing && self.counts(self.me) && self.may_ask(directory, copies, asker),
            is_promised,
            is_handover: handover.is_some(),
            is_behind: handover.is_some_and(|frontiers| {
                !directory.can_take_over((self.cache, copies.hash), copies.nar, frontiers)
            }),
        }
    }

    /// Whether `requester` may request this copy. A writer always may. A reader may only if other members have too few
    /// copies of the version, or this node keeps all paths.
    fn may_ask(&self, directory: &Directory, copies: &Copies, asker: NodeId) -> bool {
        let (Some(scopes), Some(config)) = (directory.scopes(asker), directory.cache(self.cache))
        else {
            return false;
        };
        let name = &config.genesis.name;
        if asker == self.me || scopes.may_write(name) {
            return true;
        }
        let others = copies
            .promised_by
            .iter()
            .filter(|node| **node != asker && **node != self.me);
        scopes.may_read(name)
            && (self.policy(self.me) == CopyPolicy::All || others.count() < self.wanted())
    }
}
