//! `doctor`

use attic_node_core::api::CacheView;
use attic_node_core::api::insight::{Problem, Severity};
use attic_store::cache_name::CacheName;
use serde::Serialize;

use crate::args::DoctorArgs;
use crate::client::Client;
use crate::commands::share;
use crate::context::Context;
use crate::doctor::{describe, examine, in_use, prove, remembered_misses, unreachable};
use crate::exit::CliError;
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &DoctorArgs) -> Result<(), CliError> {
    let (ui, client) = (&context.ui, context.client()?);
    let report = Report::make(&client, args.cache.as_ref(), args.dry_run).await;
    if args.json {
        ui.json(&report)?;
    } else {
        report.print(ui)?;
        // Only the admin may see these.
        if let Ok(sharing) = client.sharing().await {
            share::print(ui, &sharing)?;
        }
    }
    report.outcome()
}

#[derive(Default, Serialize)]
pub(super) struct Report {
    passed: Vec<String>,
    problems: Vec<Problem>,
}

impl Report {
    /// Without a name, checks the caches that Nix is set to use, or else all.
    pub(super) async fn make(client: &Client, name: Option<&CacheName>, dry_run: bool) -> Report {
        let about = match client.about_with_clocks().await {
            Ok(about) => about,
            Err(error) => {
                return Report {
                    passed: Vec::new(),
                    problems: vec![unreachable(client, error)],
                };
            }
        };
        let mut caches = in_use(client, &about);
        if name.is_some() || caches.is_empty() {
            let all = about.caches.iter().map(|cache| &cache.view);
            caches = all
                .filter(|cache| name.is_none_or(|name| *name == cache.name))
                .collect();
        }
        let mut report = Report {
            passed: vec![format!("The node answers at {}", client.endpoint())],
            problems: examine(client, &about, &caches),
        };
        if caches.is_empty() {
            let remedy = "See `attic-node cache list`. A private cache needs a token.";
            report.problems.push(Severity::Error.of(
                "The node has no such cache that you may read",
                "",
                remedy,
            ));
        }
        if !dry_run && report.outcome().is_ok() {
            report.prove(client, &caches).await;
        }
        report.problems.extend(remembered_misses());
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

    pub(super) fn print(&self, ui: &Ui) -> Result<(), CliError> {
        let passed = self.passed.iter().map(|line| format!("✅ {line}"));
        passed
            .chain(self.problems.iter().map(describe))
            .try_for_each(|line| ui.data(line))
    }

    pub(super) fn outcome(&self) -> Result<(), CliError> {
        match self
            .problems
            .iter()
            .any(|problem| problem.severity == Severity::Error)
        {
            true => Err(CliError::Incomplete(
                "the cache does not work fully on this machine".to_owned(),
            )),
            false => Ok(()),
        }
    }
}
