//! Recognises a *working tree*: a checkout that evaluation has copied into the Nix store together with its user's own
//! files, as `src = ./.` does. Those files may hold passwords. No colleague can use what is built from such a tree,
//! because the store path depends on them. Blocks on the disk.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::time::Duration;

use ignore::Match;
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use crate::sys::expiring_map::ExpiringSet;

/// What shows a tree to be a working tree. Names are relative to the tree.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PersonalFile {
    /// `.git` or its like.
    Repository(String),
    /// `.env` or `.env.local`.
    Variables(String),
    Ignored {
        name: String,
        pattern: String,
    },
    /// A `.gitignore`, which may name personal files.
    Unreadable(String),
}

impl PersonalFile {
    /// A clause about the tree.
    pub fn describe(&self) -> String {
        match self {
            Self::Repository(name) | Self::Variables(name) => format!("has the file {name}"),
            Self::Ignored { name, pattern } => {
                format!("has the file {name}, matched by `{pattern}` in its {GITIGNORE}")
            }
            Self::Unreadable(name) => format!("has a {name} that cannot be read"),
        }
    }

    /// How the project gets its later builds shared.
    pub fn remedy(&self) -> String {
        match self {
            Self::Repository(_) => "build the project as a flake in git".to_owned(),
            Self::Variables(name) | Self::Ignored { name, .. } => {
                // The nearest file decides.
                let gitignore = Path::new(name).with_file_name(GITIGNORE);
                let mut pattern = String::new();
                for character in name.rsplit('/').next().unwrap_or(name).chars() {
                    if matches!(character, '[' | '*' | '?' | '\\') {
                        pattern.push('\\');
                    }
                    pattern.push(character);
                }
                format!(
                    "filter that file out of the source, or if git tracks it, add `!{pattern}` to {}",
                    gitignore.display()
                )
            }
            Self::Unreadable(name) => format!("shorten {name}, and save it as UTF-8"),
        }
    }
}

/// Finds what shows `tree` to be a working tree. Below the top only files of variables count, since many repositories
/// track some ignored file at some depth.
pub(super) fn find_personal_file(tree: &Path) -> Option<PersonalFile> {
    if CLEAN_TREES.contains(&tree.to_owned()) {
        return None;
    }
    let found = find_at_top(tree).or_else(|| find_ignored_variables(tree));
    if found.is_none() {
        CLEAN_TREES.insert(tree.to_owned());
    }
    found
}

fn find_at_top(tree: &Path) -> Option<PersonalFile> {
    let patterns = read_gitignore(tree);
    let mut found = Vec::new();
    if patterns.is_none() {
        found.push(PersonalFile::Unreadable(GITIGNORE.to_owned()));
    }
    let patterns = patterns.unwrap_or_else(Gitignore::empty);
    for entry in fs::read_dir(tree).ok()?.flatten() {
        let name = entry.file_name().to_string_lossy().into_owned();
        let is_dir = entry.file_type().is_ok_and(|kind| kind.is_dir());
        match patterns.matched(&name, is_dir) {
            _ if REPOSITORIES.contains(&name.as_str()) => {
                found.push(PersonalFile::Repository(name))
            }
            // The file that ignores these may be outside the tree, so only an exception by name clears them.
            Match::Whitelist(glob) if glob.original().trim_end().ends_with(&name) => {}
            _ if VARIABLES.contains(&name.as_str()) => found.push(PersonalFile::Variables(name)),
            Match::Ignore(glob) if is_dir || !holds_no_secret(&name) => {
                let pattern = glob.original().to_owned();
                found.push(PersonalFile::Ignored { name, pattern });
            }
            Match::Ignore(_) | Match::Whitelist(_) | Match::None => {}
        }
    }
    found.into_iter().min()
}

/// Whether a file is one that projects track, or that an archive adds, although a broad pattern matches it.
fn holds_no_secret(name: &str) -> bool {
    HARMLESS_NAMES.contains(&name) || HARMLESS_ENDINGS.iter().any(|ending| name.ends_with(ending))
}

fn find_ignored_variables(tree: &Path) -> Option<PersonalFile> {
    let mut found = Vec::new();
    let mut dirs = vec![tree.to_owned()];
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).into_iter().flatten().flatten() {
            if entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                dirs.push(entry.path());
            } else if dir != tree && VARIABLES.iter().any(|name| entry.file_name() == *name) {
                found.extend(check_ignored(tree, &entry.path()));
            }
        }
    }
    found.into_iter().min()
}

/// As in git, the nearest `.gitignore` that mentions the file decides.
fn check_ignored(tree: &Path, file: &Path) -> Option<PersonalFile> {
    let name_of = |path: &Path| {
        path.strip_prefix(tree)
            .unwrap_or(path)
            .display()
            .to_string()
    };
    for dir in file
        .ancestors()
        .skip(1)
        .take_while(|dir| dir.starts_with(tree))
    {
        let Some(patterns) = read_gitignore(dir) else {
            return Some(PersonalFile::Unreadable(name_of(&dir.join(GITIGNORE))));
        };
        match patterns.matched_path_or_any_parents(file.strip_prefix(dir).ok()?, false) {
            Match::Ignore(_) => return Some(PersonalFile::Variables(name_of(file))),
            Match::Whitelist(_) => return None,
            Match::None => {}
        }
    }
    None
}

