//! Verifies, collects or re-indexes a node's store while the node is not running, for the command line.

use std::time::Instant;

use attic_store::{CollectionOptions, Store, VerifyOptions, VerifyProgress};

use crate::api::report::{gc_reply, verify_reply};
use crate::api::{GcReply, VerifyReply};
use crate::config::Config;
use crate::config::data_dir::{DataDir, DataDirLock};
use crate::node::{StartError, store_options};

/// The store of a node that is not running. Everything here blocks.
pub struct OfflineStore {
    store: Store,
    _lock: DataDirLock,
}

impl OfflineStore {
    /// Opens the store in the configured data directory, which must exist.
    ///
    /// **Errors**: [`FileError::Locked`](crate::sys::file::FileError::Locked) inside
    /// [`StartError::File`] when a node runs; others when it cannot be opened.
    pub fn open(config: &Config) -> Result<Self, StartError> {
        let data = DataDir::new(&config.data_dir);
        let lock = data.lock()?;
        let store = Store::open(&data.store(), store_options(&config.store))?;
        Ok(Self { store, _lock: lock })
    }

    /// Rebuilds the index from the packs, and opens the store.
    ///
    /// Access times are lost: every path counts as last used when it was published.
    ///
    /// **Errors**: as [`OfflineStore::open`]; a repeat is safe.
    pub fn rebuild_index(config: &Config) -> Result<Self, StartError> {
        let data = DataDir::new(&config.data_dir);
        let lock = data.lock()?;
        Store::forget_index(&data.store())?;
        let store = Store::open(&data.store(), store_options(&config.store))?;
        Ok(Self { store, _lock: lock })
    }

    /// Re-hashes everything. With `repair`, damaged data is no longer served.
    pub fn verify(
        &self,
        repair: bool,
        progress: &mut dyn FnMut(VerifyProgress),
    ) -> Result<VerifyReply, StartError> {
        let start = Instant::now();
        let report = self.store.verify(&VerifyOptions { repair }, progress)?;
        Ok(verify_reply(&report, start.elapsed()))
    }

    /// Collects garbage. `dry_run` only reports, and `full` rewrites every pack that has any unused bytes.
    pub fn gc(&self, dry_run: bool, full: bool) -> Result<GcReply, StartError> {
        let start = Instant::now();
        let report = self.store.collect(&CollectionOptions { dry_run, full })?;
        Ok(gc_reply(&report, dry_run, start.elapsed()))
    }

    /// Makes everything durable and unlocks the directory.
    pub fn close(self) -> Result<(), StartError> {
        Ok(self.store.close()?)
    }
}
