//! Tests that a member whose disk syncs hang, as during a backup, blocks only its writers.

use std::fs::{self, File};
use std::process::Command;

use tempfile::TempDir;
use testnet::http::Request;
use testnet::netns::NetnsHandle;
use testnet::nix::random_path;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::{run, until};
use testnet::sys::temp_dir;

#[test]
fn a_segment_that_waits_for_the_disk_reaches_no_peer_and_blocks_no_reader() {
    let pair = SlowDiskFixture::new(&["cluster/log"]);
    let SlowDiskFixture { quick, slow, .. } = &pair;
    let gate = pair.stall();
    let unannounced = push(slow, "unannounced");
    pair.wait_for_sync_of(".log");
    // Applying this waits for the disk too.
    quick.run_ok(&["cache", "create", "other", "--public"]);

    pair.check_readers();
    // Only the answer to a query can tell of this path.
    until("the peer's answer", || {
        quick.narinfo("main", &unannounced).status == 200
    });
    assert_eq!(quick.view().paths, 2);

    drop(gate);
    until("the announcement", || quick.view().paths == 3);
}

#[test]
fn readers_are_served_while_writers_wait_for_their_files() {
    // A stalled sync of background work could keep a writer from ever reaching its own file.
    let pair = SlowDiskFixture::new(&["/outbox", "sharing.json", "other", "tokens"]);
    let gate = pair.stall();
    let writers: [(&[&str], _); 4] = [
        (&["push", "main", &pair.stored], "outbox"),
        (&["share", "off"], "sharing.json"),
        (&["cache", "create", "other", "--public"], "other"),
        (
            &[
                "token",
                "create",
                "--sub",
                "ci",
                "--validity",
                "1d",
                "--pull",
                "main",
            ],
            "tokens",
        ),
    ];
    let writers = writers.map(|(args, file)| {
        let writer = pair.slow.cli().start(args);
        pair.wait_for_sync_of(file);
        writer
    });

    pair.check_readers();

    drop(gate);
    for writer in writers {
        writer.wait().succeeds();
    }
}

/// Two members.
struct SlowDiskFixture {
    quick: TestNode,
    slow: TestNode,
    /// A path that only the slow node stores.
    stored: String,
    token: String,
    dir: TempDir,
}

impl SlowDiskFixture {
    /// The syncs of files with one of `parts` in their path can be stalled.
    fn new(parts: &[&str]) -> SlowDiskFixture {
        let dir = temp_dir();
        let source = dir.path().join("slow_disk.c");
        let library = dir.path().join("slow_disk.so");
        fs::write(&source, include_str!("slow_disk.c")).unwrap();
        fs::write(dir.path().join("gate"), "").unwrap();
        let mut cc = Command::new("cc");
        cc.arg(format!("-DFOLDER={:?}", dir.path()))
            .arg(format!("-DPARTS=\"{}\"", parts.join("\", \"")));
        run(cc
            .args(["-shared", "-fPIC", "-o"])
            .args([&library, &source]))
        .succeeds();

        let config = format!("{ISOLATED}replicas = 1");
        let quick = TestNode::start_founder(&config);
        // With one worker, any sync on it stops the node.
        let env = [
            ("LD_PRELOAD", library.to_str().unwrap()),
            ("TOKIO_WORKER_THREADS", "1"),
        ];
        let slow = TestNode::on_host(NetnsHandle::machine(), &config, &env);
        let ticket = quick.run_ok(&["invite", "--write", "*"]).stdout;
        slow.run_ok(&["join", ticket.trim()]);
        until("the key of the cache", || {
            slow.view().caches.iter().any(|cache| cache.writable)
        });
        let token = slow.issue_token("nix", &["--pull", "main"]);
        let stored = push(&slow, "stored");
        until("the announcement", || quick.view().paths == 1);
        SlowDiskFixture {
            quick,
            slow,
            stored,
            token,
            dir,
        }
    }

    /// Syncs wait until the result is dropped.
    fn stall(&self) -> File {
        let gate = File::open(self.dir.path().join("gate")).unwrap();
        gate.lock().unwrap();
        gate
    }

    fn wait_for_sync_of(&self, file: &str) {
        until(&format!("a sync of {file}"), || {
            fs::read_to_string(self.dir.path().join("waiting"))
                .is_ok_and(|waiting| waiting.contains(file))
        });
    }

    /// Pushes a second path to the cluster, and reads from the slow node in every way.
    fn check_readers(&self) {
        let SlowDiskFixture { quick, slow, .. } = self;
        let remote = push(quick, "remote");
        until("the peer's log", || slow.view().paths == 2);
        slow.read_complete(&remote);
        slow.read_complete(&self.stored);
        quick.read_complete(&self.stored);
        let with_token = Request::narinfo("main", &self.stored).token(&self.token);
        assert_eq!(slow.send(with_token).status, 200);
        assert_eq!(
            slow.narinfo("main", &random_path("missing", 10)).status,
            404
        );
        for target in ["/healthz", "/readyz", "/metrics"] {
            assert_eq!(slow.get(target).status, 200, "{target}");
        }
        for args in [&["status"][..], &["peers"], &["token", "list"]] {
            slow.run_ok(args);
        }
    }
}

fn push(node: &TestNode, name: &str) -> String {
    let path = random_path(name, 100_000);
    node.push(&[&path]).succeeds();
    path
}
