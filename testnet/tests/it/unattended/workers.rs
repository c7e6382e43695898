//! `watch-store` and `queue` under failures of Nix, of paths and of themselves.

use std::os::unix::fs::MetadataExt;
use std::os::unix::process::ExitStatusExt;
use std::process::{Command, Stdio};
use std::time::Duration;
use std::{slice, thread};

use attic_store::StorePath;
use serde_json::{Value, json};
use testnet::cli::CliUser;
use testnet::http::Request;
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, RunningProgram, until};
use testnet::proxy::FaultProxy;
use testnet::seed::TestRng;
use testnet::sys::env_number;

use super::fake_nix::{FakeNix, full, numbered};
use crate::support::narinfo_status;

/// A user with a fake Nix and a queue.
struct QueueUser {
    cli: CliUser,
    nix: FakeNix,
}

impl QueueUser {
    fn from_cli(node: &TestNode) -> QueueUser {
        QueueUser::new(node.user_with(&[]))
    }

    fn new(cli: CliUser) -> QueueUser {
        let nix = FakeNix::new();
        QueueUser { cli, nix }
    }

    fn command(&self, line: &str) -> Command {
        let args: Vec<&str> = line.split_whitespace().collect();
        let mut command = self.cli.command(&args);
        command.env("ATTIC_NODE_QUEUE", self.cli.home().join("queue"));
        command
    }

    /// A command that pushes. The fake Nix has no derivations, so none of its paths is a package.
    fn pusher(&self, line: &str) -> Command {
        self.nix
            .used_by(self.command(&format!("{line} --packages-only=false")))
    }

    fn start(&self, line: &str) -> RunningProgram {
        program::start(&mut self.pusher(line))
    }

    /// Starts a worker and waits for its ready message.
    #[track_caller]
    fn start_worker(&self, line: &str) -> RunningProgram {
        let worker = self.start(line);
        worker.wait_for_stderr("👀");
        worker
    }

    /// Like [`QueueUser::start_worker`], where the worker must poll as on macOS. The limit holds only in its own
    /// user namespace.
    #[track_caller]
    fn start_worker_without_inotify(&self, line: &str) -> RunningProgram {
        let worker = self.pusher(line);
        let script = r#"echo 0 > /proc/sys/user/max_inotify_instances; exec "$0" "$@""#;
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "sh", "-ec", script]);
        command.arg(worker.get_program()).args(worker.get_args());
        for (name, value) in worker.get_envs() {
            match value {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        let worker = program::start(&mut command);
        worker.wait_for_stderr("👀");
        worker
    }

    fn run(&self, line: &str) -> ProgramOutcome {
        self.start(line).wait()
    }

    /// The hook, as Nix calls it.
    fn hook(&self, paths: &[StorePath]) -> Command {
        let paths: Vec<String> = paths.iter().map(full).collect();
        let mut command = self.command("hook");
        command
            .env("OUT_PATHS", paths.join(" "))
            .env("DRV_PATH", format!("{}.drv", full(&numbered(0))));
        command
    }

    fn enqueue(&self, paths: &[StorePath]) {
        program::run(&mut self.hook(paths)).succeeds();
    }

    fn queued(&self) -> Vec<Value> {
        let listed = program::run(&mut self.command("queue list --json")).succeeds();
        serde_json::from_str(&listed.stdout).expect("a list")
    }

    /// Makes every path that is not built valid, and one that the node is asked about but does not
    /// want.
    fn know_all_as_upstream(&self, node: &TestNode) {
        self.nix.know_all("upstream-1");
        let settings = json!({ "upstream_key_names": ["upstream-1"] });
        let patch = Request::json("PATCH", "/_node/v1/caches/main", &settings);
        assert_eq!(node.send_as_admin(patch).status, 200);
    }
}

fn has(node: &TestNode, path: &StorePath) -> bool {
    narinfo_status(node, &full(path)) == 200
}

fn plan_count(proxy: &FaultProxy) -> usize {
    proxy.summary()["POST /_node/v1/push"]
}

/// Attic drops such paths.
#[test]
fn a_watcher_retries_a_refused_path_and_leaves_old_paths_alone() {
    let node = TestNode::start();
    let user = QueueUser::from_cli(&node);
    let old = user.nix.build(0);
    let watcher = user.start_worker("watch-store main");
    let refused = user.nix.build_damaged(1);
    let other = user.nix.build(2);
    watcher.wait_for_stderr(REFUSAL);
    until("the other path to be pushed", || has(&node, &other));
    assert!(!has(&node, &refused));
    user.nix.repair(1);
    until("the refused path to be pushed", || has(&node, &refused));
    watcher.terminate().succeeds();
    assert!(!has(&node, &old), "it was there before");
}

/// As a system service without `User=`, on a machine without a node.
#[test]
fn workers_for_a_remote_node_need_no_home() {
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    let user = QueueUser::new(node.cli_through(&proxy));
    for (number, line) in [(0, "watch-store main"), (1, "queue run main")] {
        let mut command = user.pusher(line);
        for name in ["HOME", "XDG_DATA_HOME", "ATTIC_NODE_DATA_DIR"] {
            command.env_remove(name);
        }
        let worker = program::start(&mut command);
        worker.wait_for_stderr("👀");
        let path = user.nix.build(number);
        user.enqueue(slice::from_ref(&path));
        until("the path to be pushed", || has(&node, &path));
        worker.terminate().succeeds();
    }
}

