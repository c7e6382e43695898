//! The main job of a cluster: real Nix substitutes through its own node what another member has.

use testnet::http::Request;
use testnet::nix::random_path;

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::node::PUBLIC_MAIN;
use testnet::seed::TestRng;
use testnet::sharing::SharingCluster;

use super::wait_all_return;
use crate::sharing::LONG_DEADLINE;
use crate::support::{fetch_verified, root_and_leaf};

#[test]
fn nix_substitutes_a_closure_that_was_pushed_to_another_node() {
    let cluster = ProcessCluster::joined_with_config(2, ONE_COPY);
    let (root, leaf) = root_and_leaf("pushed-elsewhere");
    cluster[0].push(&[&root]).succeeds();
    for path in [&root, &leaf] {
        wait_all_return(&cluster, &[1], path, 200);
    }

    let nix = cluster.nix(1, "main");
    fetch_verified(&nix, &[&root]);
    assert!(nix.has(&root) && nix.has(&leaf));
}

#[test]
fn nix_substitutes_a_path_from_the_nix_store_of_another_member() {
    let sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let contents = TestRng::for_test("shared store").bytes(1 << 20);
    let path = sharing.install(&[0], "never-pushed", &contents);
    sharing.await_offer(1, 1, &path);

    let nix = &sharing.stores[1];
    assert!(!nix.has(&path));
    fetch_verified(nix, &[&path]);
    assert!(nix.read(&path) == contents, "wrong bytes");
}

#[test]
fn nix_on_this_machine_is_offered_the_plain_nar_of_a_members_path() {
    let cluster = ProcessCluster::joined_with_config(2, &format!("{ONE_COPY}\n{PUBLIC_MAIN}"));
    let path = random_path("plain-for-nix", 1000);
    cluster[0].push(&[&path]).succeeds();
    wait_all_return(&cluster, &[1], &path, 200);
    let compression =
        |node: usize, request| cluster[node].send(request).fields()["Compression"].clone();
    let of_nix = || Request::narinfo("main", &path).header("User-Agent", "curl/8.4.0 Nix/2.18.1");
    assert_eq!(compression(1, of_nix()), "none");
    for (name, value) in [("X-Forwarded-For", "10.0.0.1"), ("Host", "192.0.2.1")] {
        assert_eq!(compression(1, of_nix().header(name, value)), "zstd");
    }
    assert_eq!(compression(1, Request::narinfo("main", &path)), "zstd");
    assert_eq!(compression(0, of_nix()), "zstd");
}
