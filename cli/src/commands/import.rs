//! `import attic | nix-cache`: reads paths from attic or from a file-based binary cache, and pushes them to a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_node_core::sys::tls::client_config;
use attic_node_core::sys::web::WebClient;
use attic_store::cache_name::CacheName;
use attic_store::signature::TrustedKeys;
use attic_store::store_path::{StoreDir, StorePath, StorePathHash};
use tokio::task::spawn_blocking;

use crate::args::import::{ImportCommand, ImportNixCacheArgs, ImportOptions};
use crate::client::Client;
use crate::commands::import::report::ImportReport;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::import::static_cache::{ImportTrust, StaticCache};
use crate::import::{NarSource, SourcePaths};
use crate::nix::program::NixRunError;
use crate::nix::settings::NixSettings;
use crate::nix::{Closure, LocalPath};
use crate::push::plan::DecisionTally;
use crate::push::{PlanOptions, PlannedPush, PushEvent, PushObserver, UploadOptions};
use crate::sending::{new_observer, report_skipped, report_too_large, warn_of_disclosed};
use crate::signals::interruptible;
use crate::ui::Ui;
use crate::ui::progress::PathCountBarObserver;

mod attic;
mod report;
mod target;

pub(super) async fn run(context: &Context, subcommand: ImportCommand) -> Result<()> {
    let import = async {
        match subcommand {
            ImportCommand::Attic(args) => attic::run(context, args).await,
            ImportCommand::NixCache(args) => import_nix_cache(context, args).await,
        }
    };
    interruptible(import).await
}

async fn import_nix_cache(context: &Context, args: ImportNixCacheArgs) -> Result<()> {
    let mut import = ImportRun::new(context, args.options)?;
    let tls = client_config(context.extra_certificates()?);
    let web = WebClient::new(tls, context.config()?.proxies());
    let source = StaticCache::open(&args.from, web).await?;
    let roots: Vec<StorePathHash> = match (args.paths.is_empty(), source.is_listable()) {
        (false, _) => args.paths.iter().map(|path| path.hash).collect(),
        (true, true) => {
            let source = source.clone();
            Vec::from_iter(spawn_blocking(move || source.all_hashes()).await??)
        }
        (true, false) => return Err(CliError::Usage(UNLISTED.to_owned())),
    };
    let to = import.client.cache(&args.to).await?;
    let trust = if !args.signed_by.is_empty() {
        ImportTrust::SignedBy(TrustedKeys::new(args.signed_by))
    } else if source.is_listable() {
        ImportTrust::All
    } else {
        trust_of_nix(&args.from)?
    };
    let destination = CacheImportJob {
        cache: to.name,
        exists: true,
        may_disclose: true,
        store_dir: source.store_dir.clone(),
        nars: Arc::new(source.clone()),
    };
    let mut seen = BTreeSet::new();
    let mut absent = BTreeSet::new();
    if args.paths.is_empty() {
        import.begin_cache(&destination.cache, "there", roots.len() as u64)?;
        // Only one group is in memory at a time, with those of its references that no earlier group had.
        for group in roots.chunks(ROOTS_AT_ONCE) {
            let (found, missing) = source.closure(group, &mut seen, &trust).await?;
            absent.extend(missing);
            import.import_paths(&destination, found).await?;
        }
    } else {
        let mut found;
        (found, absent) = source.closure(&roots, &mut seen, &trust).await?;
        for path in args.paths {
            if absent.remove(&path.hash) {
                let reason = format!("{} does not have it", args.from);
                found.unusable.push((path.text, reason));
            }
        }
        let paths = (found.paths.len() + found.unusable.len()) as u64;
        import.begin_cache(&destination.cache, "there", paths)?;
        import.import_paths(&destination, found).await?;
    }
    // Each lookup is a request, and most sources lack all of nixpkgs, so the first missing path ends the search.
    for hash in absent {
        let cache = &destination.cache;
        if !matches!(import.client.path(cache, hash).await, Ok(Some(_))) {
            import.ui.warn(format_args!(
                "these refer to paths that are neither in {} nor in \"{cache}\", such as {hash}: Nix needs another substituter for those",
                args.from
            ));
            break;
        }
    }
    import.report.finish()
}

/// The trust that this user's Nix has in the server at `url`. A machine without Nix trusts no key.
fn trust_of_nix(url: &str) -> Result<ImportTrust> {
    let settings = match NixSettings::of_user() {
        Ok(settings) => settings,
        Err(NixRunError::Start(_)) => NixSettings::default(),
        Err(error) => return Err(CliError::NixSettings(error)),
    };
    if settings.skips_signatures(url) {
        return Ok(ImportTrust::All);
    }
    Ok(ImportTrust::LikeNix(settings.trusted_keys()))
}

