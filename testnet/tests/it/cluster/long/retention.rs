//! How long paths stay in a cluster, and what keeps them.

use std::time::{Duration, Instant};

use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::{NixClient, random_path};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use crate::cluster::{assert_all_keep_returning, realise, wait_all_return};
use crate::support::narinfo_status;

mod uses;

const ALL: [usize; 3] = [0, 1, 2];
/// Long enough for several commands after a read, on a busy machine.
const PERIOD: Duration = Duration::from_secs(10);

/// Three nodes that each list `count` paths after `paths` are pushed to node 0.
fn cluster_listing(paths: &[&str], count: u64) -> ProcessCluster {
    let cluster = ProcessCluster::joined_with_config(3, ONE_COPY);
    cluster[0].push(paths).succeeds();
    for path in paths {
        wait_all_return(&cluster, &ALL, path, 200);
    }
    wait_paths(&cluster, &ALL, count);
    cluster
}

/// Waits until each node lists `count` paths and stores no more than that. Requests no path, which
/// would count as a read.
#[track_caller]
fn wait_paths(cluster: &ProcessCluster, nodes: &[usize], count: u64) {
    until("nodes to know of the paths", || {
        let knows = |node: &usize| {
            let caches = cluster[*node].usage().caches.into_iter();
            let own = caches.filter(|cache| cache.name.as_str() == "main");
            let is_behind = own.map(|cache| cache.paths).any(|paths| paths > count);
            cluster[*node].view().paths == count && !is_behind
        };
        nodes.iter().all(knows)
    });
}

/// Sets a short retention period and waits until `paths` paths would expire.
#[track_caller]
fn shorten_retention(cluster: &ProcessCluster, node: usize, paths: u64) {
    let period = format!("{}s", PERIOD.as_secs());
    cluster[0].run_ok(&["cache", "configure", "main", "--retention-period", &period]);
    until("time to pass", || {
        let would = cluster[node].cli().json(&["gc", "--dry-run"]);
        would["expired"][0]["paths"] == paths
    });
}

/// A read on any node counts, and unread paths expire on all nodes.
#[test]
fn a_read_on_any_node_keeps_a_path() {
    let [read, unused] = ["expiry-read", "expiry-unused"].map(|name| random_path(name, 100_000));
    let cluster = cluster_listing(&[&read, &unused], 2);
    shorten_retention(&cluster, 2, 2);
    realise(&cluster, 2, &[&read]);
    // GC publishes the node's reads and the expired paths.
    let output = cluster[2].run_ok(&["gc"]);
    output.prints("Expired: 1 path of cache main");
    wait_paths(&cluster, &ALL, 1);
    // The other nodes have received the read.
    for node in ALL {
        let output = cluster[node].cli().json(&["gc"]);
        assert_eq!(output["expired"], serde_json::json!([]), "{output}");
    }
    assert_all_keep_returning(&cluster, &ALL, &read, 200);
    assert_all_keep_returning(&cluster, &ALL, &unused, 404);
}

/// A read-only member publishes its reads automatically.
#[test]
fn a_read_of_a_member_that_may_not_write_keeps_a_path() {
    let [read, unused] = ["expiry-reader", "expiry-nobody"].map(|name| random_path(name, 100_000));
    let cluster = ProcessCluster::with_config(3, ONE_COPY);
    cluster.admit(1, &["--write", "*"]);
    cluster.admit(2, &["--read", "*"]);
    cluster.wait_connected(&ALL);
    cluster.wait_writable(1, "main");
    cluster[1].push(&[&read, &unused]).succeeds();
    wait_paths(&cluster, &ALL, 2);
    shorten_retention(&cluster, 1, 2);
    realise(&cluster, 2, &[&read]);
    until("the read to be known", || {
        let would = cluster[1].cli().json(&["gc", "--dry-run"]);
        would["expired"][0]["paths"] == 1
    });
    let output = cluster[2].run_ok(&["gc"]);
    output.prints("Nothing expires in cache main now: this node may not write it");
    let output = cluster[1].run_ok(&["gc"]);
    // The space is free at once, not after the next run.
    output
        .prints("Expired: 1 path of cache main")
        .prints("dropped: 1 NAR");
    wait_paths(&cluster, &ALL, 1);
    assert_all_keep_returning(&cluster, &ALL, &read, 200);
    assert_all_keep_returning(&cluster, &ALL, &unused, 404);
}

