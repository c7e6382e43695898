//! Node revocation.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;
use testnet::cluster::Cluster;
use testnet::program::{eventually, is_root};
use testnet::served::hash_part;

use super::{SPREAD_MAX, all_answer, all_keep_answering, path, realise, status};

/// A revoked node gets no connections, records or data, and its own records are ignored.
#[test]
fn a_revoked_node_gets_nothing_and_is_ignored() {
    if !is_root("revoked") {
        return;
    }
    let mut cluster = Cluster::new(4);
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "10"]);
    for node in [1, 2, 3] {
        cluster.join(node, &ticket).succeeds();
        cluster.wait_writable(node, "main");
    }
    cluster.wait_connected(&[0, 1, 2, 3]);
    let (had, known) = (path("revoked-had", 1 << 20), path("revoked-known", 1 << 20));
    cluster[0].push(&[&had, &known]).succeeds();
    all_answer(&cluster, &[1, 2, 3], &had, 200);
    realise(&cluster, 3, &[&had]);

    let id = cluster[3].id();
    let revoke = ["revoke", &id, "--no-confirm"];
    cluster[0].cli().run(&revoke).succeeds().says(&id);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_connected(&[3]);
    assert!(
        cluster
            .peers(0)
            .iter()
            .all(|peer| peer.node.to_string() != id)
    );

    let later = path("revoked-later", 1 << 20);
    cluster[1].push(&[&later]).succeeds();
    all_answer(&cluster, &[0, 1, 2], &later, 200);
    all_keep_answering(&cluster, &[3], &later, 404);
    let nix = cluster.nix(3, "main");
    nix.run("nix-store", &["--realise", &known]).fails();
    assert!(!nix.has(&known), "it knew of the path, and must not get it");

    // The node may still have the cache's key, but peers reject its new paths.
    let forged = path("revoked-forged", 1 << 20);
    cluster[3].push(&[&forged]);
    all_keep_answering(&cluster, &[0, 1, 2], &forged, 404);

    // Neither a restart nor the old ticket readmits the node. It keeps its local data.
    cluster[3].kill();
    cluster[3].start_again();
    all_answer(&cluster, &[3], &had, 200);
    cluster[3].cli().run(&["leave", "--no-confirm"]).succeeds();
    cluster.join(3, &ticket).exits_with(1).says("withdrawn");
    assert_eq!(cluster[3].id(), id);
    assert_eq!(status(&cluster[3], &later), 404);
    cluster.wait_connected(&[0, 1, 2]);
}

/// A node's revocation status, once it has proof and all of `tellers` have refused it.
fn shut_out(cluster: &Cluster, node: usize, tellers: &[usize]) -> Value {
    let mut wanted: Vec<String> = tellers.iter().map(|node| cluster[*node].id()).collect();
    wanted.sort();
    eventually("the node to know that it is out", SPREAD_MAX, || {
        let status = cluster[node].cli().json(&["status"]);
        let revoked = status["cluster"]["revoked"].clone();
        let said_by = revoked["said_by"].as_array()?;
        let said_by = said_by.iter().filter_map(|teller| teller["node"].as_str());
        let mut said_by: Vec<String> = said_by.map(str::to_owned).collect();
        said_by.sort();
        (revoked["proven_at"].is_u64() && said_by == wanted).then_some(revoked)
    })
}

