//! `--exclude` and `--size-max` keep paths and their referrers out of the cache.

use testnet::cluster::ProcessCluster;
use testnet::nix::{NixClient, NixKeyPair};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, until};
use testnet::seed::TestRng;
use testnet::sys::{base_name, unix_time};

use crate::push::registered::HandWrittenStore;
use crate::support::{json_lines, narinfo_status, root_and_leaf};

/// Four paths, each of which refers to the one before. `path-1` has 2 MiB.
fn chain() -> HandWrittenStore {
    let mut store = HandWrittenStore::new();
    store.add(&[], "library");
    store.add(&[0], TestRng::new(1).bytes(2 << 20));
    store.add(&[1], "script");
    store.add(&[2], "test");
    store.register();
    store
}

fn push(
    store: &HandWrittenStore,
    node: &TestNode,
    number: usize,
    options: &[&str],
) -> ProgramOutcome {
    let paths = &store.paths[number..=number];
    store
        .start_push(node.cli(), "main", paths, options)
        .wait()
        .succeeds()
}

fn statuses(store: &HandWrittenStore, node: &TestNode) -> Vec<u16> {
    store
        .paths
        .iter()
        .map(|path| narinfo_status(node, &path.path()))
        .collect()
}

#[test]
fn a_path_and_its_referrers_are_named_and_are_no_failure_even_beyond_the_nodes_limit() {
    let node = TestNode::with_config("[store]\nnar-size-max = \"1 MiB\"\n");
    let store = chain();
    let reason = format!("it needs {}", store.paths[1].base_name());
    for option in ["--exclude=p*-1", "--size-max=1MiB"] {
        push(&store, &node, 3, &[option, "--dry-run"]).prints(&reason);
        let events = json_lines(&push(&store, &node, 3, &[option]).prints(&reason));
        let excluded = events.iter().filter(|event| event["status"] == "excluded");
        assert_eq!(excluded.count(), 3);
        assert_eq!(statuses(&store, &node), [200, 404, 404, 404]);
    }
}

#[test]
fn a_referrer_is_excluded_without_its_closure_too_until_the_cache_has_the_path() {
    let node = TestNode::start();
    let store = chain();
    let options = ["--no-closure", "--size-max=1MiB"];
    push(&store, &node, 2, &["--no-closure"]);
    push(&store, &node, 3, &options);
    assert_eq!(statuses(&store, &node), [404, 404, 200, 404]);
    push(&store, &node, 1, &[]);
    push(&store, &node, 3, &options);
    assert_eq!(statuses(&store, &node), [200; 4]);
}

#[test]
fn a_path_that_another_member_has_is_not_sent_and_keeps_no_referrer_out() {
    let nodes = ProcessCluster::joined_with_config(2, "[mesh]\nreplicas = 1\n");
    nodes.wait_writable(1, "main");
    let store = chain();
    push(&store, &nodes[0], 1, &[]);
    until("the holder to be known", || {
        let plan = push(&store, &nodes[1], 3, &["--size-max=1MiB", "--dry-run"]);
        !plan.stdout.contains("it needs")
    });
    let events = json_lines(&push(&store, &nodes[1], 3, &["--size-max=1MiB"]));
    let excluded = events.iter().filter(|event| event["status"] == "excluded");
    assert_eq!(excluded.count(), 1);
    assert_eq!(narinfo_status(&nodes[1], &store.paths[3].path()), 200);
}

#[test]
fn a_path_of_an_upstream_keeps_no_referrer_out() {
    let node = TestNode::start();
    let key = NixKeyPair::generate("upstream-1");
    node.run_ok(&[
        "cache",
        "configure",
        "main",
        "--skip-signed-by",
        &key.public,
    ]);
    let (root, leaf) = root_and_leaf(&format!("exclude-{}", unix_time().as_nanos()));
    NixClient::host().sign(&leaf, &key);
    let statuses = || [&root, &leaf].map(|path| narinfo_status(&node, path));
    node.run_ok(&[
        "push",
        "main",
        &root,
        "--exclude=*-leaf",
        "--ignore-upstream-cache-filter",
    ]);
    assert_eq!(statuses(), [404, 404]);
    node.run_ok(&["push", "main", &root, "--exclude=*-leaf"]);
    assert_eq!(statuses(), [200, 404]);
}

#[test]
fn an_excluded_path_leaves_the_queue_and_its_log_is_not_sent() {
    let node = TestNode::start();
    let nix = NixClient::host();
    let now = unix_time().as_nanos();
    let expression = format!("run \"exclude-image\" ''echo a line; echo {now} > $out''");
    let log = format!("/main/log/{}", base_name(&nix.instantiate(&expression)));
    let path = nix.build(&expression).remove(0);
    program::run(node.cli().command(&["hook"]).env("OUT_PATHS", &path)).succeeds();
    let flushed = node.run_ok(&[
        "queue",
        "flush",
        "main",
        "--exclude=*-image",
        "--logs",
        "--json",
    ]);
    let events = json_lines(&flushed);
    assert_eq!(events[0]["path"], base_name(&path));
    assert_eq!(events[1]["pushed"], 0);
    node.run_ok(&["queue", "list"]).prints("Nothing is queued");
    assert_eq!(
        [narinfo_status(&node, &path), node.get(&log).status],
        [404; 2]
    );
}

#[test]
fn a_pattern_that_can_match_nothing_is_refused() {
    let node = TestNode::start();
    let with_hash = "psz32zc269jz40cx0spbf4rz4k0q39dj-image";
    for pattern in [
        "",
        "/nix/store/*",
        "a-*,b-*",
        "a b",
        "image$",
        "%h",
        "<",
        with_hash,
    ] {
        node.run(&["push", "main", "result", "--exclude", pattern])
            .exits_with(2)
            .prints("can match no path");
    }
}

#[test]
fn a_regular_expression_gets_a_warning_and_a_pattern_gets_none() {
    let node = TestNode::start();
    let store = chain();
    push(&store, &node, 0, &["--exclude=.*-vendor"])
        .prints("'.*-vendor' looks like a regular expression");
    let plain = push(&store, &node, 0, &["--exclude=*.tar.*"]);
    assert!(!plain.stderr.contains("regular expression"));
}
