//! Tests restoring an administrator from a backup file, and founding the cluster anew after a key was stolen.

use std::fs;
use std::os::unix::fs::{FileTypeExt, PermissionsExt};
use std::process::Command;

use testnet::cluster::ProcessCluster;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{run, until};
use testnet::sys::temp_dir;

use super::admins::{has_cluster_key, key_names};
use super::{push_and_spread, realise};

#[test]
fn a_new_machine_becomes_the_administrator_by_the_backup_file_alone() {
    let mut cluster = ProcessCluster::new(3);
    let dir = temp_dir();
    cluster.admit(1, &[]);
    cluster.wait_connected(&[0, 1]);
    cluster[0].run_ok(&["cache", "create", "team", "--private"]);
    let file = dir.path().join("backup");
    let name = file.to_str().unwrap();
    let is_warned = |node: usize| {
        cluster[node]
            .run_ok(&["status"])
            .stdout
            .contains("cluster backup FILE")
    };
    until("the warning", || is_warned(0) && is_warned(1));
    fs::write(&file, "notes").unwrap();
    cluster[0]
        .run(&["cluster", "backup", name])
        .fails()
        .prints("is no backup");
    cluster[2]
        .run(&["cluster", "restore", name])
        .fails()
        .prints("no backup of a cluster");
    fs::remove_file(&file).unwrap();
    cluster[0].run_ok(&["cluster", "backup", name]);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    until("the warning to end", || !is_warned(0) && !is_warned(1));
    cluster[0].kill();
    cluster[1].stop();
    cluster[2]
        .run(&["cluster", "restore", name])
        .fails()
        .prints("still a member");
    cluster[1].start_again();
    cluster[2].run_ok(&["cluster", "restore", name]);
    cluster[2].run_ok(&["key", "rotate", "team", "--no-confirm"]);
    realise(
        &cluster,
        1,
        &[&push_and_spread(
            &cluster,
            2,
            &[1],
            "after-the-restore",
            1000,
        )],
    );
    assert!(has_cluster_key(&cluster[2]) && !has_cluster_key(&cluster[1]));
}

#[test]
fn refounding_carries_paths_and_pins_over_under_new_keys() {
    let mut cluster = ProcessCluster::with_config(2, "[mesh]\nreplicas = 1\n");
    cluster.admit(1, &["--write", "*"]);
    cluster.wait_writable(1, "main");
    cluster[0].run_ok(&["cache", "create", "team", "--private"]);
    cluster[0].run_ok(&["cache", "create", "own", "--public", "--local"]);
    let path = push_and_spread(&cluster, 1, &[0], "carried-over", 1000);
    cluster[1].run_ok(&["pin", "add", "main", "release", &path, "--publish"]);
    let old_cluster = cluster[0].view().cluster;
    let old_keys = key_names(&cluster[0]);
    cluster[1].stop();
    cluster[0]
        .run(&["cluster", "refound", "--no-confirm"])
        .fails()
        .prints("--force");
    assert_eq!(cluster[0].view().cluster, old_cluster);
    cluster[1].start_again();
    cluster.wait_connected(&[0, 1]);
    cluster[0]
        .run_ok(&["cluster", "refound", "--no-confirm"])
        .prints("2 caches and 1 path");
    assert_ne!(cluster[0].view().cluster, old_cluster);
    let keys = key_names(&cluster[0]);
    assert!(keys.len() == 1 && keys != old_keys, "{keys:?}");
    let newcomer = cluster.add();
    cluster.admit(newcomer, &[]);
    super::wait_all_return(&cluster, &[newcomer], &path, 200);
    realise(&cluster, newcomer, &[&path]);
    assert!(
        !cluster[newcomer]
            .narinfo("main", &path)
            .text()
            .contains(&old_keys[0])
    );
    cluster[0]
        .run_ok(&["pin", "list", "main"])
        .prints("release");
    until("the newcomer to have the pin", || {
        cluster[newcomer].get("/main/pins/release").text().trim() == path
    });
    cluster[newcomer].run(&["cache", "info", "own"]).fails();
}

#[test]
fn a_backup_is_written_over_no_pipe_and_into_no_readable_file() {
    let node = TestNode::start_founder(ISOLATED);
    let dir = temp_dir();
    let pipe = dir.path().join("pipe");
    run(Command::new("mkfifo").arg(&pipe)).succeeds();
    let refused = node.run(&["cluster", "backup", pipe.to_str().unwrap()]);
    refused.fails().prints("a device or a pipe");
    assert!(pipe.metadata().unwrap().file_type().is_fifo());

    let file = dir.path().join("readable");
    fs::write(&file, "").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
    let opened_before = fs::File::open(&file).unwrap();
    node.run_ok(&["cluster", "backup", file.to_str().unwrap()]);
    assert_eq!(opened_before.metadata().unwrap().len(), 0);
    assert_eq!(file.metadata().unwrap().permissions().mode() & 0o777, 0o600);
}
