//! The steps by which a member's settings, keys and pins follow the logs, and what makes each due. Pure.

use std::collections::BTreeSet;
use std::fmt;

use attic_p2p::directory::Change;
use attic_p2p::ids::CacheId;

/// Each step compares the directory with this node, so repeating it does no harm. They run in the
/// order of the variants.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Step {
    /// First, since local files follow the logs, and a member that has left cannot send its log again.
    SyncLogs,
    /// Revocations and rights decide which keys and caches this node takes.
    Members,
    /// A reader key unseals the records that all later steps read.
    ReaderKeys,
    /// Announces the caches that a crash has kept out of the log.
    AnnounceCaches,
    /// Creates, changes and destroys the local caches.
    Caches,
    /// A signing key is taken only if the settings name it.
    SigningKeys,
    /// Writes the configuration that ends concurrent changes, and grants its key.
    MergeConfigs,
    /// Gives the members the keys that they lack.
    Grants,
    /// Remembers the paths and keys of private caches.
    PrivateHistory,
    /// Makes `Pins` due for each cache.
    AllPins,
    /// Before the paths, since pins decide which of them are needed.
    Pins(CacheId),
    /// Has all stored paths compared with their records.
    AllPaths,
    /// Reconciles the paths of the caches that this node brings back into the cluster.
    Rejoin,
}

pub(crate) type Steps = BTreeSet<Step>;

/// The steps that a change makes due. The planner follows a single path.
pub(crate) fn steps_for(change: &Change) -> Steps {
    let settings = [
        Step::SyncLogs,
        Step::ReaderKeys,
        Step::Caches,
        Step::SigningKeys,
    ];
    // A cache that is created during a join may appear in the log after the new member.
    let grants = [Step::MergeConfigs, Step::Grants];
    let mut steps = Steps::new();
    match change {
        Change::Path { .. }
        | Change::Attachment { .. }
        | Change::Holders(_)
        | Change::Withdrawn(_)
        | Change::Durable(_) => {}
        Change::Pins(cache) => steps.extend([Step::Pins(*cache)]),
        Change::Grant(_) => steps.extend(settings),
        Change::Member(_) => {
            steps.extend(settings);
            steps.extend(grants);
            steps.insert(Step::Members);
        }
        Change::Cache(cache) => {
            steps.extend(settings);
            steps.extend(grants);
            steps.extend([Step::PrivateHistory, Step::Pins(*cache)]);
        }
        Change::Everything => {
            steps.extend(settings);
            steps.extend(grants);
            steps.extend([
                Step::Members,
                Step::PrivateHistory,
                Step::AllPins,
                Step::AllPaths,
                Step::Rejoin,
            ]);
        }
    }
    steps
}

/// The steps that are due once the log is writable: what a crash or an older version has left undone.
pub(crate) fn steps_at_start() -> Steps {
    Steps::from([
        Step::ReaderKeys,
        Step::AnnounceCaches,
        Step::Caches,
        Step::SigningKeys,
        Step::MergeConfigs,
        Step::Grants,
        Step::AllPins,
        Step::Rejoin,
    ])
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Step::SyncLogs => "write the cluster's logs",
            Step::Members => "apply the rights of members",
            Step::ReaderKeys => "install the keys of private caches",
            Step::AnnounceCaches => "announce this node's caches",
            Step::Caches => "apply the settings of caches",
            Step::SigningKeys => "install signing keys",
            Step::MergeConfigs => "merge changes of a cache",
            Step::Grants => "grant keys to members",
            Step::PrivateHistory => "save the list of private paths",
            Step::AllPins | Step::Pins(_) => "copy pins to the store",
            Step::AllPaths => "review the stored paths",
            Step::Rejoin => "reconcile a reattached cache",
        })
    }
}

#[cfg(test)]
mod tests {
    use attic_p2p::ids::NodeId;
    use attic_store::StorePathHash;

    use super::*;

    #[test]
    fn a_change_makes_only_the_steps_due_that_read_it() {
        use Step::{
            AllPins, Caches, Grants, Members, MergeConfigs, Pins, PrivateHistory, ReaderKeys,
            SigningKeys, SyncLogs,
        };
        let cache = CacheId::from_bytes([1; 16]);
        let hash = StorePathHash::from_bytes([2; 20]);
        let node = NodeId::from_bytes([3; 32]);
        let rows: [(Change, &[Step]); 6] = [
            (Change::Path { cache, hash }, &[]),
            (Change::Durable(node), &[]),
            (Change::Pins(cache), &[Pins(cache)]),
            (
                Change::Grant(node),
                &[SyncLogs, ReaderKeys, Caches, SigningKeys],
            ),
            (
                Change::Member(node),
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
                Change::Cache(cache),
                &[
                    SyncLogs,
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
        let everything = steps_for(&Change::Everything);
        for (change, expected) in rows {
            let steps: Vec<Step> = steps_for(&change).into_iter().collect();
            assert_eq!(steps, expected, "{change:?}");
            for step in steps {
                let general = if step == Pins(cache) { AllPins } else { step };
                assert!(everything.contains(&general), "{step:?}");
            }
        }
    }
}
