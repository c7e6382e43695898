//! Notifications of what a fold may have changed in the directory.

use attic_store::StorePathHash;

use crate::ids::{CacheId, NodeId};
use crate::record::NarTag;

/// A possible change. Query the directory for the new state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DirectoryChange {
    /// A path of a cache appeared, changed or was removed.
    Path {
        cache: CacheId,
        hash: StorePathHash,
    },
    /// A path has a new build log or realisation.
    Attachment {
        cache: CacheId,
        hash: StorePathHash,
    },
    Cache(CacheId),
    /// A key of a cache was granted to a node.
    Grant(CacheId),
    /// The named node's membership, rights or heartbeat changed.
    Member(NodeId),
    Holders(NarTag),
    /// A member withdrew its promise to keep a path of this cache.
    PromiseWithdrawn(CacheId),
    /// A revision of the pin with this name was set or withdrawn.
    Pin {
        cache: CacheId,
        name: String,
    },
    /// The named node declared records durable.
    Durable(NodeId),
    /// Too many changes to list. Query everything again.
    Everything,
}

#[derive(Debug, Default, PartialEq, Eq)]
pub struct FoldResult {
    /// Possible changes, in no particular order.
    pub changes: Vec<DirectoryChange>,
    /// For each node whose checkpoint took effect, the number of the first segment to keep.
    pub obsolete_before: Vec<(NodeId, u64)>,
}

/// A list of changes that collapses to `Everything` when it gets long.
#[derive(Default)]
pub(super) struct ChangeList {
    pub(super) list: Vec<DirectoryChange>,
    pub(super) is_everything: bool,
    /// Survives a collapse. After `Everything`, a caller rechecks only the paths that it stores, and would miss these.
    pub(super) always_listed: Vec<DirectoryChange>,
}

impl ChangeList {
    pub(super) fn add(&mut self, change: DirectoryChange) {
        if self.list.len() >= CHANGES_MAX {
            self.mark_everything();
        }
        if !self.is_everything && self.list.last() != Some(&change) {
            self.list.push(change);
        }
    }

    pub(super) fn add_always(&mut self, change: DirectoryChange) {
        if self.always_listed.len() < ALWAYS_MAX {
            self.always_listed.push(change);
        }
    }

    pub(super) fn mark_everything(&mut self) {
        self.is_everything = true;
        self.list = Vec::new();
    }

    pub(super) fn into_list(self) -> Vec<DirectoryChange> {
        if self.is_everything {
            [vec![DirectoryChange::Everything], self.always_listed].concat()
        } else {
            self.list
        }
    }
}

/// The most changes that `list` and `always_listed` take. The limits bound memory when a long log is folded.
const CHANGES_MAX: usize = 4096;
const ALWAYS_MAX: usize = 1 << 16;
