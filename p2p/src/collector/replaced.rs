//! The checks before a collector deletes a pack that another reference replaces.

use std::collections::BTreeSet;

use attic_store::PackId;

use crate::collector::claims::Claims;
use crate::collector::reading::Reading;
use crate::collector::{Collector, ReadJournals};
use crate::ids::NodeId;
use crate::journal::Condemnations;

/// The next step is listing all condemnation keys.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ListCondemnations {
    review: Review,
}

/// The next step is reading condemnations.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct ReadCondemnations {
    review: Review,
    reading: Reading,
}

/// The next step is checking that the replacement packs exist.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct CheckReplacements {
    review: Review,
    packs: BTreeSet<PackId>,
}

/// The condemned packs under review, with the claims on them that the journals hold.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct Review {
    pub(super) step: ReadJournals,
    pub(super) claims: Claims,
}

impl Review {
    /// Goes on to check the alternatives, if there are any.
    pub(super) fn compare(self) -> Collector {
        if self.claims.alternatives().is_empty() {
            self.doom()
        } else {
            Collector::List(ListCondemnations { review: self })
        }
    }

    fn read(mut self, reading: Reading) -> Collector {
        if !reading.is_done() {
            return Collector::Read(ReadCondemnations {
                review: self,
                reading,
            });
        }
        self.claims = self.claims.without(&reading.condemned);
        let packs = self.claims.alternatives();
        if packs.is_empty() {
            self.doom()
        } else {
            Collector::CheckPacks(CheckReplacements {
                review: self,
                packs,
            })
        }
    }

    /// Drops all alternatives, since an unreadable object may condemn any of them.
    fn without_alternatives(mut self) -> Collector {
        let all = self.claims.alternatives();
        self.claims = self.claims.without(&all);
        self.doom()
    }

    fn doom(self) -> Collector {
        self.step.doom(&self.claims.saved)
    }
}

impl ListCondemnations {
    /// Continues with all keys below [`CONDEMNATIONS`](crate::journal::CONDEMNATIONS), from a
    /// listing started after the journals were read. An unrecognised key saves all referenced
    /// packs.
    pub fn listed<'a>(self, keys: impl IntoIterator<Item = &'a str>) -> Collector {
        match Reading::listed(keys.into_iter().collect()) {
            Ok(reading) => self.review.read(reading),
            Err(_) => self.review.without_alternatives(),
        }
    }
}

impl ReadCondemnations {
    /// The keeper and key of the next object to read. Includes this keeper's own.
    pub fn next(&self) -> (&NodeId, &str) {
        self.reading.next()
    }

    /// Continues with the object's content.
    pub fn read(mut self, condemnations: &Condemnations) -> Collector {
        let packs = self.review.claims.alternatives();
        self.reading.read(condemnations, packs.into_iter());
        self.review.read(self.reading)
    }

    /// Saves all referenced packs, because the object is damaged or was replaced by a newer
    /// version.
    pub fn unreadable(self) -> Collector {
        self.review.without_alternatives()
    }
}

impl CheckReplacements {
    /// The packs to check for existence.
    pub fn packs(&self) -> &BTreeSet<PackId> {
        &self.packs
    }

    /// Continues with the packs that exist. All checks must start after the condemnations were
    /// read.
    pub fn checked(mut self, there: &BTreeSet<PackId>) -> Collector {
        let gone: BTreeSet<PackId> = self.packs.difference(there).copied().collect();
        self.review.claims = self.review.claims.without(&gone);
        self.review.doom()
    }
}
