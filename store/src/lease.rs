//! Leases protect data from garbage collection before anything refers to it.
//!
//! A chunk that an upload found or just wrote belongs to no path yet. The upload's [`Lease`] *retains* it: its pack may
//! be rewritten, but the chunk is copied along. A lease also retains each NAR that is imported under it.
//!
//! Collection and uploads share one table and lock. An upload retains a chunk and then uses it; collection condemns a
//! pack (marks it for deletion) and then reads the referenced and retained chunks. So one always sees the other: a
//! chunk retained first is copied out of the condemned pack, and any other chunk in a condemned pack counts as absent,
//! so the upload resends it.
//!
//! Readers use locations rather than chunk ids, so they pin whole packs, which prevents condemning them. Uploads also
//! pin packs once too many chunks are retained ([`LEASED_CHUNKS_MAX`]).

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use crate::hash::{ChunkId, NarHash};
use crate::lock::Mutex;
use crate::pack_id::PackId;

/// Retains the chunks of an upload in flight, and releases them when the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Lease {
    inner: Arc<LeaseInner>,
}

#[derive(Debug)]
struct LeaseInner {
    table: Arc<LeaseTable>,
    number: u64,
    pinned: Mutex<BTreeSet<PackId>>,
    nars: Mutex<BTreeSet<NarHash>>,
}

#[derive(Debug, Default)]
pub(crate) struct LeaseTable {
    state: Mutex<LeaseTableState>,
}

#[derive(Debug, Default)]
struct LeaseTableState {
    next: u64,
    /// The chunks that each lease retains; leases without any are not listed.
    chunks: BTreeMap<u64, HashSet<ChunkId>>,
    /// Total chunks across all leases.
    chunks_len: usize,
    /// How many leases pin a pack; never zero.
    pins: BTreeMap<PackId, usize>,
    /// How many leases retain a NAR; never zero.
    nars: BTreeMap<NarHash, usize>,
    condemned: BTreeSet<PackId>,
}

impl Lease {
    pub(crate) fn new(table: &Arc<LeaseTable>) -> Self {
        let mut state = table.state.lock();
        let number = state.next;
        state.next += 1;
        Self {
            inner: Arc::new(LeaseInner {
                table: Arc::clone(table),
                number,
                pinned: Mutex::default(),
                nars: Mutex::default(),
            }),
        }
    }

    /// Retains a NAR, protecting its paths and their closures from eviction.
    pub(crate) fn retain_nar(&self, nar: NarHash) {
        let mut nars = self.inner.nars.lock();
        if nars.insert(nar) {
            *self.inner.table.state.lock().nars.entry(nar).or_insert(0) += 1;
        }
    }

    /// Retains a chunk stored in `pack`. Returns `false` if the pack is condemned or `exists` returns false; the caller
    /// must then not rely on this copy.
    ///
    /// `exists` runs under the table's lock, so the pack cannot be deleted before the chunk is retained. A chunk that
    /// this lease already retains stays live in any pack.
    pub(crate) fn retain_chunk(
        &self,
        id: &ChunkId,
        pack: PackId,
        exists: impl FnOnce() -> bool,
    ) -> bool {
        let mut pinned = self.inner.pinned.lock();
        let number = self.inner.number;
        let mut state = self.inner.table.state.lock();
        let own_chunks = state.chunks.get(&number);
        if own_chunks.is_some_and(|own_chunks| own_chunks.contains(id)) {
            return true;
        }
        if state.condemned.contains(&pack) || !exists() {
            return false;
        }
        if state.chunks_len < LEASED_CHUNKS_MAX {
            state.chunks.entry(number).or_default().insert(*id);
            state.chunks_len += 1;
        } else if pinned.insert(pack) {
            *state.pins.entry(pack).or_insert(0) += 1;
        }
        true
    }

    /// Pins a pack. `false` if it is condemned: its chunks must then not be relied on.
    pub(crate) fn pin(&self, pack: PackId) -> bool {
        let mut pinned = self.inner.pinned.lock();
        if pinned.contains(&pack) {
            return true;
        }
        let mut state = self.inner.table.state.lock();
        if state.condemned.contains(&pack) {
            return false;
        }
        *state.pins.entry(pack).or_insert(0) += 1;
        pinned.insert(pack);
        true
    }
}

