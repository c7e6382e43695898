//! What the build hook costs a machine while nobody else builds.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use super::{Row, medians, progress, timed};
use crate::cluster::Network;
use crate::machine::Machine;
use crate::program::{attic_node, be_patient, until};
use crate::sys::{env_number, temp_dir};
use crate::tools::newer_nix;

pub(super) fn build_once(repeat: u32) -> Vec<Row> {
    be_patient();
    let mut network = Network::new();
    let files = temp_dir();
    fs::set_permissions(&files, Permissions::from_mode(0o755)).expect("open the directory");
    fs::copy(attic_node(), files.path().join("attic-node")).expect("copy the program");
    let [builder, member] = [(); 2].map(|()| Machine::boot(&mut network, files.path()));
    // Otherwise systemd would end the sleep below.
    member.root_ok("mkdir /etc/systemd/system/attic-node.service.d; printf '[Service]\\nWatchdogSec=0\\n' > /etc/systemd/system/attic-node.service.d/sleep.conf");
    builder.root_ok("/mnt/attic-node install --share-builds");
    let ticket = builder.root_ok("attic-node invite --write main").stdout;
    member.root_ok(&format!(
        "/mnt/attic-node install --share-builds --build-once {ticket}"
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
                .contains("(1 connected")
        });
        let derivations = builder.user(&format!(
            "nix-instantiate -E '{}'",
            graph(serial, count, inputs)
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
                Row::new(what, on - off, "ms")
                    .detail("on", on, "ms")
                    .detail("off", off, "ms")
                    .at_most(10.0),
            );
        }
    }
    rows
}

fn graph(serial: u32, count: u64, inputs: &str) -> String {
    format!(
        r#"let all = builtins.genList (n: derivation {{ name = "trivial-{serial}-${{toString n}}"; inputs = {inputs};
        system = builtins.currentSystem; builder = "/bin/sh"; args = [ "-c" "echo > $out" ]; }}) {count}; in all"#
    )
}

const CHAIN: &str = "if n == 0 then [ ] else [ (builtins.elemAt all (n - 1)) ]";