#[test]
fn a_watcher_that_polls_pushes_new_paths_and_no_others() {
    let node = TestNode::start();
    let user = QueueUser::from_cli(&node);
    let old = user.nix.build(0);
    let watcher = user.start_worker_without_inotify("watch-store main");
    let new = user.nix.build(1);
    until("the new path to be pushed", || has(&node, &new));
    let last = user.nix.build(2);
    watcher.terminate().succeeds();
    assert!(has(&node, &last));
    assert!(!has(&node, &old), "it was there before");
}

#[test]
fn a_worker_that_polls_pushes_the_queue_and_then_writes_nothing() {
    let node = TestNode::start();
    let user = QueueUser::from_cli(&node);
    let worker = user.start_worker_without_inotify("queue run main");
    for number in 0..2 {
        let path = user.nix.build(number);
        user.enqueue(slice::from_ref(&path));
        until("the path to be pushed", || has(&node, &path));
    }
    until("the queue to be empty", || user.queued().is_empty());
    let written_at = || {
        let pending = user.cli.home().join("queue/pending").metadata().unwrap();
        (pending.ctime(), pending.ctime_nsec())
    };
    let before = written_at();
    // An absence can only be watched for: this is time for two looks.
    thread::sleep(Duration::from_millis(2500));
    assert_eq!(written_at(), before);
    worker.terminate().succeeds();
}

#[test]
fn a_watcher_outlasts_an_outage_of_the_nix_daemon() {
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    let user = QueueUser::new(node.cli_through(&proxy));
    let watcher = user.start_worker("watch-store main");
    let plans = plan_count(&proxy);
    user.nix.set_away(true);
    let path = user.nix.build(1);
    until("the watcher to ask Nix again", || user.nix.failures() >= 2);
    assert_eq!(plan_count(&proxy), plans, "the node is not asked");
    user.nix.set_away(false);
    until("the path to be pushed", || has(&node, &path));
    watcher.terminate().succeeds();
}

#[test]
fn a_stopped_watcher_fails_if_a_path_is_refused_and_pushes_the_others() {
    let node = TestNode::start();
    let user = QueueUser::from_cli(&node);
    let watcher = user.start_worker("watch-store main");
    user.nix.build_damaged(1);
    let other = user.nix.build(2);
    watcher.terminate().exits_with(1).prints(REFUSAL);
    assert!(has(&node, &other));
}

/// `queue flush` is the last step of a CI job.
#[test]
fn flush_pushes_the_queue_and_keeps_what_is_refused() {
    let node = TestNode::start();
    let user = QueueUser::from_cli(&node);
    let flush = || user.run("queue flush main");
    flush().succeeds().prints("Nothing is queued");

    let mut paths: Vec<StorePath> = (0..4).map(|number| user.nix.build(number)).collect();
    paths.push(user.nix.build_damaged(4));
    user.enqueue(&paths);
    user.enqueue(&paths[2..]);
    let queued = user.queued();
    assert_eq!(queued.len(), 5, "each once: {queued:?}");
    assert_eq!(queued[0]["derivation"], format!("{}.drv", numbered(0)));
    user.nix.collect(&paths[3]);
    flush().exits_with(1).prints(REFUSAL).prints(" not pushed");
    let present: Vec<bool> = paths.iter().map(|path| has(&node, path)).collect();
    assert_eq!(present, [true, true, true, false, false]);
    let queued = user.queued();
    assert_eq!(queued.len(), 1, "a collected path is dropped: {queued:?}");
    assert_eq!(queued[0]["path"], paths[4].to_string());

    user.nix.repair(4);
    flush().succeeds().prints("✅ All done! (1 path queued)");
    assert!(has(&node, &paths[4]));
    assert!(user.queued().is_empty());
}

/// Whichever side is killed at whatever moment, a path whose hook ended is pushed.
#[test]
fn the_queue_survives_kills_of_hooks_and_workers() {
    let kills = env_number("ATTIC_NODE_TEST_KILLS", 20);
    let mut seed = TestRng::for_test("kills of the queue");
    let node = TestNode::start();
    let user = QueueUser::from_cli(&node);
    let mut promised = Vec::new();
    for round in 0..kills {
        let worker = user.start("queue run main");
        for number in 0..5 {
            let path = user.nix.build(round * 10 + number);
            let mut hook = user.hook(slice::from_ref(&path));
            let mut hook = hook.stdin(Stdio::null()).spawn().expect("start the hook");
            if number == 4 {
                thread::sleep(Duration::from_micros(seed.below(10_000)));
                hook.kill().expect("kill the hook");
            }
            let status = hook.wait().expect("wait for the hook");
            match status.signal() {
                None => promised.push(path),
                Some(9) => {}
                Some(_) => panic!("{status}"),
            }
        }
        thread::sleep(Duration::from_micros(seed.below(200_000)));
        worker.kill();
    }
    user.run("queue flush main --wait").succeeds();
    for path in &promised {
        assert!(has(&node, path), "{path} was queued and is lost");
    }
    assert!(promised.len() as u64 >= kills * 4);
    assert!(user.queued().is_empty());
}

