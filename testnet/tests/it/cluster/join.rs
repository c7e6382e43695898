//! Joining and leaving.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use attic_node_core::api::PeerState;
use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::program::{eventually, soon, until};

use super::{push_and_spread, realise, wait_all_return};
use crate::support::narinfo_status;

#[test]
fn a_late_node_serves_what_the_cluster_has() {
    let mut cluster = ProcessCluster::joined(3);
    let paths: Vec<String> = (0..20)
        .map(|number| random_path(&format!("joining-late-{number}"), 200_000))
        .collect();
    cluster[0].push(&paths).succeeds();
    // The node that received the push will be down, so another member admits the late node.
    let ticket = cluster.invite(0, &["--open"]);
    for path in &paths {
        wait_all_return(&cluster, &[1, 2], path, 200);
    }
    let all: Vec<&str> = paths.iter().map(String::as_str).collect();
    realise(&cluster, 1, &all);
    cluster.wait_listed(20);
    cluster.wait_stored_bytes(1, 20 * 200_000);
    cluster[0].kill();
    let late = cluster.add();
    let joined = cluster.join(late, &ticket).succeeds();
    assert!(joined.stdout.contains("extra-substituters ="), "{joined}");
    for path in &paths {
        wait_all_return(&cluster, &[late], path, 200);
    }
    realise(&cluster, late, &all);
    cluster.wait_connected(&[1, 2, late]);

    // Membership survives a restart without the ticket.
    cluster[late].crash_and_restart();
    cluster.wait_connected(&[1, 2, late]);
    // The ticket grants read access only.
    let own = random_path("joining-late-own", 1000);
    cluster[late].push(&[&own]).fails();
    assert_eq!(narinfo_status(&cluster[1], &own), 404);
}

/// Nodes killed right after connecting remember the address and reconnect without mDNS.
#[test]
fn nodes_that_were_killed_soon_meet_again() {
    let mut cluster = ProcessCluster::with_config(2, "[mesh]\nmdns = false\n");
    cluster.admit(1, &[]);
    let peers = cluster[1].data_dir().join("cluster/peers");
    // Well before the periodic save, which comes after 15 seconds.
    eventually("an address to be on disk", Duration::from_secs(10), || {
        let text = std::fs::read_to_string(&peers).unwrap_or_default();
        (!text.is_empty()).then_some(())
    });
    for node in [0, 1] {
        cluster[node].kill();
    }
    for node in [0, 1] {
        cluster[node].start_again();
    }
    cluster.wait_connected(&[0, 1]);
}

/// The node that `join` starts keeps running only if it is admitted.
#[test]
fn join_starts_a_node_where_none_runs() {
    let mut cluster = ProcessCluster::new(2);
    let ticket = cluster.invite(0, &[]);
    let brief = cluster.invite(0, &["--expires", "1s"]);
    let made = Instant::now();
    cluster[1].kill();
    // The stale address would be mistaken for the new node's.
    let _ = std::fs::remove_file(cluster[1].data_dir().join("address"));
    until("the ticket to expire", || {
        made.elapsed() > Duration::from_secs(2)
    });
    let late = cluster[1].run(&["join", &brief]).exits_with(1);
    late.prints("Serving on")
        .prints("hint: ask for a new ticket");
    let address = cluster[1].data_dir().join("address");
    assert!(!address.exists(), "the node stopped");
    let join = cluster[1].cli().start(&["join", &ticket]);
    join.wait_for_stderr("Joined cluster");
    until("the other node to be connected", || {
        cluster.connected(0).len() == 1
    });
    let ended = join.terminate().succeeds();
    ended.prints("Joined cluster").prints("Stopping");
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
}

/// A cluster cache replaces an empty local cache of the same name. A non-empty one is renamed.
#[test]
fn joining_keeps_the_paths_that_a_node_has() {
    let cluster = ProcessCluster::new(3);
    let own = random_path("joining-own", 1000);
    cluster[2].push(&[&own]).succeeds();
    let key = cluster[0].public_key("main");
    let own_key = cluster[2].public_key("main");
    let ticket = cluster.invite(0, &["--uses", "2"]);
    cluster.join(1, &ticket).succeeds().prints("had no paths");
    let renamed = cluster.join(2, &ticket).succeeds();
    renamed.prints("your cache \"main\" is \"main-local\" now");
    for node in 0..3 {
        assert_eq!(cluster[node].public_key("main"), key);
    }
    assert_eq!(cluster[2].public_key("main-local"), own_key);
    assert_eq!(cluster[2].narinfo("main-local", &own).status, 200);
    assert_eq!(
        narinfo_status(&cluster[2], &own),
        404,
        "it was in no cache of the cluster"
    );
    let nix = cluster.nix(2, "main-local");
    nix.realise(&[&own]).succeeds();
}

