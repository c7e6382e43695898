//! Tests that a build still succeeds when corruption in a large NAR is detected after the status line was sent.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::proxy::FaultProxy;
use testnet::seed::TestRng;

use crate::support::{FallbackSubstituter, assert_within, fetch_verified, flip_bits};

/// A node with a bit flipped in the middle of a 24 MiB path. It stays running, because the startup
/// scan of open packs would find the damage.
fn node_with_corrupt(path: &str) -> TestNode {
    let node = TestNode::start();
    node.push(&[path]).succeeds();
    // Requests at the same time may fill two packs; the middle of the larger one is far from the
    // beginning of the NAR.
    let len = |pack: &PathBuf| fs::metadata(pack).expect("a pack").len();
    let pack = node.packs().into_iter().max_by_key(len).expect("a pack");
    flip_bits(&pack, len(&pack) / 2, 16);
    node
}

#[test]
fn a_build_goes_on_when_a_download_breaks_at_a_flipped_bit() {
    let host = NixClient::host();
    let path = host.add_file("fallback-flipped", &TestRng::new(1).bytes(24 << 20));
    let next = FallbackSubstituter::with_paths(&path);

    let node = node_with_corrupt(&path);
    let proxy = FaultProxy::clean(node.address());
    let nix = next.behind(&proxy.url("main"), &node.public_key("main"));
    nix.run_ok("nix", &["build", "--no-link", &path]);
    nix.verify_store();
    let requests = proxy.requests("/nar/");
    let first = requests.first();
    let last = requests.last();
    assert_eq!(first.and_then(|e| e.status), Some(200), "{requests:#?}");
    assert!(
        first.is_some_and(|e| e.response_bytes < 24 << 20),
        "{requests:#?}"
    );
    assert_eq!(last.and_then(|e| e.status), Some(404), "{requests:#?}");

    // Later clients get an immediate miss and request no NAR.
    proxy.clear_log();
    let nix = next.behind(&proxy.url("main"), &node.public_key("main"));
    nix.realise(&[&path]).succeeds();
    assert_eq!(proxy.requests("/nar/"), []);
}

/// Nix fails promptly and stores no wrong bytes.
#[test]
fn a_flipped_bit_fails_cleanly_when_there_is_no_other_substituter() {
    let path = NixClient::host().add_file("fallback-alone", &TestRng::new(2).bytes(24 << 20));
    let node = node_with_corrupt(&path);
    let nix = NixClient::fresh(&node, "main");
    let begun = Instant::now();
    nix.realise(&[&path]).fails();
    assert_within(begun, Duration::from_secs(60), "the request");
    assert!(!nix.has(&path));
    node.push(&[&path]).succeeds();
    let nix = NixClient::fresh(&node, "main");
    fetch_verified(&nix, &[&path]);
}
