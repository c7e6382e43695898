//! Peer discovery, and isolation from non-members.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use attic_node_core::api::PeerState;
use testnet::cluster::{IpFamily, ProcessCluster, SwitchedNetwork};
use testnet::nix::random_path;
use testnet::program::{eventually, soon, until};

use crate::cluster::{
    LASTING, SPREAD_MAX, assert_all_keep_returning, push_and_spread, wait_all_return,
};
use crate::support::narinfo_status;

/// A cluster of three in which nodes 1 and 2 have met only node 0, which is down.
fn introduced_by_a_dead_node(family: Option<IpFamily>, config: &str) -> ProcessCluster {
    let mut cluster = ProcessCluster::with_config(3, config);
    if let Some(gone) = family {
        (0..3).for_each(|host| cluster.network().remove_addresses(host, gone));
    }
    // Nodes look at their addresses when they start.
    for node in 0..3 {
        cluster[node].stop();
        cluster[node].start_again();
    }
    // Each joins while the other is down, so they are never introduced.
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "2"]);
    cluster[2].kill();
    cluster.join(1, &ticket).succeeds();
    cluster.wait_connected(&[0, 1]);
    cluster[1].kill();
    cluster[2].start_again();
    cluster.join(2, &ticket).succeeds();
    cluster.wait_connected(&[0, 2]);
    cluster[0].kill();
    cluster[1].start_again();
    cluster
}

/// The address at which `node` is connected to `other`; empty if not connected.
fn address_of(cluster: &ProcessCluster, node: usize, other: usize) -> String {
    let other = cluster.peer(node, &cluster[other].id());
    let other = other.filter(|peer| peer.state == PeerState::Connected);
    other.and_then(|peer| peer.address).unwrap_or_default()
}

/// Whether a host takes part in mDNS.
fn listens_to_mdns(cluster: &ProcessCluster, node: usize) -> bool {
    let groups = || {
        let four = fs::read_to_string("/proc/thread-self/net/igmp").unwrap_or_default();
        four.contains("FB0000E0")
    };
    cluster[node].netns().enter(groups)
}

#[test]
fn nodes_find_each_other_by_mdns_over_ipv4() {
    let cluster = introduced_by_a_dead_node(Some(IpFamily::Six), "");
    cluster.wait_connected(&[1, 2]);
    assert!(listens_to_mdns(&cluster, 1));
    assert!(address_of(&cluster, 1, 2).starts_with("/ip4/10.77.0."));
}

#[test]
fn nodes_find_each_other_by_mdns_over_ipv6() {
    let cluster = introduced_by_a_dead_node(Some(IpFamily::Four), "");
    cluster.wait_connected(&[1, 2]);
    assert!(address_of(&cluster, 1, 2).starts_with("/ip6/"));
}

/// An offline peer keeps its last known name.
#[test]
fn peer_names_survive_disconnect_and_restart() {
    let mut cluster = ProcessCluster::with_config(2, "[mesh]\nname = \"desk 4\"\n").join_all();
    let id = cluster[1].id();
    let names_file = cluster[0].data_dir().join("cluster/names");
    until("the name to be written down", || {
        let names = fs::read_to_string(&names_file).unwrap_or_default();
        names.contains("desk 4")
    });
    cluster[1].kill();
    cluster[0].crash_and_restart();
    let peer = soon("the other to be listed", || cluster.peer(0, &id));
    assert_eq!(peer.state, PeerState::Away { reason: None });
    assert_eq!(peer.name.as_deref(), Some("desk 4"));
    cluster[0].run_ok(&["peers"]).prints("desk 4");
}

/// The node sends no mDNS queries or responses, and finds only peers whose addresses it is given.
#[test]
fn mdns_can_be_switched_off() {
    let cluster = introduced_by_a_dead_node(None, "[mesh]\nmdns = false");
    let alone = |node: usize| cluster.connected(node).is_empty();
    eventually("both to notice that node 0 is gone", NOTICED_MAX, || {
        (alone(1) && alone(2)).then_some(())
    });
    let start = Instant::now();
    while start.elapsed() < LASTING {
        assert!(alone(1) && alone(2));
    }
    for node in [1, 2] {
        assert!(!listens_to_mdns(&cluster, node), "node {node}");
    }
}

