//! Machines with several network interfaces, most of which lead nowhere from outside.

use testnet::cluster::Cluster;
use testnet::program::{self, until};

/// Runs `ip` on the host of a node.
#[track_caller]
fn ip(cluster: &Cluster, node: usize, words: &str) {
    let mut command = cluster[node].place().command("ip");
    program::run(command.args(words.split(' '))).succeeds();
}

/// Adds an interface that is up and has no other machine behind it.
#[track_caller]
fn add_interface(cluster: &Cluster, node: usize, name: &str, address: &str) {
    ip(
        cluster,
        node,
        &format!("link add {name} type veth peer name {name}-end"),
    );
    ip(cluster, node, &format!("addr add {address} dev {name}"));
    ip(cluster, node, &format!("link set {name}-end up"));
    ip(cluster, node, &format!("link set {name} up"));
}

#[test]
fn a_ticket_names_the_reachable_address_among_many_bridges() {
    require_root!();
    let mut cluster = Cluster::with_config(3, "[mesh]\nmdns = false");
    for (number, name) in ["docker0", "virbr0", "br-1", "one", "two", "three"]
        .iter()
        .enumerate()
    {
        add_interface(&cluster, 0, name, &format!("172.{}.0.1/16", 17 + number));
    }
    // Addresses are listed by interface, so the real one must be on the newest.
    ip(&cluster, 0, "link add lan link eth0 type macvlan");
    ip(&cluster, 0, "addr flush dev eth0");
    ip(&cluster, 0, "addr add 10.77.0.50/24 dev lan");
    ip(&cluster, 0, "link set lan up");
    for (node, options) in [(1, &["--open"][..]), (2, &[])] {
        cluster.join(node, &cluster.invite(0, options)).succeeds();
        cluster[node].kill();
    }
}

#[test]
fn a_failed_join_names_each_address_with_its_error() {
    require_root!();
    let mut cluster = Cluster::new(2);
    add_interface(&cluster, 0, "docker0", "172.17.0.1/16");
    let ticket = cluster.invite(0, &[]);
    cluster[0].kill();
    let failed = cluster.join(1, &ticket).exits_with(1);
    failed
        .prints("/ip4/10.77.0.1/tcp/7746 (Connection refused")
        .prints("/ip4/172.17.0.1/tcp/7746 (Network is unreachable");
}

/// mDNS sends its first query at once, and the link is not ready for it.
#[test]
fn a_link_that_comes_up_logs_no_error() {
    require_root!();
    let cluster = Cluster::joined(2);
    ip(&cluster, 0, "link add wifi type veth peer name wifi-end");
    ip(&cluster, 0, "addr add 192.168.7.2/24 dev wifi");
    until("the address to be in use", || {
        let addresses = cluster[0].view().addresses;
        addresses
            .iter()
            .any(|address| address.contains("192.168.7.2"))
    });
    super::all_keep_answering(
        &cluster,
        &[0],
        "/nix/store/00000000000000000000000000000000-absent",
        404,
    );
    let log = cluster[0].log();
    assert!(!log.contains("ERROR"), "{log}");
}
