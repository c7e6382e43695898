//! A push includes build logs and the debug info index.

use std::fs;
use std::process::Command;

use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::{NixClient, built_path};
use testnet::node::TestNode;
use testnet::program::{self, until};
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::sys::{base_name, temp_dir, unix_time};

use crate::push::registered::HandWrittenStore;
use crate::support::{chroot_store_with, json_lines};

/// A freshly built host path and its derivation. The build prints `line`.
fn built(name: &str, line: &str, compress_log: &str) -> (String, String) {
    let now = unix_time().as_nanos();
    let host = NixClient::host().set("compress-build-log", compress_log);
    let script = format!("run \"{name}\" ''echo {line}; echo {now} > $out''");
    let derivation = host.instantiate(&script);
    (host.build(&script).remove(0), derivation)
}

/// `GET` of the log of a derivation: status and text.
fn log(node: &TestNode, derivation: &str) -> (u16, String) {
    let name = base_name(derivation);
    let response = node.get(&format!("/main/log/{name}"));
    (response.status, response.text())
}

#[test]
fn nix_log_shows_the_log_of_a_pushed_path() {
    for (name, compress) in [("extras-bzip2", "true"), ("extras-plain", "false")] {
        let (path, derivation) = built(name, "a line of the log", compress);
        let node = TestNode::start();
        node.push(&["--logs", &path]).succeeds();
        let nix = NixClient::fresh(&node, "main");
        nix.run_ok("nix", &["log", "--store", &node.url("main"), &path])
            .prints("a line of the log");
        assert_eq!(log(&node, &derivation), (200, "a line of the log\n".into()));
    }
}

#[test]
fn a_log_from_another_member_counts_as_bytes_from_a_peer() {
    let cluster = ProcessCluster::on_loopback(2, "").join_all();
    let target = format!("/main/log/{}-hello.drv", "0".repeat(32));
    let put = cluster[0].send_as_admin(Request::put(&target, "built"));
    put.assert_accepted();
    until("the log to be served", || {
        cluster[1].get(&target).status == 200
    });
    let sent = |source| {
        cluster[1].metric(&format!(
            "attic_node_sent_bytes_total{{source=\"{source}\"}}"
        ))
    };
    assert_eq!((sent("local"), sent("peer")), (Some(0.0), Some(5.0)));
}

#[test]
fn logs_are_skipped_when_disabled_or_not_found() {
    let (path, derivation) = built("extras-quiet", "a secret", "true");
    let elsewhere = temp_dir();
    let check = |change: &dyn Fn(&mut Command)| {
        let node = TestNode::start();
        let mut push = node.cli().push_command(&["--logs", &path]);
        change(&mut push);
        program::run(&mut push).succeeds().prints("All done!");
        assert_eq!(log(&node, &derivation).0, 404);
    };
    check(&|push| {
        push.arg("--no-logs");
    });
    check(&|push| {
        push.env("NIX_LOG_DIR", elsewhere.path());
    });
}

/// An unreadable log causes a warning, and the path is still pushed.
#[test]
fn an_unreadable_log_fails_no_path() {
    let (path, derivation) = built("extras-unreadable", "lost", "true");
    let base = base_name(&derivation);
    let dir = temp_dir();
    let folder = dir.path().join("drvs").join(&base[..2]);
    fs::create_dir_all(&folder).expect("make a directory");
    fs::write(folder.join(format!("{}.bz2", &base[2..])), "no bzip2").expect("write a log");
    let node = TestNode::start();
    let mut push = node.cli().push_command(&["--logs", &path]);
    push.env("NIX_LOG_DIR", dir.path());
    program::run(&mut push)
        .succeeds()
        .prints(&format!("warning: not pushed: log/{base}: read "))
        .prints("All done!");
    assert_eq!(log(&node, &derivation).0, 404);
}

