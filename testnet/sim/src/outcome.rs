//! The options and results of one simulated run.

use std::collections::BTreeMap;

use clap::ValueEnum;
use serde::Serialize;

use crate::mutant::Mutant;
use crate::oracle::Violation;
use crate::scenario::{RunScale, Scenario};

/// How to run a scenario.
#[derive(Clone, Copy, Debug)]
pub struct RunOptions {
    /// The random seed.
    pub seed: u64,
    /// The size of the run.
    pub scale: RunScale,
    /// Overrides the scenario's node count.
    pub nodes: Option<usize>,
    /// A bug to inject into all nodes.
    pub mutant: Option<Mutant>,
}

/// The result of a run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct RunOutcome {
    /// Name of the scenario.
    pub scenario: String,
    /// The random seed.
    pub seed: u64,
    /// The size of the run.
    pub scale: RunScale,
    /// How many nodes took part.
    pub nodes: usize,
    /// The injected bug, if any.
    pub mutant: Option<Mutant>,
    /// Hash of all events.
    pub trace: String,
    /// Number of events.
    pub events: u64,
    /// Virtual time that passed.
    pub seconds: f64,
    /// Measurements by name.
    pub figures: BTreeMap<String, f64>,
    /// Violated invariants.
    pub violations: Vec<Violation>,
    /// For plots.
    pub samples: PlotSamples,
}

/// Samples behind the figures.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PlotSamples {
    /// Fetch time divided by the ideal time, per fetching host, ascending.
    pub completion: Vec<f64>,
    /// From a push until a host shows the path, milliseconds, ascending; at most a thousand.
    pub visible_ms: Vec<f64>,
    /// Bytes each host sent for gossip, log comparison and the exchange.
    pub sent: Vec<[u64; 3]>,
}

impl RunOutcome {
    /// Whether the run had no violations.
    pub fn is_good(&self) -> bool {
        self.violations.is_empty()
    }

    /// The command that repeats the run.
    pub fn replay_command(&self) -> String {
        let value = self.mutant.and_then(|mutant| mutant.to_possible_value());
        let mutant = value.map_or(String::new(), |value| {
            format!(" --mutant {}", value.get_name())
        });
        format!(
            "cargo run -p testnet -- sim --scenario {} --size {} --nodes {} --seed {}{mutant}",
            self.scenario,
            self.scale.name(),
            self.nodes,
            self.seed
        )
    }

    pub(crate) fn panicked(scenario: &Scenario, options: &RunOptions, text: String) -> RunOutcome {
        let violation = Violation {
            claim: "panic",
            at: 0.0,
            host: None,
            what: text,
        };
        RunOutcome {
            scenario: scenario.name.clone(),
            seed: options.seed,
            scale: options.scale,
            nodes: options.nodes.unwrap_or(scenario.nodes(options.scale)),
            mutant: options.mutant,
            trace: String::new(),
            events: 0,
            seconds: 0.0,
            figures: BTreeMap::new(),
            violations: vec![violation],
            samples: PlotSamples::default(),
        }
    }
}
