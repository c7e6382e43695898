//! `doctor PATH`: finds out why Nix would build a path instead of fetching it from the node.
//!
//! A path that the node serves was either pushed, or is offered by a member straight from its Nix store. A store that
//! has a path but does not offer it *withholds* it. Each cache returns a [`PathDiagnosis`], with the offers of the
//! node's machine and of the other members.
//!
//! Fetching a path or its narinfo renews it, which delays its expiry, so `--dry-run` fetches neither.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;
use std::path::Path;
use std::{fs, mem};

use attic_node_core::api::command_hints::{NodeLocation, ShellContext};
use attic_node_core::api::diagnosis::{MissReason, PathDiagnosis, PathOfferStatus, ServedPath};
use attic_node_core::api::inspect::Severity::{Error, Notice, Warning};
use attic_node_core::api::inspect::{Problem, ProblemKind, Severity};
use attic_node_core::api::own_builds::OnlyHereReason;
use attic_node_core::api::path_filter::{FilterMatch, PathAvailability, UpstreamKeys};
use attic_node_core::api::sharing::ShareState;
use attic_node_core::api::{CacheView, ErrorKind};
use attic_node_core::auto_push::policy::attributes::NoPackageReason;
use attic_node_core::auto_push::policy::packages_only;
use attic_store::derivation::allows_substitutes;
use attic_store::narinfo::NarInfo;
use attic_store::{PathInfo, StoreDir, StorePath, StorePathHash};
use futures::future::join_all;
use serde_json::Value;

use crate::client::Client;
use crate::doctor::nix::enable_cache_hint;
use crate::doctor::nix_plan::{
    MISS_TTL, NAMED_MAX, NixDryRunCheck, PathsToFetch, full_path, is_trusted,
};
use crate::doctor::{history, shell};
use crate::exit::{CliError, Result};
use crate::format::{chain, count, span};
use crate::machine::caches::substituter;
use crate::machine::unit::{push_filter, pusher_cache};
use crate::nix::program::{nix, nix_command, stdout_of};
use crate::nix::settings::NixSettings;
use crate::nix::{LocalPath, LocalStore, QueryExtent, is_derivation};
use crate::path_filter::explain;
use crate::show::own_builds;

/// Explains one path. `client` reaches the node as Nix does. `viewer` gets diagnoses, as a guest if it has no token.
/// `shell` says how the user runs this program, for the commands in hints. `settings` are those of the local Nix.
pub(crate) struct PathDiagnoser<'a> {
    pub(crate) shell: &'a ShellContext,
    pub(crate) client: &'a Client,
    pub(crate) viewer: &'a Client,
    pub(crate) is_admin: bool,
    pub(crate) dry_run: bool,
    pub(crate) caches: &'a [&'a CacheView],
    pub(crate) settings: Option<&'a NixSettings>,
}

/// A path, or a derivation with the outputs that are requested of it.
pub(crate) struct RequestedPath {
    pub(crate) path: StorePath,
    /// Output names, as [`LocalStore::outputs_named`] takes them.
    pub(crate) outputs: Vec<String>,
    /// The flake output that the user named, if any.
    pub(crate) flake: Option<String>,
}

/// The cache that serves a path, or else each cache's diagnosis of it.
type PathLookup<'a> = Result<(&'a CacheView, ServedPath), Vec<PathDiagnosis>>;

impl RequestedPath {
    /// The requested outputs of a derivation, or else the path itself.
    fn paths(&self) -> Result<Vec<StorePath>> {
        let Self { path, outputs, .. } = self;
        if !is_derivation(path) {
            return Ok(vec![path.clone()]);
        }
        let known = LocalStore::system().outputs_named(path, outputs)?;
        known.ok_or_else(|| {
            CliError::Incomplete(format!(
                "Nix does not know the outputs of {path}: name one of them instead"
            ))
        })
    }
}

impl<'a> PathDiagnoser<'a> {
    /// Returns the passed checks and the problems for all paths that `requested` stands for.
    pub(crate) async fn explain_all(
        &self,
        requested: &RequestedPath,
    ) -> Result<(Vec<String>, Vec<Problem>)> {
        let paths = requested.paths()?;
        // The checks collect here what Nix would have to fetch. It is then compared with Nix's own dry run.
        let mut needed_paths = PathsToFetch::default();
        let mut findings = Vec::new();
        let mut problems = Vec::new();
        // This comes first, since the other checks read the paths, which renews them and may copy them here.
        let mut retention = Vec::new();
        for path in &paths {
            retention.extend(history::retention_lines(self.viewer, self.caches, path).await);
        }
        for path in &paths {
            let explained = self.explain(requested, path, &mut needed_paths);
            let (more_findings, more_problems) = explained.await?;
            problems.extend(more_problems);
            if !more_findings.is_empty() {
                problems.extend(self.check_only_here(path, Notice).await);
            }
            findings.extend(more_findings);
        }
        // Nix's dry run is skipped if the cache lacks sources that the user's derivation supplies. It is given only
        // the outputs, so it would wrongly report those sources as missing.
        let needs_sources = |problem: &Problem| problem.kind == ProblemKind::MissingSources;
        let supplies_sources = is_derivation(&requested.path) && problems.iter().any(needs_sources);
        if let Some(settings) = self.settings
            && settings.disabled_at().is_none()
            && !needed_paths.roots.is_empty()
            && !supplies_sources
            && problems.iter().all(|problem| problem.severity != Error)
        {
            let comparison = NixDryRunCheck {
                shell: self.shell,
                client: self.client,
                settings,
                needed_paths: &needed_paths,
                dry_run: self.dry_run,
                flake: requested.flake.as_deref(),
            };
            problems.extend(comparison.problem().await);
        }
        if !needed_paths.roots.is_empty() && self.settings.is_some_and(NixSettings::is_offline) {
            let title = "`nix build` asks no cache while this machine has no network";
            problems.push(Warning.of(title, "", "Give it `--option substitute true`."));
        }
        if !findings.is_empty() && is_derivation(&requested.path) {
            problems.extend(self.other_outputs(&requested.path, &paths).await?);
        }
        findings.extend(retention);
        if self.dry_run && !findings.is_empty() {
            findings.push("With --dry-run, nothing was fetched and Nix was not asked for its plan, since both count as a use".to_owned());
        }
        Ok((findings, problems))
    }