impl Drop for LeaseInner {
    fn drop(&mut self) {
        let pinned = self.pinned.lock();
        let nars = self.nars.lock();
        let mut state = self.table.state.lock();
        if let Some(chunks) = state.chunks.remove(&self.number) {
            state.chunks_len -= chunks.len();
        }
        for pack in pinned.iter() {
            release(&mut state.pins, pack);
        }
        for nar in nars.iter() {
            release(&mut state.nars, nar);
        }
    }
}

fn release<K: Ord>(counts: &mut BTreeMap<K, usize>, key: &K) {
    if let Some(count) = counts.get_mut(key) {
        *count -= 1;
        if *count == 0 {
            counts.remove(key);
        }
    }
}

impl LeaseTable {
    /// Condemns the packs that no lease pins, and returns them.
    pub(crate) fn condemn(&self, packs: impl IntoIterator<Item = PackId>) -> BTreeSet<PackId> {
        let mut state = self.state.lock();
        let mut free: BTreeSet<PackId> = packs.into_iter().collect();
        free.retain(|pack| !state.pins.contains_key(pack));
        state.condemned.extend(&free);
        free
    }

    pub(crate) fn is_pinned(&self, pack: &PackId) -> bool {
        self.state.lock().pins.contains_key(pack)
    }

    /// Calls `each` for every retained chunk. It runs under the table's lock and must not block.
    pub(crate) fn for_each_chunk(&self, each: impl FnMut(&ChunkId)) {
        self.state.lock().chunks.values().flatten().for_each(each);
    }

    /// Clears the condemned mark of packs that were deleted or kept.
    pub(crate) fn release_condemned<'a>(&self, packs: impl IntoIterator<Item = &'a PackId>) {
        let mut state = self.state.lock();
        for pack in packs {
            state.condemned.remove(pack);
        }
    }

    pub(crate) fn is_nar_leased(&self, nar: &NarHash) -> bool {
        self.state.lock().nars.contains_key(nar)
    }
}

/// The most individually retained chunks across all leases: about 50 MB of memory for 64 GB of NARs in flight.
const LEASED_CHUNKS_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn pack(index: u8) -> PackId {
        PackId::from_bytes([index; 16])
    }

    #[test]
    fn a_pinned_pack_is_not_condemned_until_the_last_clone_is_dropped() {
        let table = Arc::default();
        let lease = Lease::new(&table);
        let clone = lease.clone();
        assert!(lease.pin(pack(1)));
        drop(lease);
        assert!(table.condemn([pack(1), pack(2)]).contains(&pack(2)));
        assert!(table.condemn([pack(1)]).is_empty());
        drop(clone);
        assert_eq!(table.condemn([pack(1)]), [pack(1)].into());
        assert!(table.state.lock().pins.is_empty());
    }

    #[test]
    fn a_condemned_pack_is_not_pinned_until_it_is_released() {
        let table = Arc::default();
        let lease = Lease::new(&table);
        table.condemn([pack(1)]);
        assert!(!lease.pin(pack(1)));
        table.release_condemned(&[pack(1)]);
        assert!(lease.pin(pack(1)));
    }

    fn held(table: &LeaseTable) -> Vec<ChunkId> {
        let mut held = Vec::new();
        table.for_each_chunk(|id| held.push(*id));
        held
    }

    #[test]
    fn a_chunk_is_retained_unless_its_pack_is_condemned_or_gone() {
        let table = Arc::default();
        let lease = Lease::new(&table);
        let first = ChunkId::of(b"first");
        let second = ChunkId::of(b"second");
        assert!(lease.retain_chunk(&first, pack(1), || true));
        // The pack can still be condemned, but the collector then sees the held chunk.
        assert_eq!(table.condemn([pack(1)]), [pack(1)].into());
        assert_eq!(held(&table), [first]);
        assert!(lease.retain_chunk(&first, pack(1), || true), "it is copied");
        assert!(!lease.retain_chunk(&second, pack(1), || true));
        assert!(!Lease::new(&table).retain_chunk(&first, pack(1), || true));
        assert!(!lease.retain_chunk(&second, pack(2), || false));
        assert_eq!(held(&table), [first]);
        drop(lease);
        assert!(held(&table).is_empty());
        assert_eq!(table.state.lock().chunks_len, 0);
    }

    #[test]
    fn two_leases_pin_independently() {
        let table = Arc::default();
        let first = Lease::new(&table);
        let second = Lease::new(&table);
        assert!(first.pin(pack(1)) && second.pin(pack(1)) && first.pin(pack(1)));
        drop(first);
        assert!(table.condemn([pack(1)]).is_empty());
        drop(second);
        assert_eq!(table.condemn([pack(1)]), [pack(1)].into());
    }
}
