//! Models the order of a keeper's requests when making paths durable.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::collector::DurabilityStateMachine;
use attic_p2p::ids::RecordId;
use attic_p2p::journal::{CONDEMNATIONS, JournalEntry, PackReference, entry_key};
use attic_p2p::record::Record;
use attic_store::PackId;

use crate::collection::bucket::{BucketMutation, CHUNK_LEN, SimulatedObject};
use crate::collection::content::{ChunkNumber, NarIndex};
use crate::collection::member::KeeperDriver;
use crate::collection::setting::Mutant;
use crate::collection::steps::{BatchWritePhase, WriteBatch};
use crate::collection::{CollectionEvent, CollectionSimulation, MemberIndex};

impl CollectionSimulation {
    pub(super) fn continue_writing(&mut self, who: MemberIndex) {
        let Some(mut keeper) = self.members[who].keeper.take() else {
            return;
        };
        keeper.writing = match keeper.writing.take() {
            None => self.begin_writing(who, &mut keeper),
            Some(writing) => self.step_writing(who, &mut keeper, writing),
        };
        let is_idle = keeper.writing.is_none();
        self.members[who].keeper = Some(keeper);
        let pause = match (is_idle, self.is_quiet) {
            (true, true) => Duration::from_mins(20),
            (true, false) => self.random_duration(Duration::from_secs(1), Duration::from_secs(6)),
            (false, _) => self.request_time(),
        };
        let incarnation = self.members[who].incarnation;
        self.events
            .after(pause, CollectionEvent::Write { who, incarnation });
        self.maybe_crash(who);
    }

    /// A random delay until the next request; occasionally very long.
    pub(super) fn request_time(&mut self) -> Duration {
        let most = if self.random.chance(0.03) && !self.is_quiet {
            Duration::from_secs(90)
        } else {
            Duration::from_millis(400)
        };
        self.random_duration(Duration::from_millis(2), most)
    }

    pub(super) fn maybe_crash(&mut self, who: MemberIndex) {
        if !self.is_quiet && self.random.chance(self.setting.crashes) {
            self.crash(who);
        }
    }

    fn begin_writing(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
    ) -> Option<BatchWritePhase> {
        if !keeper.has_listed {
            self.reach_bucket()?;
            let packs = self.bucket.packs();
            keeper.index = packs
                .flat_map(|(pack, chunks, _)| chunks.iter().map(move |chunk| (*chunk, pack)))
                .collect();
            keeper.has_listed = true;
        }
        let member = &self.members[who];
        let waiting =
            member
                .directory
                .non_durable_paths(self.credentials.cache(), None, WAITING_MAX);
        let dots = waiting.into_iter().flat_map(|(_, dots)| dots);
        let items = dots.filter_map(|dot| {
            let nar = self.nar_of(&dot)?;
            member.stored_nars.contains(&nar).then_some((dot, nar))
        });
        let items: Vec<_> = items.take(BATCH_MAX).collect();
        self.write_batch(keeper, items, &BTreeSet::new())
    }

    /// Starts writing records, avoiding the packs in `without`.
    pub(super) fn write_batch(
        &mut self,
        keeper: &KeeperDriver,
        items: Vec<(RecordId, NarIndex)>,
        without: &BTreeSet<PackId>,
    ) -> Option<BatchWritePhase> {
        if items.is_empty() {
            return None;
        }
        let needed: BTreeSet<ChunkNumber> = items
            .iter()
            .flat_map(|(_, nar)| &self.nars[*nar].chunks)
            .copied()
            .collect();
        let mut packs = BTreeMap::new();
        let mut new = Vec::new();
        for chunk in needed {
            match keeper.index.get(&chunk) {
                Some(pack) if !without.contains(pack) => _ = packs.insert(chunk, *pack),
                Some(_) | None => new.push(chunk),
            }
        }
        let mut uploads = Vec::new();
        for chunks in new.chunks(CHUNKS_PER_PACK) {
            let pack = PackId::from_bytes(self.random.bytes(16).try_into().expect("16 bytes"));
            packs.extend(chunks.iter().map(|chunk| (*chunk, pack)));
            uploads.push((pack, chunks.iter().copied().collect()));
        }
        Some(BatchWritePhase::Upload(
            WriteBatch { items, packs },
            uploads,
        ))
    }

