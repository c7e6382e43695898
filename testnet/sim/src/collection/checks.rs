//! Checks the invariants of the garbage collection simulation against every record ever published.

use std::collections::BTreeSet;

use attic_p2p::ids::RecordId;
use attic_p2p::log::LogStore;
use attic_store::PackId;

use crate::collection::CollectionSimulation;
use crate::collection::content::{ChunkNumber, NarIndex};
use crate::collection::member::{MemberPowerState, SimulatedMember, live_records, load};
use crate::collection::oracle::Violation;

impl CollectionSimulation {
    /// The path that a record announces.
    pub(super) fn nar_of(&self, dot: &RecordId) -> Option<NarIndex> {
        self.oracle.nars.get(dot).copied()
    }

    /// Drops the segments of dead members that no survivor received, since no keeper can act on
    /// them.
    pub(super) fn forget_unreplicated(&mut self) {
        let (gone, left): (Vec<_>, Vec<_>) = self
            .members
            .iter()
            .partition(|member| member.state == MemberPowerState::Dead);
        for &SimulatedMember { node, .. } in gone {
            let seqs = left.iter().map(|other| other.directory.seq(node));
            let forgotten = self.oracle.log.forget_after(node, seqs.max().unwrap_or(0));
            forgotten.expect("memory does not fail");
        }
        self.oracle.directory = load(&self.credentials, &mut self.oracle.log);
    }

    /// Checks that the bucket has all chunks of the durable records.
    pub(super) fn check_losses(&mut self, why: &str) {
        let durable = live_records(&self.oracle.directory)
            .into_iter()
            .filter(|(_, is_durable)| *is_durable);
        for (dot, _) in durable {
            let Some(nar) = self.nar_of(&dot) else {
                continue;
            };
            let chunks = &self.nars[nar].chunks;
            let is_complete = |packs: &Vec<PackId>| {
                let there: Vec<_> = packs
                    .iter()
                    .filter_map(|pack| self.bucket.pack(pack))
                    .collect();
                let has = |chunk: &ChunkNumber| there.iter().any(|pack| pack.contains(chunk));
                there.len() == packs.len() && chunks.iter().all(has)
            };
            if !self.oracle.references_of(&dot).any(is_complete) {
                let at = self.events.now();
                let lost = format!("record {dot:?} of path {nar}, when {why} at {at:?}");
                self.oracle.violations.push(Violation::Lost(lost));
                return;
            }
        }
    }

    /// After settling, checks for unreferenced packs and records that should be durable.
    pub(super) fn check_leaks(&mut self) {
        self.check_losses("all was settled");
        let live = live_records(&self.oracle.directory);
        let needed: BTreeSet<PackId> = live
            .keys()
            .flat_map(|dot| self.oracle.references_of(dot).flatten().copied())
            .collect();
        let leaked: Vec<PackId> = self
            .bucket
            .packs()
            .filter(|(pack, ..)| !needed.contains(pack))
            .map(|(pack, ..)| pack)
            .collect();
        if !leaked.is_empty() {
            let packs = format!("{} packs, {} among them", leaked.len(), leaked[0]);
            self.oracle.violations.push(Violation::Leaked(packs));
        }
        let available: BTreeSet<NarIndex> = { self.members.iter() }
            .filter(|member| member.state != MemberPowerState::Dead)
            .flat_map(|member| member.stored_nars.iter().copied())
            .collect();
        for (dot, is_durable) in live {
            let nar = self.nar_of(&dot);
            if !is_durable && nar.is_some_and(|nar| available.contains(&nar)) {
                let record = format!("record {dot:?} of path {nar:?}");
                self.oracle.violations.push(Violation::NotDurable(record));
                return;
            }
        }
    }
}
