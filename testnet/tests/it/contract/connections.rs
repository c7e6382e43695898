//! Malformed and excessive connections, and those that are open when the process stops.

use std::io::ErrorKind;
use std::thread;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use testnet::http::Connection;
use testnet::node::TestNode;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;

/// Sends `bytes`, and gives the status of the answer, or `None` when the connection is closed
/// without one.
#[track_caller]
fn status_of(node: &TestNode, bytes: &[u8]) -> Option<u16> {
    let mut connection = node.connect();
    // The node may close while we are still sending; only its response matters.
    let _ = connection.send_raw(bytes);
    connection.finish_sending();
    Some(connection.read_response(false).ok()?.status)
}

#[track_caller]
fn assert_still_serves(node: &TestNode, after: &str) {
    let response = node.get("/main/nix-cache-info");
    assert_eq!(response.status, 200, "after {after}");
}

#[test]
fn garbage_is_refused_or_closed() {
    let node = &TestNode::start();
    let mut seed = TestRng::for_test("garbage");
    let get = "GET /main/nix-cache-info HTTP/1.1\r\nHost: localhost\r\n";
    let check = |bytes: &[u8]| {
        let what = bytes[..bytes.len().min(80)].escape_ascii().to_string();
        let status = status_of(node, bytes);
        let is_refusal = |status| (400..=505).contains(&status) && status != 500;
        assert!(status.is_none_or(is_refusal), "{what}: {status:?}");
        assert_still_serves(node, &what);
    };
    check(&seed.bytes(4000));
    check(b"");
    // A TLS hello, and the HTTP/2 preface.
    check(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03");
    check(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n");
    check(b"GET / HTTP/9.9\r\nHost: x\r\n\r\n");
    check(b"GET /\r\n\r\n");
    check(&vec![b'G'; 1 << 20]);
    check(b"GET /main/\0 HTTP/1.1\r\nHost: localhost\r\n\r\n");
    check(b"GET * HTTP/1.1\r\nHost: localhost\r\n\r\n");
    check(b"CONNECT example.org:80 HTTP/1.1\r\nHost: example.org\r\n\r\n");
    let long = "x".repeat(1 << 20);
    for headers in [
        "garbage",
        "X: a\r\n b",
        "X: a\0b",
        "X : a",
        &format!("X: {long}"),
        &format!("{long}: x"),
        &vec!["X: y"; 10_000].join("\r\n"),
    ] {
        check(format!("{get}{headers}\r\n\r\n").as_bytes());
    }
}

#[test]
fn a_graceful_stop_finishes_requests_in_flight() {
    let mut node = TestNode::start();
    let mut seed = TestRng::for_test("graceful");
    let upload = SyntheticUpload::random(&mut seed, "graceful", 8_000_000);
    node.publish("main", &upload);
    let address = node.address();
    let target = format!("/main/nar/{}.nar.zst", upload.nar_hash().nix32());
    let mut connection = node.connect();
    let length = connection.begin_download(&target);
    let body = thread::spawn(move || connection.read_body(length));
    assert!(node.stop().success(), "{}", node.log());
    let body = body.join().expect("a reader").expect("the whole body");
    assert_eq!(body.len(), length);
    let refused = Connection::open(address).expect_err("nobody listens any more");
    assert_eq!(refused.kind(), ErrorKind::ConnectionRefused);
}

/// The test holds ten thousand sockets itself.
fn raise_open_files() {
    let Rlimit { maximum, .. } = getrlimit(Resource::Nofile);
    let limit = Rlimit {
        current: maximum.map(|max| max.min(1 << 20)),
        maximum,
    };
    setrlimit(Resource::Nofile, limit).expect("raise the limit of open files");
    let enough = limit.current.is_none_or(|current| current > 10_100);
    assert!(enough, "too few open files allowed: {limit:?}");
}

mod long {
    use std::time::{Duration, Instant};

    use testnet::http::{Connection, Request};
    use testnet::node::TestNode;

    use super::{assert_still_serves, raise_open_files};
    use crate::support::{assert_memory_below, assert_within};

    /// Ten thousand idle clients: others are still served, memory stays bounded.
    #[test]
    fn ten_thousand_keep_alive_connections_do_not_stop_the_node() {
        raise_open_files();
        let node = &TestNode::start();
        let mut connections = Vec::with_capacity(10_000);
        for number in 0..10_000 {
            let mut connection = Connection::open(node.address())
                .unwrap_or_else(|error| panic!("connection {number}: {error}"));
            let response = connection.send(&Request::get("/main/nix-cache-info"));
            let response = response.unwrap_or_else(|error| panic!("connection {number}: {error}"));
            assert_eq!(response.status, 200, "connection {number}");
            connections.push(connection);
        }
        let started = Instant::now();
        assert_still_serves(node, "10,000 connections");
        assert_within(started, Duration::from_secs(5), "the request");
        // The newest connections still work: idle ones are closed first.
        for connection in connections.iter_mut().rev().take(100) {
            let response = connection.send(&Request::get("/main/nix-cache-info"));
            assert_eq!(response.expect("an answer").status, 200);
        }
        assert_memory_below(node, 256 << 20);
    }
}
