//! The builds that Nix runs, as far as the locks of their outputs tell.
//!
//! **Source**: `pathlocks.cc` of Nix. It locks `OUTPUT.lock` for as long as it builds.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use attic_node_core::api::builds::Outputs;

use crate::files::is_locked;

/// By their derivations, each with its outputs and start.
#[derive(Default)]
pub(super) struct Running(BTreeMap<String, (Outputs, Instant)>);

impl Running {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn add(&mut self, derivation: &str, outputs: Outputs) {
        self.0
            .insert(derivation.to_owned(), (outputs, Instant::now()));
    }

    /// Removes the builds that have ended or found no slot, like the one that Nix has `asked` about.
    ///
    /// A newer Nix unlocks for a moment before it builds. So new builds are left alone, unless Nix
    /// stands still for a reply.
    pub(super) fn take_ended(&mut self, asked: Option<&str>) -> Vec<Outputs> {
        let mut ended = Vec::new();
        self.0.retain(|derivation, (outputs, started)| {
            let is_starting = asked.is_none() && started.elapsed() < START_TIME;
            let lock = format!("/nix/store/{}.lock", outputs[0]);
            let runs = asked != Some(derivation) && (is_starting || is_locked(Path::new(&lock)));
            if !runs {
                ended.push(outputs.clone());
            }
            runs
        });
        ended
    }

    /// Each with the milliseconds that it has run.
    pub(super) fn list(&self) -> Vec<(Outputs, u64)> {
        let entry = |(outputs, started): &(Outputs, Instant)| {
            (outputs.clone(), started.elapsed().as_millis() as u64)
        };
        self.0.values().map(entry).collect()
    }
}

const START_TIME: Duration = Duration::from_millis(200);
