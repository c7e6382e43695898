//! Compares the NARs that the CLI writes with those of the real `nix-store --dump`.

use std::fs;
use std::ops::ControlFlow;
use std::os::unix::fs::symlink;
use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::Command;

use attic_node_core::nix_store::dump::{DumpError, dump, dump_and_check};

use crate::program::succeed;
use crate::tree::{dump_nar, file, noise, odd_tree};

fn check(path: &Path) {
    let real = succeed(Command::new("nix-store").arg("--dump").arg(path));
    let ours = dump_nar(path).unwrap();
    let differ = ours.iter().zip(&real).position(|(a, b)| a != b);
    assert_eq!(differ, None, "first difference in {}", path.display());
    assert_eq!(ours.len(), real.len(), "{}", path.display());
}

#[test]
#[ignore = "needs Nix"]
fn odd_trees_are_archived_as_nix_does() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("tree");
    odd_tree(&root);
    check(&root);
    for part in ["a", "empty", "links", "modes", "sizes/0", "d"] {
        check(&root.join(part));
    }
    check(&root.join("links/dangling"));
    check(&root.join("modes/owner"));
}

#[test]
#[ignore = "needs Nix"]
fn the_suffix_of_the_case_hack_is_left_out_if_nix_did() {
    let dir = tempfile::tempdir().unwrap();
    // The suffix changes the order of these names.
    for name in ["a", "bin/Tool", "bin/tool~nix~case~hack~1/x", "bin/tool2"] {
        file(dir.path(), name, name.as_bytes());
    }
    let [on, off] = ["true", "false"].map(|setting| {
        let mut command = Command::new("nix-store");
        command.args(["--option", "use-case-hack", setting, "--dump"]);
        succeed(command.arg(dir.path()))
    });
    assert_ne!(on, off);
    for real in [on, off] {
        let mut ours = Vec::new();
        let dumped = dump(dir.path(), Some(real.len() as u64), |bytes| {
            ours.extend_from_slice(bytes);
            ControlFlow::Continue(())
        });
        dumped.unwrap();
        assert!(ours == real);
    }
}

/// Nix counts the root as the first of 64 levels.
#[test]
fn a_tree_too_deep_for_nix_is_detected() {
    for (levels, expected) in [(1, false), (63, false), (64, true), (80, true)] {
        let dir = tempfile::tempdir().unwrap();
        let nested = |levels| dir.path().join(vec!["d"; levels].join("/"));
        fs::create_dir_all(nested(levels)).unwrap();
        let dumped = dump_and_check(dir.path(), None, |_| ControlFlow::Continue(())).unwrap();
        assert_eq!(
            dumped.refused_file,
            expected.then(|| nested(64)),
            "{levels}"
        );
    }
}

#[test]
#[ignore = "needs Nix"]
fn files_larger_than_the_read_buffer_are_archived_completely() {
    let dir = tempfile::tempdir().unwrap();
    file(dir.path(), "large", &noise(1, 9_000_001));
    check(&dir.path().join("large"));
}

#[test]
#[ignore = "needs Nix"]
fn a_sparse_file_reads_as_zeros() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("sparse");
    fs::File::create(&path).unwrap().set_len(5_000_000).unwrap();
    check(&path);
}

#[test]
fn unsupported_file_types_are_refused_by_name() {
    let dir = tempfile::tempdir().unwrap();
    let _socket = UnixListener::bind(dir.path().join("socket")).unwrap();
    let socket = dir.path().join("socket");
    let null = Path::new("/dev/null");
    for (root, file, kind) in [
        (dir.path(), &*socket, "socket"),
        (null, null, "character device"),
    ] {
        let expected = format!("{} is a {kind}, which no NAR can hold", file.display());
        assert_eq!(dump_nar(root).unwrap_err().to_string(), expected);
    }
    let error = dump_nar(&dir.path().join("absent")).unwrap_err();
    assert!(matches!(error, DumpError::Read { .. }));
}

/// procfs reports size 0 for this non-empty file, which simulates growth during the read.
#[cfg(target_os = "linux")]
#[test]
fn a_file_that_grows_during_the_dump_is_an_error() {
    let error = dump_nar(Path::new("/proc/self/status")).unwrap_err();
    assert!(matches!(error, DumpError::Changed { .. }), "{error}");
}

#[test]
fn a_sink_that_breaks_is_not_called_again() {
    let dir = tempfile::tempdir().unwrap();
    let root = dir.path().join("tree");
    odd_tree(&root);
    let full_len = dump_nar(&root).unwrap().len();
    for limit in [0, 24, 1000, full_len / 2] {
        let mut taken = 0;
        let mut broken = false;
        let ended = dump(&root, None, |bytes| {
            assert!(!broken);
            taken += bytes.len();
            broken = taken > limit;
            if broken {
                ControlFlow::Break(())
            } else {
                ControlFlow::Continue(())
            }
        });
        assert!(matches!(ended, Err(DumpError::Stopped)));
    }
}

#[test]
#[ignore = "needs Nix"]
fn links_are_not_followed() {
    let dir = tempfile::tempdir().unwrap();
    symlink("loop", dir.path().join("loop")).unwrap();
    check(&dir.path().join("loop"));
}
