//! Compatibility with each Nix that is newer than Debian 12's, whichever the other tests use.
//!
//! `testnet/scripts/newer-nix.sh` installs them in a cache directory. A newer Nix adds tables to
//! every store database it opens, so it gets a copy or its own store, never the host's.

use std::env;
use std::ffi::OsString;
use std::path::{Path, PathBuf};

use testnet::corpus::CorpusClosure;
use testnet::nix::{NixClient, built_path, random_path};
use testnet::node::TestNode;
use testnet::odd_paths;
use testnet::program::{self, ProgramOutcome};
use testnet::proxy::FaultProxy;
use testnet::static_cache::StaticCache;
use testnet::tools::{self, NewerNixInstallation};

use crate::substitute::{FillMethod, inspect};
use crate::support::chroot_store_with;
use crate::upstream::config;

/// A Nix that `newer-nix.sh` unpacked.
#[derive(Debug)]
struct NewerNixRunner {
    bin: PathBuf,
}

impl NewerNixRunner {
    #[track_caller]
    fn all() -> impl Iterator<Item = NewerNixRunner> {
        let announce = |NewerNixInstallation { version, bin }| {
            eprintln!("Nix {version}");
            NewerNixRunner { bin }
        };
        tools::newer_nix().into_iter().map(announce)
    }

    /// Runs one of its programs with the configuration, the caches and the store of `nix`.
    #[track_caller]
    fn run(&self, nix: &NixClient, program: &str, args: &[&str]) -> ProgramOutcome {
        let of_machine = nix.physical_path("/") == Path::new("/");
        assert!(!of_machine, "a newer Nix would change the machine's store");
        let program = self.bin.join(program);
        nix.run(program.to_str().expect("a folder named in UTF-8"), args)
    }

    #[track_caller]
    fn run_ok(&self, nix: &NixClient, program: &str, args: &[&str]) -> ProgramOutcome {
        self.run(nix, program, args).succeeds()
    }

    /// Runs `attic-node push main --store …` as a user whose `nix` is this one.
    #[track_caller]
    fn push(&self, node: &TestNode, source: &NixClient, roots: &[&str]) -> ProgramOutcome {
        let mut command = node.cli().command(&["push", "main", "--store"]);
        command
            .arg(source.physical_path("/"))
            .args(roots)
            .env("PATH", self.search_path())
            .env("NIX_CONFIG", "build-users-group =");
        program::run(&mut command)
    }

    fn search_path(&self) -> OsString {
        let inherited = env::var_os("PATH").unwrap_or_default();
        let dirs = [self.bin.clone()]
            .into_iter()
            .chain(env::split_paths(&inherited));
        env::join_paths(dirs).expect("a folder without a colon")
    }

    /// NAR hashes that the store of `nix` records for `paths`, in their order.
    #[track_caller]
    fn nar_hashes(&self, nix: &NixClient, paths: &[&str]) -> Vec<String> {
        let queried = self.run(nix, "nix-store", &with(&["--query", "--hash"], paths));
        queried.succeeds().into_lines()
    }

    /// Reads every byte of the store of `nix` again and compares with the recorded hashes.
    #[track_caller]
    fn verify_store(&self, nix: &NixClient) {
        self.run_ok(nix, "nix-store", &["--verify", "--check-contents"]);
    }
}

/// A node filled with the closures of `roots` using `newer`.
#[track_caller]
fn filled(newer: &NewerNixRunner, fill: FillMethod, roots: &[&str]) -> TestNode {
    let node = TestNode::start();
    let source = chroot_store_with(roots);
    match fill {
        FillMethod::Push => drop(newer.push(&node, &source, roots).succeeds()),
        FillMethod::Copy(compression) => {
            let source = source.authorised(&node);
            let url = format!("{}?compression={compression}", node.url("main"));
            newer.run_ok(&source, "nix", &with(&["copy", "--to", &url], roots));
        }
    }
    node
}

/// Fills a node with closure S and the odd paths. Then copies everything from it into an empty
/// store, and substitutes everything into another; compares every hash and every byte.
fn check(fill: FillMethod) {
    for newer in NewerNixRunner::all() {
        let host = NixClient::host();
        let closure = CorpusClosure::load("S");
        let odd = odd_paths::add(&host);
        let odd: Vec<&str> = odd.iter().map(String::as_str).collect();
        let roots = with(&odd, &[&closure.root]);
        let all: Vec<&str> = closure.all().chain(odd.iter().copied()).collect();
        let node = filled(&newer, fill, &roots);
        let expected = host.nar_hashes(&all);

        let copied = NixClient::fresh(&node, "main");
        let url = node.url("main");
        newer.run_ok(&copied, "nix", &with(&["copy", "--from", &url], &roots));
        assert_eq!(newer.nar_hashes(&copied, &all), expected);
        newer.verify_store(&copied);

        let realised = NixClient::fresh(&node, "main");
        newer.run_ok(&realised, "nix-store", &with(&["--realise"], &roots));
        assert_eq!(newer.nar_hashes(&realised, &all), expected);
        newer.verify_store(&realised);
    }
}

