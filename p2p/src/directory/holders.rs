//! A compact index from each NAR to its holders.
//!
//! Holder sets repeat, since the nodes of an office store mostly the same NARs, so sets are
//! interned. Even a unique set of ten holders costs only about 50 bytes.

use std::collections::BTreeSet;

use crate::directory::sorted_set::SortedSet;
use crate::record::NarTag;

/// Maps each NAR's tag to the numbers of the nodes that store it.
#[derive(Clone, Debug, Default)]
pub(crate) struct HolderIndex {
    rows: SortedSet<HolderRow>,
    sets: HolderSets,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HolderRow {
    tag: NarTag,
    set: u32,
}

impl HolderIndex {
    /// Number of NARs with a holder.
    pub(crate) fn len(&self) -> usize {
        self.rows.len()
    }

    /// The holders of a NAR, ascending.
    pub(crate) fn get(&self, tag: NarTag) -> impl Iterator<Item = u32> {
        decode(self.row(tag).map_or(&[], |row| self.sets.members(row.set)))
    }

    /// The NARs whose tags begin with this byte, with their holders, ascending.
    pub(crate) fn with_first_byte(
        &self,
        byte: u8,
    ) -> impl Iterator<Item = (NarTag, impl Iterator<Item = u32>)> {
        let rows = self.rows.with_prefix(byte, |row| row.tag.as_bytes()[0]);
        rows.map(|row| (row.tag, decode(self.sets.members(row.set))))
    }

    /// Adds or removes a holder. Returns whether that changed the set.
    pub(crate) fn set(&mut self, tag: NarTag, node: u32, is_holder: bool) -> bool {
        let mut members: Vec<u32> = self.get(tag).collect();
        match members.binary_search(&node) {
            Err(at) if is_holder => members.insert(at, node),
            Ok(at) if !is_holder => _ = members.remove(at),
            Ok(_) | Err(_) => return false,
        }
        self.replace(tag, &members);
        true
    }

    fn replace(&mut self, tag: NarTag, members: &[u32]) {
        if let Some(row) = self.row(tag) {
            self.rows.remove(&row);
            self.sets.release(row.set);
        }
        if !members.is_empty() {
            let set = self.sets.intern(&encode(members));
            self.rows.insert(HolderRow { tag, set });
        }
    }

    /// Removes `nodes` from all sets and returns the NARs that they stored.
    pub(crate) fn remove_nodes(&mut self, nodes: &BTreeSet<u32>) -> Vec<NarTag> {
        let stored = self.stored_by_any(|holder| nodes.contains(&holder));
        for tag in &stored {
            let mut rest: Vec<u32> = self.get(*tag).collect();
            rest.retain(|holder| !nodes.contains(holder));
            self.replace(*tag, &rest);
        }
        stored
    }

    /// The NARs that `node` stores, ascending.
    pub(crate) fn stored_by(&self, node: u32) -> Vec<NarTag> {
        self.stored_by_any(|holder| holder == node)
    }

    fn stored_by_any(&self, is_selected: impl Fn(u32) -> bool) -> Vec<NarTag> {
        self.rows
            .iter()
            .filter(|row| decode(self.sets.members(row.set)).any(&is_selected))
            .map(|row| row.tag)
            .collect()
    }

    fn row(&self, tag: NarTag) -> Option<HolderRow> {
        self.rows.with_prefix(tag, |row| row.tag).next().copied()
    }
}

/// Interned, reference-counted sets.
#[derive(Clone, Debug, Default)]
struct HolderSets {
    sets: Vec<HolderSetSpan>,
    /// The [encoded](encode) members of all sets, end to end; freed ones leave holes.
    arena: Vec<u8>,
    holes: usize,
    free: Vec<u32>,
    /// `(hash of the members, id)`.
    by_hash: SortedSet<(u32, u32)>,
}

#[derive(Clone, Copy, Debug)]
struct HolderSetSpan {
    start: u32,
    len: u32,
    /// 0 when the id is free.
    ref_count: u32,
}

impl HolderSets {
    fn members(&self, id: u32) -> &[u8] {
        let set = &self.sets[id as usize];
        &self.arena[set.start as usize..][..set.len as usize]
    }

    fn intern(&mut self, members: &[u8]) -> u32 {
        let hash = hash(members);
        let same_hash = self.by_hash.range_from(&(hash, 0));
        let found = same_hash
            .take_while(|(other, _)| *other == hash)
            .map(|(_, id)| *id)
            .find(|id| self.members(*id) == members);
        let id = found.unwrap_or_else(|| self.add(members, hash));
        self.sets[id as usize].ref_count += 1;
        id
    }

