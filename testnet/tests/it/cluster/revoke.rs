//! Node revocation.

use std::fs;
use std::path::Path;
use std::process::Command;

use serde_json::Value;
use testnet::cluster::{ONE_COPY, ProcessCluster};
use testnet::nix::random_path;
use testnet::program::{soon, until};
use testnet::sys::temp_dir;

use super::admins::has_cluster_key;
use super::{assert_all_keep_returning, push_and_spread, realise, wait_all_return};
use crate::support::narinfo_status;

/// A revoked node gets no connections, records or data, and its own records are ignored.
#[test]
fn a_revoked_node_gets_nothing_and_is_ignored() {
    // A replica of `known` on node 3 would let it serve that path.
    let mut cluster = ProcessCluster::with_config(4, ONE_COPY);
    let ticket = cluster.invite(0, &["--write", "*", "--uses", "10"]);
    for node in [1, 2, 3] {
        cluster.join(node, &ticket).succeeds();
        cluster.wait_writable(node, "main");
    }
    cluster.wait_connected(&[0, 1, 2, 3]);
    let had = random_path("revoked-had", 1 << 20);
    let known = random_path("revoked-known", 1 << 20);
    cluster[0].push(&[&had, &known]).succeeds();
    wait_all_return(&cluster, &[1, 2, 3], &had, 200);
    realise(&cluster, 3, &[&had]);
    cluster.wait_stored_bytes(3, 1 << 20);

    let id = cluster[3].id();
    let revoke = ["revoke", &id, "--no-confirm"];
    cluster[0].run_ok(&revoke).prints(&id);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_connected(&[3]);
    assert!(cluster.peer(0, &id).is_none());

    let later = push_and_spread(&cluster, 1, &[0, 1, 2], "revoked-later", 1 << 20);
    assert_all_keep_returning(&cluster, &[3], &later, 404);
    let nix = cluster.nix(3, "main");
    nix.realise(&[&known]).fails();
    assert!(!nix.has(&known), "it knew of the path, and must not get it");

    // The node may still have the cache's key, but peers reject its new paths.
    let forged = random_path("revoked-forged", 1 << 20);
    cluster[3].push(&[&forged]);
    assert_all_keep_returning(&cluster, &[0, 1, 2], &forged, 404);

    // Neither a restart nor the old ticket readmits the node. It keeps its local data.
    cluster[3].crash_and_restart();
    wait_all_return(&cluster, &[3], &had, 200);
    cluster[3].run_ok(&["leave", "--no-confirm"]);
    cluster.join(3, &ticket).exits_with(1).prints("withdrawn");
    assert!(cluster[3].status().cluster.is_none());
    assert_eq!(narinfo_status(&cluster[3], &later), 404);
    cluster.wait_connected(&[0, 1, 2]);
}

/// A node's revocation status, once it has proof and all of `tellers` have refused it.
fn wait_for_revoked_status(cluster: &ProcessCluster, node: usize, refusers: &[usize]) -> Value {
    let mut expected: Vec<String> = refusers.iter().map(|node| cluster[*node].id()).collect();
    expected.sort();
    soon("the node to know that it is out", || {
        let status = cluster[node].cli().json(&["status"]);
        let revoked = status["cluster"]["revoked"].clone();
        let reporters = revoked["said_by"].as_array()?;
        let reporters = reporters
            .iter()
            .filter_map(|refuser| refuser["node"].as_str());
        let mut reporters: Vec<String> = reporters.map(str::to_owned).collect();
        reporters.sort();
        (revoked["proven_at"].is_u64() && reporters == expected).then_some(revoked)
    })
}

