//! Tracks the builds that Nix is running on this machine, by watching the lock files of their outputs. Nix tells its
//! build hook only that a build is ready, not whether it then gets a slot (one of `max-jobs`), or when it ends.
//!
//! **Source**: `pathlocks.cc` of Nix. It locks `OUTPUT.lock` for as long as it builds.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use attic_node_core::api::builds::BuildOutputs;
use attic_store::StorePath;

use crate::files::is_locked;

#[derive(Default)]
pub(super) struct RunningBuilds {
    /// Keyed by the path of the derivation.
    builds: BTreeMap<String, RunningBuild>,
    /// All derivations that were ever added, including those that are no longer in `builds`.
    added: BTreeSet<String>,
}

struct RunningBuild {
    outputs: BuildOutputs,
    started: Instant,
    is_claimed: bool,
}

/// When a build is claimed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum ClaimTrigger {
    /// Before it starts, so that no other member starts it too.
    Now,
    /// Only once Nix has held its lock for a while, because the build will probably get no slot.
    OnceBegun,
}

impl RunningBuilds {
    pub(super) fn len(&self) -> usize {
        self.builds.len()
    }

    pub(super) fn add(&mut self, derivation: &str, outputs: BuildOutputs, claim: ClaimTrigger) {
        let build = RunningBuild {
            outputs,
            started: Instant::now(),
            is_claimed: claim == ClaimTrigger::Now,
        };
        self.builds.insert(derivation.to_owned(), build);
        self.added.insert(derivation.to_owned());
    }

    /// Whether the hook has let Nix build the derivation before. Since Nix offers it again, it got no slot then.
    pub(super) fn was_passed_over(&self, derivation: &str) -> bool {
        self.added.contains(derivation)
    }

    /// Counts the builds that take a slot before the `requested` one. Returns `None` on a system without `/proc`.
    ///
    /// Nix does not call the hook for a build with `preferLocalBuild`, but has locked its outputs by now. An output
    /// that exists does not count: it may belong to a substitution, which needs no build slot.
    pub(super) fn count_ahead(&self, nix_pid: u32, requested: &BuildOutputs) -> Option<usize> {
        let own = self.builds.values().flat_map(|build| &build.outputs);
        let known: BTreeSet<&StorePath> = own.chain(requested).collect();
        let others = fs::read_dir(format!("/proc/{nix_pid}/fd"))
            .ok()?
            .filter_map(|descriptor| fs::read_link(descriptor.ok()?.path()).ok())
            .filter_map(|file| pending_output(&file))
            .filter(|output| !known.contains(output));
        Some(self.len() + others.count())
    }

    /// Removes the builds that have ended or got no slot, and returns the claimed ones among them. `requested` is the
    /// derivation that Nix is offering to the hook right now, which therefore is not running.
    ///
    /// A newer Nix releases the lock for a moment before it builds. So builds that have just started are kept, except
    /// during a request, when Nix is blocked and cannot be in that moment.
    pub(super) fn take_ended(&mut self, requested: Option<&str>) -> Vec<BuildOutputs> {
        let mut ended = Vec::new();
        self.builds.retain(|derivation, build| {
            let is_new = build.started.elapsed() < START_GRACE_PERIOD;
            let is_starting = requested.is_none() && is_new;
            let lock = format!("/nix/store/{}.lock", build.outputs[0]);
            let is_running =
                requested != Some(derivation) && (is_starting || is_locked(Path::new(&lock)));
            if is_running {
                // A build that still has its lock after the grace period has really begun, so it is claimed now.
                build.is_claimed |= !is_new;
            } else if build.is_claimed {
                ended.push(build.outputs.clone());
            }
            is_running
        });
        ended
    }

    /// The builds to claim, each with the milliseconds that it has run.
    pub(super) fn claimed_builds(&self) -> Vec<(BuildOutputs, u64)> {
        let claimed = self.builds.values().filter(|build| build.is_claimed);
        let millis = |build: &RunningBuild| build.started.elapsed().as_millis() as u64;
        let entries = claimed.map(|build| (build.outputs.clone(), millis(build)));
        entries.collect()
    }
}

/// Returns the store path that the lock `file` belongs to, unless that path already exists.
fn pending_output(file: &Path) -> Option<StorePath> {
    let output = file.to_str()?.strip_suffix(".lock")?;
    let path = output.strip_prefix("/nix/store/")?.parse().ok()?;
    fs::symlink_metadata(output).is_err().then_some(path)
}

const START_GRACE_PERIOD: Duration = Duration::from_millis(200);
