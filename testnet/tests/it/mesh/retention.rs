//! Rows G3 and G4: how long paths stay in a cluster, and what keeps them.

use std::time::{Duration, Instant};

use testnet::cluster::Cluster;
use testnet::nix::NixClient;
use testnet::program::{eventually, is_root};
use testnet::seed::Seed;
use testnet::upload::Upload;

use super::{SPREAD_MAX, all_answer, all_keep_answering, path, realise, status, wait_held};

const ALL: [usize; 3] = [0, 1, 2];
const PERIOD: Duration = Duration::from_secs(4);
const TIME_MAX: Duration = Duration::from_secs(60);

/// Three nodes that each list `count` paths after `paths` are pushed to node 0.
fn knowing(paths: &[&str], count: u64) -> Cluster {
    let cluster = Cluster::joined_with_config(3, "[mesh]\nreplicas = 1\n");
    cluster[0].push(paths).succeeds();
    for path in paths {
        all_answer(&cluster, &ALL, path, 200);
    }
    know(&cluster, &ALL, count, SPREAD_MAX);
    cluster
}

/// Waits until each node lists `count` paths and stores no more than that. Requests no path, which
/// would count as a read.
#[track_caller]
fn know(cluster: &Cluster, nodes: &[usize], count: u64, max: Duration) {
    eventually("nodes to know of the paths", max, || {
        let knows = |node: &usize| {
            let caches = cluster[*node].usage().caches.into_iter();
            let own = caches.filter(|cache| cache.name.as_str() == "main");
            let is_behind = own.map(|cache| cache.paths).any(|paths| paths > count);
            cluster.view(*node).paths == count && !is_behind
        };
        nodes.iter().all(knows).then_some(())
    });
}

/// Sets a short retention period and waits until `paths` paths would expire.
#[track_caller]
fn age(cluster: &Cluster, node: usize, paths: u64) {
    let period = format!("{}s", PERIOD.as_secs());
    let period = ["cache", "configure", "main", "--retention-period", &period];
    cluster[0].cli().run(&period).succeeds();
    eventually("time to pass", TIME_MAX, || {
        let would = cluster[node].cli().json(&["gc", "--dry-run"]);
        (would["expired"][0]["paths"] == paths).then_some(())
    });
}

/// Row G3: a read on any node counts, and unread paths expire on all nodes.
#[test]
fn g3_a_read_on_any_node_keeps_a_path() {
    if !is_root("g3 mesh") {
        return;
    }
    let [read, unused] = ["g3-read", "g3-unused"].map(|name| path(name, 100_000));
    let cluster = knowing(&[&read, &unused], 2);
    age(&cluster, 2, 2);
    realise(&cluster, 2, &[&read]);
    // GC publishes the node's reads and the expired paths.
    let told = cluster[2].cli().run(&["gc"]).succeeds();
    told.says("Expired: 1 path of cache main");
    know(&cluster, &ALL, 1, SPREAD_MAX);
    // The other nodes have received the read.
    for node in ALL {
        let told = cluster[node].cli().json(&["gc"]);
        assert_eq!(told["expired"], serde_json::json!([]), "{told}");
    }
    all_keep_answering(&cluster, &ALL, &read, 200);
    all_keep_answering(&cluster, &ALL, &unused, 404);
}

/// Row G3: a read-only member publishes its reads automatically.
#[test]
fn g3_a_read_of_a_member_that_may_not_write_keeps_a_path() {
    if !is_root("g3 reader") {
        return;
    }
    let [read, unused] = ["g3-reader", "g3-nobody"].map(|name| path(name, 100_000));
    let cluster = Cluster::with_config(3, "[mesh]\nreplicas = 1\n");
    let writer = cluster.invite(0, &["--write", "*"]);
    cluster.join(1, &writer).succeeds();
    let reader = cluster.invite(0, &["--read", "*"]);
    cluster.join(2, &reader).succeeds();
    cluster.wait_connected(&ALL);
    cluster[1].push(&[&read, &unused]).succeeds();
    know(&cluster, &ALL, 2, SPREAD_MAX);
    age(&cluster, 1, 2);
    realise(&cluster, 2, &[&read]);
    eventually("the read to be known", TIME_MAX, || {
        let would = cluster[1].cli().json(&["gc", "--dry-run"]);
        (would["expired"][0]["paths"] == 1).then_some(())
    });
    let told = cluster[2].cli().run(&["gc"]).succeeds();
    told.says("Nothing expires in cache main now: this node may not write it");
    let told = cluster[1].cli().run(&["gc"]).succeeds();
    // The space is free at once, not after the next run.
    told.says("Expired: 1 path of cache main")
        .says("dropped: 1 NAR");
    know(&cluster, &ALL, 1, SPREAD_MAX);
    all_keep_answering(&cluster, &ALL, &read, 200);
    all_keep_answering(&cluster, &ALL, &unused, 404);
}

