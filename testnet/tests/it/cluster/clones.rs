//! Machines that were cloned from the image of a member.

use std::process::Command;

use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::program::until;

use super::push_and_spread;

/// Regression: both copies took pushes that reached nobody, and `status` blamed the firewall.
#[test]
fn a_clone_and_its_original_refuse_pushes_until_the_clone_has_joined_anew() {
    let mut cluster = ProcessCluster::new(3);
    cluster.admit(1, &["--write", "*"]);
    cluster.wait_writable(1, "main");
    let id = cluster[1].id();
    // A member logs its version soon after it has joined. If both copies did, the log would fork for good.
    let log = cluster[1].data_dir().join(format!("cluster/log/{id}.log"));
    until("the original to log its version", || {
        String::from_utf8_lossy(&std::fs::read(&log).unwrap()).contains("attic-node/")
    });
    cluster[1].stop();
    cluster[2].stop();
    std::fs::remove_dir_all(cluster[2].data_dir()).unwrap();
    let mut copy = Command::new("cp");
    copy.arg("-aT")
        .arg(cluster[1].data_dir())
        .arg(cluster[2].data_dir());
    assert!(copy.status().unwrap().success());
    cluster[1].start_again();
    cluster[2].start_again();

    for node in [1, 2] {
        until("the copy to be noticed", || cluster[node].view().forked);
        let status = cluster[node].run(&["status"]);
        assert!(!status.stdout.contains("firewall"), "{}", status.stdout);
        status.prints("a copy of its data");
        let refused = cluster[node].push(&[random_path("refused", 1000)]);
        refused.prints("a copy of this node's data directory");
    }

    cluster[2].run_ok(&["leave", "--no-confirm"]);
    cluster.admit(2, &["--write", "*"]);
    assert_ne!(cluster[2].id(), id);
    cluster.wait_writable(2, "main");
    push_and_spread(&cluster, 2, &[0], "of-the-clone", 1000);
    until("the original to recover", || !cluster[1].view().forked);
    push_and_spread(&cluster, 1, &[0, 2], "of-the-original", 1000);
    assert_eq!(cluster[0].view().members, 3);
}
