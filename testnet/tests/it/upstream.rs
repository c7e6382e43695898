//! Tests a node as the only substituter in front of upstream caches, as `nix copy --to file://` writes them.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::sync::atomic::{AtomicBool, Ordering};
use std::{fs, thread};

use testnet::cluster::ProcessCluster;
use testnet::http::Request;
use testnet::nix::{NixClient, NixKeyPair, random_path};
use testnet::node::TestNode;
use testnet::program::until;
use testnet::proxy::{FaultProxy, ProxyFault, RequestHead};
use testnet::static_cache::StaticCache;
use testnet::sys::hash_part;

use crate::support::{FallbackSubstituter, fetch_verified, narinfo_status};

mod fetch_ahead;
pub(crate) mod long;
mod private;

/// An upstream that holds one path of `len` random bytes, and that path.
#[track_caller]
fn upstream_with(name: &str, len: usize, compression: &str) -> (StaticCache, String) {
    let upstream = StaticCache::serve("upstream-1");
    let path = random_path(name, len);
    upstream.add(&[&path], compression);
    (upstream, path)
}

/// Rebuilds a path with different contents, as another builder might.
#[track_caller]
fn rebuilt(name: &str, len: usize) -> String {
    let host = NixClient::host();
    let old = random_path(name, len);
    let old_hash = host.nar_hashes(&[&old]);
    host.run_ok("nix-store", &["--delete", &old]);
    let new = random_path(name, len);
    assert_eq!(old, new);
    assert_ne!(old_hash, host.nar_hashes(&[&new]));
    new
}

/// A configuration with these upstreams (proxy and public key), in order of preference.
pub(crate) fn config(upstreams: &[(&FaultProxy, &str)]) -> String {
    let tables = upstreams.iter().zip(1..).map(|((proxy, key), priority)| {
        let address = proxy.address();
        format!(
            "[[upstream]]\nurl = \"http://{address}\"\npublic-keys = [\"{key}\"]\n\
             priority = {priority}\ntimeout = \"3s\"\n"
        )
    });
    tables.collect()
}

/// A Nix that substitutes through the node and trusts what the upstreams sign.
pub(crate) fn nix(node: &TestNode, upstreams: &[&StaticCache]) -> NixClient {
    let keys: Vec<&str> = upstreams.iter().map(|up| &*up.key.public).collect();
    NixClient::fresh(node, "main").trusting(&keys.join(" "))
}

/// Asserts the number of NAR requests that reached an upstream.
#[track_caller]
fn assert_downloads(proxy: &FaultProxy, count: usize) {
    assert_eq!(proxy.requests("/nar/").len(), count, "{:#?}", proxy.log());
}

fn is_nar(head: &RequestHead) -> bool {
    head.target.contains("/nar/")
}

/// Two upstreams, every compression that Nix writes: each path is fetched once, by whichever Nix
/// asks first, and the next Nix has it from the node.
#[test]
fn paths_of_two_upstreams_come_through_the_node_once() {
    let first = StaticCache::serve("first-1");
    let second = StaticCache::serve("second-1");
    let compressions = ["xz", "zstd", "bzip2", "gzip", "br", "none"];
    let mut paths = Vec::new();
    for (number, compression) in compressions.into_iter().enumerate() {
        let path = random_path(&format!("mirror-{compression}"), 2 << 20);
        let upstream = if number % 2 == 0 { &first } else { &second };
        upstream.add(&[&path], compression);
        paths.push(path);
    }
    let proxies = [&first, &second].map(|upstream| FaultProxy::clean(upstream.address()));
    let [one, two] = &proxies;
    let node = TestNode::with_config(&config(&[
        (one, &*first.key.public),
        (two, &*second.key.public),
    ]));
    let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
    for _ in 0..2 {
        let nix = nix(&node, &[&first, &second]);
        nix.realise(&paths).succeeds();
        assert_eq!(nix.nar_hashes(&paths), NixClient::host().nar_hashes(&paths));
        nix.verify_store();
        for proxy in &proxies {
            assert_downloads(proxy, 3);
        }
    }
    // Trusting only the cache's key works too: the node signs paths that an upstream signed,
    // when it stores them. `ls` has it do so now.
    node.run_ok(&["ls", "main"]);
    NixClient::fresh(&node, "main").realise(&paths).succeeds();
}

