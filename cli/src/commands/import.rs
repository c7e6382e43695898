//! `import attic | nix-cache`

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_node_core::sys::web::Web;
use attic_store::cache_name::CacheName;
use attic_store::signature::TrustedKeys;
use attic_store::store_path::{StoreDir, StorePath, StorePathHash};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::args::import::{ImportNixCacheArgs, ImportOptions, ImportVerb};
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{chain, count};
use crate::import::static_cache::StaticCache;
use crate::import::{Entries, NarSource};
use crate::nix::{Closure, LocalPath};
use crate::push::plan::Tally;
use crate::push::private::PrivatePaths;
use crate::push::{Event, Observer, Options, Plan, PlanOptions};
use crate::sending::{explain_path, observer, report_skipped, report_too_large, warn_of_disclosed};
use crate::signals::interruptible;
use crate::ui::Ui;
use crate::ui::progress::CountingObserver;

mod attic;
mod target;

pub(super) async fn run(context: &Context, verb: ImportVerb) -> Result<()> {
    let import = async {
        match verb {
            ImportVerb::Attic(args) => attic::run(context, args).await,
            ImportVerb::NixCache(args) => nix_cache(context, args).await,
        }
    };
    interruptible(import).await
}

async fn nix_cache(context: &Context, args: ImportNixCacheArgs) -> Result<()> {
    let mut import = Import::new(context, args.how)?;
    let tls = context.authorities()?.client_config();
    let web = Web::new(tls, context.config()?.proxies());
    let source = StaticCache::open(&args.from, web).await?;
    let roots: Vec<StorePathHash> = match (args.paths.is_empty(), source.is_listable()) {
        (false, _) => args.paths.iter().map(|path| path.hash).collect(),
        (true, true) => {
            let source = source.clone();
            Vec::from_iter(spawn_blocking(move || source.all()).await??)
        }
        (true, false) => return Err(CliError::Usage(UNLISTED.to_owned())),
    };
    let to = import.client.cache(&args.to).await?;
    let trusted = TrustedKeys::new(args.signed_by);
    let destination = Destination {
        cache: to.name,
        exists: true,
        private: PrivatePaths::Report,
        store_dir: source.store_dir.clone(),
        nars: Arc::new(source.clone()),
    };
    let mut seen = BTreeSet::new();
    let mut absent = BTreeSet::new();
    if args.paths.is_empty() {
        import.announce(&destination.cache, "there", roots.len() as u64)?;
        // Memory holds one group with those of its references that no earlier group had.
        for group in roots.chunks(ROOTS_AT_ONCE) {
            let (found, missing) = source.closure(group, &mut seen, &trusted).await?;
            absent.extend(missing);
            import.paths(&destination, found).await?;
        }
    } else {
        let mut found;
        (found, absent) = source.closure(&roots, &mut seen, &trusted).await?;
        for path in args.paths {
            if absent.remove(&path.hash) {
                let reason = format!("{} does not have it", args.from);
                found.unusable.push((path.text, reason));
            }
        }
        let paths = (found.paths.len() + found.unusable.len()) as u64;
        import.announce(&destination.cache, "there", paths)?;
        import.paths(&destination, found).await?;
    }
    if !absent.is_empty() {
        import.ui.warn(format_args!(
            "{} that these refer to is not in {}: Nix needs another substituter for that",
            count(absent.len() as u64, "path"),
            args.from
        ));
    }
    import.conclude()
}

/// One run of `import`.
struct Import<'a> {
    ui: &'a Ui,
    client: Client,
    how: ImportOptions,
    observer: Arc<dyn Observer>,
    /// Paths imported, or that would be in a dry run.
    imported: u64,
    /// Paths that the sources have, as far as they are announced.
    announced: u64,
    /// Paths that were already cached.
    cached: u64,
    /// Paths that stay away, because they were removed or quarantined.
    removed: u64,
    /// Name and reason of each failure.
    failed: Vec<(String, String)>,
    /// The paths of the current cache whose upload failed. Their referrers fail too.
    lacking: BTreeSet<StorePath>,
}

/// The target cache and the source of its NARs.
struct Destination {
    cache: CacheName,
    /// False if the cache was not created because of `--dry-run`.
    exists: bool,
    private: PrivatePaths,
    store_dir: StoreDir,
    nars: Arc<dyn NarSource>,
}

