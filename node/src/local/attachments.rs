//! Finds the paths that uploaded build logs and realisations belong to.
//!
//! A realisation names its path. A log names only a derivation, so finding its paths takes a scan.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use attic_store::{StorePath, StorePathHash};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;

/// Whether there are uploads that no path may have yet.
pub(crate) struct Unattached {
    is_due: AtomicBool,
    pub(crate) added: Notify,
    /// The logs for which a scan has found no path, by [`Cache::serial`](crate::caches::Cache::serial).
    /// Locked during the search.
    pub(crate) orphans: Mutex<BTreeSet<(u32, String)>>,
}

impl Unattached {
    /// The first search is due at once: the node may have stopped before the last.
    pub(crate) fn new() -> Unattached {
        Unattached {
            is_due: AtomicBool::new(true),
            added: Notify::new(),
            orphans: Mutex::default(),
        }
    }

    pub(crate) fn request_search(&self) {
        self.is_due.store(true, Ordering::Release);
        self.added.notify_one();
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
