//! The packs that each record needs, according to the journals.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use attic_store::PackId;
use thiserror::Error;

use crate::collector::claims::{Claim, Claims};
use crate::ids::{Dot, NodeId};
use crate::journal::{Condemnations, Reference};

/// The references of all journals. A reference is never withdrawn and counts while its record is
/// live. It names all packs that the record needs, so any one reference is enough.
///
/// **Memory**: 16 bytes for each reference, 8 for each pack that it names.
#[derive(Debug, Default)]
pub struct References {
    nodes: Vec<NodeId>,
    node_numbers: BTreeMap<NodeId, u16>,
    packs: Vec<PackId>,
    pack_numbers: HashMap<PackId, u32>,
    rows: Vec<Row>,
    needs: Vec<Need>,
}

/// A reference, without its packs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Row {
    node: u16,
    index: u16,
    seq: u32,
    /// Index of its first pack in `needs`.
    first: u32,
    count: u32,
}

/// A dot, with the node replaced by its number.
type RecordKey = (u16, u32, u16);

impl Row {
    fn record(&self) -> RecordKey {
        (self.node, self.seq, self.index)
    }
}

/// A pack that a record needs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Need {
    /// Number of the pack.
    pub(super) pack: u32,
    /// Bytes needed from the pack.
    pub(super) len: u32,
}

/// The liveness of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Life {
    /// Live, and declared durable by a keeper.
    Durable,
    /// Live.
    Live,
    /// Removed or replaced so recently that a read may still be in flight.
    Lingering,
    /// Unknown: its log is not folded that far, or it is sealed and this node has no key.
    Unknown,
    /// Removed, replaced or invalid, and its author's log is folded past it.
    Dead,
}

impl Life {
    /// Whether the record's data is certainly no longer needed.
    pub fn is_over(self) -> bool {
        self == Life::Dead
    }
}

/// Too many nodes, packs or references to number. The partial set must not be used for collection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
#[error("more references than can be kept in memory")]
pub struct ReferencesFull;

impl References {
    /// Adds a reference from a journal entry. The author is not checked: anyone who can forge a
    /// reference can write to the bucket, and could delete from it directly.
    ///
    /// **Errors**: [`ReferencesFull`].
    pub fn add(&mut self, reference: &Reference) -> Result<(), ReferencesFull> {
        let Dot { node, seq, index } = reference.dot;
        // No record has a sequence number this large, but the packs still count as referenced.
        let Ok(seq) = u32::try_from(seq) else {
            let mut packs = reference.packs.iter();
            return packs.try_for_each(|(pack, _)| self.number(*pack).map(|_| ()));
        };
        let node = self.node_number(node)?;
        let first = u32::try_from(self.needs.len()).map_err(|_| ReferencesFull)?;
        for (pack, len) in &reference.packs {
            let pack = self.number(*pack)?;
            self.needs.push(Need { pack, len: *len });
        }
        let count = self.needs.len() - first as usize;
        let count = u32::try_from(count).map_err(|_| ReferencesFull)?;
        self.rows.push(Row {
            node,
            index,
            seq,
            first,
            count,
        });
        Ok(())
    }

    /// Number of references.
    pub fn len(&self) -> usize {
        self.rows.len()
    }

