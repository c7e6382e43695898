//! `doctor`

use attic_node_core::api::CacheView;
use attic_node_core::api::insight::{Problem, Severity};
use attic_store::cache_name::CacheName;
use serde::Serialize;

use crate::args::setup::DoctorArgs;
use crate::client::Client;
use crate::commands::share;
use crate::context::Context;
use crate::doctor::{describe, examine, prove, remembered_misses, unchecked, unreachable};
use crate::exit::{Result, fail_with};
use crate::nix::effect::Settings;
use crate::system::service;
use crate::system::substituters::in_use;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &DoctorArgs) -> Result<()> {
    let (ui, client) = (&context.ui, context.client()?);
    let waiting = ui.wait("Checking the node and Nix");
    let report = Report::make(&client, args.cache.as_ref(), args.dry_run).await;
    drop(waiting);
    if args.json {
        ui.json(&report)?;
    } else {
        report.print(ui)?;
        // Only the admin may see these, and a node that hangs is not asked again.
        if !report.passed.is_empty()
            && let Ok(sharing) = client.sharing().await
        {
            share::print(ui, &sharing)?;
        }
    }
    report.outcome()
}

#[derive(Default, Serialize)]
pub(super) struct Report {
    passed: Vec<String>,
    problems: Vec<Problem>,
    /// Unknown if the node does not answer, or is of an older version.
    in_cluster: Option<bool>,
}

impl Report {
    /// Without a name, checks the caches that Nix is set to use, or else all.
    pub(super) async fn make(client: &Client, name: Option<&CacheName>, dry_run: bool) -> Report {
        let mut report = Report::default();
        let about = match client.about_with_clocks().await {
            Ok(about) => about,
            Err(error) => {
                report.problems.push(unreachable(client, error));
                return report;
            }
        };
        let settings = Settings::of_user();
        let used = settings
            .iter()
            .flat_map(|settings| in_use(settings, client.endpoint(), &about));
        let mut caches = Vec::from_iter(used);
        if name.is_some() || caches.is_empty() {
            caches = about.caches.iter().map(|cache| &cache.view).collect();
            caches.retain(|cache| name.is_none_or(|name| *name == cache.name));
        }
        report.passed = vec![format!("The node answers at {}", client.endpoint())];
        report.in_cluster = about.in_cluster;
        report.problems = examine(client, &about, &settings, &caches);
        if caches.is_empty() {
            let title = "The node has no such cache that you may read";
            let remedy = "See `attic-node cache list`. A private cache needs a token.";
            report.problems.push(Severity::Error.of(title, "", remedy));
        }
        if !dry_run && report.outcome().is_ok() {
            report.prove(client, &caches).await;
        }
        if let Ok(settings) = &settings {
            if name.is_none() {
                report.problems.extend(unchecked(client, &about, settings));
            }
            report.problems.extend(remembered_misses(settings));
        }
        report
    }

    async fn prove(&mut self, client: &Client, caches: &[&CacheView]) {
        for cache in caches {
            match prove(client, cache).await {
                Ok(path) => self.passed.push(format!(
                    "Nix substitutes from \"{}\": it fetched {path}",
                    cache.name
                )),
                Err(problem) => self.problems.push(problem),
            }
        }
    }

    pub(super) fn print(&self, ui: &Ui) -> Result<()> {
        ui.lines(self.passed.iter().map(|line| format!("✅ {line}")))?;
        // First, since joining changes the caches that the problems below are about.
        let join = if service::is_installed() {
            "sudo attic-node install"
        } else {
            "attic-node join"
        };
        let remedy =
            format!("Join one with `{join} TICKET`, or start one with `attic-node invite`.");
        let alone = Severity::Notice.of("The node is in no cluster", "", remedy);
        ui.lines((self.in_cluster == Some(false)).then(|| describe(&alone)))?;
        ui.lines(self.problems.iter().map(describe))
    }

    pub(super) fn outcome(&self) -> Result<()> {
        let mut problems = self.problems.iter();
        let is_broken = problems.any(|problem| problem.severity == Severity::Error);
        fail_with(is_broken.then_some("the cache does not work fully on this machine"))
    }
}