    fn add(&mut self, members: &[u8], hash: u32) -> u32 {
        reserve_slowly(&mut self.arena, members.len());
        let set = HolderSetSpan {
            // Memory runs out long before the arena has 4 GiB.
            start: self.arena.len() as u32,
            len: members.len() as u32,
            ref_count: 0,
        };
        self.arena.extend_from_slice(members);
        let id = self.free.pop().unwrap_or_else(|| {
            reserve_slowly(&mut self.sets, 1);
            self.sets.push(set);
            (self.sets.len() - 1) as u32
        });
        self.sets[id as usize] = set;
        self.by_hash.insert((hash, id));
        id
    }

    fn release(&mut self, id: u32) {
        let hash = hash(self.members(id));
        let set = &mut self.sets[id as usize];
        set.ref_count -= 1;
        if set.ref_count > 0 {
            return;
        }
        self.holes += set.len as usize;
        set.len = 0;
        self.by_hash.remove(&(hash, id));
        self.free.push(id);
        if self.holes > ARENA_HOLES_MIN && self.holes > self.arena.len() / 8 {
            self.compact();
        }
    }

    /// Closes the holes. Runs only when they exceed an eighth of the arena, so the cost is amortised.
    fn compact(&mut self) {
        let mut arena = Vec::with_capacity(self.arena.len() - self.holes);
        for set in &mut self.sets {
            let members = &self.arena[set.start as usize..][..set.len as usize];
            set.start = arena.len() as u32;
            arena.extend_from_slice(members);
        }
        self.arena = arena;
        self.holes = 0;
    }
}

/// Encodes node numbers as varints, since most holders have low numbers.
fn encode(members: &[u32]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for member in members {
        postcard::to_extend(member, &mut bytes).expect("plain data");
    }
    bytes
}

fn decode(mut bytes: &[u8]) -> impl Iterator<Item = u32> {
    std::iter::from_fn(move || {
        let (member, rest) = postcard::take_from_bytes(bytes).ok()?;
        bytes = rest;
        Some(member)
    })
}

/// Reserves capacity for `more` elements, growing by a sixteenth instead of doubling.
fn reserve_slowly<T>(vec: &mut Vec<T>, more: usize) {
    if vec.capacity() - vec.len() < more {
        vec.reserve_exact(more.max(vec.len() / 16).max(64));
    }
}

/// FNV-1a. The hash only finds candidates, which are then compared by members.
fn hash(members: &[u8]) -> u32 {
    let step = |hash: u32, member: &u8| (hash ^ u32::from(*member)).wrapping_mul(0x0100_0193);
    members.iter().fold(0x811c_9dc5, step)
}

/// Holes, in bytes, that are not worth closing.
const ARENA_HOLES_MIN: usize = 4096;

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    fn tag(number: u8) -> NarTag {
        NarTag::from_bytes([number; 8])
    }

    proptest! {
        #[test]
        fn behaves_like_a_map_of_sets(steps in proptest::collection::vec((any::<bool>(), 0u8..20, 0u32..8), 0..600)) {
            let mut holders = HolderIndex::default();
            let mut twin = BTreeMap::<NarTag, BTreeSet<u32>>::new();
            for (add, number, node) in steps {
                let set = twin.entry(tag(number)).or_default();
                let changed = if add { set.insert(node) } else { set.remove(&node) };
                prop_assert_eq!(holders.set(tag(number), node, add), changed);
            }
            holders.remove_nodes(&BTreeSet::from([3]));
            for set in twin.values_mut() {
                set.remove(&3);
            }
            for number in 0..20 {
                let expected: Vec<u32> = twin.get(&tag(number)).into_iter().flatten().copied().collect();
                prop_assert_eq!(holders.get(tag(number)).collect::<Vec<_>>(), expected);
            }
            let ref_count: u32 = holders.sets.sets.iter().map(|set| set.ref_count).sum();
            prop_assert_eq!(ref_count as usize, holders.len());
        }
    }

    #[test]
    fn holes_are_closed() {
        let mut holders = HolderIndex::default();
        for round in 0..10u32 {
            for number in 0..5000u64 {
                let tag = NarTag::from_bytes((number * 7919).to_be_bytes());
                holders.set(tag, (number % 500) as u32 * 10 + round, true);
            }
        }
        let sets = &holders.sets;
        let live: usize = sets.sets.iter().map(|set| set.len as usize).sum();
        assert!(sets.arena.len() <= live + live / 4 + 2 * ARENA_HOLES_MIN);
    }
}
