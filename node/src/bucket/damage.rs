//! Tracks in memory which packs in the bucket are damaged or suspected to be. `verify.rs` checks the suspects.
//!
//! A keeper publishes confirmed damage as a *mark*: an empty object in the bucket that is named after the pack.

use crate::sys::recent::recent;

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use attic_store::PackId;

use crate::sys::recent::Recent;

/// Known and suspected damage in a bucket.
pub(crate) struct Damage {
    /// Damaged packs, found locally or marked by a keeper.
    pub(crate) packs: BTreeSet<PackId>,
    /// Damaged packs not yet reported to a keeper.
    pub(crate) unreported: BTreeSet<PackId>,
    /// Damaged packs that are marked in the bucket.
    pub(super) marked: BTreeSet<PackId>,
    /// Packs awaiting verification by a keeper, with their failure counts.
    pub(crate) suspects: BTreeMap<PackId, u32>,
    /// Packs in which a bad copy of a chunk or manifest is being avoided, and since when.
    pub(super) doubted: BTreeMap<PackId, Instant>,
    /// Recently verified packs.
    pub(super) examined: Recent<PackId, ()>,
}

impl Damage {
    pub(crate) fn new() -> Damage {
        Damage {
            packs: BTreeSet::new(),
            unreported: BTreeSet::new(),
            marked: BTreeSet::new(),
            suspects: BTreeMap::new(),
            doubted: BTreeMap::new(),
            examined: recent(EXAMINED_FOR, EXAMINED_MAX),
        }
    }

    /// Records locally found damage. Returns whether it is new.
    pub(crate) fn note(&mut self, pack: PackId) -> bool {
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

    /// Queues packs for their scheduled scrub, ignoring the queue limit.
    pub(crate) fn schedule(&mut self, packs: Vec<PackId>) {
        for pack in packs.into_iter().filter(|pack| !self.packs.contains(pack)) {
            self.suspects.entry(pack).or_default();
        }
    }

    /// Counts a failed verification outside an outage. Returns the pack's total.
    pub(super) fn failed(&mut self, pack: PackId) -> u32 {
        let failures = self.suspects.entry(pack).or_default();
        *failures += 1;
        *failures
    }

    pub(super) fn examined(&mut self, pack: PackId) {
        self.suspects.remove(&pack);
        self.examined.keep(pack, (), 1, Instant::now());
    }

    /// Drops a pack that is deleted or proved intact.
    pub(crate) fn forget(&mut self, pack: &PackId) {
        self.packs.remove(pack);
        self.unreported.remove(pack);
        self.marked.remove(pack);
        self.suspects.remove(pack);
    }

    /// Applies all keepers' marks. A mark that disappeared was withdrawn.
    pub(super) fn take_marks(&mut self, marked: BTreeSet<PackId>) {
        let gone = &(&self.marked - &marked) - &self.unreported;
        for pack in &gone {
            self.forget(pack);
        }
        self.packs.extend(&marked);
        self.marked = marked;
    }

    /// Removes and returns the packs that have been avoided for [`AVOIDED_FOR`] without confirmed damage.
    pub(crate) fn expired_suspicions(&mut self) -> Vec<PackId> {
        let is_over = |(pack, since): &(&PackId, &Instant)| {
            !self.packs.contains(pack) && since.elapsed() >= AVOIDED_FOR
        };
        let over: Vec<PackId> = self
            .doubted
            .iter()
            .filter(is_over)
            .map(|(pack, _)| *pack)
            .collect();
        self.doubted.retain(|pack, _| !over.contains(pack));
        over
    }
}

pub(super) const DAMAGED: &str = "damaged/";
/// Maximum suspects awaiting verification.
const SUSPECTS_MAX: usize = 4096;
/// How long a bad copy is avoided if no keeper confirms the damage.
const AVOIDED_FOR: Duration = Duration::from_secs(5 * 60);
/// How long members' reports about a verified pack are ignored.
const EXAMINED_FOR: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum packs tracked as recently verified.
const EXAMINED_MAX: usize = 1 << 16;
/// Maximum packs per request.
pub(crate) const PACKS_MAX: usize = 256;
