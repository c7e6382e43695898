//! Deletes unused packs from the S3 bucket, while uploads may start to rely on them.
//!
//! For each path record that a keeper uploads, it adds a reference to its [`journal`](crate::journal). To delete a
//! pack, it first condemns it. It then either *saves* the pack, which withdraws the condemnation, or *dooms* it, which
//! is irrevocable.
//!
//! Does no I/O. Each state names the next bucket request, and only its response leads to the next state. This enforces
//! the order that safety depends on:
//!
//! - a writer ([`DurabilityStateMachine`]) writes a reference *and then* checks the condemnations and that the packs
//!   exist. If both checks pass, it declares the record durable;
//! - a [`Collector`] condemns packs *and then* looks for references. It deletes unreferenced packs *and then* confirms
//!   that they are gone before it drops them from its condemnations.
//!
//! Each side writes before it reads, so either the writer sees the condemnation (or the missing pack), or the collector
//! sees the reference. No clocks, locks or conditional writes are needed, whatever requests fail. A deleted pack must
//! never reappear, so names are not reused ([`attic_store::PackId`]), and no upload is retried under the same name.
//!
//! # Rewritten records
//!
//! A record whose NAR was uploaded again has several references, and needs only one. So a pack that it refers to may be
//! deleted if the record has an *alternative*: another reference whose packs all exist and are condemned by no keeper.
//! A collector condemns, *then* reads the journals, *then* all keepers' condemnations, and *then* checks that the
//! alternative's packs exist. If a record has no alternative, all of its condemned packs are saved.
//!
//! Concurrent collectors cannot break all references of a record. Suppose that keeper 1 deletes a pack of reference A,
//! relying on the alternative B, and that keeper 2 deletes a pack of B:
//!
//! - Keeper 1 saw B's pack neither condemned nor doomed, and then saw that it existed. A doomed pack stays in the
//!   condemnations until it is gone, so keeper 2 condemned it only after keeper 1 had condemned A's pack and found B.
//! - Keeper 2 read the journals later still, so it found B too, and must have relied on a third reference.
//!
//! Each condemnation in this chain is later than the previous one, so the chain has no cycle, and ends at a reference
//! that loses nothing. A durable record thus keeps its data, even if no writer has ever checked that last reference.
//!
//! [`PackReferenceIndex`] maps records to packs, and a [`CollectionPlan`] selects the packs to delete. Safety does not
//! depend on the plan being correct or current.
//!
//! # Versions
//!
//! A keeper writes each change of its [`Condemnations`] as a new object with the next version number. The highest
//! version counts, or the union if several objects have that number. If a restarted keeper finds version n, a write
//! from before the restart may still arrive as n + 1, but no higher. So the keeper's own n + 1 only repeats version n,
//! and it saves or deletes no pack until n + 2 has superseded any late write. No state is needed outside the bucket.

use std::collections::BTreeSet;

use attic_store::PackId;

use crate::collector::condemnation_reader::CondemnationReader;
use crate::collector::dependencies::DependenciesOnPacks;
use crate::ids::{NodeId, RecordId};
use crate::journal::{Condemnations, condemnations_key, parse_condemnations_key};

pub use crate::collector::condemnation_reader::BadCondemnation;

pub use crate::collector::plan::{
    ClockReadings, CollectionPlan, KeepReason, ListedPack, PackState, PlanInput, PlanTotals,
    RepackReason, SafetyLimits, StopReason,
};
pub use crate::collector::references::{PackReferenceIndex, ReferenceOverflow};
pub use crate::collector::writer::{
    CheckPacksStep, DurabilityResult, DurabilityStateMachine, ListCondemnationKeysStep,
    ReadCondemnedPacksStep, WriteReferencesStep,
};
pub use crate::directory::RecordLiveness;

mod condemnation_reader;
mod dependencies;
mod plan;
mod references;
mod writer;

/// The state of a collecting keeper between two requests.
///
/// After any failed request, whether or not it took effect, drop the collector and restart with [`Collector::resume`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Collector {
    /// Nothing is condemned.
    Idle(IdleStep),
    /// Write the next version of this keeper's condemnations.
    Write(WriteCondemnationsStep),
    ReadJournals(ReadJournalsStep),
    /// List all condemnation keys: records that need condemned packs may have another reference.
    List(ListCondemnationsStep),
    Read(ReadCondemnationsStep),
    /// Check that the packs of those other references exist.
    CheckPacks(CheckReplacementsStep),
    Delete(DeletePacksStep),
}

/// The collector is idle: nothing is condemned.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct IdleStep {
    version: u64,
}

