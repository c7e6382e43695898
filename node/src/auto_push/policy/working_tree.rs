//! Recognises a *working tree*: a checkout that evaluation has copied into the Nix store together with its user's own
//! files, as `src = ./.` does. Those files may hold passwords. No colleague can use what is built from such a tree,
//! because the store path depends on them. Blocks on the disk.

use std::fs;
use std::path::Path;

use ignore::gitignore::{Gitignore, GitignoreBuilder};

/// Names a file that shows `tree` to be a working tree. Only the top is examined: many repositories track an ignored
/// file at some depth, but hardly any at the top.
pub(super) fn find_personal_file(tree: &Path) -> Option<String> {
    let ignored = read_gitignore(tree);
    let mut found = Vec::new();
    for entry in fs::read_dir(tree).ok()?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        let is_personal = match (name.as_str(), &ignored) {
            (".git", _) | (".env", None) => true,
            // A pattern such as `.*` matches the file itself, which is tracked all the same.
            (GITIGNORE, _) | (_, None) => false,
            (_, Some(ignored)) => ignored.matched(&name, is_dir).is_ignore(),
        };
        if is_personal {
            found.push(name);
        }
    }
    found.into_iter().min()
}

fn read_gitignore(tree: &Path) -> Option<Gitignore> {
    let file = tree.join(GITIGNORE);
    // Git follows no link here.
    if !file.symlink_metadata().ok()?.is_file() {
        return None;
    }
    let bytes = fs::read(file).ok()?;
    let text = String::from_utf8_lossy(&bytes);
    let mut builder = GitignoreBuilder::new(".");
    for line in text.trim_start_matches('\u{feff}').lines() {
        // An invalid pattern matches nothing in git either.
        let _ = builder.add_line(None, line);
    }
    builder.build().ok()
}

const GITIGNORE: &str = ".gitignore";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tree_is_personal_by_the_files_at_its_top() {
        let rows = [
            (None::<&[u8]>, "main.c .env.example", None),
            (None, "main.c .env", Some(".env")),
            (None, ".git/HEAD", Some(".git")),
            (Some(b"target\n"), ".git", Some(".git")),
            (Some(b"target\n"), ".env", None),
            (Some(b"/target/\n"), "target/a", Some("target")),
            (Some(b"/target/\n"), "target", None),
            (Some(b"*.key\n"), "sub/a.key", None),
            (Some(b"*.key\n!test.key\n"), "test.key", None),
            (Some(b".*\n"), "main.c", None),
            (Some(b"\xef\xbb\xbf.env\r\n"), ".env", Some(".env")),
            (Some(b"# Gr\xfc\xdfe\n[\n.env "), ".env", Some(".env")),
            (Some(b"# .env\n"), ".env", None),
        ];
        for (gitignore, files, expected) in rows {
            let tree = tempfile::tempdir().unwrap();
            if let Some(text) = gitignore {
                fs::write(tree.path().join(GITIGNORE), text).unwrap();
            }
            for file in files.split(' ').map(|name| tree.path().join(name)) {
                fs::create_dir_all(file.parent().unwrap()).unwrap();
                fs::write(file, "").unwrap();
            }
            let found = find_personal_file(tree.path());
            assert_eq!(found.as_deref(), expected, "{gitignore:?} with {files}");
        }
    }
}