/// A path without a trusted signature is a miss.
#[test]
fn a_path_signed_with_an_unknown_key_is_refused() {
    let (upstream, path) = upstream_with("mirror-unknown-key", 1 << 20, "xz");
    let other = NixKeyPair::generate("upstream-1");
    let proxy = FaultProxy::clean(upstream.address());
    let node = TestNode::with_config(&config(&[(&proxy, &*other.public)]));
    assert_eq!(narinfo_status(&node, &path), 404);
    let nix = nix(&node, &[&upstream]);
    nix.realise(&[&path]).fails();
    assert_eq!(proxy.requests("/nar/"), []);
    node.run_ok(&["status"]).prints("0 found, 0 B received");
}

#[test]
fn status_counts_upstream_hits() {
    let (upstream, path) = upstream_with("metrics-hits", 1000, "xz");
    let proxy = FaultProxy::clean(upstream.address());
    let node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
    assert_eq!(narinfo_status(&node, &path), 200);
    let output = node.run_ok(&["status"]);
    output.prints("Narinfo: 1 found, 0 not (100.0% hits)");
    let missing = "/nix/store/00000000000000000000000000000000-missing";
    assert_eq!(narinfo_status(&node, missing), 404);
    let output = node.run_ok(&["status"]);
    output.prints("Narinfo: 1 found, 1 not (50.0% hits)");
}

/// An upstream for a nonexistent cache is never used and may be a typo. `status`, `config check`
/// and the log report it.
#[test]
fn an_upstream_for_a_missing_cache_is_reported() {
    let key = NixKeyPair::generate("upstream-1").public;
    let node = TestNode::with_config(&format!(
        "[[upstream]]\nurl = \"http://127.0.0.1:9\"\npublic-keys = [\"{key}\"]\n\
         caches = [\"mian\", \"main\"]\n"
    ));
    let listed = "there is no cache mian";
    let checked = "is for cache mian, which does not exist";
    node.run_ok(&["status"]).prints(listed);
    let check = node.run_ok(&["config", "check"]);
    let check = check.prints(checked);
    assert!(!check.stderr.contains("cache main"), "{check}");
    let log = node.log();
    let warned = |line: &str| line.contains("upstream is for a cache that is not there");
    let warnings: Vec<&str> = log.lines().filter(|line| warned(line)).collect();
    assert!(warnings.len() == 1 && warnings[0].contains("mian"), "{log}");

    node.run_ok(&["cache", "create", "mian", "--public"]);
    let status = node.run_ok(&["status"]);
    assert!(!status.stdout.contains(listed), "{status}");
    let check = node.run_ok(&["config", "check"]);
    assert!(!check.stderr.contains(checked), "{check}");
}

/// Two nodes, of which the first has fetched `path` from `upstream`, and the second knows that.
fn after_first_fetch(upstream: &StaticCache, proxy: &FaultProxy, path: &str) -> ProcessCluster {
    let config = config(&[(proxy, &*upstream.key.public)]);
    let cluster = ProcessCluster::on_loopback(2, &config).join_all();
    nix(&cluster[0], &[upstream]).realise(&[path]).succeeds();
    assert_downloads(proxy, 1);
    // Until the announcement arrives, the second node would use the upstream too.
    let target = format!("/main/{}.narinfo", hash_part(path));
    until("the second node to receive the record", || {
        let narinfo = cluster[1].get(&target);
        narinfo.text().contains("Compression: zstd")
    });
    cluster
}

