//! Reads a store's SQLite database directly, to avoid running Nix or to check its output. All functions block.

use std::collections::BTreeSet;

use attic_node_core::nix_store::database::{read_closure, read_referrers};
use attic_node_core::sys::sqlite;
use attic_store::{NarHash, StorePath};

use super::program::nix_command;
use super::{
    ARGUMENTS_MAX, Closure, LocalPath, LocalStore, NixError, QueryExtent, parse_paths, run,
};

impl LocalStore {
    /// Like [`LocalStore::query`] for a closure. It runs Nix if the store is not local, or if the database cannot be
    /// read, changes meanwhile, has unknown columns or is missing one of the paths.
    pub(crate) fn read_closure(&self, named: &BTreeSet<StorePath>) -> Result<Closure, NixError> {
        if !self.is_local {
            return self.query(named, QueryExtent::Closure);
        }
        let local = |path| self.local_path(path, named);
        let valid = read_closure(&self.state_dir.join("db/db.sqlite"), named);
        let mut paths: Vec<LocalPath> = valid.into_iter().flatten().map(local).collect();
        if paths.iter().filter(|path| path.is_named).count() < named.len() {
            return self.query(named, QueryExtent::Closure);
        }
        paths.sort_by(|a, b| a.info.path.cmp(&b.info.path));
        Ok(Closure::new(self.store_dir.clone(), paths))
    }

    /// The paths that refer to one of these. It runs Nix if the database cannot be read.
    pub(super) fn read_referrers(
        &self,
        paths: &BTreeSet<StorePath>,
    ) -> Result<BTreeSet<StorePath>, NixError> {
        let full = |path: &StorePath| path.full(&self.store_dir);
        let paths: Vec<String> = paths.iter().map(full).collect();
        let mut referrers = BTreeSet::new();
        if self.is_local
            && let Some(found) = read_referrers(&self.state_dir.join("db/db.sqlite"), &paths)
        {
            referrers.extend(parse_paths(found.iter().map(String::as_str))?);
            return Ok(referrers);
        }
        for group in paths.chunks(ARGUMENTS_MAX) {
            let mut command = nix_command("nix-store");
            command.args(["--query", "--referrers"]);
            command.args(&self.options).args(group);
            let printed = run("nix-store --query", &mut command)?;
            referrers.extend(parse_paths(printed.lines())?);
        }
        Ok(referrers)
    }

    /// Whether this store has the paths of `closure`. Another store may have the same paths with other contents, so
    /// their hashes are compared too, if the database is readable.
    pub(crate) fn contains_closure(&self, closure: &Closure) -> bool {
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
