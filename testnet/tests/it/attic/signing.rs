//! A node without a cache's key accepts pushes with a token and has a peer sign them.

use std::fs;

use testnet::cluster::Cluster;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, eventually, is_root};
use testnet::served::{Served, hash_part};

use super::cluster::HEARD_MAX;
use super::{path, refused, user};

/// Node 0 has the key of the cache `main`, node 1 may only read it.
#[track_caller]
fn cluster() -> Cluster {
    let cluster = Cluster::new(2);
    let ticket = cluster.invite(0, &["--read", "*"]);
    cluster.join(1, &ticket).succeeds();
    cluster.wait_connected(&[0, 1]);
    let key = cluster[0].public_key("main");
    eventually("the cache to be shared", HEARD_MAX, || {
        (cluster[1].public_key("main") == key).then_some(())
    });
    cluster
}

/// `attic-node push` to a node with a token.
fn push(node: &TestNode, token: &str, path: &str) -> program::Outcome {
    let mut push = node.another_user().push_command(&[path]);
    program::run(push.env("ATTIC_NODE_TOKEN", token))
}

/// `nix copy --to` a node with a token.
fn copy(node: &TestNode, token: &str, path: &str) -> program::Outcome {
    let nix = NixClient::host().on_host_of(node).showing(token);
    let url = format!("{}?compression=none", node.url("main"));
    nix.run("nix", &["copy", "--to", &url, path])
}

/// With attic's client, our own and Nix itself: the path is signed when the push is acknowledged, and both
/// nodes have it.
#[test]
fn c11_a_push_to_a_keyless_node_is_signed_by_a_key_holder() {
    if !is_root("c11 signing") {
        return;
    }
    let cluster = cluster();
    let token = cluster[0].issue_token("ci", &["--pull", "*", "--push", "main"]);
    let paths = ["c11-attic", "c11-push", "c11-copy"].map(path);
    let attic = user(&cluster[1], Some(&token));
    attic.push("main", &[&paths[0]]).expect("pushed");
    push(&cluster[1], &token, &paths[1]).succeeds();
    copy(&cluster[1], &token, &paths[2]).succeeds();
    for path in &paths {
        for node in [0, 1] {
            assert!(
                matches!(cluster[node].read(path), Served::Whole(_)),
                "{path} on node {node}"
            );
        }
    }
    // Node 1 serves its own copies, and Nix trusts them.
    let mut cluster = cluster;
    cluster[0].kill();
    let nix = cluster.nix(1, "main");
    let realise = [&["--realise"], &paths.each_ref().map(String::as_str)[..]].concat();
    nix.run("nix-store", &realise).succeeds();
    nix.verify_store();
}

/// The key holder checks the token itself. Full access to the other node is not enough to get a
/// signature.
#[test]
fn c11_signing_requires_push_permission() {
    if !is_root("c11 refused") {
        return;
    }
    let cluster = cluster();
    let path = path("c11-refused");
    let reader = cluster[0].issue_token("ci", &["--pull", "*"]);
    // Node 1 may not write the cache, so its tokens do not allow it either.
    let own = cluster[1].issue_token("ci", &["--pull", "*", "--push", "main"]);
    // `own` covers more than this cache, so it is not forwarded to node 0. This token is.
    let shown = cluster[1].issue_token("ci", &["--pull", "main", "--push", "main"]);
    for token in [&reader, &own, &shown] {
        let attic = user(&cluster[1], Some(token));
        refused(attic.push("main", &[&path]), 403, "AccessError");
        push(&cluster[1], token, &path).fails();
        copy(&cluster[1], token, &path).fails();
    }
    cluster[1].push(&[&path]).fails();
    let narinfo = format!("/main/{}.narinfo", hash_part(&path));
    for node in [0, 1] {
        let answer = cluster[node].get(&narinfo).expect("an answer");
        assert_eq!(answer.status, 404, "node {node}");
    }
}

/// A subject's pushes are removed on all nodes, whichever received them. Paths that another subject
/// pushed first stay.
#[test]
fn c12_a_subjects_pushes_are_quarantined_everywhere() {
    if !is_root("c12 quarantine") {
        return;
    }
    let cluster = Cluster::joined(2);
    let [ci, ops] = ["ci", "ops"].map(|name| cluster[0].issue_token(name, &["--push", "main"]));
    let paths = ["c12-here", "c12-there", "c12-of-others"].map(path);
    let [here, there, of_others] = &paths;
    push(&cluster[0], &ci, here).succeeds();
    push(&cluster[1], &ci, there).succeeds();
    push(&cluster[1], &ops, of_others).succeeds();
    let status = |node: usize, path: &str| {
        let target = format!("/main/{}.narinfo", hash_part(path));
        cluster[node].get(&target).expect("an answer").status
    };
    let wait = |wanted: [u16; 3]| {
        eventually("both nodes to agree", HEARD_MAX, || {
            let told = |node| paths.each_ref().map(|path| status(node, path));
            (told(0) == wanted && told(1) == wanted).then_some(())
        });
    };
    wait([200; 3]);
    push(&cluster[0], &ci, of_others).succeeds();

    let quarantine = ["quarantine", "main", "--by", "ci"];
    let would = [&quarantine[..], &["--dry-run"]].concat();
    let told = cluster[0].cli().run(&would).succeeds();
    told.says("2 paths would be removed");
    wait([200; 3]);
    let told = cluster[0].cli().run(&quarantine).succeeds();
    told.says("2 paths removed");
    wait([404, 404, 200]);
    // Unreachable nodes are reported.
    let frozen = cluster[1].id();
    cluster[1].freeze();
    let told = cluster[0].cli().run(&quarantine).exits_with(1);
    told.says(&format!("did not tell: {frozen}"));
    cluster[1].thaw();
    // So are nodes whose push history was truncated.
    for entry in fs::read_dir(cluster[0].data_dir()).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.extension().is_some_and(|end| end == "jsonl") {
            fs::write(path, "\"cut\"\n").expect("written");
        }
    }
    let told = cluster[0].cli().run(&quarantine).exits_with(1);
    told.says(&format!("recent pushes only: {}", cluster[0].id()));
}
