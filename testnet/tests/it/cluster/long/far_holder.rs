//! Tests fetches from a distant holder: node 0 has the paths behind 20 Mbit/s, and the other nodes share a LAN.

use std::fs;
use std::time::{Duration, Instant};

use attic_node_core::api::sharing::SharingStatus;
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::until;
use testnet::static_cache::StaticCache;
use testnet::sys::in_parallel;

use crate::cluster::{chunk_traffic, realise};
use crate::support::chroot_store_with;

#[test]
fn a_closure_crosses_the_line_once_for_all_that_fetch_it_at_once_or_later() {
    let cluster = with_far_holder(6).join_all();
    let paths: Vec<String> = (0..PATHS)
        .map(|number| random_path(&format!("branch-{number}"), PATH_LEN))
        .collect();
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    cluster[0].push(&paths).succeeds();
    cluster.wait_listed(PATHS as u64);

    in_parallel(1..5, |node| realise(&cluster, node, &paths));
    realise(&cluster, 5, &paths);
    let crossings = chunk_traffic(&cluster, 0).0 as f64 / (PATHS * PATH_LEN) as f64;
    assert!(crossings <= 1.5, "{crossings}");
}

#[test]
fn a_quick_upstream_outruns_a_far_holder_which_remains_the_fallback() {
    let mut cluster = with_far_holder(2);
    let paths = ["far-bypassed", "far-fallback"].map(|name| random_path(name, 16 << 20));
    let upstream = cluster[1]
        .netns()
        .enter(|| StaticCache::serve("upstream-1"));
    upstream.add(&[&paths[0], &paths[1]], "none");
    fs::remove_file(upstream.nar_file(&paths[1])).unwrap();
    let store = chroot_store_with(&[&paths[0], &paths[1]]);
    for path in &paths {
        store.sign(path, &upstream.key);
    }
    let keys = format!("public-keys = [{:?}]", upstream.key.public);
    let sharer_config = format!("share = true\nroot = {:?}", store.physical_path("/"));
    let reader = format!(
        "[[upstream]]\nurl = \"http://{}\"\n{keys}",
        upstream.address()
    );
    for (node, config) in [sharer_config, reader].iter().enumerate() {
        cluster[node].stop();
        cluster[node].configure(&format!(
            "{ONE_COPY}mdns = false\n[nix-store]\n{keys}\n{config}\n"
        ));
        cluster[node].start_again();
    }
    let cluster = cluster.join_all();
    let sharing = |node: usize| cluster[node].api_get::<SharingStatus>("nix-store");
    until("the offer", || sharing(1).sources == 1);

    cluster[1].read_complete(&paths[0]);
    assert!(sharing(0).served_bytes < 8 << 20);
    cluster[1].read_complete(&paths[1]);
}

#[test]
fn a_miss_does_not_wait_for_a_far_member_but_finds_what_was_just_pushed_there() {
    let mut cluster =
        ProcessCluster::with_config(2, &format!("{ONE_COPY}mdns = false\ndeadline = '20s'\n"));
    let round_trip = Duration::from_millis(400);
    cluster.network().delay(0, round_trip, 0);
    let cluster = cluster.join_all();
    let path = random_path("just-pushed", 100);
    until("a prompt miss", || {
        let started = Instant::now();
        assert_eq!(cluster[1].narinfo("main", &path).status, 404);
        started.elapsed() < round_trip / 2
    });
    cluster[0].push(&[&path]).succeeds();
    assert_eq!(cluster[1].narinfo("main", &path).status, 200);
}

#[test]
fn a_push_is_found_at_a_member_that_takes_over_half_of_the_deadline() {
    let mut cluster =
        ProcessCluster::with_config(2, &format!("{ONE_COPY}mdns = false\ndeadline = '1900ms'\n"));
    let round_trip = Duration::from_secs(1);
    cluster.network().delay(0, round_trip, 0);
    let cluster = cluster.join_all();
    let paths = ["noticed", "ahead-of-gossip"].map(|name| random_path(name, 100));
    // A member without a recent push is not queried, and so is never late.
    cluster[0].push(&[&random_path("earlier", 100)]).succeeds();
    let begun = Instant::now();
    until("several late answers", || {
        assert_eq!(cluster[1].narinfo("main", &paths[0]).status, 404);
        begun.elapsed() > 5 * round_trip
    });
    // Gossip can overtake only the first push, which waits for its notice.
    for path in &paths {
        cluster[0].push(&[path]).succeeds();
        assert_eq!(cluster[1].narinfo("main", path).status, 200, "{path}");
    }
}

#[test]
fn an_absent_holder_costs_one_wait_for_all_its_paths() {
    let mut cluster = with_far_holder(2).join_all();
    let paths = ["absent-1", "absent-2"].map(|name| random_path(name, 100));
    cluster[0].push(&[&paths[0], &paths[1]]).succeeds();
    cluster.wait_listed(2);
    let targets = paths.map(|path| cluster[1].nar_target(&path));
    cluster[0].stop();
    until("the holder to be gone", || cluster[1].view().connected == 0);
    let [first, second] = targets.map(|target| {
        let started = Instant::now();
        assert_eq!(cluster[1].get(&target).status, 404);
        started.elapsed()
    });
    assert!(second < first / 2, "{first:?}, then {second:?}");
}

fn with_far_holder(nodes: usize) -> ProcessCluster {
    let mut cluster = ProcessCluster::with_config(nodes, ONE_COPY);
    // Multicast would cross this line, unlike a real one.
    cluster[0].stop();
    cluster[0].configure(&format!("{ONE_COPY}mdns = false\n"));
    cluster[0].start_again();
    cluster.network().delay(0, Duration::from_millis(30), 0);
    cluster.network().limit(0, Some(2_500_000));
    cluster
}

const PATHS: usize = 24;
const PATH_LEN: usize = 300_000;
