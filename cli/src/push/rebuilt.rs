//! Tells a new build of a quarantined path from the contents that were quarantined. Does no I/O.

use attic_node_core::api::PushSession;
use attic_node_core::sys::push_queue::QueueEntry;
use attic_store::{PathInfo, StorePathHash};

use crate::nix::Registration;
use crate::push::plan::HoldCause;

/// A path's quarantine, as a node reports it. An older node reports fewer fields.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Quarantine {
    at: Option<u64>,
    /// Whether it is about the contents that this machine has.
    is_of_these_contents: Option<bool>,
}

impl Quarantine {
    pub(super) fn of(reply: &PushSession, hash: &StorePathHash) -> Quarantine {
        Quarantine {
            at: reply.quarantined_at.get(hash).copied(),
            is_of_these_contents: reply.quarantined_contents.get(hash).copied(),
        }
    }
}

/// Whether a path is a build from after its quarantine. `entry` is the path in the queue, if it is there.
pub(crate) fn is_built_since(
    info: &PathInfo,
    registration: Registration,
    entry: Option<&QueueEntry>,
    quarantine: Quarantine,
) -> bool {
    let may_be_new = match quarantine.is_of_these_contents {
        _ if registration.is_ultimate => true,
        // A remote builder sends the copy that it has, without building.
        Some(is_same) => !is_same,
        // Its output is not ultimate. One that it has fetched has a signature.
        None => entry.is_some_and(|entry| entry.derivation.is_some()) && info.signatures.is_empty(),
    };
    if !may_be_new {
        return false;
    }
    match (registration.at, quarantine.at) {
        (Some(built_at), Some(quarantined_at)) if built_at != quarantined_at => {
            built_at > quarantined_at
        }
        // An older node tells no time. A reference that was held back is queued too.
        _ => entry.is_some_and(|entry| HoldCause::of(entry) != Some(HoldCause::Quarantined)),
    }
}

#[cfg(test)]
mod tests {
    use attic_store::SecretKey;

    use super::*;
    use crate::fixtures;
    use crate::nix::LocalPath;

    #[test]
    fn only_a_build_from_after_the_quarantine_is_new() {
        let stored = |is_ultimate, at| LocalPath {
            registration: Registration {
                is_ultimate,
                at: Some(at),
            },
            ..LocalPath::new(fixtures::info(1, 1000, &[]), "/nonexistent".into())
        };
        let mut fetched = stored(false, 11);
        let key = SecretKey::generate("main-1", [1; 32]).unwrap();
        fetched.info.add_signature(key.sign(b"fingerprint"));
        let built = QueueEntry {
            derivation: Some(fixtures::path(2)),
            ..QueueEntry::new(0)
        };
        let held = QueueEntry {
            reason: Some("it is quarantined".to_owned()),
            ..built.clone()
        };
        let watched = QueueEntry::new(0);
        let rows = [
            (stored(true, 11), None, Some(10), true),
            (stored(true, 11), Some(&held), Some(10), true),
            (stored(false, 11), Some(&built), Some(10), true),
            (stored(true, 10), Some(&built), Some(10), true),
            (stored(true, 9), Some(&built), None, true),
            (stored(true, 9), Some(&built), Some(10), false),
            (stored(true, 10), None, Some(10), false),
            (stored(true, 11), Some(&held), None, false),
            (stored(false, 11), Some(&watched), Some(10), false),
            (fetched.clone(), Some(&built), Some(10), false),
        ];
        let is_new = |path: &LocalPath, entry, at, is_of_these_contents| {
            let quarantine = Quarantine {
                at,
                is_of_these_contents,
            };
            is_built_since(&path.info, path.registration, entry, quarantine)
        };
        for (row, (path, entry, at, wanted)) in rows.into_iter().enumerate() {
            assert_eq!(is_new(&path, entry, at, None), wanted, "row {row}");
        }
        let with_contents = [
            (stored(true, 11), true, true),
            (stored(false, 11), true, false),
            (stored(false, 11), false, true),
            (stored(false, 9), false, false),
            (fetched, false, true),
        ];
        for (row, (path, is_same, wanted)) in with_contents.into_iter().enumerate() {
            let found = is_new(&path, Some(&built), Some(10), Some(is_same));
            assert_eq!(found, wanted, "row {row} with contents");
        }
    }
}
