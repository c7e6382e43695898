//! The push engine against an in-memory node, with and without faults.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::{Arc, Mutex};

use attic_node_cli::nix::build_log::BuildLogs;
use attic_node_cli::nix::{Closure, LocalPath};
use attic_node_cli::push::{Event, Observer, Options, Plan, PlanOptions, PushError};
use attic_node_core::api::{PlanPath, PushPlan};
use attic_store::store_path::StoreDir;
use attic_store::{ChunkId, NarHash, PathInfo, StorePath, StorePathHash};
use tempfile::TempDir;

use crate::fake_nix::numbered;
use crate::memory_node::MemoryNode;
use crate::tree::{dumped, file, noise, odd_tree};

/// Store paths in a temporary directory, numbered from 0.
struct Paths {
    dir: TempDir,
    paths: Vec<LocalPath>,
}

impl Paths {
    fn new() -> Paths {
        Paths {
            dir: tempfile::tempdir().unwrap(),
            paths: Vec::new(),
        }
    }

    /// Adds a path written by `fill` and returns its index. `references` are indices too.
    fn add(&mut self, references: &[usize], fill: impl FnOnce(&Path)) -> usize {
        let number = self.paths.len();
        let location = self.dir.path().join(number.to_string());
        fill(&location);
        let nar = dumped(&location).unwrap();
        let info = PathInfo {
            path: path(number),
            nar_hash: NarHash::of(&nar),
            nar_size: nar.len() as u64,
            references: references.iter().copied().map(path).collect(),
            deriver: None,
            ca: None,
            signatures: Vec::new(),
            other_lines: Default::default(),
        };
        self.paths.push(LocalPath { info, location });
        number
    }

    /// A path that is one file.
    fn add_file(&mut self, references: &[usize], contents: &[u8]) -> usize {
        self.add(references, |file| fs::write(file, contents).unwrap())
    }

    fn one_file(contents: &[u8]) -> Paths {
        let mut paths = Paths::new();
        paths.add_file(&[], contents);
        paths
    }

    fn nar_bytes(&self) -> u64 {
        self.paths.iter().map(|path| path.info.nar_size).sum()
    }

    /// A chain of small paths, then large paths that share most of their data.
    fn mixed() -> Paths {
        let mut paths = Paths::new();
        paths.add(&[], odd_tree);
        for n in 0..100u32 {
            let contents = format!("small {n}").repeat(n as usize);
            paths.add_file(&[paths.paths.len() - 1], contents.as_bytes());
        }
        let shared = noise(1, 6 << 20);
        for n in 0..4 {
            let own = noise(10 + n, 3 << 20);
            let last = paths.paths.len() - 1;
            paths.add_file(&[last], &[&shared[..], &own, &vec![0; 4 << 20]].concat());
        }
        paths
    }
}

fn path(number: usize) -> StorePath {
    numbered(number as u64)
}

/// The events of a push.
#[derive(Default)]
struct Seen {
    pushed: Vec<StorePath>,
    failed: Vec<(StorePath, String)>,
    failed_objects: Vec<String>,
    unannounced: Vec<StorePath>,
}

#[derive(Default)]
struct Recorder(Mutex<Seen>);

impl Observer for Recorder {
    fn event(&self, event: &Event<'_>) {
        let mut seen = self.0.lock().unwrap();
        match *event {
            Event::Pushed(info, ..) => seen.pushed.push(info.path.clone()),
            Event::Failed(path, reason) => seen.failed.push((path.clone(), reason.to_owned())),
            Event::ObjectFailed(name, why) => seen.failed_objects.push(format!("{name}: {why}")),
            Event::Unannounced(path) => seen.unannounced.push(path.clone()),
            _ => {}
        }
    }
}

async fn plan(node: &MemoryNode, paths: &Paths) -> Result<Plan, PushError> {
    let cache = "main".parse().unwrap();
    let closure = Closure::new(StoreDir::default(), paths.paths.clone());
    Plan::make(&node.client(), &cache, closure, PlanOptions::default()).await
}

fn jobs(count: usize) -> Options {
    Options::new(count.try_into().unwrap())
}

