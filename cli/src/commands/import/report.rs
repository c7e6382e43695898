//! Counts and prints what `import` has done.

use attic_store::{CacheName, PathInfo};
use serde_json::json;

use crate::args::import::ImportOptions;
use crate::exit::{CliError, Result};
use crate::format::count;
use crate::nix::LocalPath;
use crate::sending::print_dry_run_line;
use crate::ui::Ui;

pub(super) struct ImportReport<'a> {
    ui: &'a Ui,
    options: ImportOptions,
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

impl<'a> ImportReport<'a> {
    pub(super) fn new(ui: &'a Ui, options: ImportOptions) -> ImportReport<'a> {
        ImportReport {
            ui,
            options,
            imported: 0,
            source_paths: 0,
            cached: 0,
            removed: 0,
            failed: Vec::new(),
        }
    }

    /// Announces the next cache. `status` is a word for the user that says whether the node had that cache before.
    pub(super) fn begin_cache(
        &mut self,
        cache: &CacheName,
        status: &str,
        paths: u64,
    ) -> Result<()> {
        self.source_paths += paths;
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
        self.source_paths.saturating_sub(self.cached + self.removed)
    }

    /// Reports, in a dry run, a path that the cache is missing. `failure` says why it could not be imported.
    pub(super) fn explain(&mut self, info: &PathInfo, failure: Option<String>) -> Result<()> {
        let status = if failure.is_some() { "fail" } else { "import" };
        print_dry_run_line(self.ui, self.options.json, info, status, failure.as_deref())?;
        match failure {
            Some(reason) => self.failed.push((info.path.to_string(), reason)),
            None => self.imported += 1,
        }
        Ok(())
    }

    pub(super) fn count_removed(&mut self, paths: &[LocalPath]) -> Result<()> {
        self.removed += paths.len() as u64;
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
        let imported = self.imported;
        let cached = self.cached;
        let failed = self.failed;
        if self.options.json {
            ui.json(&json!({
                "event": "done", "imported": imported, "cached": cached, "failed": failed.len(),
                "removed": self.removed,
            }))?;
        }
        if self.removed > 0 {
            ui.note(format_args!(
                "left out, since removed or quarantined here: {}; `attic-node push` brings a path back",
                count(self.removed, "path")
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
