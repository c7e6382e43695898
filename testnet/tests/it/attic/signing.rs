//! A node without a cache's key accepts pushes with a token and has a peer sign them.

use std::fs;

use testnet::cluster::ProcessCluster;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, until};

use super::{assert_refused, path, user};
use crate::support::{fetch_verified, narinfo_status};

/// Node 0 has the key of the cache `main`, node 1 may only read it.
#[track_caller]
fn cluster() -> ProcessCluster {
    let cluster = ProcessCluster::new(2);
    cluster.admit(1, &["--read", "*"]);
    cluster.wait_connected(&[0, 1]);
    let key = cluster[0].public_key("main");
    until("the cache to be shared", || {
        cluster[1].public_key("main") == key
    });
    cluster
}

/// `attic-node push` to a node with a token.
fn push(node: &TestNode, token: &str, path: &str) -> program::ProgramOutcome {
    node.user_with(&[("ATTIC_NODE_TOKEN", token)]).push(&[path])
}

/// `nix copy --to` a node with a token.
fn copy(node: &TestNode, token: &str, path: &str) -> program::ProgramOutcome {
    let nix = NixClient::host().on_host_of(node).with_token(token);
    let url = format!("{}?compression=none", node.url("main"));
    nix.copy_to(&url, &[path])
}

/// With attic's client, our own and Nix itself: the path is signed when the push is acknowledged, and both
/// nodes have it.
#[test]
fn a_push_to_a_keyless_node_is_signed_by_a_signer() {
    let cluster = cluster();
    let token = cluster[0].issue_token("ci", &["--pull", "*", "--push", "main"]);
    let paths = ["signing-attic", "signing-push", "signing-copy"].map(path);
    let attic = user(&cluster[1], Some(&token));
    attic.push("main", &[&paths[0]]).expect("pushed");
    push(&cluster[1], &token, &paths[1]).succeeds();
    copy(&cluster[1], &token, &paths[2]).succeeds();
    for path in &paths {
        for node in [0, 1] {
            cluster[node].read_complete(path);
        }
    }
    // Node 1 serves its own copies, and Nix trusts them.
    let mut cluster = cluster;
    cluster[0].kill();
    let nix = cluster.nix(1, "main");
    fetch_verified(&nix, &paths.each_ref().map(String::as_str));
}

#[test]
fn a_writer_that_joins_while_the_owner_is_off_has_another_writer_sign() {
    let mut cluster = ProcessCluster::new(3);
    cluster.admit(1, &["--write", "main"]);
    cluster.wait_connected(&[0, 1]);
    cluster.wait_writable(1, "main");
    let ticket = cluster.invite(0, &["--write", "main", "--open"]);
    cluster[0].stop();
    cluster.join(2, &ticket).succeeds();

    let path = path("signing-without-owner");
    cluster[2].push(&[&path]).succeeds();
    assert!(cluster[2].view().caches.iter().all(|cache| !cache.writable));
    cluster[2].run_ok(&["leave", "--no-confirm"]);
    fetch_verified(&cluster.nix(1, "main"), &[&path]);
}

/// The key holder checks the token itself. Full access to the other node is not enough to get a
/// signature.
#[test]
fn signing_requires_push_permission() {
    let cluster = cluster();
    let path = path("signing-refused");
    let reader = cluster[0].issue_token("ci", &["--pull", "*"]);
    // Node 1 may not write the cache, so its tokens do not allow it either.
    let own = cluster[1].issue_token("ci", &["--pull", "*", "--push", "main"]);
    // `own` covers more than this cache, so it is not forwarded to node 0. This token is.
    let shown = cluster[1].issue_token("ci", &["--pull", "main", "--push", "main"]);
    for token in [&reader, &own, &shown] {
        let attic = user(&cluster[1], Some(token));
        assert_refused(attic.push("main", &[&path]), 403, "AccessError");
        push(&cluster[1], token, &path).fails();
        copy(&cluster[1], token, &path).fails();
    }
    cluster[1].push(&[&path]).fails();
    for node in [0, 1] {
        assert_eq!(narinfo_status(&cluster[node], &path), 404, "node {node}");
    }
}

/// A subject's pushes are removed on all nodes, whichever received them. Paths that another subject
/// pushed first stay.
#[test]
fn a_subjects_pushes_are_quarantined_everywhere() {
    let cluster = ProcessCluster::joined(2);
    let [ci, ops] = ["ci", "ops"].map(|name| cluster[0].issue_token(name, &["--push", "main"]));
    let paths = ["revoking-here", "revoking-there", "revoking-of-others"].map(path);
    let [here, there, of_others] = &paths;
    push(&cluster[0], &ci, here).succeeds();
    push(&cluster[1], &ci, there).succeeds();
    push(&cluster[1], &ops, of_others).succeeds();
    cluster.wait_listed(3);
    let status = |node: usize, path: &str| narinfo_status(&cluster[node], path);
    let wait = |expected: [u16; 3]| {
        until("both nodes to agree", || {
            (0..2).all(|node| paths.each_ref().map(|path| status(node, path)) == expected)
        });
    };
    wait([200; 3]);
    push(&cluster[0], &ci, of_others).succeeds();

    let quarantine = ["quarantine", "main", "--by", "ci"];
    let would = [&quarantine[..], &["--dry-run"]].concat();
    cluster[0].run_ok(&would).prints("2 paths would be removed");
    wait([200; 3]);
    cluster[0].run_ok(&quarantine).prints("2 paths removed");
    wait([404, 404, 200]);
    // Unreachable nodes are reported.
    let frozen = cluster[1].id();
    cluster[1].freeze();
    let output = cluster[0].run(&quarantine).exits_with(1);
    output.prints(&format!("did not answer: {frozen}"));
    cluster[1].thaw();
    // So are nodes whose push history was truncated.
    for entry in fs::read_dir(cluster[0].data_dir()).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|end| end == "jsonl") {
            fs::write(path, "\"cut\"\n").expect("written");
        }
    }
    let output = cluster[0].run(&quarantine).exits_with(1);
    output.prints(&format!("recent pushes only: {}", cluster[0].id()));
}