/// The patterns of a directory, which need not have any. `None` if they cannot be read.
fn read_gitignore(dir: &Path) -> Option<Gitignore> {
    let file = dir.join(GITIGNORE);
    match file.symlink_metadata() {
        Ok(metadata) if metadata.is_file() && metadata.len() <= GITIGNORE_LEN_MAX => {}
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Some(Gitignore::empty()),
        Ok(_) | Err(_) => return None,
    }
    let bytes = fs::read(file).ok().filter(|bytes| !bytes.contains(&0))?;
    let text = String::from_utf8_lossy(&bytes);
    let mut builder = GitignoreBuilder::new(".");
    for line in text.trim_start_matches('\u{feff}').lines() {
        // Git takes braces literally. An invalid pattern matches nothing there either.
        let _ = builder.add_line(None, &line.replace('{', "[{]").replace('}', "[}]"));
    }
    builder.build().ok()
}

/// A tree in the store never changes, and that of nixpkgs takes a second to search.
static CLEAN_TREES: LazyLock<ExpiringSet<PathBuf>> =
    LazyLock::new(|| ExpiringSet::new(Duration::from_hours(24), 4096));

const GITIGNORE: &str = ".gitignore";
const GITIGNORE_LEN_MAX: u64 = 256 << 10;
const REPOSITORIES: [&str; 3] = [".git", ".hg", ".jj"];
const VARIABLES: [&str; 2] = [".env", ".env.local"];
const HARMLESS_NAMES: [&str; 10] = [
    GITIGNORE,
    ".editorconfig",
    ".git-revision",
    ".gitattributes",
    ".gitkeep",
    ".version",
    ".version-suffix",
    "go.sum",
    "npm-shrinkwrap.json",
    "programs.sqlite",
];
const HARMLESS_ENDINGS: [&str; 7] = [
    "-lock.json",
    "-lock.yaml",
    ".example",
    ".lock",
    ".lockb",
    ".sample",
    ".template",
];

#[cfg(test)]
mod tests {
    use super::*;

    /// `files` are separated by spaces. One that has `=` contains the text after it.
    fn name_found_in(gitignore: Option<&[u8]>, files: &str) -> Option<String> {
        let tree = tempfile::tempdir().unwrap();
        if let Some(text) = gitignore {
            fs::write(tree.path().join(GITIGNORE), text).unwrap();
        }
        for file in files.split(' ') {
            let (name, text) = file.split_once('=').unwrap_or((file, ""));
            let file = tree.path().join(name);
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
        find_personal_file(tree.path()).map(|found| match found {
            PersonalFile::Repository(name)
            | PersonalFile::Variables(name)
            | PersonalFile::Unreadable(name)
            | PersonalFile::Ignored { name, .. } => name,
        })
    }

    #[test]
    fn a_tree_is_personal_by_the_files_at_its_top() {
        let long = "generated/**/*.c\n".repeat(20_000);
        let rows = [
            (None::<&[u8]>, "main.c .env.example", None),
            (None, "main.c .env", Some(".env")),
            (None, ".git/HEAD .env", Some(".git")),
            (None, ".jj/repo", Some(".jj")),
            (Some(b"target\n"), ".git", Some(".git")),
            (Some(b"target\n"), ".env.local", Some(".env.local")),
            (Some(b"!.env\n"), ".env", None),
            (Some(b"*.o\n!.*\n"), ".env", Some(".env")),
            (Some(b"/target/\n"), "target/a", Some("target")),
            (Some(b"/target/\n"), "target", None),
            (Some(b"*.key\n"), "sub/a.key", None),
            (Some(b"*.key\n!test.key\n"), "test.key", None),
            (Some(b".*\n"), "main.c .version-suffix", None),
            (Some(b".env*\n*.lock\n"), ".env.example flake.lock", None),
            (Some(b"*.{c,h}\n"), "main.c", None),
            (Some(b"{a}\n"), "{a}", Some("{a}")),
            (Some(b"\xef\xbb\xbfkey\r\n"), "key", Some("key")),
            (Some(b"# Gr\xfc\xdfe\n[\nkey "), "key", Some("key")),
            (Some(b"\xff\xfek\0e\0y\0"), "key", Some(GITIGNORE)),
            (Some(long.as_bytes()), "main.c", Some(GITIGNORE)),
        ];
        for (gitignore, files, expected) in rows {
            assert_eq!(
                name_found_in(gitignore, files).as_deref(),
                expected,
                "{files}"
            );
        }
    }

    #[test]
    fn deeper_variables_count_if_the_tree_ignores_them() {
        for (files, expected) in [
            ("examples/.env", None),
            (".gitignore=.env api/v1/.env", Some("api/v1/.env")),
            (".gitignore=/.env api/.env", None),
            (".gitignore=local api/local/.env", Some("api/local/.env")),
            (
                "api/.gitignore=*.local api/.env.local",
                Some("api/.env.local"),
            ),
            (".gitignore=.env api/.gitignore=!.env api/.env", None),
        ] {
            assert_eq!(name_found_in(None, files).as_deref(), expected, "{files}");
        }
    }
}
