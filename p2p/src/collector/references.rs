//! Indexes the journals' references, which tell the collector the packs that each path record needs. A record has
//! several references if its data was stored again.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use attic_store::PackId;
use thiserror::Error;

use crate::collector::dependencies::{DependenciesOnPacks, RecordDependency};
use crate::directory::RecordLiveness;
use crate::ids::{NodeId, RecordId};
use crate::interner::Interner;
use crate::journal::{Condemnations, PackReference};

/// The references of all journals. A reference is never withdrawn, and counts while its record is live. Each is
/// complete, so a record survives as long as the packs of any one of its references do.
///
/// **Memory**: 20 bytes for each reference, 8 for each pack that it names.
#[derive(Debug, Default)]
pub struct PackReferenceIndex {
    nodes: Interner<NodeId, u32>,
    pub(super) packs: Interner<PackId, u32>,
    rows: Vec<ReferenceRow>,
    needs: Vec<NeededPack>,
}

/// A reference, without its packs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ReferenceRow {
    node: u32,
    index: u16,
    seq: u32,
    /// Its packs are the `count` entries of `PackReferenceIndex::needs` from this index on.
    first: u32,
    count: u32,
}

impl ReferenceRow {
    /// The record's id, with the node replaced by its number.
    fn record_key(&self) -> (u32, u32, u16) {
        (self.node, self.seq, self.index)
    }
}

/// A pack that a record needs, by its number in the index, with the bytes that are needed from it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct NeededPack {
    pub(super) pack: u32,
    pub(super) len: u32,
}

/// Too many nodes, packs or references to number. The partial set must not be used for collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("more references than can be kept in memory")]
pub struct ReferenceOverflow;

impl PackReferenceIndex {
    /// Adds a reference from a journal entry. The author is not checked: anyone who can forge a
    /// reference can write to the bucket, and could delete from it directly.
    pub fn add(&mut self, reference: &PackReference) -> Result<(), ReferenceOverflow> {
        let RecordId { node, seq, index } = reference.dot;
        // No record has a sequence number this large, but the packs still count as referenced.
        let Ok(seq) = u32::try_from(seq) else {
            for (pack, _) in &reference.packs {
                self.packs.intern(*pack).ok_or(ReferenceOverflow)?;
            }
            return Ok(());
        };
        let node = self.nodes.intern(node).ok_or(ReferenceOverflow)?;
        let first = u32::try_from(self.needs.len()).map_err(|_| ReferenceOverflow)?;
        for (pack, len) in &reference.packs {
            let pack = self.packs.intern(*pack).ok_or(ReferenceOverflow)?;
            self.needs.push(NeededPack { pack, len: *len });
        }
        let count = self.needs.len() - first as usize;
        let count = u32::try_from(count).map_err(|_| ReferenceOverflow)?;
        self.rows.push(ReferenceRow {
            node,
            index,
            seq,
            first,
            count,
        });
        Ok(())
    }

    /// Finds the records that need a condemned pack and are not known to be dead. For each it lists those packs, and
    /// its alternatives, which must name no condemned or doomed pack.
    pub(super) fn dependencies(
        &self,
        sets: &Condemnations,
        mut liveness: impl FnMut(&RecordId) -> RecordLiveness,
    ) -> DependenciesOnPacks {
        let condemned = self.pack_numbers(&sets.condemned);
        let doomed = self.pack_numbers(&sets.doomed);
        let mut records: BTreeMap<_, Vec<Vec<u32>>> = BTreeMap::new();
        for row in self.rows_needing(&condemned) {
            if !liveness(&self.dot(row)).is_dead() {
                records.entry(row.record_key()).or_default();
            }
        }
        for row in &self.rows {
            if let Some(all) = records.get_mut(&row.record_key()) {
                all.push(self.needs_of(row).iter().map(|need| need.pack).collect());
            }
        }
        let is_safe = |pack: &u32| !condemned.contains(pack) && !doomed.contains(pack);
        let dependency = |mut alternatives: Vec<Vec<u32>>| {
            let named: BTreeSet<u32> = alternatives.iter().flatten().copied().collect();
            let needs = named.into_iter().filter(|pack| condemned.contains(pack));
            // An empty reference is no alternative, since it would let all of the record's packs be deleted.
            alternatives.retain(|packs| !packs.is_empty() && packs.iter().all(is_safe));
            RecordDependency {
                needs: needs.collect(),
                alternatives,
            }
        };
        let dependencies = records.into_values().map(dependency).collect();
        DependenciesOnPacks::new(dependencies, |number| self.packs.name(number))
    }

    /// Returns the records, dead or live, that need any of `packs`. Once the packs are doomed, these records must not
    /// be trusted to be in the bucket: a removed record comes back if the member that removed it loses that right.
    pub fn records_of(&self, packs: &BTreeSet<PackId>) -> BTreeSet<RecordId> {
        let numbers = self.pack_numbers(packs);
        let rows = self.rows_needing(&numbers);
        rows.map(|row| self.dot(row)).collect()
    }

    /// Calls `visit` once for each record, with all of its references.
    pub(super) fn for_each_record(&self, mut visit: impl FnMut(RecordId, &[&[NeededPack]])) {
        let mut order: Vec<u32> = (0..self.rows.len() as u32).collect();
        let key = |row: &u32| self.rows[*row as usize].record_key();
        order.sort_unstable_by_key(key);
        let mut needs = Vec::new();
        for group in order.chunk_by(|one, next| key(one) == key(next)) {
            let rows = group.iter().map(|row| &self.rows[*row as usize]);
            needs.clear();
            needs.extend(rows.map(|row| self.needs_of(row)));
            visit(self.dot(&self.rows[group[0] as usize]), &needs);
        }
    }

    fn rows_needing(&self, packs: &HashSet<u32>) -> impl Iterator<Item = &ReferenceRow> {
        let is_among_packs = |need: &NeededPack| packs.contains(&need.pack);
        let rows = self.rows.iter();
        rows.filter(move |row| self.needs_of(row).iter().any(is_among_packs))
    }

    fn pack_numbers(&self, packs: &BTreeSet<PackId>) -> HashSet<u32> {
        let numbers = packs.iter().filter_map(|pack| self.packs.number(pack));
        numbers.collect()
    }

    fn needs_of(&self, row: &ReferenceRow) -> &[NeededPack] {
        let first = row.first as usize;
        &self.needs[first..first + row.count as usize]
    }

    fn dot(&self, row: &ReferenceRow) -> RecordId {
        RecordId {
            node: self.nodes.name(row.node),
            seq: u64::from(row.seq),
            index: row.index,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_paths_of_more_than_65_536_nodes_are_numbered() {
        let mut references = PackReferenceIndex::default();
        for number in 0..66_000_u32 {
            let node = NodeId::from_bytes(blake3::hash(&number.to_le_bytes()).into());
            let dot = RecordId {
                node,
                seq: 1,
                index: 0,
            };
            let packs = Vec::new();
            assert_eq!(references.add(&PackReference { dot, packs }), Ok(()));
        }
    }
}
