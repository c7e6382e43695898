//! What a member does when it is asked to keep a build.

use crate::copies::cache_members::{CacheMembers, Copies};
use crate::copies::search::Answer;
use crate::directory::Directory;
use crate::ids::NodeId;
use crate::log::Log;
use crate::record::{BuildTag, CopyPolicy, Frontier};

/// A request to keep one build, weighed against the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Request {
    /// Whether this node should keep the build, room permitting.
    pub is_due: bool,
    /// Whether it has promised the build already.
    pub is_promised: bool,
    /// Whether the asker is about to give up its copy.
    pub is_handover: bool,
    /// Whether this node lacks records of the path that a successor must have.
    pub is_behind: bool,
}

/// What a member has of the build that it is asked to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holding {
    /// It is busy fetching or checking.
    Busy,
    /// It stores the build, and has just compared it with its hash.
    Checked,
    /// It stores the build.
    Stored,
    /// It has the build's record, and stores no build that wins over it.
    Record,
    /// It cannot fetch the build.
    Nothing,
}

/// A member's next step for a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// Give this answer.
    Answer(Answer),
    /// Put the logs and the promise on disk, and confirm.
    Promise,
    /// Compare the stored build with its hash, and then promise it.
    Check,
    /// Fetch the build, and then promise it.
    Fetch,
}

impl Request {
    /// The next step. `take_room` reserves the room for a new promise, if there is any.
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
    /// Weighs the request of `asker`. `handover` says how far a successor must have the logs with the path's records.
    /// `stored` is this node's build of the path.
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

    /// Whether `asker` may ask for this copy. A writer always may. A reader may only if the build lacks copies on other
    /// members, or this node keeps all paths.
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
