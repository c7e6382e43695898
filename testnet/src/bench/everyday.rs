//! Everyday work in a cluster on many tiny paths, where the cost of each path and the fixed waits decide.

use std::fs;

use super::{ResultRow, medians, progress, timed};
use crate::cluster::{ONE_COPY, ProcessCluster};
use crate::garage::GarageServer;
use crate::nginx::NginxServer;
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::program::{self, use_long_timeout};
use crate::sys::{env_number, temp_dir};

pub(super) fn everyday(repeat: u32) -> Vec<ResultRow> {
    use_long_timeout();
    let count = env_number("ATTIC_NODE_BENCH_PATHS", 1000);
    progress(&format!("add {count} tiny paths"));
    let root = tiny_closure(count);
    let rounds = |what: String, baseline: &str, round: &mut dyn FnMut() -> [f64; 2]| {
        progress(&what);
        let times: Vec<[f64; 2]> = (0..repeat).map(|_| round()).collect();
        let [ours, theirs] = medians(&times);
        ResultRow::new(what, ours, "s").against(baseline, theirs)
    };

    let lone = TestNode::start();
    let team = ProcessCluster::on_loopback(2, ONE_COPY).join_all();
    for node in [&lone, &team[0]] {
        node.push(&[&root]).succeeds();
    }
    team.wait_listed(count + 1);
    let mut rows = vec![
        rounds(
            format!("a chain of {} misses", count / 2),
            "nginx",
            &mut || misses(&team[0], count / 2),
        )
        .at_most(1.5),
        rounds(
            format!("`exec` of a small build on {count} cached references"),
            "on a lone node",
            &mut || [&team[0], &lone].map(|node| small_build(node, &root)),
        )
        .at_most(1.2),
        rounds(
            format!("a push of {count} paths, until a second member has them"),
            "`nix copy` to a folder",
            &mut || second_copy(&root),
        )
        .at_most(1.8),
    ];

    team[1].freeze();
    rows.push(rounds(
        format!("`doctor` for a path with {count} references, while a member is frozen"),
        "on a lone node",
        &mut || [&team[0], &lone].map(|node| timed(|| node.run(&["doctor", &root]))),
    ));
    team[1].thaw();

    let garage = GarageServer::start();
    let keeper = TestNode::start_founder(&garage.access().config());
    keeper.push_durably("main", &root);
    rows.push(rounds(
        "`gc` on a keeper, with nothing to delete".to_owned(),
        "on a lone node",
        &mut || [&keeper, &lone].map(|node| timed(|| node.run_ok(&["gc"]))),
    ));
    rows
}

/// Adds `count` files to the host's store, and returns a path that refers to them all.
fn tiny_closure(count: u64) -> String {
    let expression = format!(
        r#"let file = n: builtins.toFile "tiny-${{toString n}}" (toString (builtins.genList (i: i * n) 150));
        in run "tiny-closure" "echo ${{toString (builtins.genList file {count})}} > $out""#
    );
    NixClient::host().build(&expression).remove(0)
}

/// Times a dry run of a chain of derivations that no cache has, where Nix asks for one path after the other.
fn misses(node: &TestNode, count: u64) -> [f64; 2] {
    let empty = temp_dir();
    let info = "StoreDir: /nix/store\nWantMassQuery: 1\n";
    fs::write(empty.path().join("nix-cache-info"), info).expect("write a file");
    let nginx = NginxServer::serve(empty.path());
    let chain = format!(
        r#"builtins.foldl' (input: n: run "missing-${{toString n}}" "echo ${{input}}") "" (builtins.genList (n: n) {count})"#
    );
    [node.url("main"), nginx.url()].map(|url| {
        let nix = NixClient::empty().substituter(&url);
        let derivation = nix.instantiate(&chain);
        timed(|| nix.run_ok("nix-store", &["--realise", "--dry-run", &derivation]))
    })
}

fn small_build(node: &TestNode, root: &str) -> f64 {
    // The name of a new folder makes the derivation a new one.
    let unique = temp_dir();
    let script = format!(
        "echo ${{builtins.storePath {root}}} {} > $out",
        unique.path().display()
    );
    let nix = NixClient::host();
    let derivation = nix.instantiate(&format!(r#"run "small" "{script}""#));
    let build = nix.command("nix-store", &["--realise", &derivation]);
    let mut exec = node.cli().command(&["exec", "main", "--"]);
    exec.arg(build.get_program()).args(build.get_args());
    for (name, value) in build.get_envs() {
        if let Some(value) = value {
            exec.env(name, value);
        }
    }
    timed(|| program::run(&mut exec).succeeds())
}

fn second_copy(root: &str) -> [f64; 2] {
    let team = ProcessCluster::on_loopback(2, "").join_all();
    let folder = temp_dir();
    let url = format!("file://{}?compression=zstd", folder.path().display());
    [
        timed(|| team[0].run_ok(&["push", "main", "--wait=copied", root])),
        timed(|| NixClient::host().copy_to(&url, &[root]).succeeds()),
    ]
}
