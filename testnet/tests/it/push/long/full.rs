//! A push that hits a full disk or the size cap keeps the paths already received.

use std::collections::BTreeSet;

use testnet::mount::MountedFileSystem;
use testnet::nix::{NixClient, built_path, random_path};
use testnet::node::TestNode;
use testnet::program::{self, until};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;

use crate::support::{json_lines, narinfo_status};

/// Paths of one MiB each that share nothing, the same each time.
fn paths() -> Vec<String> {
    let file = |n: u64| {
        (
            format!("faulty-full-{n}"),
            TestRng::new(5000 + n).bytes(1 << 20),
        )
    };
    NixClient::host().add_files((0..120).map(file))
}

/// A path of `len` random bytes that refers to `reference`.
fn referrer(name: &str, reference: &str, len: usize) -> String {
    let refer = format!("echo ${{builtins.storePath {reference}}} > $out");
    built_path(
        name,
        &format!("{refer}; head -c {len} /dev/urandom >> $out"),
    )
}

/// Pushes more than fits: every path is either pushed, or listed with `reason` and absent. Returns
/// how many were pushed and how many remain.
fn push_too_much(node: &TestNode, reason: &str) -> (usize, usize) {
    let paths = paths();
    let mut command = node.cli().push_command(&paths);
    let outcome = program::run(command.arg("--json")).exits_with(1);
    let events = json_lines(&outcome);
    let of_status = |status: &str| -> BTreeSet<&str> {
        let events = events.iter().filter(|event| event["status"] == status);
        events.filter_map(|event| event["path"].as_str()).collect()
    };
    let pushed = of_status("pushed");
    let failed = of_status("failed");
    assert_eq!(pushed.len() + failed.len(), paths.len(), "{outcome}");
    let mut kept = 0;
    for path in &paths {
        match node.read(path) {
            NarReadResult::Complete(_) => kept += 1,
            other => assert_eq!(other, NarReadResult::Absent, "{path}"),
        }
    }
    let is_there = |name: &&&str| node.read(&format!("/nix/store/{name}")) != NarReadResult::Absent;
    assert_eq!(failed.iter().filter(is_there).count(), 0, "{outcome}");
    let listed: Vec<&str> = outcome
        .stderr
        .lines()
        .filter(|line| line.starts_with("not pushed: "))
        .collect();
    assert_eq!(listed.len(), failed.len(), "{outcome}");
    assert!(listed.iter().all(|line| line.contains(reason)), "{outcome}");
    assert_eq!(node.metric("attic_node_push_sessions"), Some(0.0));
    (pushed.len(), kept)
}

#[test]
fn a_push_that_meets_the_size_cap_keeps_what_arrived() {
    let node = TestNode::with_config("[store]\nsize-cap = \"64 MiB\"\npack-size = \"4 MiB\"\n");
    // Pushed paths are evictable at once, like any unpinned path.
    let (_, kept) = push_too_much(&node, "size cap of 67108864 bytes");
    assert!(kept >= 24, "{kept}");
    let more = NixClient::host().add_file("faulty-full-more", &TestRng::new(5999).bytes(16 << 20));
    // Recent reads may still hold their data.
    until("room for more", || node.push(&[&more]).status.success());
    node.read_complete(&more);
}

#[test]
fn a_push_that_meets_a_full_disk_keeps_what_arrived() {
    let disk = MountedFileSystem::tmpfs(96 << 20);
    let config = "[store]\npack-size = \"8 MiB\"\n";
    let node = TestNode::at(&disk.path().join("data"), config);
    let (pushed, kept) = push_too_much(&node, "the node has no space left");
    assert!(pushed >= 40 && kept == pushed, "{kept} of {pushed}");
}

/// A push does not evict the paths it found cached. Other evicted paths stop being served at once.
#[test]
fn a_push_does_not_evict_its_cached_paths() {
    let node = TestNode::with_config("[store]\nsize-cap = \"40 MiB\"\npack-size = \"4 MiB\"\n");
    let found = random_path("capacity-found", 10 << 20);
    let other = random_path("capacity-other", 20 << 20);
    let refers = referrer("capacity-refers", &found, 12 << 20);
    for path in [&found, &other] {
        node.push(&[path]).succeeds();
        // Warm the response cache.
        node.read_complete(path);
    }
    node.push(&[&refers]).succeeds().prints("1 already cached");
    for path in [&found, &refers] {
        node.read_complete(path);
    }
    assert_eq!(narinfo_status(&node, &other), 404);
    let evicted = node.metric("attic_node_gc_evicted_paths_total");
    assert_eq!(evicted, Some(1.0));
}

