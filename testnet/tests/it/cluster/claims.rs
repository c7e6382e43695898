//! Tests which members may claim a build, so that others wait for it, and which members see the claim.

use attic_node_core::api::builds::{BuildAdvice, BuildAdviceRequest, NixCommand};
use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::{NixClient, NixKeyPair, built_path, random_path};
use testnet::node::TestNode;
use testnet::program::{self, until};

use crate::support::chroot_store_with;

/// Asks as the hook of a Nix that pushes to `cache` and uses it.
pub(crate) fn request_advice(node: &TestNode, cache: &str, would_start: bool) -> BuildAdvice {
    let response = node.send_as_admin(request(cache, would_start));
    serde_json::from_str(&response.text()).unwrap()
}

fn request(cache: &str, would_start: bool) -> Request {
    request_for(
        &format!("{}-editor-9.2", "1".repeat(32)),
        cache,
        would_start,
    )
}

fn request_for(output: &str, cache: &str, would_start: bool) -> Request {
    let command = NixCommand {
        id: 1,
        caches: vec![cache.parse().unwrap()],
        pushes_to: cache.parse().ok(),
        push_exclude: Vec::new(),
        push_size_max: Some(SIZE_MAX as u64),
    };
    let outputs = vec![output.trim_start_matches("/nix/store/").parse().unwrap()];
    Request::json(
        "POST",
        "/_node/v1/builds/advice",
        &BuildAdviceRequest {
            command,
            outputs,
            would_start,
            events: Vec::new(),
        },
    )
}

/// Has `builder` claim a build until `waiter` waits for it.
pub(crate) fn await_claim(builder: &TestNode, waiter: &TestNode, cache: &str) {
    until("the claim", || {
        request_advice(builder, cache, true) == BuildAdvice::Build
            && matches!(request_advice(waiter, cache, false), BuildAdvice::Wait(_))
    });
}

#[test]
fn only_a_writer_claims_and_only_readers_learn_of_it() {
    let nodes = ProcessCluster::new(3);
    nodes.admit(1, &[]);
    nodes.admit(2, &["--read", "main"]);
    nodes.wait_connected(&[0, 1, 2]);
    nodes[0].run_ok(&["cache", "create", "secret", "--private"]);

    let builds = |node: usize| nodes[node].status().builds.under_way;

    assert_eq!(request_advice(&nodes[1], "main", true), BuildAdvice::Build);
    let pusher = nodes[0].issue_token("ci", &["--push", "main", "--pull", "main"]);
    assert!(
        !nodes[0]
            .send(request("main", true).token(&pusher))
            .is_accepted()
    );
    assert_eq!([0, 1].map(builds), [[], []]);

    await_claim(&nodes[0], &nodes[1], "secret");
    assert_eq!(builds(2), []);
    until("the claim to end without its hook", || builds(1).is_empty());
    nodes[0].run_ok(&["share", "on"]);
    nodes[0].run_ok(&["share", "pause"]);
    request_advice(&nodes[0], "main", true);
    assert_eq!(builds(0), []);
}

#[test]
fn a_claim_does_not_await_the_push_of_a_result_that_is_or_needs_too_large_a_path() {
    let small = random_path("claimed-small", SIZE_MAX / 2);
    let large = random_path("claimed-large", SIZE_MAX);
    let script = format!("echo ${{builtins.storePath {large}}} > $out");
    let referrer = built_path("claimed-referrer", &script);
    // Only the signature of an upstream spares a path its push.
    NixClient::host().sign(&large, &NixKeyPair::generate("builder-1"));
    let store = chroot_store_with(&[&small, &referrer]);
    let config = format!("[nix-store]\nroot = {:?}\n", store.physical_path("/"));
    let nodes = ProcessCluster::with_config(2, &config).join_all();
    // A claim outlasts its build only while the result is in the queue.
    let mut hook = nodes[0].cli().command(&["hook"]);
    program::run(hook.env("OUT_PATHS", format!("{small} {large} {referrer}"))).succeeds();
    for path in [&small, &large, &referrer] {
        nodes[0].send_as_admin(request_for(path, "main", true));
    }
    until("the builds to end", || {
        nodes[0].status().builds.under_way.is_empty()
    });
    until("only the first claim to be left", || {
        let is_claimed = |path: &String| {
            let response = nodes[1].send_as_admin(request_for(path, "main", false));
            matches!(
                serde_json::from_str(&response.text()),
                Ok(BuildAdvice::Wait(_))
            )
        };
        [&small, &large, &referrer].map(is_claimed) == [true, false, false]
    });
}

const SIZE_MAX: usize = 4096;
