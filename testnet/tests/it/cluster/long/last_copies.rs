//! A path is evicted only if another node is obliged to keep it.

use testnet::cluster::ProcessCluster;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::upload::SyntheticUpload;

use crate::support::{assert_serves, try_publish};

const CAP: u64 = 24 << 20;
const LEN: usize = 2 << 20;

/// Nodes of one cluster, the second of which has a small disk.
fn cluster_with_a_small_disk(nodes: usize, replicas: usize) -> ProcessCluster {
    let config = format!("[mesh]\nreplicas = {replicas}\n");
    let mut cluster = ProcessCluster::on_loopback(nodes, &config);
    let store = format!("[store]\nsize-cap = \"{CAP} B\"\npack-size = \"1 MiB\"\n");
    cluster[1].configure(&format!("{store}{config}"));
    cluster[1].stop();
    cluster[1].start_again();
    cluster.join_all()
}

/// Waits until a node stores `count` paths.
#[track_caller]
fn wait_stored(node: &TestNode, count: usize) {
    until("copies of all paths", || {
        let mut caches = node.usage().caches.into_iter();
        caches.any(|cache| cache.name.as_str() == "main" && cache.paths == count as u64)
    });
}

fn evicted(node: &TestNode) -> f64 {
    let evicted = node.metric("attic_node_gc_evicted_paths_total");
    evicted.expect("a counter")
}

/// Fetched copies are evicted first, even if recently read. The only copy of a pushed path stays,
/// even if that fills the disk.
#[test]
fn the_last_copy_is_never_evicted() {
    let mut cluster = cluster_with_a_small_disk(2, 1);
    let mut seed = TestRng::for_test("capacity-last-copy");
    let precious = SyntheticUpload::random(&mut seed, "precious", LEN);
    cluster[1].publish("main", &precious);
    let others = SyntheticUpload::many(&mut seed, "other", 16, LEN);
    for other in &others {
        cluster[0].publish("main", other);
        until("the other to know of it", || {
            cluster[1].read(&other.path()) == NarReadResult::Complete(other.nar.clone())
        });
        // Has it store the copy.
        cluster[1].usage();
        let bytes = cluster[1].disk_bytes();
        assert!(bytes <= CAP / 100 * 101, "{bytes}");
    }
    until("copies to be evicted", || evicted(&cluster[1]) > 0.0);
    cluster[0].kill();
    assert_serves(&cluster[1], &precious);
    // No peer is left to take over copies.
    let own: Vec<SyntheticUpload> = (0..16)
        .map(|number| SyntheticUpload::random(&mut seed, &format!("own-{number}"), LEN))
        .take_while(|own| try_publish(&cluster[1], own))
        .collect();
    assert!((5..12).contains(&own.len()), "{} were taken in", own.len());
    let bytes = cluster[1].disk_bytes();
    assert!(bytes <= CAP / 100 * 101, "{bytes}");
    cluster[1].run_ok(&["gc", "--full"]);
    // The protection survives a restart.
    cluster[1].crash_and_restart();
    assert_serves(&cluster[1], &precious);
    for own in &own {
        assert_serves(&cluster[1], own);
    }
}

/// A full node evicts paths that a peer promised to keep, and the peer keeps them.
#[test]
fn a_copy_promised_by_a_peer_is_evicted() {
    let mut cluster = cluster_with_a_small_disk(2, 2);
    let mut seed = TestRng::for_test("capacity-promise");
    let own = SyntheticUpload::many(&mut seed, "own", 20, LEN);
    for upload in &own {
        until("room for the next path", || {
            try_publish(&cluster[1], upload)
        });
        let bytes = cluster[1].disk_bytes();
        assert!(bytes <= CAP / 100 * 101, "{bytes}");
    }
    assert!(evicted(&cluster[1]) > 0.0);
    let promised = cluster[0].metric("attic_node_mesh_promised_paths");
    assert!(promised >= Some(evicted(&cluster[1])), "{promised:?}");
    wait_stored(&cluster[0], own.len());
    cluster[1].kill();
    // Promises survive a restart.
    cluster[0].crash_and_restart();
    until("its promises to be known again", || {
        let after = cluster[0].metric("attic_node_mesh_promised_paths");
        after >= promised
    });
    for upload in &own {
        assert_serves(&cluster[0], upload);
    }
}

#[test]
fn a_leaving_node_hands_over_its_promises() {
    let cluster = cluster_with_a_small_disk(3, 3);
    let mut seed = TestRng::for_test("capacity-leave");
    let own = SyntheticUpload::many(&mut seed, "own", 16, LEN);
    for upload in &own {
        until("room for the next path", || {
            try_publish(&cluster[1], upload)
        });
    }
    let evicted = evicted(&cluster[1]);
    assert!(evicted > 0.0);
    let promised = |node: usize| cluster[node].cluster_metric("promised_paths");
    assert!(promised(0) + promised(2) >= evicted);
    for node in [0, 2] {
        wait_stored(&cluster[node], own.len());
    }
    cluster[2].run_ok(&["leave", "--no-confirm"]);
    assert!(promised(0) >= evicted, "{} of {evicted}", promised(0));
    for upload in &own {
        assert_serves(&cluster[0], upload);
    }
}

#[test]
fn a_leaving_node_does_not_rely_on_a_holder_that_is_away() {
    let mut cluster = ProcessCluster::on_loopback(3, "").join_all();
    let upload = SyntheticUpload::random(&mut TestRng::for_test("away"), "pushed", 100_000);
    cluster[0].stop();
    cluster[1].publish("main", &upload);
    wait_stored(&cluster[2], 1);
    // A stop sends the announcement of the copy.
    cluster[2].stop();
    cluster[0].start_again();
    until("one member to be back, and the other away", || {
        cluster[0].view().paths == 1 && cluster[1].cluster_metric("peers") == 1.0
    });
    assert_eq!(
        cluster[1].cli().json(&["leave", "--no-confirm"])["only_here"],
        0
    );
    assert_serves(&cluster[0], &upload);
}
