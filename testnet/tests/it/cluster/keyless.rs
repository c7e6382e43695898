//! Tests that members with `--no-key` can push, and never receive a signing key.

use std::fs;

use data_encoding::BASE64;
use testnet::cluster::ProcessCluster;
use testnet::nix::{NixKeyPair, random_path};
use testnet::node::TestNode;
use testnet::program::until;
use testnet::secrets::SecretScanner;

use super::{push_and_spread, queue_build, realise, wait_all_return};

/// A founder, and a member with a ticket of these further options.
fn with_keyless_member(options: &[&str]) -> ProcessCluster {
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &[&["--write", "*", "--no-key"], options].concat());
    cluster.wait_connected(&[0, 1]);
    cluster
}

fn key_of(node: &TestNode, cache: &str) -> Option<String> {
    fs::read_to_string(node.data_dir().join(format!("keys/{cache}.key"))).ok()
}

fn with_key(secrets: SecretScanner, key: &str) -> SecretScanner {
    let (name, text) = key.trim().split_once(':').unwrap();
    let bytes = BASE64.decode(text.as_bytes()).unwrap();
    secrets
        .with(name, &text.as_bytes()[..40])
        .with(name, &bytes[..32])
}

/// The key could lie sealed in the member's log, where no search finds it.
#[track_caller]
fn assert_never_granted(cluster: &ProcessCluster) {
    let revoked = cluster[0]
        .cli()
        .json(&["revoke", &cluster[1].id(), "--no-confirm"]);
    assert_eq!(revoked["keys_to_rotate"], serde_json::json!([]));
}

#[test]
fn no_key_is_in_its_files_or_memory_after_pushes_a_rotation_and_restarts() {
    let mut cluster = with_keyless_member(&["--open"]);
    cluster[0].run_ok(&["cache", "create", "team", "--private"]);
    cluster.wait_writable(1, "team");
    let private = random_path("keyless-private", 1000);
    cluster[1].run_ok(&["push", "team", &private]);
    let first = push_and_spread(&cluster, 1, &[0, 1], "keyless-first", 100_000);
    let mut secrets = SecretScanner::new();
    for cache in ["main", "team"] {
        secrets = with_key(secrets, &key_of(&cluster[0], cache).unwrap());
    }
    cluster[0].run_ok(&["key", "rotate", "main", "--no-confirm"]);
    secrets = with_key(secrets, &key_of(&cluster[0], "main").unwrap());
    until("the new key to be known", || {
        cluster[1].public_key("main") == cluster[0].public_key("main")
    });
    assert_eq!(secrets.known_to(&cluster[1]), [].into());

    for node in [0, 1] {
        cluster[node].stop();
        cluster[node].start_again();
    }
    cluster.wait_connected(&[0, 1]);
    let second = push_and_spread(&cluster, 1, &[0, 1], "keyless-second", 100_000);
    realise(&cluster, 0, &[&first, &second]);
    assert_eq!(secrets.known_to(&cluster[0]), secrets.names());
    assert_eq!(secrets.known_to(&cluster[1]), [].into());
    cluster[0]
        .run_ok(&[
            "quarantine",
            "main",
            "--by-member",
            &cluster[1].id(),
            "--dry-run",
        ])
        .prints("keyless-first")
        .prints("keyless-second");
    assert_never_granted(&cluster);
}

#[test]
fn builds_wait_in_the_queue_while_no_signer_is_on() {
    let mut cluster = with_keyless_member(&[]);
    cluster[0].stop();
    until("the signer to be missed", || {
        cluster.connected(1).is_empty()
    });
    let path = queue_build(&cluster[1], "keyless-waiting");
    let pusher = cluster[1].cli().start(&["queue", "run", "main"]);
    pusher.wait_for_stderr("no member with the signing key");
    cluster[1]
        .run(&["status"])
        .prints("Builds wait in the queue, because no member with the signing key");
    cluster[1]
        .push(&[&path])
        .exits_with(1)
        .prints("no signer is on");
    cluster[0].start_again();
    wait_all_return(&cluster, &[0], &path, 200);
}

#[test]
fn the_flag_survives_other_tickets_and_rights_until_it_is_lifted() {
    let cluster = with_keyless_member(&[]);
    let id = cluster[1].id();
    let set = |option: &str| cluster[0].run_ok(&["member", "set", &id, option]);
    let rejoin = |name| {
        cluster[1].run_ok(&["leave", "--no-confirm"]);
        cluster.admit(1, &["--write", "main"]);
        cluster.wait_connected(&[0, 1]);
        push_and_spread(&cluster, 1, &[0], name, 1000);
        assert!(cluster.peer(0, &id).unwrap().no_key);
    };
    rejoin("keyless-by-certificate");
    set("--write=m*").prints("(no key)");
    rejoin("keyless-by-rights");
    cluster.admit(1, &["--write", "*"]);
    assert!(cluster.peer(0, &id).unwrap().no_key);
    assert_eq!(key_of(&cluster[1], "main"), None);

    set("--no-key=false");
    until("the key to come", || key_of(&cluster[1], "main").is_some());
    set("--no-key").prints("must be rotated");
    until("the key to go", || key_of(&cluster[1], "main").is_none());
}

#[test]
fn what_needs_the_key_is_refused_with_the_reason() {
    let cluster = with_keyless_member(&[]);
    cluster[1]
        .run(&["share", "on", "--builds"])
        .exits_with(1)
        .prints("--no-key");
    cluster[1]
        .run_ok(&["cache", "create", "own"])
        .prints("on this node only")
        .prints("--no-key");
    cluster[0]
        .run(&["admin", "add", &cluster[1].id(), "--no-confirm"])
        .exits_with(1)
        .prints("--no-key=false");
    let required = NixKeyPair::generate("ci-1").public;
    cluster[0].run_ok(&[
        "cache",
        "configure",
        "main",
        "--require-signed-by",
        &required,
    ]);
    cluster[1]
        .push(&[random_path("keyless-unsigned", 1000)])
        .exits_with(1)
        .prints("ci-1");
}
