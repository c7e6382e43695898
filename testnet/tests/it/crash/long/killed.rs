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
use testnet::seed::Seed;
use testnet::served::Served;
use testnet::sys::{env_number, in_parallel};
use testnet::upload::Upload;

use crate::support::assert_serves;

/// How many paths one round writes.
const ROUND: usize = 12;
/// The oldest paths beyond this limit are removed, to keep the cost per kill constant.
const PATHS_MAX: usize = 40 * ROUND;

/// The acknowledged state of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Promise {
    /// Published.
    There,
    /// Removed.
    Gone,
    /// The node was killed before responding; either state is valid.
    Either,
}

/// A node, and everything that it acknowledged.
struct Witness {
    node: TestNode,
    uploads: Vec<Upload>,
    /// By hash part.
    promises: BTreeMap<String, Promise>,
    seed: Seed,
}

impl Witness {
    fn new(test: &str) -> Witness {
        let seed = Seed::for_test(test);
        // Small packs, so that sealing and compaction happen often.
        let node = TestNode::with_config("[store]\npack-size = \"1 MiB\"\n");
        Witness {
            node,
            uploads: Vec::new(),
            promises: BTreeMap::new(),
            seed,
        }
    }

    /// Paths which share half of their bytes.
    fn more_uploads(&mut self) -> Vec<Upload> {
        let shared = Seed::new(1).bytes(150_000);
        let seed = &mut self.seed;
        let make = |_| {
            let own = seed.bytes(150_000);
            Upload::file(seed, "crash", [shared.as_slice(), &own].concat())
        };
        let uploads: Vec<Upload> = (0..ROUND).map(make).collect();
        self.uploads.extend(uploads.iter().cloned());
        uploads
    }

    fn wire(&self) -> Wire {
        Wire {
            address: self.node.address(),
            token: self.node.token(),
        }
    }

