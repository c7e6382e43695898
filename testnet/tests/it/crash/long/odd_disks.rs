//! File systems with unusual behaviour.

use std::fs;

use testnet::mount::MountedFileSystem;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::upload::SyntheticUpload;

use crate::crash::full::fill_to_the_last_byte;
use crate::support::{assert_serves, try_publish};

/// btrfs is copy-on-write, so reserved space does not protect the index from a full disk.
/// Regression test: one failed write blocked all writes until a restart.
#[test]
fn with_btrfs_writes_go_on_when_there_is_space_again() {
    let disk = MountedFileSystem::btrfs(200 << 20);
    let config = "[store]\npack-size = \"8 MiB\"\n";
    let node = TestNode::at(&disk.path().join("data"), config);
    let mut seed = TestRng::for_test("btrfs");
    let mut upload = |name: &str| SyntheticUpload::random(&mut seed, name, 1 << 20);
    let kept = upload("kept");
    node.publish("main", &kept);
    let foreign = disk.path().join("foreign");
    for round in 0..3 {
        fill_to_the_last_byte(&foreign);
        let mut refused = 0;
        while refused < 20 {
            refused += u64::from(!try_publish(&node, &upload("meanwhile")));
        }
        assert_serves(&node, &kept);
        fs::remove_file(&foreign).expect("make space");
        let late = upload("late");
        // The file system frees space some time after the file is gone.
        until("writes to go on", || try_publish(&node, &late));
        for upload in [&kept, &late] {
            let read = node.read(&upload.path());
            assert_eq!(
                read,
                NarReadResult::Complete(upload.nar.clone()),
                "round {round}"
            );
        }
    }
    node.run_ok(&["verify"]);
}

/// USB sticks and many network shares behave like exFAT. Regression test: the node exited at
/// startup.
#[test]
fn with_exfat_a_node_works_and_logs_missing_features() {
    let disk = MountedFileSystem::exfat(400 << 20);
    let config = ISOLATED;
    let mut node = TestNode::at(&disk.path().join("data"), config);
    node.run_ok(&["cluster", "init"]);
    let upload = SyntheticUpload::random(&mut TestRng::for_test("exfat"), "exfat", 1 << 20);
    node.publish("main", &upload);
    node.run_ok(&["key", "rotate", "main", "--no-confirm"]);
    let id = node.id();
    assert!(node.stop().success());
    for how in ["closed", "killed"] {
        node.start_again();
        assert_eq!(node.id(), id);
        let read = node.read(&upload.path());
        assert_eq!(read, NarReadResult::Complete(upload.nar.clone()), "{how}");
        node.run_ok(&["verify"]);
        node.kill();
    }
    for warning in ["no unix socket", "keeps no permissions"] {
        assert!(node.log().contains(warning), "{warning}");
    }
}

/// macOS ignores case too. Regression test: the two caches shared one key, and one was gone after a
/// restart.
#[test]
fn with_exfat_a_cache_cannot_take_the_files_of_one_that_differs_in_case() {
    let disk = MountedFileSystem::exfat(400 << 20);
    let mut node = TestNode::at(&disk.path().join("data"), ISOLATED);
    node.run_ok(&["cache", "create", "team", "--private"]);
    let key = node.public_key("team");
    node.run(&["cache", "create", "Team"])
        .exits_with(1)
        .prints("this disk ignores case");
    assert!(node.stop().success());
    node.start_again();
    assert_eq!(node.public_key("team"), key);
}
