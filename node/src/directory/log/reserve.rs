//! Keeps some disk space free, so that on a nearly full disk this node can still write its log and record the removals
//! of paths that free space.

use std::io;

use attic_store::Store;

/// The free space that neither other members' logs nor this node's checkpoints may use. The default is none.
#[derive(Clone, Default)]
pub(crate) struct DiskReserve {
    store: Option<Store>,
    /// This many bytes stay free for this node's own records, for removals, and for compaction.
    pub(crate) free_min: u64,
}

impl DiskReserve {
    /// Reserves 8 MiB, or 1/32 of a small disk. The store refuses pushes long before the reserve is reached.
    pub(crate) fn for_store(store: &Store) -> Self {
        let disk = store.disk_space().map_or(0, |(disk, _)| disk);
        Self {
            store: Some(store.clone()),
            free_min: RESERVE_MAX_BYTES.min(disk / 32),
        }
    }

    /// Fails if a write of `len` bytes would take from the reserve.
    pub(super) fn check(&self, len: usize) -> io::Result<()> {
        if let Some(store) = &self.store
            && let Ok((_, free)) = store.disk_space()
            && free.saturating_sub(len as u64) < self.free_min
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Runs `write`. If other programs have filled the disk, the store releases space that it has set aside.
    pub(super) fn run_write<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match &self.store {
            Some(store) => store.with_emergency_space(write),
            None => write(),
        }
    }
}

const RESERVE_MAX_BYTES: u64 = 8 << 20;
