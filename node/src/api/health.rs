//! API types for a node's health: its current problems, and the builds and downloads that it has saved.

use serde::{Deserialize, Serialize};

use crate::api::defaults::is_default;
use crate::api::own_builds::UnreplicatedBuilds;

/// Something that is wrong now.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Problem {
    pub severity: Severity,
    /// A sentence without its full stop. The node puts nothing private into it.
    pub title: String,
    /// Names and causes; may be empty.
    pub detail: String,
    /// The next step, with commands in backticks.
    pub remedy: String,
    /// Whether it concerns only an administrator, which this node is not. A terminal and the page leave it out.
    #[serde(default, skip_serializing_if = "is_default")]
    pub for_administrator: bool,
    /// Known only in the process that has found the problem.
    #[serde(skip)]
    pub kind: ProblemKind,
}

/// Marks the few problems that later code treats differently from the others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ProblemKind {
    /// Nix waits for a source that sends nothing. Guests may see the detail.
    HeldRequest,
    /// Nix trusts none of a cache's keys.
    UntrustedKey,
    /// A path needs sources or downloads that no member offers.
    MissingSources,
    #[default]
    Other,
}

impl Problem {
    pub fn with_kind(self, kind: ProblemKind) -> Self {
        Self { kind, ..self }
    }
}

/// How bad a problem is, worst first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// Something fails until a person acts.
    Error,
    /// The cache works, but is degraded.
    Warning,
    /// A normal event that is worth knowing, such as a closed laptop.
    Notice,
}

impl Severity {
    pub fn of(
        self,
        title: impl Into<String>,
        detail: impl Into<String>,
        hint: impl Into<String>,
    ) -> Problem {
        Problem {
            severity: self,
            title: title.into(),
            detail: detail.into(),
            remedy: hint.into(),
            for_administrator: false,
            kind: ProblemKind::Other,
        }
    }
}

/// The builds and downloads that Nix has avoided by fetching from a node. Each complete fetch counts once.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct SubstitutionSavings {
    /// When counting began: midnight UTC six days ago, or later on a new node.
    pub since: u64,
    /// Derivations whose outputs Nix fetched, and that no upstream has signed.
    pub builds: u64,
    /// The time that these builds took, as far as it is known.
    pub build_seconds: u64,
    /// The builds among them whose time is not known.
    pub untimed_builds: u64,
    /// Uncompressed bytes of NARs that came from this machine or a member, and not from an upstream or the bucket.
    pub bytes: u64,
}

impl SubstitutionSavings {
    /// Adds the figures of another node or day. The sum counts from the earlier beginning.
    pub fn add(&mut self, more: &Self) {
        self.since = self.since.min(more.since);
        self.builds = self.builds.saturating_add(more.builds);
        self.build_seconds = self.build_seconds.saturating_add(more.build_seconds);
        self.untimed_builds = self.untimed_builds.saturating_add(more.untimed_builds);
        self.bytes = self.bytes.saturating_add(more.bytes);
    }
}

/// The health report that a member sends to an administrator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct HealthReport {
    /// Its errors and warnings, without their details. Empty if it is healthy.
    pub problems: Vec<Problem>,
    /// The work that it has saved.
    pub savings: SubstitutionSavings,
    /// The builds that would be lost with its machine, because they have no safe copy elsewhere yet.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub own_builds: Option<UnreplicatedBuilds>,
}