/// Regression test: a revoked node reported its certificate as valid and could never rejoin.
#[test]
fn a_revoked_node_reports_it_and_can_rejoin_under_a_new_id() {
    let mut cluster = ProcessCluster::joined(3);
    assert!(cluster[2].cli().json(&["status"])["cluster"]["revoked"].is_null());
    until("the others to be known by name", || {
        let peers = cluster.peers(2);
        let known = peers.iter().all(|peer| peer.name.is_some());
        peers.len() == 2 && known
    });
    let id = cluster[2].id();
    let revoke = ["revoke", &id, "--no-confirm"];
    let revoked = cluster[0].run_ok(&revoke);
    revoked.prints("the ticket that admitted it is withdrawn");
    let revocation = wait_for_revoked_status(&cluster, 2, &[0, 1]);
    assert!(revocation["said_by"][0]["name"].is_string(), "{revocation}");
    let assert_reported = |cluster: &ProcessCluster| {
        for line in [&["status"][..], &["cluster", "info"]] {
            let shown = cluster[2].run_ok(line);
            shown
                .prints("Certificate: revoked at")
                .prints("the cluster's key signed it");
        }
        let info = cluster[2].cli().json(&["cluster", "info"]);
        assert_eq!(info["revoked"]["proven_at"], revocation["proven_at"]);
    };
    assert_reported(&cluster);
    let peers = cluster[2].run_ok(&["peers"]);
    peers.prints("it reports that this node is revoked");
    // The other nodes do not report themselves as revoked.
    for node in [0, 1] {
        let info = cluster[node].cli().json(&["cluster", "info"]);
        assert!(info.get("revoked").is_none(), "{info}");
    }

    // The status survives a restart with no peer up.
    until("the revocation to be in its log", || {
        cluster[2].view().members == 2
    });
    cluster[0].kill();
    cluster[1].kill();
    cluster[2].stop();
    cluster[2].start_again();
    wait_for_revoked_status(&cluster, 2, &[]);
    assert_reported(&cluster);
    cluster[0].start_again();
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);

    let dir = temp_dir();
    let backup = dir.path().join("backup");
    let backup = backup.to_str().unwrap();
    cluster[0].run_ok(&["cluster", "backup", backup]);
    let restored = cluster[2].run(&["cluster", "restore", backup]);
    restored.fails().prints("no longer accepts this node");
    assert!(!has_cluster_key(&cluster[2]));

    let ticket = cluster.invite(0, &["--write", "main"]);
    let leave = ["leave", "--no-confirm"];
    cluster
        .join(2, &ticket)
        .exits_with(1)
        .prints("in this cluster already");
    cluster[2].run_ok(&leave);
    let joined = cluster.join(2, &ticket).succeeds();
    joined.prints("it has another id now");
    assert_ne!(cluster[2].id(), id);
    cluster.wait_connected(&[0, 1, 2]);
    cluster.wait_writable(2, "main");
    push_and_spread(&cluster, 2, &[0, 1], "revoked-and-back", 1 << 20);

    // The new id survives a restart and is not revoked.
    let id = cluster[2].id();
    cluster[2].crash_and_restart();
    assert_eq!(cluster[2].id(), id);
    cluster.wait_connected(&[0, 1, 2]);
    let status = cluster[2].cli().json(&["status"]);
    assert!(status["cluster"]["revoked"].is_null(), "{status}");
}

/// If the founder revoked itself, no node could admit members again.
#[test]
fn a_node_cannot_revoke_itself() {
    let cluster = ProcessCluster::joined(2);
    let revoke = ["revoke", &cluster[0].id(), "--no-confirm"];
    let revoked = cluster[0].run(&revoke);
    revoked.exits_with(1).prints("this is the node itself");
    cluster.wait_connected(&[0, 1]);
}

#[test]
fn a_member_cannot_revoke() {
    let cluster = ProcessCluster::joined(3);
    let revoke = ["revoke", &cluster[2].id(), "--no-confirm"];
    let revoked = cluster[1].run(&revoke);
    revoked
        .exits_with(1)
        .prints("only an administrator of the cluster can");
    cluster.wait_connected(&[0, 1, 2]);
}

