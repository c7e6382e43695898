//! Paths with a valid upstream signature are skipped.

use testnet::nix::{NixClient, NixKeyPair};
use testnet::node::TestNode;
use testnet::served::NarReadResult;

use crate::support::fresh_path;

/// A path signed with `key`, new at each run: signatures stay in the store.
fn signed(name: &str, key: &NixKeyPair) -> String {
    let host = NixClient::host();
    let path = fresh_path(&host, name);
    host.sign(&path, key);
    path
}

/// A node whose cache `main` skips the paths signed by a key, and that key.
fn skipping() -> (TestNode, NixKeyPair) {
    let node = TestNode::start();
    let upstream = NixKeyPair::generate("upstream-1");
    let key = &upstream.public;
    node.run_ok(&["cache", "configure", "main", "--skip-signed-by", key]);
    (node, upstream)
}

#[test]
fn only_a_valid_signature_counts_as_upstream() {
    let (node, upstream) = skipping();
    let cli = node.cli();
    let impostor = NixKeyPair::generate("upstream-1");
    let genuine = signed("policy-genuine", &upstream);
    let forged = signed("policy-forged", &impostor);

    let push = node.push(&[&genuine, &forged]).succeeds();
    push.prints("1 in upstream")
        .prints(
            "hint: 1 path not pushed, because Nix can fetch paths signed by upstream-1 elsewhere",
        )
        .prints("--ignore-upstream-cache-filter");
    assert_eq!(node.read(&genuine), NarReadResult::Absent);
    // The key's name is not enough.
    node.read_complete(&forged);

    cli.run_ok(&["cache", "configure", "main", "--cache-everything=true"]);
    node.push(&[&genuine]).succeeds();
    // The cache wants everything.
    node.read_complete(&genuine);
}

#[test]
fn a_dry_run_explains_why_a_path_is_left_out() {
    let (node, upstream) = skipping();
    let path = signed("policy-dry", &upstream);
    node.run_ok(&["push", "--dry-run", "main", &path])
        .prints("upstream-1");
}

#[test]
fn the_filter_belongs_to_a_cache_and_can_be_ignored() {
    let (node, upstream) = skipping();
    let cli = node.cli();
    cli.run_ok(&["cache", "create", "everything", "--public"]);
    let path = signed("policy-ignored", &upstream);
    let paths = || {
        node.usage()
            .caches
            .into_iter()
            .map(|cache| (cache.name.to_string(), cache.paths))
    };
    let count = |name: &str| paths().find(|(cache, _)| cache == name).expect("a cache").1;

    cli.run_ok(&["push", "main", &path]).prints("1 in upstream");
    cli.run_ok(&["push", "everything", &path])
        .prints("0 in upstream");
    assert_eq!((count("main"), count("everything")), (0, 1));
    cli.run_ok(&["push", "main", "--ignore-upstream-cache-filter", &path])
        .prints("0 in upstream");
    assert_eq!(count("main"), 1);
}
