//! A pushed path is visible on all nodes.

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;

use super::wait_all_return;
use crate::support::narinfo_status;

#[test]
fn a_push_is_visible_here_at_once_and_on_every_connected_node_soon() {
    let cluster = ProcessCluster::joined(5);
    for round in 0..10 {
        let node = round % cluster.size();
        let path = random_path(&format!("visible-{round}"), 100_000);
        cluster[node].push(&[&path]).succeeds();
        assert_eq!(
            narinfo_status(&cluster[node], &path),
            200,
            "on node {node} itself"
        );
        wait_all_return(&cluster, &[0, 1, 2, 3, 4], &path, 200);
    }
}
