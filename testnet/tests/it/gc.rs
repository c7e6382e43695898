//! Garbage collection deletes unreferenced data and nothing else.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;

use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, until};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::upload::SyntheticUpload;

use crate::support::assert_serves;

mod long;

/// Removing a path frees its own chunks and leaves those that another path needs.
#[test]
fn only_unshared_chunks_are_reclaimed() {
    for config in ["", "[store]\npack-size = \"1 MiB\"\n"] {
        check_reclaiming(&TestNode::with_config(config));
    }
}

fn check_reclaiming(node: &TestNode) {
    let mut seed = TestRng::for_test("collecting");
    let [shared, own, other] = [6 << 20; 3].map(|len| seed.bytes(len));
    let doomed = SyntheticUpload::file(&mut seed, "doomed", [shared.as_slice(), &own].concat());
    let kept = SyntheticUpload::file(&mut seed, "kept", [shared.as_slice(), &other].concat());
    for upload in [&doomed, &kept] {
        node.publish("main", upload);
    }
    node.run_ok(&["rm", "main", &doomed.path()]);
    let before = node.pack_bytes();
    assert_eq!(node.read(&doomed.path()), NarReadResult::Absent);

    let dry = node.cli().json(&["gc", "--full", "--dry-run"]);
    assert_eq!(node.pack_bytes(), before, "a dry run changes nothing");
    assert_eq!(node.metric("attic_node_gc_runs_total"), Some(0.0));

    let done = node.cli().json(&["gc", "--full"]);
    let freed = before - node.pack_bytes();
    let [predicted, reported] =
        [&dry, &done].map(|run| run["freed_bytes"].as_u64().expect("bytes"));
    assert!(predicted.abs_diff(reported) < reported / 10, "{dry} {done}");
    assert_eq!(dry["dropped_nars"], done["dropped_nars"]);
    let counters = ["runs", "dropped_nars", "freed_bytes", "evicted_paths"]
        .map(|name| node.metric(&format!("attic_node_gc_{name}_total")));
    assert_eq!(counters, [1.0, 1.0, reported as f64, 0.0].map(Some));
    assert!(
        (5 << 20..=7 << 20).contains(&freed),
        "{freed} bytes were freed: {done}"
    );
    assert_serves(node, &kept);
    let again = node.cli().json(&["gc", "--full"]);
    // The removal record itself can be dropped only now that nothing older is left.
    let freed = again["freed_bytes"].as_u64().expect("bytes");
    assert!(freed < 4096, "{again}");
}

#[test]
fn a_collection_survives_files_that_are_gone() {
    let node = &TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
    let mut seed = TestRng::for_test("collecting_gone");
    let uploads = SyntheticUpload::many(&mut seed, "gone", 30, 400_000);
    for upload in &uploads {
        node.publish("main", upload);
    }
    let packs = node.packs();
    assert!(packs.len() > 5, "{packs:?}");
    std::fs::remove_file(&packs[1]).expect("remove a pack");
    let mut remove = node.cli().command(&["rm", "main"]);
    program::run(remove.args(uploads.iter().map(SyntheticUpload::path))).succeeds();
    node.run_ok(&["gc", "--full"]);
    let left = node.pack_bytes();
    assert!(left < 64 << 10, "{left} bytes are left");
}

/// Collections and uploads of the same chunks at once: nothing that is acknowledged is lost.
#[test]
fn gc_spares_uploads_in_flight() {
    let node = &TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
    let mut seed = TestRng::for_test("collecting_race");
    let shared = seed.bytes(2 << 20);
    let done = AtomicBool::new(false);
    thread::scope(|scope| {
        scope.spawn(|| {
            while !done.load(Ordering::Relaxed) {
                assert_eq!(node.api("gc", Some("{\"full\":true}")).status, 200);
            }
        });
        for _ in 0..30 {
            // Its chunks become garbage, and are wanted again a moment later.
            let upload = SyntheticUpload::file(&mut seed, "race", shared.as_slice());
            node.publish("main", &upload);
            assert_serves(node, &upload);
            let body = format!("{{\"paths\":[\"{}\"]}}", upload.hash);
            assert_eq!(node.api("caches/main/remove", Some(&body)).status, 200);
        }
        done.store(true, Ordering::Relaxed);
    });
}

#[test]
fn a_pin_protects_its_closure_from_removal_and_eviction() {
    let node = &TestNode::with_config("[store]\nsize-cap = \"24 MiB\"\npack-size = \"1 MiB\"\n");
    let expression = "let leaf = run \"pin-leaf\" ''head -c 1000000 /dev/urandom > $out''; \
                      middle = run \"pin-middle\" ''echo ${leaf} > $out''; in \
                      run \"pin-root\" ''echo ${middle} > $out''";
    let host = NixClient::host();
    let root = host.build(expression).remove(0);
    let closure = host.query("--requisites", &[&root]);
    assert_eq!(closure.len(), 3);
    node.push(&[&root]).succeeds();
    let cli = node.cli();
    cli.run_ok(&["pin", "add", "main", "keep-this", &root]);
    cli.run_ok(&["pin", "list", "main"]).prints("keep-this");

    let removed = cli.run(&["rm", "main", &closure[0]]);
    removed.fails().prints("keep-this");
    node.read_complete(&closure[0]);

    let mut seed = TestRng::for_test("pins");
    for upload in &SyntheticUpload::many(&mut seed, "filler", 40, 1 << 20) {
        node.publish("main", upload);
    }
    cli.run_ok(&["gc", "--full"]);
    for path in &closure {
        node.read_complete(path);
    }
    cli.run_ok(&["pin", "rm", "main", "keep-this"]);
    cli.run_ok(&["rm", "main", &root]);
    assert_eq!(node.read(&root), NarReadResult::Absent);
}

