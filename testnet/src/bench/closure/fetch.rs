//! Times one fetch by real Nix, and measures the CPU time and memory that the nodes use for it.

use std::process::Command;
use std::time::Duration;
use std::{env, fs, thread};

use clap::ValueEnum;

use crate::bench::{cpu, mib, timed};
use crate::link::TwoHostLink;
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::{program, tools};

/// `nix-store --realise` of a closure into an empty store, at the near end of a link.
pub(super) struct TimedNixFetch<'a> {
    pub(super) nix: NixVersion,
    pub(super) root: &'a str,
    pub(super) link: &'a TwoHostLink,
}

/// A node's processor time and memory until it is idle again, which includes storing.
pub(super) struct NodeResourceUsage {
    pub(super) cpu_seconds: f64,
    pub(super) peak_mib: f64,
}

impl TimedNixFetch<'_> {
    /// The seconds that it takes from the substituter `url`, trusting `keys`.
    pub(super) fn time(&self, url: &str, keys: &str) -> f64 {
        let client = NixClient::empty().in_netns(self.link.near());
        self.time_into(&client.substituter(url).trusting(keys))
    }

    /// The seconds that it takes a client at the near end.
    pub(super) fn time_into(&self, client: &NixClient) -> f64 {
        self.time_and_cpu(client).0
    }

    /// Also returns Nix's processor time.
    pub(super) fn time_and_cpu(&self, client: &NixClient) -> (f64, f64) {
        let mut realise = client.command(&self.nix.nix_store(), &["--realise", self.root]);
        realise.envs(self.link.certificate.trusting_env());
        // Earlier writes must not slow this run down.
        let mut sync = Command::new("sync");
        program::run(sync.arg("--file-system").arg(client.physical_path("/"))).succeeds();
        let cpu_before = cpu::of_children();
        let seconds = timed(|| program::run(&mut realise).succeeds());
        (seconds, cpu::of_children() - cpu_before)
    }

    /// The seconds that it takes from the first of `nodes`, and the usage of each. Nix trusts
    /// `other_keys` beside the key of the node's cache.
    pub(super) fn time_through_nodes(
        &self,
        client: NixClient,
        nodes: &[TestNode],
        other_keys: &str,
    ) -> (f64, Vec<NodeResourceUsage>) {
        let keys = format!("{} {other_keys}", nodes[0].public_key("main"));
        let client = client
            .in_netns(self.link.near())
            .substituter(&nodes[0].url("main"))
            .trusting(&keys);
        nodes.iter().for_each(reset_peak);
        let cpu_before: Vec<_> = nodes
            .iter()
            .map(|node| cpu::of_process(node.pid()))
            .collect();
        let seconds = self.time_into(&client);
        until_idle(nodes);
        let usage = |(node, cpu_before): (&TestNode, f64)| NodeResourceUsage {
            cpu_seconds: cpu::of_process(node.pid()) - cpu_before,
            peak_mib: mib(node.rss_peak()),
        };
        (seconds, nodes.iter().zip(cpu_before).map(usage).collect())
    }
}

/// The Nix that fetches.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(super) enum NixVersion {
    /// The machine's.
    System,
    /// The last of [`tools::newer_nix`].
    Newer,
}

impl NixVersion {
    /// The one that the environment names, if any.
    pub(super) fn selected() -> Option<NixVersion> {
        let name = env::var("ATTIC_NODE_BENCH_NIX").ok()?;
        Some(NixVersion::from_str(&name, false).expect("Nix is `system` or `newer`"))
    }

    pub(super) fn version(self) -> String {
        let printed = NixClient::empty().run_ok(&self.nix_store(), &["--version"]);
        let version = printed.stdout.split_whitespace().next_back();
        version.expect("Nix prints its version").to_owned()
    }

    pub(super) fn nix_store(self) -> String {
        match self {
            NixVersion::System => "nix-store".to_owned(),
            NixVersion::Newer => tools::newest_nix_store(),
        }
    }
}

/// A node begins to store a second after its last client, so each look is longer than that.
fn until_idle(nodes: &[TestNode]) {
    let used = || {
        nodes
            .iter()
            .map(|node| cpu::of_process(node.pid()))
            .sum::<f64>()
    };
    program::eventually("the nodes to become idle", Duration::from_mins(10), || {
        let before = used();
        thread::sleep(Duration::from_millis(1500));
        let is_idle = used() - before < 0.05;
        if is_idle { Some(()) } else { None }
    });
}

/// Makes the kernel forget the peak of an earlier push. See `proc_pid_clear_refs(5)`.
fn reset_peak(node: &TestNode) {
    let file = format!("/proc/{}/clear_refs", node.pid().as_raw_nonzero());
    fs::write(file, "5").expect("reset the peak of resident memory");
}