#[test]
fn the_second_node_of_a_cluster_requests_no_compressed_nar_from_the_upstream() {
    let (upstream, path) = upstream_with("mirror-second-node", 5 << 20, "xz");
    let proxy = FaultProxy::clean(upstream.address());
    let cluster = after_first_fetch(&upstream, &proxy, &path);
    cluster[1].read_complete(&path);
    assert_downloads(&proxy, 1);
}

/// The local Nix gets the plain NAR. For that, a node also tries the upstream if its neighbour is busy.
#[test]
fn the_nix_of_the_second_node_needs_no_byte_from_the_upstream() {
    let (upstream, path) = upstream_with("mirror-second-nix", 5 << 20, "xz");
    let has_sent = AtomicBool::new(false);
    let proxy = FaultProxy::new(upstream.address(), move |head| {
        ProxyFault::Hold.when(is_nar(head) && has_sent.swap(true, Ordering::Relaxed))
    });
    let cluster = after_first_fetch(&upstream, &proxy, &path);
    fetch_verified(&nix(&cluster[1], &[&upstream]), &[&path]);
}

/// Nix caches NAR URLs for a month. A restarted node must look them up again.
#[test]
fn a_nar_url_survives_a_restart() {
    let (upstream, path) = upstream_with("mirror-restart", 3 << 20, "xz");
    for copies in [false, true] {
        let proxy = FaultProxy::clean(upstream.address());
        let mut node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
        // The node restarts on another port, and Nix caches by address.
        let front = FaultProxy::clean(node.address());
        let url = front.url("main");
        let nix = nix(&node, &[&upstream]).substituter(&url);
        nix.run_ok("nix", &["path-info", "--store", &url, &path]);
        assert!(node.stop().success());
        node.start_again();
        front.set_upstream(node.address());
        front.clear_log();
        if copies {
            nix.copy_from(&url, &[&path]).succeeds();
        } else {
            nix.realise(&[&path]).succeeds();
        }
        nix.verify_store();
        // Nix did not ask for the narinfo again.
        assert_eq!(front.requests(".narinfo"), []);
        assert_downloads(&proxy, 1);
    }
}

/// Between the narinfo and NAR requests, an upstream gets a different build and the node restarts.
/// A client with the old narinfo gets the old NAR from another upstream, or nothing.
#[test]
fn an_upstream_rebuild_does_not_change_an_old_url() {
    let old = StaticCache::serve("old-1");
    let new = StaticCache::serve("new-1");
    let path = random_path("naming-changed-mind", 2 << 20);
    let hashes = NixClient::host().nar_hashes(&[&path]);
    old.add(&[&path], "xz");
    let changed = FaultProxy::clean(new.address());
    let faithful = FaultProxy::clean(old.address());
    let both = [(&changed, &*new.key.public), (&faithful, &*old.key.public)];
    let mut clients = Vec::new();
    for _ in 0..2 {
        let node = TestNode::with_config(&config(&both));
        let front = FaultProxy::clean(node.address());
        let nix = nix(&node, &[&old, &new]).substituter(&front.url("main"));
        nix.run_ok("nix", &["path-info", "--store", &front.url("main"), &path]);
        clients.push((node, front, nix));
    }
    rebuilt("naming-changed-mind", 2 << 20);
    new.add(&[&path], "xz");
    let (mut node, front, nix) = clients.remove(0);
    assert!(node.stop().success());
    node.start_again();
    front.set_upstream(node.address());
    nix.realise(&[&path]).succeeds();
    assert_eq!(nix.nar_hashes(&[&path]), hashes);
    assert_eq!(changed.requests("/nar/"), []);

    let (mut node, front, nix) = clients.remove(0);
    assert!(node.stop().success());
    node.configure(&config(&both[..1]));
    node.start_again();
    front.set_upstream(node.address());
    nix.realise(&[&path]).fails();
    let nars = front.requests("/nar/");
    assert!(!nars.is_empty() && nars.iter().all(|nar| nar.status == Some(404)));
    assert_eq!(changed.requests("/nar/"), []);
    // A new client gets the new build.
    let later = NixClient::fresh(&node, "main").trusting(&new.key.public);
    later.realise(&[&path]).succeeds();
    assert_ne!(later.nar_hashes(&[&path]), hashes);
}

