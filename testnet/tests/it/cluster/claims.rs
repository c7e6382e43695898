//! Who may claim a build, and who learns of it.

use attic_node_core::api::builds::{BuildAdvice, BuildRequest, NixCommand};
use testnet::cluster::Cluster;
use testnet::http::Request;
use testnet::node::TestNode;
use testnet::program::until;

/// Asks as the hook of a Nix that pushes to `cache` and uses it.
pub(crate) fn ask(node: &TestNode, cache: &str, would_start: bool) -> BuildAdvice {
    let answer = node.send_as_admin(request(cache, would_start));
    serde_json::from_str(&answer.text()).unwrap()
}

fn request(cache: &str, would_start: bool) -> Request {
    let command = NixCommand {
        id: 1,
        caches: vec![cache.parse().unwrap()],
        pushes_to: cache.parse().ok(),
        push_exclude: Vec::new(),
    };
    let outputs = vec![format!("{}-editor-9.2", "1".repeat(32)).parse().unwrap()];
    Request::json(
        "POST",
        "/_node/v1/builds/advice",
        &BuildRequest {
            command,
            outputs,
            would_start,
        },
    )
}

/// Has `builder` claim a build until `waiter` waits for it.
pub(crate) fn await_claim(builder: &TestNode, waiter: &TestNode, cache: &str) {
    until("the claim", || {
        ask(builder, cache, true) == BuildAdvice::Build
            && matches!(ask(waiter, cache, false), BuildAdvice::Wait(_))
    });
}

#[test]
fn only_a_writer_claims_and_only_readers_learn_of_it() {
    let nodes = Cluster::new(3);
    nodes.admit(1, &[]);
    nodes.admit(2, &["--read", "main"]);
    nodes.wait_connected(&[0, 1, 2]);
    nodes[0].run_ok(&["cache", "create", "secret", "--private"]);

    let builds = |node: usize| nodes[node].status().builds.under_way;

    assert_eq!(ask(&nodes[1], "main", true), BuildAdvice::Build);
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
    ask(&nodes[0], "main", true);
    assert_eq!(builds(0), []);
}
