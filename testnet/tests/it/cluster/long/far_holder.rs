//! Node 0 has the paths, and lies beyond a line of 20 Mbit/s. The others share a LAN.

use std::fs;
use std::time::Duration;

use attic_node_core::api::sharing::SharingStatus;
use testnet::cluster::{Cluster, ONE_COPY};
use testnet::nix::random_path;
use testnet::program::until;
use testnet::static_cache::StaticCache;
use testnet::sys::in_parallel;

use crate::cluster::{moved, realise};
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
    let crossings = moved(&cluster, 0).0 as f64 / (PATHS * PATH_LEN) as f64;
    assert!(crossings <= 1.5, "{crossings}");
}

#[test]
fn a_quick_upstream_goes_before_a_far_holder_which_remains_the_fallback() {
    let mut cluster = with_far_holder(2);
    let paths = ["far-bypassed", "far-fallback"].map(|name| random_path(name, 4 << 20));
    let upstream = cluster[1]
        .place()
        .enter(|| StaticCache::serve("upstream-1"));
    upstream.add(&[&paths[0], &paths[1]], "none");
    fs::remove_file(upstream.nar_file(&paths[1])).unwrap();
    let store = chroot_store_with(&[&paths[0], &paths[1]]);
    for path in &paths {
        store.sign(path, &upstream.key);
    }
    let keys = format!("public-keys = [{:?}]", upstream.key.public);
    let owner = format!("share = true\nroot = {:?}", store.physical("/"));
    let reader = format!(
        "[[upstream]]\nurl = \"http://{}\"\n{keys}",
        upstream.address()
    );
    for (node, config) in [owner, reader].iter().enumerate() {
        cluster[node].stop();
        cluster[node].configure(&format!(
            "{ONE_COPY}mdns = false\n[nix-store]\n{keys}\n{config}\n"
        ));
        cluster[node].start_again();
    }
    let cluster = cluster.join_all();
    let sharing = |node: usize| cluster[node].api_get::<SharingStatus>("nix-store");
    until("the offer", || sharing(1).sources == 1);

    cluster[1].read_whole(&paths[0]);
    assert_eq!(sharing(0).served_bytes, 0);
    cluster[1].read_whole(&paths[1]);
}

fn with_far_holder(nodes: usize) -> Cluster {
    let mut cluster = Cluster::with_config(nodes, ONE_COPY);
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
