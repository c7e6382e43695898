//! Real Nix, signature checking on, against a node that was filled in each of the possible ways.

use std::collections::BTreeSet;

use testnet::corpus::CorpusClosure;
use testnet::http::Request;
use testnet::nix::{NixClient, NixKeyPair, built_path, debian_program, quick_compression};
use testnet::node::TestNode;
use testnet::odd_paths;
use testnet::program::ProgramOutcome;
use testnet::proxy::FaultProxy;
use testnet::sys::{hash_part, in_parallel, temp_dir};

use crate::support::{FallbackSubstituter, fetch_verified};

/// How paths get into the node.
#[derive(Clone, Copy, Debug)]
pub(crate) enum FillMethod {
    /// `attic-node push`.
    Push,
    /// `nix copy --to` with this compression.
    Copy(&'static str),
}

/// A node that holds `roots` with their closures.
fn filled(fill: FillMethod, roots: &[&str]) -> TestNode {
    let node = TestNode::start();
    match fill {
        FillMethod::Push => drop(node.push(roots).succeeds()),
        FillMethod::Copy(compression) => {
            let nix = NixClient::host().authorised(&node);
            let url = format!("{}?{}", node.url("main"), quick_compression(compression));
            nix.copy_to(&url, roots).succeeds();
        }
    }
    node
}

/// Fills a node, copies everything from it into an empty store, and compares every hash.
fn check(fill: FillMethod) {
    let host = NixClient::host();
    let closure = CorpusClosure::load("S");
    let odd = odd_paths::add(&host);
    let roots: Vec<_> = odd
        .iter()
        .chain([&closure.root])
        .map(String::as_str)
        .collect();
    let node = filled(fill, &roots);

    let nix = NixClient::fresh(&node, "main");
    let url = node.url("main");
    look_into(&nix, &url, &roots);
    nix.copy_from(&url, &roots).succeeds();
    let all: Vec<_> = closure
        .all()
        .chain(odd.iter().map(String::as_str))
        .collect();
    assert_eq!(nix.nar_hashes(&all), host.nar_hashes(&all));
    nix.verify_store();
}

/// Asserts that `nix path-info --store` lists the whole closure and each NAR matches its narinfo.
#[track_caller]
fn look_into(nix: &NixClient, url: &str, roots: &[&str]) {
    let args = ["path-info", "--recursive", "--store", url];
    let listed = nix.run_ok("nix", &[&args, roots].concat()).into_lines();
    let known = NixClient::host().query("--requisites", roots);
    assert_eq!(BTreeSet::from_iter(listed), BTreeSet::from_iter(known));
    let args = ["store", "verify", "--recursive", "--store", url];
    nix.run_ok("nix", &[&args, roots].concat());
}

#[test]
fn pushed_paths_are_copied_from_the_node() {
    check(FillMethod::Push);
}

#[test]
fn nix_store_realises_from_a_pushed_node() {
    realise(FillMethod::Push);
}

#[test]
fn nix_store_realises_from_an_uploaded_node() {
    realise(FillMethod::Copy("zstd"));
}

/// The node as a substituter, as a build sees it.
fn realise(fill: FillMethod) {
    let closure = CorpusClosure::load("S");
    let odd = odd_paths::add(&NixClient::host());
    let roots: Vec<_> = odd
        .iter()
        .chain([&closure.root])
        .map(String::as_str)
        .collect();
    let node = filled(fill, &roots);
    let nix = NixClient::fresh(&node, "main");
    fetch_verified(&nix, &roots);
    assert!(closure.all().all(|path| nix.physical_path(path).exists()));
}

/// `nix path-info`, `nix store verify`, `ls` and `cat` with the node as their store.
#[test]
fn nix_looks_into_the_node_without_downloading_all_of_it() {
    let closure = CorpusClosure::load("S");
    let node = filled(FillMethod::Push, &[&closure.root]);
    let nix = NixClient::fresh(&node, "main");
    inspect(&node, &closure, |args| nix.run("nix", args));
}

/// Runs the commands of `nix` that look into a store, on a node that holds `closure`.
pub(crate) fn inspect(
    node: &TestNode,
    closure: &CorpusClosure,
    nix: impl Fn(&[&str]) -> ProgramOutcome,
) {
    let url = node.url("main");
    let root = &closure.root;
    let query = |words: &[&str], path: &str| nix(&[words, &["--store", &url, path]].concat());

    let listed = query(&["path-info", "--recursive"], root).succeeds();
    assert_eq!(listed.lines().count(), closure.all().count());
    let absent = "/nix/store/00000000000000000000000000000000-absent";
    query(&["path-info"], absent)
        .fails()
        .prints_any(&["is not valid", "does not exist in the store"]);
    query(&["store", "verify", "--recursive"], root).succeeds();

    let listing = query(&["store", "ls", "--json", "--recursive"], root).succeeds();
    assert_eq!(listing.json()["entries"]["manifest"]["type"], "regular");
    let manifest = format!("{root}/manifest");
    let shown = query(&["store", "cat"], &manifest).succeeds();
    assert_eq!(shown.stdout.as_bytes(), NixClient::host().read(&manifest));
}

/// Build logs, listings and debug information travel with `nix copy` and come back.
#[test]
fn logs_listings_and_debug_info_come_back() {
    let node = TestNode::start();
    let host = NixClient::host().authorised(&node);
    let url = node.url("main");
    let drv = host.instantiate("run \"extras-logged\" ''echo a line of the log; echo x > $out''");
    host.realise(&[&drv]).succeeds();
    host.run_ok("nix", &["store", "copy-log", "--to", &url, &drv]);
    // Nix shows a log only of a derivation that the store has.
    host.run_ok("nix", &["copy", "--derivation", "--to", &url, &drv]);
    let nix = NixClient::fresh(&node, "main");
    nix.run_ok("nix", &["log", "--store", &url, &drv])
        .prints("a line of the log");

    let id = "0123456789abcdef0123456789abcdef01234567";
    let script = format!(
        "mkdir -p $out/lib/debug/.build-id/{}; echo symbols > $out/lib/debug/.build-id/{}/{}.debug",
        &id[..2],
        &id[..2],
        &id[2..]
    );
    let path = built_path("extras-debug", &script);
    let to = format!("{url}?compression=zstd&write-nar-listing=1&index-debug-info=1");
    host.copy_to(&to, &[&path]).succeeds();
    let get = |target: String| {
        let response = node.send(Request::get(&target));
        assert_eq!(response.status, 200, "{target}: {}", response.text());
        serde_json::from_slice::<serde_json::Value>(&response.body).expect("JSON")
    };
    let debug = get(format!("/main/debuginfo/{id}.debug"));
    let archive = debug["archive"]
        .as_str()
        .expect("an archive")
        .trim_start_matches("../");
    assert_eq!(node.get(&format!("/main/{archive}")).status, 200);
    let listing = get(format!("/main/{}.ls", hash_part(&path)));
    assert_eq!(listing["root"]["entries"]["lib"]["type"], "directory");
}

/// The listing that the node makes is the one that Nix 2.8 would have made, byte for byte.
/// Later versions sort the keys.
#[test]
fn a_listing_is_what_nix_writes() {
    let node = TestNode::start();
    let host = NixClient::host();
    let closure = CorpusClosure::load("S");
    node.push(&[&closure.root]).succeeds();
    let dir = temp_dir();
    let to = format!(
        "file://{}?compression=none&write-nar-listing=1",
        dir.path().display()
    );
    host.run_ok(
        &debian_program("nix"),
        &["copy", "--to", &to, &closure.root],
    );
    for path in closure.all() {
        let name = format!("{}.ls", hash_part(path));
        let by_nix = std::fs::read_to_string(dir.path().join(&name)).expect("Nix wrote a listing");
        let by_node = node.get(&format!("/main/{name}")).text();
        assert_eq!(by_node, by_nix, "{path}");
    }
}

/// The existing signatures of a path are kept beside the node's own.
#[test]
fn upstream_signatures_are_kept() {
    let node = TestNode::start();
    let upstream = NixKeyPair::generate("upstream-1");
    let host = NixClient::host();
    let path = host
        .build("run \"metadata-signed\" ''echo x > $out''")
        .remove(0);
    host.sign(&path, &upstream);
    node.push(&[&path]).succeeds();
    for key in [upstream.public, node.public_key("main")] {
        let nix = NixClient::fresh(&node, "main").trusting(&key);
        nix.realise(&[&path]).succeeds();
        assert!(nix.has(&path), "with {key}");
    }
}

/// Without a key that it trusts, Nix takes nothing from the node.
#[test]
fn a_client_that_trusts_another_key_takes_nothing() {
    let path = built_path("untrusted", "echo x > $out");
    let node = filled(FillMethod::Push, &[&path]);
    let other = NixKeyPair::generate("main-1");
    for nix in [
        NixClient::fresh(&node, "main").trusting(""),
        NixClient::fresh(&node, "main").trusting(&other.public),
    ] {
        nix.copy_from(&node.url("main"), &[&path])
            .fails()
            .prints_any(&[
                "lacks a valid signature",
                "lacks a signature by a trusted key",
            ]);
        nix.realise(&[&path]).fails();
        assert!(!nix.has(&path));
    }
}

/// Content-addressed paths keep their `CA` field.
#[test]
fn content_addressed_paths_need_no_key() {
    let path = NixClient::host().add_file("content-addressed", b"x");
    for fill in [FillMethod::Push, FillMethod::Copy("xz")] {
        let node = filled(fill, &[&path]);
        let nix = NixClient::fresh(&node, "main").trusting("");
        nix.realise(&[&path]).succeeds();
        assert!(nix.has(&path), "{fill:?}");
    }
}

/// A build goes on with the next substituter, without `--fallback`, when the node has nothing
/// or lost what it had.
#[test]
fn a_build_goes_on_with_the_next_substituter() {
    let path = built_path("fallback-next", "echo x > $out");
    let next = FallbackSubstituter::with_paths(&path);
    let request_count = |node: &TestNode| {
        let status = node.status();
        status.narinfo_hits + status.narinfo_misses
    };
    let mut node = TestNode::start();
    let realise = |node: &TestNode, what: &str| {
        let requests_before = request_count(node);
        let nix = next.behind(&node.url("main"), &node.public_key("main"));
        nix.realise(&[&path]).succeeds();
        assert!(nix.has(&path), "{what}");
        assert!(
            request_count(node) > requests_before,
            "the node was not asked: {what}"
        );
    };
    realise(&node, "the node has nothing");
    node.push(&[&path]).succeeds();
    for pack in node.packs() {
        std::fs::remove_file(pack).expect("remove a pack");
    }
    realise(&node, "the node's packs are gone while it runs");
    node.crash_and_restart();
    realise(&node, "the node's packs are gone when it starts");
}

/// Sixteen builds at once, four of them into one store.
#[test]
fn many_clients_substitute_at_once() {
    let host = NixClient::host();
    let paths = host.build(
        "builtins.genList (n: run \"many-${toString n}\" ''head -c 300000 /dev/urandom > $out'') 8",
    );
    let roots: Vec<&str> = paths.iter().map(String::as_str).collect();
    let node = filled(FillMethod::Push, &roots);
    let shared = NixClient::fresh(&node, "main");
    // Nix cannot create one store from several processes at once.
    shared.run_ok("nix-store", &["--init"]);
    // Each client has its own narinfo cache: Nix 2.8 cannot share one that is still being created.
    in_parallel(0..16, |number| {
        let mut nix = NixClient::fresh(&node, "main");
        if number < 4 {
            nix = nix.sharing_store_of(&shared);
        }
        nix.realise(&roots).succeeds();
    });
    shared.verify_store();
}

/// Reading a closure changes nothing: only GET and HEAD are ever sent, and no retries are needed.
#[test]
fn reading_uses_only_get_and_head() {
    let closure = CorpusClosure::load("S");
    let node = filled(FillMethod::Push, &[&closure.root]);
    let proxy = FaultProxy::clean(node.address());
    let nix = NixClient::fresh(&node, "main").substituter(&proxy.url("main"));
    nix.copy_from(&proxy.url("main"), &[&closure.root])
        .succeeds();
    for exchange in proxy.log() {
        assert!(matches!(exchange.head.method.as_str(), "GET" | "HEAD"));
        assert_eq!(exchange.status, Some(200), "{exchange:?}");
    }
    assert_eq!(proxy.requests("/nar/").len(), closure.all().count());
}

mod long {
    use super::{FillMethod, check};

    #[test]
    fn paths_uploaded_as_zstd_are_copied_from_the_node() {
        check(FillMethod::Copy("zstd"));
    }

    #[test]
    fn paths_uploaded_as_xz_are_copied_from_the_node() {
        check(FillMethod::Copy("xz"));
    }

    #[test]
    fn paths_uploaded_as_bzip2_are_copied_from_the_node() {
        check(FillMethod::Copy("bzip2"));
    }

    #[test]
    fn paths_uploaded_as_gzip_are_copied_from_the_node() {
        check(FillMethod::Copy("gzip"));
    }

    #[test]
    fn paths_uploaded_uncompressed_are_copied_from_the_node() {
        check(FillMethod::Copy("none"));
    }
}