    /// Makes the next request; `None` when the batch is through, or given up.
    pub(super) fn step_writing(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
        writing: BatchWritePhase,
    ) -> Option<BatchWritePhase> {
        match writing {
            BatchWritePhase::Upload(batch, mut left) => {
                let Some((pack, chunks)) = left.pop() else {
                    return Some(BatchWritePhase::WriteEntry(batch));
                };
                let object = SimulatedObject::Pack(Arc::new(chunks.clone()));
                if self
                    .send(BucketMutation::Put(pack.object_key(), object))
                    .is_none()
                {
                    keeper.has_listed = false;
                    return None;
                }
                let known = chunks.into_iter().map(|chunk| (chunk, pack));
                keeper.index.extend(known);
                Some(BatchWritePhase::Upload(batch, left))
            }
            BatchWritePhase::WriteEntry(batch) => {
                let references = self.references(&batch);
                self.write_entry(who, keeper, references.clone())?;
                if self.has_mutant(Mutant::TrustsItsIndex) {
                    let dots = references.iter().map(|reference| reference.dot);
                    self.declare_durable(who, dots.collect());
                    return None;
                }
                match DurabilityStateMachine::new(references) {
                    DurabilityStateMachine::WriteReferences(refer) => {
                        Some(BatchWritePhase::Machine(refer.written()))
                    }
                    _ => None,
                }
            }
            BatchWritePhase::Machine(machine) => {
                let machine = self.step_writer(who, keeper, machine)?;
                Some(BatchWritePhase::Machine(machine))
            }
        }
    }

    fn references(&self, batch: &WriteBatch) -> Vec<PackReference> {
        let of = |(dot, nar): &(RecordId, NarIndex)| {
            let mut packs = BTreeMap::new();
            for chunk in &self.nars[*nar].chunks {
                *packs.entry(batch.packs[chunk]).or_insert(0) += CHUNK_LEN;
            }
            let packs = packs.into_iter().collect();
            PackReference { dot: *dot, packs }
        };
        batch.items.iter().map(of).collect()
    }

    /// Writes a journal entry with the log segments added since the previous entry. `None` unless
    /// it was acknowledged.
    pub(super) fn write_entry(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
        references: Vec<PackReference>,
    ) -> Option<()> {
        let member = &self.members[who];
        let node = member.node;
        let unwritten =
            member.segments_after(|node| keeper.journalled_tips.get(&node).copied().unwrap_or(0));
        if unwritten.is_empty() && references.is_empty() {
            return Some(());
        }
        let segments = unwritten.iter().map(|segment| segment.bytes().to_vec());
        let entry = JournalEntry {
            cluster: self.credentials.genesis.cluster_id(),
            keeper: node,
            references,
            segments: segments.collect(),
        };
        let random = self.random.bits() as u32;
        let key = entry_key(&node, keeper.entries, random);
        keeper.entries += 1;
        self.send(BucketMutation::Put(
            key,
            SimulatedObject::Entry(Arc::new(entry)),
        ))?;
        for head in unwritten.iter().map(|segment| segment.head()) {
            keeper.journalled_tips.insert(head.node, head.seq);
        }
        Some(())
    }

    fn step_writer(
        &mut self,
        who: MemberIndex,
        keeper: &mut KeeperDriver,
        machine: DurabilityStateMachine,
    ) -> Option<DurabilityStateMachine> {
        self.reach_bucket()?;
        match machine {
            DurabilityStateMachine::WriteReferences(refer) => Some(refer.written()),
            DurabilityStateMachine::List(list) => {
                let keys = self.bucket.keys(CONDEMNATIONS);
                list.listed(keys.iter().map(String::as_str)).ok()
            }
            DurabilityStateMachine::Read(read) => {
                let sets = self.bucket.condemnations(read.next().1)?;
                Some(read.read(&sets))
            }
            DurabilityStateMachine::CheckPacks(check) => {
                let there = self.bucket.existing_packs(check.packs());
                Some(check.checked(&there))
            }
            DurabilityStateMachine::Done(done) => {
                let unreliable = &done.unreliable;
                keeper.index.retain(|_, pack| !unreliable.contains(pack));
                self.declare_durable(who, done.durable);
                None
            }
        }
    }

    fn declare_durable(&mut self, who: MemberIndex, dots: Vec<RecordId>) {
        if dots.is_empty() {
            return;
        }
        self.counts.durable += dots.len() as u64;
        self.publish(who, Record::Durable(dots));
        self.check_losses("records were called durable");
    }
}

/// Paths scanned per batch.
const WAITING_MAX: usize = 1000;
/// Records made durable at a time.
const BATCH_MAX: usize = 8;
const CHUNKS_PER_PACK: usize = 3;
