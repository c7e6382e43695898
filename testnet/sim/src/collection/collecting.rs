//! Models the order in which a keeper sends requests to collect garbage.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::collector::{
    ClockReadings, CollectionPlan, Collector, PlanInput, RecordLiveness, RepackReason,
    SafetyLimits, outdated_keys,
};
use attic_p2p::ids::RecordId;
use attic_p2p::journal::{
    CONDEMNATIONS, Condemnations, JOURNALS, newest_condemnations, parse_entry_key,
};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::segment::Segment;
use attic_store::PackId;

use crate::collection::bucket::{BucketMutation, SimulatedObject};
use crate::collection::member::{KeeperDriver, SimulatedMember, live_records};
use crate::collection::setting::Mutant;
use crate::collection::steps::{CollectionPhase, ForeignCondemnedPacks, PackWorklist};
use crate::collection::{COLLECT_EVERY, CollectionEvent, CollectionSimulation, MemberIndex};

impl CollectionSimulation {
    pub(super) fn continue_collecting(&mut self, who: MemberIndex) {
        let Some(mut keeper) = self.members[who].keeper.take() else {
            return;
        };
        keeper.collecting = match keeper.collecting.take() {
            None if self.has_mutant(Mutant::CollectsNothing) => None,
            None => self.begin_collecting(who),
            Some(collecting) => self.step_collecting(who, &mut keeper, collecting),
        };
        let is_over = keeper.collecting.is_none();
        self.members[who].keeper = Some(keeper);
        let pause = match (is_over, self.is_quiet) {
            (true, true) => Duration::from_hours(3),
            (true, false) => self.random_duration(Duration::from_secs(1), 2 * COLLECT_EVERY),
            (false, _) => self.request_time(),
        };
        let incarnation = self.members[who].incarnation;
        self.events
            .after(pause, CollectionEvent::Collect { who, incarnation });
        self.maybe_crash(who);
    }

    /// Reads all condemnations.
    fn begin_collecting(&mut self, who: MemberIndex) -> Option<CollectionPhase> {
        self.reach_bucket()?;
        let member = &self.members[who];
        let keys = self.bucket.keys(CONDEMNATIONS);
        let mut others = Vec::new();
        let mut own = Collector::resume(0, []);
        for (keeper, newest) in newest_condemnations(keys.iter().map(String::as_str)) {
            let read = |key: &&str| self.bucket.condemnations(key).map(Arc::unwrap_or_clone);
            let sets: Vec<_> = newest.keys.iter().map(read).collect::<Option<_>>()?;
            if keeper == member.node {
                own = if self.has_mutant(Mutant::ForgetsCondemnations) {
                    Collector::resume(newest.version, [])
                } else {
                    Collector::resume(newest.version, &sets)
                };
            } else {
                others.extend(sets.iter().flat_map(Condemnations::packs));
            }
        }
        Some(CollectionPhase::Journals(others, own))
    }

    /// Makes the next request; `None` when the run is over, or given up.
    fn step_collecting(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
        collecting: CollectionPhase,
    ) -> Option<CollectionPhase> {
        self.reach_bucket()?;
        match collecting {
            CollectionPhase::Journals(others, own) => {
                self.read_journals(who, keeper)?;
                Some(CollectionPhase::Plan(others, own))
            }
            CollectionPhase::Plan(others, own) => {
                let planned = self.plan(who, keeper, &others);
                Some(CollectionPhase::Carry(planned, own))
            }
            CollectionPhase::Carry(drive, own) => {
                self.write_entry(who, keeper, Vec::new())?;
                Some(CollectionPhase::Drive(drive, own))
            }
            CollectionPhase::Drive(drive, collector) => {
                self.step_collector(who, keeper, drive, collector)
            }
            CollectionPhase::CarryRecheck(drive, look, live) => {
                self.write_entry(who, keeper, Vec::new())?;
                let references = &keeper.journal_contents.references;
                let collector = look.read(references, |dot| self.liveness(who, &live, dot));
                Some(CollectionPhase::Drive(drive, collector))
            }
            CollectionPhase::Rewrite(writing) => {
                let writing = self.step_writing(who, keeper, writing)?;
                Some(CollectionPhase::Rewrite(writing))
            }
        }
    }

    /// Reads new journal entries and applies their log segments. `None` if the member cannot catch
    /// up with the journals.
    fn read_journals(&mut self, who: MemberIndex, keeper: &mut KeeperDriver) -> Option<()> {
        let known = &mut keeper.journal_contents;
        for key in self.bucket.keys(JOURNALS) {
            if known.read.contains(&key) {
                continue;
            }
            let entry = self.bucket.entry(&key)?;
            for reference in &entry.references {
                known.references.add(reference).ok()?;
            }
            for bytes in &entry.segments {
                let segment = Segment::decode(bytes.clone().into()).ok()?;
                known.unfolded.push(segment);
            }
            if let Some((whose, number)) = parse_entry_key(&key)
                && whose == self.members[who].node
            {
                keeper.entries = keeper.entries.max(number + 1);
            }
            known.read.insert(key);
        }
        if self.has_mutant(Mutant::TakesUnknownForDead) {
            return Some(());
        }
        let member = &mut self.members[who];
        let is_unapplied = |member: &SimulatedMember, segment: &Segment| {
            member.directory.seq(segment.head().node) < segment.head().seq
        };
        known
            .unfolded
            .retain(|segment| is_unapplied(member, segment));
        member.apply_segments(&known.unfolded);
        known
            .unfolded
            .retain(|segment| is_unapplied(member, segment));
        known.unfolded.is_empty().then_some(())
    }

