//! Defines the steps that update a member's caches, keys and pins from the directory, and which change needs which
//! steps. This module does no I/O; the `DirectoryApplier` runs them.

use std::collections::BTreeSet;
use std::fmt;

use attic_p2p::directory::DirectoryChange;
use attic_p2p::ids::CacheId;

use crate::caches::{CacheRegistry, SharedCache};

/// One idempotent step that brings a part of this node in line with the directory. Steps run in variant order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum ApplyStep {
    /// Flushes the logs to disk. It is first so that a crash cannot leave local files with a change that the logs have
    /// lost. Such a change could not be fetched again if its author has left the cluster.
    SyncLogs,
    /// Applies revocations and rights, which decide which keys and caches this node accepts.
    Members,
    /// Installs the read keys of private caches, which decrypt the records that all later steps read.
    ReaderKeys,
    /// Writes to the log the caches that this node has marked as shared, but crashed before it could log them.
    AnnounceCaches,
    /// Creates, changes and destroys the local caches.
    Caches,
    /// Installs signing keys. It follows `Caches` because a key is accepted only if the settings name it.
    SigningKeys,
    /// Merges the changes that members have made to a cache's settings at the same time, and writes the result.
    MergeConfigs,
    /// Grants members the keys that they are entitled to and do not have yet.
    Grants,
    /// Saves which paths and keys private caches have ever had, so that such a path is never published by accident.
    PrivateHistory,
    /// Schedules a `Pins` step for each selected cache.
    AllPins,
    /// Copies a cache's pins to the store. `AllPaths` depends on them.
    Pins(CacheId),
    /// Starts a background comparison of all stored paths with what the directory says about them.
    AllPaths,
    /// After this node has left the cluster and returned, deletes the paths removed meanwhile and announces new ones.
    Rejoin,
}

pub(crate) type ApplySteps = BTreeSet<ApplyStep>;

/// The caches that the steps look at, so that a change to one cache causes no work for the others.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum CacheSelection {
    All,
    Only(BTreeSet<CacheId>),
}

impl CacheSelection {
    pub(crate) fn affected_by(changes: &[DirectoryChange]) -> Self {
        let mut caches = BTreeSet::new();
        for change in changes {
            match change {
                DirectoryChange::Member(_) | DirectoryChange::Everything => return Self::All,
                DirectoryChange::Cache(cache)
                | DirectoryChange::Grant(cache)
                | DirectoryChange::Path { cache, .. } => {
                    caches.insert(*cache);
                }
                DirectoryChange::Attachment { .. }
                | DirectoryChange::Holders(_)
                | DirectoryChange::PromiseWithdrawn(_)
                | DirectoryChange::Pin { .. }
                | DirectoryChange::Durable(_) => {}
            }
        }
        Self::Only(caches)
    }

    pub(crate) fn contains(&self, id: CacheId) -> bool {
        match self {
            Self::All => true,
            Self::Only(caches) => caches.contains(&id),
        }
    }

    pub(crate) fn insert(&mut self, id: CacheId) {
        if let Self::Only(caches) = self {
            caches.insert(id);
        }
    }

    /// Returns the selected caches that this node has.
    pub(crate) fn shared(&self, registry: &CacheRegistry) -> Vec<SharedCache> {
        let mut caches = registry.shared();
        caches.retain(|cache| self.contains(cache.id));
        caches
    }
}

/// Returns the steps that a change needs. Events about paths, their build logs or their copies change no cache or key,
/// and a single pin is copied without a step.
pub(crate) fn steps_for(change: &DirectoryChange) -> ApplySteps {
    let settings = [
        ApplyStep::SyncLogs,
        ApplyStep::ReaderKeys,
        ApplyStep::Caches,
        ApplyStep::SigningKeys,
    ];
    // A new member needs keys, and so does a new cache, which may reach the logs after a member that joins meanwhile.
    let grants = [ApplyStep::MergeConfigs, ApplyStep::Grants];
    let mut steps = ApplySteps::new();
    match change {
        DirectoryChange::Path { .. }
        | DirectoryChange::Attachment { .. }
        | DirectoryChange::Holders(_)
        | DirectoryChange::PromiseWithdrawn(_)
        | DirectoryChange::Pin { .. }
        | DirectoryChange::Durable(_) => {}
        DirectoryChange::Grant(_) => steps.extend(settings),
        DirectoryChange::Member(_) => {
            steps.extend(settings);
            steps.extend(grants);
            steps.insert(ApplyStep::Members);
        }
        DirectoryChange::Cache(cache) => {
            steps.extend(settings);
            steps.extend(grants);
            // A team cache changes which programs are admitted.
            steps.extend([
                ApplyStep::Members,
                ApplyStep::PrivateHistory,
                ApplyStep::Pins(*cache),
            ]);
        }
        DirectoryChange::Everything => {
            steps.extend(settings);
            steps.extend(grants);
            steps.extend([
                ApplyStep::Members,
                ApplyStep::PrivateHistory,
                ApplyStep::AllPins,
                ApplyStep::AllPaths,
                ApplyStep::Rejoin,
            ]);
        }
    }
    steps
}

