//! Trees that Nix refuses to unpack.

use std::fs;
use std::ops::ControlFlow;

use attic_node_core::nix_store::dump::dump_and_check;

/// Nix counts the root as the first of 64 levels.
#[test]
fn a_tree_too_deep_for_nix_is_detected() {
    for (levels, wanted) in [(1, false), (63, false), (64, true), (80, true)] {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let deepest = root.join(vec!["d"; levels].join("/"));
        fs::create_dir_all(&deepest).unwrap();
        let dumped = dump_and_check(&root, |_| ControlFlow::Continue(())).unwrap();
        let refused = wanted.then(|| root.join(vec!["d"; 64].join("/")));
        assert_eq!(dumped.refused, refused, "{levels} levels");
    }
}
