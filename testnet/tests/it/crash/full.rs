//! Tests a node whose disk is full.

use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::thread;

use testnet::mount::MountedFileSystem;
use testnet::nix::NixClient;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::upload::SyntheticUpload;

use crate::support::{assert_serves, try_publish};

/// A node on a disk of 96 MiB.
fn on_small_disk(config: &str) -> (MountedFileSystem, TestNode) {
    let disk = MountedFileSystem::tmpfs(96 << 20);
    let config = format!("{config}[store]\npack-size = \"8 MiB\"\n");
    let node = TestNode::at(&disk.path().join("data"), &config);
    (disk, node)
}

#[test]
fn a_full_disk_refuses_writes_and_goes_on_reading() {
    let (_disk, mut node) = on_small_disk("");
    let mut seed = TestRng::for_test("full_disk");
    let kept = SyntheticUpload::random(&mut seed, "kept", 4 << 20);
    let doomed = SyntheticUpload::random(&mut seed, "doomed", 24 << 20);
    for upload in [&kept, &doomed] {
        node.publish("main", upload);
    }
    fill(&node, &mut seed);
    let large = NixClient::host().add_file("full-disk-large", &TestRng::new(77).bytes(128 << 20));
    node.push(&[&large]).exits_with(1).prints("space");
    assert_eq!(node.read(&large), NarReadResult::Absent);
    assert_serves(&node, &kept);
    assert_eq!(node.get("/healthz").status, 200);

    // The node starts on a full disk.
    node.crash_and_restart();
    assert_serves(&node, &kept);

    // Removing and collecting need no space, and make some.
    node.run_ok(&["rm", "main", &doomed.path()]);
    node.run_ok(&["gc", "--full"]);
    let after = SyntheticUpload::random(&mut seed, "after", 8 << 20);
    node.publish("main", &after);
    for upload in [&after, &kept] {
        assert_serves(&node, upload);
    }
}

#[test]
fn commands_find_a_node_that_has_started_on_a_full_disk() {
    let (disk, mut node) = on_small_disk("");
    for round in 0..2 {
        node.stop();
        fill_to_the_last_byte(&disk.path().join(format!("foreign-{round}")));
        node.start_again();
        node.run_ok(&["du"]);
    }
}

/// Each pack has a pinned path, so none can be deleted without copying.
#[test]
fn a_lower_size_cap_frees_a_nearly_full_disk() {
    let disk = MountedFileSystem::tmpfs(96 << 20);
    let mut node = TestNode::at(&disk.path().join("data"), "");
    let mut seed = TestRng::for_test("lower_cap");
    for number in 0..6 {
        let small = SyntheticUpload::random(&mut seed, "small", 1000);
        node.publish("main", &small);
        node.run_ok(&[
            "pin",
            "add",
            "main",
            &format!("small-{number}"),
            &small.path(),
        ]);
        node.publish(
            "main",
            &SyntheticUpload::random(&mut seed, "large", 10 << 20),
        );
    }
    node.stop();
    let gap = disk.path().join("gap");
    std::fs::write(&gap, vec![0; 2 << 20]).expect("there is space");
    fill_to_the_last_byte(&disk.path().join("foreign"));
    std::fs::remove_file(gap).expect("make space");

    node.configure("[store]\nsize-cap = \"12 MiB\"\n");
    node.start_again();
    // A deleted pack keeps its space until the collector closes it, so the files on disk do not show when to go on.
    until("the first collection to end", || {
        node.metric("attic_node_gc_runs_total") >= Some(1.0)
    });
    let left = node.pack_bytes();
    assert!(left <= 12 << 20, "{left} bytes are left");
    node.publish(
        "main",
        &SyntheticUpload::random(&mut seed, "after", 1 << 20),
    );
}

/// Pushes cached paths again on a full disk. A standalone node writes nothing. A member must record
/// that the paths are still wanted, so that a removal in flight spares them, and fails if it
/// cannot.
#[test]
fn a_repeated_push_fails_on_a_full_disk_only_in_a_cluster() {
    let (disk, node) = on_small_disk(ISOLATED);
    // Enough paths to overflow the rest of a file's last page.
    let file = |n: u64| {
        (
            format!("full-again-{n}"),
            TestRng::new(8000 + n).bytes(1000),
        )
    };
    let paths = NixClient::host().add_files((0..200).map(file));
    let foreign = disk.path().join("foreign");
    node.push(&paths).succeeds();
    fill_to_the_last_byte(&foreign);
    node.push(&paths).succeeds().prints("200 already cached");
    std::fs::remove_file(&foreign).expect("make space");

    node.run_ok(&["invite", "--write", "main"]);
    node.push(&paths).succeeds().prints("200 already cached");
    // Drain the outbox: paths still in it would need no new record.
    let outbox = node.data_dir().join("cluster/outbox");
    until("the log to have it", || {
        let noted = std::fs::metadata(&outbox).expect("there is an outbox");
        noted.len() == 0
    });
    fill_to_the_last_byte(&foreign);
    let refused = node.push(&paths).exits_with(1);
    refused.prints("the node has no space left");
    let is_there = |path: &String| matches!(node.read(path), NarReadResult::Complete(_));
    assert!(paths.iter().all(is_there));
    std::fs::remove_file(&foreign).expect("make space");
    node.push(&paths).succeeds().prints("200 already cached");
}

