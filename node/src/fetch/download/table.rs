//! The table of a node's running NAR downloads, with their limits and statistics. A download outlasts its transfer: the
//! bytes wait in the spool until the NAR is stored and its paths are published.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use crate::fetch::download::active::Download;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::RemoteNar;
use crate::fetch::download::spec::{DownloadKey, DownloadPurpose, DownloadSpec};
use crate::metrics::Origin;

/// Finds running downloads by key, and enforces the limits on transfers. `Downloads` keeps it behind one lock.
///
/// A pass-through counts as a transfer but has no entry, so nobody can join it.
#[derive(Default)]
pub(super) struct DownloadTable {
    /// The downloads in the spool, until they are published, have failed or are abandoned.
    entries: HashMap<DownloadKey, DownloadTableEntry>,
    spooled_bytes: u64,
    /// The number of downloads that have left the spool.
    pub(super) ended_count: u64,
    /// The downloads whose transfer is running, pass-throughs included.
    transfers: Vec<Arc<Download>>,
    stats: HashMap<Origin, DownloadStats>,
}

struct DownloadTableEntry {
    download: Arc<Download>,
    /// The paths to publish. Several may have the same NAR.
    paths: VecDeque<Arc<dyn RemoteNar>>,
}

/// Counts the downloads from one kind of source since startup.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DownloadStats {
    /// The downloads whose task has not ended yet.
    pub(crate) running: u64,
    pub(crate) completed: u64,
    pub(crate) failed: u64,
}

impl DownloadTable {
    pub(super) fn find(&self, key: &DownloadKey) -> Option<Arc<Download>> {
        Some(Arc::clone(&self.entries.get(key)?.download))
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn spooled_bytes(&self) -> u64 {
        self.spooled_bytes
    }

    pub(super) fn stats(&self, origin: Origin) -> DownloadStats {
        self.stats.get(&origin).copied().unwrap_or_default()
    }

    pub(super) fn waiting_to_be_stored(
        &self,
        is_selected: impl Fn(&DownloadSpec) -> bool,
    ) -> Vec<Arc<Download>> {
        self.entries
            .values()
            .filter(|entry| entry.download.is_verified())
            .filter(|entry| {
                is_selected(&entry.download.spec)
                    || entry.paths.iter().any(|nar| is_selected(&nar.spec()))
            })
            .map(|entry| Arc::clone(&entry.download))
            .collect()
    }

    /// Returns whether a client can join a download with this key, or start one.
    pub(super) fn may_start(&self, key: &DownloadKey) -> bool {
        self.entries.contains_key(key) || self.transfers_from(key.origin).count() < TRANSFERS_MAX
    }

    fn transfers_from(&self, origin: Origin) -> impl Iterator<Item = &Arc<Download>> {
        let transfers = self.transfers.iter();
        transfers.filter(move |download| download.spec.key.origin == origin)
    }

    /// Adds a download. Each kind of source has its own limits, so that a stalled one does not block the others.
    pub(super) fn insert(
        &mut self,
        download: &Arc<Download>,
        purpose: DownloadPurpose,
    ) -> Result<(), DownloadError> {
        let key = download.spec.key;
        let others = || self.transfers_from(key.origin);
        let copies = || others().filter(|other| other.is_only_for_copies());
        if others().count() >= TRANSFERS_MAX
            || (purpose == DownloadPurpose::Copy && copies().count() >= COPIES_MAX)
        {
            return Err(DownloadError::TooMany);
        }
        self.transfers.push(Arc::clone(download));
        self.stats.entry(key.origin).or_default().running += 1;
        if !download.is_pass_through() {
            self.spooled_bytes = self.spooled_bytes.wrapping_add(download.spec.stored_len());
            let download = Arc::clone(download);
            let paths = VecDeque::new();
            self.entries
                .insert(key, DownloadTableEntry { download, paths });
        }
        Ok(())
    }

    /// Queues a path to publish with its NAR's download, unless the same cache and path (`keep_as`) is queued already.
    pub(super) fn add_path(&mut self, nar: Arc<dyn RemoteNar>) {
        let spec = nar.spec();
        if let Some(DownloadTableEntry { paths, .. }) = self.entries.get_mut(&spec.key)
            && paths.len() < PATHS_MAX
            && paths.iter().all(|nar| nar.spec().keep_as != spec.keep_as)
        {
            paths.push_back(nar);
        }
    }

    /// Takes a path to publish. When none is left, the download leaves the table.
    pub(super) fn next_path(&mut self, download: &Arc<Download>) -> Option<Arc<dyn RemoteNar>> {
        let path = self.entry(download)?.paths.pop_front();
        if path.is_none() {
            self.remove(download);
        }
        path
    }

    pub(super) fn transfer_ended(
        &mut self,
        download: &Arc<Download>,
        verified: &Result<(), DownloadError>,
    ) {
        self.transfers.retain(|other| !Arc::ptr_eq(other, download));
        let stats = self.stats.entry(download.spec.key.origin).or_default();
        if verified.is_ok() {
            stats.completed += 1;
        } else {
            // When two sources race for a NAR, the loser is cancelled. That is not a failure of its source.
            stats.failed += u64::from(!matches!(verified, Err(DownloadError::Cancelled)));
            self.remove(download);
        }
    }

    pub(super) fn on_task_ended(&mut self, download: &Arc<Download>) {
        self.transfers.retain(|other| !Arc::ptr_eq(other, download));
        self.remove(download);
        let stats = self.stats.entry(download.spec.key.origin).or_default();
        stats.running -= 1;
    }

    pub(super) fn remove(&mut self, download: &Arc<Download>) {
        if self.entry(download).is_some() {
            self.entries.remove(&download.spec.key);
            self.ended_count += 1;
            self.spooled_bytes = self.spooled_bytes.wrapping_sub(download.spec.stored_len());
        }
    }

    /// Returns the entry of this very download, or `None` if it has left or a later download has taken its key.
    fn entry(&mut self, download: &Arc<Download>) -> Option<&mut DownloadTableEntry> {
        let entry = self.entries.get_mut(&download.spec.key);
        entry.filter(|entry| Arc::ptr_eq(&entry.download, download))
    }
}

/// Limits the running transfers from one kind of source. Further clients wait, and other requests are refused.
const TRANSFERS_MAX: usize = 256;
/// Limits the transfers from one kind of source that only background copies use.
pub(crate) const COPIES_MAX: usize = 32;
/// Limits the paths that one download publishes. Further paths are only served, and are added on a later request.
const PATHS_MAX: usize = 1024;
