//! The node fetches the rest of a closure once Nix has asked for its first NAR.

use std::thread;

use testnet::http::{Connection, Request};
use testnet::nix::random_path;
use testnet::node::TestNode;
use testnet::program::until;
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::static_cache::StaticCache;

use super::{assert_downloads, config, is_nar, nix};
use crate::support::root_and_leaf;

const NIX: &str = "curl/8.4.0 Nix/2.18.1";

fn get(client: &mut Connection, agent: &str, request: Request) {
    let response = client.send(&request.header("User-Agent", agent)).unwrap();
    assert!(response.status == 200 && response.complete);
}

fn download(node: &TestNode, path: &str) {
    get(
        &mut node.connect(),
        "curl/8.4.0",
        Request::get(&node.nar_target(path)),
    );
}

/// Asks for all narinfos, and then for the first NAR.
fn begin_closure(node: &TestNode, agent: &str, paths: &[String]) -> Connection {
    let mut client = node.connect();
    for path in paths {
        get(&mut client, agent, Request::narinfo("main", path));
    }
    get(
        &mut client,
        agent,
        Request::get(&node.nar_target(&paths[0])),
    );
    client
}

fn upstream_with_three(name: &str, len: usize) -> (StaticCache, [String; 3]) {
    let upstream = StaticCache::serve("upstream-1");
    let paths = ["a", "b", "c"].map(|suffix| random_path(&format!("{name}-{suffix}"), len));
    upstream.add(&paths.each_ref().map(String::as_str), "none");
    (upstream, paths)
}

#[test]
fn a_path_is_fetched_while_nix_waits_for_its_reference_but_not_for_a_dry_run() {
    let upstream = StaticCache::serve("upstream-1");
    let (root, _) = root_and_leaf("ahead");
    upstream.add(&[&root], "zstd");
    let proxy = FaultProxy::new(upstream.address(), |head| {
        ProxyFault::Hold.when(is_nar(head))
    });
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let node = TestNode::with_config(&config.replace("\"3s\"", "\"60s\""));
    nix(&node, &[&upstream]).run_ok("nix-store", &["--realise", "--dry-run", &root]);
    assert_downloads(&proxy, 0);

    let nix = nix(&node, &[&upstream]);
    thread::scope(|scope| {
        let client = scope.spawn(|| nix.realise(&[&root]));
        until("both NARs to be requested", || {
            proxy.requests("/nar/").len() == 2
        });
        proxy.release();
        client.join().expect("no panic").succeeds();
    });
    nix.verify_store();
    assert_downloads(&proxy, 2);
}

#[test]
fn a_path_is_fetched_ahead_when_nix_remembers_the_narinfos_of_a_dry_run() {
    let upstream = StaticCache::serve("upstream-1");
    let (root, _) = root_and_leaf("remembered");
    upstream.add(&[&root], "zstd");
    let proxy = FaultProxy::new(upstream.address(), |head| {
        ProxyFault::Hold.when(is_nar(head))
    });
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let node = TestNode::with_config(&config.replace("\"3s\"", "\"60s\""));
    let nix = nix(&node, &[&upstream]);
    nix.run_ok("nix-store", &["--realise", "--dry-run", &root]);
    until("the dry run's connection to end", || {
        node.status().connections == 1
    });
    let lookups = node.status().narinfo_hits;

    thread::scope(|scope| {
        let client = scope.spawn(|| nix.realise(&[&root]));
        until("both NARs to be requested", || {
            proxy.requests("/nar/").len() == 2
        });
        proxy.release();
        client.join().expect("no panic").succeeds();
    });
    assert_eq!(node.status().narinfo_hits, lookups, "Nix has asked again");
    assert_downloads(&proxy, 2);
}

#[test]
fn nothing_is_fetched_ahead_for_other_clients() {
    let (upstream, paths) = upstream_with_three("ahead-curl", 1000);
    let proxy = FaultProxy::clean(upstream.address());
    let node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
    let _client = begin_closure(&node, "curl/8.4.0", &paths);
    download(&node, &paths[2]);
    assert_downloads(&proxy, 2);
}

#[test]
fn fetching_ahead_ends_when_the_client_is_gone() {
    let (upstream, paths) = upstream_with_three("ahead-gone", 4 << 20);
    let slow = upstream.nar_file(&paths[1]);
    let slow = slow.file_name().unwrap().to_str().unwrap().to_owned();
    let is_slow = slow.clone();
    let proxy = FaultProxy::new(upstream.address(), move |head| {
        ProxyFault::Slow(10_000).when(head.target.contains(&is_slow))
    });
    let config = config(&[(&proxy, &*upstream.key.public)]);
    let node = TestNode::with_config(&format!("[pull-through]\ndownloads-max = 1\n{config}"));
    download(&node, &paths[0]);
    let client = begin_closure(&node, NIX, &paths[..2]);
    until("the second NAR to begin", || {
        proxy.requests(&slow).len() == 1
    });
    drop(client);
    // It would wait for minutes if the slow download kept the only permit.
    download(&node, &paths[2]);
    assert!(proxy.requests(&slow)[0].response_bytes < 4 << 20);
}
