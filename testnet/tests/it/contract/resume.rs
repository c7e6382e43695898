//! Interrupted downloads resume.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{self, is_large_run};
use testnet::proxy::{FaultProxy, LoggedExchange, ProxyFault, RequestHead};
use testnet::seed::TestRng;

/// Downloads a path through a proxy that cuts the first `cuts` NAR responses. Returns the NAR
/// requests and the full file size.
fn download(test: &str, cuts: usize, after: u64) -> (Vec<LoggedExchange>, u64) {
    let node = TestNode::start();
    let contents = TestRng::new(4).bytes(if is_large_run() { 1 << 30 } else { 24 << 20 });
    let path = NixClient::host().add_file(test, &contents);
    node.push(&[&path]).succeeds();
    let done = AtomicUsize::new(0);
    let proxy = FaultProxy::new(node.address(), move |head| {
        let cut = is_nar(head) && done.fetch_add(1, Ordering::Relaxed) < cuts;
        ProxyFault::CutAnswer(after).when(cut)
    });
    let nix = NixClient::fresh(&node, "main").substituter(&proxy.url("main"));
    nix.copy_from(&proxy.url("main"), &[&path]).succeeds();
    assert!(nix.read(&path) == contents, "wrong bytes");
    nix.verify_store();
    (nar_requests(&proxy), node.file_size(&path))
}

fn nar_requests(proxy: &FaultProxy) -> Vec<LoggedExchange> {
    let log = proxy.log().into_iter();
    log.filter(|exchange| is_nar(&exchange.head)).collect()
}

fn is_nar(head: &RequestHead) -> bool {
    head.target.contains("/nar/") && head.method == "GET"
}

fn check(test: &str, cuts: usize, after: u64) {
    let (requests, file_size) = download(test, cuts, after);
    assert_eq!(requests.len(), cuts + 1, "{requests:#?}");
    // Each request starts exactly where the previous one ended.
    let mut position = 0;
    for (number, request) in requests.iter().enumerate() {
        let range = (number > 0).then(|| format!("bytes={position}-"));
        assert_eq!(request.head.range, range, "{requests:#?}");
        let status = if number > 0 { 206 } else { 200 };
        assert_eq!(request.status, Some(status), "{requests:#?}");
        position += request.response_bytes;
    }
    assert_eq!(position, file_size, "{requests:#?}");
}

#[test]
fn a_download_cut_once_is_resumed() {
    check("ranged-cut-once", 1, 10_000_001);
}

#[test]
fn a_download_cut_three_times_is_resumed() {
    check("ranged-cut-thrice", 3, 5_000_011);
}

/// A node that is killed in mid-download and started again serves the rest.
#[test]
fn a_download_outlives_a_crash_of_the_node() {
    let mut node = TestNode::start();
    let contents = TestRng::new(44).bytes(24 << 20);
    let path = NixClient::host().add_file("ranged-crash", &contents);
    node.push(&[&path]).succeeds();
    // The proxy outlives the node, so that the client sees one address.
    let first = AtomicBool::new(true);
    let proxy = FaultProxy::new(node.address(), move |head| {
        if !is_nar(head) {
            ProxyFault::None
        } else if first.swap(false, Ordering::Relaxed) {
            ProxyFault::CutAnswer(5_000_000)
        } else {
            ProxyFault::Hold
        }
    });
    let nix = NixClient::fresh(&node, "main");
    let mut copy = nix.command("nix", &["copy", "--from", &proxy.url("main"), &path]);
    let copy = program::start(&mut copy);
    proxy.wait_for_held_request();
    node.crash_and_restart();
    proxy.set_upstream(node.address());
    proxy.release();
    copy.wait().succeeds();
    assert!(nix.read(&path) == contents, "wrong bytes");
    let requests = nar_requests(&proxy);
    let [first, second] = requests.as_slice() else {
        panic!("two requests: {requests:#?}")
    };
    assert_eq!(first.response_bytes, 5_000_000, "{requests:#?}");
    assert_eq!(second.head.range.as_deref(), Some("bytes=5000000-"));
    assert_eq!(second.status, Some(206), "{requests:#?}");
}