    fn liveness(
        &self,
        who: MemberIndex,
        live: &BTreeMap<RecordId, bool>,
        dot: &RecordId,
    ) -> RecordLiveness {
        let member = &self.members[who];
        let liveness = match live.get(dot) {
            Some(true) => RecordLiveness::Durable,
            Some(false) => RecordLiveness::Live,
            None => {
                let liveness = member.directory.liveness(&member.log, *dot);
                liveness.expect("memory does not fail")
            }
        };
        match liveness {
            RecordLiveness::Unknown if self.has_mutant(Mutant::TakesUnknownForDead) => {
                RecordLiveness::Dead
            }
            other => other,
        }
    }

    fn plan(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
        others: &ForeignCondemnedPacks,
    ) -> PackWorklist {
        let live = live_records(&self.members[who].directory);
        let listed = self.bucket.list_packs();
        let input = PlanInput {
            listed: &listed,
            references: &keeper.journal_contents.references,
            damaged: &[],
            damaged_packs: &[],
            condemned: others,
            allowed: &[],
            now: ClockReadings {
                server: UnixTime(self.server_time()),
                own: UnixTime(self.own_time(who)),
            },
            limits: SafetyLimits {
                share_max_percent: 100,
                ..SafetyLimits::default()
            },
        };
        let plan = CollectionPlan::new(input, |dot| self.liveness(who, &live, dot));
        let now = self.own_time(who);
        let grace = self.setting.grace.as_secs();
        let since = |pack| keeper.dead.get(&pack).map_or(now, |since| now.min(*since));
        keeper.dead = plan.garbage().map(|pack| (pack, since(pack))).collect();
        let mut drive = PackWorklist::default();
        if plan.abort_reasons.is_empty() {
            let is_ripe = |pack: &PackId| now - keeper.dead[pack] >= grace;
            drive.garbage.extend(plan.garbage().filter(is_ripe));
            let sparse = plan
                .packs_to_repack()
                .filter(|(_, why)| *why == RepackReason::Sparse);
            drive.sparse.extend(sparse.map(|(pack, _)| pack));
        }
        drive
    }

    fn step_collector(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
        mut drive: PackWorklist,
        collector: Collector,
    ) -> Option<CollectionPhase> {
        let collector = match collector {
            Collector::Idle(idle) => {
                if drive.garbage.is_empty() {
                    return self.end_collecting(who, keeper, &drive.sparse);
                }
                idle.condemn(std::mem::take(&mut drive.garbage))
            }
            Collector::Write(write) => {
                let random = self.random.bits() as u32;
                let key = write.key(&self.members[who].node, random);
                let sets = write.condemnations().clone();
                let rechecked = std::mem::take(&mut drive.rechecked);
                self.counts.saved += rechecked.difference(&sets.doomed).count() as u64;
                let object = SimulatedObject::Condemnations(Arc::new(sets));
                self.send(BucketMutation::Put(key, object))?;
                write.written()
            }
            Collector::ReadJournals(look) => {
                if !self.has_mutant(Mutant::LooksOnlyOnce) {
                    self.read_journals(who, keeper)?;
                }
                drive.rechecked.clone_from(look.condemned());
                let live = live_records(&self.members[who].directory);
                return Some(CollectionPhase::CarryRecheck(drive, look, live));
            }
            Collector::List(list) if self.has_mutant(Mutant::TrustsOtherReferences) => {
                list.listed([])
            }
            Collector::List(list) => {
                list.listed(self.bucket.keys(CONDEMNATIONS).iter().map(String::as_str))
            }
            Collector::Read(read) => {
                let sets = self.bucket.condemnations(read.next().1)?;
                read.read(&sets)
            }
            Collector::CheckPacks(check) => {
                let there = if self.has_mutant(Mutant::TrustsOtherReferences) {
                    check.packs().clone()
                } else {
                    self.bucket.existing_packs(check.packs())
                };
                check.checked(&there)
            }
            Collector::Delete(delete) => {
                for pack in delete.left() {
                    self.send(BucketMutation::Delete(pack.object_key()))?;
                }
                delete.checked(|pack| self.bucket.pack(pack).is_some())
            }
        };
        Some(CollectionPhase::Drive(drive, collector))
    }

    /// Deletes outdated condemnation versions and starts rewriting sparse packs.
    fn end_collecting(
        &mut self,
        who: MemberIndex,
        keeper: &KeeperDriver,
        sparse: &BTreeSet<PackId>,
    ) -> Option<CollectionPhase> {
        let keys = self.bucket.keys(CONDEMNATIONS);
        let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
        for key in outdated_keys(&self.members[who].node, &keys) {
            self.send(BucketMutation::Delete(key.to_owned()));
        }
        let dots = keeper.journal_contents.references.records_of(sparse);
        let live = live_records(&self.members[who].directory);
        let items = dots.into_iter().filter_map(|dot| {
            let liveness = self.liveness(who, &live, &dot);
            let nar = self.nar_of(&dot)?;
            matches!(liveness, RecordLiveness::Live | RecordLiveness::Durable).then_some((dot, nar))
        });
        let items: Vec<_> = items
            .filter(|(_, nar)| self.members[who].stored_nars.contains(nar))
            .collect();
        self.counts.rewritten += items.len() as u64;
        let writing = self.write_batch(keeper, items, sparse)?;
        Some(CollectionPhase::Rewrite(writing))
    }
}
