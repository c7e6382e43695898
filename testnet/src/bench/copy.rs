//! End-to-end time of `nix copy --from` into an empty store.

use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use super::{Row, median, progress, timed};
use crate::corpus::{self, Closure};
use crate::nginx::Nginx;
use crate::nix::{KeyPair, NixClient};
use crate::node::TestNode;
use crate::program;

/// L1 from the node, and from nginx in each compression that people use.
pub(super) fn copy(repeat: u32) -> Vec<Row> {
    let closure = Closure::load("L1");
    let statics = ["none", "zstd", "xz"].map(|kind| StaticCache::of(&closure, kind));
    progress("push L1");
    let node = TestNode::start();
    node.push(&[&closure.root]).succeeds();
    let key = node.public_key("main");

    let mut ours = Vec::new();
    let mut theirs = vec![Vec::new(); statics.len()];
    for round in 1..=repeat {
        progress(&format!("copy L1 from each in turn, {round} of {repeat}"));
        ours.push(time_copy(&node.url("main"), &key, &closure));
        for (cache, times) in statics.iter().zip(&mut theirs) {
            times.push(time_copy(&cache.nginx.url(), &cache.key, &closure));
        }
    }
    let ours = median(ours);
    let mut theirs: Vec<(f64, &StaticCache)> =
        theirs.into_iter().map(median).zip(&statics).collect();
    theirs.sort_by(|a, b| a.0.total_cmp(&b.0));
    let what = "`nix copy --from` of L1 into an empty store, wall clock";
    let mut rows = theirs.into_iter().map(|(time, cache)| {
        Row::new(what, ours, "s").against(&format!("nginx, {}", cache.compression), time)
    });
    // The target applies to the fastest baseline.
    let fastest = rows.next().map(|row| row.at_most(1.05));
    fastest.into_iter().chain(rows).collect()
}

/// A file-based binary cache written by Nix. Reused across runs, because xz takes minutes.
pub(super) struct StaticCache {
    compression: &'static str,
    pub(super) nginx: Nginx,
    pub(super) key: String,
}

impl StaticCache {
    pub(super) fn of(closure: &Closure, compression: &'static str) -> StaticCache {
        let dir = corpus::directory().join(format!("static-L1-{compression}"));
        let key = fs::read_to_string(dir.join("public-key")).unwrap_or_else(|_| {
            progress(&format!("make a static cache, {compression}"));
            fill(&dir, closure, compression)
        });
        StaticCache {
            compression,
            nginx: Nginx::serve(&dir),
            key,
        }
    }
}

/// Fills a static cache and returns its public key. The key file marks the cache as complete.
fn fill(dir: &Path, closure: &Closure, compression: &str) -> String {
    let _ = fs::remove_dir_all(dir);
    fs::create_dir_all(dir).expect("make a directory");
    let key = KeyPair::generate("static-1");
    let url = format!(
        "file://{}?compression={compression}&parallel-compression=true&secret-key={}",
        dir.display(),
        key.secret_file()
    );
    let nix = NixClient::host();
    // Takes longer than any program of a test may run.
    let mut copy = nix.command("nix", &["copy", "--to", &url, &closure.root]);
    let status = copy.stderr(Stdio::null()).status().expect("run nix");
    assert!(status.success(), "nix copy --to {url}");
    fs::write(dir.join("public-key"), &key.public).expect("write the key");
    key.public
}

/// Seconds until the closure is in an empty store, in a directory that was never used before.
pub(super) fn time_copy(url: &str, key: &str, closure: &Closure) -> f64 {
    let nix = NixClient::empty().substituter(url).trusting(key);
    // Earlier writes must not slow this copy down.
    program::run(Command::new("sync").args(["--file-system", "/"])).succeeds();
    timed(|| nix.copy_from(url, &[&closure.root]).succeeds())
}
