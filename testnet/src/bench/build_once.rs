//! Measures the overhead of the build hook on a machine while no other member builds.

use super::hooks::{dir_with_program, graph};
use super::{ResultRow, medians, progress, timed};
use crate::cluster::SwitchedNetwork;
use crate::machine::DebianContainer;
use crate::program::{until, use_long_timeout};
use crate::sys::env_number;
use crate::tools::newer_nix;

pub(super) fn build_once(repeat: u32) -> Vec<ResultRow> {
    use_long_timeout();
    let mut network = SwitchedNetwork::new();
    let files = dir_with_program();
    let [builder, member] = [(); 2].map(|()| DebianContainer::boot(&mut network, files.path()));
    // Otherwise systemd would end the sleep below.
    member.root_ok("mkdir /etc/systemd/system/attic-node.service.d; printf '[Service]\\nWatchdogSec=0\\n' > /etc/systemd/system/attic-node.service.d/sleep.conf");
    builder.root_ok("/mnt/attic-node install --share-builds --packages-only=false");
    let ticket = builder.root_ok("attic-node invite --write main").stdout;
    member.root_ok(&format!(
        "/mnt/attic-node install --share-builds --packages-only=false --build-once {ticket}"
    ));

    let count = env_number("ATTIC_NODE_BENCH_PATHS", 200);
    let mut serial = 0;
    let mut millis_each = |state: &str, inputs: &str, is_asleep: bool| {
        serial += 1;
        builder.root_ok(&format!("attic-node build-once {state}"));
        until("the member to connect", || {
            builder
                .root("attic-node status")
                .stdout
                .contains("(2 connected")
        });
        let derivations = builder.user(&format!(
            "nix-instantiate -E '{}'",
            graph(serial, count, &format!("inputs = {inputs};"))
        ));
        let build = format!(
            "nix-store --realise {}",
            derivations.succeeds().stdout.replace('\n', " ")
        );
        let signal = |name| member.root_ok(&format!("systemctl kill --signal {name} attic-node"));
        if is_asleep {
            signal("STOP");
        }
        let seconds = timed(|| builder.user(&build).succeeds());
        signal("CONT");
        seconds * 1000.0 / count as f64
    };
    let cases = [
        ("in a chain", CHAIN, false),
        ("side by side", "[ ]", false),
        ("side by side, a member asleep", "[ ]", true),
    ];
    let newer = newer_nix().into_iter().map(|nix| Some(nix.version));
    let mut rows = Vec::new();
    for version in [None].into_iter().chain(newer) {
        if let Some(version) = version {
            builder.use_nix(&version);
        }
        let nix = builder.root_ok("nix-store --version").stdout;
        let nix = nix.split_whitespace().last().expect("a version");
        for (case, inputs, is_asleep) in cases {
            progress(&format!("Nix {nix} builds trivial derivations {case}"));
            let round = |_| ["on", "off"].map(|state| millis_each(state, inputs, is_asleep));
            let [on, off] = medians(&(0..repeat).map(round).collect::<Vec<_>>());
            let what = format!("Nix {nix}: added to each of {count} trivial derivations {case}");
            rows.push(
                ResultRow::new(what, on - off, "ms")
                    .detail("on", on, "ms")
                    .detail("off", off, "ms")
                    .at_most(10.0),
            );
        }
    }
    rows
}

const CHAIN: &str = "if n == 0 then [ ] else [ (builtins.elemAt all (n - 1)) ]";