#[test]
fn a_node_that_leaves_keeps_what_it_has() {
    let cluster = ProcessCluster::joined(3);
    let had = random_path("joining-had", 1 << 20);
    let only_here = random_path("joining-only-here", 1 << 20);
    cluster[0].push(&[&had]).succeeds();
    cluster[2].push(&[&only_here]).succeeds();
    wait_all_return(&cluster, &[2], &had, 200);
    realise(&cluster, 2, &[&had]);
    cluster.wait_stored_bytes(2, 2 << 20);
    // A path pushed just before leaving is handed over too.
    let just_now = random_path("joining-just-now", 1 << 20);
    cluster[2].push(&[&just_now]).succeeds();
    let reply = cluster[2].cli().json(&["leave", "--no-confirm"]);
    assert_eq!(reply["only_here"], 0, "{reply}");
    cluster.wait_connected(&[0, 1]);
    let left = cluster[2].run(&["cluster", "info"]);
    left.exits_with(1).prints("hint: make one with");
    realise(&cluster, 2, &[&had]);
    // Paths held only by node 2 were handed over before it left.
    realise(&cluster, 1, &[&only_here, &just_now]);
    let after = push_and_spread(&cluster, 0, &[1], "joining-after", 1 << 20);
    assert_eq!(narinfo_status(&cluster[2], &after), 404);
    // The node no longer has the cluster cache's key.
    let pushed = cluster[2].push(&[&random_path("joining-without-key", 1000)]);
    let expected = "this node does not have the key of cache main";
    pushed.exits_with(1).prints(expected);
}

/// A node announces that it leaves. It is listed as left until its certificate expires, and counts
/// as a member again, under a new id, if it rejoins.
#[test]
fn a_departed_node_is_listed_as_left_and_not_counted() {
    let mut cluster = ProcessCluster::joined(3);
    let id = cluster[2].id();
    let is_left = |cluster: &ProcessCluster, node: usize| {
        soon("the node to be listed as left", || {
            let peer = cluster.peer(node, &id)?;
            matches!(peer.state, PeerState::Left { .. }).then_some(())
        });
        assert_eq!(cluster[node].view().members, 2);
        let status = cluster[node].cli().json(&["status"]);
        assert_eq!(status["cluster"]["members"], 2, "{status}");
        let shown = cluster[node].cli().json(&["peers"]);
        let mut shown = shown.as_array().expect("a list").iter();
        let shown = shown.find(|peer| peer["node"] == *id).expect("listed");
        assert_eq!(shown["state"], "left");
        cluster[node].run_ok(&["peers"]).prints("left");
    };
    cluster[2].run_ok(&["leave", "--no-confirm"]);
    for node in [0, 1] {
        is_left(&cluster, node);
    }
    // An offline member is listed as away.
    cluster[1].kill();
    until("the other to be away", || {
        let peers = cluster.peers(0);
        let mut states = peers.iter().map(|peer| &peer.state);
        states.any(|state| matches!(state, PeerState::Away { .. }))
    });
    assert_eq!(cluster[0].view().members, 2);
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
    is_left(&cluster, 1);

    cluster.admit(2, &["--write", "*"]);
    let new_id = cluster[2].id();
    assert_ne!(new_id, id);
    cluster.wait_connected(&[0, 1, 2]);
    for node in 0..3 {
        until("three members", || cluster[node].view().members == 3);
    }
    cluster[2].kill();
    soon("the one that came back to be away", || {
        let peer = cluster.peer(0, &new_id)?;
        matches!(peer.state, PeerState::Away { .. }).then_some(())
    });
}

/// Leaving with the only cluster key needs an explicit flag. NARs that no peer takes over are
/// reported.
#[test]
fn the_member_with_the_cluster_key_needs_a_flag_to_leave() {
    let cluster = ProcessCluster::joined(2);
    let alone = random_path("joining-alone", 1 << 20);
    let founder = cluster[0].cli();
    let refused = founder.run(&["leave", "--no-confirm"]);
    refused.exits_with(1).prints("--delete-cluster-key");
    founder.run_ok(&["cluster", "info"]);
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster[0].push(&[&alone]).succeeds();
    let left = founder.run(&["leave", "--no-confirm", "--delete-cluster-key"]);
    left.succeeds().prints("1 NAR on no other member");
    realise(&cluster, 0, &[&alone]);
}

#[test]
fn a_founder_that_was_restarted_at_once_gives_its_cache_to_the_first_member() {
    let mut cluster = ProcessCluster::new(2);
    let ticket = cluster.invite(0, &[]);
    cluster[0].stop();
    cluster[0].start_again();
    cluster.join(1, &ticket).succeeds();
    assert_eq!(cluster[1].public_key("main"), cluster[0].public_key("main"));
}

#[test]
fn a_joiner_that_is_turned_away_tries_again() {
    let mut cluster = ProcessCluster::on_loopback(2, "");
    let ticket = cluster.invite(0, &[]);
    let address = cluster[0].view().addresses.remove(0);
    let parts: Vec<_> = address.split('/').collect();
    // A member with too many handshakes closes the connection.
    cluster[0].stop();
    let busy = TcpListener::bind(format!("{}:{}", parts[2], parts[4])).unwrap();
    busy.set_nonblocking(true).unwrap();
    let join = cluster[1].cli().start(&["join", &ticket]);
    drop(soon("the first attempt", || busy.accept().ok()));
    let second = soon("the second attempt", || busy.accept().ok());
    cluster[1].freeze();
    drop((second, busy));
    cluster[0].start_again();
    cluster[1].thaw();
    join.wait().succeeds();
}
