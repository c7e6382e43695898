//! Tracks which path records still need condemned packs. A condemned pack is saved unless each record that needs it has
//! an alternative.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::PackId;

/// The dependencies that save condemned packs, and their alternatives.
///
/// **Memory**: 4 bytes per pack of each alternative. Resolved dependencies take no memory.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct DependenciesOnPacks {
    /// Condemned packs needed by records without an alternative.
    pub(super) saved: BTreeSet<PackId>,
    open: Vec<RecordDependency>,
    /// The packs that the unresolved dependencies in `open` name, by their numbers.
    packs: BTreeMap<u32, PackId>,
}

/// One record's dependency on condemned packs. Packs are identified by number.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) struct RecordDependency {
    /// The condemned packs that the record's references name.
    pub(super) needs: Vec<u32>,
    /// The record's references that use no condemned pack. One intact reference is enough.
    pub(super) alternatives: Vec<Vec<u32>>,
}

impl DependenciesOnPacks {
    /// Starts with all dependencies unresolved. `pack` maps the packs' numbers, which save memory, to their ids.
    pub(super) fn new(open: Vec<RecordDependency>, pack: impl Fn(u32) -> PackId) -> Self {
        let numbers = open.iter().flat_map(RecordDependency::packs);
        let packs = numbers.map(|number| (number, pack(number))).collect();
        let saved = BTreeSet::new();
        Self { saved, open, packs }.resolve()
    }

    pub(super) fn alternative_packs(&self) -> BTreeSet<PackId> {
        let dependencies = self.open.iter();
        let numbers = dependencies.flat_map(|dependency| dependency.alternatives.iter().flatten());
        numbers.map(|number| self.packs[number]).collect()
    }

    /// Drops the alternatives that rely on one of these packs, which are missing or condemned by another collector.
    pub(super) fn without(mut self, unreliable: &BTreeSet<PackId>) -> Self {
        let is_reliable = |number: &u32| !unreliable.contains(&self.packs[number]);
        for RecordDependency { alternatives, .. } in &mut self.open {
            alternatives.retain(|packs| packs.iter().all(is_reliable));
        }
        self.resolve()
    }

    /// Saves the packs of dependencies without an alternative, and drops the dependencies whose packs are all saved.
    fn resolve(mut self) -> Self {
        for dependency in &self.open {
            if dependency.alternatives.is_empty() {
                let needs = dependency.needs.iter().map(|number| self.packs[number]);
                self.saved.extend(needs);
            }
        }
        let is_saved = |number: &u32| self.saved.contains(&self.packs[number]);
        self.open
            .retain(|dependency| !dependency.needs.iter().all(is_saved));
        let used: BTreeSet<u32> = self.open.iter().flat_map(RecordDependency::packs).collect();
        self.packs.retain(|number, _| used.contains(number));
        self
    }
}

impl RecordDependency {
    fn packs(&self) -> impl Iterator<Item = u32> {
        let alternatives = self.alternatives.iter().flatten();
        self.needs.iter().chain(alternatives).copied()
    }
}
