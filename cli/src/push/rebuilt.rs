//! Tells a new build of a quarantined path from the contents that were quarantined. Does no I/O.

use attic_node_core::sys::push_queue::QueueEntry;

use crate::nix::LocalPath;
use crate::push::plan::HoldCause;

/// Whether Nix has built a path since its quarantine. `entry` is the path in the queue, if it is there.
pub(crate) fn is_built_since(
    path: &LocalPath,
    entry: Option<&QueueEntry>,
    quarantined_at: Option<u64>,
) -> bool {
    // The output of a remote builder is not ultimate. One that it has fetched has a signature.
    let is_built_remotely =
        entry.is_some_and(|entry| entry.derivation.is_some()) && path.info.signatures.is_empty();
    if !path.registration.is_ultimate && !is_built_remotely {
        return false;
    }
    match (path.registration.at, quarantined_at) {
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
    use crate::nix::Registration;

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
            (fetched, Some(&built), Some(10), false),
        ];
        for (row, (path, entry, at, is_new)) in rows.into_iter().enumerate() {
            assert_eq!(is_built_since(&path, entry, at), is_new, "row {row}");
        }
    }
}
