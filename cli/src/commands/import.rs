//! `import attic | nix-cache`: reads paths from attic or from a file-based binary cache, and pushes them to a node.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_node_core::sys::web::WebClient;
use attic_store::cache_name::CacheName;
use attic_store::signature::TrustedKeys;
use attic_store::store_path::{StoreDir, StorePath, StorePathHash};
use tokio::task::spawn_blocking;

use crate::args::import::{ImportNixCacheArgs, ImportOptions, ImportVerb};
use crate::client::Client;
use crate::commands::import::report::ImportReport;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::format::{chain, count};
use crate::import::static_cache::StaticCache;
use crate::import::{Entries, NarSource};
use crate::nix::{Closure, LocalPath};
use crate::push::plan::Tally;
use crate::push::{Event, Observer, Options, Plan, PlanOptions};
use crate::sending::{observer, report_skipped, report_too_large, warn_of_disclosed};
use crate::signals::interruptible;
use crate::ui::Ui;
use crate::ui::progress::CountingObserver;

mod attic;
mod report;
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
    let web = WebClient::new(tls, context.config()?.proxies());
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
        may_disclose: true,
        store_dir: source.store_dir.clone(),
        nars: Arc::new(source.clone()),
    };
    let mut seen = BTreeSet::new();
    let mut absent = BTreeSet::new();
    if args.paths.is_empty() {
        import.announce(&destination.cache, "there", roots.len() as u64)?;
        // Only one group is in memory at a time, with those of its references that no earlier group had.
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
    import.report.conclude()
}

/// One run of `import`.
struct Import<'a> {
    ui: &'a Ui,
    client: Client,
    how: ImportOptions,
    observer: Arc<dyn Observer>,
    report: ImportReport<'a>,
    /// The paths of the current cache whose upload failed. Their referrers fail too.
    lacking: BTreeSet<StorePath>,
}

/// The target cache and the source of its NARs.
struct Destination {
    cache: CacheName,
    /// False if the cache was not created because of `--dry-run`.
    exists: bool,
    /// Whether the source may have private paths that the cache makes public.
    may_disclose: bool,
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
            report: ImportReport::new(ui, how),
            lacking: BTreeSet::new(),
        })
    }

    fn announce(&mut self, cache: &CacheName, status: &str, paths: u64) -> Result<()> {
        self.lacking.clear();
        self.report.announce(cache, status, paths)
    }

    fn unusable(&mut self, argument: &str, reason: &str) {
        self.observer.event(&Event::Unusable(argument, reason));
        self.report
            .failed
            .push((argument.to_owned(), reason.to_owned()));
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
        };
        let mut plan = Plan::make(&self.client, &to.cache, closure, options).await?;
        if to.may_disclose {
            warn_of_disclosed(self.ui, &plan).await?;
        }
        self.report.count_removed(&plan.removed)?;
        let tally = Tally::of(plan.paths());
        report_skipped(&*self.observer, plan.paths());
        let refused = report_too_large(&*self.observer, plan.paths());
        self.report.cached += tally.cached;
        self.note_failed(refused);
        if self.how.dry_run {
            let missing = plan.to_send().cloned().collect();
            plan.abandon().await?;
            return self.explain(to, missing).await;
        }
        plan.nars = Some(Arc::clone(&to.nars));
        plan.lacking = self.lacking.clone();
        let bar = self.ui.wait("Importing");
        let done = self.report.imported;
        let total = self.report.expected().max(done + tally.send);
        bar.show("Importing", done, total);
        let observer = Arc::new(CountingObserver(Arc::clone(&self.observer), bar));
        let failed = plan.push(&Options::new(self.how.jobs), observer).await?;
        self.report.imported += tally.send - failed.len() as u64;
        self.note_failed(failed);
        Ok(())
    }

    fn note_failed(&mut self, paths: Vec<(StorePath, String)>) {
        for (path, reason) in paths {
            self.report.failed.push((path.to_string(), reason));
            self.lacking.insert(path);
        }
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
            self.report.explain(&info, failure)?;
        }
        Ok(())
    }
}

const UNLISTED: &str = "an HTTP cache cannot be listed; name the paths to import";
const ROOTS_AT_ONCE: usize = 1024;
