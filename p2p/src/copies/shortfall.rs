//! Decides whether a *version* (a path with one particular NAR) needs another copy. A copy counts only if its member
//! has promised in its log to keep it.

use attic_store::StorePathHash;

use crate::copies::cache_members::{CacheMembers, Copies};
use crate::directory::Directory;
use crate::log::Log;
use crate::record::{CopyPolicy, NarTag};

/// The reasons why a version needs another copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// The NAR of the version.
    pub nar: NarTag,
    /// Whether the version has fewer copies than it should.
    pub lacks_copies: bool,
    /// Whether this node keeps all paths, but has not promised this one.
    pub is_missed_here: bool,
    /// Whether only members of an older release have the version. Those repair only their own pushes.
    pub is_unattended: bool,
    /// Whether this node has the version, or can fetch it now.
    pub is_in_reach: bool,
}

impl CacheMembers {
    /// Returns `None` if an announced version needs no further copy.
    pub fn shortfall(
        &self,
        directory: &Directory,
        log: &impl Log,
        copies: &Copies,
    ) -> Option<Shortfall> {
        let Copies { hash, nar, .. } = *copies;
        let lacks_copies = self.lacks(copies);
        let is_missed_here = self.policy(self.me) == CopyPolicy::All
            && self.counts(self.me)
            && !copies.promised_by.contains(&self.me);
        if !lacks_copies && !is_missed_here {
            return None;
        }
        if !self.may_read || self.build_to_copy(directory, log, hash, nar) != nar {
            return None;
        }
        Some(Shortfall {
            nar,
            lacks_copies,
            is_missed_here,
            is_unattended: copies.promised_by.iter().all(|node| self.is_older(*node))
                && (1..self.wanted()).contains(&self.older_holders(directory, nar)),
            is_in_reach: self.is_in_reach(directory, hash, nar),
        })
    }

    /// The version of a path that should be copied instead of `nar`: the winning one, unless that cannot be fetched
    /// now.
    pub fn build_to_copy(
        &self,
        directory: &Directory,
        log: &impl Log,
        hash: StorePathHash,
        nar: NarTag,
    ) -> NarTag {
        if directory.builds(self.cache, hash) != [nar]
            && let Ok(Some((_, record))) = directory.path(log, self.cache, hash)
            && let winner = NarTag::of(&record.info.nar_hash)
            && self.is_in_reach(directory, hash, winner)
        {
            return winner;
        }
        nar
    }
}
