//! Whether the owner of this machine lets Nix follow new caches, and the caches that are not new.
//!
//! **Shape** of the file: `yes` or `no`, then the caches that were added once, one on each line. So a
//! cache that the owner takes out again stays out.

use std::fs;

use attic_store::CacheName;

use crate::exit::Result;
use crate::system::changes::Changes;

pub(crate) struct NewCaches {
    pub(crate) is_agreed: bool,
    pub(crate) known: Vec<CacheName>,
}

impl NewCaches {
    /// `None` if the owner has not answered.
    pub(crate) fn read() -> Option<NewCaches> {
        let text = fs::read_to_string(FILE).ok()?;
        let mut words = text.split_whitespace();
        Some(NewCaches {
            is_agreed: words.next()? == "yes",
            known: words.filter_map(|word| word.parse().ok()).collect(),
        })
    }

    pub(crate) fn write(&self, changes: &Changes) -> Result<()> {
        let answer = if self.is_agreed { "yes" } else { "no" };
        let lines = std::iter::once(answer).chain(self.known.iter().map(CacheName::as_str));
        let text = Vec::from_iter(lines).join("\n") + "\n";
        changes.write(FILE, text.as_bytes(), 0o644).map(drop)
    }

    pub(crate) fn forget(changes: &Changes) -> Result<()> {
        changes.remove(DIR)
    }
}

/// Not in the data directory, which the node can write.
const DIR: &str = "/var/lib/attic-node-follow";
const FILE: &str = "/var/lib/attic-node-follow/new-caches";
