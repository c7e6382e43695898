//! Cache name collisions, and nodes that rejoin.

use std::collections::BTreeMap;

use attic_node_core::api::CacheView;
use serde_json::Value;
use testnet::cluster::ProcessCluster;
use testnet::nix::random_path;
use testnet::program::{soon, until};

use super::wait_all_return;
use crate::support::fetch_verified;

/// The caches of a node that are called `name` in the cluster: public key to name on the node.
#[track_caller]
fn caches_named(cluster: &ProcessCluster, node: usize, name: &str) -> BTreeMap<String, String> {
    let caches = cluster[node].view().caches.into_iter();
    let called = caches.filter(|cache| {
        let founded = cache.founded_as.as_ref().unwrap_or(&cache.name);
        founded.as_str() == name
    });
    called
        .map(|cache| (cache.public_keys[0].clone(), cache.name.to_string()))
        .collect()
}

/// Both halves of a partition make a cache `bar`: afterwards all nodes serve and write both.
#[test]
fn caches_of_one_name_from_both_sides_of_a_partition_are_both_served() {
    let mut cluster = ProcessCluster::joined(3);
    cluster.network().partition(&[&[2]]);
    let paths = [
        random_path("partition-bar-0", 1000),
        random_path("partition-bar-2", 1000),
    ];
    for (node, path) in [0, 2].into_iter().zip(&paths) {
        cluster[node].run_ok(&["cache", "create", "bar", "--public"]);
        cluster[node].run_ok(&["push", "bar", path]);
    }
    let keys = [0, 2].map(|node| cluster[node].public_key("bar"));
    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2]);
    let both = |cluster: &ProcessCluster| -> Vec<BTreeMap<String, String>> {
        let mut expected = keys.each_ref();
        expected.sort();
        let known = |node| {
            soon("both caches to be served", || {
                let found = caches_named(cluster, node, "bar");
                found.keys().eq(expected.iter().copied()).then_some(found)
            })
        };
        (0..3).map(known).collect()
    };
    let names = both(&cluster);
    assert_eq!(names[0][&keys[0]], "bar", "its creator keeps the name");
    assert_eq!(names[2][&keys[1]], "bar");
    for node in 0..3 {
        for (key, path) in keys.iter().zip(&paths) {
            let name = &names[node][key];
            until("the path to be known", || {
                cluster[node].narinfo(name, path).status == 200
            });
            let nix = cluster.nix(node, name);
            fetch_verified(&nix, &[path]);
            assert_eq!(cluster[node].public_key(name), *key);
        }
        let other = names[node].values().find(|name| *name != "bar");
        let other = other.expect("one of two");
        assert!(
            other.len() == "bar-".len() + 8 && other.starts_with("bar-"),
            "{other}"
        );
        let cli = cluster[node].cli();
        let note = format!("{other} is the cluster's \"bar\"");
        cli.run_ok(&["status"]).prints(&note);
        cli.run_ok(&["cache", "list"]).prints(&note);
        let info = cli.run_ok(&["cluster", "info"]);
        info.prints(&format!("{other} (public"))
            .prints("the cluster's \"bar\"");
        let info = cli.run_ok(&["cache", "info", other]);
        info.prints("Cluster: shared, as bar");
    }
    // Write each cache from the node that renamed it, and from the node that owns neither.
    for (key, writer) in [(&keys[0], 2), (&keys[1], 0), (&keys[0], 1), (&keys[1], 1)] {
        let name = &names[writer][key];
        cluster.wait_writable(writer, name);
        let pushed = random_path(&format!("partition-bar-{writer}-{name}"), 1000);
        cluster[writer].run_ok(&["push", name, &pushed]);
        for (node, names) in names.iter().enumerate() {
            for (other, name) in names {
                let expected = if other == key { 200 } else { 404 };
                until("the path in its cache alone", || {
                    cluster[node].narinfo(name, &pushed).status == expected
                });
            }
        }
    }
    for node in 0..3 {
        cluster[node].crash_and_restart();
    }
    // A node serves HTTP before it has reconnected to its cluster.
    cluster.wait_connected(&[0, 1, 2]);
    assert_eq!(both(&cluster), names, "for good");
}

