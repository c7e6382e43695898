//! Runs the checks of `doctor`, and collects and prints their results. `install` ends with the same report.

use attic_node_core::api::CacheView;
use attic_node_core::api::command_hints::ShellContext;
use attic_node_core::api::inspect::{Problem, ProblemKind, Severity};
use attic_store::cache_name::CacheName;
use serde::Serialize;

use crate::client::Client;
use crate::doctor::path::{PathDiagnoser, RequestedPath};
use crate::doctor::settings::check_keys_current;
use crate::doctor::{
    build_once, check_negative_ttl, check_netrc_readable, check_tenant_keys, describe, examine,
    hidden_cache_notices, is_callers_cache, is_tenant, no_cluster_hint, prove, trim_for_terminal,
    unreachable, unused, unused_private_caches,
};
use crate::exit::{CliError, Result};
use crate::machine::build_hook;
use crate::machine::caches::{NodeCaches, in_use};
use crate::nix::settings::NixSettings;
use crate::ui::Ui;

#[derive(Clone, Default, Serialize)]
pub(crate) struct DoctorReport {
    /// Whether paths were checked, as opposed to caches.
    #[serde(skip)]
    pub(crate) is_of_path: bool,
    #[serde(skip)]
    is_for_tenant: bool,
    /// One line for each check that has passed. It is empty if the node has not responded.
    pub(crate) passed: Vec<String>,
    problems: Vec<Problem>,
    /// `None` if the node does not respond, or is of an older version.
    in_cluster: Option<bool>,
}

impl DoctorReport {
    /// Checks the node and the cache `name`. Without a name, checks the caches that Nix is set to use, or else all.
    pub(crate) async fn check_caches(
        shell: &ShellContext,
        client: &Client,
        name: Option<&CacheName>,
        dry_run: bool,
    ) -> Self {
        let mut report = Self::default();
        let about = match client.about_with_clocks().await {
            Ok(about) => about,
            Err(error) => {
                report.problems.push(unreachable(shell, client, error));
                return report;
            }
        };
        report.is_for_tenant = is_tenant(client, &about);
        let settings = NixSettings::of_user();
        let mut caches: Vec<_> = settings
            .iter()
            .flat_map(|settings| in_use(settings, client.endpoint(), &about))
            .collect();
        // Other people's caches are left out: a tenant with a token checks only those that the token has rights on.
        if name.is_some() || caches.is_empty() {
            let has_token = report.is_for_tenant && client.token_text().is_some();
            let selected = about.caches.iter().filter(|cache| match name {
                Some(name) => *name == cache.view.name,
                None if cache.view.tenant => has_token && is_callers_cache(&about, &cache.view),
                None => !has_token || cache.rights.has_any(),
            });
            caches = selected.map(|cache| &cache.view).collect();
        }
        report.passed = vec![format!("The node answers at {}", client.endpoint())];
        report.in_cluster = about.in_cluster;
        report.problems = examine(client, &about, &settings, &caches);
        let node = NodeCaches::of(client.endpoint(), &about);
        report.problems.extend(check_keys_current(&node));
        if caches.is_empty() && name.is_none() && report.is_for_tenant {
            let title = "You have no cache on this node yet";
            let hint =
                "Make one with `attic-node cache create NAME`, or ask the node's operator for one.";
            report.problems.push(Severity::Notice.of(title, "", hint));
        } else if caches.is_empty() {
            let title = "The node has no such cache that you may read";
            let hint = "See `attic-node cache list`. A private cache needs a token.";
            report.problems.push(Severity::Error.of(title, "", hint));
        }
        if !dry_run && report.to_result().is_ok() {
            report.test_fetch(shell, client, &caches).await;
        }
        if !dry_run && client.is_on_this_machine() && build_hook::is_on() {
            match build_once::check_hook() {
                Ok(()) => report.passed.push(
                    "Nix calls the build hook, so it waits for builds that members run".to_owned(),
                ),
                Err(problem) => report.problems.push(problem),
            }
        }
        if let Ok(settings) = &settings {
            let problems = &mut report.problems;
            if name.is_none() {
                problems.extend(hidden_cache_notices(client, &about, settings));
            }
            // The `unused` checks report the cluster's caches that Nix is not set to use.
            if name.is_none() && !report.is_for_tenant {
                problems.extend(unused(client, &about, settings));
                problems.extend(unused_private_caches(client, &about, settings));
            }
            if !report.is_for_tenant {
                problems.extend(check_tenant_keys(&about, settings));
            }
            let check_netrc = |cache: &&CacheView| check_netrc_readable(settings, cache);
            problems.extend(caches.iter().find_map(check_netrc));
            problems.extend(check_negative_ttl(settings));
        }
        report
    }

