//! Scenarios: timed steps applied to a cluster, and the expected results.
//!
//! Each is a TOML file in `testnet/sim/scenarios`. Unknown keys are errors. A number may be given per
//! scale, `{ small = 8, full = 32, long = 128 }`: for tests, published figures and overnight runs.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_p2p::membership::scopes::Scopes;
use serde::Deserialize;

use crate::scenario::network::{NetworkConditions, SlowLine};
use crate::scenario::units::HostSelection;

pub use crate::scenario::scale::{RunScale, ScaledValue, ValuesByScale};
pub use crate::scenario::units::{ByteRate, ByteSize, TimeSpan};

pub(crate) use crate::scenario::step::{ScenarioStep, StepAction};

pub(crate) mod network;
mod scale;
mod step;
pub(crate) mod units;

/// A parsed scenario file.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Scenario {
    /// The file name without `.toml`.
    #[serde(skip)]
    pub name: String,
    /// A one-sentence description.
    pub about: String,
    pub(crate) cluster: ClusterSpec,
    #[serde(default)]
    pub(crate) network: NetworkConditions,
    #[serde(rename = "step")]
    pub(crate) steps: Vec<ScenarioStep>,
    #[serde(default)]
    pub(crate) expect: ExpectedResults,
}

/// The hosts of a scenario.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct ClusterSpec {
    pub(crate) nodes: ScaledValue<usize>,
    /// Not started until a step starts them.
    #[serde(default)]
    pub(crate) absent: HostSelection,
    /// Hosts with non-default behaviour.
    #[serde(default)]
    pub(crate) behaviours: BTreeMap<HostSelection, HostBehaviour>,
    /// Bytes per second each host can send; and receive, if `down` is not given.
    #[serde(default = "gigabit")]
    pub(crate) up: ByteRate,
    pub(crate) down: Option<ByteRate>,
    /// The rate at which the bucket sends, if it differs from `up`.
    pub(crate) bucket_up: Option<ByteRate>,
    /// Hosts behind a slow line each, which replaces `up` and `down`.
    #[serde(default)]
    pub(crate) lines: BTreeMap<HostSelection, SlowLine>,
    /// Concurrent downloads per host; defaults to Nix's substitution jobs.
    #[serde(default = "sixteen")]
    pub(crate) jobs: usize,
    /// Bytes fetched ahead of a reading client; everything goes to disk if it is not given.
    pub(crate) read_ahead: Option<ByteSize>,
    /// Whether all hosts have an older version of each NAR, and so exchange deltas.
    #[serde(default)]
    pub(crate) bases: bool,
    /// Replicas of each pushed path.
    #[serde(default = "one")]
    pub(crate) copies: usize,
    /// Whether the node's dialer decides which hosts connect. Otherwise all do.
    #[serde(default)]
    pub(crate) dialers: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum HostBehaviour {
    Honest,
    /// An honest host that models the bucket: the source for data that no node has.
    Bucket,
    /// Sends bytes that are not the chunk, nor its delta.
    Lies,
    /// Announces every NAR but holds none.
    Boasts,
    /// Sends forged, altered, replayed, oversized and malformed records, and unauthorised paths and
    /// removals.
    Forges,
    /// Sends conflicting segments to different peers.
    Equivocates,
    /// Saturates its links with bad messages.
    Floods,
}

impl HostBehaviour {
    pub(crate) fn is_honest(self) -> bool {
        matches!(self, HostBehaviour::Honest | HostBehaviour::Bucket)
    }

