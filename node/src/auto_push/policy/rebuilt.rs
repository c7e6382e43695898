//! Decides whether this machine's copy of a quarantined path is still the bad one, which is held back, or a new build
//! to send.
//!
//! This compares the time of the build with that of the quarantine, so it can err if the two machines' clocks differ.

use crate::api::quarantine::{Quarantine, QuarantinedContents};
use crate::auto_push::policy::attributes::QuarantineMatch;
use crate::auto_push::queue::QueueEntry;
use crate::auto_push::queue::hold_back::HoldBackCause;
use attic_store::nix_store_reader::ValidPath;

impl QuarantineMatch {
    /// Compares this machine's copy, which is `None` if its contents are gone, with a quarantine. `No` means a new
    /// build. `entry` is the path's entry in the push queue, if it has one.
    pub fn compare(
        quarantine: Quarantine,
        valid: Option<&ValidPath>,
        entry: Option<&QueueEntry>,
    ) -> Self {
        let Some(valid) = valid else {
            return Self::TheseBytes;
        };
        match (
            is_built_since(valid, entry, quarantine),
            quarantine.contents,
        ) {
            (true, Some(QuarantinedContents::Banned)) => Self::Reproduced,
            (true, _) => Self::No,
            (false, Some(QuarantinedContents::Other)) => Self::OtherBytes,
            (false, _) => Self::TheseBytes,
        }
    }
}

/// Whether the path was really built, by this Nix (`is_ultimate`) or a remote builder, and after the quarantine.
fn is_built_since(path: &ValidPath, entry: Option<&QueueEntry>, quarantine: Quarantine) -> bool {
    let ValidPath { info, registration } = path;
    let may_be_new = match quarantine.contents {
        _ if registration.is_ultimate => true,
        // A remote builder may send the old copy that it has without building, so the contents must differ.
        Some(contents) => contents == QuarantinedContents::Other,
        // The bad contents are unknown. A queued output without signatures was built remotely, not substituted.
        None => entry.is_some_and(|entry| entry.derivation.is_some()) && info.signatures.is_empty(),
    };
    if !may_be_new {
        return false;
    }
    let cause = |entry: &QueueEntry| entry.hold.map(|hold| hold.cause);
    match (registration.at, quarantine.at) {
        (Some(built_at), Some(quarantined_at)) if built_at != quarantined_at => {
            built_at > quarantined_at
        }
        // If the times are equal or missing, a queued path is new unless it was held back as quarantined before.
        _ => entry.is_some_and(|entry| cause(entry) != Some(HoldBackCause::Quarantined)),
    }
}

#[cfg(test)]
mod tests {
    use attic_store::{NarHash, PathInfo, SecretKey, StorePath};

    use super::*;
    use crate::api::quarantine::QuarantinedContents::{Banned, Other, Suspect};
    use crate::auto_push::queue::hold_back::HoldBackReason;
    use attic_store::nix_store_reader::PathRegistration;

    #[test]
    fn only_a_build_from_after_the_quarantine_is_new() {
        let path: StorePath = format!("{:032}-a", 0).parse().unwrap();
        let stored = |is_ultimate, at| ValidPath {
            registration: PathRegistration {
                is_ultimate,
                at: Some(at),
            },
            info: PathInfo::new(path.clone(), NarHash::of(b""), 1000),
        };
        let mut fetched = stored(false, 11);
        let key = SecretKey::generate("main-1", [1; 32]).unwrap();
        fetched.info.add_signature(key.sign(b"fingerprint"));
        let built = QueueEntry {
            derivation: Some(path.clone()),
            ..QueueEntry::new(0)
        };
        let held = QueueEntry {
            hold: Some(HoldBackReason {
                cause: HoldBackCause::Quarantined,
                is_own: true,
            }),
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
        let is_new = |path: &ValidPath, entry, at, contents| {
            let quarantine = Quarantine { at, contents };
            QuarantineMatch::compare(quarantine, Some(path), entry) == QuarantineMatch::No
        };
        for (row, (path, entry, at, expected)) in rows.into_iter().enumerate() {
            assert_eq!(is_new(&path, entry, at, None), expected, "row {row}");
        }
        let with_contents = [
            (stored(true, 11), Banned, false),
            (stored(true, 11), Suspect, true),
            (stored(true, 11), Other, true),
            (stored(false, 11), Suspect, false),
            (stored(false, 11), Other, true),
            (stored(false, 9), Other, false),
            (fetched, Other, true),
        ];
        for (row, (path, contents, expected)) in with_contents.into_iter().enumerate() {
            let found = is_new(&path, Some(&built), Some(10), Some(contents));
            assert_eq!(found, expected, "row {row} with contents");
        }
    }
}
