//! Finds the files of separate debug information in a store path, so that a push can upload an index entry for each.
//! Debuggers fetch that entry, `debuginfo/<build id>.debug`, from a cache to find the NAR and file to download.

use std::fs;
use std::path::Path;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DebugFile {
    /// Build id, 40 lower-case hexadecimal digits.
    pub(super) build_id: String,
    /// The file's location relative to the store path. Nix's index calls this the `member` of the archive.
    pub(super) member: String,
}

/// The debug files under `lib/debug/.build-id` in `root`, sorted. Blocks on the disk. Read errors
/// are ignored; the push itself reports them.
///
/// **Source**: `index-debug-info` in Nix's `binary-cache-store.cc`.
pub(super) fn debug_files(root: &Path) -> Vec<DebugFile> {
    let dir = root.join("lib/debug/.build-id");
    // A symlink could lead outside the store path, so `root`, `lib`, `debug` and `.build-id` must be real directories.
    let mut parents = dir.ancestors().take(4);
    if !parents.all(|dir| dir.symlink_metadata().is_ok_and(|meta| meta.is_dir())) {
        return Vec::new();
    }
    let mut files = Vec::new();
    // A file is named `<first 2 digits of the build id>/<other 38 digits>.debug`.
    for start in names(&dir, |meta| meta.is_dir()) {
        for rest in names(&dir.join(&start), |meta| meta.is_file()) {
            let Some(digits) = rest.strip_suffix(".debug") else {
                continue;
            };
            if is_hex(&start, 2) && is_hex(digits, 38) {
                files.push(DebugFile {
                    build_id: format!("{start}{digits}"),
                    member: format!("lib/debug/.build-id/{start}/{rest}"),
                });
            }
        }
    }
    files.sort_by(|a, b| a.member.cmp(&b.member));
    files
}

fn names(dir: &Path, is_match: impl Fn(&fs::Metadata) -> bool) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let matching = entries.filter(|entry| entry.metadata().is_ok_and(|meta| is_match(&meta)));
    matching
        .filter_map(|entry| entry.file_name().into_string().ok())
        .collect()
}

fn is_hex(text: &str, len: usize) -> bool {
    let digit = |byte| matches!(byte, b'0'..=b'9' | b'a'..=b'f');
    text.len() == len && text.bytes().all(digit)
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn only_files_that_nix_would_index_are_found() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("root");
        let ids = root.join("lib/debug/.build-id");
        let rest = "0".repeat(38);
        for name in ["ab", "cd", "AB", "abc"] {
            fs::create_dir_all(ids.join(name)).unwrap();
            fs::write(ids.join(name).join(format!("{rest}.debug")), "x").unwrap();
        }
        fs::write(ids.join("ab/short.debug"), "x").unwrap();
        fs::write(ids.join("ab").join(&rest), "x").unwrap();
        let one = rest.replace('0', "1");
        symlink("elsewhere", ids.join(format!("ab/{one}.debug"))).unwrap();
        let matching = ["ab", "cd"].map(|start| DebugFile {
            build_id: format!("{start}{rest}"),
            member: format!("lib/debug/.build-id/{start}/{rest}.debug"),
        });
        assert_eq!(debug_files(&root), matching);

        let link = dir.path().join("link");
        symlink(&root, &link).unwrap();
        assert_eq!(debug_files(&link), []);
        assert_eq!(debug_files(&dir.path().join("absent")), []);
    }
}
