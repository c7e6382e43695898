//! A state machine, without I/O, that makes uploaded paths durable.
//!
//! It writes their references to the journal, and only then checks that the packs exist and are not condemned. The
//! collector condemns first and then looks for references, so one of the two always sees the other.

use std::collections::BTreeSet;

use attic_store::PackId;

use crate::collector::condemnation_reader::{BadCondemnation, CondemnationReader};
use crate::ids::{NodeId, RecordId};
use crate::journal::{Condemnations, PackReference};

/// The state of a keeper between two requests, while it makes paths durable.
///
/// After a failed request, drop the writer and start over, choosing packs again. Its references stay in the journal and
/// may name packs that get deleted. That is harmless, since no record was declared durable through them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum DurabilityStateMachine {
    WriteReferences(WriteReferencesStep),
    List(ListCondemnationKeysStep),
    Read(ReadCondemnedPacksStep),
    CheckPacks(CheckPacksStep),
    Done(DurabilityResult),
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteReferencesStep {
    references: Vec<PackReference>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ListCondemnationKeysStep {
    references: Vec<PackReference>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadCondemnedPacksStep {
    references: Vec<PackReference>,
    reader: CondemnationReader,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckPacksStep {
    references: Vec<PackReference>,
    packs: BTreeSet<PackId>,
    condemned: BTreeSet<PackId>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct DurabilityResult {
    pub durable: Vec<RecordId>,
    /// Condemned or missing packs. Records that refer to them need other packs.
    pub unreliable: BTreeSet<PackId>,
}

impl DurabilityStateMachine {
    /// Starts with the records' references. The bucket must have acknowledged all new packs.
    pub fn new(references: Vec<PackReference>) -> Self {
        Self::WriteReferences(WriteReferencesStep { references })
    }
}

impl WriteReferencesStep {
    pub fn references(&self) -> &[PackReference] {
        &self.references
    }

    /// Advances after the bucket acknowledged all references.
    pub fn written(self) -> DurabilityStateMachine {
        let references = self.references;
        DurabilityStateMachine::List(ListCondemnationKeysStep { references })
    }
}

impl ListCondemnationKeysStep {
    /// Continues with all keys below [`CONDEMNATIONS`](crate::journal::CONDEMNATIONS), from a
    /// listing started after the references were written.
    pub fn listed<'a>(
        self,
        keys: impl IntoIterator<Item = &'a str>,
    ) -> Result<DurabilityStateMachine, BadCondemnation> {
        let reader = CondemnationReader::from_listing(keys.into_iter().collect())?;
        Ok(next_step(self.references, reader))
    }
}

impl ReadCondemnedPacksStep {
    pub fn next(&self) -> (&NodeId, &str) {
        self.reader.next()
    }

    /// Continues with the object's content. If it is missing, a newer version replaced it: drop the writer.
    pub fn read(mut self, condemnations: &Condemnations) -> DurabilityStateMachine {
        self.reader.read(condemnations, packs(&self.references));
        next_step(self.references, self.reader)
    }
}

fn next_step(references: Vec<PackReference>, reader: CondemnationReader) -> DurabilityStateMachine {
    if !reader.is_done() {
        return DurabilityStateMachine::Read(ReadCondemnedPacksStep { references, reader });
    }
    let condemned = reader.condemned;
    let unchecked = packs(&references).filter(|pack| !condemned.contains(pack));
    DurabilityStateMachine::CheckPacks(CheckPacksStep {
        packs: unchecked.collect(),
        references,
        condemned,
    })
}

impl CheckPacksStep {
    pub fn packs(&self) -> &BTreeSet<PackId> {
        &self.packs
    }

    /// Continues with the packs that exist. All checks must start after the condemnations were read.
    pub fn checked(self, existing: &BTreeSet<PackId>) -> DurabilityStateMachine {
        let mut unreliable = self.condemned;
        unreliable.extend(self.packs.difference(existing));
        let is_intact = |reference: &&PackReference| {
            let mut packs = reference.packs.iter();
            packs.all(|(pack, _)| !unreliable.contains(pack))
        };
        let durable = self.references.iter().filter(is_intact);
        DurabilityStateMachine::Done(DurabilityResult {
            durable: durable.map(|reference| reference.dot).collect(),
            unreliable,
        })
    }
}

fn packs(references: &[PackReference]) -> impl Iterator<Item = PackId> {
    let packs = references.iter().flat_map(|reference| &reference.packs);
    packs.map(|(pack, _)| *pack)
}
