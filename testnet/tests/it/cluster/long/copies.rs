//! Tests that a copy counts only while a member keeps that path, and that removed paths stay removed.

use std::fs;
use std::os::unix::fs::symlink;

use attic_node_core::api::CopyShortageCause;
use testnet::cluster::ProcessCluster;
use testnet::mount::MountedFileSystem;
use testnet::nix::random_path;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use crate::support::{assert_serves, flip_bits, narinfo_status, try_publish};

mod attachments;
mod office;
mod policy;
mod records;
mod two_builds;

fn stores(node: &TestNode, cache: &str, path: &str) -> bool {
    node.run_ok(&["ls", cache]).stdout.contains(path)
}

#[track_caller]
fn wait_copies(cluster: &ProcessCluster, nodes: &[usize], path: &str, count: usize) {
    until(&format!("{count} of {nodes:?} to store {path}"), || {
        let storing = nodes
            .iter()
            .filter(|node| stores(&cluster[**node], "main", path));
        storing.count() >= count
    });
}

fn with_cap(cluster: &mut ProcessCluster, node: usize, mebibytes: u64) {
    let store = format!("[store]\nsize-cap = \"{mebibytes} MiB\"\npack-size = \"1 MiB\"\n");
    cluster[node].configure(&store);
    cluster[node].stop();
    cluster[node].start_again();
}

#[test]
fn a_path_whose_contents_were_seen_before_gets_its_copy() {
    let cluster = ProcessCluster::on_loopback(2, "").join_all();
    let mut seed = TestRng::for_test("copies-again");
    let again = SyntheticUpload::random(&mut seed, "again", 10_000);
    let promoted = SyntheticUpload::random(&mut seed, "promoted", 10_000);
    cluster[0].run_ok(&["cache", "create", "staging", "--public"]);
    cluster[0].publish("main", &again);
    cluster[0].publish("staging", &promoted);
    wait_copies(&cluster, &[1], &again.path(), 1);
    until("a copy in staging", || {
        cluster[1]
            .run(&["ls", "staging"])
            .stdout
            .contains(&promoted.path())
    });
    cluster[0].run_ok(&["rm", "main", &again.path()]);
    until("the copy to go", || {
        !stores(&cluster[1], "main", &again.path())
    });

    for upload in [&again, &promoted] {
        cluster[0].publish("main", upload);
        wait_copies(&cluster, &[1], &upload.path(), 1);
    }
}

#[test]
fn any_holder_makes_up_for_a_pusher_that_is_revoked() {
    let mut cluster = ProcessCluster::on_loopback(3, "").join_all();
    let uploads =
        SyntheticUpload::many(&mut TestRng::for_test("copies-revoked"), "path", 6, 10_000);
    for upload in &uploads {
        cluster[2].publish("main", upload);
        wait_copies(&cluster, &[0, 1], &upload.path(), 1);
    }
    let pusher = cluster[2].id();
    cluster[2].kill();
    cluster[0].run_ok(&["revoke", &pusher, "--no-confirm"]);
    for upload in &uploads {
        wait_copies(&cluster, &[0, 1], &upload.path(), 2);
    }
}

#[test]
fn a_copy_that_verify_finds_damaged_is_made_again() {
    let mut cluster = ProcessCluster::on_loopback(2, "").join_all();
    let upload = SyntheticUpload::random(&mut TestRng::for_test("copies-damaged"), "path", 1 << 20);
    cluster[0].publish("main", &upload);
    until("the promise", || {
        cluster[1].cluster_metric("promised_paths") == 1.0
    });
    cluster[1].stop();
    let packs = cluster[1].packs().into_iter();
    let pack = packs
        .max_by_key(|pack| fs::metadata(pack).unwrap().len())
        .unwrap();
    flip_bits(&pack, 500_000, 0xff);
    cluster[1].start_again();
    cluster[1].run(&["verify"]).fails();

    until("the copy to be whole", || {
        cluster[1].status().store.damaged_nars == 0
    });
    cluster[0].kill();
    assert_serves(&cluster[1], &upload);
}

#[test]
fn full_members_say_how_many_paths_have_one_copy_and_why() {
    let mut cluster = ProcessCluster::on_loopback(2, "");
    for node in [0, 1] {
        with_cap(&mut cluster, node, 24);
    }
    let cluster = cluster.join_all();
    let uploads = SyntheticUpload::many(&mut TestRng::for_test("copies-full"), "path", 22, 1 << 20);
    for (number, upload) in uploads.iter().enumerate() {
        until("room for the path", || {
            try_publish(&cluster[number % 2], upload)
        });
    }
    until("the reason", || {
        let status = cluster[0].status().cluster.unwrap();
        status.paths_with_one_copy > 0
            && status.copies_lack_because == Some(CopyShortageCause::NoRoom)
    });
    cluster[0]
        .run(&["status"])
        .prints("with one copy (no other member has room)");
    for upload in &uploads {
        wait_copies(&cluster, &[0, 1], &upload.path(), 1);
    }
}

