//! Reads a store's SQLite database directly, to avoid running Nix. All functions block.

use std::collections::BTreeSet;

use attic_node_core::nix_store::database::{read_referrers, read_valid_paths};
use attic_store::StorePath;

use super::program::nix_command;
use super::{
    ARGUMENTS_MAX, Closure, LocalPath, LocalStore, NixError, QueryExtent, parse_paths, run,
};

impl LocalStore {
    /// `None` if the store is not local, or if the database cannot be read, changes meanwhile, has unknown columns or
    /// is missing one of the paths.
    pub(super) fn paths_in_database(
        &self,
        named: &BTreeSet<StorePath>,
        extent: QueryExtent,
    ) -> Option<Closure> {
        if !self.is_local {
            return None;
        }
        let valid = read_valid_paths(&self.state_dir.join("db/db.sqlite"), named, extent)?;
        let local = |path| self.local_path(path, named);
        let mut paths: Vec<LocalPath> = valid.into_iter().map(local).collect();
        if paths.iter().filter(|path| path.is_named).count() < named.len() {
            return None;
        }
        paths.sort_by(|a, b| a.info.path.cmp(&b.info.path));
        Some(Closure::new(self.store_dir.clone(), paths))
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
}
