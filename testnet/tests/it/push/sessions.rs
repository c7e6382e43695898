//! A push sends a chunk once, and again only if the node has lost it.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use testnet::http::Request;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::proxy::{FaultProxy, ProxyFault, RequestHead};
use testnet::seed::TestRng;

use crate::push::registered::HandWrittenStore;
use crate::support::json_lines;

/// Chunks that reached the node, counting repeats.
fn chunks_received(node: &TestNode) -> u64 {
    let chunks = node.metric("attic_node_push_chunks_total");
    chunks.expect("a counter") as u64
}

fn is_chunks(head: &RequestHead) -> bool {
    head.target.ends_with("/chunks")
}

fn is_commit(head: &RequestHead) -> bool {
    head.target.ends_with("/commit")
}

/// A proxy at which the session ends just before the first request that `is_last` picks. That
/// request meets `fault`.
fn losing_session(
    node: &TestNode,
    fault: ProxyFault,
    is_last: impl Fn(&RequestHead) -> bool + Send + Sync + 'static,
) -> FaultProxy {
    let address = node.address();
    let token = node.token();
    let is_lost = AtomicBool::new(false);
    FaultProxy::new(address, move |head| {
        if !is_last(head) || is_lost.swap(true, Ordering::SeqCst) {
            return ProxyFault::None;
        }
        let (session, _) = head.target.rsplit_once('/').expect("a route of a session");
        let end = Request::new("DELETE", session).token(&token);
        assert_eq!(end.send(address).expect("the node answers").status, 204);
        fault
    })
}

fn plan_count(proxy: &FaultProxy) -> usize {
    proxy.summary()["POST /_node/v1/push"]
}

#[test]
fn chunks_that_paths_share_are_sent_once_in_short_bodies() {
    let store = HandWrittenStore::mixed();
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    let pushed = store.push(&node.cli_through(&proxy), &[]).succeeds();
    store.assert_arrived(&node, &pushed);
    assert_eq!(chunks_received(&node), store.chunk_count());
    for exchange in proxy.log() {
        assert!(exchange.request_bytes <= 8 << 20, "{exchange:?}");
    }
    let sent: u64 = json_lines(&pushed)
        .iter()
        .filter_map(|event| event["sent_bytes"].as_u64())
        .sum();
    assert!(sent < store.nar_bytes() - (17 << 20), "{sent} bytes");
}

#[test]
fn chunks_of_another_cache_are_proven_instead_of_sent() {
    let store = HandWrittenStore::mixed();
    let node = TestNode::start();
    node.run_ok(&["cache", "create", "other", "--public"]);
    let first = store.start_push(node.cli(), "other", &store.paths, &[]);
    first.wait().succeeds();
    let proxy = FaultProxy::clean(node.address());
    let pushed = store.push(&node.cli_through(&proxy), &[]).succeeds();
    store.assert_arrived(&node, &pushed);
    assert_eq!(proxy.requests("/chunks").len(), 0);
}

#[test]
fn a_push_whose_session_is_lost_goes_on_and_sends_few_chunks_again() {
    let store = HandWrittenStore::mixed();
    let chunks = store.chunk_count();
    for commits_before in [0, 1, 3] {
        let node = TestNode::start();
        let commits = AtomicUsize::new(0);
        let proxy = losing_session(&node, ProxyFault::None, move |head| {
            is_commit(head) && commits.fetch_add(1, Ordering::SeqCst) == commits_before
        });
        let pushed = store.push(&node.cli_through(&proxy), &[]).succeeds();
        store.assert_arrived(&node, &pushed);
        assert_eq!(plan_count(&proxy), 2, "{:?}", proxy.summary());
        // Requests under way at the loss may have to be repeated.
        let received = chunks_received(&node);
        assert!(received <= chunks + chunks / 4, "{received} of {chunks}");
    }
}

/// Other requests find the session gone before the refusal that has ended it arrives.
#[test]
fn an_out_of_space_refusal_takes_precedence_over_a_lost_session() {
    let store = HandWrittenStore::one_file(TestRng::new(3).bytes(20 << 20));
    let node = TestNode::start();
    let proxy = losing_session(&node, ProxyFault::LateStatus(507), is_chunks);
    let cli = node.cli_through(&proxy);
    let push = store.start_push(&cli, "main", &store.paths, &[]);
    until("a request to find the session gone", || {
        let log = proxy.log();
        log.iter().any(|exchange| exchange.status == Some(404))
    });
    proxy.release();
    let refused = push.wait().exits_with(1);
    let failures = store.failures(&node, &refused);
    assert!(failures[&0].contains("507 Insufficient"), "{refused}");
    assert_eq!(plan_count(&proxy), 1, "no other session");
}

#[test]
fn chunks_that_a_commit_finds_missing_are_sent_again() {
    let store = HandWrittenStore::mixed();
    let node = TestNode::start();
    let uploads = AtomicUsize::new(0);
    let proxy = FaultProxy::new(node.address(), move |head| {
        LOSE_CHUNKS.when(is_chunks(head) && uploads.fetch_add(1, Ordering::SeqCst) < 3)
    });
    let pushed = store.push(&node.cli_through(&proxy), &[]).succeeds();
    store.assert_arrived(&node, &pushed);
    assert_eq!(proxy.count(LOSE_CHUNKS), 3);
}

#[test]
fn a_path_fails_if_its_chunks_keep_getting_lost() {
    let store = HandWrittenStore::one_file("x");
    let node = TestNode::start();
    let proxy = FaultProxy::new(node.address(), |head| LOSE_CHUNKS.when(is_chunks(head)));
    let failed = store.push(&node.cli_through(&proxy), &[]).exits_with(1);
    let failures = store.failures(&node, &failed);
    assert_eq!(failures[&0], "the node keeps losing chunks");
}

#[test]
fn each_damaged_path_has_its_own_reason_and_fails_only_its_referrers() {
    let mut seed = TestRng::new(4);
    let mut store = HandWrittenStore::new();
    let good = store.add(&[], "good");
    let refused = store.add(&[], seed.bytes(3 << 20));
    let referrer = store.add(&[refused, good], seed.bytes(3 << 20));
    let vanished = store.add(&[], "vanished");
    let grown = store.add(&[], "grown");
    let shrunk = store.add(&[good], seed.bytes(9 << 20));
    store.register();
    fs::write(store.location(refused), seed.bytes(3 << 20)).expect("change a path");
    fs::remove_file(store.location(vanished)).expect("remove a path");
    fs::write(store.location(grown), "grown, and longer than it was").expect("change a path");
    fs::write(store.location(shrunk), "shrunk").expect("change a path");

    let node = TestNode::start();
    let failed = store.push(node.cli(), &[]).exits_with(1);
    let failures = store.failures(&node, &failed);
    assert_eq!(failures.len(), 5, "{failed}");
    assert_eq!(failures[&refused], "NarHash does not match the chunks");
    assert!(
        failures[&referrer].ends_with("which was not pushed"),
        "{failed}"
    );
    assert!(failures[&vanished].starts_with("read "), "{failed}");
    for changed in [grown, shrunk] {
        assert!(
            failures[&changed].ends_with("the path was changed"),
            "{failed}"
        );
    }
}

/// The client is told that its chunks have arrived, and the node never sees them.
const LOSE_CHUNKS: ProxyFault = ProxyFault::Swallow(r#"{"chunks":0}"#);