/// Regression test: a revoked node reported its certificate as valid and could never rejoin.
#[test]
fn a_revoked_node_reports_it_and_can_rejoin_under_a_new_id() {
    if !is_root("revoked and back") {
        return;
    }
    let mut cluster = Cluster::joined(3);
    assert!(cluster[2].cli().json(&["status"])["cluster"]["revoked"].is_null());
    eventually("the others to be known by name", SPREAD_MAX, || {
        let peers = cluster.peers(2);
        let known = peers.iter().all(|peer| peer.name.is_some());
        (peers.len() == 2 && known).then_some(())
    });
    let id = cluster[2].id();
    let revoke = ["revoke", &id, "--no-confirm"];
    let revoked = cluster[0].cli().run(&revoke).succeeds();
    revoked.says("1 ticket that admitted this node");
    let said = shut_out(&cluster, 2, &[0, 1]);
    assert!(said["said_by"][0]["name"].is_string(), "{said}");
    let tells_it = |cluster: &Cluster| {
        for line in [&["status"][..], &["cluster", "info"]] {
            let shown = cluster[2].cli().run(line).succeeds();
            shown
                .says("Certificate: revoked at")
                .says("the cluster's key signed it");
        }
        let info = cluster[2].cli().json(&["cluster", "info"]);
        assert_eq!(info["revoked"]["proven_at"], said["proven_at"]);
    };
    tells_it(&cluster);
    let peers = cluster[2].cli().run(&["peers"]).succeeds();
    peers.says("it says that this node is revoked");
    // The other nodes do not report themselves as revoked.
    for node in [0, 1] {
        let info = cluster[node].cli().json(&["cluster", "info"]);
        assert!(info.get("revoked").is_none(), "{info}");
    }

    // The status survives a restart with no peer up.
    eventually("the revocation to be in its log", SPREAD_MAX, || {
        (cluster.view(2).members == 2).then_some(())
    });
    cluster[0].kill();
    cluster[1].kill();
    cluster[2].stop();
    cluster[2].start_again();
    shut_out(&cluster, 2, &[]);
    tells_it(&cluster);
    cluster[0].start_again();
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);

    let ticket = cluster.invite(0, &["--write", "main"]);
    let leave = ["leave", "--no-confirm"];
    cluster
        .join(2, &ticket)
        .exits_with(1)
        .says("in this cluster already");
    cluster[2].cli().run(&leave).succeeds();
    let joined = cluster.join(2, &ticket).succeeds();
    joined.says("it has another id now");
    assert_ne!(cluster[2].id(), id);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_writable(2, "main");
    let after = path("revoked-and-back", 1 << 20);
    cluster[2].push(&[&after]).succeeds();
    all_answer(&cluster, &[0, 1], &after, 200);

    // The new id survives a restart and is not revoked.
    let id = cluster[2].id();
    cluster[2].kill();
    cluster[2].start_again();
    assert_eq!(cluster[2].id(), id);
    cluster.wait_connected(&[0, 1, 2]);
    let status = cluster[2].cli().json(&["status"]);
    assert!(status["cluster"]["revoked"].is_null(), "{status}");
}

/// If the founder revoked itself, no node could admit members again.
#[test]
fn a_node_cannot_revoke_itself() {
    if !is_root("revoke itself") {
        return;
    }
    let cluster = Cluster::joined(2);
    let revoke = ["revoke", &cluster[0].id(), "--no-confirm"];
    let revoked = cluster[0].cli().run(&revoke);
    revoked.exits_with(1).says("this is the node itself");
    cluster.wait_connected(&[0, 1]);
}

/// Only the node that made the cluster can revoke.
#[test]
fn a_member_cannot_revoke() {
    if !is_root("revoke by a member") {
        return;
    }
    let cluster = Cluster::joined(3);
    let revoke = ["revoke", &cluster[2].id(), "--no-confirm"];
    let revoked = cluster[1].cli().run(&revoke);
    revoked
        .exits_with(1)
        .says("hint: only the node that made the cluster can");
    cluster.wait_connected(&[0, 1, 2]);
}

/// Only the revoked owner could replace its cache's keys. The cluster key holder can destroy the
/// cache on all nodes, which frees the name.
#[test]
fn the_cluster_key_holder_can_destroy_a_revoked_nodes_cache() {
    if !is_root("orphaned") {
        return;
    }
    let mut cluster = Cluster::joined(4);
    cluster[3]
        .cli()
        .run(&["cache", "create", "tools"])
        .succeeds();
    let made = path("orphaned", 1000);
    cluster[3].cli().run(&["push", "tools", &made]).succeeds();
    let target = format!("/tools/{}.narinfo", hash_part(&made));
    let answer = |cluster: &Cluster, node: usize| {
        let answer = cluster[node].get(&target).expect("the node answers");
        answer.status
    };
    for node in [0, 1, 2] {
        eventually("the path to be there", SPREAD_MAX, || {
            (answer(&cluster, node) == 200).then_some(())
        });
    }
    let destroy = ["cache", "destroy", "tools", "--no-confirm"];
    let refused = cluster[0].cli().run(&destroy).exits_with(1);
    refused.says("another node of the cluster owns this cache");
    // One member is cut off for the whole procedure.
    cluster.network().cut(2);
    let revoked = cluster[0]
        .cli()
        .run(&["revoke", &cluster[3].id(), "--no-confirm"]);
    let revoked = revoked.succeeds().says("it made the cache \"tools\"");
    revoked.says("attic-node cache destroy tools");
    let old = cluster[0].public_key("tools");
    let rotate = ["key", "rotate", "tools", "--no-confirm"];
    let refused = cluster[0].cli().run(&rotate).exits_with(1);
    refused.says("the node that made this cache is revoked");
    eventually("a member to hear of it", SPREAD_MAX, || {
        let refused = cluster[1].cli().run(&destroy).exits_with(1);
        let said = "the node that made this cache is revoked";
        refused.stderr.contains(said).then_some(())
    });
    cluster[0].cli().run(&destroy).succeeds();
    cluster[0]
        .cli()
        .run(&["cache", "create", "tools"])
        .succeeds();
    let new = cluster[0].public_key("tools");
    assert_ne!(old, new);
    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2]);
    for node in [0, 1, 2] {
        let what = format!("node {node} to have the other cache");
        eventually(&what, SPREAD_MAX, || {
            let shown = cluster[node].cli().run(&["key", "show", "tools"]);
            (shown.stdout.trim() == new).then_some(())
        });
        assert_eq!(answer(&cluster, node), 404, "node {node}");
    }
    cluster.wait_writable(1, "tools");
    cluster[1].cli().run(&["push", "tools", &made]).succeeds();
    for node in [0, 1, 2] {
        eventually("what was pushed again to be there", SPREAD_MAX, || {
            (answer(&cluster, node) == 200).then_some(())
        });
    }
}

