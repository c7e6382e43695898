//! The cost of the README's recipe for a rebuild with many tiny derivations, like that of a NixOS system.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::{ResultRow, medians, progress, timed};
use crate::cluster::SwitchedNetwork;
use crate::machine::DebianContainer;
use crate::program::{attic_node, until, use_long_timeout};
use crate::sys::{env_number, temp_dir};

pub(super) fn hooks(repeat: u32) -> Vec<ResultRow> {
    use_long_timeout();
    let mut network = SwitchedNetwork::new();
    let files = dir_with_program();
    let [server, laptop, bare] =
        [(); 3].map(|()| DebianContainer::boot(&mut network, files.path()));
    for machine in [&laptop, &bare] {
        use_no_public_cache(machine);
    }
    install_recipe(&server, &[&laptop]);

    let count = env_number("ATTIC_NODE_BENCH_PATHS", 150);
    let mut serial = 0;
    let mut rows = Vec::new();
    for (kind, attributes, goal) in [("local", LOCAL, 1.3), ("plain", "", 1.5)] {
        let what = format!("{count} tiny {kind} builds with the recipe");
        progress(&what);
        let mut rounds = Vec::new();
        for _ in 0..repeat {
            serial += 1;
            let graph = graph(serial, count, attributes);
            let build = format!("nix-build --max-jobs 2 --no-out-link -E '{graph}'");
            rounds.push([&bare, &laptop].map(|machine| timed(|| machine.user(&build).succeeds())));
            until("the builds to be pushed", || {
                laptop.root_ok("attic-node queue list").stdout.is_empty()
            });
        }
        let [without, with] = medians(&rounds);
        rows.push(
            ResultRow::new(what, with, "s")
                .against("without a node", without)
                .at_most(goal),
        );
    }
    rows
}

pub(super) fn use_no_public_cache(machine: &DebianContainer) {
    machine.root_ok("echo 'substituters =' >> /etc/nix/nix.conf; systemctl restart nix-daemon");
}

pub(super) fn install_recipe(server: &DebianContainer, laptops: &[&DebianContainer]) {
    server.root_ok(&format!("/mnt/attic-node install {RECIPE} --copies all"));
    for laptop in laptops {
        let ticket = server.root_ok("attic-node invite --write main").stdout;
        laptop.root_ok(&format!("/mnt/attic-node install {RECIPE} {ticket}"));
    }
}

/// For the machines' `/mnt`.
pub(super) fn dir_with_program() -> TempDir {
    let files = temp_dir();
    fs::set_permissions(&files, Permissions::from_mode(0o755)).expect("open the directory");
    fs::copy(attic_node(), files.path().join("attic-node")).expect("copy the program");
    files
}

/// A list of trivial derivations. Their `attributes` may use the list, `all`, and their index in it, `n`.
pub(super) fn graph(serial: u32, count: u64, attributes: &str) -> String {
    format!(
        r#"let all = builtins.genList (n: derivation {{ name = "trivial-{serial}-${{toString n}}"; {attributes}
        system = builtins.currentSystem; builder = "/bin/sh"; args = [ "-c" "echo $out > $out" ]; }}) {count}; in all"#
    )
}

const RECIPE: &str = "--share-store --push main --packages-only=false --build-once";
/// As `writeText` has them. Nix asks neither a cache nor its build hook about such a derivation.
const LOCAL: &str = "preferLocalBuild = true; allowSubstitutes = false;";