    /// Reports a local build that is not safely copied yet. It is once the S3 bucket or a server has its closure. If
    /// there is no other server, any other member will do.
    async fn check_only_here(&self, path: &StorePath, severity: Severity) -> Option<Problem> {
        if !is_here(path) || !self.client.is_on_this_machine() {
            return None;
        }
        for cache in self.caches {
            if let Ok(Some(builds)) = self.viewer.builds_only_here(&cache.name, path.hash()).await {
                let hint = if builds.count(&[OnlyHereReason::HeldBack]) > 0 {
                    "`attic-node queue list` shows why, and the way out."
                } else if builds.count(&[OnlyHereReason::Queued]) > 0 {
                    "`attic-node status` tells when it is. If its push fails, `attic-node queue list` shows why."
                } else if builds.only_here_paths == 0 {
                    "Until a server has it and all that it needs, colleagues depend on other members being on."
                } else {
                    "`attic-node status` tells when it is."
                };
                let title = format!("{} is not safely copied yet", path.name());
                return Some(severity.of(title, own_builds::line(&builds), hint));
            }
        }
        None
    }

    /// Reports the outputs that were not requested, and that Nix would have to build.
    async fn other_outputs(
        &self,
        derivation: &StorePath,
        requested: &[StorePath],
    ) -> Result<Option<Problem>> {
        let all = LocalStore::system().outputs_named(derivation, &["*".to_owned()])?;
        let mut missing = Vec::new();
        for path in all.unwrap_or_default() {
            if !requested.contains(&path)
                && let Err(diagnoses) = self.find_serving_cache(&path).await?
                && self.offering_cache(&diagnoses).is_none()
            {
                missing.push(path.name().to_owned());
            }
        }
        let title = "The cache lacks other outputs of it, which were not asked for";
        let hint =
            "A build that needs one builds them all again. To push all, end the name with `^*`.";
        Ok((!missing.is_empty()).then(|| Notice.of(title, missing.join(", "), hint)))
    }

