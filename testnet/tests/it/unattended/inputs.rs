//! An unattended push judges a build by its inputs too.

use testnet::node::TestNode;
use testnet::program::Outcome;
use testnet::sys::base_name;

use crate::support::narinfo_status;
use crate::workstation::{Workstation, derivation};

/// A machine whose hook queues its builds.
struct Builder {
    node: TestNode,
    station: Workstation,
}

impl Builder {
    fn new() -> Builder {
        let builder = Builder {
            node: TestNode::start(),
            station: Workstation::new(),
        };
        builder
            .run("attic-node queue hook hook; echo post-build-hook = $PWD/hook >> etc/nix.conf")
            .succeeds();
        builder
            .node
            .run_ok(&["cache", "create", "team", "--private"]);
        builder
    }

    fn run(&self, script: &str) -> Outcome {
        let data = self.node.data_dir().display();
        self.station
            .run(&format!("export ATTIC_NODE_DATA_DIR={data}; {script}"))
    }

    fn build(&self, expression: &str) -> String {
        let built = self.run(&format!("nix-build --no-out-link -E '{expression}'"));
        built.succeeds().stdout.trim().to_owned()
    }

    fn flush(&self) -> Outcome {
        self.run("attic-node queue flush main")
    }

    fn is_public(&self, path: &str) -> bool {
        narinfo_status(&self.node, path) == 200
    }
}

fn library() -> String {
    derivation("library", "/bin/date +%N > $out")
}

/// A build that copies its input, and keeps no reference to it.
fn linked(name: &str, input: &str) -> String {
    derivation(name, &format!("/bin/cat ${{{input}}} > $out"))
}

#[test]
fn a_build_from_a_private_input_stays_back_unless_exec_was_told_the_cache() {
    let builder = Builder::new();
    let private = builder.build(&library());
    builder
        .run(&format!("attic-node push team {private}"))
        .succeeds();
    let app = linked("app", &library());
    let paths = [&app, &linked("image", &app)].map(|build| builder.build(build));
    builder
        .flush()
        .fails()
        .prints("-library, which comes from a private cache");
    assert!(!paths.iter().any(|path| builder.is_public(path)));

    let [app, image] = &paths;
    builder
        .run(&format!("nix-store --delete {private} {app}"))
        .succeeds();
    builder.flush().fails();
    assert!(!builder.is_public(image), "its inputs are collected");
    builder.run("attic-node queue flush team").succeeds();

    let tool = linked("tool", &library());
    builder.build(&library());
    let ran = builder.run(&format!("attic-node exec main -- nix-build -E '{tool}'"));
    let tool = ran.succeeds().prints("was built with").stdout;
    assert!(builder.is_public(tool.trim()));
    builder.run("attic-node queue flush team").succeeds();
    let from_published = builder.build(&linked("later", &linked("tool", &library())));
    builder.flush().succeeds();
    assert!(builder.is_public(&from_published));
}

#[test]
fn a_build_from_quarantined_contents_stays_back_and_one_from_a_clean_rebuild_goes() {
    let builder = Builder::new();
    let bad = builder.build(&library());
    builder.flush().succeeds();
    builder.node.run_ok(&["rm", "main", &bad]);
    let from_removed = builder.build(&linked("first", &library()));
    builder.flush().succeeds();
    assert!(builder.is_public(&from_removed));

    builder
        .node
        .run_ok(&["quarantine", "main", &bad])
        .prints("quarantined all the same");
    let tainted = linked("second", &library());
    let ran = builder.run(&format!(
        "attic-node exec main -- nix-build --no-out-link -E '{tainted}'"
    ));
    let tainted = ran.fails().prints("which is quarantined").stdout;
    let tainted = tainted.trim();

    // Nix records times in seconds.
    builder
        .run(&format!(
            "nix-store --delete {bad}; now=$(date +%s); while [ $(date +%s) = $now ]; do sleep 0.05; done"
        ))
        .succeeds();
    let clean = builder.build(&linked("third", &library()));
    builder.flush().fails();
    assert!(builder.is_public(&bad) && builder.is_public(&clean));
    assert!(!builder.is_public(tainted));
}

#[test]
fn the_builds_of_an_exec_for_a_private_cache_are_not_queued_for_the_public_one() {
    let builder = Builder::new();
    let exec = |cache: &str| {
        let build = derivation(cache, "echo > $out");
        builder
            .run(&format!(
                "attic-node exec {cache} -- nix-build -E '{build}'"
            ))
            .succeeds();
        builder.node.run_ok(&["queue", "list"])
    };
    exec("team").prints("Nothing is queued");
    exec("main").prints("-main");
}

#[test]
fn a_reserved_build_is_not_pushed_and_status_counts_it() {
    let builder = Builder::new();
    let path = builder.build(&library());
    let body = serde_json::json!({ "exec": 1, "derivations": [base_name(&path)], "is_over": true });
    let reply = builder
        .node
        .api("queue/reservations", Some(&body.to_string()));
    assert_eq!(reply.status, 204);
    builder.flush().succeeds();
    assert!(!builder.is_public(&path));
    assert_eq!(builder.node.status().dropped_builds.reserved, 1);
}

#[test]
fn a_copy_of_a_reserved_build_stays_back_although_no_private_cache_has_that_yet() {
    let builder = Builder::new();
    let private = builder.build(&library());
    let deriver = builder
        .run(&format!("nix-store --query --deriver {private}"))
        .succeeds()
        .stdout;
    let body = serde_json::json!({ "exec": 1, "derivations": [base_name(deriver.trim())], "is_over": true });
    let reply = builder
        .node
        .api("queue/reservations", Some(&body.to_string()));
    assert_eq!(reply.status, 204);
    let app = builder.build(&linked("app", &library()));
    builder
        .flush()
        .fails()
        .prints("-library, which comes from a private cache");

    builder
        .run(&format!("nix-store --delete {private}"))
        .succeeds();
    builder.flush().fails();
    assert!(!builder.is_public(&app));
}