/// A dead upstream gets one request, however many paths are looked up.
#[test]
fn a_dead_upstream_is_queried_once() {
    let upstream = StaticCache::serve("upstream-1");
    let dead = FaultProxy::new(upstream.address(), |_| ProxyFault::Hold);
    let config = config(&[(&dead, &*upstream.key.public)]);
    let node = TestNode::with_config(&config);
    for number in 0..20 {
        let path = format!("/nix/store/{number:032}-missing");
        assert_eq!(narinfo_status(&node, &path), 404);
    }
    assert_eq!(dead.requests("narinfo").len(), 1, "{:#?}", dead.log());
    node.run_ok(&["status"]).prints("paused");
    let json = node.run_ok(&["status", "--json"]).stdout;
    assert!(json.contains("\"failing_since\""), "{json}");
}

/// A lookup continues past its deadline in case the upstream responds. Further requests for the
/// path miss immediately.
#[test]
fn a_late_look_up_is_not_waited_for_again() {
    let upstream = StaticCache::serve("upstream-1");
    let dead = FaultProxy::new(upstream.address(), |_| ProxyFault::Hold);
    let measure = FaultProxy::new(upstream.address(), |_| ProxyFault::Hold);
    let key = &upstream.key.public;
    let table = |proxy: &FaultProxy, cache: &str| {
        let address = proxy.address();
        format!(
            "[[upstream]]\nurl = \"http://{address}\"\npublic-keys = [\"{key}\"]\n\
             priority = 1\ntimeout = \"10m\"\ncaches = [\"{cache}\"]\n"
        )
    };
    let deadline = "[pull-through]\ndeadline = \"4s\"\n";
    let config = format!(
        "{deadline}{}{}",
        table(&dead, "main"),
        table(&measure, "measure")
    );
    let node = TestNode::with_config(&config);
    node.run_ok(&["cache", "create", "measure", "--public"]);
    let path = "/nix/store/00000000000000000000000000000000-missing";
    assert_eq!(narinfo_status(&node, path), 404);
    // The timing reference is an earlier lookup that waits for its full deadline.
    thread::scope(|scope| {
        let other = scope.spawn(|| node.narinfo("measure", path).status);
        measure.wait_for_held_request();
        for _ in 0..3 {
            assert_eq!(narinfo_status(&node, path), 404);
        }
        assert!(!other.is_finished(), "it was waited for again");
        assert_eq!(other.join().expect("no panic"), 404);
    });
    assert_eq!(dead.requests("narinfo").len(), 1, "{:#?}", dead.log());
}

/// SIGTERM with one NAR streaming and one stalled: the first completes, the second gets a 404, and
/// the node exits before its shutdown timeout.
#[test]
fn a_node_that_stops_does_not_wait_for_an_upstream_that_hangs() {
    const LEN: usize = 24 << 20;
    let upstream = StaticCache::serve("upstream-1");
    let [moving, hanging] = ["stop-moving", "stop-hanging"].map(|name| random_path(name, LEN));
    upstream.add(&[&moving, &hanging], "none");
    let file = upstream.nar_file(&hanging);
    let stalled = file.file_name().expect("a file").display().to_string();
    let proxy = FaultProxy::new(upstream.address(), move |head| {
        ProxyFault::Hold.when(head.target.contains(&stalled))
    });
    let config = config(&[(&proxy, &*upstream.key.public)]).replace("\"3s\"", "\"10m\"");
    let config = format!("[http]\nshutdown-timeout = \"10m\"\n{config}");
    let mut node = TestNode::with_config(&config);
    let address = node.address();
    let waiting = node.nar_target(&hanging);
    let mut reading = TcpStream::connect(address).expect("connect");
    let target = node.nar_target(&moving);
    let request = format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    reading.write_all(request.as_bytes()).expect("ask");
    let mut some = [0; 1000];
    reading.read_exact(&mut some).expect("read something");
    thread::scope(|scope| {
        let waiting = scope.spawn(|| Request::get(&waiting).send(address));
        proxy.wait_for_held_request();
        let reading = scope.spawn(move || {
            let mut rest = Vec::new();
            reading.read_to_end(&mut rest).map(|_| rest.len())
        });
        assert!(node.stop().success());
        let response = waiting.join().expect("no panic").expect("an answer");
        assert_eq!(response.status, 503);
        let read = reading.join().expect("no panic").expect("read the rest");
        assert!(some.len() + read > LEN, "{read} bytes");
    });
}

