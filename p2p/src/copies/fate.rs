//! What becomes of a stored path that differs from the directory.
//!
//! Of two builds of a path, a member that keeps the losing one does not delete it. It fetches the
//! winner in its place, so the path never has fewer copies.

use attic_store::StorePathHash;

use crate::copies::roster::Roster;
use crate::directory::{Directory, Standing};
use crate::record::NarTag;

/// The facts about a stored path, beside its [`Standing`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredPath {
    /// Whether this node has promised it, or taken its push.
    pub is_bound: bool,
    /// Whether this node may write its cache.
    pub may_write: bool,
    /// How complete the directory is.
    pub knowledge: Knowledge,
    /// Whether this node knows of a use within the retention period. True if there is no period.
    pub is_used: bool,
    /// Whether a pin needs it.
    pub is_pinned: bool,
    /// Whether the cluster may have removed it and forgotten that, while this node was away.
    pub is_doubtful: bool,
    /// The build that replaces it, if one does.
    pub rival: Rival,
    /// Whether the stored build has a record beside the rival's.
    pub is_announced: bool,
    /// Whether this node has found no room for that build.
    pub is_full: bool,
}

/// How complete a node's directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Knowledge {
    /// Segments are arriving, and the next may overrule the last.
    CatchingUp,
    /// The node has not compared its logs with another member's since its start.
    Unconfirmed,
    /// It has all that a member had, or is the only one.
    CaughtUp,
}

/// The build on which the members settle, as a holder of another sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rival {
    /// Whether anybody has it, on or off.
    pub is_kept: bool,
    /// Whether it can be fetched now.
    pub is_in_reach: bool,
    /// Whether it has all its copies.
    pub has_copies: bool,
}

/// What to do with a stored path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fate {
    /// Nothing.
    Keep,
    /// Keep it, and decide again later.
    Wait,
    /// Like `Wait`, and say that the cluster lacks its record.
    Report,
    /// Announce it again, with the time of its push.
    Announce,
    /// Fetch the rival in its place.
    Swap,
    /// Remove the record of the rival, which is lost.
    RemoveRival,
    /// Delete it.
    Delete,
}

impl StoredPath {
    /// The path's fate.
    pub fn fate(&self, standing: &Standing) -> Fate {
        match standing {
            Standing::Alive(_) | Standing::Unverified => Fate::Keep,
            _ if self.is_bound && self.knowledge == Knowledge::CatchingUp => Fate::Wait,
            Standing::Expired if self.is_used && self.may_write => Fate::Announce,
            Standing::Removed | Standing::Expired => Fate::Delete,
            Standing::Unrecorded => self.without_record(),
            Standing::Replaced(..) => self.beside_rival(),
        }
    }

    /// Checkpoints drop the records of an expiry, so the retention period decides again.
    fn without_record(&self) -> Fate {
        let is_needed = self.is_pinned || (self.is_bound && self.is_used && !self.is_doubtful);
        if self.knowledge != Knowledge::CaughtUp {
            Fate::Wait
        } else if !is_needed {
            Fate::Delete
        } else if self.may_write {
            Fate::Announce
        } else {
            Fate::Report
        }
    }

    fn beside_rival(&self) -> Fate {
        let rival = self.rival;
        if !rival.is_kept
            && self.is_bound
            && self.may_write
            && self.knowledge == Knowledge::CaughtUp
        {
            if self.is_announced {
                Fate::RemoveRival
            } else {
                Fate::Announce
            }
        } else if !rival.is_in_reach {
            Fate::Wait
        } else if rival.has_copies && (!self.is_bound || self.is_full) {
            Fate::Delete
        } else {
            Fate::Swap
        }
    }
}

impl Roster {
    /// The state of the build `nar`, which wins over the one that this node stores.
    pub fn rival(&self, directory: &Directory, hash: StorePathHash, nar: NarTag) -> Rival {
        let promisers = self.copies(directory, &hash, nar, &[]).promised_by;
        let copies = promisers.iter().filter(|node| **node != self.me).count()
            + self.older_holders(directory, nar);
        let others = self.members.keys().filter(|node| **node != self.me).count();
        let is_durable = self.is_durable(directory, hash, nar);
        let is_in_reach = self.is_in_reach(directory, hash, nar);
        Rival {
            is_kept: copies > 0 || is_durable || is_in_reach,
            is_in_reach,
            has_copies: is_durable || copies >= self.replicas.min(others).max(1),
        }
    }
}