    /// Returns where the path is and who pushed it, if the node serves it, and all that keeps Nix from fetching it.
    async fn explain(
        &self,
        requested: &RequestedPath,
        path: &StorePath,
        needed_paths: &mut PathsToFetch<'a>,
    ) -> Result<(Vec<String>, Vec<Problem>)> {
        let mut derivation = derivation_of(&requested.path);
        let (cache, served) = match self.find_serving_cache(path).await? {
            Ok(found) => found,
            // Any advice on how to get a quarantined path offered would undo the quarantine.
            Err(diagnoses) if diagnoses.iter().any(|diagnosis| diagnosis.quarantined) => {
                return Ok((Vec::new(), vec![history::quarantined_problem(path)]));
            }
            // No cache serves it. It may be a development shell, offered to others only, not pushed, or withheld.
            Err(diagnoses) => {
                if let Some(tools) = derivation.as_ref().and_then(shell::dev_shell_tools) {
                    return self.explain_shell(path, tools, needed_paths).await;
                }
                let mut problems = Vec::from_iter(self.never_substituted(path, derivation.clone()));
                if let Some(cache) = self.offering_cache(&diagnoses) {
                    if !is_here(path) {
                        problems.push(not_served_to_this_client(path));
                        return Ok((Vec::new(), problems));
                    }
                    let missing =
                        self.missing_references(path, None, references(path), needed_paths);
                    problems.extend(missing.await?);
                    let finding = format!(
                        "This machine offers {} to other members, through \"{}\"",
                        path.name(),
                        cache.name
                    );
                    return Ok((vec![finding], problems));
                }
                let only_here = self.check_only_here(path, Error).await;
                if let Some(notice) = self.check_kept_here(path, &diagnoses)? {
                    return Ok((Vec::new(), vec![notice]));
                }
                if let Some(problem) = self.excluded_from_push(path).await?.or(only_here) {
                    problems.push(problem);
                } else if let Some(problem) = self.not_offered_now(path.name(), &diagnoses).await {
                    problems.push(problem);
                } else if !self.is_admin && shell::is_fetched_here(path) {
                    let title = format!("{} is in no cache that you may read", path.name());
                    let hint = "This machine has fetched it. Run this with sudo to check the private caches too.";
                    problems.push(Warning.of(title, "", hint));
                } else {
                    let unbuilt = derivation.filter(|_| !is_here(path));
                    let no_package = unbuilt.as_ref().and_then(shell::no_package_reason);
                    problems.extend(why_not_offered(path, &diagnoses, no_package));
                }
                if requested
                    .flake
                    .as_deref()
                    .is_some_and(has_uncommitted_changes)
                {
                    let title = "Your checkout has uncommitted changes, so probably nobody else has built this";
                    problems.push(Notice.of(
                        title,
                        "",
                        "Run `git stash` to get the build of the last commit.",
                    ));
                } else {
                    problems
                        .extend(history::same_name_notices(self.viewer, self.caches, path).await);
                }
                return Ok((Vec::new(), problems));
            }
        };
        // The node lists the path. Check that it can deliver the NAR, and that Nix would accept the whole closure.
        if !served.is_in_own_store
            && !self.dry_run
            && let Err(error) = self.client.probe_nar(&cache.name, path.hash()).await
        {
            // The attempt may have shown the node that a holder is out of reach.
            if let Err(diagnoses) = self.find_serving_cache(path).await? {
                return Ok((Vec::new(), why_not_offered(path, &diagnoses, None)));
            }
            let mut from = served.from;
            if !served.holders.is_empty() {
                from = format!("{from} ({})", served.holders.join(", "));
            }
            let title = format!(
                "\"{}\" lists {}, but cannot fetch it from {from}",
                cache.name,
                path.name(),
            );
            let hint = "Its source may have just gone offline: see `attic-node status` and `attic-node peers`. If not, push it again.";
            return Ok((Vec::new(), vec![Error.of(title, chain(&error), hint)]));
        }
        derivation = derivation.or_else(|| served.info.deriver.clone());
        let mut problems = Vec::from_iter(self.never_substituted(path, derivation));
        problems.extend(self.check_signatures(cache, &served.info).await);
        let needed = served.info.references.iter().cloned().collect();
        problems.extend(
            self.missing_references(path, Some(cache), needed, needed_paths)
                .await?,
        );
        if let Some(settings) = self.settings
            && let Some(substituter) = substituter(self.client.endpoint(), cache)
            && !settings.has_substituter(&substituter.url)
        {
            let title = format!("Nix does not ask \"{}\"", cache.name);
            problems.push(Error.of(title, "", enable_cache_hint(cache, &substituter)));
        }
        // A path that is here may have been built here, which a notice explains. Any other is one for Nix to fetch.
        if served.was_pushed_here_first && is_here(path) && self.client.is_on_this_machine() {
            problems.push(history::pushed_here_first(path));
            problems.extend(history::same_name_notices(self.viewer, self.caches, path).await);
        } else if !is_here(path) {
            needed_paths.roots.push(path.clone());
            needed_paths.add(cache, &served);
        } else if problems.iter().all(|problem| problem.severity != Error) {
            problems.extend(self.here_already(path));
        }
        let name = path.name();
        let mut findings = vec![format!(
            "\"{}\" serves {name} from {}",
            cache.name, served.from
        )];
        // This sentence says whether the members or an external cache, such as cache.nixos.org, would deliver it.
        findings.extend(served.other_source.clone());
        if let Some(fault) = &served.other_source_fault {
            problems.push(Notice.of(
                format!("{name} comes from the members, however slow they are"),
                fault,
                "The node tries again by itself. If only Nix reaches that cache, give the node its \
                 proxy (`pull-through.proxy`) and certificates (SSL_CERT_FILE).",
            ));
        }
        // After `attic-node login` to a remote node, an empty list may mean that the pushers are hidden, not unknown.
        if !(self.client.is_from_login && served.pushers.is_empty()) {
            findings.extend(history::push_lines(&served));
        }
        Ok((findings, problems))
    }

    /// Explains a development shell. Nix builds one in a moment, so only its tools must come from a cache.
    async fn explain_shell(
        &self,
        path: &StorePath,
        tools: Vec<StorePath>,
        needed_paths: &mut PathsToFetch<'a>,
    ) -> Result<(Vec<String>, Vec<Problem>)> {
        let missing = tools.iter().filter(|tool| !is_here(tool));
        needed_paths.roots.extend(missing.cloned());
        let finding = format!(
            "Each machine makes {} itself, since a shell may hold secrets",
            path.name()
        );
        let problems = self
            .missing_references(path, None, tools, needed_paths)
            .await?;
        Ok((vec![finding], problems))
    }