/// After a corrupt or missing NAR, the upstream is skipped for that path until the negative TTL
/// ends. Upstreams with another build are still used.
#[test]
fn one_bad_download_hides_a_path_no_longer_than_a_miss() {
    let bad = StaticCache::serve("bad-1");
    let good = StaticCache::serve("good-1");
    let path = random_path("mirror-bad-download", 2 << 20);
    bad.add(&[&path], "none");
    rebuilt("mirror-bad-download", 2 << 20);
    good.add(&[&path], "none");
    let file = bad.nar_file(&path);
    let intact = fs::read(&file).expect("read a NAR");
    let mut flipped = intact.clone();
    flipped[1 << 20] ^= 16;
    let [first, second] = [&bad, &good].map(|upstream| FaultProxy::clean(upstream.address()));
    for gives in [Some(flipped), None] {
        match &gives {
            Some(bytes) => fs::write(&file, bytes).expect("write a NAR"),
            None => fs::remove_file(&file).expect("remove a NAR"),
        }
        let both = [(&first, &*bad.key.public), (&second, &*good.key.public)];
        let node = TestNode::with_config(&config(&both));
        let unlucky = nix(&node, &[&bad, &good]);
        unlucky.realise(&[&path]).fails();
        assert!(!unlucky.has(&path));
        let later = nix(&node, &[&bad, &good]);
        fetch_verified(&later, &[&path]);

        let forgets = "[pull-through]\nnegative-ttl = \"1s\"\n";
        let alone = TestNode::with_config(&format!("{forgets}{}", config(&both[..1])));
        let unlucky = nix(&alone, &[&bad]);
        unlucky.realise(&[&path]).fails();
        fs::write(&file, &intact).expect("write a NAR");
        until("the upstream to be used again", || {
            narinfo_status(&alone, &path) == 200
        });
        let later = nix(&alone, &[&bad]);
        fetch_verified(&later, &[&path]);
    }
}

/// A client that disconnects does not affect the others.
#[test]
fn many_clients_at_once_are_one_download() {
    let (upstream, path) = upstream_with("clients-one-download", 8 << 20, "none");
    let proxy = FaultProxy::new(upstream.address(), |head| {
        ProxyFault::Hold.when(is_nar(head))
    });
    let node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
    assert_eq!(narinfo_status(&node, &path), 200);
    let target = node.nar_target(&path);
    let mut leaving = TcpStream::connect(node.address()).expect("connect");
    let request = format!("GET {target} HTTP/1.1\r\nHost: localhost\r\n\r\n");
    leaving.write_all(request.as_bytes()).expect("ask");
    proxy.wait_for_held_request();
    thread::scope(|scope| {
        let clients: Vec<_> = (0..4)
            .map(|_| scope.spawn(|| Request::get(&target).send(node.address())))
            .collect();
        for _ in 0..2 {
            scope.spawn(|| fetch_verified(&nix(&node, &[&upstream]), &[&path]));
        }
        proxy.release();
        let mut some = [0; 1000];
        leaving.read_exact(&mut some).expect("read something");
        drop(leaving);
        for client in clients {
            let response = client.join().expect("no panic").expect("an answer");
            assert!(response.status == 200 && response.complete);
            assert!(response.body.len() > 8 << 20);
        }
    });
    assert_downloads(&proxy, 1);
}

