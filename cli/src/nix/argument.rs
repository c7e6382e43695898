//! Follows the symlinks of a command-line argument, such as `./result`, to find the store path that it stands for.

use std::ffi::OsString;
use std::io;
use std::path::{Component, Path, PathBuf};

/// Whether a path has kept the quotes of JSON or of a shell. No store path contains one.
pub(crate) fn has_quotes(argument: &str) -> bool {
    argument.contains('"') || argument.starts_with('\'')
}

pub(crate) const HAS_QUOTES: &str = "has quotes: give the bare path, as `jq -r` prints it";

/// Follows `argument` link by link and returns the first match of `find`.
///
/// As in `nix path-info`, only the last component is followed, and only until `find` matches. A program in a profile
/// thus resolves to its own package, and a store path that is a symlink is not followed. A file under a symlinked
/// directory, like `result/bin/x`, is tried at its canonical path.
///
/// **Errors**: the argument does not exist, or its links lead nowhere.
///
/// **Source**: `Store::followLinksToStore` in Nix's `store-api.cc`.
pub(crate) fn follow_links<T>(
    argument: &Path,
    find: impl Fn(&Path) -> Option<T>,
) -> io::Result<Option<T>> {
    let mut path = normalize(&std::path::absolute(argument)?);
    for _ in 0..LINKS_MAX {
        if let Some(found) = find(&path) {
            return Ok(Some(found));
        }
        let Ok(target) = path.read_link() else {
            break;
        };
        path = normalize(&path.parent().unwrap_or(&path).join(target));
    }
    // A relative link inside a symlinked directory only resolves from its real location.
    let real = path.canonicalize().or_else(|_| argument.canonicalize())?;
    Ok(find(&real))
}

/// The first component of `path` below `dir`.
pub(crate) fn below(path: &Path, dir: &Path) -> Option<OsString> {
    match path.strip_prefix(dir).ok()?.components().next()? {
        Component::Normal(name) => Some(name.to_owned()),
        _ => None,
    }
}

/// Removes `.` and `..` from an absolute path lexically, as Nix does.
fn normalize(path: &Path) -> PathBuf {
    let mut normal = PathBuf::new();
    for part in path.components() {
        match part {
            Component::CurDir => {}
            Component::ParentDir => drop(normal.pop()),
            part => normal.push(part),
        }
    }
    normal
}

/// As many links as Linux follows.
const LINKS_MAX: usize = 40;