/// A pin set on one node protects the closure from removal and expiry on all nodes, until
/// any node removes the pin.
#[test]
fn a_pin_holds_on_all_nodes() {
    let built = "let dep = run \"pinning-dep\" ''head -c 1000 /dev/urandom > $out''; in \
                 run \"pinning-root\" ''echo ${dep} > $out''";
    let host = NixClient::host();
    let root = host.build(built).remove(0);
    let closure = host.query("--requisites", &[&root]);
    assert_eq!(closure.len(), 2);
    let cluster = cluster_listing(&[&root], 2);
    cluster[1].run_ok(&["pin", "add", "main", "release", &root]);
    for node in ALL {
        until("the pin to be known", || {
            let pins = cluster[node].run_ok(&["pin", "list", "main"]);
            pins.stdout.contains("release")
        });
        for path in &closure {
            let removed = cluster[node].run(&["rm", "main", path]);
            removed.fails().prints("release");
        }
    }
    let unpinned = random_path("pinning-unpinned", 1000);
    cluster[0].push(&[&unpinned]).succeeds();
    shorten_retention(&cluster, 0, 1);
    cluster[0].run_ok(&["gc"]).prints("Expired: 1 path ");
    for path in &closure {
        assert_all_keep_returning(&cluster, &ALL, path, 200);
    }
    cluster[2].run_ok(&["pin", "rm", "main", "release"]);
    until("the pin to be gone", || {
        let pins = cluster[0].run_ok(&["pin", "list", "main"]);
        !pins.stdout.contains("release")
    });
    // The paths were just requested on every node.
    for path in &closure {
        cluster[0].run_ok(&["rm", "main", path]);
        wait_all_return(&cluster, &ALL, path, 404);
    }
}

/// A pin set during a partition overrides its path's expiry. Unpinned, unread paths stay
/// expired.
#[test]
fn a_path_pinned_during_a_partition_is_restored() {
    let [pinned, unused] =
        ["pinning-pinned", "pinning-unused"].map(|name| random_path(name, 100_000));
    let mut cluster = cluster_listing(&[&pinned, &unused], 2);
    realise(&cluster, 2, &[&pinned, &unused]);
    cluster.wait_stored_bytes(2, 200_000);
    let read = Instant::now();
    cluster.network().partition(&[&[2]]);
    cluster[2].run_ok(&["pin", "add", "main", "release", &pinned]);
    shorten_retention(&cluster, 0, 2);
    cluster[0].run_ok(&["gc"]).prints("Expired: 2 paths");
    wait_paths(&cluster, &[0, 1], 0);
    for path in [&pinned, &unused] {
        assert_all_keep_returning(&cluster, &[0, 1], path, 404);
    }
    until("the read of node 2 to age", || {
        read.elapsed() > PERIOD + Duration::from_secs(1)
    });
    cluster.network().heal_all();
    cluster.wait_connected(&ALL);
    wait_paths(&cluster, &ALL, 1);
    assert_all_keep_returning(&cluster, &ALL, &unused, 404);
    assert_eq!(narinfo_status(&cluster[0], &pinned), 200);
    realise(&cluster, 0, &[&pinned]);
}

/// Existing pins become cluster pins when a cache is shared. A leaving node keeps them as local
/// pins.
#[test]
fn pins_come_along_when_a_cache_is_shared() {
    let cluster = ProcessCluster::on_loopback(2, "");
    let upload = SyntheticUpload::random(&mut TestRng::for_test("pinning-shared"), "early", 9000);
    cluster[0].publish("main", &upload);
    let cli = cluster[0].cli();
    cli.run_ok(&["pin", "add", "main", "early", &upload.path()]);
    cluster.admit(1, &["--write", "*"]);
    let lists = |node: usize| {
        let pins = cluster[node].run_ok(&["pin", "list", "main"]);
        pins.stdout.contains("early")
    };
    until("the pin to be known", || lists(1));
    assert!(lists(0));
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    assert!(lists(1), "it is still its own");
    cli.run_ok(&["pin", "rm", "main", "early"]);
    assert!(!lists(0));
    assert!(lists(1));
}

/// Pinning a remote path requires a holder that receives the pin.
#[test]
fn a_path_without_a_reachable_holder_cannot_be_pinned() {
    let mut cluster = ProcessCluster::on_loopback(2, ONE_COPY).join_all();
    let upload =
        SyntheticUpload::random(&mut TestRng::for_test("pinning-reach"), "elsewhere", 9000);
    cluster[0].publish("main", &upload);
    wait_paths(&cluster, &[0, 1], 1);
    let path = upload.path();
    let pin = |cluster: &ProcessCluster, name: &str| {
        let args = ["pin", "add", "main", name, &path];
        cluster[1].run(&args)
    };
    pin(&cluster, "in-reach").succeeds();
    let pins = cluster[0].run_ok(&["pin", "list", "main"]);
    assert!(pins.stdout.contains("in-reach"), "the holder has the pin");
    cluster[0].kill();
    until("the other to be missed", || cluster.connected(1).is_empty());
    let refused = pin(&cluster, "out-of-reach").fails();
    refused.prints("is not here, and no node is connected that has it");
    let pins = cluster[1].run_ok(&["pin", "list", "main"]);
    assert!(!pins.stdout.contains("out-of-reach"));
}
