//! Decides whether a version needs another copy.
//!
//! Only promised copies count. If a path has several versions, only the winning one is copied.

use attic_store::StorePathHash;

use crate::copies::cache_members::{CacheMembers, PromisedCopies};
use crate::directory::Directory;
use crate::log::LogStore;
use crate::record::{CopyPolicy, NarTag};

/// The reasons why a version needs another copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShortfallReasons {
    pub nar: NarTag,
    pub is_under_replicated: bool,
    /// Whether this node keeps all paths, but has not promised this one.
    pub is_missed_here: bool,
    /// Whether this node has the version, or can fetch it now.
    pub is_in_reach: bool,
}

impl CacheMembers {
    /// Returns why an announced version needs another copy. `None` if it needs none, or this node may not read it.
    pub fn shortfall(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        copies: &PromisedCopies,
    ) -> Option<ShortfallReasons> {
        let PromisedCopies { hash, nar, .. } = *copies;
        let is_under_replicated = self.needs_copy(copies);
        let is_missed_here = self.policy(self.me) == CopyPolicy::All
            && self.is_counted(self.me)
            && !copies.promised_by.contains(&self.me);
        if !is_under_replicated && !is_missed_here {
            return None;
        }
        if !self.may_read || self.version_to_copy(directory, log, hash, nar) != nar {
            return None;
        }
        Some(ShortfallReasons {
            nar,
            is_under_replicated,
            is_missed_here,
            is_in_reach: self.is_in_reach(directory, hash, nar),
        })
    }

    /// Returns the version of a path to copy instead of `nar`: the winning one, unless that cannot be fetched now.
    pub fn version_to_copy(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        hash: StorePathHash,
        nar: NarTag,
    ) -> NarTag {
        if directory.versions(self.cache, hash) != [nar]
            && let Ok(Some((_, record))) = directory.path(log, self.cache, hash)
            && let winner = NarTag::of(&record.info.nar_hash)
            && self.is_in_reach(directory, hash, winner)
        {
            return winner;
        }
        nar
    }
}
