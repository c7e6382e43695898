//! The main job of a cluster: real Nix substitutes through its own node what another member has.

use testnet::cluster::{Cluster, ONE_COPY};
use testnet::seed::Seed;
use testnet::sharing::SharingCluster;

use super::all_answer;
use crate::sharing::LONG_DEADLINE;
use crate::support::{fetch_verified, root_and_leaf};

#[test]
fn nix_substitutes_a_closure_that_was_pushed_to_another_node() {
    let cluster = Cluster::joined_with_config(2, ONE_COPY);
    let (root, leaf) = root_and_leaf("pushed-elsewhere");
    cluster[0].push(&[&root]).succeeds();
    for path in [&root, &leaf] {
        all_answer(&cluster, &[1], path, 200);
    }

    let nix = cluster.nix(1, "main");
    fetch_verified(&nix, &[&root]);
    assert!(nix.has(&root) && nix.has(&leaf));
}

#[test]
fn nix_substitutes_a_path_from_the_nix_store_of_another_member() {
    let sharing = SharingCluster::new(&[LONG_DEADLINE; 2]);
    let contents = Seed::for_test("shared store").bytes(1 << 20);
    let path = sharing.install(&[0], "never-pushed", &contents);
    sharing.await_offer(1, 1, &path);

    let nix = &sharing.stores[1];
    assert!(!nix.has(&path));
    fetch_verified(nix, &[&path]);
    assert!(nix.read(&path) == contents, "wrong bytes");
}
