//! Tests that a path argument resolves to the same store path as in `nix path-info`.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::Path;

use crate::args::StorePathArg;
use crate::nix::LocalStore;

const TOOL: &str = "psz32zc269jz40cx0spbf4rz4k0q39dj-tool";
const PROFILE: &str = "0c5b8vw40d1178xlpddw65q9gf1h2186-user-environment";
const LINK: &str = "29xhggy4l2pb6fyjjcap9v8g2fpa1k81-link";

/// Creates a home with a profile that links to another package's program.
fn home(dir: &Path) {
    let store = dir.join("root/nix/store");
    for name in ["bin", "share"] {
        fs::create_dir_all(store.join(PROFILE).join(name)).unwrap();
        fs::create_dir_all(store.join(TOOL).join(name)).unwrap();
    }
    let link = |to: &str, at: &Path| symlink(to, at).unwrap();
    let logical = |path: &str| format!("/nix/store/{path}");
    let program = logical(&format!("{TOOL}/bin/tool"));
    link(&program, &store.join(PROFILE).join("bin/tool"));
    fs::write(store.join(TOOL).join("bin/tool"), "").unwrap();
    link("tool", &store.join(TOOL).join("bin/alias"));
    link(&logical(TOOL), &store.join(LINK));
    let physical = |path: &str| store.join(path).display().to_string();
    link(&physical(PROFILE), &dir.join("profile-1-link"));
    link("profile-1-link", &dir.join("profile"));
    // A single-package profile links whole directories.
    link(&physical(&format!("{TOOL}/bin")), &dir.join("bin"));
    link(&logical(TOOL), &dir.join("result"));
    link(&logical(LINK), &dir.join("result-link"));
}

#[test]
fn a_program_in_a_profile_stands_for_its_own_package() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().canonicalize().unwrap();
    home(&dir);
    let store = LocalStore::named(&dir.join("root")).unwrap();
    for (argument, expected) in [
        ("profile/bin/tool", TOOL),
        ("profile", PROFILE),
        ("profile/", PROFILE),
        ("profile/share", PROFILE),
        ("bin/tool", TOOL),
        ("bin/alias", TOOL),
        ("result", TOOL),
        ("./bin/../result", TOOL),
        ("result-link", LINK),
    ] {
        let resolved = store.resolve(&dir.join(argument)).unwrap();
        assert_eq!(resolved.to_string(), expected, "{argument}");
        let text = dir.join(argument).display().to_string();
        let named: StorePathArg = text.parse().unwrap();
        assert_eq!(named.path, Some(resolved), "{argument}");
    }
    let around = format!("/nix/store/{PROFILE}/../{TOOL}/bin/tool");
    let resolved = store.resolve(Path::new(&around)).unwrap();
    assert_eq!(resolved.to_string(), TOOL);
}

/// A directory merely named like a store path must not determine the target of `rm`.
#[test]
fn the_folder_around_a_file_is_not_taken_for_a_store_path() {
    let dir = tempfile::tempdir().unwrap();
    let unpacked = dir.path().join(PROFILE);
    fs::create_dir(&unpacked).unwrap();
    symlink(format!("/nix/store/{TOOL}"), unpacked.join("result")).unwrap();
    let text = unpacked.join("result").display().to_string();
    let named: StorePathArg = text.parse().unwrap();
    assert_eq!(named.path.unwrap().to_string(), TOOL);
    assert!("absent".parse::<StorePathArg>().is_err());
}

#[test]
fn malformed_and_non_store_paths_get_different_errors() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalStore::named(dir.path()).unwrap();
    let error = |path: &str| store.resolve(Path::new(path)).unwrap_err().to_string();
    assert_eq!(error("/nix/store/x"), "/nix/store/x is not a store path");
    let outside = "/etc is not in /nix/store, and no link to something there";
    assert_eq!(error("/etc"), outside);
}

#[test]
fn a_path_in_quotes_is_refused_for_its_quotes() {
    let dir = tempfile::tempdir().unwrap();
    let store = LocalStore::named(dir.path()).unwrap();
    for (before, after) in [("\"", "\""), ("'", "'"), ("\"", "\","), ("[\"", "\"]")] {
        let quoted = format!("{before}/nix/store/{TOOL}{after}");
        let error = store.resolve(Path::new(&quoted)).unwrap_err().to_string();
        assert!(error.contains("has quotes"), "{error}");
        let error = quoted.parse::<StorePathArg>().unwrap_err();
        assert!(error.contains("has quotes"), "{error}");
    }
}