#[test]
fn handovers_free_space_for_a_large_push() {
    let mut cluster = ProcessCluster::on_loopback(2, "");
    with_cap(&mut cluster, 1, 32);
    let cluster = cluster.join_all();
    let uploads = SyntheticUpload::many(&mut TestRng::for_test("copies-room"), "path", 20, 1 << 20);
    for upload in &uploads {
        cluster[0].publish("main", upload);
    }
    until("the small member to be full", || {
        cluster[0].status().cluster.unwrap().copies_lack_because == Some(CopyShortageCause::NoRoom)
    });

    let large = random_path("copies-large", 16 << 20);
    cluster[1].push(&[&large]).succeeds();
    for upload in &uploads {
        assert_serves(&cluster[0], upload);
    }
}

#[test]
fn leave_counts_the_paths_that_nobody_has_capacity_for() {
    let mut cluster = ProcessCluster::on_loopback(2, "");
    with_cap(&mut cluster, 0, 16);
    let cluster = cluster.join_all();
    let mut seed = TestRng::for_test("copies-leave");
    let small = SyntheticUpload::random(&mut seed, "small", 10_000);
    cluster[1].publish("main", &small);
    cluster[1].publish(
        "main",
        &SyntheticUpload::random(&mut seed, "large", 20 << 20),
    );

    let left = cluster[1].cli().json(&["leave", "--no-confirm", "--force"]);
    assert_eq!(left["only_here"], 1);
    assert_serves(&cluster[0], &small);
}

#[test]
fn a_member_that_rejoins_after_the_logs_were_shortened_restores_no_removed_path_or_pin() {
    let cluster = ProcessCluster::on_loopback(2, "").join_all();
    let mut seed = TestRng::for_test("copies-rejoin");
    let removed = SyntheticUpload::random(&mut seed, "removed", 1000);
    cluster[0].publish("main", &removed);
    wait_copies(&cluster, &[1], &removed.path(), 1);
    let release = SyntheticUpload::random(&mut seed, "release", 1000);
    cluster[0].publish("main", &release);
    wait_copies(&cluster, &[1], &release.path(), 1);
    let has_pin = |node: usize, name: &str| {
        let pins = cluster[node].run_ok(&["pin", "list", "main"]);
        pins.stdout.contains(name)
    };
    cluster[0].run_ok(&["pin", "add", "main", "dropped", &release.path()]);
    until("the pin to spread", || has_pin(1, "dropped"));
    cluster[1].run_ok(&["leave", "--no-confirm"]);
    cluster[1].run_ok(&["pin", "add", "main", "set-while-away", &release.path()]);
    cluster[0].run_ok(&["pin", "rm", "main", "dropped"]);
    cluster[0].run_ok(&["quarantine", "main", &removed.path()]);
    let job: Vec<String> = (0..200)
        .map(|number| random_path(&format!("{}-{number}", "job".repeat(60)), 10))
        .collect();
    let mut longest = 0;
    until("the log to be shortened", || {
        cluster[0].push(&job).succeeds();
        let bytes = cluster[0].view().log.bytes;
        longest = longest.max(bytes);
        bytes < longest
    });

    cluster.admit(1, &["--write", "*"]);
    until("its copy to go", || {
        !stores(&cluster[1], "main", &removed.path())
    });
    until("its new pin to spread", || has_pin(0, "set-while-away"));
    for node in [0, 1] {
        assert_eq!(narinfo_status(&cluster[node], &removed.path()), 404);
        assert!(!has_pin(node, "dropped"));
    }
}

/// Regression: `rm` reported success, and the paths were back after a restart.
#[test]
fn rm_fails_while_the_log_cannot_be_written() {
    let mut node = TestNode::start_founder(ISOLATED);
    let uploads = SyntheticUpload::many(&mut TestRng::for_test("copies-unlogged"), "path", 250, 10);
    for upload in &uploads {
        node.publish("main", upload);
    }
    until("the log to have the paths", || node.view().paths == 250);
    node.stop();
    let disk = MountedFileSystem::tmpfs(4 << 20);
    let logs = node.data_dir().join("cluster/log");
    let moved = disk.path().join("log");
    fs::create_dir(&moved).unwrap();
    for file in fs::read_dir(&logs).unwrap() {
        let file = file.unwrap();
        fs::copy(file.path(), moved.join(file.file_name())).unwrap();
    }
    fs::remove_dir_all(&logs).unwrap();
    symlink(&moved, &logs).unwrap();
    node.start_again();
    let filler = disk.path().join("filler");
    fs::write(&filler, vec![1; 4 << 20]).unwrap_err();

    let paths: Vec<String> = uploads.iter().map(SyntheticUpload::path).collect();
    let mut rm = vec!["rm", "main"];
    rm.extend(paths.iter().map(String::as_str));
    node.run(&rm).fails().prints("has not taken the change");

    node.kill();
    fs::remove_file(filler).unwrap();
    node.start_again();
    node.run_ok(&rm);
    node.crash_and_restart();
    assert_eq!(node.view().paths, 0);
}

#[test]
fn a_member_whose_cap_is_lowered_hands_paths_over_and_shrinks() {
    let mut cluster = ProcessCluster::on_loopback(2, "").join_all();
    let uploads = SyntheticUpload::many(
        &mut TestRng::for_test("copies-lowered"),
        "path",
        20,
        1 << 20,
    );
    for upload in &uploads {
        cluster[0].publish("main", upload);
        wait_copies(&cluster, &[1], &upload.path(), 1);
    }
    with_cap(&mut cluster, 1, 12);
    until("the store to shrink", || {
        cluster[1].status().store.disk_bytes <= 12 << 20
    });
    for upload in &uploads {
        assert_serves(&cluster[0], upload);
    }
}
