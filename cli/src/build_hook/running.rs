//! The builds that Nix runs, as far as the locks of their outputs tell.
//!
//! **Source**: `pathlocks.cc` of Nix. It locks `OUTPUT.lock` for as long as it builds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use attic_node_core::api::builds::Outputs;
use attic_store::StorePath;

use crate::files::is_locked;

#[derive(Default)]
pub(super) struct Running {
    /// By their derivations.
    builds: BTreeMap<String, Build>,
    /// All derivations that were ever added.
    added: BTreeSet<String>,
}

struct Build {
    outputs: Outputs,
    started: Instant,
    is_claimed: bool,
}

/// When the members are told of a build.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Claim {
    /// Before it starts, so that no other member starts it too.
    Now,
    /// Only if Nix keeps its lock, since it will probably get no slot.
    OnceBegun,
}

impl Running {
    pub(super) fn len(&self) -> usize {
        self.builds.len()
    }

    pub(super) fn add(&mut self, derivation: &str, outputs: Outputs, claim: Claim) {
        let build = Build {
            outputs,
            started: Instant::now(),
            is_claimed: claim == Claim::Now,
        };
        self.builds.insert(derivation.to_owned(), build);
        self.added.insert(derivation.to_owned());
    }

    /// Whether Nix, which asks about the derivation, has been told to build it before.
    pub(super) fn was_passed_over(&self, derivation: &str) -> bool {
        self.added.contains(derivation)
    }

    /// How many builds take a slot before the one that the process `nix` has `asked` about. `None`
    /// on a system without `/proc`.
    ///
    /// Nix does not ask about a build with `preferLocalBuild`, but has locked its outputs by now. An
    /// output that exists does not count: it may be a substitution's, which needs no such slot.
    pub(super) fn count_ahead(&self, nix: u32, asked: &Outputs) -> Option<usize> {
        let own = self.builds.values().flat_map(|build| &build.outputs);
        let known: BTreeSet<&StorePath> = own.chain(asked).collect();
        let others = fs::read_dir(format!("/proc/{nix}/fd"))
            .ok()?
            .filter_map(|descriptor| fs::read_link(descriptor.ok()?.path()).ok())
            .filter_map(|file| pending_output(&file))
            .filter(|output| !known.contains(output));
        Some(self.len() + others.count())
    }

    /// Removes the builds that have ended or found no slot, like the one that Nix has `asked` about.
    ///
    /// A newer Nix unlocks for a moment before it builds. So new builds are left alone, unless Nix
    /// stands still for a reply.
    pub(super) fn take_ended(&mut self, asked: Option<&str>) -> Vec<Outputs> {
        let mut ended = Vec::new();
        self.builds.retain(|derivation, build| {
            let is_new = build.started.elapsed() < START_TIME;
            let is_starting = asked.is_none() && is_new;
            let lock = format!("/nix/store/{}.lock", build.outputs[0]);
            let runs = asked != Some(derivation) && (is_starting || is_locked(Path::new(&lock)));
            if runs {
                build.is_claimed |= !is_new;
            } else if build.is_claimed {
                ended.push(build.outputs.clone());
            }
            runs
        });
        ended
    }

    /// The builds to claim, each with the milliseconds that it has run.
    pub(super) fn list(&self) -> Vec<(Outputs, u64)> {
        let claimed = self.builds.values().filter(|build| build.is_claimed);
        claimed
            .map(|build| {
                let millis = build.started.elapsed().as_millis() as u64;
                (build.outputs.clone(), millis)
            })
            .collect()
    }
}

/// The output whose lock this file is, unless it exists.
fn pending_output(file: &Path) -> Option<StorePath> {
    let output = file.to_str()?.strip_suffix(".lock")?;
    let path = output.strip_prefix("/nix/store/")?.parse().ok()?;
    fs::symlink_metadata(output).is_err().then_some(path)
}

const START_TIME: Duration = Duration::from_millis(200);