/// Pushes, and asserts exactly one outcome per planned path.
async fn try_push(node: &MemoryNode, paths: &Paths, options: Options) -> Seen {
    let plan = plan(node, paths).await.unwrap();
    let send = plan.to_send().count();
    let recorder = Arc::new(Recorder::default());
    let failed = plan.push(&options, recorder.clone()).await.unwrap();
    let mut seen = std::mem::take(&mut *recorder.0.lock().unwrap());
    seen.failed.sort();
    assert_eq!(seen.failed, failed);
    let ended = failed.iter().map(|(path, _)| path).chain(&seen.pushed);
    assert_eq!(ended.clone().count(), send);
    assert_eq!(BTreeSet::from_iter(ended).len(), send);
    seen
}

/// Afterwards everything is in the cache, and no path was ever there without its references.
async fn push_with(node: &MemoryNode, paths: &Paths, options: Options) -> Seen {
    let seen = try_push(node, paths, options).await;
    assert_eq!(seen.failed, []);
    let state = node.state();
    for LocalPath { info, .. } in &paths.paths {
        let stored = state.paths.get(info.path.hash());
        assert_eq!(stored, Some(&info.nar_hash), "{}", info.path);
    }
    assert_eq!(state.dangling, []);
    seen
}

async fn push(node: &MemoryNode, paths: &Paths) {
    push_with(node, paths, jobs(5)).await;
}

/// Requests under way at an interruption may have to be repeated.
fn assert_few_chunks_resent(node: &MemoryNode) {
    let arrivals = &node.state().arrivals;
    let twice = arrivals.values().filter(|times| **times > 1).count();
    assert!(twice <= arrivals.len() / 4, "{twice} of {}", arrivals.len());
}

/// Chunks that several paths share travel once, in bodies far below the limit; pushing again
/// is one request.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_sends_each_chunk_once_and_a_repeat_sends_nothing() {
    let (node, paths) = (MemoryNode::start().await, Paths::mixed());
    push(&node, &paths).await;
    {
        let mut state = node.state();
        let again = state.arrivals.values().filter(|times| **times > 1).count();
        assert_eq!(again, 0, "chunks arrived twice");
        assert!(state.longest_body <= 8 << 20);
        assert!(state.plain_bytes < paths.nar_bytes() - (17 << 20));
        state.requests.clear();
    }
    push(&node, &paths).await;
    assert_eq!(node.state().requests, [("push".to_owned(), 1)].into());
}

/// A session ended by a refusal is not treated as lost: the refusal is reported and nothing is
/// resent, in any response order.
#[tokio::test(flavor = "multi_thread")]
async fn disk_full_takes_precedence_over_a_lost_session() {
    let node = MemoryNode::with(|faults| faults.no_space = true).await;
    let paths = Paths::one_file(&noise(1, 20 << 20));
    let failed = try_push(&node, &paths, jobs(5)).await.failed;
    let [(_, reason)] = &failed[..] else {
        panic!("one path fails: {failed:?}");
    };
    assert!(reason.contains("DiskFull"), "{reason}");
    assert_eq!(node.state().requests["push"], 1, "no other session");
}

/// When the node fills up, complete paths are committed, references first, and the session is
/// closed.
#[tokio::test(flavor = "multi_thread")]
async fn complete_paths_are_committed_when_the_node_fills_up() {
    for count in [1, 5] {
        let mut paths = Paths::new();
        for n in 0..120 {
            let references = if n % 3 == 0 { vec![] } else { vec![n - 1] };
            paths.add_file(&references, &noise(n as u64, 300_000));
        }
        let node = MemoryNode::with(|faults| faults.room = Some(21 << 20)).await;
        let failed = try_push(&node, &paths, jobs(count)).await.failed;
        let state = node.state();
        assert_eq!(state.paths.len() + failed.len(), 120, "{count} jobs");
        // 73 paths fit, but the refused body is only partly stored.
        assert!(state.paths.len() >= 60, "{} paths", state.paths.len());
        assert_eq!(state.dangling, []);
        for (path, reason) in &failed {
            let known = reason.ends_with("DiskFull") || reason.contains("which was not pushed");
            assert!(known, "{path}: {reason}");
            assert!(!state.paths.contains_key(path.hash()), "{path}");
        }
        assert_eq!(state.sessions.len(), 0, "the session is closed");
    }
}

