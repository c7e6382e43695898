//! File systems with unusual behaviour.

use std::fs;
use std::time::Duration;

use testnet::mount::ImageDisk;
use testnet::node::TestNode;
use testnet::program::{eventually, is_root};
use testnet::seed::Seed;
use testnet::served::Served;
use testnet::upload::Upload;

use super::full::{fill_to_the_last_byte, offer};

/// Row S1: btrfs is copy-on-write, so reserved space does not protect the index from a full disk.
/// Regression test: one failed write blocked all writes until a restart.
#[test]
fn s1_on_btrfs_writes_go_on_when_there_is_space_again() {
    if !is_root("btrfs") {
        return;
    }
    let Some(disk) = ImageDisk::btrfs(200 << 20, "btrfs") else {
        return;
    };
    let config = "[store]\npack-size = \"8 MiB\"\n";
    let node = TestNode::at(&disk.path().join("data"), config);
    let mut seed = Seed::for_test("btrfs");
    let mut upload = |name: &str| Upload::random(&mut seed, name, 1 << 20);
    let kept = upload("kept");
    kept.publish(node.address(), "main", &node.token());
    let foreign = disk.path().join("foreign");
    for round in 0..3 {
        fill_to_the_last_byte(&foreign);
        let mut refused = 0;
        while refused < 20 {
            refused += u64::from(!offer(&node, &upload("meanwhile")));
        }
        assert_eq!(node.read(&kept.path()), Served::Whole(kept.nar.clone()));
        fs::remove_file(&foreign).expect("make space");
        let late = upload("late");
        // The file system frees space some time after the file is gone.
        let patience = Duration::from_secs(60);
        eventually("writes to go on", patience, || {
            offer(&node, &late).then_some(())
        });
        for upload in [&kept, &late] {
            let read = node.read(&upload.path());
            assert_eq!(read, Served::Whole(upload.nar.clone()), "round {round}");
        }
    }
    node.cli().run(&["verify"]).succeeds();
}

/// USB sticks and many network shares behave like exFAT. Regression test: the node exited at
/// startup.
#[test]
fn a_node_on_exfat_works_and_logs_missing_features() {
    if !is_root("exFAT") {
        return;
    }
    let Some(disk) = ImageDisk::exfat(400 << 20, "exFAT") else {
        return;
    };
    let config = "[mesh]\nlisten = \"127.0.0.1:0\"\nmdns = false\n";
    let mut node = TestNode::at(&disk.path().join("data"), config);
    node.cli().run(&["cluster", "init"]).succeeds();
    let upload = Upload::random(&mut Seed::for_test("exfat"), "exfat", 1 << 20);
    upload.publish(node.address(), "main", &node.token());
    let rotate = ["key", "rotate", "main", "--no-confirm"];
    node.cli().run(&rotate).succeeds();
    let id = node.id();
    assert!(node.stop().success());
    for how in ["closed", "killed"] {
        node.start_again();
        assert_eq!(node.id(), id);
        let read = node.read(&upload.path());
        assert_eq!(read, Served::Whole(upload.nar.clone()), "{how}");
        node.cli().run(&["verify"]).succeeds();
        node.kill();
    }
    for said in ["no unix socket", "keeps no permissions"] {
        assert!(node.log().contains(said), "{said}");
    }
}
