//! Clusters that are too large for a full mesh, under a lowered limit.

use attic_node_core::api::{PeerRoute, PeerState};
use testnet::cluster::{HostSite, NatPortMapping, ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::{soon, until};

use crate::cluster::realise;
use crate::support::narinfo_status;

/// Lets all join, and returns a path of each that all have heard of.
fn join_and_push(cluster: &ProcessCluster) -> Vec<String> {
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "100"]);
    for node in 1..cluster.size() {
        cluster.join(node, &ticket).succeeds();
    }
    let mut paths = Vec::new();
    for node in 0..cluster.size() {
        cluster.wait_writable(node, "main");
        until("all members to have a name", || {
            let peers = cluster.peers(node);
            peers.iter().filter(|peer| peer.name.is_some()).count() == cluster.size() - 1
        });
        let path = random_path(&format!("large-{node}"), 20_000);
        cluster[node].push(&[&path]).succeeds();
        paths.push(path);
    }
    cluster.wait_listed(paths.len() as u64);
    paths
}

fn does_not_dial(cluster: &ProcessCluster, node: usize, other: usize) -> bool {
    cluster
        .peer(node, &cluster[other].id())
        .is_some_and(|peer| peer.state == PeerState::not_dialed())
}

/// Two members, of which the first has no use for the second.
fn unconnected_pair(cluster: &ProcessCluster) -> (usize, usize) {
    soon("two members to be apart", || {
        (1..cluster.size())
            .flat_map(|node| (1..cluster.size()).map(move |other| (node, other)))
            .find(|(node, other)| {
                does_not_dial(cluster, *node, *other) && does_not_dial(cluster, *other, *node)
            })
    })
}

#[test]
fn a_holder_is_dialed_when_it_is_needed_and_let_go_afterwards() {
    let mut cluster =
        ProcessCluster::with_config(0, &format!("{ONE_COPY}mdns = false\n")).with_few_peers();
    for _ in 0..8 {
        cluster.add();
    }
    let paths = join_and_push(&cluster);
    let (node, holder) = unconnected_pair(&cluster);
    until("no member to count as away", || {
        cluster[node].metric("attic_node_members_away") == Some(0.0)
    });
    let status = cluster[node].run_ok(&["status"]);
    assert!(!status.stdout.contains("dialed only"), "{status}");
    assert_eq!(narinfo_status(&cluster[node], &paths[holder]), 200);
    until("the holder to be let go", || {
        does_not_dial(&cluster, node, holder)
    });

    cluster[holder].run_ok(&["pin", "add", "main", "far", &paths[node]]);
    cluster[node].crash_and_restart();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    realise(&cluster, node, &paths);
}

#[test]
fn quarantine_by_subject_queries_members_that_are_not_connected() {
    let mut cluster =
        ProcessCluster::with_config(0, &format!("{ONE_COPY}mdns = false\n")).with_few_peers();
    for _ in 0..8 {
        cluster.add();
    }
    join_and_push(&cluster);
    let (node, _) = unconnected_pair(&cluster);
    // A peer may let this node go just as it is asked.
    until("all members to answer", || {
        let outcome = cluster[node].run(&["quarantine", "main", "--by", "ci"]);
        outcome.status.success()
    });
}

#[test]
fn a_member_redeems_a_ticket_at_an_administrator_that_is_not_connected() {
    let mut cluster =
        ProcessCluster::with_config(0, &format!("{ONE_COPY}mdns = false\n")).with_few_peers();
    for _ in 0..8 {
        cluster.add();
    }
    join_and_push(&cluster);
    cluster[0].run_ok(&["admin", "add", &cluster[1].id(), "--no-confirm"]);
    let (node, admin) = soon("a member that is apart from an administrator", || {
        let pairs = (2..cluster.size()).flat_map(|node| [(node, 0), (node, 1)]);
        pairs
            .into_iter()
            .find(|(node, admin)| does_not_dial(&cluster, *node, *admin))
    });
    let ticket = cluster.invite(admin, &["--write", "main"]);
    cluster
        .join(node, &ticket)
        .prints("has the rights of this ticket now");
}

#[test]
fn a_holder_behind_a_router_is_reached_through_a_hub() {
    let mut cluster = ProcessCluster::in_sites(ONE_COPY).with_few_peers();
    cluster.add_at(HostSite::Public);
    for _ in 0..6 {
        let home = cluster.sites().add_site(NatPortMapping::RandomPorts);
        cluster.add_at(home);
    }
    let paths = join_and_push(&cluster);
    let route = |holder: usize| cluster.peer(6, &cluster[holder].id())?.route;
    let holder = soon("a member that is not connected", || {
        (1..6).find(|holder| route(*holder) != Some(PeerRoute::Relayed))
    });
    // It has the only copy, and neither router lets a connection in.
    realise(&cluster, 6, &[&paths[holder]]);
}
