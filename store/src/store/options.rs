//! The settings of an on-disk store.

use std::time::Duration;

#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Size in bytes at which a pack is sealed; 16 to 64 MiB. Limited to a sixteenth of the size cap, to leave space
    /// for rewriting a pack.
    pub pack_len_target: u64,
    /// Maximum bytes on disk, enforced by evicting the least recently used paths.
    pub size_cap: Option<u64>,
    /// How long garbage collection spares an uploaded NAR whose narinfo has not arrived.
    pub upload_grace: Duration,
    /// Maximum NAR size in bytes.
    pub nar_size_max: u64,
    /// Threads that hash and compress.
    pub threads: usize,
    /// Packs whose live share is below this are rewritten by collection; 0 to 1.
    pub compact_below: f64,
}

impl Default for StoreOptions {
    fn default() -> Self {
        Self {
            pack_len_target: 32 << 20,
            size_cap: None,
            upload_grace: Duration::from_hours(24),
            nar_size_max: 128 << 30,
            threads: std::thread::available_parallelism().map_or(2, usize::from),
            compact_below: 0.5,
        }
    }
}