    fn promise<'a>(&mut self, promise: Promise, uploads: impl IntoIterator<Item = &'a Upload>) {
        let promises = uploads
            .into_iter()
            .map(|upload| (upload.hash.clone(), promise));
        self.promises.extend(promises);
    }

    /// Does `work` while the node is killed after a random time below `time_max`, then starts the
    /// node again.
    fn kill_during(&mut self, time_max: Duration, work: impl FnOnce(&Wire) + Send) {
        let micros = u64::try_from(time_max.as_micros()).expect("short");
        let after = Duration::from_micros(self.seed.below(micros));
        let wire = self.wire();
        let started = &AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(move || {
                started.store(true, Ordering::Release);
                work(&wire);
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

    /// Checks every promise, verifies the store, then trims to `PATHS_MAX` paths.
    #[track_caller]
    fn check(&mut self) {
        for upload in &self.uploads {
            let promise = *self.promises.get(&upload.hash).unwrap_or(&Promise::Either);
            let (right, found) = match self.node.read(&upload.path()) {
                Served::Whole(nar) => (promise != Promise::Gone && nar == upload.nar, "there"),
                Served::Absent => (promise != Promise::There, "absent"),
                Served::Cut => (false, "cut"),
            };
            assert!(right, "{} is {found}, promised: {promise:?}", upload.hash);
        }
        let verify = self.node.cli().json(&["verify"]);
        assert_eq!(verify["damaged_records"], 0);
        assert_eq!(verify["damaged_nars"], 0);
        let old = self.uploads.len().saturating_sub(PATHS_MAX);
        let old: Vec<Upload> = self.uploads.drain(..old).collect();
        self.remove_all(&old);
        for upload in &old {
            assert_eq!(self.node.read(&upload.path()), Served::Absent);
            self.promises.remove(&upload.hash);
        }
    }

    /// Removes the paths in one request.
    #[track_caller]
    fn remove_all(&self, uploads: &[Upload]) {
        let hashes: Vec<&str> = uploads.iter().map(|upload| upload.hash.as_str()).collect();
        let body = serde_json::json!({ "paths": hashes }).to_string();
        assert!(self.wire().post("caches/main/remove", &body));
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
struct Wire {
    address: SocketAddr,
    token: String,
}

impl Wire {
    /// Whether the node acknowledged the upload.
    fn publish(&self, upload: &Upload) -> bool {
        let mut requests = upload.requests("main").into_iter();
        requests.all(|request| self.send(request))
    }

    /// Whether the node acknowledged the native push.
    fn push(&self, upload: &Upload) -> bool {
        native::push(self.address, &self.token, upload).unwrap_or(false)
    }

    /// Whether the node acknowledged the removal.
    fn remove(&self, upload: &Upload) -> bool {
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
    fn count(&self, uploads: &[Upload], action: fn(&Wire, &Upload) -> bool) -> usize {
        uploads.iter().take_while(|up| action(self, up)).count()
    }
}

/// Repeats a round that kills the node, and checks all promises after each.
fn kill_repeatedly(test: &str, round: impl Fn(&mut Witness)) {
    let mut witness = Witness::new(test);
    for _ in 0..env_number("ATTIC_NODE_TEST_KILLS", 20) {
        round(&mut witness);
        witness.check();
    }
    witness.check_that_nothing_leaked();
}

#[test]
fn kills_during_uploads_lose_nothing_acknowledged() {
    kill_repeatedly("g9_uploads", |witness| {
        let uploads = witness.more_uploads();
        let mut published = 0;
        witness.kill_during(Duration::from_millis(400), |wire| {
            published = wire.count(&uploads, Wire::publish);
        });
        witness.promise(Promise::There, &uploads[..published]);
    });
}

/// Sessions, chunks and commits of the node's own push, several at once.
#[test]
fn kills_during_native_pushes_lose_nothing_acknowledged() {
    kill_repeatedly("g9_native", |witness| {
        let uploads = witness.more_uploads();
        let mut published = Vec::new();
        witness.kill_during(Duration::from_millis(400), |wire| {
            published = in_parallel(0..3, |worker| {
                let share = &uploads[worker * ROUND / 3..][..ROUND / 3];
                &share[..wire.count(share, Wire::push)]
            });
        });
        witness.promise(Promise::There, published.into_iter().flatten());
    });
}

#[test]
fn kills_during_removal_restore_nothing() {
    kill_repeatedly("g9_removal", |witness| {
        let uploads = witness.more_uploads();
        let wire = witness.wire();
        assert!(uploads.iter().all(|upload| wire.publish(upload)));
        let mut removed = 0;
        witness.kill_during(Duration::from_millis(100), |wire| {
            removed = wire.count(&uploads, Wire::remove);
        });
        witness.promise(Promise::Gone, &uploads[..removed]);
        // The removal in flight at the kill may or may not have been applied.
        witness.promise(Promise::There, uploads.iter().skip(removed + 1));
    });
}

#[test]
fn kills_during_compaction_lose_nothing() {
    kill_repeatedly("g9_compaction", |witness| {
        let uploads = witness.more_uploads();
        let (kept, doomed) = uploads.split_at(ROUND / 2);
        let wire = witness.wire();
        // Interleave, so that every pack mixes garbage and live data.
        for (kept, doomed) in kept.iter().zip(doomed) {
            assert!(wire.publish(kept) && wire.publish(doomed) && wire.remove(doomed));
        }
        witness.promise(Promise::There, kept);
        witness.promise(Promise::Gone, doomed);
        witness.kill_during(Duration::from_millis(100), Wire::collect_until_the_end);
    });
}

/// Uploads, removals and collections at once, as on a busy node.
#[test]
fn kills_during_everything_at_once_lose_nothing() {
    kill_repeatedly("g9_everything", |witness| {
        let (uploads, doomed) = (witness.more_uploads(), witness.more_uploads());
        let wire = witness.wire();
        assert!(doomed.iter().all(|upload| wire.publish(upload)));
        let (mut published, mut removed) = (0, 0);
        witness.kill_during(Duration::from_millis(400), |wire| {
            thread::scope(|scope| {
                scope.spawn(|| wire.collect_until_the_end());
                scope.spawn(|| {
                    removed = wire.count(&doomed, Wire::remove);
                });
                published = wire.count(&uploads, Wire::publish);
            });
        });
        witness.promise(Promise::There, &uploads[..published]);
        witness.promise(Promise::Gone, &doomed[..removed]);
        witness.promise(Promise::There, doomed.iter().skip(removed + 1));
    });
}

/// A crash can lose the log record that creates a cache. Paths pushed before it is rewritten belong
/// to an unknown cache and must not be treated as removed.
#[test]
fn a_path_pushed_before_its_cache_is_logged_stays() {
    let mut seed = Seed::for_test("a_path_pushed_before_its_cache_is_logged_stays");
    let mut node = TestNode::founding(ISOLATED);
    node.stop();
    let logs = node.data_dir().join("cluster/log");
    for log in fs::read_dir(&logs).expect("the logs") {
        fs::remove_file(log.expect("a log").path()).expect("lose a log");
    }
    node.start_again();
    let early = Upload::random(&mut seed, "early", 100_000);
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
