//! Memory stays bounded, whatever passes through.

use std::thread;

use testnet::http::Connection;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

use crate::support::assert_memory_below;

/// Client and server handle a NAR well above their memory limit.
#[test]
fn pushing_a_large_nar_needs_little_memory() {
    let node = TestNode::start();
    // The same bytes for every run, so that a store holds them once.
    let contents = TestRng::new(10).bytes(512 << 20);
    let path = NixClient::host().add_file("memory-large", &contents);
    drop(contents);
    let push = node.cli().start(&["push", "main", &path]);
    let (push, peak) = push.wait_measuring_memory();
    push.succeeds();
    assert!(peak < 256 << 20, "the client needed {peak} bytes");
    assert_memory_below(&node, 256 << 20);
    let narinfo = node.narinfo("main", &path);
    assert_eq!(narinfo.status, 200);
    let size: u64 = narinfo.fields()["NarSize"].parse().expect("a size");
    assert!(size > 512 << 20);
}

/// 200 clients at once, each reading slowly.
#[test]
fn two_hundred_downloads_need_little_memory() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("memory_downloads");
    let upload = SyntheticUpload::random(&mut seed, "download", 32 << 20);
    node.publish("main", &upload);
    // Every connection has begun to receive before the first one reads on.
    let connections = begin_downloads(node, &upload, 200);
    thread::scope(|scope| {
        for (mut connection, length) in connections {
            let read = move || assert!(connection.skip_body(length).is_ok(), "a body was cut");
            let thread = thread::Builder::new().stack_size(512 << 10);
            thread.spawn_scoped(scope, read).expect("a thread");
        }
    });
    assert_memory_below(node, 512 << 20);
}

/// Clients that request a NAR without reading it use little memory.
#[test]
fn a_thousand_clients_that_stall_need_little_memory() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("memory_stalled");
    let upload = SyntheticUpload::random(&mut seed, "stalled", 32 << 20);
    node.publish("main", &upload);
    let connections = begin_downloads(node, &upload, 1000);
    assert_memory_below(node, 512 << 20);
    // Others are served meanwhile.
    node.read_complete(&upload.path());
    drop(connections);
}

/// Opens NAR downloads and reads only the response heads. Returns each connection with its body
/// length.
fn begin_downloads(
    node: &TestNode,
    upload: &SyntheticUpload,
    count: usize,
) -> Vec<(Connection, usize)> {
    let target = format!("/main/nar/{}.nar.zst", upload.nar_hash().nix32());
    let begin = |_| {
        let mut connection = node.connect();
        let length = connection.begin_download(&target);
        (connection, length)
    };
    (0..count).map(begin).collect()
}
