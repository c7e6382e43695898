//! Tests that a debugger finds symbols through its own machine's node, whichever member received the push.

use serde_json::Value;
use testnet::cluster::ProcessCluster;
use testnet::nix::{built_path, dump};
use testnet::program::until;

#[test]
fn symbols_are_found_after_their_pusher_has_left_and_until_their_path_is_removed() {
    let cluster = ProcessCluster::joined(3);
    let id = "0123456789abcdef0123456789abcdef01234567";
    let member = format!("lib/debug/.build-id/01/{}.debug", &id[2..]);
    let script = format!("mkdir -p $out/lib/debug/.build-id/01; echo symbols > $out/{member}");
    let path = built_path("travelling-debug", &script);
    cluster.wait_writable(1, "main");
    cluster[1].push(&[&path]).succeeds();
    cluster[1].run_ok(&["leave", "--no-confirm"]);

    let link = |node: usize| cluster[node].get(&format!("/main/debuginfo/{id}"));
    for node in [0, 2] {
        until("the link", || link(node).status == 200);
        let link: Value = serde_json::from_slice(&link(node).body).unwrap();
        assert_eq!(link["member"], member);
        let archive = link["archive"].as_str().unwrap().replace("..", "/main");
        assert_eq!(cluster[node].get(&archive).body, dump(&path));
    }
    cluster[0].run_ok(&["rm", "main", &path]);
    until("the link to end", || link(2).status == 404);
}
