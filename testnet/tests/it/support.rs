//! Set-up and assertions that tests of several subjects share.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use serde_json::Value;
use testnet::http::Response;
use testnet::nix::{NixClient, built_path};
use testnet::node::TestNode;
use testnet::program::ProgramOutcome;
use testnet::static_cache::StaticCache;
use testnet::sys::unix_time;
use testnet::upload::SyntheticUpload;

/// The status of the narinfo of a path in `main`.
#[track_caller]
pub(crate) fn narinfo_status(node: &TestNode, path: &str) -> u16 {
    node.narinfo("main", path).status
}

/// Tries to publish and returns whether the node had room. Refusals must be 507.
pub(crate) fn try_publish(node: &TestNode, upload: &SyntheticUpload) -> bool {
    upload.requests("main").into_iter().all(|request| {
        let response = node.send_as_admin(request);
        assert!(matches!(response.status, 201 | 507), "{response:?}");
        response.status == 201
    })
}

#[track_caller]
pub(crate) fn assert_serves(node: &TestNode, upload: &SyntheticUpload) {
    let path = upload.path();
    assert!(
        node.read_complete(&path) == upload.nar,
        "wrong bytes: {path}"
    );
}

#[track_caller]
pub(crate) fn assert_memory_below(node: &TestNode, limit: u64) {
    let peak = node.rss_peak();
    assert!(peak < limit, "the node needed {peak} bytes");
}

#[track_caller]
pub(crate) fn assert_within(started: Instant, limit: Duration, what: &str) {
    let took = started.elapsed();
    assert!(took < limit, "{what} took {took:?}");
}

/// The response without its `Date` header, to be compared with another.
pub(crate) fn without_date(mut response: Response) -> Response {
    response.headers.retain(|(name, _)| name != "date");
    response
}

pub(crate) fn json_lines(outcome: &ProgramOutcome) -> Vec<Value> {
    let parse = |line| serde_json::from_str(line).expect(line);
    outcome.lines().map(parse).collect()
}

/// Flips the bits of `mask` in one byte of a file, in place.
pub(crate) fn flip_bits(file: &Path, at: u64, mask: u8) {
    let file = File::options().read(true).write(true).open(file);
    let file = file.expect("open a file");
    let mut byte = [0];
    file.read_exact_at(&mut byte, at).expect("read a byte");
    file.write_all_at(&[byte[0] ^ mask], at).expect("write it");
}

/// Substitutes paths, then checks every byte of the store.
#[track_caller]
pub(crate) fn fetch_verified(nix: &NixClient, paths: &[&str]) {
    nix.realise(paths).succeeds();
    nix.verify_store();
}

/// Builds a path that was never built before, so it has no signatures from earlier runs.
pub(crate) fn fresh_path(nix: &NixClient, name: &str) -> String {
    let now = unix_time().as_nanos();
    let expression = format!("package \"{name}\" ''echo {now} > $out''");
    nix.build(&expression).remove(0)
}

/// A path in the host's store, and the only one that it refers to.
pub(crate) fn root_and_leaf(name: &str) -> (String, String) {
    let leaf = format!("run \"{name}-leaf\" \"echo x > $out\"");
    let root = built_path(&format!("{name}-root"), &format!("echo ${{{leaf}}} > $out"));
    let leaf = NixClient::host().query("--references", &[&root]).remove(0);
    (root, leaf)
}

/// A Nix whose own store has the closures of `roots`, copied by the host's Nix.
#[track_caller]
pub(crate) fn chroot_store_with(roots: &[&str]) -> NixClient {
    let nix = NixClient::empty();
    let to = format!("local?root={}", nix.physical_path("/").display());
    let args = [&["copy", "--no-check-sigs", "--to", &to], roots].concat();
    NixClient::host().run_ok("nix", &args);
    nix
}

/// A `file://` cache that Nix falls back to.
pub(crate) struct FallbackSubstituter(StaticCache);

impl FallbackSubstituter {
    pub(crate) fn with_paths(path: &str) -> FallbackSubstituter {
        let cache = StaticCache::serve("next-1");
        cache.add(&[path], "none");
        FallbackSubstituter(cache)
    }

    /// A Nix with an empty store that tries `url` first, and trusts `key` as well.
    pub(crate) fn behind(&self, url: &str, key: &str) -> NixClient {
        // By default, Nix prefers a `file://` cache.
        let next = format!("file://{}?priority=100", self.0.directory().display());
        let nix = NixClient::empty().substituter(&format!("{url} {next}"));
        nix.trusting(&format!("{key} {}", self.0.key.public))
    }
}