    /// Returns the first cache that serves the path, or else each cache's diagnosis of it.
    async fn find_serving_cache(&self, path: &StorePath) -> Result<PathLookup<'a>> {
        let mut diagnoses = Vec::new();
        for cache in self.caches {
            let mut diagnosis = match self.viewer.diagnosis(&cache.name, path.hash()).await {
                // A user who gets no diagnosis can still read a public cache's narinfo, but that renews the path.
                Err(error)
                    if !self.dry_run
                        && (error.is(ErrorKind::Forbidden)
                            || error.is(ErrorKind::Unauthorized)) =>
                {
                    let served = self.served_publicly(cache, path).await;
                    PathDiagnosis {
                        served,
                        ..PathDiagnosis::default()
                    }
                }
                diagnosis => diagnosis?,
            };
            match diagnosis.served.take() {
                Some(served) => return Ok(Ok((cache, served))),
                None => diagnoses.push(diagnosis),
            }
        }
        // A guest is not told that the store has the path, so the local files have to show that.
        if is_here(path) && self.is_guest_of_unshared_store().await {
            for diagnosis in &mut diagnoses {
                diagnosis.own_store = PathOfferStatus::NotShared;
            }
        }
        // A remote node's own store is not "this machine", so it is listed like a member's.
        if !self.client.is_on_this_machine() {
            for diagnosis in &mut diagnoses {
                if why_withheld(&diagnosis.own_store).is_some() {
                    let offer = mem::take(&mut diagnosis.own_store);
                    diagnosis.stores.push((NODES_MACHINE.to_owned(), offer));
                }
            }
        }
        Ok(Err(diagnoses))
    }

    async fn served_publicly(&self, cache: &CacheView, path: &StorePath) -> Option<ServedPath> {
        let text = self.client.narinfo(&cache.name, path.hash()).await.ok()?;
        let narinfo = NarInfo::parse(text.as_bytes(), &StoreDir::default()).ok()?;
        Some(ServedPath::new("the node", narinfo.info))
    }

    /// The cache through which members get a path from the Nix store of the node's machine. The node
    /// does not serve that store to its own Nix.
    fn offering_cache(&self, diagnoses: &[PathDiagnosis]) -> Option<&CacheView> {
        let index = diagnoses
            .iter()
            .position(|diagnosis| matches!(diagnosis.own_store, PathOfferStatus::Offered(_)))?;
        self.caches.get(index).copied()
    }

    /// Whether the user is not the node's admin, and sharing is not on. The node then does not say what its store has.
    async fn is_guest_of_unshared_store(&self) -> bool {
        !self.is_admin
            && self
                .viewer
                .sharing()
                .await
                .is_ok_and(|sharing| sharing.offer.state != ShareState::On)
    }

    /// Reports a derivation that forbids substitution. `None` if its file is not here, or Nix overrules it.
    fn never_substituted(
        &self,
        path: &StorePath,
        derivation: Option<StorePath>,
    ) -> Option<Problem> {
        let text = fs::read(full_path(&derivation?)).ok()?;
        let is_overruled = self
            .settings
            .is_some_and(|settings| settings.get("always-allow-substitutes") == Some("true"));
        if is_overruled || allows_substitutes(&String::from_utf8_lossy(&text)) {
            return None;
        }
        Some(Error.of(
            format!("Nix builds {} without asking any cache", path.name()),
            "its derivation has `allowSubstitutes = false`",
            "That is usual for scripts and systems. From Nix 2.19 on, `always-allow-substitutes = true` in nix.conf overrules it.",
        ))
    }

    /// A notice if a build stays out of automatic pushes because it may contain secrets, as a dotfile or a system does.
    fn check_kept_here(
        &self,
        path: &StorePath,
        diagnoses: &[PathDiagnosis],
    ) -> Result<Option<Problem>> {
        let is_pushing = pusher_cache().is_some();
        let packages_only = (is_pushing && packages_only::of_service().unwrap_or(true))
            || (self.client.is_on_this_machine()
                && diagnoses.iter().any(|diagnosis| diagnosis.packages_only));
        // If the cache once had the path, it did leave this machine: as a package's reference, or in a manual push.
        let was_sent = diagnoses.iter().any(|diagnosis| diagnosis.removed);
        if !(is_pushing || packages_only) || was_sent || !is_here(path) {
            return Ok(None);
        }
        let upstream = self
            .caches
            .first()
            .map(|cache| UpstreamKeys::all_for_cache(cache));
        let Some(kept) = shell::why_kept_here(path, packages_only, upstream.unwrap_or_default())?
        else {
            return Ok(None);
        };
        let cache = pusher_cache().or_else(|| Some(self.caches.first()?.name.clone()));
        let cache = cache.map_or_else(|| "CACHE".to_owned(), |name| name.to_string());
        Ok(Some(Notice.of(
            format!("{} stays on this machine", path.name()),
            kept.why,
            format!(
                "It may hold passwords. If all readers of the cache may see it and all that it refers to, run `attic-node push {cache} {}`.{}",
                Vec::from_iter(once(path).chain(&kept.kept_reference).map(full_path)).join(" "),
                kept.remedy.map_or_default(|remedy| format!(" To share later builds, {remedy}."))
            ),
        )))
    }

    /// The problem if the filter of `install --push` keeps a path of this machine out of the cache.
    async fn excluded_from_push(&self, path: &StorePath) -> Result<Option<Problem>> {
        let title = format!("This machine has {}, but does not push it", path.name());
        let filter = push_filter().to_filter();
        if filter.is_empty() || !is_here(path) {
            return Ok(None);
        }
        let name = pusher_cache();
        let mut caches = self.caches.iter();
        let cache = caches.find(|cache| Some(&cache.name) == name.as_ref());
        // An excluded reference excludes the path too, unless the cache's readers can get that reference anyway.
        let extent = cache.map_or(QueryExtent::Paths, |_| QueryExtent::Closure);
        let closure = LocalStore::system().query(&BTreeSet::from([path.clone()]), extent)?;
        let upstream = cache
            .map(|cache| UpstreamKeys::for_cache(cache))
            .unwrap_or_default();
        let mut availabilities = Vec::new();
        for LocalPath { info, .. } in &closure.paths {
            let mut location = PathAvailability::Nowhere;
            if upstream.key_name(info, &closure.store_dir).is_some() {
                location = PathAvailability::Upstream;
            } else if let Some(cache) = cache
                // Only the availability of a path that the filter matches can affect other paths.
                && filter.find_match(info).is_some()
            {
                let diagnosis = self.viewer.diagnosis(&cache.name, info.path.hash()).await?;
                if diagnosis.served.is_some_and(|served| served.is_in_cache) {
                    location = PathAvailability::Cluster;
                }
            }
            availabilities.push((info, location));
        }
        let Some(exclusion) = filter.find_exclusions(availabilities).remove(path) else {
            return Ok(None);
        };
        let why = explain(&exclusion, |needed| needed.name().to_owned());
        let cache = name.map_or_else(|| "CACHE".to_owned(), |name| name.to_string());
        let for_later = match exclusion.cause {
            FilterMatch::Name(_) => "edit `nix-store.exclude`",
            FilterMatch::Size(_) => "give `install --push` a larger `--size-max`",
        };
        let hint = format!(
            "Push it with `attic-node push {cache} {}`. For later builds, {for_later}.",
            full_path(path)
        );
        Ok(Some(Error.of(title, why, hint)))
    }

    /// Why this machine does not offer `what`, although its operator has turned sharing on.
    async fn not_offered_now(&self, what: &str, diagnoses: &[PathDiagnosis]) -> Option<Problem> {
        let is_withheld = diagnoses.iter().any(|diagnosis| {
            matches!(
                diagnosis.own_store,
                PathOfferStatus::NotShared | PathOfferStatus::LocalBuild
            )
        });
        if !is_withheld {
            return None;
        }
        let offer = self.viewer.sharing().await.ok()?.offer;
        let title = format!("This machine has {what}, but does not offer it now");
        match offer.state {
            ShareState::Paused { .. } => {
                let hint = "Run `attic-node share resume`, or push it with `attic-node push`.";
                Some(Error.of(title, "sharing is paused", hint))
            }
            ShareState::PausedByHook => {
                let why = "`nix-store.pause-when` has paused sharing";
                let hint = "Wait until that ends, or push it with `attic-node push`.";
                Some(Error.of(title, why, hint))
            }
            ShareState::On if offer.builds == Some(true) => {
                let (why, hint) = self.why_build_is_withheld(offer.cannot_sign);
                Some(Error.of(title, why, hint))
            }
            ShareState::Undecided | ShareState::Off | ShareState::On => None,
        }
    }

    /// Returns why a build is not offered by a machine that shares its builds, and a hint.
    fn why_build_is_withheld(&self, cannot_sign: Option<String>) -> (String, String) {
        let push = "Push it with `attic-node push CACHE PATH`.".to_owned();
        if let Some(why) = cannot_sign {
            return (why, push);
        }
        let mut caches = self.caches.iter();
        if let Some(CacheView { name, .. }) =
            caches.find(|cache| !cache.require_signed_by.is_empty())
        {
            return (
                format!("\"{name}\" takes only builds with a signature that it requires"),
                format!(
                    "Sign it with `nix store sign`, and a key that `attic-node cache info {name}` names."
                ),
            );
        }
        let has_shared_cache = self.caches.iter().any(|cache| cache.shared);
        if has_shared_cache && self.is_admin {
            let why = "it is private, or comes from a private or quarantined path";
            return (
                why.to_owned(),
                "`attic-node queue list` says which, and what releases it.".to_owned(),
            );
        }
        let why = if has_shared_cache {
            "builds are shared through a cache that you may not read"
        } else {
            "builds are offered only in a cluster, which `attic-node cluster init` makes"
        };
        (why.to_owned(), push)
    }

    /// Reports a path that has no signature by a key that Nix trusts.
    async fn check_signatures(&self, cache: &CacheView, info: &PathInfo) -> Option<Problem> {
        let signatures = if self.dry_run {
            // Reading the narinfo would renew the path. It may have the cache's signature besides these.
            if self.settings?.has_key(&cache.public_key) {
                return None;
            }
            info.signatures.iter().map(ToString::to_string).collect()
        } else {
            let narinfo = self.client.narinfo(&cache.name, info.path.hash()).await;
            let narinfo = narinfo.ok()?;
            let lines = narinfo
                .lines()
                .filter_map(|line| line.strip_prefix("Sig: "));
            lines.map(str::to_owned).collect::<Vec<_>>()
        };
        let signatures = signatures.iter().map(String::as_str);
        let url = self.client.endpoint().cache_url(&cache.name)?;
        if is_trusted(self.settings?, &url, info, signatures.clone()) {
            return None;
        }
        let key_names: Vec<&str> = signatures
            .filter_map(|text| text.split(':').next())
            .collect();
        let title = format!(
            "Nix trusts none of the keys that have signed {}",
            info.path.name()
        );
        let hint = "Add one to `extra-trusted-public-keys`; `attic-node use` does that for the cache's own. Of two keys with one name, Nix takes the first.";
        Some(Error.of(title, key_names.join(", "), hint))
    }

    /// Returns the paths of the closures of `roots` that `cache` stores on the node's disk, which need no diagnosis.
    async fn stored_closure(
        &self,
        cache: &'a CacheView,
        roots: &[StorePath],
    ) -> BTreeMap<StorePathHash, (&'a CacheView, ServedPath)> {
        let hashes = roots.iter().map(|path| *path.hash()).collect();
        // If the user may not list the cache, each path is looked up by itself.
        let listed = self.viewer.named_paths(&cache.name, hashes, true).await;
        let mut stored = BTreeMap::new();
        for view in listed.unwrap_or_default().into_values().flatten() {
            if view.copies.is_some_and(|copies| copies.here) {
                let hash = *view.info.path.hash();
                stored.insert(hash, (cache, ServedPath::new("the node", view.info)));
            }
        }
        stored
    }

    /// Looks up the references in `todo` and their closures, first on the disk of `root_cache` or of the first cache.
    async fn look_up_references(
        &self,
        root: &StorePath,
        root_cache: Option<&'a CacheView>,
        mut todo: Vec<StorePath>,
    ) -> Result<Vec<(StorePath, PathLookup<'a>)>> {
        // On the machine that built `root`, all references are checked, since other machines need them all.
        let is_root_here = is_here(root);
        let is_needed = |path: &StorePath| path != root && (is_root_here || !is_here(path));
        todo.retain(is_needed);
        let mut stored = match root_cache.or(self.caches.first().copied()) {
            Some(cache) => self.stored_closure(cache, &todo).await,
            None => BTreeMap::new(),
        };
        let mut seen = BTreeSet::new();
        let mut lookups = Vec::new();
        while !todo.is_empty() {
            let mut batch = Vec::new();
            while batch.len() < DIAGNOSES_AT_ONCE
                && let Some(path) = todo.pop()
            {
                if !seen.insert(path.clone()) || !is_needed(&path) {
                    continue;
                }
                let on_disk = stored.remove(path.hash());
                batch.push(async move {
                    let found = match on_disk {
                        Some(found) => Ok(Ok(found)),
                        None => self.find_serving_cache(&path).await,
                    };
                    (path, found)
                });
            }
            for (path, found) in join_all(batch).await {
                let found = found?;
                match &found {
                    Ok((_, served)) => todo.extend(served.info.references.iter().cloned()),
                    Err(diagnoses)
                        if self.offering_cache(diagnoses).is_some() && is_here(&path) =>
                    {
                        todo.extend(references(&path));
                    }
                    Err(_) => {}
                }
                lookups.push((path, found));
            }
        }
        Ok(lookups)
    }

    /// Checks the references in `todo` and their closures: Nix substitutes a path only if it can get all of them.
    async fn missing_references(
        &self,
        root: &StorePath,
        root_cache: Option<&'a CacheView>,
        todo: Vec<StorePath>,
        needed_paths: &mut PathsToFetch<'a>,
    ) -> Result<Vec<Problem>> {
        // A missing reference with a known cause gets its own problem. The others are summed up: `sources` are source
        // files and downloads that a Nix store withholds, and `elsewhere` must come from another substituter.
        let mut problems = Vec::new();
        let mut elsewhere = Vec::new();
        let mut sources = Vec::new();
        for (path, found) in self.look_up_references(root, root_cache, todo).await? {
            if found.is_err() && !is_here(&path) {
                needed_paths.unserved.push(path.clone());
            }
            match found {
                Ok((cache, served)) => {
                    if !is_here(&path) {
                        if problems.len() < NAMED_MAX {
                            problems.extend(self.check_signatures(cache, &served.info).await);
                        }
                        needed_paths.add(cache, &served);
                    }
                }
                Err(diagnoses) if self.offering_cache(&diagnoses).is_some() => {
                    if !is_here(&path) {
                        problems.push(not_served_to_this_client(&path));
                    }
                }
                Err(diagnoses) if diagnoses.iter().any(is_source) => sources.push(path.to_string()),
                Err(mut diagnoses) => {
                    // Most references come from cache.nixos.org, so an unshared store is not reported as a cause.
                    for diagnosis in &mut diagnoses {
                        diagnosis
                            .stores
                            .retain(|(_, offer)| *offer != PathOfferStatus::NotShared);
                        if diagnosis.own_store == PathOfferStatus::NotShared {
                            diagnosis.own_store = PathOfferStatus::Absent;
                        }
                    }
                    let what = format!("its reference {}", path.name());
                    let causes = match self.not_offered_now(&what, &diagnoses).await {
                        Some(problem) => vec![problem],
                        None => causes(&what, &diagnoses),
                    };
                    if causes.is_empty() {
                        elsewhere.push(path.to_string());
                    }
                    problems.extend(causes);
                }
            }
        }
        if !sources.is_empty() {
            sources.truncate(NAMED_MAX);
            let hint = "A member with the same checkout has them, or downloads them again. For others, push the path or set `nix-store.share-sources`.";
            let title = "It needs sources or downloads that are not offered";
            let problem = Notice.of(title, sources.join(", "), hint);
            problems.push(problem.with_kind(ProblemKind::MissingSources));
        }
        if !elsewhere.is_empty() {
            let title = format!(
                "It needs {} that no connected member offers",
                count(elsewhere.len() as u64, "reference")
            );
            elsewhere.truncate(NAMED_MAX);
            let hint = "Nix builds it unless another substituter has them. `attic-node push` sends a path with its references.";
            problems.push(Notice.of(title, elsewhere.join(", "), hint));
        }
        Ok(problems)
    }

    fn here_already(&self, path: &StorePath) -> Option<Problem> {
        let ttl = span(self.settings?.get(MISS_TTL)?.parse().ok()?);
        let title = format!("{} is in this machine's Nix store already", path.name());
        let hint = format!(
            "If Nix has built it here, then either it began before the push, or it remembered an earlier miss, as it does for {ttl}."
        );
        Some(Notice.of(title, "", hint))
    }
}

