//! Measures how fast a filled node serves NARs and narinfos, against nginx.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use super::wrk::WrkLoadGenerator;
use super::{ResultRow, medians, progress, timed};
use crate::corpus::CorpusClosure;
use crate::http::Connection;
use crate::nginx::NginxServer;
use crate::node::TestNode;
use crate::sys::{hash_part, temp_dir};

/// The largest NAR of L1 from memory: its first byte, and all of it in one stream.
pub(super) fn warm_nar(repeat: u32) -> Vec<ResultRow> {
    progress("push L1");
    let node = TestNode::start();
    let closure = CorpusClosure::load("L1");
    node.push(&[&closure.root]).succeeds();
    let (target, len) = largest_nar(&node, &closure);

    let root = temp_dir();
    write(root.path(), &target, &node.get(&target).body);
    let nginx = NginxServer::serve(root.path());

    progress(&format!("download {len} bytes, in turns"));
    let speed = |address| download_speed(address, &target, len);
    let first_byte = |address: SocketAddr| {
        let mut connection = Connection::open(address).expect("connect");
        1e3 * timed(|| {
            connection.begin_download(&target);
            connection.read_body(1).expect("a body")
        })
    };
    let servers = [node.address(), nginx.address()];
    // The first round only warms both up.
    let _ = servers.map(speed);
    let speeds = (0..repeat * 3).map(|_| servers.map(speed));
    let delays = (0..100).map(|_| servers.map(first_byte));
    vec![
        against_nginx("warm NAR, one stream (zstd)", "MB/s", speeds).at_least(0.7),
        against_nginx("first byte of a warm NAR", "ms", delays),
    ]
}

/// The target and the length of a closure's largest NAR.
pub(super) fn largest_nar(node: &TestNode, closure: &CorpusClosure) -> (String, u64) {
    let largest = closure
        .all()
        .max_by_key(|path| node.file_size(path))
        .expect("a closure is not empty");
    (node.nar_target(largest), node.file_size(largest))
}

/// Megabytes per second in one stream.
pub(super) fn download_speed(address: SocketAddr, target: &str, len: u64) -> f64 {
    let mut connection = Connection::open(address).expect("connect");
    len as f64 / timed(|| assert_eq!(connection.download(target) as u64, len)) / 1e6
}

fn against_nginx(
    what: &str,
    unit: &'static str,
    rounds: impl Iterator<Item = [f64; 2]>,
) -> ResultRow {
    let [ours, theirs] = medians(&rounds.collect::<Vec<_>>());
    ResultRow::new(what, ours, unit).against("nginx", theirs)
}

/// All narinfos of S, over and over, on 16 connections.
pub(super) fn narinfo_hits(repeat: u32) -> Vec<ResultRow> {
    progress("push S");
    let node = TestNode::start();
    let closure = CorpusClosure::load("S");
    node.push(&[&closure.root]).succeeds();
    let root = temp_dir();
    let targets = narinfo_targets(&closure);
    for target in &targets {
        write(root.path(), target, &node.get(target).body);
    }
    let nginx = NginxServer::serve(root.path());
    let wrk = WrkLoadGenerator::requesting(&targets);

    progress("ask for narinfos, in turns");
    let servers = [node.address(), nginx.address()];
    let rounds = (0..repeat).map(|_| servers.map(|address| wrk.rate(address, 8)));
    vec![against_nginx("narinfo hits, 16 connections", "req/s", rounds).at_least(0.8)]
}

pub(super) fn narinfo_targets(closure: &CorpusClosure) -> Vec<String> {
    let target = |path| format!("/main/{}.narinfo", hash_part(path));
    closure.all().map(target).collect()
}

fn write(root: &Path, target: &str, body: &[u8]) {
    let file = root.join(target.trim_start_matches('/'));
    fs::create_dir_all(file.parent().expect("a directory")).expect("make a directory");
    fs::write(file, body).expect("write a file");
}