/// Closures that fit one at a time are pushed in turn, evicting only as much as needed. Regression
/// test: the push held their shared packs, so everything was evicted and no space freed.
#[test]
fn closures_that_fit_in_turn_are_pushed_in_turn() {
    let node = TestNode::with_config("[store]\nsize-cap = \"50 MiB\"\n");
    let host = NixClient::host();
    let large = host.add_file("capacity-turn-large", &TestRng::new(6000).bytes(25 << 20));
    let leaf = host.add_file("capacity-turn-leaf", &TestRng::new(6001).bytes(10 << 20));
    let root = referrer("capacity-turn-root", &leaf, 15 << 20);
    let closures: [&[&String]; 2] = [&[&large], &[&root, &leaf]];
    for turn in 0..4 {
        let closure = closures[turn % 2];
        node.push(&[closure[0]]).succeeds();
        for path in closure {
            node.read_complete(path);
        }
        // Only the root is evicted for the large path.
        let evicted = node.metric("attic_node_gc_evicted_paths_total");
        assert_eq!(evicted, Some(turn as f64), "turn {turn}");
    }
}

/// Many small paths in packs that they share, below a cap that is smaller than a pack would be.
#[test]
fn small_paths_are_pushed_in_turn_below_a_small_cap() {
    const CAP: u64 = 16 << 20;
    let node = TestNode::with_config("[store]\nsize-cap = \"16 MiB\"\n");
    let host = NixClient::host();
    let sets = [0, 1, 2].map(|set| {
        host.add_files((0..24).map(|n| {
            let contents = TestRng::new(6100 + 100 * set + n).bytes(250_000);
            (format!("capacity-small-{set}-{n}"), contents)
        }))
    });
    for turn in 0..9 {
        let set = &sets[turn % 3];
        node.push(set).succeeds();
        for path in set {
            node.read_complete(path);
        }
        let bytes = node.disk_bytes();
        assert!(bytes <= CAP + CAP / 100, "{bytes} bytes in turn {turn}");
        assert!(turn < 2 || bytes > CAP / 2, "{bytes} bytes in turn {turn}");
    }
}

#[test]
fn a_push_beyond_the_quota_sends_nothing() {
    let node = TestNode::start();
    let cli = node.cli();
    let configure = |quota: &str| cli.run(&["cache", "configure", "main", "--quota", quota]);
    configure("3MiB").succeeds().prints("Quota: 3.00 MiB");
    let host = NixClient::host();
    let [small, large] = [1, 3].map(|mib: u64| {
        let contents = TestRng::new(6300 + mib).bytes((mib as usize) << 20);
        host.add_file(&format!("capacity-quota-{mib}"), &contents)
    });
    node.push(&[&small, &large])
        .exits_with(1)
        .prints("no space below the quota of cache main on the node: 4.00 MiB to push")
        .prints("--quota");
    assert_eq!(
        node.metric("attic_node_push_received_bytes_total"),
        Some(0.0)
    );
    assert_eq!(node.metric("attic_node_push_sessions"), Some(0.0));
    node.push(&[&small]).succeeds();
    cli.run_ok(&["du"]).prints("1.00 MiB of 3.00 MiB");
    assert_eq!(cli.json(&["cache", "info", "main"])["quota"], 3 << 20);
    configure("none").succeeds().prints("Quota: none");
    node.push(&[&large]).succeeds();
}

#[test]
fn a_path_larger_than_the_cap_fails_alone() {
    let node = TestNode::with_config("[store]\nsize-cap = \"40 MiB\"\n");
    let host = NixClient::host();
    let small = host.add_file("faulty-cap-small", b"small");
    let large = host.add_file("faulty-cap-large", &TestRng::new(5998).bytes(48 << 20));
    let pushed = node.push(&[&small, &large]).exits_with(1);
    pushed
        .prints("-faulty-cap-large: NAR of 48.00 MiB; at most ")
        .prints(" fit below the size cap of the node (store.size-cap)")
        .prints("error: 1 of 2 paths not pushed");
    node.read_complete(&small);
    assert_eq!(node.read(&large), NarReadResult::Absent);
    node.push(&[&large]).exits_with(1).prints("size cap");
}

/// The size cap applies to bytes on disk, not to NAR size.
#[test]
fn a_path_fits_below_the_size_cap_if_it_does_once_compressed() {
    let node = TestNode::with_config("[store]\nsize-cap = \"24 MiB\"\npack-size = \"4 MiB\"\n");
    let host = NixClient::host();
    // Distinct lines prevent chunk deduplication.
    let text: String = (0..4_000_000).map(|line| format!("{line:015}\n")).collect();
    let path = host.add_file("compressible", text.as_bytes());
    node.push(&[&path]).succeeds();
    node.read_complete(&path);
    let random = host.add_file("incompressible", &TestRng::new(6100).bytes(48 << 20));
    let refused = node.push(&[&random]).exits_with(1);
    refused.prints("fit below the size cap of the node (store.size-cap)");
}
