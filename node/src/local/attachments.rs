//! Finds the paths that uploaded build logs and realisations belong to.
//!
//! A realisation names its path. A log names only a derivation, so finding its paths takes a scan.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use attic_store::{StorePath, StorePathHash};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

/// Whether there are uploads that no path may have yet.
pub(crate) struct Unattached {
    is_due: AtomicBool,
    pub(crate) added: Notify,
    /// Clients upload a debug link before its path.
    last_link_at: Mutex<Option<Instant>>,
    /// The logs for which a scan has found no path, and the debug links that are announced, by [`Cache::serial`](crate::caches::Cache::serial).
    /// Locked during the search.
    pub(crate) orphans: Mutex<BTreeSet<(u32, String)>>,
}

impl Unattached {
    /// The first search is due at once: the node may have stopped before the last.
    pub(crate) fn new() -> Unattached {
        Unattached {
            is_due: AtomicBool::new(true),
            added: Notify::new(),
            last_link_at: Mutex::default(),
            orphans: Mutex::default(),
        }
    }

    pub(crate) fn request_search(&self) {
        self.is_due.store(true, Ordering::Release);
        self.added.notify_one();
    }

    /// A debug link was uploaded, perhaps for another path than before. Blocks during a search.
    pub(crate) fn link_added(&self, cache: u32, key: String) {
        self.orphans.lock().remove(&(cache, key));
        *self.last_link_at.lock() = Some(Instant::now());
    }

    /// A path was published, for which a debug link may wait.
    pub(crate) fn path_added(&self) {
        if self
            .last_link_at
            .lock()
            .is_some_and(|at| at.elapsed() < LINK_WAIT_MAX)
        {
            self.request_search();
        }
    }

    pub(crate) fn take_request(&self) -> bool {
        self.is_due.swap(false, Ordering::Acquire)
    }
}

/// The path that a realisation names, in the form of any version of Nix.
pub(crate) fn realised_path(text: &[u8]) -> Option<StorePathHash> {
    let json: Value = serde_json::from_slice(text).ok()?;
    let name = json.get("value").unwrap_or(&json)["outPath"].as_str()?;
    Some(*name.parse::<StorePath>().ok()?.hash())
}

/// Whether a key is that of a build log or a realisation.
pub(crate) fn is_attachment(key: &str) -> bool {
    key.starts_with(LOGS) || REALISATIONS.iter().any(|prefix| key.starts_with(prefix))
}

/// How the keys of build logs begin.
pub(crate) const LOGS: &str = "log/";
/// How the keys of realisations begin.
pub(crate) const REALISATIONS: [&str; 2] = ["realisations/", "build-trace-v2/"];
/// A link whose path takes longer is announced after the next upload or start.
const LINK_WAIT_MAX: Duration = Duration::from_secs(6 * 60 * 60);
