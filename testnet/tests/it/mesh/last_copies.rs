//! Row G7 in a cluster: a path is evicted only if another node is obliged to keep it.

use std::time::Duration;

use testnet::cluster::Cluster;
use testnet::node::TestNode;
use testnet::program::eventually;
use testnet::seed::Seed;
use testnet::served::Served;
use testnet::upload::Upload;

const CAP: u64 = 24 << 20;
const LEN: usize = 2 << 20;
const TIME_MAX: Duration = Duration::from_secs(60);

/// Two nodes of one cluster, the second of which has a small disk.
fn small_and_large(replicas: usize) -> Cluster {
    one_small_of(2, replicas)
}

/// Nodes of one cluster, the second of which has a small disk.
fn one_small_of(nodes: usize, replicas: usize) -> Cluster {
    let config = format!("[mesh]\nreplicas = {replicas}\n");
    let mut cluster = Cluster::on_loopback(nodes, &config);
    let store = format!("[store]\nsize-cap = \"{CAP} B\"\npack-size = \"1 MiB\"\n");
    cluster[1].configure(&format!("{store}{config}"));
    cluster[1].stop();
    cluster[1].start_again();
    cluster.join_all()
}

/// Uploads a path and returns whether there was room for it.
fn publish(node: &TestNode, upload: &Upload) -> bool {
    let (address, token) = (node.address(), node.token());
    let nar = upload.put_nar(address, "main", &token);
    match nar.expect("an answer").status {
        507 => return false,
        200 | 201 | 204 => {}
        status => panic!("{status} for a NAR"),
    }
    let narinfo = upload.put_narinfo(address, "main", &token, &upload.narinfo());
    match narinfo.expect("an answer").status {
        507 => false,
        200 | 201 | 204 => true,
        status => panic!("{status} for a narinfo"),
    }
}

#[track_caller]
fn is_whole(node: &TestNode, upload: &Upload) {
    let served = node.read(&upload.path());
    assert!(
        served == Served::Whole(upload.nar.clone()),
        "{}",
        upload.path()
    );
}

fn evicted(node: &TestNode) -> f64 {
    let evicted = node.metric("attic_node_gc_evicted_paths_total");
    evicted.expect("a counter")
}

/// Fetched copies are evicted first, even if recently read. The only copy of a pushed path stays,
/// even if that fills the disk.
#[test]
fn g7_the_last_copy_is_never_evicted() {
    let mut cluster = small_and_large(1);
    let mut seed = Seed::for_test("g7-last-copy");
    let precious = Upload::random(&mut seed, "precious", LEN);
    precious.publish(cluster[1].address(), "main", &cluster[1].token());
    let others: Vec<Upload> = (0..16)
        .map(|number| Upload::random(&mut seed, &format!("other-{number}"), LEN))
        .collect();
    for other in &others {
        other.publish(cluster[0].address(), "main", &cluster[0].token());
        eventually("the other to know of it", TIME_MAX, || {
            (cluster[1].read(&other.path()) == Served::Whole(other.nar.clone())).then_some(())
        });
        let bytes = cluster[1].disk_bytes();
        assert!(bytes <= CAP / 100 * 101, "{bytes}");
    }
    eventually("copies to be evicted", TIME_MAX, || {
        (evicted(&cluster[1]) > 0.0).then_some(())
    });
    cluster[0].kill();
    is_whole(&cluster[1], &precious);
    // No peer is left to take over copies.
    let own: Vec<Upload> = (0..16)
        .map(|number| Upload::random(&mut seed, &format!("own-{number}"), LEN))
        .take_while(|own| publish(&cluster[1], own))
        .collect();
    assert!((5..12).contains(&own.len()), "{} were taken in", own.len());
    let bytes = cluster[1].disk_bytes();
    assert!(bytes <= CAP / 100 * 101, "{bytes}");
    cluster[1].cli().run(&["gc", "--full"]).succeeds();
    // The protection survives a restart.
    cluster[1].kill();
    cluster[1].start_again();
    is_whole(&cluster[1], &precious);
    for own in &own {
        is_whole(&cluster[1], own);
    }
}

/// A full node evicts paths that a peer promised to keep, and the peer keeps them.
#[test]
fn g7_a_copy_promised_by_a_peer_is_evicted() {
    let mut cluster = small_and_large(2);
    let mut seed = Seed::for_test("g7-promise");
    let own: Vec<Upload> = (0..20)
        .map(|number| Upload::random(&mut seed, &format!("own-{number}"), LEN))
        .collect();
    for upload in &own {
        eventually("room for the next path", TIME_MAX, || {
            publish(&cluster[1], upload).then_some(())
        });
        let bytes = cluster[1].disk_bytes();
        assert!(bytes <= CAP / 100 * 101, "{bytes}");
    }
    assert!(evicted(&cluster[1]) > 0.0);
    let promised = cluster[0].metric("attic_node_mesh_promised_paths");
    assert!(promised >= Some(evicted(&cluster[1])), "{promised:?}");
    eventually("the other to hold all", TIME_MAX, || {
        let caches = cluster[0].usage().caches;
        let main = caches.iter().find(|cache| cache.name.as_str() == "main");
        (main?.paths == own.len() as u64).then_some(())
    });
    cluster[1].kill();
    // Promises survive a restart.
    cluster[0].kill();
    cluster[0].start_again();
    eventually("its promises to be known again", TIME_MAX, || {
        let after = cluster[0].metric("attic_node_mesh_promised_paths");
        (after >= promised).then_some(())
    });
    for upload in &own {
        is_whole(&cluster[0], upload);
    }
}

#[test]
fn g7_a_leaving_node_hands_over_its_promises() {
    let cluster = one_small_of(3, 3);
    let mut seed = Seed::for_test("g7-leave");
    let own: Vec<Upload> = (0..16)
        .map(|number| Upload::random(&mut seed, &format!("own-{number}"), LEN))
        .collect();
    for upload in &own {
        eventually("room for the next path", TIME_MAX, || {
            publish(&cluster[1], upload).then_some(())
        });
    }
    let evicted = evicted(&cluster[1]);
    assert!(evicted > 0.0);
    let promised = |node: usize| {
        let promised = cluster[node].metric("attic_node_mesh_promised_paths");
        promised.expect("a gauge")
    };
    assert!(promised(0) + promised(2) >= evicted);
    for node in [0, 2] {
        eventually("copies of all", TIME_MAX, || {
            let caches = cluster[node].usage().caches;
            let main = caches.iter().find(|cache| cache.name.as_str() == "main");
            (main?.paths == own.len() as u64).then_some(())
        });
    }
    let leave = ["leave", "--no-confirm"];
    cluster[2].cli().run(&leave).succeeds();
    assert!(promised(0) >= evicted, "{} of {evicted}", promised(0));
    for upload in &own {
        is_whole(&cluster[0], upload);
    }
}