/// The node never serves its Nix store to its own machine, and mistakes a container on the host's network for that.
fn not_served_to_this_client(path: &StorePath) -> Problem {
    let title = format!(
        "The node has {} in its own Nix store, but does not serve it here",
        path.name()
    );
    let why = "it takes a client that asks for localhost to be its own machine";
    let hint = "Reach the node by another name or address, as \"Containers and virtual machines\" in docs/guides/store-sharing.md shows.";
    Error.of(title, why, hint)
}

/// The problems of a requested path that no cache serves. `no_package` is set if its derivation builds no package.
fn why_not_offered(
    path: &StorePath,
    diagnoses: &[PathDiagnosis],
    no_package: Option<NoPackageReason>,
) -> Vec<Problem> {
    let mut problems = causes(path.name(), diagnoses);
    // That this machine withholds the path does not say why Nix had to build it, so "Nobody offers" is then added too.
    let own = withheld_here(path.name(), diagnoses);
    if problems.iter().all(|problem| own.contains(problem)) {
        let stores = diagnoses.iter().flat_map(|diagnosis| &diagnosis.stores);
        let unshared = stores
            .filter(|(_, offer)| *offer == PathOfferStatus::NotShared)
            .map(|(name, _)| format!("{name} does not share its Nix store, or has paused that"));
        let unqueried = diagnoses
            .iter()
            .flat_map(|diagnosis| &diagnosis.unasked)
            .map(|name| format!("{name} could not be asked"));
        let distinct: BTreeSet<_> = unshared.chain(unqueried).collect();
        let unchecked = Vec::from_iter(distinct).join("; ");
        let mut hint = "Unless Nix finds it in another cache, such as cache.nixos.org, somebody has to build it, and then push it or share their builds. Private caches were checked only if you may read them.".to_owned();
        if let Some(reason) = no_package {
            hint = format!(
                "A machine with --packages-only never pushes or shares it by itself: it is no package, as {}. To change that, {}. {hint}",
                reason.describe(),
                shell::SET_ATTRIBUTE
            );
        }
        let has_unqueried = |diagnosis: &PathDiagnosis| !diagnosis.unasked.is_empty();
        if diagnoses.iter().any(has_unqueried) {
            hint.insert_str(0, "A member that is off may have it: turn that on first. ");
        }
        let title = format!("Nobody offers {}", path.name());
        problems.insert(0, Error.of(title, unchecked, hint));
    }
    problems
}