/// Another process fills the disk during uploads. Reads return 200 or 404, writes 507, and nothing
/// acknowledged is lost. Writes resume without a restart once there is space.
#[test]
fn a_disk_that_others_fill_costs_writes_and_nothing_else() {
    let (disk, mut node) = on_small_disk("");
    let mut seed = TestRng::for_test("foreign_full");
    let kept = SyntheticUpload::random(&mut seed, "kept", 4 << 20);
    node.publish("main", &kept);
    let large = NixClient::host().add_file("foreign-full-large", &TestRng::new(78).bytes(1 << 20));
    let foreign = disk.path().join("foreign");
    for round in 0..4 {
        let uploads = SyntheticUpload::many(&mut seed, &format!("meanwhile-{round}"), 60, 20_000);
        let published = thread::scope(|scope| {
            let publishing =
                scope.spawn(|| uploads.iter().map(|up| try_publish(&node, up)).collect());
            fill_to_the_last_byte(&foreign);
            let published: Vec<bool> = publishing.join().expect("uploads end");
            published
        });
        for upload in &uploads {
            assert_eq!(node.get(&upload.narinfo_target("absent")).status, 404);
        }
        for (upload, published) in uploads.iter().zip(&published) {
            match node.read(&upload.path()) {
                NarReadResult::Complete(nar) => assert_eq!(nar, upload.nar),
                other => assert!(!published, "{}: {other:?}", upload.name),
            }
        }
        assert_serves(&node, &kept);
        let late = SyntheticUpload::random(&mut seed, "late", 1 << 20);
        assert!(!try_publish(&node, &late), "there is no space");
        node.push(&[&large]).exits_with(1).prints("space");
        assert_eq!(node.get("/healthz").status, 200);

        // After a restart on a full disk, writes are refused but reads, removal and GC work.
        node.kill();
        fill_to_the_last_byte(&disk.path().join(format!("foreign-{round}")));
        node.start_again();
        assert_serves(&node, &kept);
        assert!(!try_publish(&node, &late), "there is no space");
        let removed = uploads.iter().zip(&published).find(|(_, taken)| **taken);
        if let Some((upload, _)) = removed {
            node.run_ok(&["rm", "main", &upload.path()]);
        }
        node.run_ok(&["gc"]);
        assert_serves(&node, &kept);
        std::fs::remove_file(disk.path().join(format!("foreign-{round}"))).expect("make space");

        std::fs::remove_file(&foreign).expect("make space");
        node.publish("main", &late);
        assert_serves(&node, &late);
        node.run_ok(&["rm", "main", &late.path()]);
        node.run_ok(&["gc", "--full"]);
    }
    node.push(&[&large]).succeeds();
    node.run_ok(&["verify"]);
}

/// Writes a file until not a byte more fits.
///
/// Space is allocated in whole blocks. Single bytes would fill no more, and a nearly full btrfs
/// flushes for each write: a block that is freed meanwhile would take a minute.
pub(super) fn fill_to_the_last_byte(path: &Path) {
    let mut file = File::create(path).expect("create a file");
    for len in [1 << 20, 4096] {
        let block = vec![7; len];
        while file.write(&block).is_ok_and(|written| written > 0) {}
    }
}

/// Uploads NARs that nothing refers to until three in a row find no space.
#[track_caller]
fn fill(node: &TestNode, seed: &mut TestRng) {
    let mut refused = 0;
    for number in 0..60 {
        let upload = SyntheticUpload::random(seed, &format!("filler-{number}"), 4 << 20);
        let response = node.send_as_admin(upload.put_nar("main"));
        if response.is_accepted() {
            continue;
        }
        assert_eq!(response.status, 507, "{}", response.text());
        refused += 1;
        if refused == 3 {
            return;
        }
    }
    panic!("the disk was never full");
}
