//! Tests of the test fixtures.

use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::{fs, thread};

use testnet::http::{Request, serve_http};
use testnet::nar::NarNode;
use testnet::nix::dump;
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::sys::temp_dir;

/// A server that answers every request with 1,000 bytes, once the request's body has come.
fn server() -> SocketAddr {
    serve_http(|_, _| ("200 OK".into(), vec![7; 1000]))
}

#[test]
fn hand_made_nars_are_what_nix_makes() {
    let dir = temp_dir();
    let root = dir.path().join("root");
    fs::create_dir(&root).expect("make a directory");
    fs::write(root.join("a"), b"contents").expect("write");
    fs::write(root.join("b"), b"").expect("write");
    fs::set_permissions(root.join("b"), PermissionsExt::from_mode(0o755)).expect("chmod");
    symlink("nowhere", root.join("c")).expect("link");
    let members = [
        ("a", NarNode::file(*b"contents")),
        ("b", NarNode::Executable(Vec::new())),
        ("c", NarNode::Symlink(b"nowhere".to_vec())),
    ];
    let dumped = dump(root.to_str().expect("UTF-8"));
    assert_eq!(NarNode::directory(members).to_nar(), dumped);
}

#[test]
fn the_proxy_injects_the_configured_faults() {
    let faults = [
        ProxyFault::None,
        ProxyFault::Status(503),
        ProxyFault::Close,
        ProxyFault::LoseAnswer,
        ProxyFault::CutAnswer(300),
        ProxyFault::CutRequest(200),
    ];
    let proxy = FaultProxy::new(server(), move |head| faults[head.number]);
    let responses = faults.map(|_| Request::put("/x/y", vec![1; 500]).send(proxy.address()));
    let seen =
        responses.map(|response| response.ok().map(|a| (a.status, a.body.len(), a.complete)));
    let injected = seen[1].map(|(status, _, complete)| (status, complete));
    assert_eq!(injected, Some((503, true)));
    assert_eq!(seen[0], Some((200, 1000, true)));
    assert_eq!(seen[2..4], [None, None]);
    assert_eq!(seen[4], Some((200, 300, false)));
    assert_eq!(seen[5], None);

    let log = proxy.log();
    let passed: Vec<_> = log
        .iter()
        .map(|e| (e.fault, e.request_bytes, e.response_bytes))
        .collect();
    let expected = [
        (faults[0], 500, 1000),
        (faults[1], 0, 0),
        (faults[2], 0, 0),
        (faults[3], 500, 0),
        (faults[4], 500, 300),
        (faults[5], 200, 0),
    ];
    assert_eq!(passed, expected);
}

#[test]
fn the_proxy_refuses_long_bodies_and_stalls_requests() {
    let proxy = FaultProxy::limiting(server(), 100);
    let status = |len: usize| {
        let response = Request::put("/", vec![1; len]).send(proxy.address());
        response.expect("an answer").status
    };
    assert_eq!((status(100), status(101)), (200, 413));

    let proxy = &FaultProxy::new(server(), |_| ProxyFault::Hold);
    thread::scope(|scope| {
        let stalled = scope.spawn(|| Request::get("/").send(proxy.address()));
        proxy.wait_for_held_request();
        assert!(!stalled.is_finished());
        proxy.release();
        assert_eq!(
            stalled.join().expect("a thread").expect("an answer").status,
            200
        );
    });
}
