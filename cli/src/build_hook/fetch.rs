//! Lets Nix's build hook fetch the outputs that another cluster member has built, by running a second Nix, which checks
//! their signatures.

use std::collections::{BTreeMap, BTreeSet};
use std::process::{Child, Stdio};
use std::time::{Duration, Instant};

use attic_node_core::api::builds::{BuildEndEvent, BuildOutputs, OfferedOutputs};

use crate::nix::program::nix_command;
use crate::nix::settings::NixSettings;

#[derive(Default)]
pub(super) struct OutputFetches {
    running: BTreeMap<BuildOutputs, FetchProcess>,
    /// Each build is fetched at most once, so that no advice from the node can postpone it for ever.
    tried: BTreeSet<BuildOutputs>,
}

struct FetchProcess {
    /// `None` if the process could not be started.
    child: Option<Child>,
    started: Instant,
    time_limit: Duration,
}

impl OutputFetches {
    pub(super) fn is_running(&self, outputs: &BuildOutputs) -> bool {
        self.running.contains_key(outputs)
    }

    pub(super) fn is_idle(&self) -> bool {
        self.running.is_empty()
    }

    pub(super) fn was_tried(&self, outputs: &BuildOutputs) -> bool {
        self.tried.contains(outputs)
    }

    /// Starts a fetch. Does nothing while [`RUNNING_MAX`] fetches are running: the node will repeat its offer.
    pub(super) fn start(
        &mut self,
        offer: &OfferedOutputs,
        substituter: &str,
        settings: &NixSettings,
    ) {
        if self.running.len() >= RUNNING_MAX || !self.tried.insert(offer.outputs.clone()) {
            return;
        }
        let inherited =
            ["trusted-public-keys", "netrc-file"].map(|name| Some((name, settings.get(name)?)));
        let own = [
            ("substituters", substituter),
            ("substitute", "true"),
            ("require-sigs", "true"),
            // Nix has looked for these paths before they existed, and must not rely on that cached miss.
            ("narinfo-cache-negative-ttl", "0"),
        ];
        let mut command = nix_command("nix-store");
        command.args(["--store", "local", "--realise"]);
        for (name, value) in own.into_iter().chain(inherited.into_iter().flatten()) {
            command.args(["--option", name, value]);
        }
        for path in &offer.outputs {
            command.arg(format!("/nix/store/{path}"));
        }
        command.stdout(Stdio::null()).stderr(Stdio::null());
        let fetch = FetchProcess {
            child: command.spawn().ok(),
            started: Instant::now(),
            time_limit: Duration::from_secs(offer.seconds_left),
        };
        self.running.insert(offer.outputs.clone(), fetch);
    }

    /// Removes and returns the fetches that have ended. A running fetch holds locks that Nix waits for, so it is killed
    /// when it exceeds its time limit, or if `is_node_gone`.
    pub(super) fn take_ended(&mut self, is_node_gone: bool) -> Vec<(BuildOutputs, BuildEndEvent)> {
        let mut ended = Vec::new();
        self.running.retain(|outputs, fetch| {
            let event = fetch.poll_result(is_node_gone);
            ended.extend(event.map(|event| (outputs.clone(), event)));
            event.is_none()
        });
        ended
    }
}

impl FetchProcess {
    fn poll_result(&mut self, is_node_gone: bool) -> Option<BuildEndEvent> {
        let Some(child) = &mut self.child else {
            return Some(BuildEndEvent::NotFetched);
        };
        if is_node_gone || self.started.elapsed() >= self.time_limit {
            let _ = child.kill();
        }
        match child.try_wait().transpose()? {
            Ok(status) if status.success() => Some(BuildEndEvent::Fetched),
            Ok(_) | Err(_) => Some(BuildEndEvent::NotFetched),
        }
    }
}

const RUNNING_MAX: usize = 8;