/// After each rejoin, the caches keep their names and have both old and new paths.
#[test]
fn a_rejoining_node_has_the_same_caches() {
    let mut cluster = ProcessCluster::joined(3);
    let view = cluster[0].cli().json(&["cluster", "info"]);
    assert_eq!(view["members"], 3, "{view}");
    for (node, name) in [(0, "foo"), (1, "mine")] {
        cluster[node].run_ok(&["cache", "create", name, "--public"]);
    }
    cluster.wait_writable(1, "foo");
    cluster.wait_writable(0, "mine");
    let names = |cluster: &ProcessCluster| -> Vec<(String, String)> {
        let caches: Vec<CacheView> = cluster[1].api_get("caches");
        let named = caches.into_iter();
        named
            .map(|cache| (cache.name.to_string(), cache.public_key))
            .collect()
    };
    let before = names(&cluster);
    assert_eq!(before.len(), 3, "{before:?}");
    let had = random_path("joining-back-had", 1000);
    for cache in ["foo", "main", "mine"] {
        cluster[1].run_ok(&["push", cache, &had]);
    }
    wait_all_return(&cluster, &[0, 2], &had, 200);
    for round in 0..3 {
        let leave = cluster[1].cli().json(&["leave", "--no-confirm"]);
        assert_eq!(leave["only_here"], 0, "{leave}");
        let own = format!("joining-back-own-{round}");
        let theirs = format!("joining-back-{round}");
        let own = random_path(&own, 1000);
        let theirs = random_path(&theirs, 1000);
        cluster[1].run_ok(&["push", "mine", &own]);
        for cache in ["foo", "main"] {
            cluster[0].run_ok(&["push", cache, &theirs]);
        }
        let ticket = cluster.invite(0, &["--write", "*"]);
        let joined = cluster[1].cli().json(&["join", &ticket]);
        let none = Value::Array(Vec::new());
        assert_eq!((&joined["renamed"], &joined["dropped"]), (&none, &none));
        let caches = joined["caches"].as_array().expect("a list");
        assert_eq!(caches.len(), 3, "{joined}");
        assert_eq!(names(&cluster), before);
        if round == 1 {
            cluster[1].crash_and_restart();
        }
        cluster.wait_connected(&[0, 1, 2]);
        for (cache, new) in [("foo", &theirs), ("main", &theirs), ("mine", &own)] {
            for path in [&had, new] {
                for node in [0, 1, 2] {
                    until("old and new paths", || {
                        cluster[node].narinfo(cache, path).status == 200
                    });
                }
                let nix = cluster.nix(2, cache);
                nix.realise(&[path]).succeeds();
            }
            cluster.wait_writable(1, cache);
        }
        assert_eq!(cluster[0].view().caches.len(), 3);
        assert_eq!(names(&cluster), before);
    }
}

#[test]
fn the_founder_counts_as_a_member_at_once() {
    let cluster = ProcessCluster::new(1);
    cluster[0].run_ok(&["cluster", "init"]);
    assert_eq!(cluster[0].view().members, 1);
    let status = cluster[0].cli().json(&["status"]);
    assert_eq!(status["cluster"]["members"], 1, "{status}");
}

#[test]
fn a_main_that_hides_the_clusters_is_reported_and_gives_way_on_rejoining() {
    let cluster = ProcessCluster::new(2);
    cluster[0].run_ok(&["cache", "destroy", "main", "--no-confirm"]);
    cluster.admit(1, &["--write", "*"]);
    cluster[0].run_ok(&["cache", "create", "main", "--public"]);
    let (key, displaced) = soon("the cluster's main", || {
        caches_named(&cluster, 1, "main").pop_first()
    });
    cluster.wait_writable(1, &displaced);
    let [local, shared] = ["hiding-local", "hiding-shared"].map(|name| random_path(name, 1000));
    cluster[1].push(&[&local]).succeeds();
    cluster[1].run_ok(&["push", &displaced, &shared]);
    cluster[1].run(&["status"]).prints("reach no member");

    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster.admit(1, &["--write", "*"]);
    assert_eq!(cluster[1].public_key("main"), key);
    assert!(
        !cluster[1]
            .run(&["status"])
            .stdout
            .contains("reach no member")
    );
    cluster[1].run_ok(&["ls", "main", &shared]);
    cluster[1].run_ok(&[
        "push",
        "main",
        "--store",
        &cluster[1].url("main-local"),
        &local,
    ]);
    wait_all_return(&cluster, &[0, 1], &local, 200);
}
