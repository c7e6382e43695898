//! Tests which TCP congestion control algorithm members use, on hosts whose default is Cubic.

use std::fs;

use testnet::link::TwoHostLink;
use testnet::node::TestNode;
use testnet::program::{self, until};

/// The end that has accepted the connection, and the one that has dialed.
fn connect(link: &TwoHostLink, accepting: &str, dialing: &str) -> [TestNode; 2] {
    let member = link.member(accepting);
    let receiver = link.joined_receiver(&member, &format!("listen = 'off'\n{dialing}"));
    [member, receiver]
}

/// Waits, since the connection of the join may still be open.
#[track_caller]
fn sends_with(node: &TestNode, algorithm: &str) {
    until(&format!("connections with {algorithm} alone"), || {
        let mut ss = node.netns().command("ss");
        ss.args([
            "-HOtin",
            "state",
            "established",
            "( sport 7746 or dport 7746 )",
        ]);
        let sockets = program::run(&mut ss).succeeds().into_lines();
        let has_it = |line: &String| line.split_whitespace().any(|word| word == algorithm);
        !sockets.is_empty() && sockets.iter().all(has_it)
    });
}

#[test]
fn both_ends_choose_bbr_if_the_kernel_has_it() {
    let link = TwoHostLink::lan();
    let nodes = connect(&link, "", "");
    let available = fs::read_to_string("/proc/sys/net/ipv4/tcp_available_congestion_control");
    let has_bbr = available.unwrap().contains("bbr");
    for node in &nodes {
        sends_with(node, if has_bbr { "bbr" } else { "cubic" });
    }
}

#[test]
fn each_end_sends_with_the_algorithm_that_it_names() {
    let link = TwoHostLink::lan();
    let [member, receiver] = connect(
        &link,
        "congestion-control = 'reno'",
        "congestion-control = 'system'",
    );
    sends_with(&member, "reno");
    sends_with(&receiver, "cubic");
}

#[test]
fn members_connect_without_an_algorithm_that_the_kernel_lacks_and_say_so_once() {
    let link = TwoHostLink::lan();
    let config = "congestion-control = 'unheard_of'";
    for node in &connect(&link, config, config) {
        sends_with(node, "cubic");
        assert_eq!(node.log().matches("unheard_of").count(), 1);
    }
}
