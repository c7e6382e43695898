//! The space that the logs leave free on a nearly full disk, and the space that a removal may take.

use std::io;

use attic_store::Store;

/// Without a store, the logs take all the space there is.
#[derive(Clone, Default)]
pub(crate) struct Reserve {
    store: Option<Store>,
    /// Bytes that stay free for this node's own records, for removals, and for compaction.
    pub(crate) free_min: u64,
}

impl Reserve {
    /// The store refuses pushes long before this reserve is reached.
    pub(crate) fn beside(store: &Store) -> Reserve {
        let disk = store.disk_space().map_or(0, |(disk, _)| disk);
        Reserve {
            store: Some(store.clone()),
            free_min: FREE_MAX.min(disk / 32),
        }
    }

    /// Fails if a write of `len` bytes would take from the reserve.
    pub(super) fn spare(&self, len: usize) -> io::Result<()> {
        if let Some(store) = &self.store
            && let Ok((_, free)) = store.disk_space()
            && free.saturating_sub(len as u64) < self.free_min
        {
            return Err(io::ErrorKind::StorageFull.into());
        }
        Ok(())
    }

    /// Runs `write`. If other programs have filled the disk, the store's ballast makes room for it.
    pub(super) fn take<T>(&self, mut write: impl FnMut() -> io::Result<T>) -> io::Result<T> {
        match &self.store {
            Some(store) => store.with_ballast(write),
            None => write(),
        }
    }
}

const FREE_MAX: u64 = 8 << 20;
