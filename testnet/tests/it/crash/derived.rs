//! A node starts and serves despite damage to optional or rebuildable files.

use std::fs;
use std::path::{Path, PathBuf};

use testnet::node::{ISOLATED, TestNode};
use testnet::seed::TestRng;
use testnet::served::NarReadResult;
use testnet::sys::files_below;
use testnet::upload::SyntheticUpload;

/// Files that cannot be rebuilt: packs, keys and membership files.
const IRREPLACEABLE: [&str; 8] = [
    "store/packs/",
    "keys/",
    // One of two copies must survive.
    "caches/main.toml.copy",
    "identity.key",
    "cluster/genesis",
    "cluster/certificate",
    "cluster/cluster.key",
    "cluster/owners/",
];

const WAYS: [&str; 5] = ["empty", "half", "zeros", "noise", "flipped"];

/// Regression test: 22 of 60 damaged data directories permanently prevented startup.
#[test]
fn damaged_rebuildable_files_do_not_prevent_startup() {
    let mut seed = TestRng::for_test("repairing derived");
    let mut node = TestNode::start_founder(ISOLATED);
    node.issue_token("somebody", &["--pull", "main"]);
    node.run_ok(&["invite"]);
    let uploads = SyntheticUpload::many(&mut seed, "derived", 8, 50_000);
    for upload in &uploads {
        node.publish("main", upload);
    }
    assert!(node.stop().success());
    let files = replaceable(node.data_dir());
    assert!(files.len() > 10, "{files:?}");
    for way in WAYS {
        for file in &files {
            damage(file, way, &mut seed);
        }
        node.start_again();
        for upload in &uploads {
            let read = node.read(&upload.path());
            assert_eq!(read, NarReadResult::Complete(upload.nar.clone()), "{way}");
        }
        let more = SyntheticUpload::random(&mut seed, "derived-more", 50_000);
        node.publish("main", &more);
        assert_eq!(
            node.read(&more.path()),
            NarReadResult::Complete(more.nar),
            "{way}"
        );
        assert!(node.stop().success(), "{way}");
    }
}

/// The rebuildable files in a data directory, sorted.
fn replaceable(dir: &Path) -> Vec<PathBuf> {
    let mut files = files_below(dir);
    let is_irreplaceable = |file: &PathBuf| {
        let name = file.strip_prefix(dir).expect("below it").to_string_lossy();
        IRREPLACEABLE.iter().any(|known| name.starts_with(known))
    };
    files.retain(|file| !is_irreplaceable(file));
    files
}

fn damage(file: &Path, way: &str, seed: &mut TestRng) {
    // Some files disappear between starts.
    let Ok(mut bytes) = fs::read(file) else {
        return;
    };
    match way {
        "empty" => bytes.clear(),
        "half" => bytes.truncate(bytes.len() / 2),
        "zeros" => bytes.fill(0),
        "noise" => bytes = seed.bytes(bytes.len()),
        _ if bytes.is_empty() => {}
        _ => {
            for _ in 0..3 {
                let at = seed.below(bytes.len() as u64) as usize;
                bytes[at] ^= 1 << seed.below(8);
            }
        }
    }
    fs::write(file, bytes).expect("write");
}
