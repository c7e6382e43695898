//! The progress report of a running garbage collection.

/// The packs and bytes that a collection has freed so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct CollectionProgress {
    pub packs_done: u64,
    /// Packs selected for removal, including finished ones. May still grow.
    pub packs: u64,
    /// Bytes of disk freed, copies subtracted.
    pub freed_bytes: u64,
}
