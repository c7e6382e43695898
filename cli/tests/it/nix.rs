//! Tests reading the local Nix store through the real `nix`, in a chroot store that belongs to the test.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;
use std::process::Command;

use attic_node_cli::nix::{LocalStore, NixError, QueryExtent};
use attic_store::StorePath;
use tempfile::TempDir;

use crate::program::succeed;
use crate::tree::{dump_nar, odd_tree};

/// A store with one path in it.
struct ChrootStoreFixture {
    dir: TempDir,
    path: StorePath,
}

impl ChrootStoreFixture {
    fn new() -> ChrootStoreFixture {
        let dir = tempfile::tempdir().unwrap();
        let tree = dir.path().join("tree");
        odd_tree(&tree);
        let mut nix = Command::new("nix");
        nix.args(["--extra-experimental-features", "nix-command", "--store"]);
        nix.arg(dir.path().join("root")).args(["store", "add-path"]);
        let text = String::from_utf8(succeed(nix.arg(tree).env("HOME", dir.path()))).unwrap();
        let path = StorePath::parse_full(&Default::default(), text.trim()).unwrap();
        ChrootStoreFixture { dir, path }
    }

    fn root(&self) -> PathBuf {
        self.dir.path().join("root")
    }

    fn store(&self) -> LocalStore {
        LocalStore::named(&self.root()).unwrap()
    }

    fn physical(&self) -> PathBuf {
        self.root().join("nix/store").join(self.path.to_string())
    }
}

#[test]
#[ignore = "needs Nix"]
fn a_chroot_store_returns_path_info_and_location() {
    let fixture = ChrootStoreFixture::new();
    for extent in [QueryExtent::Paths, QueryExtent::Closure] {
        let requested = [fixture.path.clone()].into();
        let closure = fixture.store().query(&requested, extent).unwrap();
        assert_eq!(closure.store_dir.as_str(), "/nix/store");
        let [path] = &closure.paths[..] else {
            panic!("one path: {closure:?}")
        };
        assert_eq!(path.info.path, fixture.path);
        assert_eq!(path.location, fixture.physical());
        assert!(path.info.ca.is_some());
        let nar = dump_nar(&path.location).unwrap();
        assert_eq!(nar.len() as u64, path.info.nar_size);
    }
}

#[test]
#[ignore = "needs Nix"]
fn arguments_are_resolved_to_the_path_they_mean() {
    let fixture = ChrootStoreFixture::new();
    let dir = fixture.dir.path();
    let logical = PathBuf::from(format!("/nix/store/{}", fixture.path));
    symlink(&logical, dir.join("result")).unwrap();
    symlink("result", dir.join("result-2")).unwrap();
    symlink(fixture.physical(), dir.join("physical")).unwrap();
    symlink(dir, dir.join("here")).unwrap();
    for argument in [
        logical.clone(),
        logical.join("modes/owner"),
        logical.join("does/not/exist"),
        fixture.physical(),
        fixture.physical().join("links/file"),
        dir.join("result"),
        dir.join("result-2"),
        dir.join("here/here/result"),
        dir.join("physical"),
        dir.join("physical/modes/owner"),
    ] {
        let resolved = fixture.store().resolve(&argument);
        assert_eq!(resolved.unwrap(), fixture.path, "{}", argument.display());
    }
}

#[test]
#[ignore = "needs Nix"]
fn non_store_paths_are_refused() {
    let fixture = ChrootStoreFixture::new();
    let dir = fixture.dir.path();
    symlink("loop", dir.join("loop")).unwrap();
    let store = fixture.store();
    fs::write(dir.join("file"), "").unwrap();
    let outside = ["/", "/etc", "/nix", "file"];
    let inside = ["/nix/store", "/nix/store/.links", "/nix/store/x"];
    for name in outside.into_iter().chain(inside) {
        let error = store.resolve(&dir.join(name)).expect_err(name);
        assert!(matches!(error, NixError::NotInStore(..)), "{error}");
    }
    for name in ["loop", "absent"] {
        let error = store.resolve(&dir.join(name)).expect_err(name);
        assert!(matches!(error, NixError::Read(..)), "{error}");
    }
}

/// Invalid paths are reported, are not fetched, and do not affect the rest of the query.
#[test]
#[ignore = "needs Nix"]
fn invalid_paths_are_reported_separately() {
    let fixture = ChrootStoreFixture::new();
    let absent = ["x", "x.drv"].map(|name| {
        let path = format!("00000000000000000000000000000000-{name}");
        path.parse::<StorePath>().unwrap()
    });
    for extent in [QueryExtent::Paths, QueryExtent::Closure] {
        let mut requested = BTreeSet::from(absent.clone());
        let none = fixture.store().query(&requested, extent).unwrap();
        assert_eq!((none.paths.len(), &none.invalid), (0, &requested));
        requested.insert(fixture.path.clone());
        let closure = fixture.store().query(&requested, extent).unwrap();
        assert_eq!(closure.invalid, BTreeSet::from(absent.clone()));
        let [path] = &closure.paths[..] else {
            panic!("one path: {closure:?}")
        };
        assert_eq!(path.info.path, fixture.path);
    }
}

#[test]
#[ignore = "needs Nix"]
fn an_empty_query_returns_no_paths() {
    let fixture = ChrootStoreFixture::new();
    let closure = fixture
        .store()
        .query(&BTreeSet::new(), QueryExtent::Closure);
    assert!(closure.unwrap().paths.is_empty());
}