/// A push over the cache quota is refused entirely and leaves nothing on the node.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_sent_of_a_push_beyond_the_quota() {
    let mut paths = Paths::new();
    for n in 0..2 {
        paths.add_file(&[], &noise(n, 300_000));
    }
    let wanted = paths.nar_bytes();
    let node = MemoryNode::with(|faults| faults.quota_left = Some(wanted - 1)).await;
    match plan(&node, &paths).await.unwrap_err() {
        PushError::Quota { left, .. } => assert_eq!(left, wanted - 1),
        other => panic!("{other}"),
    }
    assert_eq!(node.state().sessions.len(), 0);
    node.state().faults.quota_left = Some(wanted);
    push(&node, &paths).await;
}

/// Compressible chunks are sent compressed, optionally using a single thread.
#[tokio::test(flavor = "multi_thread")]
async fn chunks_travel_compressed() {
    let node = MemoryNode::start().await;
    let text: String = (0..2_000_000).map(|n: u32| format!("line {n}\n")).collect();
    let paths = Paths::one_file(text.as_bytes());
    let mut options = jobs(1);
    options.compress_threads = Some(NonZeroUsize::MIN);
    push_with(&node, &paths, options).await;
    assert_eq!(node.state().plain_bytes, paths.nar_bytes());
    let sent = node.state().frame_bytes;
    assert!(sent < paths.nar_bytes() / 2, "{sent} bytes");
}

/// One changed file among many.
#[tokio::test(flavor = "multi_thread")]
async fn a_changed_file_sends_little_and_possession_is_proven() {
    let node = MemoryNode::start().await;
    let tree = |changed: &'static [u8]| {
        move |root: &Path| {
            (0..40).for_each(|n| file(root, format!("{n}"), &noise(n, 1 << 20)));
            file(root, "20", changed);
        }
    };
    let mut paths = Paths::new();
    paths.add(&[], tree(b"before"));
    push(&node, &paths).await;
    node.state().plain_bytes = 0;
    paths.add(&[], tree(b"after"));
    push(&node, &paths).await;
    let sent = node.state().plain_bytes;
    assert!(sent <= 1 << 20, "{sent} bytes sent");
}

/// The node already has every chunk, so the client only proves possession.
#[tokio::test(flavor = "multi_thread")]
async fn chunks_that_are_there_are_proven_instead_of_sent() {
    let (node, paths) = (MemoryNode::start().await, Paths::mixed());
    push(&node, &paths).await;
    node.state().paths.clear();
    node.state().requests.clear();
    push(&node, &paths).await;
    assert_eq!(node.state().requests.get("chunks"), None);
}

/// A proxy that lets only small bodies pass.
#[tokio::test(flavor = "multi_thread")]
async fn bodies_keep_to_the_nodes_limit() {
    let node = MemoryNode::with(|faults| faults.body_max = Some(1 << 20)).await;
    push(&node, &Paths::mixed()).await;
    let state = node.state();
    assert!(state.longest_body <= 1 << 20);
    // If the client dies, data in flight must be resent: at most one body.
    let in_flight = state.in_flight_max;
    assert!(in_flight <= 1 << 20, "{in_flight} bytes at once");
}

/// Requests are refused, cut off, or carried out and not answered.
#[tokio::test(flavor = "multi_thread")]
async fn thirty_percent_faults_do_not_stop_a_push() {
    for seed in 0..4 {
        println!("seed {seed}");
        let node = MemoryNode::with(|faults| (faults.percent, faults.random) = (30, seed)).await;
        push(&node, &Paths::mixed()).await;
    }
}

/// Chunks sent before the session was lost are not resent.
#[tokio::test(flavor = "multi_thread")]
async fn a_lost_session_is_resumed() {
    for commits in [0, 1, 3] {
        let node = MemoryNode::with(|faults| faults.lose_sessions_at_commit = Some(commits)).await;
        push(&node, &Paths::mixed()).await;
        assert_few_chunks_resent(&node);
    }
}