/// The next step is writing a new version of this keeper's condemnations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct WriteCondemnationsStep {
    version: u64,
    sets: Condemnations,
    /// Whether every pack has been saved or doomed, so that deletion may follow this write. It is false for a version
    /// that condemns new packs, and for the first version after a restart.
    is_decided: bool,
}

/// The next step is reading the journals for references to condemned packs.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadJournalsStep {
    version: u64,
    sets: Condemnations,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ListCondemnationsStep {
    review: PacksUnderReview,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadCondemnationsStep {
    review: PacksUnderReview,
    reader: CondemnationReader,
}

/// The next step is checking that the packs of the records' alternatives exist.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckReplacementsStep {
    review: PacksUnderReview,
    packs: BTreeSet<PackId>,
}

/// The condemned packs under review, with the journal records that depend on them.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct PacksUnderReview {
    step: ReadJournalsStep,
    dependencies: DependenciesOnPacks,
}

/// The next step is deleting packs, which can no longer be saved.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct DeletePacksStep {
    version: u64,
    doomed: BTreeSet<PackId>,
    left: BTreeSet<PackId>,
}

impl Collector {
    /// Starts or restarts from this keeper's state in the bucket: its highest version number (0 if absent) and the
    /// contents of all keys with that number.
    pub fn resume<'a>(version: u64, newest: impl IntoIterator<Item = &'a Condemnations>) -> Self {
        let mut sets = Condemnations::default();
        for one in newest {
            sets.condemned.extend(&one.condemned);
            sets.doomed.extend(&one.doomed);
        }
        // If the objects disagree, the doom came from a late write, which no deletion followed. So it is decided anew.
        sets.doomed.retain(|pack| !sets.condemned.contains(pack));
        if sets == Condemnations::default() {
            return Self::Idle(IdleStep { version });
        }
        write_next_version(version, sets, false)
    }
}

impl IdleStep {
    /// Condemns packs, [`CONDEMNED_MAX`] at most; no more are taken from `packs`.
    ///
    /// Each pack must have appeared in a listing. Otherwise its upload may still be in flight, and
    /// its absence would not prove deletion.
    ///
    /// If a pack is unused because its paths were removed, the log records of those removals must be backed up in a
    /// journal. Otherwise a removal could be lost with its member, and the path could reappear without its packs.
    pub fn condemn(self, packs: impl IntoIterator<Item = PackId>) -> Collector {
        let condemned: BTreeSet<PackId> = packs.into_iter().take(CONDEMNED_MAX).collect();
        if condemned.is_empty() {
            return Collector::Idle(self);
        }
        let doomed = BTreeSet::new();
        write_next_version(self.version, Condemnations { condemned, doomed }, false)
    }
}

impl WriteCondemnationsStep {
    /// The key for a single write attempt. `random` must differ each time.
    pub fn key(&self, keeper: &NodeId, random: u32) -> String {
        condemnations_key(keeper, self.version, random)
    }

    pub fn version(&self) -> u64 {
        self.version
    }

    pub fn condemnations(&self) -> &Condemnations {
        &self.sets
    }

    /// Advances after the bucket acknowledged the write.
    pub fn written(self) -> Collector {
        let Self { version, sets, .. } = self;
        if !self.is_decided {
            // After a restart with only doomed packs, nothing is left to decide, but deletion must wait for n + 2.
            if sets.condemned.is_empty() {
                return write_next_version(version, sets, true);
            }
            return Collector::ReadJournals(ReadJournalsStep { version, sets });
        }
        if sets.doomed.is_empty() {
            return Collector::Idle(IdleStep { version });
        }
        Collector::Delete(DeletePacksStep {
            version,
            left: sets.doomed.clone(),
            doomed: sets.doomed,
        })
    }
}

impl ReadJournalsStep {
    pub fn condemned(&self) -> &BTreeSet<PackId> {
        &self.sets.condemned
    }

    /// Dooms unreferenced packs and looks for alternatives to referenced packs. `references` must cover all journals,
    /// from listings started after the version was written.
    pub fn read(
        self,
        references: &PackReferenceIndex,
        liveness: impl FnMut(&RecordId) -> RecordLiveness,
    ) -> Collector {
        let dependencies = references.dependencies(&self.sets, liveness);
        let step = self;
        PacksUnderReview { step, dependencies }.check_alternatives()
    }

    /// Saves all condemned packs, because an unreadable journal object may refer to them.
    pub fn unreadable(self) -> Collector {
        let all = self.sets.condemned.clone();
        self.doom(&all)
    }

    /// Dooms the condemned packs that are not in `saved`.
    fn doom(mut self, saved: &BTreeSet<PackId>) -> Collector {
        let condemned = std::mem::take(&mut self.sets.condemned);
        self.sets.doomed.extend(condemned.difference(saved));
        write_next_version(self.version, self.sets, true)
    }
}

