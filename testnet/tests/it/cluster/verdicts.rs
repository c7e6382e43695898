//! Tests that an administrator sees the health that each member reports about itself.

use std::fs;

use serde_json::json;
use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::program::{run_on_terminal, until};

#[test]
fn only_an_administrator_sees_a_members_problems_and_the_total_savings() {
    let cluster = ProcessCluster::joined(4);
    let path = random_path("tool", 100_000);
    cluster[0].push(&[&path]).succeeds();
    for node in [1, 2] {
        super::wait_all_return(&cluster, &[node], &path, 200);
        cluster.nix(node, "main").realise(&[&path]).succeeds();
    }
    let queue = cluster[1].data_dir().join("queue");
    let stalled = json!({ "path": "00000000000000000000000000000000-secret", "since": 1, "reason": "refused" });
    fs::create_dir(&queue).unwrap();
    fs::write(queue.join("incoming"), format!("{stalled}\n")).unwrap();
    cluster[3].freeze();

    until("the verdicts", || {
        let peers = cluster[0].run_ok(&["peers"]);
        assert!(!peers.stdout.contains("Builds are not pushed"), "{peers}");
        peers.stderr.contains("Builds are not pushed")
            && peers
                .stderr
                .contains("Saved on 3 machines, without 1 member that did not answer: 2 builds")
    });
    let with_problems = |node: usize| cluster[node].metric("attic_node_members_with_problems");
    until("the metric", || with_problems(0) == Some(1.0));
    assert_eq!(with_problems(2), Some(0.0));
    run_on_terminal(&cluster[0].cli().command(&["peers"])).prints("HEALTH");
    assert!(
        !cluster[0]
            .run_ok(&["peers", "--json"])
            .stdout
            .contains("secret")
    );
    let of_member = cluster[2].run_ok(&["peers", "--json"]);
    assert!(!of_member.stdout.contains("verdict"), "{of_member}");
    cluster[3].thaw();
}