/// Configured addresses suffice, and a working address is remembered after it leaves the
/// configuration.
#[test]
fn static_peers_are_connected_and_remembered() {
    let mut cluster = introduced_by_a_dead_node(None, "[mesh]\nmdns = false");
    let other = cluster.network().address(2);
    let known = format!("[mesh]\nmdns = false\nbootstrap = [\"/ip4/{other}/tcp/7746\"]");
    cluster[1].configure(&known);
    cluster[1].stop();
    cluster[1].start_again();
    cluster.wait_connected(&[1, 2]);
    let file = cluster[1].data_dir().join("cluster/peers");
    soon("the address to be remembered", || {
        let text = fs::read_to_string(&file).ok()?;
        text.contains(&other.to_string()).then_some(())
    });
    cluster[1].configure("[mesh]\nmdns = false");
    cluster[1].crash_and_restart();
    cluster.wait_connected(&[1, 2]);
}

/// Without mDNS, nodes discover each other through a common peer, which may then go down.
#[test]
fn members_exchange_addresses() {
    let mut cluster =
        ProcessCluster::with_config(4, "[mesh]\nmdns = false\nrelay-client = false\n");
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "3"]);
    for node in [1, 2, 3] {
        cluster.join(node, &ticket).succeeds();
    }
    cluster.wait_connected(&[0, 1, 2, 3]);
    cluster.wait_writable(1, "main");
    cluster[0].kill();
    cluster.wait_connected(&[1, 2, 3]);
    push_and_spread(&cluster, 1, &[2, 3], "discovery-exchanged", 20_000);
}

/// Without mDNS, a ticket works even if its first address is unreachable. The working address is
/// remembered.
#[test]
fn the_addresses_in_a_ticket_are_enough() {
    let nowhere = "announce = [\"/ip4/10.77.0.250/tcp/7746\"]";
    let mut cluster = ProcessCluster::with_config(2, &format!("[mesh]\nmdns = false\n{nowhere}\n"));
    cluster.admit(1, &["--write", "*"]);
    cluster.wait_connected(&[0, 1]);
    cluster[1].crash_and_restart();
    cluster.wait_connected(&[0, 1]);
}

/// Two clusters on one switch with mDNS neither connect nor exchange data. A client speaking
/// another protocol gets at most some protocol names.
#[test]
fn strangers_on_the_same_lan_get_a_handshake_and_nothing_else() {
    // Hosts 0 and 1 make one cluster, 2 and 3 the other.
    let mut cluster = ProcessCluster::on_network(SwitchedNetwork::new(), 4, "");
    for (founder, member) in [(0, 1), (2, 3)] {
        let ticket = cluster.invite(founder, &["--write", "*"]);
        cluster.join(member, &ticket).succeeds();
    }
    cluster.wait_connected(&[0, 1]);
    cluster.wait_connected(&[2, 3]);
    let secret = push_and_spread(&cluster, 0, &[1], "discovery-secret", 20_000);
    let start = Instant::now();
    while start.elapsed() < LASTING {
        for (node, other) in [(0, 1), (1, 0), (2, 3), (3, 2)] {
            assert_eq!(
                cluster.connected(node),
                [cluster[other].id()],
                "node {node}"
            );
        }
        assert_eq!(narinfo_status(&cluster[2], &secret), 404);
        assert_eq!(narinfo_status(&cluster[3], &secret), 404);
    }
    let address = (cluster.network().address(0), 7746).into();
    for words in [
        &b"\x13/multistream/1.0.0\n"[..],
        b"GET / HTTP/1.1\r\n\r\n",
        b"",
    ] {
        let received = cluster[2].netns().enter(|| {
            let mut stream = TcpStream::connect_timeout(&address, SPREAD_MAX).expect("connect");
            stream.set_read_timeout(Some(SPREAD_MAX)).expect("set");
            stream.write_all(words).expect("write");
            let mut received = Vec::new();
            // The node hangs up.
            let _ = stream.read_to_end(&mut received);
            received
        });
        assert!(received.len() <= HANDSHAKE_MAX, "{received:?}");
    }
}