/// Returns the steps to run at startup, once this node may write its log. They finish what a crash or old release left.
pub(crate) fn steps_at_start() -> ApplySteps {
    ApplySteps::from([
        ApplyStep::ReaderKeys,
        ApplyStep::AnnounceCaches,
        ApplyStep::Caches,
        ApplyStep::SigningKeys,
        ApplyStep::MergeConfigs,
        ApplyStep::Grants,
        ApplyStep::AllPins,
        ApplyStep::Rejoin,
    ])
}

impl fmt::Display for ApplyStep {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::SyncLogs => "write the cluster's logs",
            Self::Members => "apply the rights of members",
            Self::ReaderKeys => "install the keys of private caches",
            Self::AnnounceCaches => "announce this node's caches",
            Self::Caches => "apply the settings of caches",
            Self::SigningKeys => "install signing keys",
            Self::MergeConfigs => "merge changes of a cache",
            Self::Grants => "grant keys to members",
            Self::PrivateHistory => "save the list of private paths",
            Self::AllPins | Self::Pins(_) => "copy pins to the store",
            Self::AllPaths => "review the stored paths",
            Self::Rejoin => "reconcile a reattached cache",
        })
    }
}

#[cfg(test)]
mod tests {
    use attic_p2p::ids::NodeId;
    use attic_store::StorePathHash;

    use super::*;

    #[test]
    fn a_new_cache_selects_no_other_but_a_new_member_selects_all() {
        let cache = CacheId::from_bytes([1; 16]);
        let mut changes = vec![DirectoryChange::Cache(cache), DirectoryChange::Grant(cache)];
        let only_new = CacheSelection::Only(BTreeSet::from([cache]));
        assert_eq!(CacheSelection::affected_by(&changes), only_new);
        changes.push(DirectoryChange::Member(NodeId::from_bytes([3; 32])));
        assert_eq!(CacheSelection::affected_by(&changes), CacheSelection::All);
    }

    #[test]
    fn a_change_makes_only_the_steps_due_that_read_it() {
        use ApplyStep::{
            AllPins, Caches, Grants, Members, MergeConfigs, Pins, PrivateHistory, ReaderKeys,
            SigningKeys, SyncLogs,
        };
        let cache = CacheId::from_bytes([1; 16]);
        let hash = StorePathHash::from_bytes([2; 20]);
        let node = NodeId::from_bytes([3; 32]);
        let name = "release".to_owned();
        let rows: [(DirectoryChange, &[ApplyStep]); 6] = [
            (DirectoryChange::Path { cache, hash }, &[]),
            (DirectoryChange::Durable(node), &[]),
            (DirectoryChange::Pin { cache, name }, &[]),
            (
                DirectoryChange::Grant(cache),
                &[SyncLogs, ReaderKeys, Caches, SigningKeys],
            ),
            (
                DirectoryChange::Member(node),
                &[
                    SyncLogs,
                    Members,
                    ReaderKeys,
                    Caches,
                    SigningKeys,
                    MergeConfigs,
                    Grants,
                ],
            ),
            (
                DirectoryChange::Cache(cache),
                &[
                    SyncLogs,
                    Members,
                    ReaderKeys,
                    Caches,
                    SigningKeys,
                    MergeConfigs,
                    Grants,
                    PrivateHistory,
                    Pins(cache),
                ],
            ),
        ];
        let everything = steps_for(&DirectoryChange::Everything);
        for (change, expected) in rows {
            let steps: Vec<ApplyStep> = steps_for(&change).into_iter().collect();
            assert_eq!(steps, expected, "{change:?}");
            for step in steps {
                let general = if step == Pins(cache) { AllPins } else { step };
                assert!(everything.contains(&general), "{step:?}");
            }
        }
    }
}
