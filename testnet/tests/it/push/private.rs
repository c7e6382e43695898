//! Tests that a path of a private cache gets into a public cache only by a manual push.

use std::fs;

use testnet::nix::{NixClient, NixKeyPair, built_path};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome};
use testnet::sys::{base_name, unix_time};

use crate::support::{fresh_path, narinfo_status};

/// Creates the private cache `team`, and returns its key.
fn create_team(node: &TestNode) -> NixKeyPair {
    let key = NixKeyPair::generate("team-1");
    let file = key.secret_file();
    node.run_ok(&["cache", "create", "team", "--private", "--key-file", &file]);
    key
}

/// A binary that ends in `text`. New at each run, since signatures stay in the store.
fn program(name: &str, text: &str) -> String {
    let now = unix_time().as_nanos();
    let script = format!("echo {now} {text} | cat /bin/true - > $out");
    built_path(&format!("private-{name}"), &script)
}

fn app_and_library() -> (String, String) {
    let library = program("library", "");
    let app = program("app", &format!("${{builtins.storePath {library}}}"));
    (app, library)
}

fn enqueue(node: &TestNode, paths: &[&str]) {
    program::run(
        node.cli()
            .command(&["hook"])
            .env("OUT_PATHS", paths.join(" ")),
    )
    .succeeds();
}

fn flush(node: &TestNode, cache: &str) -> ProgramOutcome {
    node.run(&["queue", "flush", cache, "--packages-only=false"])
}

#[test]
fn the_queue_holds_back_a_private_path_and_its_referrers_until_it_is_pushed_by_hand() {
    let node = TestNode::start();
    create_team(&node);
    let (app, library) = app_and_library();
    let other = fresh_path(&NixClient::host(), "private-unrelated");
    node.run_ok(&["push", "team", &library]);
    enqueue(&node, &[&app, &other]);
    flush(&node, "main")
        .exits_with(1)
        .prints(&format!("it needs {}", base_name(&library)))
        .prints(&format!("attic-node push main {app} {library}`"));
    let statuses = || [&app, &library, &other].map(|path| narinfo_status(&node, path));
    assert_eq!(statuses(), [404, 404, 200]);
    node.run_ok(&["queue", "list"]).prints(base_name(&app));

    let warning = format!("{} comes from a private cache", base_name(&library));
    node.run_ok(&["push", "main", "--dry-run", &app, &library])
        .prints(&warning);
    node.run_ok(&["push", "main", &app, &library])
        .prints(&warning);
    assert_eq!(statuses(), [200; 3]);
    flush(&node, "main").succeeds();
}

#[test]
fn a_private_signature_holds_a_path_back_for_any_token_and_after_the_end_of_its_key() {
    let node = TestNode::start();
    let (app, library) = app_and_library();
    NixClient::host().sign(&library, &create_team(&node));
    node.run_ok(&["key", "rotate", "team", "--no-confirm"]);
    node.run_ok(&["key", "retire", "team", "team-1", "--no-confirm"]);
    let token = node.run_ok(&[
        "token",
        "create",
        "--sub=ci",
        "--validity=1h",
        "--push=main",
    ]);
    enqueue(&node, &[&app]);
    let mut flush = node
        .cli()
        .command(&["queue", "flush", "main", "--packages-only=false"]);
    program::run(flush.env("ATTIC_NODE_TOKEN", token.stdout.trim()))
        .exits_with(1)
        .prints("comes from a private cache");
    assert_eq!(narinfo_status(&node, &library), 404);
}

#[test]
fn paths_that_an_earlier_version_stored_stay_private_after_their_cache_is_destroyed() {
    let mut node = TestNode::start();
    let key = create_team(&node);
    let nix = NixClient::host();
    let [removed, kept, signed] = ["removed", "kept", "signed"].map(|name| program(name, ""));
    nix.sign(&signed, &key);
    node.run_ok(&["push", "team", &removed, &kept]);
    node.run_ok(&["rm", "team", &removed]);
    assert!(node.stop().success());
    fs::remove_file(node.data_dir().join("private-paths")).unwrap();
    node.start_again();
    node.run_ok(&["cache", "destroy", "team", "--no-confirm"]);
    assert!(node.stop().success());
    node.start_again();
    enqueue(&node, &[&removed, &kept, &signed]);
    flush(&node, "main").exits_with(1);
    let statuses = [&removed, &kept, &signed].map(|path| narinfo_status(&node, path));
    assert_eq!(statuses, [404; 3]);
}

#[test]
fn a_push_to_a_public_cache_frees_a_path_and_its_signature_does_not() {
    let node = TestNode::start();
    create_team(&node);
    let key = NixKeyPair::generate("open-1");
    node.run_ok(&[
        "cache",
        "create",
        "open",
        "--public",
        "--key-file",
        &key.secret_file(),
    ]);
    let (app, library) = app_and_library();
    NixClient::host().sign(&library, &key);
    node.run_ok(&["push", "team", &library]);
    enqueue(&node, &[&app]);
    flush(&node, "main").exits_with(1);
    node.run_ok(&["push", "open", &library]);
    flush(&node, "main").succeeds();
    node.read_complete(&app);
}

#[test]
fn nothing_is_held_back_from_a_private_cache_or_with_a_public_signature() {
    let nixos = NixKeyPair::generate("public-1");
    let node = TestNode::with_config(&format!(
        "[nix-store]\npublic-keys = [{:?}]\n",
        nixos.public
    ));
    let (app, library) = app_and_library();
    NixClient::host().sign(&library, &create_team(&node));
    enqueue(&node, &[&library]);
    flush(&node, "team").succeeds();
    NixClient::host().sign(&library, &nixos);
    enqueue(&node, &[&app]);
    flush(&node, "main").succeeds();
    node.read_complete(&app);
}

#[test]
fn a_private_path_that_only_an_excluded_build_needs_is_no_failure() {
    let node = TestNode::start();
    let (app, library) = app_and_library();
    NixClient::host().sign(&library, &create_team(&node));
    enqueue(&node, &[&app]);
    node.run_ok(&[
        "queue",
        "flush",
        "main",
        "--packages-only=false",
        "--exclude=*-app",
    ]);
    assert_eq!(narinfo_status(&node, &library), 404);
}
