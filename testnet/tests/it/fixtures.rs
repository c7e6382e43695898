//! Tests of the test fixtures.

use std::net::SocketAddr;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::{fs, thread};

use testnet::http::{Request, serve_http};
use testnet::nar::Node;
use testnet::nix::dump;
use testnet::proxy::{Fault, FaultProxy};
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
        ("a", Node::file(*b"contents")),
        ("b", Node::Executable(Vec::new())),
        ("c", Node::Symlink(b"nowhere".to_vec())),
    ];
    let dumped = dump(root.to_str().expect("UTF-8"));
    assert_eq!(Node::directory(members).to_nar(), dumped);
}

#[test]
fn the_proxy_injects_the_configured_faults() {
    let faults = [
        Fault::None,
        Fault::Status(503),
        Fault::Close,
        Fault::LoseAnswer,
        Fault::CutAnswer(300),
        Fault::CutRequest(200),
    ];
    let proxy = FaultProxy::new(server(), move |head| faults[head.number]);
    let answers = faults.map(|_| Request::put("/x/y", vec![1; 500]).send(proxy.address()));
    let seen = answers.map(|answer| answer.ok().map(|a| (a.status, a.body.len(), a.complete)));
    let injected = seen[1].map(|(status, _, complete)| (status, complete));
    assert_eq!(injected, Some((503, true)));
    assert_eq!(seen[0], Some((200, 1000, true)));
    assert_eq!(seen[2..4], [None, None]);
    assert_eq!(seen[4], Some((200, 300, false)));
    assert_eq!(seen[5], None);

    let log = proxy.log();
    let passed: Vec<_> = log
        .iter()
        .map(|e| (e.fault, e.request_bytes, e.answer_bytes))
        .collect();
    let wanted = [
        (faults[0], 500, 1000),
        (faults[1], 0, 0),
        (faults[2], 0, 0),
        (faults[3], 500, 0),
        (faults[4], 500, 300),
        (faults[5], 200, 0),
    ];
    assert_eq!(passed, wanted);
}

#[test]
fn the_proxy_refuses_long_bodies_and_holds_requests() {
    let proxy = FaultProxy::limiting(server(), 100);
    let status = |len: usize| {
        let answer = Request::put("/", vec![1; len]).send(proxy.address());
        answer.expect("an answer").status
    };
    assert_eq!((status(100), status(101)), (200, 413));

    let proxy = &FaultProxy::new(server(), |_| Fault::Hold);
    thread::scope(|scope| {
        let held = scope.spawn(|| Request::get("/").send(proxy.address()));
        proxy.wait_for_held_request();
        assert!(!held.is_finished());
        proxy.release();
        assert_eq!(
            held.join().expect("a thread").expect("an answer").status,
            200
        );
    });
}
