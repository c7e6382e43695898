//! `kill -9` in a loop, at random moments, during everything that writes.
//!
//! `ATTIC_NODE_TEST_KILLS` sets the number of kills per loop (default 20).

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use testnet::http::Request;
use testnet::native;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::{env_number, in_parallel};
use testnet::upload::SyntheticUpload;

use crate::support::assert_serves;

/// How many paths one round writes.
const ROUND: usize = 12;
/// The oldest paths beyond this limit are removed, to keep the cost per kill constant.
const PATHS_MAX: usize = 40 * ROUND;

/// The acknowledged state of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ExpectedPathState {
    /// Published.
    Present,
    /// Removed.
    Absent,
    /// The node was killed before responding; either state is valid.
    Either,
}

/// A node, and everything that it acknowledged.
struct CrashChecker {
    node: TestNode,
    uploads: Vec<SyntheticUpload>,
    /// By hash part.
    expected: BTreeMap<String, ExpectedPathState>,
    seed: TestRng,
}

impl CrashChecker {
    fn new(test: &str) -> CrashChecker {
        let seed = TestRng::for_test(test);
        // Small packs, so that sealing and compaction happen often.
        let node = TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
        CrashChecker {
            node,
            uploads: Vec::new(),
            expected: BTreeMap::new(),
            seed,
        }
    }

    /// Paths which share half of their bytes.
    fn more_uploads(&mut self) -> Vec<SyntheticUpload> {
        let shared = TestRng::new(1).bytes(150_000);
        let seed = &mut self.seed;
        let make = |_| {
            let own = seed.bytes(150_000);
            SyntheticUpload::file(seed, "crash", [shared.as_slice(), &own].concat())
        };
        let uploads: Vec<SyntheticUpload> = (0..ROUND).map(make).collect();
        self.uploads.extend(uploads.iter().cloned());
        uploads
    }

    fn client(&self) -> NodeClient {
        NodeClient {
            address: self.node.address(),
            token: self.node.token(),
        }
    }

    fn expect<'a>(
        &mut self,
        state: ExpectedPathState,
        uploads: impl IntoIterator<Item = &'a SyntheticUpload>,
    ) {
        let expected = uploads
            .into_iter()
            .map(|upload| (upload.hash.clone(), state));
        self.expected.extend(expected);
    }

    /// Does `work` while the node is killed after a random time below `time_max`, then starts the
    /// node again.
    fn kill_during(&mut self, time_max: Duration, work: impl FnOnce(&NodeClient) + Send) {
        let micros = u64::try_from(time_max.as_micros()).expect("short");
        let after = Duration::from_micros(self.seed.below(micros));
        let client = self.client();
        let started = &AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(move || {
                started.store(true, Ordering::Release);
                work(&client);
            });
            while !started.load(Ordering::Acquire) {
                thread::yield_now();
            }
            // The sleep randomizes the moment of the kill.
            thread::sleep(after);
            self.node.kill();
        });
        self.node.start_again();
    }

    /// Checks the state of every path, verifies the store, then trims to `PATHS_MAX` paths.
    #[track_caller]
    fn check(&mut self) {
        for upload in &self.uploads {
            let state = *self
                .expected
                .get(&upload.hash)
                .unwrap_or(&ExpectedPathState::Either);
            let (right, found) = match self.node.read(&upload.path()) {
                NarReadResult::Complete(nar) => (
                    state != ExpectedPathState::Absent && nar == upload.nar,
                    "there",
                ),
                NarReadResult::Absent => (state != ExpectedPathState::Present, "absent"),
                NarReadResult::Cut => (false, "cut"),
            };
            assert!(right, "{} is {found}, expected: {state:?}", upload.hash);
        }
        let verify = self.node.cli().json(&["verify"]);
        assert_eq!(verify["damaged_records"], 0);
        assert_eq!(verify["damaged_nars"], 0);
        let old = self.uploads.len().saturating_sub(PATHS_MAX);
        let old: Vec<SyntheticUpload> = self.uploads.drain(..old).collect();
        self.remove_all(&old);
        for upload in &old {
            assert_eq!(self.node.read(&upload.path()), NarReadResult::Absent);
            self.expected.remove(&upload.hash);
        }
    }

    /// Removes the paths in one request.
    #[track_caller]
    fn remove_all(&self, uploads: &[SyntheticUpload]) {
        let hashes: Vec<&str> = uploads.iter().map(|upload| upload.hash.as_str()).collect();
        let body = serde_json::json!({ "paths": hashes }).to_string();
        assert!(self.client().post("caches/main/remove", &body));
    }

    /// Removes everything and checks that no byte leaked.
    #[track_caller]
    fn check_that_nothing_leaked(&mut self) {
        self.remove_all(&self.uploads);
        // End the grace period for NARs whose narinfo never arrived.
        self.node.kill();
        self.node.configure("[store]\nupload-grace = \"0s\"\n");
        self.node.start_again();
        let gc = self.node.cli().json(&["gc", "--full"]);
        let left = self.node.pack_bytes();
        assert!(left < 64 << 10, "{left} bytes leaked: {gc}");
    }
}

/// A client handle that can outlive the node.
struct NodeClient {
    address: SocketAddr,
    token: String,
}

impl NodeClient {
    /// Whether the node acknowledged the upload.
    fn publish(&self, upload: &SyntheticUpload) -> bool {
        let mut requests = upload.requests("main").into_iter();
        requests.all(|request| self.send(request))
    }

    /// Whether the node acknowledged the native push.
    fn push(&self, upload: &SyntheticUpload) -> bool {
        native::push(self.address, &self.token, upload).unwrap_or(false)
    }