#[test]
fn nix_reads_what_is_pushed_from_its_store() {
    check(FillMethod::Push);
}

#[test]
fn nix_reads_what_it_uploads_as_zstd() {
    check(FillMethod::Copy("zstd"));
}

#[test]
fn nix_reads_what_it_uploads_uncompressed() {
    check(FillMethod::Copy("none"));
}

/// The slow compressions, on paths that are small.
#[test]
fn nix_reads_what_it_uploads_in_older_compressions() {
    for newer in NewerNixRunner::all() {
        let host = NixClient::host();
        let odd = odd_paths::add(&host);
        let odd: Vec<&str> = odd.iter().map(String::as_str).collect();
        for compression in ["xz", "bzip2", "gzip"] {
            eprintln!("{compression}");
            let node = filled(&newer, FillMethod::Copy(compression), &odd);
            let nix = NixClient::fresh(&node, "main");
            newer.run_ok(&nix, "nix-store", &with(&["--realise"], &odd));
            assert_eq!(newer.nar_hashes(&nix, &odd), host.nar_hashes(&odd));
            newer.verify_store(&nix);
        }
    }
}

/// A second push and a second upload find everything there.
#[test]
fn nix_publishes_twice_without_complaint() {
    for newer in NewerNixRunner::all() {
        let closure = CorpusClosure::load("S");
        let roots = [closure.root.as_str()];
        let node = filled(&newer, FillMethod::Push, &roots);
        let stored = node.pack_bytes();
        let source = chroot_store_with(&roots).authorised(&node);
        newer.push(&node, &source, &roots).succeeds();
        let url = format!("{}?compression=zstd", node.url("main"));
        newer.run_ok(&source, "nix", &with(&["copy", "--to", &url], &roots));
        assert_eq!(node.pack_bytes(), stored, "something was stored twice");
    }
}

/// `nix path-info`, `nix store verify`, `ls` and `cat` with the node as their store.
#[test]
fn nix_looks_into_the_node_without_downloading_all_of_it() {
    for newer in NewerNixRunner::all() {
        let closure = CorpusClosure::load("S");
        let root = closure.root.as_str();
        let node = filled(&newer, FillMethod::Push, &[root]);
        let nix = NixClient::fresh(&node, "main");
        inspect(&node, &closure, |args| newer.run(&nix, "nix", args));
    }
}

/// An upstream NAR URL cached by a newer Nix still works after the node restarts.
#[test]
fn nix_comes_back_for_a_nar_after_a_restart() {
    for newer in NewerNixRunner::all() {
        let upstream = StaticCache::serve("upstream-1");
        let path = &random_path("mirror-newer", 1_000_000);
        upstream.add(&[path], "xz");
        let proxy = FaultProxy::clean(upstream.address());
        let mut node = TestNode::with_config(&config(&[(&proxy, &*upstream.key.public)]));
        // The node restarts on another port, and Nix caches by address.
        let front = FaultProxy::clean(node.address());
        let url = front.url("main");
        let nix = || {
            NixClient::empty()
                .substituter(&url)
                .trusting(&upstream.key.public)
        };
        let copied = nix();
        let realised = nix();
        for nix in [&copied, &realised] {
            newer.run_ok(nix, "nix", &["path-info", "--store", &url, path]);
        }
        assert!(node.stop().success());
        node.start_again();
        front.set_upstream(node.address());
        front.clear_log();
        newer.run_ok(&copied, "nix", &["copy", "--from", &url, path]);
        newer.run_ok(&realised, "nix-store", &["--realise", path]);
        for nix in [&copied, &realised] {
            newer.verify_store(nix);
        }
        // Nix did not request the narinfo again.
        assert_eq!(front.requests(".narinfo"), []);
    }
}

#[test]
fn a_nix_that_trusts_no_key_takes_nothing() {
    for newer in NewerNixRunner::all() {
        let path = built_path("untrusted", "echo x > $out");
        let node = filled(&newer, FillMethod::Push, &[&path]);
        let nix = NixClient::fresh(&node, "main").trusting("");
        let url = node.url("main");
        newer
            .run(&nix, "nix", &["copy", "--from", &url, &path])
            .fails()
            .prints("lacks a signature by a trusted key");
        newer.run(&nix, "nix-store", &["--realise", &path]).fails();
        newer
            .run(&nix, "nix-store", &["--check-validity", &path])
            .fails();
    }
}

fn with<'a>(words: &[&'a str], more: &[&'a str]) -> Vec<&'a str> {
    words.iter().chain(more).copied().collect()
}
