//! `import attic | nix-cache`

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::cache_name::CacheName;
use attic_store::signature::TrustedKeys;
use attic_store::store_path::{StoreDir, StorePathHash};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::args::{ImportHow, ImportNixCacheArgs, ImportVerb};
use crate::client::Client;
use crate::commands::push::report_skipped;
use crate::commands::sending::{observer, too_large};
use crate::commands::signals::Signals;
use crate::context::Context;
use crate::exit::CliError;
use crate::import::static_cache::StaticCache;
use crate::import::{Found, ImportError, Unusable};
use crate::nix::{Closure, LocalPath};
use crate::push::plan::{Planned, Verdict};
use crate::push::{Event, Held, Nars, Observer, Options, Plan, Purpose, Upstream};
use crate::ui::Ui;
use crate::ui::progress::Counted;
use crate::words::{bytes, chain, count};

mod attic;

/// Runs the import until it finishes or a signal arrives.
pub(super) async fn run(context: &Context, verb: ImportVerb) -> Result<(), CliError> {
    let mut signals = Signals::new();
    let import = async {
        match verb {
            ImportVerb::Attic(args) => attic::run(context, args).await,
            ImportVerb::NixCache(args) => nix_cache(context, args).await,
        }
    };
    tokio::select! {
        imported = import => imported,
        () = signals.next() => Err(CliError::Interrupted),
    }
}

async fn nix_cache(context: &Context, args: ImportNixCacheArgs) -> Result<(), CliError> {
    let mut import = Import::new(context, args.how)?;
    let source = StaticCache::open(&args.from).await?;
    let roots: BTreeSet<StorePathHash> = match (args.paths.is_empty(), source.is_listable()) {
        (false, _) => args.paths.iter().map(|path| path.hash).collect(),
        (true, true) => {
            let source = source.clone();
            blocking(move || source.all()).await?
        }
        (true, false) => return Err(CliError::Usage(UNLISTED.to_owned())),
    };
    let to = import.client.cache(&args.to).await?;
    let trusted = TrustedKeys::new(args.signed_by);
    let (mut found, mut absent) = source.closure(roots, &trusted).await?;
    for path in args.paths {
        if absent.remove(&path.hash) {
            found.unusable.push(Unusable {
                name: path.text,
                reason: format!("{} does not have it", args.from),
            });
        }
    }
    let paths = (found.paths.len() + found.unusable.len()) as u64;
    import.announce(&to.name, "there", paths)?;
    let destination = Destination {
        cache: to.name,
        exists: true,
        store_dir: source.store_dir().clone(),
        nars: Arc::new(source),
    };
    import.paths(&destination, found).await?;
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
    how: ImportHow,
    observer: Arc<dyn Observer>,
    /// Paths imported, or that would be in a dry run.
    imported: u64,
    /// Paths that were already cached.
    cached: u64,
    /// Name and reason of each failure.
    failed: Vec<(String, String)>,
}

/// The target cache and the source of its NARs.
struct Destination {
    cache: CacheName,
    /// False if the cache was not created because of `--dry-run`.
    exists: bool,
    store_dir: StoreDir,
    nars: Arc<dyn Nars>,
}

impl<'a> Import<'a> {
    fn new(context: &'a Context, how: ImportHow) -> Result<Import<'a>, CliError> {
        let ui = &context.ui;
        Ok(Import {
            ui,
            client: context.client()?,
            how,
            observer: observer(ui, how.json),
            imported: 0,
            cached: 0,
            failed: Vec::new(),
        })
    }

    /// Reports the start of a cache's import.
    fn announce(&self, cache: &CacheName, status: &str, paths: u64) -> Result<(), CliError> {
        if self.how.json {
            return self.ui.json(&json!({
                "event": "cache", "cache": cache, "status": status, "paths": paths,
            }));
        }
        let (paths, verb) = (count(paths, "path"), self.verb());
        self.ui.note(format_args!(
            "⚙️ {verb} {paths} to \"{cache}\" ({status})..."
        ));
        Ok(())
    }

    fn verb(&self) -> &'static str {
        match self.how.dry_run {
            true => "Would import",
            false => "Importing",
        }
    }

