//! The settings that `install` gives to Nix.

use std::fs;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};

use testnet::nix::{NixClient, built_path};
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::static_cache::StaticCache;
use testnet::{program, tools};

use crate::docs::repository;

#[test]
fn other_caches_are_not_harmed() {
    check(Path::new(""));
}

#[test]
fn other_caches_are_not_harmed_with_newer_nix() {
    for nix in tools::newer_nix() {
        check(&nix.bin);
    }
}

/// Checks the Nix whose programs are in `bin`, or the one in `PATH` if that is empty.
fn check(bin: &Path) {
    let settings = fs::read_to_string(repository("cli/packaging/nix.conf")).expect("read");
    let (other, path) = (
        StaticCache::serve("other-1"),
        built_path("other", "echo x > $out"),
    );
    other.add(&[&path], "none");
    let nars = AtomicUsize::new(0);
    let proxy = FaultProxy::new(other.address(), move |head| {
        let is_nar = head.target.starts_with("/nar/");
        ProxyFault::Status(502).when(is_nar && nars.fetch_add(1, Ordering::Relaxed) < 3)
    });
    let nix = NixClient::empty().substituter(&format!("http://{}", proxy.address()));
    let nix = nix.trusting(&other.key.public);
    let run = |program: &str, args: &[&str], settings: &str| {
        let mut command = nix.command(bin.join(program).to_str().expect("UTF-8"), args);
        program::run(command.env("NIX_CONFIG", settings))
    };
    run("nix-store", &["--realise", &path], &settings).succeeds();
    let missing = format!("/nix/store/{}-missing", "1".repeat(32));
    for _ in 0..2 {
        run("nix-store", &["--realise", &missing], &settings).fails();
    }
    assert_eq!(proxy.requests("1111.narinfo").len(), 1, "{bin:?}");

    let [with, without] =
        [&*settings, ""].map(|config| run("nix", &["show-config"], config).into_lines());
    let changed: Vec<_> = with.iter().filter(|line| !without.contains(line)).collect();
    assert_eq!(changed, ["narinfo-cache-negative-ttl = 60"]);
}
