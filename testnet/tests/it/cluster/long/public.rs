//! A public machine, and members behind routers that it cannot dial.

use std::time::{Duration, Instant};

use attic_node_core::api::PeerRoute;
use testnet::cluster::{HostSite, NatPortMapping, ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::until;
use testnet::sys::{temp_dir, write_private};

/// `count` nodes in no cluster. Each but the hub is behind a router of its own.
fn hub_and_sites(count: usize) -> ProcessCluster {
    let mut cluster = ProcessCluster::in_sites(ONE_COPY);
    cluster.add_at(HostSite::Public);
    for _ in 1..count {
        let site = cluster.sites().add_site(NatPortMapping::RandomPorts);
        cluster.add_at(site);
    }
    cluster
}

fn restart_hub(cluster: &mut ProcessCluster, settings: &str) {
    cluster[HUB].configure(&format!("[mesh]\n{settings}"));
    cluster[HUB].crash_and_restart();
}

fn name_hub_on_desk(cluster: &mut ProcessCluster) {
    cluster[DESK].configure(&format!("[mesh]\nbootstrap = [{HUB_ADDRESS:?}]"));
    cluster[DESK].crash_and_restart();
}

#[test]
fn a_public_machine_says_what_it_waits_for_and_joins_when_it_is_dialed() {
    let mut cluster = hub_and_sites(2);
    let join = cluster[HUB]
        .cli()
        .start(&["join", &cluster.invite(DESK, &[])]);
    join.wait_for_stderr(&format!("add {HUB_ADDRESS:?} to `mesh.bootstrap`"));
    name_hub_on_desk(&mut cluster);
    join.wait().succeeds();
    assert_eq!(
        cluster[HUB].public_key("main"),
        cluster[DESK].public_key("main")
    );
}

#[test]
fn a_node_with_a_ticket_file_waits_to_be_dialed_and_can_stop_meanwhile() {
    let mut cluster = hub_and_sites(2);
    let dir = temp_dir();
    let file = dir.path().join("ticket");
    write_private(&file, &cluster.invite(DESK, &["--open"]));
    restart_hub(&mut cluster, &format!("ticket-file = {file:?}"));
    until("the wait to be reported", || {
        cluster[HUB]
            .run(&["status"])
            .stdout
            .contains("mesh.bootstrap")
    });
    assert!(cluster[HUB].stop().success());
    assert!(!cluster[HUB].log().contains("did not finish in time"));
    cluster[HUB].start_again();
    name_hub_on_desk(&mut cluster);
    cluster.wait_connected(&[HUB, DESK]);
}

#[test]
fn a_join_that_waits_gives_way_to_the_next() {
    let mut cluster = hub_and_sites(2);
    let join = || {
        cluster[HUB]
            .cli()
            .start(&["join", &cluster.invite(DESK, &[])])
    };
    let first = join();
    first.wait_for_stderr("mesh.bootstrap");
    let second = join();
    second.wait_for_stderr("mesh.bootstrap");
    name_hub_on_desk(&mut cluster);
    first.wait().fails();
    second.wait().succeeds().prints("Joined cluster");
}

#[test]
fn a_join_that_waits_gives_way_to_a_restore() {
    let mut cluster = hub_and_sites(2);
    let founder = cluster.add_at(HostSite::Public);
    let dir = temp_dir();
    let file = dir.path().join("backup");
    let file = file.to_str().unwrap();
    cluster.invite(founder, &[]);
    cluster[founder].run_ok(&["cluster", "backup", file]);
    let join = cluster[HUB]
        .cli()
        .start(&["join", &cluster.invite(DESK, &[])]);
    join.wait_for_stderr("Waiting 60 s");
    let start = Instant::now();
    let restore = cluster[HUB].cli().start(&["cluster", "restore", file]);
    join.wait().fails();
    assert!(start.elapsed() < Duration::from_secs(50));
    restore.wait().succeeds();
}

#[test]
fn a_member_that_dials_refuses_a_withdrawn_ticket() {
    let mut cluster = hub_and_sites(2);
    name_hub_on_desk(&mut cluster);
    let ticket = cluster.invite(DESK, &["--open"]);
    cluster[DESK].run_ok(&["ticket", "revoke", &ticket, "--no-confirm"]);
    cluster
        .join(HUB, &ticket)
        .fails()
        .prints("ticket is revoked");
    assert!(cluster[HUB].status().cluster.is_none());
}

#[test]
fn a_machine_that_cannot_be_dialed_does_not_wait() {
    let mut cluster = hub_and_sites(3);
    restart_hub(&mut cluster, "listen = \"off\"");
    let ticket = cluster.invite(DESK, &[]);
    for node in [HUB, LAPTOP] {
        let failed = cluster.join(node, &ticket).fails().prints("invite --open");
        assert!(!failed.stderr.contains("mesh.bootstrap"), "{failed}");
    }
}

/// The desk and the laptop reach only the hub, which has `settings`.
fn around_hub(settings: &str) -> ProcessCluster {
    let mut cluster = hub_and_sites(3);
    restart_hub(&mut cluster, &format!("name = \"hub\"\n{settings}"));
    cluster.admit(DESK, &["--write", "main"]);
    cluster.admit(LAPTOP, &[]);
    cluster
}

#[track_caller]
fn wait_for_route_to_desk(cluster: &ProcessCluster, route: PeerRoute) {
    let desk = cluster[DESK].id();
    let hub = Some(cluster[HUB].id());
    until("the route to the desk", || {
        cluster
            .peer(LAPTOP, &desk)
            .is_some_and(|peer| peer.route == Some(route) && peer.via == hub)
    });
}

#[test]
fn peers_names_the_relay() {
    let cluster = around_hub("");
    wait_for_route_to_desk(&cluster, PeerRoute::Relayed);
    cluster[LAPTOP]
        .run_ok(&["peers"])
        .prints(" through hub")
        .prints("p2p-circuit");
}

#[test]
fn a_member_that_nobody_relays_is_out_of_reach() {
    let cluster = around_hub("relay-server = false");
    wait_for_route_to_desk(&cluster, PeerRoute::OutOfReach);
    cluster[LAPTOP]
        .run_ok(&["peers"])
        .prints("out of reach, seen by hub");
    let path = push_on_desk(&cluster, "out-of-reach");
    cluster[LAPTOP]
        .run(&["doctor", &path])
        .fails()
        .prints("are out of reach");
}

#[test]
fn doctor_says_serves_only_of_a_path_whose_bytes_come() {
    let cluster = around_hub("");
    wait_for_route_to_desk(&cluster, PeerRoute::Relayed);
    let path = push_on_desk(&cluster, "doctor-fetches");
    cluster[DESK].freeze();
    let failed = cluster[LAPTOP].run(&["doctor", &path]).fails();
    assert!(!failed.stdout.contains(" serves "), "{failed}");
    cluster[DESK].thaw();
    until("the path to be served", || {
        cluster[LAPTOP]
            .run(&["doctor", &path])
            .stdout
            .contains(" serves ")
    });
}

fn push_on_desk(cluster: &ProcessCluster, name: &str) -> String {
    let path = random_path(name, 100_000);
    cluster.wait_writable(DESK, "main");
    cluster[DESK].push(&[&path]).succeeds();
    cluster.wait_listed(1);
    path
}

const HUB: usize = 0;
const DESK: usize = 1;
const LAPTOP: usize = 2;
const HUB_ADDRESS: &str = "/ip4/198.51.100.1/tcp/7746";