    /// Whether the node acknowledged the removal.
    fn remove(&self, upload: &SyntheticUpload) -> bool {
        let body = format!("{{\"paths\":[\"{}\"]}}", upload.hash);
        self.post("caches/main/remove", &body)
    }

    /// Collects garbage until the node is gone.
    fn collect_until_the_end(&self) {
        while self.post("gc", "{\"full\":true}") {}
    }

    fn post(&self, route: &str, body: &str) -> bool {
        let request = Request::post(&format!("/_node/v1/{route}"), body);
        self.send(request.header("Content-Type", "application/json"))
    }

    fn send(&self, request: Request) -> bool {
        let response = request.token(&self.token).send(self.address);
        response.is_ok_and(|response| response.is_accepted())
    }

    /// Applies `action` to one upload after the other, and counts the acknowledgements.
    fn count(
        &self,
        uploads: &[SyntheticUpload],
        action: fn(&NodeClient, &SyntheticUpload) -> bool,
    ) -> usize {
        uploads.iter().take_while(|up| action(self, up)).count()
    }
}

/// Repeats a round that kills the node, and checks all paths after each.
fn kill_repeatedly(test: &str, round: impl Fn(&mut CrashChecker)) {
    let mut checker = CrashChecker::new(test);
    for _ in 0..env_number("ATTIC_NODE_TEST_KILLS", 20) {
        round(&mut checker);
        checker.check();
    }
    checker.check_that_nothing_leaked();
}

#[test]
fn kills_during_uploads_lose_nothing_acknowledged() {
    kill_repeatedly("crash_uploads", |checker| {
        let uploads = checker.more_uploads();
        let mut published = 0;
        checker.kill_during(Duration::from_millis(400), |client| {
            published = client.count(&uploads, NodeClient::publish);
        });
        checker.expect(ExpectedPathState::Present, &uploads[..published]);
    });
}

/// Sessions, chunks and commits of the node's own push, several at once.
#[test]
fn kills_during_native_pushes_lose_nothing_acknowledged() {
    kill_repeatedly("crash_native", |checker| {
        let uploads = checker.more_uploads();
        let mut published = Vec::new();
        checker.kill_during(Duration::from_millis(400), |client| {
            published = in_parallel(0..3, |worker| {
                let share = &uploads[worker * ROUND / 3..][..ROUND / 3];
                &share[..client.count(share, NodeClient::push)]
            });
        });
        checker.expect(ExpectedPathState::Present, published.into_iter().flatten());
    });
}

#[test]
fn kills_during_removal_restore_nothing() {
    kill_repeatedly("crash_removal", |checker| {
        let uploads = checker.more_uploads();
        let client = checker.client();
        assert!(uploads.iter().all(|upload| client.publish(upload)));
        let mut removed = 0;
        checker.kill_during(Duration::from_millis(100), |client| {
            removed = client.count(&uploads, NodeClient::remove);
        });
        checker.expect(ExpectedPathState::Absent, &uploads[..removed]);
        // The removal in flight at the kill may or may not have been applied.
        checker.expect(ExpectedPathState::Present, uploads.iter().skip(removed + 1));
    });
}

#[test]
fn kills_during_compaction_lose_nothing() {
    kill_repeatedly("crash_compaction", |checker| {
        let uploads = checker.more_uploads();
        let (kept, doomed) = uploads.split_at(ROUND / 2);
        let client = checker.client();
        // Interleave, so that every pack mixes garbage and live data.
        for (kept, doomed) in kept.iter().zip(doomed) {
            assert!(client.publish(kept) && client.publish(doomed) && client.remove(doomed));
        }
        checker.expect(ExpectedPathState::Present, kept);
        checker.expect(ExpectedPathState::Absent, doomed);
        checker.kill_during(
            Duration::from_millis(100),
            NodeClient::collect_until_the_end,
        );
    });
}

/// Uploads, removals and collections at once, as on a busy node.
#[test]
fn kills_during_everything_at_once_lose_nothing() {
    kill_repeatedly("crash_everything", |checker| {
        let uploads = checker.more_uploads();
        let doomed = checker.more_uploads();
        let client = checker.client();
        assert!(doomed.iter().all(|upload| client.publish(upload)));
        let mut published = 0;
        let mut removed = 0;
        checker.kill_during(Duration::from_millis(400), |client| {
            thread::scope(|scope| {
                scope.spawn(|| client.collect_until_the_end());
                scope.spawn(|| {
                    removed = client.count(&doomed, NodeClient::remove);
                });
                published = client.count(&uploads, NodeClient::publish);
            });
        });
        checker.expect(ExpectedPathState::Present, &uploads[..published]);
        checker.expect(ExpectedPathState::Absent, &doomed[..removed]);
        checker.expect(ExpectedPathState::Present, doomed.iter().skip(removed + 1));
    });
}

/// A crash can lose the log record that creates a cache. Paths pushed before it is rewritten belong
/// to an unknown cache and must not be treated as removed.
#[test]
fn a_path_pushed_before_its_cache_is_logged_stays() {
    let mut seed = TestRng::for_test("a_path_pushed_before_its_cache_is_logged_stays");
    let mut node = TestNode::start_founder(ISOLATED);
    node.stop();
    let logs = node.data_dir().join("cluster/log");
    for log in fs::read_dir(&logs).expect("the logs") {
        fs::remove_file(log.expect("a log").path()).expect("lose a log");
    }
    node.start_again();
    let early = SyntheticUpload::random(&mut seed, "early", 100_000);
    node.publish("main", &early);
    for _ in 0..2 {
        until("the cluster to know it", || {
            let cluster = node.view();
            cluster.paths == 1 && cluster.caches.len() == 1
        });
        assert_serves(&node, &early);
        node.crash_and_restart();
    }
}