/// Destroying the cache frees its name on all nodes.
#[test]
fn an_administrator_rotates_and_destroys_a_revoked_nodes_cache() {
    let mut cluster = ProcessCluster::joined(4);
    cluster[3].run_ok(&["cache", "create", "tools", "--public"]);
    let made = random_path("orphaned", 1000);
    cluster[3].run_ok(&["push", "tools", &made]);
    let response_of =
        |cluster: &ProcessCluster, node: usize| cluster[node].narinfo("tools", &made).status;
    for node in [0, 1, 2] {
        until("the path to be there", || {
            response_of(&cluster, node) == 200
        });
    }
    let destroy = ["cache", "destroy", "tools", "--no-confirm"];
    let refused = cluster[1].run(&destroy).exits_with(1);
    refused.prints("only the node that made this cache, or an administrator");
    // One member is cut off for the whole procedure.
    cluster.network().cut(2);
    let revoked = cluster[0].run(&["revoke", &cluster[3].id(), "--no-confirm"]);
    revoked.succeeds().prints("attic-node key rotate tools");
    let old = cluster[0].public_key("tools");
    let rotate = ["key", "rotate", "tools", "--no-confirm"];
    cluster[1].run(&rotate).exits_with(1);
    cluster[0].run_ok(&rotate);
    let rotated = cluster[0].public_key("tools");
    assert_ne!(old, rotated);
    until("the new key to spread", || {
        cluster[1].public_key("tools") == rotated
    });
    cluster[0].run_ok(&destroy);
    cluster[0].run_ok(&["cache", "create", "tools", "--public"]);
    let new = cluster[0].public_key("tools");
    assert!(new != old && new != rotated);
    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2]);
    for node in [0, 1, 2] {
        let what = format!("node {node} to have the other cache");
        until(&what, || {
            let shown = cluster[node].run(&["key", "show", "tools"]);
            shown.stdout.trim() == new
        });
        assert_eq!(response_of(&cluster, node), 404, "node {node}");
    }
    cluster.wait_writable(1, "tools");
    cluster[1].run_ok(&["push", "tools", &made]);
    for node in [0, 1, 2] {
        until("the second push to spread", || {
            response_of(&cluster, node) == 200
        });
    }
}

/// A node restored from a backup while isolated forks its log, and peers ignore it from then on. It
/// reports the fork, refuses cluster pushes, and can rejoin under a new id with its data.
#[test]
fn a_node_forked_by_a_restore_rejoins_under_a_new_id() {
    let mut cluster = ProcessCluster::joined(3);
    let [before, lost, forked, more, after] = ["before", "lost", "forked", "more", "after"]
        .map(|name| random_path(&format!("copy-{name}"), 1000));
    cluster[2].push(&[&before]).succeeds();
    wait_all_return(&cluster, &[0, 1], &before, 200);
    cluster.wait_listed(1);
    let id = cluster[2].id();
    let data = cluster[2].data_dir().to_owned();
    let backup = temp_dir();
    let copy = |from: &Path, to: &Path| {
        let from = from.join(".");
        let copied = Command::new("cp").arg("-a").args([&*from, to]).status();
        assert!(copied.expect("run cp").success());
    };
    cluster[2].stop();
    copy(&data, backup.path());
    cluster[2].start_again();
    cluster.wait_connected(&[0, 1, 2]);
    cluster[2].push(&[&lost]).succeeds();
    // A 200 can come from a query. Without the record in their logs there would be no fork.
    cluster.wait_listed(2);

    cluster[2].stop();
    for entry in fs::read_dir(&data).expect("the data directory") {
        let entry = entry.expect("an entry").path();
        if entry.is_dir() {
            fs::remove_dir_all(entry).expect("remove a directory");
        } else {
            fs::remove_file(entry).expect("remove a file");
        }
    }
    copy(backup.path(), &data);
    cluster.network().cut(2);
    cluster[2].start_again();
    until("its log to be read", || cluster[2].view().paths == 1);
    cluster[2].push(&[&forked]).succeeds();
    until("its log to go on", || cluster[2].view().paths == 2);
    cluster.network().heal(2);
    // A fork between logs of equal length shows only with the next record. This push may already be
    // refused.
    cluster[2].push(&[&more]);

    until("it to detect the fork", || {
        let status = cluster[2].cli().json(&["status"]);
        status["cluster"]["forked"] == true
    });
    let status = cluster[2].run_ok(&["status"]);
    status.prints("a new ticket lets this node in under another id");
    cluster[2]
        .push(&[&after])
        .exits_with(1)
        .prints("leave, and join with a new ticket");
    let ticket = cluster.invite(0, &["--write", "*"]);
    cluster[2].run_ok(&["leave", "--no-confirm"]);
    cluster.join(2, &ticket).succeeds();
    assert_ne!(cluster[2].id(), id);
    cluster.wait_writable(2, "main");
    cluster[2].push(&[&after]).succeeds();
    for path in [&before, &forked, &after] {
        wait_all_return(&cluster, &[0, 1, 2], path, 200);
    }
    cluster[0].run_ok(&["revoke", &id, "--no-confirm"]);
}