/// Chunks that the node loses between upload and commit are sent again.
#[tokio::test(flavor = "multi_thread")]
async fn lost_chunks_are_sent_again() {
    let node = MemoryNode::with(|faults| faults.lose_chunks = 3).await;
    push(&node, &Paths::mixed()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_keeps_losing_chunks_fails_the_path() {
    let node = MemoryNode::with(|faults| faults.lose_chunks = u64::MAX).await;
    let seen = try_push(&node, &Paths::one_file(b"x"), jobs(5)).await;
    let reason = "the node keeps losing chunks".to_owned();
    assert_eq!(seen.failed, [(path(0), reason)]);
}

/// Each path has its own result, and the referrers of a failed path are not published either.
#[tokio::test(flavor = "multi_thread")]
async fn failures_are_listed_and_leave_no_dangling_references() {
    let mut paths = Paths::new();
    let good = paths.add_file(&[], b"good");
    let refused = paths.add_file(&[], &noise(1, 3 << 20));
    let referrer = paths.add_file(&[refused, good], &noise(2, 3 << 20));
    let vanished = paths.add_file(&[], b"vanished");
    let changed = paths.add_file(&[], b"changed");
    let shrunk = paths.add_file(&[good], &noise(3, 9 << 20));
    let location = |number: usize| &paths.paths[number].location;
    fs::remove_file(location(vanished)).unwrap();
    fs::write(location(changed), b"changed, and longer than it was").unwrap();
    fs::write(location(shrunk), b"shrunk").unwrap();
    let node = MemoryNode::with(|faults| faults.reject = [*path(refused).hash()].into()).await;
    let failed = BTreeMap::from_iter(try_push(&node, &paths, jobs(5)).await.failed);
    let reason = |number| failed.get(&path(number)).map(String::as_str);
    assert_eq!(reason(good), None);
    assert_eq!(reason(refused), Some("not this one"));
    assert!(reason(referrer).unwrap().contains("which was not pushed"));
    assert!(reason(vanished).unwrap().starts_with("read "));
    assert!(reason(changed).unwrap().ends_with("the path was changed"));
    assert!(reason(shrunk).unwrap().ends_with("the path was changed"));
    assert_eq!(failed.len(), 5);
    assert_eq!(node.state().paths.len(), 1);
    assert_eq!(node.state().dangling, []);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plan_that_is_abandoned_ends_its_session() {
    let node = MemoryNode::start().await;
    let plan = plan(&node, &Paths::one_file(b"x")).await.unwrap();
    plan.abandon().await.unwrap();
    assert_eq!(node.state().requests.len(), 2, "a plan and its end");
    assert!(node.state().paths.is_empty());
}

/// A push that is stopped midway leaves nothing running, and the next one goes on from there.
#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_push_is_resumed_by_the_next() {
    let (node, paths) = (MemoryNode::start().await, Paths::mixed());
    let (plan, options) = (plan(&node, &paths).await.unwrap(), jobs(1));
    let push_some = async {
        while node.state().requests.get("chunks") < Some(&3) {
            tokio::task::yield_now().await;
        }
    };
    tokio::select! {
        _ = plan.push(&options, Arc::new(Recorder::default())) => panic!("it was faster"),
        () = push_some => {}
    }
    push(&node, &paths).await;
    assert_few_chunks_resent(&node);
}

/// A closure of more paths than one plan may have is planned in parts, in one session, and a
/// chunk list that is longer than a body is sent in parts.
#[tokio::test]
async fn neither_closure_nor_chunk_list_is_limited_by_a_body() {
    let node = MemoryNode::start().await;
    let mut paths = Paths::one_file(b"x");
    let one = paths.paths[0].clone();
    paths.paths.resize(20_000, one.clone());
    for (number, copy) in paths.paths.iter_mut().enumerate() {
        copy.info.path = path(number);
    }
    let plan = plan(&node, &paths).await.unwrap();
    assert_eq!(plan.to_send().count(), 20_000);
    assert_eq!(node.state().requests["push"], 3);
    plan.abandon().await.unwrap();

    let grant = node.client().plan(&one_path_plan(&one)).await.unwrap();
    let session = grant.session.unwrap().id;
    let ids = Vec::from_iter((0..1000u32).map(|n| ChunkId::of(&n.to_le_bytes())));
    let path = one.info.path.hash();
    for _ in 0..2 {
        let client = node.client();
        client.list(&session, path, &ids, 7000).await.unwrap();
    }
    assert_eq!(node.state().listed(&session, path), ids);
}

fn one_path_plan(path: &LocalPath) -> PushPlan {
    let planned = PlanPath {
        hash: *path.info.path.hash(),
        nar_hash: path.info.nar_hash,
        nar_size: Some(path.info.nar_size),
    };
    PushPlan::new("main".parse().unwrap(), vec![planned])
}

/// Two outputs of a local build, one with debug info, and a path built elsewhere.
fn with_log_and_debug_info(dir: &Path) -> (Paths, BuildLogs) {
    let mut paths = Paths::new();
    let id = format!("lib/debug/.build-id/ab/{}.debug", "0".repeat(38));
    paths.add(&[], |root| file(root, &id, b"symbols"));
    paths.add_file(&[], b"another output of the same build");
    paths.add_file(&[], b"built elsewhere");
    let derivers = ["a", "a", "b"].map(|name| format!("{name}?=.drv"));
    for (path, name) in paths.paths.iter_mut().zip(derivers) {
        path.info.deriver =
            Some(StorePath::new(StorePathHash::from_bytes([0; 20]), &name).unwrap());
    }
    let log = format!("drvs/00/{}-a?=.drv", "0".repeat(30));
    file(dir, log, b"the log");
    (paths, BuildLogs::at(dir))
}

/// An unannounceable path is pushed, and reported on every push.
#[tokio::test(flavor = "multi_thread")]
async fn unannounceable_paths_are_reported_without_failing() {
    let mut paths = Paths::one_file(b"short");
    let long = paths.add_file(&[], b"long");
    let node = MemoryNode::with(|faults| faults.untold = [*path(long).hash()].into()).await;
    for _ in 0..2 {
        let seen = push_with(&node, &paths, jobs(1)).await;
        assert_eq!(seen.unannounced, [path(long)]);
    }
}

/// A push includes one compressed log per derivation and a debug info index.
#[tokio::test(flavor = "multi_thread")]
async fn logs_and_debug_info_are_pushed() {
    let dir = tempfile::tempdir().unwrap();
    let (paths, logs) = with_log_and_debug_info(dir.path());
    let debug_info = format!("/main/debuginfo/ab{}.debug", "0".repeat(38));
    let log = format!("/main/log/{}-a%3F%3D.drv", "0".repeat(32));
    for (logs, wanted) in [
        (Some(logs), vec![&debug_info, &log]),
        (None, vec![&debug_info]),
    ] {
        let node = MemoryNode::start().await;
        let seen = push_with(&node, &paths, Options { logs, ..jobs(1) }).await;
        assert_eq!(seen.failed_objects, [""; 0]);
        let objects = node.state().objects.clone();
        assert_eq!(Vec::from_iter(objects.keys()), wanted);
        if let Some(log) = objects.get(&log) {
            assert_eq!(zstd::decode_all(&log[..]).unwrap(), b"the log");
        }
        let archive = paths.paths[0].info.nar_hash.nix32();
        let index = format!(
            "{{\"archive\":\"../nar/{archive}.nar.zst\",\"member\":\"lib/debug/.build-id/ab/{}.debug\"}}",
            "0".repeat(38)
        );
        assert_eq!(String::from_utf8_lossy(&objects[&debug_info]), index);
    }
}

/// A refused log is reported once.
#[tokio::test(flavor = "multi_thread")]
async fn a_refused_log_fails_no_path() {
    let dir = tempfile::tempdir().unwrap();
    let (paths, logs) = with_log_and_debug_info(dir.path());
    let node = MemoryNode::with(|faults| faults.refuse_objects = true).await;
    let mut options = jobs(1);
    options.logs = Some(logs);
    let failed = push_with(&node, &paths, options).await.failed_objects;
    assert_eq!(failed.len(), 1, "{failed:?}");
    assert!(failed[0].ends_with("DiskFull"), "{failed:?}");
}
