//! Reads after a crash, after a removal, and under load.

use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use testnet::http::Response;
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::sys::in_parallel;
use testnet::upload::SyntheticUpload;

use crate::support::{assert_serves, narinfo_status};

/// A node whose cache `main` holds one path, whose NAR has several blocks.
struct NodeWithPath {
    node: TestNode,
    upload: SyntheticUpload,
}

impl NodeWithPath {
    fn new(test: &str) -> NodeWithPath {
        let node = TestNode::start();
        let mut seed = TestRng::for_test(test);
        let upload = SyntheticUpload::random(&mut seed, "reading", 3_000_000);
        node.publish("main", &upload);
        NodeWithPath { node, upload }
    }

    fn get(&self, target: &str) -> Response {
        self.node.get(target)
    }

    /// Target of the NAR, as the narinfo names it.
    fn nar_target(&self) -> String {
        self.node.nar_target(&self.upload.path())
    }
}

/// A partial download can be resumed after a restart.
#[test]
fn nar_bytes_are_the_same_after_a_restart_and_on_another_node() {
    let mut filled = NodeWithPath::new("restart");
    let target = filled.nar_target();
    let before = filled.get(&target);
    filled.node.crash_and_restart();
    let after = filled.get(&target);
    assert_eq!(before.header("etag"), after.header("etag"));
    assert!(before.body == after.body, "the bytes changed");

    let other = TestNode::start();
    let mut noise = TestRng::new(1);
    other.publish("main", &SyntheticUpload::file(&mut noise, "other", "other"));
    other.publish("main", &filled.upload.clone().zstd());
    let elsewhere = other.get(&target);
    assert!(
        before.body == elsewhere.body,
        "another node serves other bytes under the same name"
    );
}

/// A narinfo cached by a client never leads to different bytes.
#[test]
fn replacing_a_path_never_changes_what_an_old_url_gives() {
    let filled = &NodeWithPath::new("naming");
    let node = &filled.node;
    let old = &filled.upload;
    let old_target = filled.nar_target();
    let old_body = filled.get(&old_target).body;
    node.run_ok(&["rm", "main", &old.path()]);
    let new = SyntheticUpload::random(&mut TestRng::new(5), &old.name, 1000);
    let new = SyntheticUpload {
        hash: old.hash.clone(),
        ..new
    };
    node.publish("main", &new);
    assert_serves(node, &new);
    let response = filled.get(&old_target);
    assert!(
        response.status == 404 || response.body == old_body,
        "the old URL gives other bytes"
    );
    node.run_ok(&["gc", "--full"]);
    assert_eq!(filled.get(&old_target).status, 404, "it is removed");
}

/// Covers hits and misses during uploads, GC and verification.
#[test]
fn narinfo_p99_is_below_500_ms_while_the_node_works() {
    let filled = &NodeWithPath::new("fallback_p99");
    let hit = &filled.upload.narinfo_target("main");
    let done = &AtomicBool::new(false);
    let working = || !done.load(Ordering::Relaxed);
    let mut times: Vec<Duration> = thread::scope(|scope| {
        scope.spawn(|| {
            let mut seed = TestRng::new(17);
            while working() {
                let upload = SyntheticUpload::random(&mut seed, "busy", 4 << 20);
                filled.node.publish("main", &upload);
            }
        });
        scope.spawn(|| {
            while working() {
                assert_eq!(filled.node.api("gc", Some("{\"full\":true}")).status, 200);
                assert_eq!(filled.node.api("verify", Some("{}")).status, 200);
            }
        });
        let read = |reader| timed_narinfos(filled, hit, &mut TestRng::new(reader as u64));
        let times = scope.spawn(move || in_parallel(0..4, read)).join();
        done.store(true, Ordering::Relaxed);
        times.expect("the readers end").concat()
    });
    times.sort();
    let p99 = times[times.len() * 99 / 100];
    assert!(p99 <= Duration::from_millis(500), "p99 is {p99:?}");
}

/// Latencies of 500 narinfo requests, half of them hits.
fn timed_narinfos(filled: &NodeWithPath, hit: &str, seed: &mut TestRng) -> Vec<Duration> {
    let request = |number: u64| {
        let absent = attic_store::nixbase32::encode(&seed.bytes(20));
        let (target, status) = match number % 2 {
            0 => (hit.to_owned(), 200),
            _ => (format!("/main/{absent}.narinfo"), 404),
        };
        let started = Instant::now();
        assert_eq!(filled.get(&target).status, status, "{target}");
        started.elapsed()
    };
    (0..500).map(request).collect()
}

/// A node that lost its packs behaves like an empty cache.
#[test]
fn a_lost_pack_is_a_404_before_the_first_byte() {
    let mut filled = NodeWithPath::new("s3");
    let nar = filled.nar_target();
    filled.node.kill();
    for pack in filled.node.packs() {
        std::fs::remove_file(pack).expect("remove a pack");
    }
    filled.node.start_again();
    assert_eq!(filled.get(&nar).status, 404);
    assert_eq!(narinfo_status(&filled.node, &filled.upload.path()), 404);
    filled.node.publish("main", &filled.upload);
    assert_serves(&filled.node, &filled.upload);
}