/// The reasons why `what` cannot be fetched, although some machine has it or had it.
fn causes(what: &str, diagnoses: &[PathDiagnosis]) -> Vec<Problem> {
    let mut problems = withheld_here(what, diagnoses);
    for diagnosis in diagnoses {
        let mut found = Vec::new();
        for (member, offer) in &diagnosis.stores {
            found.extend(match offer {
                // A store that is not shared reveals nothing about the path.
                PathOfferStatus::NotShared => None,
                PathOfferStatus::Offered(keys) => {
                    let title =
                        format!("{member} offers {what}, but this node trusts none of its keys");
                    let hint =
                        "Add one to `nix-store.public-keys` on this machine, and restart the node.";
                    Some(Error.of(title, keys.join(", "), hint))
                }
                // A build is offered through one cache only, so the other caches report it as withheld.
                PathOfferStatus::LocalBuild if is_offered_by(member, diagnoses) => None,
                offer => withheld_by_member(member, what, offer),
            });
        }
        if !diagnosis.unreachable_holders.is_empty() {
            found.push(Error.of(
                format!("The members that have {what} are out of reach"),
                diagnosis.unreachable_holders.join(", "),
                "Both ends need a member that they reach and that relays. See `attic-node peers`.",
            ));
        } else if !diagnosis.silent_holders.is_empty() {
            found.push(Error.of(
                format!("The members that have {what} do not answer, and may be away"),
                diagnosis.silent_holders.join(", "),
                "Wake one of them. If it is awake, a tunnel or VPN on the way may drop large packets: lower its MTU.",
            ));
        } else if !diagnosis.absent_holders.is_empty() {
            let title = format!("The members that have {what} are away");
            let hint = match diagnosis.bucket_readers {
                Some(_) => "Start one of them.",
                None => "Start one of them. A higher `mesh.replicas`, or a bucket, prevents this.",
            };
            found.push(Error.of(title, diagnosis.absent_holders.join(", "), hint));
        }
        if let Some(readers) = &diagnosis.bucket_readers {
            found.push(Error.of(
                format!("The bucket has {what}, but no member that can read it is on"),
                readers.join(", "),
                "Start a member that has `[s3]`. If one runs, its `status` says why it cannot. Or give this node `[s3]`.",
            ));
        }
        found.extend(
            diagnosis
                .miss
                .and_then(|reason| lookup_problem(what, reason)),
        );
        if let Some(is_expired) = diagnosis.expired {
            found.push(history::removed_problem(what, is_expired));
        }
        found.retain(|problem| !problems.contains(problem));
        problems.extend(found);
    }
    problems
}

