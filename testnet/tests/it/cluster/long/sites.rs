//! Teams with sites behind routers. Copies are off, so a path comes from its first holder.

use std::fs;
use std::time::Duration;

use attic_node_core::api::{PeerRoute, PeerView};
use testnet::cluster::{HostSite, NatPortMapping, ONE_COPY, ProcessCluster};
use testnet::link::TwoHostLink;
use testnet::nix::{NixClient, NixKeyPair, random_path};
use testnet::program::{self, soon, until};

use crate::cluster::{assert_all_keep_returning, push_and_spread, realise, wait_all_return};
use crate::support::{chroot_store_with, fetch_verified};

/// A public hub, a desk in an office, and a laptop at home that can punch no hole. None has a
/// network setting.
struct NatTeamFixture {
    cluster: ProcessCluster,
    office: HostSite,
}

const HUB: usize = 0;
const DESK: usize = 1;
const LAPTOP: usize = 2;
const SECOND_HUB: usize = 3;

impl NatTeamFixture {
    fn unjoined(config: &str) -> NatTeamFixture {
        let mut cluster = ProcessCluster::in_sites(config);
        let office = cluster.sites().add_site(NatPortMapping::KeepsPorts);
        let home = cluster.sites().add_site(NatPortMapping::RandomPorts);
        for site in [HostSite::Public, office, home] {
            cluster.add_at(site);
        }
        NatTeamFixture { cluster, office }
    }
}

#[test]
fn a_download_from_a_cache_outlives_its_relay() {
    let mut cluster = NatTeamFixture::unjoined(ONE_COPY).cluster;
    cluster.add_at(HostSite::Public);
    let mut cluster = cluster.join_all();
    let path = push_and_spread(&cluster, DESK, &[LAPTOP], "sites-pushed", LONG_LEN);
    let nix = cluster.nix(LAPTOP, "main");
    kill_relay_during_download(&mut cluster, nix, &path);

    let back = push_and_spread(&cluster, LAPTOP, &[DESK], "sites-back", SHORT_LEN);
    realise(&cluster, DESK, &[&back]);
}

#[test]
fn a_download_from_a_nix_store_outlives_its_relay() {
    let path = random_path("sites-shared", LONG_LEN);
    let store = chroot_store_with(&[&path]);
    let key = NixKeyPair::generate("public-1");
    store.sign(&path, &key);
    let config = format!("[nix-store]\npublic-keys = [{:?}]\n", key.public);
    let mut cluster = NatTeamFixture::unjoined(&config).cluster;
    cluster.add_at(HostSite::Public);
    let root = store.physical_path("/");
    cluster[DESK].configure(&format!("{config}share = true\nroot = {root:?}\n"));
    cluster[DESK].stop();
    cluster[DESK].start_again();
    let mut cluster = cluster.join_all();
    wait_all_return(&cluster, &[LAPTOP], &path, 200);
    let nix = cluster.nix(LAPTOP, "main").trusting(&key.public);
    kill_relay_during_download(&mut cluster, nix, &path);
}

/// The laptop's Nix must get the desk's path at its first attempt.
fn kill_relay_during_download(cluster: &mut ProcessCluster, nix: NixClient, path: &str) {
    cluster.sites().limit_downloads(LAPTOP, Some(SLOW_RATE));
    let nix = nix.set("download-attempts", "1");
    let download = program::start(&mut nix.command("nix-store", &["--realise", path]));
    until("the download to begin", || received_from_desk(cluster) > 0);

    let relay = relay_to_desk(cluster);
    let (used, other) = if relay == cluster[HUB].id() {
        (HUB, SECOND_HUB)
    } else {
        (SECOND_HUB, HUB)
    };
    assert_eq!(relay, cluster[used].id());
    let stored = cluster[other].pack_bytes();
    cluster[used].kill();
    assert!(
        received_from_desk(cluster) < LONG_LEN / 2,
        "killed too late"
    );
    cluster.sites().limit_downloads(LAPTOP, None);

    download.wait().succeeds();
    assert!(nix.has(path));
    nix.verify_store();
    assert_eq!(relay_to_desk(cluster), cluster[other].id());
    assert!(received_from_desk(cluster) >= LONG_LEN);
    assert!(cluster[other].cluster_metric("circuits_carried") >= 1.0);
    assert_eq!(
        cluster[other].pack_bytes(),
        stored,
        "a relay stores nothing"
    );
}

/// The desks listen on the same port, which their router can keep for only one of them.
#[test]
fn each_desk_behind_one_router_gets_a_direct_link() {
    let mut cluster = ProcessCluster::in_sites(ONE_COPY);
    let office = cluster.sites().add_site(NatPortMapping::KeepsPorts);
    let home = cluster.sites().add_site(NatPortMapping::KeepsPorts);
    let hub = cluster.add_at(HostSite::Public);
    let desks = [office; 3].map(|site| cluster.add_at(site));
    let laptop = cluster.add_at(home);
    let mut cluster = cluster.join_all();
    for desk in desks {
        wait_for_route(&cluster, laptop, desk, PeerRoute::Direct);
    }
    let holes = |node: usize| cluster[node].cluster_metric("holes_punched");
    until("a node to count a hole", || {
        (0..cluster.size()).any(|node| holes(node) >= 1.0)
    });

    cluster[hub].kill();
    for desk in desks {
        let name = format!("sites-desk{desk}");
        let path = push_and_spread(&cluster, desk, &[laptop], &name, SHORT_LEN);
        realise(&cluster, laptop, &[&path]);
    }
}