fn write_next_version(version: u64, sets: Condemnations, is_decided: bool) -> Collector {
    Collector::Write(WriteCondemnationsStep {
        version: version + 1,
        sets,
        is_decided,
    })
}

impl PacksUnderReview {
    /// Lists the condemnations if a record may have an alternative. Otherwise it dooms the unreferenced packs at once.
    fn check_alternatives(self) -> Collector {
        if self.dependencies.alternative_packs().is_empty() {
            self.doom()
        } else {
            Collector::List(ListCondemnationsStep { review: self })
        }
    }

    /// Once all condemnations are read, drops the alternatives that any keeper condemns, and has the rest checked.
    fn read(self, reader: CondemnationReader) -> Collector {
        let mut review = self;
        if !reader.is_done() {
            return Collector::Read(ReadCondemnationsStep { review, reader });
        }
        review.dependencies = review.dependencies.without(&reader.condemned);
        let packs = review.dependencies.alternative_packs();
        if packs.is_empty() {
            review.doom()
        } else {
            Collector::CheckPacks(CheckReplacementsStep { review, packs })
        }
    }

    /// Drops all alternatives, since an unreadable object may condemn any of them.
    fn without_alternatives(mut self) -> Collector {
        let all = self.dependencies.alternative_packs();
        self.dependencies = self.dependencies.without(&all);
        self.doom()
    }

    fn doom(self) -> Collector {
        self.step.doom(&self.dependencies.saved)
    }
}

impl ListCondemnationsStep {
    /// Continues with all keys below [`CONDEMNATIONS`](crate::journal::CONDEMNATIONS), from a listing started after the
    /// journals were read. An unrecognised key saves all referenced packs.
    pub fn listed<'a>(self, keys: impl IntoIterator<Item = &'a str>) -> Collector {
        match CondemnationReader::from_listing(keys.into_iter().collect()) {
            Ok(reader) => self.review.read(reader),
            Err(_) => self.review.without_alternatives(),
        }
    }
}

impl ReadCondemnationsStep {
    /// The keeper and key of the next object to read. Includes this keeper's own.
    pub fn next(&self) -> (&NodeId, &str) {
        self.reader.next()
    }

    /// Continues with the object's content.
    pub fn read(mut self, condemnations: &Condemnations) -> Collector {
        let packs = self.review.dependencies.alternative_packs();
        self.reader.read(condemnations, packs.into_iter());
        self.review.read(self.reader)
    }

    /// Saves all referenced packs, because the object is damaged or was replaced by a newer version.
    pub fn unreadable(self) -> Collector {
        self.review.without_alternatives()
    }
}

impl CheckReplacementsStep {
    pub fn packs(&self) -> &BTreeSet<PackId> {
        &self.packs
    }

    /// Continues with the packs that exist. All checks must start after the condemnations were read.
    pub fn checked(mut self, existing: &BTreeSet<PackId>) -> Collector {
        let gone: BTreeSet<PackId> = self.packs.difference(existing).copied().collect();
        self.review.dependencies = self.review.dependencies.without(&gone);
        self.review.doom()
    }
}

impl DeletePacksStep {
    /// The packs left to delete, in batches of any size. A missing pack counts as deleted.
    pub fn left(&self) -> &BTreeSet<PackId> {
        &self.left
    }

    pub fn doomed(&self) -> &BTreeSet<PackId> {
        &self.doomed
    }

    /// Continues with the packs that still exist. The check must start after the deletions
    /// returned. Once all packs are gone, the condemnations are cleared.
    pub fn checked(mut self, exists: impl Fn(&PackId) -> bool) -> Collector {
        self.left.retain(exists);
        if !self.left.is_empty() {
            return Collector::Delete(self);
        }
        write_next_version(self.version, Condemnations::default(), true)
    }
}

/// The keys of obsolete versions of `keeper`. The two highest versions are kept, since another
/// keeper may have listed them and be about to read them.
pub fn outdated_keys<'a>(keeper: &NodeId, keys: &[&'a str]) -> Vec<&'a str> {
    let own = keys.iter().filter_map(|key| {
        let (writer, version) = parse_condemnations_key(key)?;
        (writer == *keeper).then_some((version, *key))
    });
    let versions: BTreeSet<u64> = own.clone().map(|(version, _)| version).collect();
    let oldest_kept = versions.into_iter().nth_back(1).unwrap_or(0);
    let old = own.filter(|(version, _)| *version < oldest_kept);
    old.map(|(_, key)| key).collect()
}

/// Maximum packs that a keeper condemns at once. Writers read the whole list before each batch.
pub const CONDEMNED_MAX: usize = 16_384;

#[cfg(test)]
mod tests;