    /// Forgers get no write access; with it they would not need to forge.
    pub(crate) fn scopes(self) -> Scopes {
        match self {
            HostBehaviour::Forges | HostBehaviour::Floods => Scopes::read_all(),
            _ => Scopes::all(),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct ExpectedResults {
    /// Time allowed to settle after the last step.
    pub(crate) settled: ScaledValue<TimeSpan>,
    /// Time the cluster must then stay settled.
    pub(crate) linger: TimeSpan,
    /// Figures with a bound, in virtual time.
    pub(crate) at_most: BTreeMap<String, ScaledValue<f64>>,
    pub(crate) at_least: BTreeMap<String, ScaledValue<f64>>,
}

impl Default for ExpectedResults {
    fn default() -> ExpectedResults {
        ExpectedResults {
            settled: ScaledValue::One(TimeSpan(Duration::from_secs(30))),
            linger: TimeSpan(Duration::from_secs(2)),
            at_most: BTreeMap::new(),
            at_least: BTreeMap::new(),
        }
    }
}

impl Scenario {
    /// The scenario of this name in `testnet/sim/scenarios`, or in the file of this name.
    pub fn load(name: &str) -> Result<Scenario, String> {
        let file = if name.ends_with(".toml") {
            PathBuf::from(name)
        } else {
            Scenario::dir().join(format!("{name}.toml"))
        };
        let text = fs::read_to_string(&file).map_err(|error| {
            let file = file.display();
            let dir = Scenario::dir();
            let dir = dir.display();
            format!("read {file}: {error}\nhint: scenarios are in {dir}")
        })?;
        let stem = file.file_stem().unwrap_or_default().to_string_lossy();
        Scenario::parse(&stem, &text).map_err(|error| format!("{}: {error}", file.display()))
    }

    /// All scenarios in `testnet/sim/scenarios`, by name.
    pub fn all() -> Result<Vec<Scenario>, String> {
        let dir = Scenario::dir();
        let entries =
            fs::read_dir(&dir).map_err(|error| format!("read {}: {error}", dir.display()))?;
        let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
        files.sort();
        let names = files
            .iter()
            .filter_map(|file| file.to_str())
            .filter(|name| name.ends_with(".toml"));
        names.map(Scenario::load).collect()
    }

    /// Reads a scenario.
    ///
    /// **Errors**: a message with the problem and its location in `text`.
    pub fn parse(name: &str, text: &str) -> Result<Scenario, String> {
        let mut scenario: Scenario = toml::from_str(text).map_err(|error| error.to_string())?;
        name.clone_into(&mut scenario.name);
        let expect = &scenario.expect;
        for figure in expect.at_most.keys().chain(expect.at_least.keys()) {
            if !FIGURES.contains(&figure.as_str()) {
                return Err(format!("there is no figure {figure}"));
            }
        }
        Ok(scenario)
    }

    fn dir() -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR")).join("scenarios")
    }

    /// The number of nodes at `scale`.
    pub fn nodes(&self, scale: RunScale) -> usize {
        self.cluster.nodes.at(scale)
    }
}

fn gigabit() -> ByteRate {
    ByteRate(125_000_000)
}

fn sixteen() -> usize {
    16
}

fn one() -> usize {
    1
}

/// Names of all figures. Times are virtual.
pub(crate) const FIGURES: [&str; 21] = [
    // Each host's fetch time, divided by the time at its full link rate.
    "completion_p50",
    "completion_p99",
    "completion_max",
    // Chunk bytes sent by host 0, divided by total bytes pushed.
    "first_holder_sent",
    // From the push of a path until a host shows it, milliseconds, over all pairs.
    "visible_p50_ms",
    "visible_p99_ms",
    "visible_max_ms",
    // From the removal of a path until a host stops serving it, milliseconds.
    "hidden_p99_ms",
    // Gossip bytes sent per host and pushed path.
    "gossip_bytes_per_path",
    // Gossip and log comparison that a host sends, with the pings of its connections.
    "control_bytes_per_second",
    // The most connections of a host at the end.
    "connections_max",
    // From the last step until settled.
    "settled_seconds",
    // From the end of a partition until settled.
    "heal_seconds",
    // Bytes sent since the end of a partition, divided by the bytes hosts lacked.
    "heal_bytes",
    // Bytes sent since the end of a partition beyond twice the bytes lacked, KiB per host.
    "heal_excess_kib",
    // Bytes requested twice, divided by bytes received.
    "hedged_share",
    // The longest wait of a client that reads in order, milliseconds.
    "reader_wait_p99_ms",
    // Downloads that were given up.
    "failed_fetches",
    // Bans issued.
    "bans",
    // Duplicate gossip messages per new message received.
    "gossip_duplicates",
    // Chunk bytes sent, divided by useful bytes received.
    "sent_by_needed",
];

#[cfg(test)]
mod tests;