/// Row G4: a pin set on one node protects the closure from removal and expiry on all nodes, until
/// any node removes the pin.
#[test]
fn g4_a_pin_holds_on_all_nodes() {
    if !is_root("g4 mesh") {
        return;
    }
    let built = "let dep = run \"g4-dep\" ''head -c 1000 /dev/urandom > $out''; in \
                 run \"g4-root\" ''echo ${dep} > $out''";
    let host = NixClient::host();
    let root = host.build(built).remove(0);
    let closure = host.run("nix-store", &["--query", "--requisites", &root]);
    let closure = closure.succeeds();
    let closure: Vec<&str> = closure.lines().collect();
    assert_eq!(closure.len(), 2);
    let cluster = knowing(&[&root], 2);
    let pin = ["pin", "add", "main", "release", &root];
    cluster[1].cli().run(&pin).succeeds();
    for node in ALL {
        eventually("the pin to be known", SPREAD_MAX, || {
            let pins = cluster[node].cli().run(&["pin", "list", "main"]).succeeds();
            pins.stdout.contains("release").then_some(())
        });
        for path in &closure {
            let removed = cluster[node].cli().run(&["rm", "main", path]);
            removed.fails().says("release");
        }
    }
    let unpinned = path("g4-unpinned", 1000);
    cluster[0].push(&[&unpinned]).succeeds();
    age(&cluster, 0, 1);
    let told = cluster[0].cli().run(&["gc"]).succeeds();
    told.says("Expired: 1 path ");
    for path in &closure {
        all_keep_answering(&cluster, &ALL, path, 200);
    }
    let unpin = ["pin", "rm", "main", "release"];
    cluster[2].cli().run(&unpin).succeeds();
    eventually("the pin to be gone", SPREAD_MAX, || {
        let pins = cluster[0].cli().run(&["pin", "list", "main"]).succeeds();
        (!pins.stdout.contains("release")).then_some(())
    });
    // The paths were just requested on every node.
    for path in &closure {
        cluster[0].cli().run(&["rm", "main", path]).succeeds();
        all_answer(&cluster, &ALL, path, 404);
    }
}

/// Row G4: a pin set during a partition overrides its path's expiry. Unpinned, unread paths stay
/// expired.
#[test]
fn g4_a_path_pinned_during_a_partition_is_restored() {
    if !is_root("g4 partition") {
        return;
    }
    let [pinned, unused] = ["g4-pinned", "g4-unused"].map(|name| path(name, 100_000));
    let mut cluster = knowing(&[&pinned, &unused], 2);
    realise(&cluster, 2, &[&pinned, &unused]);
    wait_held(&cluster, 2, 200_000);
    let read = Instant::now();
    cluster.network().partition(&[&[2]]);
    let pin = ["pin", "add", "main", "release", &pinned];
    cluster[2].cli().run(&pin).succeeds();
    age(&cluster, 0, 2);
    let told = cluster[0].cli().run(&["gc"]).succeeds();
    told.says("Expired: 2 paths");
    know(&cluster, &[0, 1], 0, SPREAD_MAX);
    for path in [&pinned, &unused] {
        all_keep_answering(&cluster, &[0, 1], path, 404);
    }
    eventually("what node 2 read to be old", TIME_MAX, || {
        (read.elapsed() > PERIOD + Duration::from_secs(1)).then_some(())
    });
    cluster.network().heal_all();
    cluster.wait_connected(&ALL);
    know(&cluster, &ALL, 1, SPREAD_MAX);
    all_keep_answering(&cluster, &ALL, &unused, 404);
    assert_eq!(status(&cluster[0], &pinned), 200);
    realise(&cluster, 0, &[&pinned]);
}

/// Existing pins become cluster pins when a cache is shared. A leaving node keeps them as local
/// pins.
#[test]
fn g4_pins_come_along_when_a_cache_is_shared() {
    let cluster = Cluster::on_loopback(2, "");
    let upload = Upload::random(&mut Seed::for_test("g4-shared"), "early", 9000);
    upload.publish(cluster[0].address(), "main", &cluster[0].token());
    let cli = cluster[0].cli();
    cli.run(&["pin", "add", "main", "early", &upload.path()])
        .succeeds();
    let ticket = cluster.invite(0, &["--write", "*"]);
    cluster.join(1, &ticket).succeeds();
    let lists = |node: usize| {
        let pins = cluster[node].cli().run(&["pin", "list", "main"]).succeeds();
        pins.stdout.contains("early")
    };
    eventually("the pin to be known", SPREAD_MAX, || lists(1).then_some(()));
    assert!(lists(0));
    let leave = ["leave", "--no-confirm"];
    cluster[1].cli().run(&leave).succeeds();
    assert!(lists(1), "it is still its own");
    cli.run(&["pin", "rm", "main", "early"]).succeeds();
    assert!(!lists(0));
    assert!(lists(1));
}

/// Row G4: pinning a remote path requires a holder that receives the pin.
#[test]
fn g4_a_path_without_a_reachable_holder_cannot_be_pinned() {
    let mut cluster = Cluster::on_loopback(2, "[mesh]\nreplicas = 1\n").join_all();
    let upload = Upload::random(&mut Seed::for_test("g4-reach"), "elsewhere", 9000);
    upload.publish(cluster[0].address(), "main", &cluster[0].token());
    know(&cluster, &[0, 1], 1, SPREAD_MAX);
    let path = upload.path();
    let pin = |cluster: &Cluster, name: &str| {
        let args = ["pin", "add", "main", name, &path];
        cluster[1].cli().run(&args)
    };
    pin(&cluster, "in-reach").succeeds();
    let pins = cluster[0].cli().run(&["pin", "list", "main"]).succeeds();
    assert!(pins.stdout.contains("in-reach"), "it has heard of it");
    cluster[0].kill();
    eventually("the other to be missed", TIME_MAX, || {
        cluster.connected(1).is_empty().then_some(())
    });
    let refused = pin(&cluster, "out-of-reach").fails();
    refused.says("is not here, and no node is connected that has it");
    let pins = cluster[1].cli().run(&["pin", "list", "main"]).succeeds();
    assert!(!pins.stdout.contains("out-of-reach"));
}