#[test]
fn a_laptop_fetches_again_in_each_new_network() {
    let NatTeamFixture { cluster, office } = NatTeamFixture::unjoined(ONE_COPY);
    let mut cluster = cluster.join_all();
    let cafe = cluster.sites().add_site(NatPortMapping::RandomPorts);
    for (name, site, route) in [
        ("sites-cafe", cafe, PeerRoute::Relayed),
        ("sites-office", office, PeerRoute::Direct),
        ("sites-cafe-again", cafe, PeerRoute::Relayed),
    ] {
        cluster.sites().move_host(LAPTOP, site);
        let path = push_and_spread(&cluster, DESK, &[LAPTOP], name, SHORT_LEN);
        wait_for_route(&cluster, LAPTOP, DESK, route);
        realise(&cluster, LAPTOP, &[&path]);
    }
}

#[test]
fn a_revoked_node_gets_nothing_from_or_through_a_relay() {
    let mut cluster = NatTeamFixture::unjoined(ONE_COPY).cluster.join_all();
    let at_hub = push_and_spread(&cluster, HUB, &[LAPTOP], "sites-at-hub", SHORT_LEN);
    let at_desk = push_and_spread(&cluster, DESK, &[LAPTOP], "sites-at-desk", SHORT_LEN);
    let allowed = push_and_spread(&cluster, DESK, &[LAPTOP], "sites-allowed", SHORT_LEN);
    realise(&cluster, LAPTOP, &[&allowed]);
    assert_eq!(relay_to_desk(&cluster), cluster[HUB].id());

    cluster[HUB].run_ok(&["revoke", &cluster[LAPTOP].id(), "--no-confirm"]);
    cluster.wait_connected(&[HUB, DESK]);
    cluster.wait_connected(&[LAPTOP]);
    let circuits = cluster[HUB].cluster_metric("circuits_carried");
    let later = push_and_spread(&cluster, DESK, &[HUB], "sites-later", SHORT_LEN);
    let assert_gets_nothing = |cluster: &ProcessCluster| {
        assert_all_keep_returning(cluster, &[LAPTOP], &later, 404);
        for path in [&at_hub, &at_desk] {
            cluster.nix(LAPTOP, "main").realise(&[path]).fails();
        }
        assert!(cluster.connected(LAPTOP).is_empty());
        assert_eq!(cluster[HUB].cluster_metric("circuits_carried"), circuits);
    };
    assert_gets_nothing(&cluster);
    cluster[LAPTOP].crash_and_restart();
    assert_gets_nothing(&cluster);
}

/// `bench closure` compares these two links.
#[test]
fn a_hub_relays_only_if_there_is_no_way_past_it() {
    let path = random_path("sites-hub", SHORT_LEN);
    let round_trip = Duration::from_millis(30);
    for (link, route) in [
        (TwoHostLink::past_hub(50, round_trip), PeerRoute::Direct),
        (TwoHostLink::through_hub(50, round_trip), PeerRoute::Relayed),
    ] {
        let [receiver, member, _hub] = link.cache_beyond_hub(&path, 1, "");
        fetch_verified(&NixClient::fresh(&receiver, "main"), &[&path]);
        let id = member.id();
        let sender = soon(&format!("the route to be {route:?}"), || {
            let peers: Vec<PeerView> = receiver.api_get("peers");
            peers
                .into_iter()
                .find(|peer| peer.node.to_string() == id && peer.route == Some(route))
        });
        assert!(sender.received_bytes >= SHORT_LEN as u64);
    }
}

/// AutoNAT confirms the external address of a node with a forwarded port, and none for the other
/// site's node.
#[test]
fn a_forwarded_port_is_discovered_through_peers() {
    let mut cluster = NatTeamFixture::unjoined("[mesh]\nautonat = true\n").cluster;
    let outer = format!("/ip4/{}/tcp/7746", cluster.sites().forward(DESK));
    let cluster = cluster.join_all();
    let confirmed = |node: usize| cluster[node].cluster_metric("addresses_confirmed");
    until("the address to be tried", || confirmed(DESK) >= 1.0);
    // Whichever peer has tried it.
    let file = cluster[HUB].data_dir().join("cluster/peers");
    until("the address to be remembered", || {
        fs::read_to_string(&file).is_ok_and(|text| text.contains(&outer))
    });
    assert_eq!(confirmed(LAPTOP), 0.0);
    cluster.wait_connected(&[HUB, DESK, LAPTOP]);
}

#[track_caller]
fn wait_for_route(cluster: &ProcessCluster, from: usize, to: usize, route: PeerRoute) {
    let id = cluster[to].id();
    until(
        &format!("the route from {from} to {to} to be {route:?}"),
        || cluster.peer(from, &id).and_then(|peer| peer.route) == Some(route),
    );
}

/// The id of the member through which the laptop reaches the desk.
#[track_caller]
fn relay_to_desk(cluster: &ProcessCluster) -> String {
    soon("the laptop to reach the desk through a relay", || {
        let desk = cluster.peer(LAPTOP, &cluster[DESK].id());
        desk.filter(|desk| desk.route == Some(PeerRoute::Relayed))?
            .via
    })
}

fn received_from_desk(cluster: &ProcessCluster) -> usize {
    let desk = cluster.peer(LAPTOP, &cluster[DESK].id());
    desk.expect("the desk is a member").received_bytes as usize
}

const SHORT_LEN: usize = 1 << 20;
const LONG_LEN: usize = 16 << 20;
/// Bytes per second. A long path would take a minute.
const SLOW_RATE: u64 = 256 << 10;