/// Describes the reasons for a miss that concern no particular member.
fn lookup_problem(what: &str, reason: MissReason) -> Option<Problem> {
    let (title, hint) = match reason {
        MissReason::Starting => (
            format!("The node cannot look {what} up yet, because its cluster is starting"),
            "Try again in a moment.",
        ),
        MissReason::Busy => (
            format!("The node cannot look {what} up now, because too many lookups are running"),
            "Try again in a moment.",
        ),
        MissReason::Indexing => (
            format!("The bucket may have {what}, but the node is still indexing it"),
            "Try again in a moment.",
        ),
        MissReason::Undelivered => (
            format!("The cache lists {what}, but no member delivers it"),
            "Push it again from a machine that has it.",
        ),
        MissReason::Unknown
        | MissReason::NoReply
        | MissReason::UpstreamUnreachable
        | MissReason::Removed
        | MissReason::HoldersUnreachable
        | MissReason::BucketUnreachable => return None,
    };
    Some(Error.of(title, String::new(), hint))
}

fn is_source(diagnosis: &PathDiagnosis) -> bool {
    let mut stores = diagnosis.stores.iter();
    diagnosis.own_store == PathOfferStatus::Source
        || stores.any(|(_, offer)| *offer == PathOfferStatus::Source)
}

fn is_offered_by(member: &str, diagnoses: &[PathDiagnosis]) -> bool {
    let mut stores = diagnoses.iter().flat_map(|diagnosis| &diagnosis.stores);
    stores.any(|(name, offer)| name == member && matches!(offer, PathOfferStatus::Offered(_)))
}