/// A node restored from a backup while isolated forks its log, and peers ignore it from then on. It
/// reports the fork, refuses cluster pushes, and can rejoin under a new id with its data.
#[test]
fn a_node_forked_by_a_restore_rejoins_under_a_new_id() {
    if !is_root("copy") {
        return;
    }
    let mut cluster = Cluster::joined(3);
    let [before, said, forked, more, after] = ["before", "said", "forked", "more", "after"]
        .map(|name| path(&format!("copy-{name}"), 1000));
    cluster[2].push(&[&before]).succeeds();
    all_answer(&cluster, &[0, 1], &before, 200);
    let id = cluster[2].id();
    let data = cluster[2].data_dir().to_owned();
    let backup = TempDir::new().expect("make a directory");
    let copy = |from: &Path, to: &Path| {
        let from = from.join(".");
        let copied = Command::new("cp").arg("-a").args([&*from, to]).status();
        assert!(copied.expect("run cp").success());
    };
    cluster[2].stop();
    copy(&data, backup.path());
    cluster[2].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    cluster[2].push(&[&said]).succeeds();
    // A 200 can come from a query. Without the record in their logs there would be no fork.
    eventually("the others to have the record", SPREAD_MAX, || {
        (0..2)
            .all(|node| cluster.view(node).paths == 2)
            .then_some(())
    });

    cluster[2].stop();
    for entry in fs::read_dir(&data).expect("the data directory") {
        let entry = entry.expect("an entry").path();
        match entry.is_dir() {
            true => fs::remove_dir_all(entry).expect("remove a directory"),
            false => fs::remove_file(entry).expect("remove a file"),
        }
    }
    copy(backup.path(), &data);
    cluster.network().cut(2);
    cluster[2].start_again();
    // Right after startup, the node is not in its cluster yet.
    let knows = |paths: u64| {
        let info = cluster[2].cli().run(&["cluster", "info", "--json"]);
        let info: Value = serde_json::from_str(&info.stdout).ok()?;
        (info["paths"] == paths).then_some(())
    };
    eventually("it to know its cluster", SPREAD_MAX, || knows(1));
    cluster[2].push(&[&forked]).succeeds();
    eventually("its log to go on", SPREAD_MAX, || knows(2));
    cluster.network().heal(2);
    // A fork between logs of equal length shows only with the next record. This push may already be
    // refused.
    cluster[2].push(&[&more]);

    eventually("it to know that nobody heeds it", SPREAD_MAX, || {
        let status = cluster[2].cli().json(&["status"]);
        (status["cluster"]["forked"] == true).then_some(())
    });
    let status = cluster[2].cli().run(&["status"]).succeeds();
    status.says("a new ticket lets this node in under another id");
    cluster[2]
        .push(&[&after])
        .exits_with(1)
        .says("leave, and join with a new ticket");
    let ticket = cluster.invite(0, &["--write", "*"]);
    cluster[2].cli().run(&["leave", "--no-confirm"]).succeeds();
    cluster.join(2, &ticket).succeeds();
    assert_ne!(cluster[2].id(), id);
    cluster.wait_writable(2, "main");
    cluster[2].push(&[&after]).succeeds();
    for path in [&before, &forked, &after] {
        all_answer(&cluster, &[0, 1, 2], path, 200);
    }
    cluster[0]
        .cli()
        .run(&["revoke", &id, "--no-confirm"])
        .succeeds();
}
