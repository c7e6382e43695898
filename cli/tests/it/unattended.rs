//! `watch-store`, `hook` and `queue` as processes, with a fake Nix and an in-memory node.

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use attic_store::{NarHash, StorePath};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::fake_nix::{FakeNix, full, numbered};
use crate::memory_node::{Faults, MemoryNode};
use crate::program::{Home, check};

struct User {
    home: Home,
    nix: FakeNix,
    endpoint: String,
}

/// A long-running subcommand.
struct Worker(Child);

impl User {
    fn new(node: &MemoryNode) -> User {
        User {
            home: Home::new(),
            nix: FakeNix::new(),
            endpoint: node.endpoint.clone(),
        }
    }

    fn queue(&self) -> PathBuf {
        self.home.path().join("queue")
    }

    fn command(&self, line: &str) -> Command {
        let mut command = self.home.command(line);
        command
            .env("ATTIC_NODE_ENDPOINT", &self.endpoint)
            .env("ATTIC_NODE_QUEUE", self.queue());
        command
    }

    /// A command that pushes.
    fn pushing(&self, line: &str) -> Command {
        self.nix.used_by(self.command(line))
    }

    /// Starts a worker and waits for its ready message.
    fn start(&self, line: &str) -> Worker {
        let mut command = self.pushing(line);
        let mut child = command.stderr(Stdio::piped()).spawn().unwrap();
        let mut stderr = BufReader::new(child.stderr.take().unwrap());
        let mut text = String::new();
        while !text.contains("👀") {
            assert!(stderr.read_line(&mut text).unwrap() > 0, "{line}: {text}");
        }
        // A closed pipe would kill the worker and a full pipe would block it.
        std::thread::spawn(move || std::io::copy(&mut stderr, &mut std::io::stderr()));
        Worker(child)
    }

    /// Calls the hook as Nix does.
    fn hook(&self, paths: &[StorePath]) -> Command {
        let mut command = self.command("hook");
        let paths: Vec<_> = paths.iter().map(full).collect();
        command
            .env("OUT_PATHS", paths.join(" "))
            .env("DRV_PATH", format!("{}.drv", full(&numbered(0))));
        command
    }

    fn queued(&self) -> Vec<Value> {
        let output = self.command("queue list --json").output().unwrap();
        serde_json::from_slice(&output.stdout).unwrap()
    }
}

impl Worker {
    /// Resident memory in KiB.
    fn resident(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.0.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line.unwrap().split_whitespace().next();
        number.unwrap().parse().unwrap()
    }

    /// Sends SIGTERM and waits for the exit.
    fn terminate(mut self) -> ExitStatus {
        let killed = Command::new("kill").arg(self.0.id().to_string()).status();
        assert!(killed.unwrap().success());
        self.0.wait().unwrap()
    }
}

impl Drop for Worker {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

async fn until(node: &MemoryNode, event: &str, holds: impl Fn(&MemoryNode) -> bool) {
    let start = Instant::now();
    while !holds(node) {
        assert!(start.elapsed() < Duration::from_secs(120), "{event}");
        sleep(Duration::from_millis(10)).await;
    }
}

fn has<'a>(path: &'a StorePath) -> impl Fn(&MemoryNode) -> bool + 'a {
    |node| node.state().paths.contains_key(path.hash())
}