/// A node of another cluster dials a member directly.
#[test]
fn a_stranger_is_refused_and_given_nothing() {
    let mut cluster = ProcessCluster::joined(2);
    let pushed = push_and_spread(&cluster, 0, &[0, 1], "discovery-stranger", 1 << 20);

    let stranger = cluster.add();
    cluster[stranger].run_ok(&["cluster", "init", "--name", "elsewhere"]);
    let address = cluster.network().address(0);
    cluster[stranger].stop();
    cluster[stranger].configure(&format!(
        "[mesh]\nbootstrap = [\"/ip4/{address}/tcp/7746\"]\n"
    ));
    cluster[stranger].start_again();
    soon("the stranger to be refused", || {
        let refused = cluster[0].metric("attic_node_mesh_inbound_failed_total");
        refused.filter(|refused| *refused > 0.0)
    });
    assert_all_keep_returning(&cluster, &[stranger], &pushed, 404);
    assert!(cluster.connected(stranger).is_empty());
    cluster.wait_connected(&[0, 1]);
    assert_eq!(narinfo_status(&cluster[1], &pushed), 200);
}

/// A node that gets other addresses is found there.
#[test]
fn a_node_is_found_at_its_new_address() {
    let mut cluster = ProcessCluster::joined_with_config(3, "[mesh]\nrelay-client = false");
    cluster.network().move_host(1);
    eventually("the others to see the new address", NOTICED_MAX, || {
        let moved = [0, 2].into_iter().all(|node| {
            let address = address_of(&cluster, node, 1);
            !address.is_empty() && !address.contains("10.77.0.2/") && !address.contains("fd77::2/")
        });
        moved.then_some(())
    });
    cluster.wait_connected(&[0, 1, 2]);
    push_and_spread(&cluster, 1, &[0, 2], "discovery-moved", 20_000);
}

/// Like a suspended laptop: peers drop the node and reconnect when it wakes.
#[test]
fn a_node_that_slept_for_long_comes_back_by_itself() {
    let cluster = ProcessCluster::joined(3);
    cluster[2].freeze();
    eventually("the sleeping node to be dropped", NOTICED_MAX, || {
        let a = cluster.connected(0);
        let b = cluster.connected(1);
        (a.len() == 1 && b.len() == 1).then_some(())
    });
    let missed = random_path("partition-missed", 20_000);
    cluster[0].push(&[&missed]).succeeds();
    cluster[2].thaw();
    cluster.wait_connected(&[0, 1, 2]);
    wait_all_return(&cluster, &[2], &missed, 200);
}

/// Dials to a dead node back off, and the node reconnects when it returns.
#[test]
fn dials_to_a_dead_node_back_off() {
    let mut cluster = ProcessCluster::joined(2);
    cluster[1].kill();
    let alone = || cluster.connected(0).is_empty();
    eventually("node 0 to notice", NOTICED_MAX, || alone().then_some(()));
    let failed = || cluster[0].metric("attic_node_mesh_dials_failed_total");
    let before = failed().expect("a number");
    let start = Instant::now();
    eventually("eight attempts to fail", NOTICED_MAX, || {
        (failed() >= Some(before + 8.0)).then_some(())
    });
    let took = start.elapsed();
    assert!(took > EIGHT_ATTEMPTS_MIN, "eight attempts in {took:?}");
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
}

#[test]
fn the_addresses_of_former_members_are_forgotten() {
    let mut cluster = ProcessCluster::joined(3);
    let file = cluster[0].data_dir().join("cluster/peers");
    let remembered = || {
        let text = fs::read_to_string(&file).unwrap_or_default();
        let peers = text.lines().filter_map(|line| line.rsplit('/').next());
        peers.collect::<std::collections::BTreeSet<_>>().len()
    };
    until("both addresses to be saved", || remembered() == 2);
    let revoked = cluster[2].id();
    cluster[2].kill();
    cluster[0].run_ok(&["revoke", "--no-confirm", &revoked]);
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    until("both addresses to be dropped", || remembered() == 0);
}

/// The seven pauses between them have 1, 2, 4 and then 6 seconds, and jitter can halve each.
const EIGHT_ATTEMPTS_MIN: Duration = Duration::from_secs(14);
/// Two pings that are not answered, 20 seconds apart, and a try or two to connect.
const NOTICED_MAX: Duration = Duration::from_mins(3);
/// A few names of protocols and an error.
const HANDSHAKE_MAX: usize = 256;
