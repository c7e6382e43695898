//! Compares what Nix has answered with the files and the database of a store. Blocking.

use attic_node_core::sys::sqlite;
use attic_store::hash::NarHash;

use super::{Closure, LocalPath, LocalStore};

impl LocalStore {
    /// Whether the paths of `closure` are in these directories. Another store may have the same
    /// paths with other contents, so their hashes are compared if the database is readable.
    pub(crate) fn holds(&self, closure: &Closure) -> bool {
        let exists = |path: &LocalPath| path.location.symlink_metadata().is_ok();
        let is_there = closure.store_dir == self.store_dir && closure.paths.iter().all(exists);
        is_there && self.has_registered(&closure.paths).unwrap_or(true)
    }

    fn has_registered(&self, paths: &[LocalPath]) -> Option<bool> {
        let database = sqlite::open(&self.state_dir.join("db/db.sqlite")).ok()?;
        let mut query = database
            .prepare("SELECT hash FROM ValidPaths WHERE path = ?")
            .ok()?;
        let is_registered = |LocalPath { info, .. }: &LocalPath| {
            let path = info.path.full(&self.store_dir);
            let hash = query.query_row([path], |row| row.get::<_, String>(0));
            hash.is_ok_and(|hash| hash.parse::<NarHash>().ok() == Some(info.nar_hash))
        };
        Some(paths.iter().all(is_registered))
    }
}