#[test]
fn two_idle_workers_push_each_newly_queued_path_once() {
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    let user = QueueUser::new(node.cli_through(&proxy));
    let workers = [
        user.start_worker("queue run main"),
        user.start_worker("queue run main"),
    ];
    for number in 0..5 {
        let path = user.nix.build(number);
        user.enqueue(slice::from_ref(&path));
        until("the path to be pushed", || has(&node, &path));
    }
    for worker in workers {
        worker.terminate().succeeds();
    }
    assert_eq!(proxy.requests("/commit").len(), 5);
}

/// The node's reason for refusing a damaged path.
const REFUSAL: &str = "NarHash does not match the chunks";

mod long {
    use std::fs;

    use attic_node_core::api::PlanPath;
    use attic_store::NarHash;
    use testnet::node::TestNode;
    use testnet::program::{self, RunningProgram, until};
    use testnet::proxy::FaultProxy;

    use super::{QueueUser, REFUSAL, has};
    use crate::unattended::fake_nix::numbered;

    /// The pauses between its attempts add up to 15 seconds.
    #[test]
    fn a_flush_that_waits_gives_up_on_a_refused_path_and_keeps_it() {
        let node = TestNode::start();
        let user = QueueUser::from_cli(&node);
        user.enqueue(&[user.nix.build_damaged(1)]);
        let failed = user.run("queue flush main --wait").exits_with(1);
        failed.prints(REFUSAL).prints(" not pushed");
        assert_eq!(user.queued().len(), 1);
    }

    #[test]
    fn a_watcher_keeps_many_paths_through_an_outage_of_the_node() {
        let mut node = TestNode::start();
        let user = QueueUser::from_cli(&node);
        user.know_all_as_upstream(&node);
        let watcher = user.start_worker("watch-store main");
        assert!(node.stop().success());
        user.nix.register(0..60_000);
        let path = user.nix.build(60_000);
        node.start_again();
        until("the path to be found", || has(&node, &path));
        watcher.kill();
    }

    /// A million paths a day grow the watcher by at most 50 MiB. Nothing depends on the clock, so a
    /// day runs in minutes with `ATTIC_NODE_TEST_LARGE=1`. By default a fifth of a day runs.
    #[test]
    fn a_million_paths_leave_no_trace_in_memory() {
        let paths = if program::is_large_run() {
            DAY
        } else {
            DAY / 5
        };
        let bursts = paths / BURST;
        let node = TestNode::start();
        let proxy = FaultProxy::clean(node.address());
        let user = QueueUser::new(node.cli_through(&proxy));
        user.know_all_as_upstream(&node);
        let watcher = user.start_worker("watch-store main");
        let mut resident = Vec::new();
        for burst in 0..bursts {
            let first = burst * BURST;
            // A growing backlog would take memory of its own.
            let queried = first.saturating_sub(2 * BURST);
            until("the node to be asked", || planned_paths(&proxy) >= queried);
            resident.push(resident_kib(&watcher));
            // One path per burst is actually pushed.
            user.nix.build(first);
            user.nix.register(first + 1..first + BURST);
        }
        let last = numbered((bursts - 1) * BURST);
        until("the last path to be pushed", || has(&node, &last));
        resident.push(resident_kib(&watcher));
        watcher.terminate().succeeds();
        assert_eq!(node.usage().caches[0].paths, bursts);
        let settled = bursts / 5;
        let growth = resident[bursts as usize].saturating_sub(resident[settled as usize]);
        let passed = (bursts - settled) * BURST;
        println!("{growth} KiB more after {passed} paths: {resident:?}");
        assert!(growth * DAY / passed <= 50 << 10);
    }

    /// The number of paths in all plans so far, judged by the length of their bodies.
    fn planned_paths(proxy: &FaultProxy) -> u64 {
        let path = PlanPath {
            hash: *numbered(0).hash(),
            nar_hash: NarHash::of(b""),
            nar_size: Some(1),
        };
        // Nix has not built them, so a plan names each as a reference too.
        let both = serde_json::to_vec(&(&path, path.hash)).expect("JSON");
        let len_with_commas = both.len() as u64 - 1;
        let log = proxy.log();
        let plans = log
            .iter()
            .filter(|sent| sent.head.target.ends_with("/push"));
        plans.map(|plan| plan.request_bytes / len_with_commas).sum()
    }

    fn resident_kib(worker: &RunningProgram) -> u64 {
        let file = format!("/proc/{}/status", worker.pid().as_raw_nonzero());
        let status = fs::read_to_string(file).expect("the worker is running");
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let number = line.and_then(|line| line.split_whitespace().next());
        number.expect("a size").parse().expect("a number")
    }

    /// Paths per day on a large builder.
    const DAY: u64 = 1_000_000;
    const BURST: u64 = 5_000;
}
