//! Which builds need another copy. A build is a path with one NAR, and only promised copies count.

use attic_store::StorePathHash;

use crate::copies::cache_members::{CacheMembers, Copies};
use crate::directory::Directory;
use crate::log::Log;
use crate::record::{CopyPolicy, NarTag};

/// Why a build needs another copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortfall {
    /// The NAR of the build.
    pub nar: NarTag,
    /// It has fewer copies than it should.
    pub lacks_copies: bool,
    /// This node keeps all paths, and has not promised this one.
    pub is_missed_here: bool,
    /// Only older members have it, and they repair nothing but their own pushes.
    pub is_unattended: bool,
    /// This node has it, or can fetch it now.
    pub is_in_reach: bool,
}

impl CacheMembers {
    /// `None` if an announced build needs no further copy.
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

    /// The build that gets the copies of a path in place of `nar`: the one on which the members
    /// settle, unless that is out of reach.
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