impl<'a> Import<'a> {
    fn new(context: &'a Context, how: ImportOptions) -> Result<Import<'a>> {
        let ui = &context.ui;
        Ok(Import {
            ui,
            client: context.client()?,
            how,
            observer: observer(ui, how.json, true),
            imported: 0,
            announced: 0,
            cached: 0,
            removed: 0,
            failed: Vec::new(),
            lacking: BTreeSet::new(),
        })
    }

    /// Begins the import into a cache.
    fn announce(&mut self, cache: &CacheName, status: &str, paths: u64) -> Result<()> {
        self.lacking.clear();
        self.announced += paths;
        if self.how.json {
            return self.ui.json(&json!({
                "event": "cache", "cache": cache, "status": status, "paths": paths,
            }));
        }
        let paths = count(paths, "path");
        let verb = if self.how.dry_run {
            "Would import"
        } else {
            "Importing"
        };
        self.ui.note(format_args!(
            "⚙️ {verb} {paths} to \"{cache}\" ({status})..."
        ));
        Ok(())
    }

    fn unusable(&mut self, argument: &str, reason: &str) {
        self.observer.event(&Event::Unusable(argument, reason));
        self.failed.push((argument.to_owned(), reason.to_owned()));
    }

    /// Imports the found paths, or lists them in a dry run.
    ///
    /// **Errors**: node errors that affect more than one path.
    async fn paths(&mut self, to: &Destination, found: Entries) -> Result<()> {
        for (name, reason) in &found.unusable {
            self.unusable(name, reason);
        }
        if found.paths.is_empty() {
            return Ok(());
        }
        if !to.exists {
            return self.explain(to, found.paths).await;
        }
        let closure = Closure::new(to.store_dir.clone(), found.paths);
        let options = PlanOptions {
            ignore_upstream: true,
            recheck: false,
            dry_run: self.how.dry_run,
            skip_removed: true,
            private: to.private,
        };
        let mut plan = Plan::make(&self.client, &to.cache, closure, options).await?;
        warn_of_disclosed(self.ui, &plan);
        self.count_removed(&plan.removed)?;
        let tally = Tally::of(plan.paths());
        report_skipped(&*self.observer, plan.paths());
        let refused = report_too_large(&*self.observer, plan.paths());
        let named = |(path, reason): (StorePath, String)| (path.to_string(), reason);
        self.cached += tally.cached;
        self.lacking
            .extend(refused.iter().map(|(path, _)| path.clone()));
        self.failed.extend(refused.into_iter().map(named));
        if self.how.dry_run {
            let missing = plan.to_send().cloned().collect();
            plan.abandon().await?;
            return self.explain(to, missing).await;
        }
        plan.nars = Some(Arc::clone(&to.nars));
        plan.lacking = self.lacking.clone();
        let bar = self.ui.wait("Importing");
        let done = self.imported;
        let left = self.announced.saturating_sub(self.cached + self.removed);
        bar.show("Importing", done, left.max(done + tally.send));
        let observer = Arc::new(CountingObserver(Arc::clone(&self.observer), bar));
        let failed = plan.push(&Options::new(self.how.jobs), observer).await?;
        self.imported += tally.send - failed.len() as u64;
        self.lacking
            .extend(failed.iter().map(|(path, _)| path.clone()));
        self.failed.extend(failed.into_iter().map(named));
        Ok(())
    }

    fn count_removed(&mut self, paths: &[LocalPath]) -> Result<()> {
        self.removed += paths.len() as u64;
        if self.how.dry_run || self.how.json {
            for path in paths {
                let reason = Some("removed or quarantined");
                explain_path(self.ui, self.how.json, &path.info, "skip", reason)?;
            }
        }
        Ok(())
    }

    /// Prints the `--dry-run` report for paths missing from the cache.
    async fn explain(&mut self, to: &Destination, paths: Vec<LocalPath>) -> Result<()> {
        let nars = Arc::clone(&to.nars);
        let check = move |path: LocalPath| {
            let checked = nars.check_exists(&path).map_err(|error| chain(&error));
            (path.info, checked.err())
        };
        let checked = spawn_blocking(|| paths.into_iter().map(check).collect::<Vec<_>>());
        for (info, failure) in checked.await? {
            let status = if failure.is_some() { "fail" } else { "import" };
            explain_path(self.ui, self.how.json, &info, status, failure.as_deref())?;
            match failure {
                Some(reason) => self.failed.push((info.path.to_string(), reason)),
                None => self.imported += 1,
            }
        }
        Ok(())
    }

    fn conclude(self) -> Result<()> {
        let ui = self.ui;
        let how = self.how;
        let imported = self.imported;
        let cached = self.cached;
        let failed = self.failed;
        if how.json {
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
            let wanted = imported + cached + failed.len() as u64;
            let message = format!("{} of {wanted} not imported", failed.len());
            return Err(CliError::Incomplete(message));
        }
        match how {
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

const UNLISTED: &str = "an HTTP cache cannot be listed; name the paths to import";
const ROOTS_AT_ONCE: usize = 1024;