/// A build falls back to its next substituter on any upstream fault. Recoverable faults need no
/// fallback.
#[test]
fn no_failure_of_an_upstream_fails_a_build_whose_next_substituter_works() {
    type FaultChooser = fn(&RequestHead) -> ProxyFault;
    let rows: [(&str, FaultChooser); 9] = [
        ("500", |_| ProxyFault::Status(500)),
        ("503", |_| ProxyFault::Status(503)),
        ("429", |_| ProxyFault::Status(429)),
        ("closed", |_| ProxyFault::Close),
        ("hanging", |_| ProxyFault::Hold),
        ("nar 404", |head| ProxyFault::Status(404).when(is_nar(head))),
        ("nar 500", |head| ProxyFault::Status(500).when(is_nar(head))),
        ("nar hanging", |head| ProxyFault::Hold.when(is_nar(head))),
        ("nar always cut", |head| {
            ProxyFault::CutAnswer(70_000).when(is_nar(head))
        }),
    ];
    let (upstream, path) = upstream_with("fallback-upstream-faults", 3 << 20, "xz");
    let next = FallbackSubstituter::with_paths(&path);
    let check = |(name, decide): (&str, FaultChooser)| {
        let proxy = FaultProxy::new(upstream.address(), decide);
        let node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
        let nix = next.behind(&node.url("main"), &upstream.key.public);
        let outcome = nix.realise(&[&path]);
        assert!(outcome.status.success(), "{name}: {outcome}");
        nix.verify_store();
        assert!(
            !proxy.log().is_empty(),
            "{name}: the upstream was not asked"
        );
    };
    // Several rows wait until the node gives the upstream up.
    std::thread::scope(|scope| {
        for row in rows {
            scope.spawn(move || check(row));
        }
    });
}

/// There is no other substituter, so success proves that the node resumed.
#[test]
fn a_cut_download_is_resumed_and_the_build_does_not_see_it() {
    for compression in ["none", "xz"] {
        let (upstream, path) = upstream_with("fallback-resumed", 6 << 20, compression);
        let proxy = FaultProxy::new(upstream.address(), |head| {
            let cuts = is_nar(head) && head.number < 4;
            ProxyFault::CutAnswer(1 << 20).when(cuts)
        });
        let node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
        let nix = nix(&node, &[&upstream]);
        fetch_verified(&nix, &[&path]);
        let nars = proxy.requests("/nar/");
        assert!(nars.len() > 2, "{nars:#?}");
        assert!(
            nars[1..].iter().all(|nar| nar.head.range.is_some()),
            "{nars:#?}"
        );
    }
}

/// With a bit flipped in a plain or compressed NAR, Nix stores no wrong bytes and uses the next
/// substituter.
#[test]
fn a_corrupt_or_changed_nar_never_gets_into_a_store() {
    for compression in ["none", "xz", "zstd"] {
        let (upstream, path) = upstream_with("fallback-corrupt", 4 << 20, compression);
        let next = FallbackSubstituter::with_paths(&path);
        let file = upstream.nar_file(&path);
        let mut bytes = fs::read(&file).expect("read a NAR");
        let middle = bytes.len() / 2;
        bytes[middle] ^= 16;
        let proxy = FaultProxy::clean(upstream.address());
        let node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
        // The narinfo is known before the NAR changes.
        assert_eq!(narinfo_status(&node, &path), 200);
        fs::write(&file, bytes).expect("write a NAR");

        let alone = nix(&node, &[&upstream]);
        alone.realise(&[&path]).fails();
        assert!(!alone.has(&path), "{compression}");
        let both = next.behind(&node.url("main"), &upstream.key.public);
        fetch_verified(&both, &[&path]);
        assert_downloads(&proxy, 1);
    }
}
