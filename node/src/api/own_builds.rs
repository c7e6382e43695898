//! Whether a node's builds are with the team: another member has promised to keep them, or the bucket
//! has them.
//!
//! ```text
//! POST push/copies  CopiesQuery -> OwnBuilds  409 if no copy can ever be made
//! ```

use std::collections::BTreeMap;

use attic_store::{CacheName, StorePathHash};
use serde::{Deserialize, Serialize};

use crate::api::defaults::is_default;

/// The builds that are only on this machine. Without any, all are with the team.
///
/// Paths that an upstream has, excluded paths and caches that are not shared do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct OwnBuilds {
    /// The number of paths that are only here.
    pub only_here_paths: u64,
    /// The size of their NARs.
    pub only_here_bytes: u64,
    /// Whether there are so many that the figures come from a sample.
    #[serde(skip_serializing_if = "is_default")]
    pub is_estimate: bool,
    /// The number of paths for each reason.
    pub reasons: BTreeMap<OnlyHere, u64>,
    /// The reasons in words.
    pub because: String,
}

/// Why a path is only on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnlyHere {
    /// It waits for its push.
    Queued,
    /// It is private or quarantined, or needs such a path.
    HeldBack,
    /// No member with the cache's key is on.
    NoSigner,
    /// A member or the bucket is getting it.
    Copying,
    /// No member that takes copies is on.
    NobodyOn,
    /// The members that take copies are full.
    NoRoom,
    /// It has too many references to be announced.
    Unannounceable,
    /// A path that was asked about is not in the cache at all.
    Absent,
    /// A reason of a later version.
    #[serde(other)]
    Other,
}

/// Asks which pushed paths are only on the node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopiesQuery {
    /// The cache.
    pub cache: CacheName,
    /// At most [`PLAN_PATHS_MAX`](super::PLAN_PATHS_MAX). `None` means all that was pushed to the node.
    pub paths: Option<Vec<StorePathHash>>,
}

impl OwnBuilds {
    /// Counts more paths.
    pub fn add(&mut self, reason: OnlyHere, paths: u64, bytes: u64) {
        if paths == 0 {
            return;
        }
        self.only_here_paths += paths;
        self.only_here_bytes = self.only_here_bytes.saturating_add(bytes);
        *self.reasons.entry(reason).or_default() += paths;
        let mut words = Vec::new();
        for (reason, paths) in &self.reasons {
            words.push(match self.reasons.len() {
                1 => reason.words().to_owned(),
                _ => format!("{paths} {}", reason.words()),
            });
        }
        self.because = words.join(", ");
    }

    /// The number of paths that have one of these reasons.
    pub fn count(&self, reasons: &[OnlyHere]) -> u64 {
        reasons
            .iter()
            .filter_map(|reason| self.reasons.get(reason))
            .sum()
    }
}

impl OnlyHere {
    fn words(self) -> &'static str {
        match self {
            OnlyHere::Queued => "queued",
            OnlyHere::HeldBack => "held back",
            OnlyHere::NoSigner => "waiting for a signer",
            OnlyHere::Copying => "being copied",
            OnlyHere::NobodyOn => "waiting, as nobody who takes copies is on",
            OnlyHere::NoRoom => "waiting, as no member has room",
            OnlyHere::Unannounceable => "with too many references to announce",
            OnlyHere::Absent => "no longer in the cache",
            OnlyHere::Other => "waiting",
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_reasons_are_given_with_their_numbers() {
        let mut builds = OwnBuilds::default();
        builds.add(OnlyHere::Copying, 2, 10);
        builds.add(OnlyHere::NoRoom, 0, 0);
        assert_eq!(builds.because, "being copied");
        builds.add(OnlyHere::Queued, 1, 5);
        assert_eq!(builds.because, "1 queued, 2 being copied");
        assert_eq!((builds.only_here_paths, builds.only_here_bytes), (3, 15));
    }

    #[test]
    fn a_reason_of_a_later_version_is_read() {
        let builds: OwnBuilds = serde_json::from_str(r#"{"reasons": {"asleep": 2}}"#).unwrap();
        assert_eq!(builds.count(&[OnlyHere::Other]), 2);
    }
}
