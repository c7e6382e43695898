//! Counts and prints what `import` has done.

use std::sync::Arc;

use attic_store::CacheName;
use serde_json::json;
use tokio::task::spawn_blocking;

use super::{CacheImportJob, ImportRun};
use crate::args::import::ImportOptions;
use crate::exit::{CliError, Result};
use crate::format::{chain, count};
use crate::nix::LocalPath;
use crate::sending::print_dry_run_line;

#[derive(Default)]
pub(super) struct ImportCounts {
    /// Paths imported, or that would be in a dry run.
    pub(super) imported: u64,
    /// Paths that the source has, in the caches that were begun so far.
    source_paths: u64,
    /// Paths that the node's cache had already.
    pub(super) cached: u64,
    /// Paths that are skipped because somebody has removed them from the node's cache, with `rm` or `quarantine`.
    removed: u64,
    /// Name and reason of each failure.
    pub(super) failed: Vec<(String, String)>,
}

impl ImportRun<'_> {
    /// Starts on the next cache. `status` is a word for the user that says whether the node had that cache before.
    pub(super) fn begin_cache(
        &mut self,
        cache: &CacheName,
        status: &str,
        paths: u64,
    ) -> Result<()> {
        self.failed_paths.clear();
        self.counts.source_paths += paths;
        if self.options.json {
            return self.ui.json(&json!({
                "event": "cache", "cache": cache, "status": status, "paths": paths,
            }));
        }
        let paths = count(paths, "path");
        let verb = if self.options.dry_run {
            "Would import"
        } else {
            "Importing"
        };
        self.ui.note(format_args!(
            "⚙️ {verb} {paths} to \"{cache}\" ({status})..."
        ));
        Ok(())
    }

    /// The total for the progress bar: the source paths that are not known to be cached or removed.
    pub(super) fn expected(&self) -> u64 {
        let skipped = self.counts.cached + self.counts.removed;
        self.counts.source_paths.saturating_sub(skipped)
    }

    /// Reports, in a dry run, the paths that the cache is missing, and whether they could be imported.
    pub(super) async fn explain(
        &mut self,
        to: &CacheImportJob,
        paths: Vec<LocalPath>,
    ) -> Result<()> {
        let nars = Arc::clone(&to.nars);
        let check = move |path: LocalPath| {
            let checked = nars.check_exists(&path).map_err(|error| chain(&error));
            (path.info, checked.err())
        };
        let checked = spawn_blocking(|| paths.into_iter().map(check).collect::<Vec<_>>());
        for (info, failure) in checked.await? {
            let status = if failure.is_some() { "fail" } else { "import" };
            let reason = failure.as_deref();
            print_dry_run_line(self.ui, self.options.json, &info, status, reason)?;
            match failure {
                Some(reason) => self.counts.failed.push((info.path.to_string(), reason)),
                None => self.counts.imported += 1,
            }
        }
        Ok(())
    }

    pub(super) fn count_removed(&mut self, paths: &[LocalPath]) -> Result<()> {
        self.counts.removed += paths.len() as u64;
        if self.options.dry_run || self.options.json {
            for path in paths {
                let reason = Some("removed or quarantined");
                print_dry_run_line(self.ui, self.options.json, &path.info, "skip", reason)?;
            }
        }
        Ok(())
    }

    pub(super) fn finish(self) -> Result<()> {
        let ui = self.ui;
        let imported = self.counts.imported;
        let cached = self.counts.cached;
        let failed = self.counts.failed;
        if self.options.json {
            ui.json(&json!({
                "event": "done", "imported": imported, "cached": cached, "failed": failed.len(),
                "removed": self.counts.removed,
            }))?;
        }
        if self.counts.removed > 0 {
            ui.note(format_args!(
                "left out, since removed or quarantined here: {}; `attic-node push` brings a path back",
                count(self.counts.removed, "path")
            ));
        }
        for (name, reason) in &failed {
            ui.note(format_args!("not imported: {name}: {reason}"));
        }
        if !failed.is_empty() {
            let total = imported + cached + failed.len() as u64;
            let message = format!("{} of {total} not imported", failed.len());
            return Err(CliError::Incomplete(message));
        }
        match self.options {
            ImportOptions { json: true, .. } => {}
            ImportOptions { dry_run: true, .. } => ui.note(format_args!(
                "{} to import, {cached} already there; nothing was imported",
                count(imported, "path")
            )),
            ImportOptions { .. } => ui.note(format_args!(
                "✅ All done! ({imported} imported, {cached} already there)"
            )),
        }
        Ok(())
    }
}