    /// Imports the found paths, or lists them in a dry run.
    ///
    /// **Errors**: node errors that affect more than one path.
    async fn paths(&mut self, to: &Destination, found: Found) -> Result<(), CliError> {
        for Unusable { name, reason } in found.unusable {
            self.observer.event(&Event::Unusable {
                argument: &name,
                reason: &reason,
            });
            self.failed.push((name, reason));
        }
        if found.paths.is_empty() {
            return Ok(());
        }
        if !to.exists {
            return self.explain(to, found.paths).await;
        }
        let closure = Closure {
            store_dir: to.store_dir.clone(),
            paths: found.paths,
            invalid: BTreeSet::new(),
        };
        let purpose = match self.how.dry_run {
            true => Purpose::DryRun,
            false => Purpose::Push,
        };
        let upstream = Upstream::Send;
        let plan = Plan::make(
            &self.client,
            &to.cache,
            closure,
            upstream,
            Held::Trust,
            purpose,
        );
        let plan = plan.await?;
        let is_cached = |planned: &&Planned| planned.verdict == Verdict::Cached;
        let cached = plan.paths().iter().filter(is_cached).count() as u64;
        let refused = too_large(plan.paths());
        for planned in plan.paths() {
            report_skipped(&*self.observer, planned);
        }
        for (path, reason) in &refused {
            self.observer.event(&Event::Failed { path, reason });
        }
        self.cached += cached;
        let wanted = plan.paths().len() as u64 - cached - refused.len() as u64;
        let refused = refused.into_iter();
        self.failed
            .extend(refused.map(|(path, reason)| (path.to_string(), reason)));
        if self.how.dry_run {
            let missing = plan
                .paths()
                .iter()
                .filter(|planned| matches!(planned.verdict, Verdict::Send { .. }));
            let missing = missing.map(|planned| planned.path.clone()).collect();
            plan.abandon().await?;
            return self.explain(to, missing).await;
        }
        let options = Options {
            jobs: self.how.jobs,
            compress_threads: None,
            logs: None,
        };
        let plan = plan.importing(Arc::clone(&to.nars));
        let bar = self.ui.wait("Importing");
        bar.show("Importing", 0, wanted);
        let failed = plan
            .push(&options, Arc::new(Counted(Arc::clone(&self.observer), bar)))
            .await?;
        self.imported += wanted - failed.len() as u64;
        let failed = failed.into_iter();
        self.failed
            .extend(failed.map(|(path, reason)| (path.to_string(), reason)));
        Ok(())
    }

    /// Prints the `--dry-run` report for paths missing from the cache.
    async fn explain(&mut self, to: &Destination, paths: Vec<LocalPath>) -> Result<(), CliError> {
        let nars = Arc::clone(&to.nars);
        let look = move || {
            let look = |path: LocalPath| {
                let looked = nars.look(&path).map_err(|error| chain(&error));
                (path.info, looked.err())
            };
            Ok(paths.into_iter().map(look).collect::<Vec<_>>())
        };
        for (info, trouble) in blocking(look).await? {
            let status = if trouble.is_some() { "fail" } else { "import" };
            if self.how.json {
                self.ui.json(&json!({
                    "event": "path", "path": info.path, "status": status, "reason": trouble,
                    "nar_size": info.nar_size,
                }))?;
            } else {
                let size = bytes(info.nar_size);
                let reason = trouble.as_deref().unwrap_or("not in the cache");
                self.ui
                    .data(format_args!("{status} {} ({size}): {reason}", info.path))?;
            }
            match trouble {
                Some(reason) => self.failed.push((info.path.to_string(), reason)),
                None => self.imported += 1,
            }
        }
        Ok(())
    }

    /// Prints the summary.
    ///
    /// **Errors**: [`CliError::Incomplete`] if anything was not imported.
    fn conclude(self) -> Result<(), CliError> {
        let Import {
            ui,
            how,
            imported,
            cached,
            failed,
            ..
        } = self;
        if how.json {
            ui.json(&json!({
                "event": "done", "imported": imported, "cached": cached, "failed": failed.len(),
            }))?;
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
            ImportHow { json: true, .. } => {}
            ImportHow { dry_run: true, .. } => ui.note(format_args!(
                "{} to import, {cached} already there; nothing was imported",
                count(imported, "path")
            )),
            ImportHow { .. } => ui.note(format_args!(
                "✅ All done! ({imported} imported, {cached} already there)"
            )),
        }
        Ok(())
    }
}

/// Runs disk I/O on a blocking thread.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ImportError> + Send + 'static,
) -> Result<T, CliError> {
    let done = spawn_blocking(work).await;
    Ok(done.map_err(|_| CliError::Interrupted)??)
}

const UNLISTED: &str = "an HTTP cache cannot be listed; name the paths to import";
