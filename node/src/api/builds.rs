//! Messages between Nix's build hook and its node, with which `build-once` keeps members from repeating a build.
//! Nix consults the hook before each build. The node then claims the build, so that the other members wait for the
//! outputs instead of building them too.

use attic_store::{CacheName, StorePath};
use serde::{Deserialize, Serialize};

use crate::api::name_pattern::NamePattern;
use crate::api::path_filter::PathFilter;

/// Names a build: its output paths, in the order of the derivation.
pub type BuildOutputs = Vec<StorePath>;

/// Returns the output with the shortest name. That is `out`, by which people know a build.
pub fn main_output(outputs: &[StorePath]) -> Option<&StorePath> {
    outputs.iter().min_by_key(|path| path.name().len())
}

/// The Nix process that has started the hook.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NixCommand {
    /// Its process id, which identifies it across hooks: Nix starts another hook after each remote build.
    pub id: u32,
    /// The node's caches that it substitutes from and trusts.
    pub caches: Vec<CacheName>,
    /// The cache that its builds are pushed to.
    pub pushes_to: Option<CacheName>,
    /// Outputs whose names match one of these patterns are not pushed.
    #[serde(default)]
    pub push_exclude: Vec<NamePattern>,
    /// NARs of more bytes than this are not pushed.
    pub push_size_max: Option<u64>,
}

impl NixCommand {
    pub(crate) fn push_filter(&self) -> PathFilter {
        PathFilter {
            exclude: self.push_exclude.clone(),
            size_max: self.push_size_max,
        }
    }
}

/// The hook's request for advice when Nix is ready to build a derivation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildAdviceRequest {
    /// The Nix process that wants to build.
    pub command: NixCommand,
    pub outputs: BuildOutputs,
    /// Whether the build starts at once if the advice is to build. Only then does the node claim it.
    pub would_start: bool,
    /// The events since the last [`BuildHookReport`]. A separate report would delay Nix's next request.
    #[serde(default)]
    pub events: Vec<(BuildOutputs, BuildEndEvent)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "advice", rename_all = "snake_case")]
pub enum BuildAdvice {
    /// No member will deliver the outputs, so Nix should build them.
    Build,
    /// A member is building it.
    Wait(BuildingMember),
    /// A member has built it.
    Fetch(OfferedOutputs),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildingMember {
    /// Its name, or else its id.
    pub member: String,
    /// How long the build has run, or took.
    pub seconds: u64,
}

/// Outputs that a member has built.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedOutputs {
    pub outputs: BuildOutputs,
    pub builder: BuildingMember,
    /// The cache that serves the outputs.
    pub cache: CacheName,
    /// The time that the fetch may take.
    pub seconds_left: u64,
}

/// The hook's report, sent several times a second. A claim on a build ends three seconds after its last report.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildHookReport {
    /// The Nix process whose hook reports.
    pub command: NixCommand,
    /// Its builds, each with the milliseconds that it has run.
    pub running: Vec<(BuildOutputs, u64)>,
    /// The builds that the hook has postponed, because it waits for another member's outputs.
    pub waiting: Vec<BuildOutputs>,
    /// What has happened since the last report.
    pub events: Vec<(BuildOutputs, BuildEndEvent)>,
}

/// The end of a build or of its fetch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum BuildEndEvent {
    /// Nix no longer builds it, for whatever reason.
    Ended,
    /// The outputs are in the store.
    Fetched,
    NotFetched,
}

/// Builds under way, and the work that was saved in all runs of the node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildsStatus {
    /// The claimed builds of all members, the longest first.
    pub under_way: Vec<BuildView>,
    /// Builds whose outputs were fetched from their builder instead.
    pub fetched: u64,
    /// The time that these took their builders.
    pub saved_seconds: u64,
}

/// A build that is under way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BuildView {
    /// Its main output. Known only if this machine builds it or waits for it; hidden from local users without a token.
    pub path: Option<StorePath>,
    /// The member that builds it; `None` for this machine.
    pub member: Option<String>,
    pub seconds: u64,
    /// Whether this machine waits for it.
    pub is_awaited: bool,
}
