//! Tracks in memory which packs in the S3 bucket are damaged, or suspected to be.
//!
//! A node that reads a bad copy of a chunk avoids that copy, and its pack becomes a *suspect*. A keeper checks suspects
//! in `verify.rs`, and publishes damage as a *mark*: an empty object named after the pack.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use attic_store::PackId;

#[derive(Default)]
pub(crate) struct PackDamage {
    /// Damaged packs, found locally or marked by a keeper.
    pub(crate) packs: BTreeSet<PackId>,
    /// Damaged packs not yet reported to a keeper.
    pub(crate) unreported: BTreeSet<PackId>,
    /// Damaged packs that are marked in the bucket.
    pub(super) marked: BTreeSet<PackId>,
    /// Packs awaiting verification by a keeper, with their failure counts.
    pub(crate) suspects: BTreeMap<PackId, u32>,
    /// Packs in which a bad copy of a chunk or manifest is being avoided, and since when.
    pub(super) avoided_since: BTreeMap<PackId, Instant>,
}

impl PackDamage {
    /// Records locally found damage. Returns whether it is new.
    pub(crate) fn record_damaged(&mut self, pack: PackId) -> bool {
        self.suspects.remove(&pack);
        self.packs.insert(pack) && self.unreported.insert(pack)
    }

    /// Queues a pack for verification. Returns whether the suspicion is new.
    pub(super) fn suspect(&mut self, pack: PackId) -> bool {
        let is_new = !self.packs.contains(&pack) && !self.suspects.contains_key(&pack);
        if is_new && self.suspects.len() < SUSPECTS_MAX {
            self.suspects.insert(pack, 0);
        }
        is_new
    }

    /// Queues packs whose scrub is due, ignoring the queue limit.
    pub(crate) fn schedule_scrub(&mut self, packs: Vec<PackId>) {
        for pack in packs.into_iter().filter(|pack| !self.packs.contains(pack)) {
            self.suspects.entry(pack).or_default();
        }
    }

    /// Counts a failed verification outside an outage. Returns the pack's total.
    pub(super) fn record_failure(&mut self, pack: PackId) -> u32 {
        let failures = self.suspects.entry(pack).or_default();
        *failures += 1;
        *failures
    }

    /// Drops a pack that is deleted or proved intact.
    pub(crate) fn forget(&mut self, pack: &PackId) {
        self.packs.remove(pack);
        self.unreported.remove(pack);
        self.marked.remove(pack);
        self.suspects.remove(pack);
    }

    /// Applies the marks that the bucket has now. A pack whose mark is gone is cleared, unless this node has found
    /// damage in it that it has yet to report.
    pub(super) fn apply_marks(&mut self, marked: BTreeSet<PackId>) {
        let gone = &(&self.marked - &marked) - &self.unreported;
        for pack in &gone {
            self.forget(pack);
        }
        self.packs.extend(&marked);
        self.marked = marked;
    }

    /// Removes and returns the packs that were avoided for [`AVOIDED_FOR`] without confirmed damage, to be used again.
    pub(crate) fn take_expired_suspicions(&mut self) -> Vec<PackId> {
        let mut expired = Vec::new();
        for (pack, since) in &self.avoided_since {
            if !self.packs.contains(pack) && since.elapsed() >= AVOIDED_FOR {
                expired.push(*pack);
            }
        }
        self.avoided_since.retain(|pack, _| !expired.contains(pack));
        expired
    }
}

pub(super) const DAMAGE_MARK_PREFIX: &str = "damaged/";
const SUSPECTS_MAX: usize = 4096;
/// How long a bad copy is avoided if no keeper confirms the damage.
const AVOIDED_FOR: Duration = Duration::from_mins(5);
/// Maximum packs in one report of damage.
pub(crate) const PACKS_MAX: usize = 256;
