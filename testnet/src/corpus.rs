//! Real store paths: closures made from Debian packages by `testnet/scripts/make-corpus.sh`.

use std::path::PathBuf;
use std::{env, fs};

use crate::program::user_cache;

/// Store paths that belong together.
#[derive(Clone, Debug)]
pub struct CorpusClosure {
    /// The path that references all others in the closure.
    pub root: String,
    /// All paths except the root.
    pub paths: Vec<String>,
}

impl CorpusClosure {
    /// The corpus `S`, `L1`, `L2`, `U1` or `U2` of this machine. Panics with a hint if it is missing: tests use
    /// no network.
    #[track_caller]
    pub fn load(name: &str) -> CorpusClosure {
        let read = |extension: &str| {
            let file = directory().join(format!("{name}.{extension}"));
            let hint = "hint: testnet/scripts/prepare.sh, with `bench` for more than S";
            fs::read_to_string(&file).unwrap_or_else(|error| panic!("{file:?}: {error}\n{hint}"))
        };
        let root = read("env").trim().to_owned();
        let paths = read("paths").lines().map(str::to_owned).collect();
        CorpusClosure { root, paths }
    }

    /// All its paths, the root last.
    pub fn all(&self) -> impl Iterator<Item = &str> {
        self.paths.iter().chain([&self.root]).map(String::as_str)
    }
}

/// The corpus directory: `ATTIC_NODE_CORPUS`, else `attic-node-corpus` in the user's cache
/// directory.
pub fn directory() -> PathBuf {
    if let Some(dir) = env::var_os("ATTIC_NODE_CORPUS") {
        return PathBuf::from(dir);
    }
    user_cache().join("attic-node-corpus")
}