/// Why a Nix store does not offer a path that it has, and a hint.
pub(crate) fn why_withheld(offer: &PathOfferStatus) -> Option<(String, &'static str)> {
    Some(match offer {
        PathOfferStatus::Absent | PathOfferStatus::Offered(_) => return None,
        PathOfferStatus::NotShared => (
            "its Nix store is not shared".to_owned(),
            "run `attic-node share on`, with `--builds` for what was built there",
        ),
        PathOfferStatus::LocalBuild => (
            "it was built there, and builds are not shared".to_owned(),
            "run `attic-node share on --builds`",
        ),
        PathOfferStatus::Source => (
            "it is a source or a download".to_owned(),
            "set `nix-store.share-sources`",
        ),
        PathOfferStatus::UnknownKeys(keys) if keys.is_empty() => (
            "it has no signature, and came from a remote builder or an import".to_owned(),
            "build it with `attic-node exec CACHE -- COMMAND`",
        ),
        PathOfferStatus::UnknownKeys(keys) => (
            format!("it is signed only by {}", keys.join(", ")),
            "add the key to `nix-store.public-keys`",
        ),
        PathOfferStatus::Excluded => (
            "it is excluded or no package, or belongs to a private cache, or was built with a private or quarantined path"
                .to_owned(),
            "change `nix-store.exclude`",
        ),
        PathOfferStatus::Damaged => (
            "its files are damaged".to_owned(),
            "run `sudo nix-store --repair-path PATH`",
        ),
    })
}

fn withheld_here(what: &str, diagnoses: &[PathDiagnosis]) -> Vec<Problem> {
    let mut problems = Vec::new();
    for diagnosis in diagnoses {
        let lead = "To let others fetch it";
        let problem = withheld("This machine", lead, what, &diagnosis.own_store);
        problems.extend(problem.filter(|problem| !problems.contains(problem)));
    }
    problems
}

fn withheld_by_member(member: &str, what: &str, offer: &PathOfferStatus) -> Option<Problem> {
    let mut problem = withheld(member, &format!("On {member}"), what, offer)?;
    // A member does not tell whether it shares no builds, or only not this one with this node.
    if *offer == PathOfferStatus::LocalBuild {
        problem.detail = "it was built there, and builds are not shared with this node".to_owned();
        problem.remedy = format!(
            "On {member}, push it with `attic-node push CACHE PATH`. If it shares no builds yet, `attic-node share on --builds` helps too."
        );
    }
    problem.remedy = ShellContext::new(NodeLocation::Service).adapt_commands(&problem.remedy);
    Some(problem)
}

/// The problem of a `machine` that has `what` in its Nix store and does not offer it. `lead` begins the hint.
fn withheld(machine: &str, lead: &str, what: &str, offer: &PathOfferStatus) -> Option<Problem> {
    let (why, hint) = why_withheld(offer)?;
    let title = format!("{machine} has {what}, but does not offer it");
    let hint = match offer {
        PathOfferStatus::Damaged => format!("{lead}, {hint}."),
        _ => format!("{lead}, push it with `attic-node push CACHE PATH`, or {hint}."),
    };
    Some(Error.of(title, why, hint))
}

/// The path if it is a derivation, or else the one that has built it on this machine.
fn derivation_of(path: &StorePath) -> Option<StorePath> {
    if is_derivation(path) {
        return Some(path.clone());
    }
    if !is_here(path) {
        return None;
    }
    query_nix_store("--deriver", path).pop()
}

fn references(path: &StorePath) -> Vec<StorePath> {
    query_nix_store("--references", path)
}

/// The paths that `nix-store --query` prints; none if it fails.
fn query_nix_store(option: &str, path: &StorePath) -> Vec<StorePath> {
    let printed = stdout_of(nix_command("nix-store").args(["--query", option, &full_path(path)]));
    let lines = printed.iter().flat_map(|text| text.lines());
    lines
        .filter_map(|line| StorePath::parse_full(&StoreDir::default(), line).ok())
        .collect()
}

/// Whether a flake output comes from a git checkout that Nix calls dirty.
fn has_uncommitted_changes(output: &str) -> bool {
    let flake = output.split('#').next().unwrap_or_default();
    let mut command = nix("nix-command flakes");
    command.args(["flake", "metadata", "--json", "--offline", "--", flake]);
    let metadata =
        stdout_of(&mut command).and_then(|text| serde_json::from_str::<Value>(&text).ok());
    metadata.is_some_and(|metadata| {
        metadata["locked"]["type"] == "git" && metadata["revision"].is_null()
    })
}

fn is_here(path: &StorePath) -> bool {
    Path::new(&full_path(path)).symlink_metadata().is_ok()
}

/// A diagnosis may wait for members and upstreams, so several run together.
const DIAGNOSES_AT_ONCE: usize = 32;
const NODES_MACHINE: &str = "the node's machine";
