//! Code shared by all commands that push: turns their options into a plan, and prints reports and warnings about it.
//! The paths of a private cache must not reach a public one by accident.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_node_core::api::{PLAN_PATHS_MAX, PushPlanReply};
use attic_node_core::auto_push::policy::attributes::QuarantineMatch;
use attic_store::cache_name::CacheName;
use attic_store::narinfo::PathInfo;
use attic_store::store_path::{StoreDir, StorePath};
use serde_json::json;
use tokio::task::spawn_blocking;

use crate::args::flags::CommonPushArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::Result;
use crate::format::{bytes, count};
use crate::machine::service;
use crate::nix::build_log::BuildLogs;
use crate::nix::{Closure, LocalStore, QueryExtent};
use crate::push::plan::{PlannedPushPath, SendDecision};
use crate::push::pushed_privately::PrivatePushRecords;
use crate::push::{PlanOptions, PlannedPush, PushError, PushEvent, PushObserver, UploadOptions};
use crate::ui::Ui;
use crate::ui::progress::{JsonLinesObserver, ProgressPrinter};

impl CommonPushArgs {
    pub(crate) fn local_store(&self) -> Result<LocalStore> {
        match &self.store {
            Some(store) => Ok(LocalStore::named(store)?),
            None => Ok(LocalStore::system()),
        }
    }

    pub(crate) fn extent(&self) -> QueryExtent {
        if self.no_closure {
            QueryExtent::Paths
        } else {
            QueryExtent::Closure
        }
    }

    pub(crate) fn sends_logs(&self) -> bool {
        self.filter.logs == Some(true) && !self.no_logs
    }

    pub(crate) fn upload_options(&self, store: &LocalStore) -> UploadOptions {
        UploadOptions {
            jobs: self.jobs,
            compress_threads: self.compress_threads,
            logs: self.sends_logs().then(|| BuildLogs::at(&store.log_dir)),
            state_dir: Some(store.state_dir.clone()),
            build_seconds: BTreeMap::new(),
        }
    }

    pub(crate) fn plan_options(&self) -> PlanOptions {
        PlanOptions {
            ignore_upstream: self.ignore_upstream_cache_filter,
            ..PlanOptions::default()
        }
    }

    /// Plans the push of the `selected` paths of `store`, without the excluded ones.
    pub(crate) async fn plan(
        &self,
        client: &Client,
        cache: &CacheName,
        store: &LocalStore,
        selected: Closure,
        options: PlanOptions,
    ) -> Result<PlannedPush> {
        if self.filter.is_empty() {
            return Ok(PlannedPush::make(client, cache, selected, options).await?);
        }
        // The filter also excludes paths that refer to an excluded one, so it needs the closure despite `--no-closure`.
        let closure = if self.no_closure {
            let infos = selected.paths.iter().map(|path| &path.info);
            let paths: BTreeSet<StorePath> = infos.map(|info| info.path.clone()).collect();
            let store = store.clone();
            spawn_blocking(move || store.query(&paths, QueryExtent::Closure)).await??
        } else {
            selected.clone()
        };
        let filter = self.filter.to_filter();
        Ok(PlannedPush::make_filtered(client, cache, selected, closure, &filter, options).await?)
    }
}

/// Creates the observer that prints a push's progress. It omits failures if the caller `lists_failures` at the end.
pub(crate) fn new_observer(ui: &Ui, json: bool, lists_failures: bool) -> Arc<dyn PushObserver> {
    if json {
        Arc::new(JsonLinesObserver(ui.clone()))
    } else {
        Arc::new(ProgressPrinter::new(ui.clone(), lists_failures))
    }
}

pub(crate) fn print_dry_run_line(
    ui: &Ui,
    json: bool,
    info: &PathInfo,
    status: &str,
    reason: Option<&str>,
) -> Result<()> {
    if json {
        return ui.json(&json!({
            "event": "path", "path": info.path, "status": status, "reason": reason,
            "nar_size": info.nar_size,
        }));
    }
    let size = bytes(info.nar_size);
    let reason = reason.unwrap_or("not in the cache");
    ui.data(format_args!("{status} {} ({size}): {reason}", info.path))
}

pub(crate) fn report_skipped(observer: &dyn PushObserver, plan: &[PlannedPushPath]) {
    for PlannedPushPath { path, decision } in plan {
        match decision {
            SendDecision::Cached => observer.event(&PushEvent::Cached(&path.info)),
            SendDecision::Upstream { key } => observer.event(&PushEvent::Upstream(&path.info, key)),
            SendDecision::Send { .. }
            | SendDecision::TooLarge { .. }
            | SendDecision::OverSizeCap { .. } => {}
        }
    }
}