/// A path not pushed or read within the retention period expires, unless a pin or a
/// recently used path needs it.
#[test]
fn unused_paths_expire() {
    let expression = "let dep = name: run name ''head -c 9000 /dev/urandom > $out''; \
                          use = name: dep: run name ''echo ${dep} > $out''; in \
                      [ (use \"expiry-read\" (dep \"expiry-read-dep\")) \
                        (use \"expiry-pinned\" (dep \"expiry-pinned-dep\")) \
                        (use \"expiry-unused\" (dep \"expiry-unused-dep\")) ]";
    let host = NixClient::host();
    let [read, pinned, unused]: [String; 3] =
        host.build(expression).try_into().expect("three paths");
    let closure_of = |path: &str| {
        let paths = host.query("--requisites", &[path]);
        assert_eq!(paths.len(), 2);
        paths
    };
    let node = &TestNode::start();
    let cli = node.cli();
    node.push(&[&read, &pinned, &unused]).succeeds();
    cli.run_ok(&["pin", "add", "main", "release", &pinned]);
    cli.run_ok(&["gc"]);
    let kept = node.read(&unused);
    assert!(matches!(kept, NarReadResult::Complete(_)), "kept for ever");
    let period = ["cache", "configure", "main", "--retention-period", "8s"];
    cli.run_ok(&period).prints("RetentionPeriod: 8 seconds");
    until("time to pass", || {
        let would = cli.json(&["gc", "--dry-run"]);
        would["expired"][0]["paths"] == 4
    });
    node.read_complete(&read);
    let mut would = cli.run_ok(&["gc", "--dry-run"]);
    for path in closure_of(&unused) {
        would = would.prints(&format!("  {path}"));
    }
    would
        .prints("Would expire: 2 paths of cache main, unused for 8 seconds")
        .prints("dropped: 2 NARs");
    // On a busy machine, the earlier read may be a whole period old by now.
    node.read_complete(&read);
    let output = cli.run_ok(&["gc"]);
    output
        .prints("Expired: 2 paths of cache main, unused for 8 seconds")
        .prints("dropped: 2 NARs");
    for path in closure_of(&unused) {
        assert_eq!(node.read(&path), NarReadResult::Absent);
    }
    for path in [closure_of(&read), closure_of(&pinned)].concat() {
        node.read_complete(&path);
    }
    assert_eq!(node.metric("attic_node_gc_expired_paths_total"), Some(2.0));
    let status = cli.run_ok(&["gc", "status"]);
    status
        .prints("Expired: 2 paths of cache main")
        .prints("Next: ");
    cli.run_ok(&["cache", "configure", "main", "--reset-retention-period"]);
    let output = cli.json(&["gc"]);
    assert_eq!(output["expired"], serde_json::json!([]));
}

/// The references of a used path are kept unless `--keep-references=false` is set.
#[test]
fn references_expire_independently_if_configured() {
    let node = &TestNode::start();
    let cli = node.cli();
    let mut seed = TestRng::for_test("pinning-alone");
    let leaf = SyntheticUpload::random(&mut seed, "leaf", 9000);
    let mut root = SyntheticUpload::random(&mut seed, "root", 9000);
    root.references = vec![leaf.base_name()];
    for upload in [&leaf, &root] {
        node.publish("main", upload);
    }
    let period = ["cache", "configure", "main", "--retention-period", "8s"];
    cli.run_ok(&period).prints("KeepReferences: true");
    let would_expire = || cli.json(&["gc", "--dry-run"])["expired"][0]["paths"].clone();
    until("time to pass", || would_expire() == 2);
    node.read_complete(&root.path());
    assert_eq!(would_expire(), serde_json::Value::Null);
    cli.run_ok(&["cache", "configure", "main", "--keep-references=false"]);
    cli.run_ok(&["gc"]).prints("Expired: 1 path of cache main");
    assert_eq!(node.read(&leaf.path()), NarReadResult::Absent);
    node.read_complete(&root.path());
}

/// GC runs automatically. The default retention period applies unless a cache overrides it.
#[test]
fn a_node_collects_by_itself() {
    let node =
        &TestNode::with_config("[gc]\ninterval = \"1s\"\ndefault-retention-period = \"2s\"\n");
    let cli = node.cli();
    let mut seed = TestRng::for_test("expiry-itself");
    cli.run_ok(&[
        "cache",
        "create",
        "kept",
        "--public",
        "--retention-period",
        "0s",
    ]);
    let upload = SyntheticUpload::random(&mut seed, "expires", 9000);
    for cache in ["main", "kept"] {
        node.publish(cache, &upload);
    }
    until("the path to expire", || {
        node.metric("attic_node_gc_expired_paths_total") == Some(1.0)
    });
    assert_eq!(node.read(&upload.path()), NarReadResult::Absent);
    assert_eq!(node.narinfo("kept", &upload.path()).status, 200);
}

/// Only the newest revisions of a pin are kept.
#[test]
fn a_pin_keeps_the_configured_number_of_revisions() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("revisions");
    let uploads = SyntheticUpload::many(&mut seed, "revision", 4, 9000);
    for upload in &uploads {
        node.publish("main", upload);
        node.run_ok(&["pin", "add", "main", "app", &upload.path(), "--keep", "2"]);
    }
    for (number, upload) in uploads.iter().enumerate() {
        let outcome = node.run(&["rm", "main", &upload.path()]);
        assert_eq!(
            outcome.status.success(),
            number < 2,
            "revision {number}: {outcome}"
        );
    }
}
