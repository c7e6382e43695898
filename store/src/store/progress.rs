//! The progress report of a running garbage collection.

/// A collection's progress. It frees *packs*, the store's data files, by copying their live data and deleting them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CollectionProgress {
    /// Packs removed so far.
    pub packs_done: u64,
    /// Packs selected for removal, including finished ones. May still grow.
    pub packs: u64,
    /// Bytes of disk freed, copies subtracted.
    pub freed_bytes: u64,
}