/// Reports and returns the paths too large for the node, with reasons.
pub(crate) fn report_too_large(
    to: &dyn PushObserver,
    plan: &[PlannedPushPath],
) -> Vec<(StorePath, String)> {
    let failure = |PlannedPushPath { path, decision }: &PlannedPushPath| {
        let most = match decision {
            SendDecision::TooLarge { nar_size_max } => {
                format!("the node takes at most {}", bytes(*nar_size_max))
            }
            SendDecision::OverSizeCap { capacity, because } => {
                let limit = format!(
                    "at most {} fit below the size cap of the node (store.size-cap)",
                    bytes(*capacity)
                );
                match because {
                    Some(cause) => format!("{limit}; {cause}"),
                    None => limit,
                }
            }
            SendDecision::Send { .. } | SendDecision::Cached | SendDecision::Upstream { .. } => {
                return None;
            }
        };
        let reason = format!("NAR of {}; {most}", bytes(path.info.nar_size));
        to.event(&PushEvent::Failed(&path.info.path.to_string(), &reason));
        Some((path.info.path.clone(), reason))
    };
    plan.iter().filter_map(failure).collect()
}

/// Tells this machine's node, if it has one, which paths go from here to a private cache, so that it keeps them out of
/// public ones. If the cache belongs to a tenant, they would look like the tenant's own pushes.
/// They also go into `records`, for later pushes through another node.
pub(crate) async fn report_private_push(
    context: &Context,
    plan: &PlannedPush,
    records: Option<PrivatePushRecords>,
) {
    let hashes: Vec<_> = plan
        .cached_afterwards()
        .map(|info| *info.path.hash())
        .collect();
    if !plan.reply.is_private {
        // What a public cache has is no secret any more.
        if let Some(records) = records.filter(PrivatePushRecords::exist) {
            records.remove(&hashes);
        }
        return;
    }
    if let Some(Err(error)) = records.map(|records| records.add(&hashes)) {
        context.ui.warn(format_args!(
            "this machine cannot record that these paths are private: {error}"
        ));
    }
    for paths in hashes.chunks(PLAN_PATHS_MAX) {
        let Ok(node) = context.own_node_client() else {
            return;
        };
        if let Err(error) = node.remember_private(paths).await {
            if error.status().is_none() && service::is_set_up() {
                context.ui.warn(format_args!(
                    "this machine's node is off, and may later take these paths for public: once it runs, push them to \"{}\" again",
                    plan.cache
                ));
            }
            return;
        }
    }
}

/// Names the private paths that a push makes public.
pub(crate) async fn warn_of_disclosed(ui: &Ui, plan: &PlannedPush) -> Result<()> {
    for path in plan
        .disclosed_private_paths()
        .await
        .map_err(PushError::Client)?
    {
        ui.warn(format_args!(
            "{path} comes from a private cache: in \"{}\" it is public",
            plan.cache
        ));
    }
    Ok(())
}

/// Names the quarantined paths that a push brings back, unless Nix has built them again since.
pub(crate) fn warn_of_quarantined(ui: &Ui, plan: &PlannedPush) {
    for (path, quarantine) in plan.quarantined() {
        let local_copy = QuarantineMatch::compare(quarantine, Some(&path.clone().into()), None);
        if local_copy == QuarantineMatch::No {
            continue;
        }
        ui.warn(format_args!(
            "{} was quarantined: this push brings it back into \"{}\"",
            path.info.path, plan.cache
        ));
    }
}

pub(crate) fn print_nothing_built(ui: &Ui, cache: &CacheName) {
    ui.note("🤷 Nothing was built.");
    ui.hint(format_args!(
        "a result that this machine had already needs `attic-node push {cache} ./result`; in CI, run that before `ci finish`, or give the Action its input `paths`"
    ));
}

/// A hint about paths skipped because an upstream cache signed them; `None` if no path was.
pub(crate) fn upstream_skip_hint(plan: &[PlannedPushPath]) -> Option<String> {
    let key = |planned: &PlannedPushPath| match &planned.decision {
        SendDecision::Upstream { key } => Some(key.clone()),
        _ => None,
    };
    let keys: Vec<String> = plan.iter().filter_map(key).collect();
    let paths = count(keys.len() as u64, "path");
    let names: BTreeSet<String> = keys.into_iter().collect();
    (!names.is_empty()).then(|| {
        format!(
            "{paths} not pushed, because Nix can fetch paths signed by {} elsewhere; to push them too, add \
             --ignore-upstream-cache-filter",
            Vec::from_iter(names).join(" or ")
        )
    })
}

/// Checks that the node would accept a push to the cache.
pub(crate) async fn check_cache(context: &Context, cache: &CacheName) -> Result<()> {
    let store_dir = LocalStore::system().store_dir;
    empty_plan(&context.client()?, cache, &store_dir).await?;
    Ok(())
}

/// Plans a push of no paths, which shows whether the node would accept a push, and on what terms.
pub(crate) async fn empty_plan(
    client: &Client,
    cache: &CacheName,
    store_dir: &StoreDir,
) -> Result<PushPlanReply> {
    let nothing = Closure::new(store_dir.clone(), Vec::new());
    let options = PlanOptions {
        dry_run: true,
        ..PlanOptions::default()
    };
    Ok(PlannedPush::make(client, cache, nothing, options)
        .await?
        .reply)
}