/// Failed paths are retried whatever the cause. Attic drops them.
#[tokio::test(flavor = "multi_thread")]
async fn new_paths_are_pushed_and_failures_retried() {
    let refused = numbered(2);
    let node = MemoryNode::with(|faults| faults.reject = [*refused.hash()].into()).await;
    let user = User::new(&node);
    let old = user.nix.build(0);
    let worker = user.start("watch-store main");
    let first = user.nix.build(1);
    until(&node, "a new path is pushed", has(&first)).await;

    user.nix.build(2);
    let other = user.nix.build(3);
    until(&node, "another path fails", has(&other)).await;
    assert!(!has(&refused)(&node));
    node.state().faults.reject.clear();
    until(&node, "it is tried again", has(&refused)).await;

    user.nix.set_away(true);
    let path = user.nix.build(4);
    let asked = node.state().asked;
    let has_failed = |_: &MemoryNode| user.nix.failures() >= 2;
    until(&node, "the watcher asks Nix again", has_failed).await;
    assert_eq!(node.state().asked, asked);
    user.nix.set_away(false);
    until(&node, "nix-daemon is back", has(&path)).await;

    let address = node.stop().await;
    let path = user.nix.build(5);
    // Stand in for the node until the first push has failed.
    let silent = TcpListener::bind(&address).await.unwrap();
    silent.accept().await.unwrap();
    drop(silent);
    let node = MemoryNode::start_at(&address, |_| {}).await;
    until(&node, "the node is back", has(&path)).await;
    assert!(!has(&old)(&node), "it was there before");
    assert_eq!(worker.terminate().code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_watcher_fails_if_a_path_is_refused_and_pushes_the_others() {
    let node = MemoryNode::with(|faults| faults.reject = [*numbered(1).hash()].into()).await;
    let user = User::new(&node);
    let worker = user.start("watch-store main");
    let [_, other] = [1, 2].map(|number| user.nix.build(number));
    assert_eq!(worker.terminate().code(), Some(1));
    assert!(has(&other)(&node));
}

#[test]
fn a_tilde_in_the_queue_variable_is_the_home_directory() {
    let (home, elsewhere) = (Home::new(), tempfile::tempdir().unwrap());
    let hook = |queue: &str, message: &str| {
        let mut command = home.command("hook");
        command
            .current_dir(&elsewhere)
            .env("OUT_PATHS", full(&numbered(1)));
        check(command.env("ATTIC_NODE_QUEUE", queue), 0, &[message]);
    };
    hook("~/q", "");
    assert!(home.path().join("q/incoming").exists());
    hook("$HOME", "variables are not expanded");
    assert_eq!(elsewhere.path().read_dir().unwrap().count(), 0);
}

mod long {
    use super::*;

    /// A million paths a day grow the watcher by at most 50 MiB. Nothing depends on the clock, so a
    /// day runs in a minute with `ATTIC_NODE_TEST_LARGE=1`. By default a fifth of a day runs.
    #[tokio::test(flavor = "multi_thread")]
    async fn a_million_paths_leave_no_trace_in_memory() {
        let large = std::env::var("ATTIC_NODE_TEST_LARGE").is_ok_and(|value| value == "1");
        let bursts = if large { DAY / BURST } else { DAY / BURST / 5 };
        let known = NarHash::of(b"known");
        let node = MemoryNode::with(|faults| faults.claims = Some(known)).await;
        let user = User::new(&node);
        user.nix.know_all(&known);
        let worker = user.start("watch-store main");
        let mut resident = Vec::new();
        for burst in 0..bursts {
            let first = burst * BURST;
            // With a larger backlog the kernel drops events, and a rescan would not find these fake
            // paths.
            let asked = first.saturating_sub(2 * BURST);
            let is_asked = |node: &MemoryNode| node.state().asked >= asked;
            until(&node, "paths are asked about", is_asked).await;
            resident.push(worker.resident());
            // One path per burst is actually pushed.
            user.nix.build(first);
            user.nix.unlock(first + 1..first + BURST);
        }
        let last = numbered((bursts - 1) * BURST);
        until(&node, "the last is pushed", has(&last)).await;
        resident.push(worker.resident());
        assert_eq!(worker.terminate().code(), Some(0));
        assert_eq!(node.state().paths.len() as u64, bursts);
        let settled = bursts / 5;
        let growth = resident[bursts as usize].saturating_sub(resident[settled as usize]);
        let passed = (bursts - settled) * BURST;
        println!("{growth} KiB more after {passed} paths: {resident:?}");
        assert!(growth * DAY / passed <= 50 << 10);
    }

    /// Paths per day on a large builder.
    const DAY: u64 = 1_000_000;
    /// Three bursts fit in the kernel's event queue.
    const BURST: u64 = 5_000;
}

/// The watcher's backlog overflows while the node is down.
#[tokio::test(flavor = "multi_thread")]
async fn a_rescan_finds_paths_lost_to_overflow() {
    let known = NarHash::of(b"known");
    let node = MemoryNode::start().await;
    let user = User::new(&node);
    user.nix.know_all(&known);
    let _worker = user.start("watch-store main");
    let address = node.stop().await;
    user.nix.unlock(0..60_000);
    let path = user.nix.build(60_000);
    let node = MemoryNode::start_at(&address, |faults| faults.claims = Some(known)).await;
    until(&node, "it is found", has(&path)).await;
}

/// Whatever is wrong, Nix goes on building.
#[tokio::test(flavor = "multi_thread")]
async fn the_hook_reports_errors_but_always_exits_0() {
    let node = MemoryNode::start().await;
    let user = User::new(&node);
    let check = |mut command: Command, wanted: &str| check(&mut command, 0, &[wanted]);
    let paths = [numbered(1), numbered(2)];
    check(user.hook(&paths), "");
    assert_eq!(user.queued().len(), 2);
    check(user.command("hook"), "OUT_PATHS is not set");
    check(user.command("hook --nonsense"), "--nonsense");
    let absent = "/nonexistent/queue";
    for (name, value, wanted) in [
        (
            "OUT_PATHS",
            "/nix/store/x",
            "/nix/store/x is not a store path",
        ),
        ("OUT_PATHS", "", "OUT_PATHS is empty: read /nix/store/0000"),
        ("ATTIC_NODE_QUEUE", absent, absent),
        ("ATTIC_NODE_QUEUE", "/dev/null", "/dev/null"),
    ] {
        let mut command = user.hook(&paths);
        command.env(name, value);
        check(command, wanted);
    }
    let mut nowhere = user.hook(&paths);
    nowhere.env_remove("ATTIC_NODE_QUEUE").env_remove("HOME");
    check(nowhere, "not queued to be pushed");
    let incoming = user.queue().join("incoming");
    fs::write(&incoming, vec![b'\n'; 9 << 20]).unwrap();
    check(user.hook(&paths), "hint: push the queue with");
    fs::remove_file(&incoming).unwrap();
    fs::create_dir(&incoming).unwrap();
    check(user.hook(&paths), "open ");
    let mode = fs::metadata(user.queue()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700, "it is its owner's alone");
}

/// `queue flush --wait` is the last step of a CI job.
#[tokio::test(flavor = "multi_thread")]
async fn flush_pushes_the_queue_and_reports_failures() {
    let node = MemoryNode::start().await;
    let user = User::new(&node);
    let flush = |line, code, messages: &[&str]| check(&mut user.pushing(line), code, messages);
    flush("queue flush main", 0, &["Nothing is queued"]);

    let paths: Vec<_> = (0..5).map(|number| user.nix.build(number)).collect();
    check(&mut user.hook(&paths), 0, &[]);
    check(&mut user.hook(&paths[2..]), 0, &[]);
    let queued = user.queued();
    assert_eq!(queued.len(), 5, "each once: {queued:?}");
    assert_eq!(queued[0]["derivation"], format!("{}.drv", numbered(0)));
    user.nix.collect(&paths[4]);
    let refused = *paths[3].hash();
    node.state().faults.reject.insert(refused);
    for line in ["queue flush main", "queue flush main --wait"] {
        flush(line, 1, &["not this one", " not pushed"]);
    }
    let present: BTreeSet<_> = node.state().paths.keys().copied().collect();
    let wanted = paths[..3].iter().map(|path| *path.hash());
    assert_eq!(present, wanted.collect());
    let queued = user.queued();
    assert_eq!(queued.len(), 1, "a collected path is dropped: {queued:?}");
    assert_eq!(queued[0]["path"], paths[3].to_string());

    node.state().faults.reject.clear();
    flush("queue flush main", 0, &["✅ All done! (1 path queued)"]);
    assert!(has(&paths[3])(&node));
    assert!(user.queued().is_empty());
}

/// Whichever side is killed at whatever moment, a path whose hook ended is pushed.
#[tokio::test(flavor = "multi_thread")]
async fn the_queue_survives_kills_of_hooks_and_workers() {
    let kills = std::env::var("ATTIC_NODE_TEST_KILLS").map_or(20, |text| text.parse().unwrap());
    let node = MemoryNode::start().await;
    let user = User::new(&node);
    let mut random = Faults::default();
    let mut promised = Vec::new();
    for round in 0..kills {
        let mut worker = user.pushing("queue run main");
        let mut worker = Worker(worker.stderr(Stdio::null()).spawn().unwrap());
        for number in 0..5 {
            let path = user.nix.build(round * 10 + number);
            let mut hook = user.hook(std::slice::from_ref(&path)).spawn().unwrap();
            if number == 4 {
                sleep(Duration::from_micros(random.next() % 10_000)).await;
                let _ = hook.kill();
            }
            let status = hook.wait().unwrap();
            match status.signal() {
                None => promised.push(path),
                Some(9) => {}
                Some(_) => panic!("{status}"),
            }
        }
        sleep(Duration::from_micros(random.next() % 200_000)).await;
        worker.0.kill().unwrap();
    }
    check(&mut user.pushing("queue flush main --wait"), 0, &[]);
    for path in &promised {
        assert!(has(path)(&node), "{path} was queued and is lost");
    }
    assert!(promised.len() as u64 >= kills * 4);
    assert!(user.queued().is_empty());
}

/// An idle worker picks up new entries, and two workers do not conflict.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_pushes_newly_queued_paths() {
    let node = MemoryNode::start().await;
    let user = User::new(&node);
    let workers = [user.start("queue run main"), user.start("queue run main")];
    for number in 0..5 {
        let path = user.nix.build(number);
        check(&mut user.hook(std::slice::from_ref(&path)), 0, &[]);
        until(&node, "it is pushed", has(&path)).await;
    }
    for worker in workers {
        assert_eq!(worker.terminate().code(), Some(0));
    }
    assert_eq!(node.state().requests["commit"], 5, "each is pushed once");
}