    /// Runs `check_caches` with `dry_run` set, so without a test path. If the node responds, it explains each path.
    pub(crate) async fn check_paths(
        shell: &ShellContext,
        client: &Client,
        viewer: &Client,
        subjects: &[RequestedPath],
        dry_run: bool,
    ) -> Result<Self> {
        let mut report = Self::check_caches(shell, client, None, true).await;
        report.is_of_path = true;
        report
            .problems
            .retain(|problem| problem.severity != Severity::Notice);
        // An untrusted key is only a warning here, since a path may have a content address or another signature.
        for problem in &mut report.problems {
            if problem.kind == ProblemKind::UntrustedKey {
                problem.severity = Severity::Warning;
            }
        }
        if report.passed.is_empty() {
            return Ok(report);
        }
        let about = client.about().await?;
        let settings = NixSettings::of_user().ok();
        let used: Vec<_> = settings
            .iter()
            .flat_map(|settings| in_use(settings, client.endpoint(), &about))
            .collect();
        // Advice must not lead to a tenant's cache, whose contents nobody has checked.
        let views = about.caches.iter().map(|cache| &cache.view);
        let mut caches: Vec<_> = views.collect();
        caches.retain(|cache| {
            let is_own = report.is_for_tenant && is_callers_cache(&about, cache);
            !cache.tenant || is_own || used.contains(cache)
        });
        caches.sort_by_key(|cache| !used.contains(cache));
        let diagnoser = PathDiagnoser {
            shell,
            client,
            viewer,
            is_admin: about.admin,
            dry_run,
            caches: &caches,
            settings: settings.as_ref(),
        };
        for subject in subjects {
            let (findings, problems) = diagnoser.explain_all(subject).await?;
            report.passed.extend(findings);
            report.problems.extend(problems);
        }
        Ok(report)
    }

    /// Checks, if the node responds, that a machine with the build hook also lets the other members have its own
    /// builds.
    pub(crate) async fn check_publishing(&mut self, viewer: &Client) {
        if !self.passed.is_empty() && viewer.is_on_this_machine() && build_hook::is_on() {
            self.problems
                .extend(build_once::check_builds_published(viewer).await);
        }
    }

    /// Has Nix fetch a new test path from each cache, which proves that substitution works.
    async fn test_fetch(&mut self, shell: &ShellContext, client: &Client, caches: &[&CacheView]) {
        for cache in caches {
            match prove(shell, client, cache).await {
                Ok(path) => self.passed.push(format!(
                    "Nix substitutes from \"{}\": it fetched {path}",
                    cache.name
                )),
                Err(problem) => self.problems.push(problem),
            }
        }
    }

    pub(crate) fn print(&self, ui: &Ui) -> Result<()> {
        let is_on_screen = ui.data_screen().is_some();
        for line in &self.passed {
            // A line about "it" is no check that has passed, but a fact about the path that the line above names.
            let is_fact = line.starts_with("It ") || line.starts_with("Its ");
            let mark = if is_fact && is_on_screen { "  " } else { "✅" };
            ui.data(format_args!("{mark} {line}"))?;
        }
        // This notice comes first, since joining a cluster changes the caches that the problems below are about.
        if self.in_cluster == Some(false) && !self.is_for_tenant {
            let notice = Severity::Notice.of("The node is in no cluster", "", no_cluster_hint(ui));
            ui.lines(describe(&notice))?;
        }
        let mut problems = self.problems.clone();
        trim_for_terminal(ui, &mut problems);
        print_problems(ui, problems)
    }

    /// Prints only the errors and warnings.
    pub(crate) fn print_faults(&self, ui: &Ui) -> Result<()> {
        let mut problems = self.problems.clone();
        problems.retain(|problem| problem.severity != Severity::Notice);
        print_problems(ui, problems)
    }

    pub(crate) fn print_json(&self, ui: &Ui) -> Result<()> {
        let mut report = self.clone();
        ui.shell().adapt_problems(&mut report.problems);
        ui.json(&report)
    }

    pub(crate) fn to_result(&self) -> Result<()> {
        let is_error = |problem: &Problem| problem.severity == Severity::Error;
        if !self.problems.iter().any(is_error) {
            return Ok(());
        }
        let reason = if self.is_of_path {
            "the path does not come from the cache"
        } else {
            "the cache does not work fully on this machine"
        };
        Err(CliError::Incomplete(reason.to_owned()))
    }
}

fn print_problems(ui: &Ui, mut problems: Vec<Problem>) -> Result<()> {
    ui.shell().adapt_problems(&mut problems);
    ui.lines(problems.iter().flat_map(describe))
}