    /// Whether there are no references.
    pub fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// The condemned packs that possibly live records need, and these records' alternative
    /// references, which use no pack in `sets`.
    pub(super) fn claims(
        &self,
        sets: &Condemnations,
        mut life: impl FnMut(&Dot) -> Life,
    ) -> Claims {
        let condemned = self.numbers(&sets.condemned);
        let doomed = self.numbers(&sets.doomed);
        let is_condemned = |need: &&Need| condemned.contains(&need.pack);
        let mut records: BTreeMap<RecordKey, Vec<&Row>> = BTreeMap::new();
        for row in &self.rows {
            let needs_one = self.needs_of(row).iter().any(|need| is_condemned(&need));
            if needs_one && !life(&self.dot(row)).is_over() {
                records.entry(row.record()).or_default();
            }
        }
        for row in &self.rows {
            if let Some(rows) = records.get_mut(&row.record()) {
                rows.push(row);
            }
        }
        let claim = |rows: Vec<&Row>| {
            let all = rows.iter().map(|row| self.needs_of(row));
            let condemned_ones: BTreeSet<u32> = all
                .clone()
                .flatten()
                .filter(is_condemned)
                .map(|need| need.pack)
                .collect();
            // An empty reference would imply that the record needs no packs.
            let is_free = |needs: &&[Need]| {
                let mut packs = needs.iter().map(|need| need.pack);
                !needs.is_empty()
                    && !packs.any(|pack| condemned.contains(&pack) || doomed.contains(&pack))
            };
            let alternatives = all.filter(is_free);
            Claim {
                needs: condemned_ones.into_iter().collect(),
                alternatives: alternatives
                    .map(|needs| needs.iter().map(|need| need.pack).collect())
                    .collect(),
            }
        };
        let open = records.into_values().map(claim).collect();
        Claims::new(open, |number| self.packs[number as usize])
    }

    /// The records, dead or live, that need any of `packs`. Once the packs are doomed, their
    /// durability claims must not be trusted: a removed record reappears if its remover loses
    /// authority.
    pub fn records_of(&self, packs: &BTreeSet<PackId>) -> BTreeSet<Dot> {
        let numbers = self.numbers(packs);
        let needs_one = |row: &&Row| {
            self.needs_of(row)
                .iter()
                .any(|need| numbers.contains(&need.pack))
        };
        let rows = self.rows.iter().filter(needs_one);
        rows.map(|row| self.dot(row)).collect()
    }

    /// Every record with all references to it, each once.
    pub(super) fn each_record(&self, mut look: impl FnMut(Dot, &[&[Need]])) {
        let mut order: Vec<u32> = (0..self.rows.len() as u32).collect();
        let key = |row: &u32| self.rows[*row as usize].record();
        order.sort_unstable_by_key(key);
        for group in order.chunk_by(|one, next| key(one) == key(next)) {
            let rows = group.iter().map(|row| &self.rows[*row as usize]);
            let needs: Vec<&[Need]> = rows.clone().map(|row| self.needs_of(row)).collect();
            if let Some(row) = rows.into_iter().next() {
                look(self.dot(row), &needs);
            }
        }
    }

    /// The referenced packs, indexed by number.
    pub(super) fn packs(&self) -> &[PackId] {
        &self.packs
    }

    /// The numbers of the referenced packs among `packs`.
    fn numbers(&self, packs: &BTreeSet<PackId>) -> HashSet<u32> {
        let numbers = packs.iter().filter_map(|pack| self.pack_numbers.get(pack));
        numbers.copied().collect()
    }

    fn needs_of(&self, row: &Row) -> &[Need] {
        let first = row.first as usize;
        &self.needs[first..first + row.count as usize]
    }

    fn dot(&self, row: &Row) -> Dot {
        Dot {
            node: self.nodes[usize::from(row.node)],
            seq: u64::from(row.seq),
            index: row.index,
        }
    }

    fn node_number(&mut self, node: NodeId) -> Result<u16, ReferencesFull> {
        if let Some(number) = self.node_numbers.get(&node) {
            return Ok(*number);
        }
        let number = u16::try_from(self.nodes.len()).map_err(|_| ReferencesFull)?;
        self.nodes.push(node);
        self.node_numbers.insert(node, number);
        Ok(number)
    }

    fn number(&mut self, pack: PackId) -> Result<u32, ReferencesFull> {
        if let Some(number) = self.pack_numbers.get(&pack) {
            return Ok(*number);
        }
        let number = u32::try_from(self.packs.len()).map_err(|_| ReferencesFull)?;
        self.packs.push(pack);
        self.pack_numbers.insert(pack, number);
        Ok(number)
    }
}
