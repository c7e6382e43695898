//! A state machine that makes uploaded paths durable in the bucket. It writes their *references* (the packs that each
//! needs), and then checks that these packs exist and are not *condemned* (announced for deletion).

use std::collections::BTreeSet;

use attic_store::PackId;

use crate::collector::reading::{Reading, Unreadable};
use crate::ids::{Dot, NodeId};
use crate::journal::{Condemnations, Reference};

/// The state of a keeper (a member that writes the bucket) between two requests, while it makes paths durable.
///
/// After a failed request, drop the writer and start over, choosing packs again. Its references stay in the journal and
/// may name packs that get deleted. That is harmless, since no record was declared durable through them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Writer {
    /// Write the references.
    WriteReferences(WriteReferences),
    /// List all condemnation keys.
    List(List),
    /// Read the condemnations.
    Read(Read),
    /// Check that the packs exist.
    CheckPacks(CheckPacks),
    /// Finished.
    Done(Done),
}

/// The next step is writing the references.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteReferences {
    references: Vec<Reference>,
}

/// The next step is listing all condemnation keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct List {
    references: Vec<Reference>,
}

/// The next step is reading condemnations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Read {
    references: Vec<Reference>,
    reading: Reading,
}

/// The next step is checking that the packs exist.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckPacks {
    references: Vec<Reference>,
    packs: BTreeSet<PackId>,
    condemned: BTreeSet<PackId>,
}

/// The result of a writer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Done {
    /// The durable records.
    pub durable: Vec<Dot>,
    /// Condemned or missing packs. Records that refer to them need other packs.
    pub unreliable: BTreeSet<PackId>,
}

impl Writer {
    /// Starts with the records' references. The bucket must have acknowledged all new packs.
    pub fn new(references: Vec<Reference>) -> Writer {
        Writer::WriteReferences(WriteReferences { references })
    }
}

impl WriteReferences {
    /// The references to write to the journal.
    pub fn references(&self) -> &[Reference] {
        &self.references
    }

    /// Advances after the bucket acknowledged all references.
    pub fn written(self) -> Writer {
        Writer::List(List {
            references: self.references,
        })
    }
}

impl List {
    /// Continues with all keys below [`CONDEMNATIONS`](crate::journal::CONDEMNATIONS), from a
    /// listing started after the references were written.
    pub fn listed<'a>(self, keys: impl IntoIterator<Item = &'a str>) -> Result<Writer, Unreadable> {
        let reading = Reading::listed(keys.into_iter().collect())?;
        Ok(read(self.references, reading))
    }
}

impl Read {
    /// The keeper and key of the next object to read.
    pub fn next(&self) -> (&NodeId, &str) {
        self.reading.next()
    }

    /// Continues with the object's content. If it is missing, a newer version replaced it: drop the writer.
    pub fn read(mut self, condemnations: &Condemnations) -> Writer {
        self.reading.read(condemnations, packs(&self.references));
        read(self.references, self.reading)
    }
}

fn read(references: Vec<Reference>, reading: Reading) -> Writer {
    if !reading.is_done() {
        return Writer::Read(Read {
            references,
            reading,
        });
    }
    let condemned = reading.condemned;
    let unchecked = packs(&references).filter(|pack| !condemned.contains(pack));
    Writer::CheckPacks(CheckPacks {
        packs: unchecked.collect(),
        references,
        condemned,
    })
}

impl CheckPacks {
    /// The packs to check for existence.
    pub fn packs(&self) -> &BTreeSet<PackId> {
        &self.packs
    }

    /// Continues with the packs that exist. All checks must start after the condemnations were read.
    pub fn checked(self, there: &BTreeSet<PackId>) -> Writer {
        let mut unreliable = self.condemned;
        unreliable.extend(self.packs.difference(there));
        let holds = |reference: &&Reference| {
            let mut packs = reference.packs.iter();
            packs.all(|(pack, _)| !unreliable.contains(pack))
        };
        let durable = self.references.iter().filter(holds);
        Writer::Done(Done {
            durable: durable.map(|reference| reference.dot).collect(),
            unreliable,
        })
    }
}

fn packs(references: &[Reference]) -> impl Iterator<Item = PackId> {
    let packs = references.iter().flat_map(|reference| &reference.packs);
    packs.map(|(pack, _)| *pack)
}
