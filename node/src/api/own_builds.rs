//! Reports the builds that would be lost with this machine. A build is *safely copied* once the bucket has it, or a
//! server has promised to keep it. Where a cache has no server, and on a server itself, any other member will do.

use std::collections::BTreeMap;

use attic_store::{CacheName, StorePathHash};
use serde::{Deserialize, Serialize};

use crate::api::defaults::is_default;

/// Counts the queued and pushed paths that are not safely copied. The node does not know of other builds.
///
/// Paths that an upstream has, excluded paths and caches that are not shared do not count.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UnreplicatedBuilds {
    pub only_here_paths: u64,
    /// The size of their NARs.
    pub only_here_bytes: u64,
    /// Whether there are so many that the figures come from a sample.
    #[serde(skip_serializing_if = "is_default")]
    pub is_estimate: bool,
    /// The number of paths for each reason why they are only here.
    pub reasons: BTreeMap<OnlyHereReason, u64>,
    /// The reasons in words.
    pub because: String,
    /// The number of paths that another member keeps, but no server. They do not count as only here.
    pub not_on_server_paths: u64,
    /// The servers that do not have these paths yet, by name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub servers: BTreeMap<String, ServerCopyState>,
}

/// Why a server does not have some paths yet. The variants are ordered from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ServerCopyState {
    /// The server is online, and has not refused the paths.
    Copying,
    /// The server has no space for the paths.
    Full,
    /// The server is unreachable, or paused.
    Off,
    /// A state that only a later version knows.
    #[serde(other)]
    Other,
}

/// Why a path is only on this machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnlyHereReason {
    /// It waits for its push.
    Queued,
    /// It stays in the push queue, because it is private or quarantined, or needs such a path.
    HeldBack,
    /// No member with the cache's signing key is online.
    NoSigner,
    /// A member or the bucket is getting it.
    Copying,
    /// No member that takes copies is online.
    NobodyOn,
    /// The members that take copies are full.
    NoRoom,
    /// It has too many references to be announced to the cluster, so no member learns of it.
    Unannounceable,
    /// A queried path is not in the cache at all.
    Absent,
    /// A reason that only a later version knows.
    #[serde(other)]
    Other,
}

/// A request to find out which pushed paths are not safely copied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicationQuery {
    pub cache: CacheName,
    /// At most [`PLAN_PATHS_MAX`](super::PLAN_PATHS_MAX) paths. Their references in the cache count too.
    /// `None` means all paths that were pushed to the node.
    pub paths: Option<Vec<StorePathHash>>,
}

impl UnreplicatedBuilds {
    /// The number of paths that are not safely copied.
    pub fn paths(&self) -> u64 {
        self.only_here_paths
            .saturating_add(self.not_on_server_paths)
    }

    /// Whether a client should keep waiting for copies: a path is only here, or a server is copying one.
    pub fn is_worth_waiting(&self) -> bool {
        let mut states = self.servers.values();
        self.only_here_paths > 0 || states.any(|state| *state == ServerCopyState::Copying)
    }

    /// Adds the counts for another set of paths.
    pub fn merge(&mut self, more: Self) {
        // The bytes are not known by reason, so they are all added with the first one.
        let mut bytes = more.only_here_bytes;
        for (reason, paths) in more.reasons {
            self.add(reason, paths, std::mem::take(&mut bytes));
        }
        self.is_estimate |= more.is_estimate;
        self.not_on_server_paths += more.not_on_server_paths;
        for (name, state) in more.servers {
            self.add_server(name, state);
        }
    }

    /// Records a server's state. A server that is copying some paths and refuses others counts as copying.
    pub(crate) fn add_server(&mut self, name: String, state: ServerCopyState) {
        let known = self.servers.entry(name).or_insert(state);
        *known = state.min(*known);
    }

    /// Replaces the servers' names, for a caller that may not learn about members.
    pub(crate) fn hide_names(&mut self) {
        for state in std::mem::take(&mut self.servers).into_values() {
            self.add_server("the server".to_owned(), state);
        }
    }

    /// Counts more paths that are only here, and rewrites `because` to match.
    pub fn add(&mut self, reason: OnlyHereReason, paths: u64, bytes: u64) {
        if paths == 0 {
            return;
        }
        self.only_here_paths += paths;
        self.only_here_bytes = self.only_here_bytes.saturating_add(bytes);
        *self.reasons.entry(reason).or_default() += paths;
        let mut parts = Vec::new();
        for (reason, paths) in &self.reasons {
            parts.push(match self.reasons.len() {
                1 => reason.description().to_owned(),
                _ => format!("{paths} {}", reason.description()),
            });
        }
        self.because = parts.join(", ");
    }

    pub fn count(&self, reasons: &[OnlyHereReason]) -> u64 {
        let counts = reasons.iter().filter_map(|reason| self.reasons.get(reason));
        counts.sum()
    }
}

impl OnlyHereReason {
    fn description(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::HeldBack => "held back",
            Self::NoSigner => "waiting for a signer",
            Self::Copying => "being copied",
            Self::NobodyOn => "waiting, as nobody who takes copies is on",
            Self::NoRoom => "waiting, as no member has room",
            Self::Unannounceable => "with too many references to announce",
            Self::Absent => "no longer in the cache",
            Self::Other => "waiting",
        }
    }
}

/// The numbers of builds that were dropped in the last seven days.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct DroppedBuildCounts {
    /// Nix's collector had deleted them.
    pub collected: u64,
    /// Their pushes had failed for a week.
    pub too_old: u64,
    pub queue_full: u64,
    /// They were reserved by `attic-node exec` for a private cache, and no such cache has got them.
    pub reserved: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn several_reasons_are_given_with_their_numbers() {
        let mut builds = UnreplicatedBuilds::default();
        builds.add(OnlyHereReason::Copying, 2, 10);
        builds.add(OnlyHereReason::NoRoom, 0, 0);
        assert_eq!(builds.because, "being copied");
        builds.add(OnlyHereReason::Queued, 1, 5);
        assert_eq!(builds.because, "1 queued, 2 being copied");
        assert_eq!((builds.only_here_paths, builds.only_here_bytes), (3, 15));
    }

    #[test]
    fn a_wait_goes_on_while_any_server_gets_any_path() {
        use ServerCopyState::{Copying, Full, Off};
        for (replies, goes_on) in [
            ([("a", Off), ("b", Full)], false),
            ([("a", Off), ("b", Copying)], true),
            ([("a", Copying), ("a", Full)], true),
            ([("a", Full), ("a", Copying)], true),
        ] {
            let mut all = UnreplicatedBuilds::default();
            for (name, state) in replies {
                all.merge(UnreplicatedBuilds {
                    not_on_server_paths: 1,
                    servers: [(name.to_owned(), state)].into(),
                    ..UnreplicatedBuilds::default()
                });
            }
            assert_eq!((all.paths(), all.only_here_paths), (2, 0));
            assert_eq!(all.is_worth_waiting(), goes_on, "{replies:?}");
            all.hide_names();
            assert!(all.servers.keys().eq(["the server"]));
            assert_eq!(all.is_worth_waiting(), goes_on, "{replies:?}");
        }
    }

    #[test]
    fn a_reason_of_a_later_version_is_read() {
        let builds: UnreplicatedBuilds =
            serde_json::from_str(r#"{"reasons": {"asleep": 2}}"#).unwrap();
        assert_eq!(builds.count(&[OnlyHereReason::Other]), 2);
    }
}