struct ImportRun<'a> {
    ui: &'a Ui,
    client: Client,
    options: ImportOptions,
    observer: Arc<dyn PushObserver>,
    report: ImportReport<'a>,
    /// The paths of the current cache whose upload failed. Their referrers fail too.
    failed_paths: BTreeSet<StorePath>,
}

struct CacheImportJob {
    cache: CacheName,
    /// False if the cache was not created because of `--dry-run`.
    exists: bool,
    /// Whether the source may have private paths that the cache makes public.
    may_disclose: bool,
    store_dir: StoreDir,
    nars: Arc<dyn NarSource>,
}

impl<'a> ImportRun<'a> {
    fn new(context: &'a Context, options: ImportOptions) -> Result<ImportRun<'a>> {
        let ui = &context.ui;
        Ok(ImportRun {
            ui,
            client: context.client()?,
            options,
            observer: new_observer(ui, options.json, true),
            report: ImportReport::new(ui, options),
            failed_paths: BTreeSet::new(),
        })
    }

    /// Starts on the next cache. `status` tells the user whether it is new, or "there" if it existed before.
    fn begin_cache(&mut self, cache: &CacheName, status: &str, paths: u64) -> Result<()> {
        self.failed_paths.clear();
        self.report.begin_cache(cache, status, paths)
    }

    fn record_unusable(&mut self, argument: &str, reason: &str) {
        self.observer.event(&PushEvent::Failed(argument, reason));
        let failure = (argument.to_owned(), reason.to_owned());
        self.report.failed.push(failure);
    }

    /// Has the node plan which of the found paths it is missing, and uploads those, or lists them in a dry run.
    ///
    /// **Errors**: node errors that affect more than one path.
    async fn import_paths(&mut self, to: &CacheImportJob, found: SourcePaths) -> Result<()> {
        for (name, reason) in &found.unusable {
            self.record_unusable(name, reason);
        }
        if found.paths.is_empty() {
            return Ok(());
        }
        if !to.exists {
            return self.explain(to, found.paths).await;
        }
        let closure = Closure::new(to.store_dir.clone(), found.paths);
        // An import also copies paths that upstream caches have, but does not bring back those that were removed here.
        let plan_options = PlanOptions {
            ignore_upstream: true,
            recheck: false,
            dry_run: self.options.dry_run,
            skip_removed: true,
        };
        let mut plan = PlannedPush::make(&self.client, &to.cache, closure, plan_options).await?;
        if to.may_disclose {
            warn_of_disclosed(self.ui, &plan).await?;
        }
        self.report.count_removed(&plan.removed)?;
        let tally = DecisionTally::from_plan(&plan.paths);
        report_skipped(&*self.observer, &plan.paths);
        let refused = report_too_large(&*self.observer, &plan.paths);
        self.report.cached += tally.cached;
        self.record_failed(refused);
        if self.options.dry_run {
            let missing = plan.to_send().cloned().collect();
            plan.abandon().await?;
            return self.explain(to, missing).await;
        }
        plan.nars = Some(Arc::clone(&to.nars));
        plan.failed_earlier = self.failed_paths.clone();
        let bar = self.ui.wait("Importing");
        let done = self.report.imported;
        let total = self.report.expected().max(done + tally.send);
        bar.show("Importing", done, total);
        let observer = Arc::new(PathCountBarObserver(Arc::clone(&self.observer), bar));
        let options = UploadOptions::new(self.options.jobs);
        let failed = plan.push(&options, observer).await?;
        self.report.imported += tally.send - failed.len() as u64;
        self.record_failed(failed);
        Ok(())
    }

    fn record_failed(&mut self, paths: Vec<(StorePath, String)>) {
        for (path, reason) in paths {
            self.report.failed.push((path.to_string(), reason));
            self.failed_paths.insert(path);
        }
    }

    /// Prints the `--dry-run` report for paths missing from the cache.
    async fn explain(&mut self, to: &CacheImportJob, paths: Vec<LocalPath>) -> Result<()> {
        let nars = Arc::clone(&to.nars);
        let check = move |path: LocalPath| {
            let checked = nars.check_exists(&path).map_err(|error| chain(&error));
            (path.info, checked.err())
        };
        let checked = spawn_blocking(|| paths.into_iter().map(check).collect::<Vec<_>>());
        for (info, failure) in checked.await? {
            self.report.explain(&info, failure)?;
        }
        Ok(())
    }
}

const UNLISTED: &str = "an HTTP cache cannot be listed; name the paths to import";
const ROOTS_AT_ONCE: usize = 1024;