/// The logs of a chroot store are its own.
#[test]
fn a_push_from_a_chroot_store_takes_its_paths_and_its_logs() {
    let (path, derivation) = built("extras-chroot", "logged outside", "true");
    let nix = chroot_store_with(&[&path]);
    let root = nix.physical_path("/");
    let root = root.to_str().expect("UTF-8").trim_end_matches('/');
    let base = base_name(&derivation);
    let folder = format!("{root}/nix/var/log/nix/drvs/{}", &base[..2]);
    fs::create_dir_all(&folder).expect("make a directory");
    fs::write(format!("{folder}/{}", &base[2..]), "logged inside\n").expect("write a log");
    let only_there = nix.add_file("extras-only-there", b"only there");

    let node = TestNode::start();
    node.run_ok(&[
        "push",
        "main",
        "--logs",
        "--store",
        root,
        &path,
        &only_there,
    ]);
    let fresh = NixClient::fresh(&node, "main");
    for path in [&path, &only_there] {
        fresh.realise(&[path]).succeeds();
    }
    assert_eq!(fresh.read(&only_there), b"only there");
    assert_eq!(log(&node, &derivation), (200, "logged inside\n".into()));
}

/// The lookup that dwarffs uses: build id to NAR and member file.
#[test]
fn debug_information_of_a_pushed_path_is_found_by_its_build_id() {
    let id = "89abcdef0123456789abcdef0123456789abcdef";
    let member = format!("lib/debug/.build-id/{}/{}.debug", &id[..2], &id[2..]);
    let folder = format!("$out/lib/debug/.build-id/{}", &id[..2]);
    let script = format!("mkdir -p {folder}; echo symbols > $out/{member}");
    let path = built_path("extras-separate-debug", &script);
    let node = TestNode::start();
    node.push(&["--logs", &path]).succeeds();
    for ending in ["", ".debug"] {
        let found = node.get(&format!("/main/debuginfo/{id}{ending}"));
        assert_eq!(found.status, 200, "{}", found.text());
        let found: serde_json::Value = serde_json::from_slice(&found.body).expect("JSON");
        assert_eq!(found["member"], member);
        let archive = found["archive"].as_str().expect("an archive");
        let nar = node.get(&format!("/main/{}", archive.trim_start_matches("../")));
        let magic = b"\x0d\0\0\0\0\0\0\0nix-archive-1";
        assert!(nar.body.starts_with(magic), "{archive}");
    }
}

/// Two outputs of a local build whose name must be escaped in a URL, and a path built elsewhere.
fn outputs_with_one_log() -> HandWrittenStore {
    let mut store = HandWrittenStore::new();
    for (number, name) in ["a", "a", "b"].into_iter().enumerate() {
        store.add(&[], format!("output {number}"));
        store.set_deriver(number, &format!("{}-{name}?=.drv", "0".repeat(32)));
    }
    let folder = store.root().join("nix/var/log/nix/drvs/00");
    fs::create_dir_all(&folder).expect("make a directory");
    let file = folder.join(format!("{}-a?=.drv", "0".repeat(30)));
    fs::write(file, "the log").expect("write a log");
    store.register();
    store
}

#[test]
fn the_log_of_a_derivation_is_sent_once_under_its_escaped_name() {
    let store = outputs_with_one_log();
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    store
        .push(&node.cli_through(&proxy), &["--logs"])
        .succeeds();
    let target = format!("/main/log/{}-a%3F%3D.drv", "0".repeat(32));
    let sent = proxy.requests("/log/");
    let targets: Vec<&str> = sent.iter().map(|sent| sent.head.target.as_str()).collect();
    assert_eq!(targets, [target.as_str()]);
    assert_eq!(node.get(&target).text(), "the log");
}

#[test]
fn a_refused_log_is_reported_once_and_fails_no_path() {
    let store = outputs_with_one_log();
    let node = TestNode::start();
    let proxy = FaultProxy::new(node.address(), |head| {
        ProxyFault::LateStatus(507).when(head.target.contains("/log/"))
    });
    proxy.release();
    let pushed = store
        .push(&node.cli_through(&proxy), &["--logs"])
        .succeeds();
    let mut objects = json_lines(&pushed);
    objects.retain(|event| event["event"] == "object");
    assert_eq!(objects.len(), 1, "{pushed}");
    let reason = objects[0]["reason"].as_str().expect("a reason");
    assert!(reason.contains("507 Insufficient Storage"), "{pushed}");
    store.assert_arrived(&node, &pushed);
}
