//! Checks of the node and of Nix's settings that find out why Nix does not use a cache. Each yields [`Problem`]s.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;

use attic_node_core::api::CacheView;
use attic_node_core::api::command_hints::{NodeLocation, ShellContext};
use attic_node_core::api::inspect::Severity::{Error, Notice, Warning};
use attic_node_core::api::inspect::{NodeSummary, Problem};
use attic_node_core::config::nix_conf::system_conf_dir;
use attic_node_core::sys::service_manager::{restart_command, start_command};
use attic_store::clock_offset::ClockOffset;

use crate::client::{Client, ClientError, ConnectFailure};
use crate::exit::{CliError, SERVICE_NAME};
use crate::format::{chain, span};
use crate::machine::caches::{in_use, store_dir, substituter, url_in_use};
use crate::machine::conf::sudo_user;
use crate::machine::new_caches::NewCachePolicy;
use crate::machine::{netrc_file, service};
use crate::nix::program::NixRunError;
use crate::nix::settings::NixSettings;
use crate::nix_conf::cache_name;
use crate::ui::{Ui, unix_now};

pub(crate) mod build_once;
mod history;
pub(crate) mod in_use;
mod machine;
mod nix;
mod nix_plan;
mod overrides;
pub(crate) mod path;
mod priority;
pub(crate) mod report;
pub(crate) mod settings;
mod shell;

/// How often a test path is requested, to see whether several nodes respond in turn.
const BALANCER_PROBES: usize = 8;

/// The problems of the node and this machine, and those of `caches` in Nix's settings.
pub(crate) fn examine(
    client: &Client,
    about: &NodeSummary,
    settings: &Result<NixSettings, NixRunError>,
    caches: &[&CacheView],
) -> Vec<Problem> {
    let mut problems = about.problems.clone();
    if is_tenant(client, about) {
        problems.retain(|problem| problem.severity == Error);
        for problem in &mut problems {
            problem.remedy = "Tell the node's operator.".to_owned();
        }
    }
    problems.extend(clock(about.now));
    problems.extend(check_version(about));
    problems.extend(machine::check_proxy(client.endpoint()));
    problems.extend(machine::check_store_disk());
    problems.extend(settings.iter().flat_map(nix::missing_hooks));
    if client.is_on_this_machine() {
        problems.extend(machine::service_problems());
        if let Ok(settings) = settings {
            let urls: Vec<&str> = settings.substituters().collect();
            problems.extend(priority::check_order(&urls, client.endpoint(), about));
        }
    }
    if !caches.is_empty() {
        let with_urls = caches
            .iter()
            .filter_map(|cache| Some((*cache, substituter(client.endpoint(), cache)?)));
        problems.extend(nix::examine(settings, with_urls));
    }
    problems.sort_by_key(|problem| problem.severity);
    problems
}

/// Takes a remote user without the admin token for a tenant, since such a user can change nothing about the node.
pub(crate) fn is_tenant(client: &Client, about: &NodeSummary) -> bool {
    !about.admin && !client.is_on_this_machine()
}

/// Has the node create a random test path in `cache`, and has Nix substitute it. Returns that path.
pub(crate) async fn prove(
    shell: &ShellContext,
    client: &Client,
    cache: &CacheView,
) -> Result<String, Problem> {
    let sample = client.create_sample_path(&cache.name).await;
    let path = sample.map_err(|error| unreachable(shell, client, error))?;
    let path = format!("{}/{path}", cache.store_dir);
    nix::substitute(cache, &path, &[]).map(|()| path)
}

pub(crate) enum TestFetchOutcome {
    Fetched,
    Failed(Problem),
    /// The trial proves nothing, for this reason. No problem with the cache was found.
    Undecided(String),
}

/// Like [`prove`], but without Nix's other substituters, which may be slow or down.
pub(crate) async fn try_cache_alone(client: &Client, cache: &CacheView) -> TestFetchOutcome {
    let name = &cache.name;
    if cache.store_dir != store_dir() {
        return TestFetchOutcome::Failed(Error.of(
            format!("Nix ignores \"{name}\", which is for another store directory"),
            format!("{}, and not {}", cache.store_dir, store_dir()),
            "Use a cache that was created for this store directory.",
        ));
    }
    let settings = match NixSettings::of_user() {
        Ok(settings) => settings,
        Err(error) => return TestFetchOutcome::Undecided(chain(&error)),
    };
    let Some(url) = url_in_use(&settings, client.endpoint(), name) else {
        return TestFetchOutcome::Undecided("it is not among this user's substituters".to_owned());
    };
    let sample = match client.create_sample_path(name).await {
        Ok(sample) => sample,
        Err(error) => return TestFetchOutcome::Undecided(chain(&error)),
    };
    let path = format!("{}/{sample}", cache.store_dir);
    let Err(problem) = nix::substitute(cache, &path, &["--option", "substituters", url]) else {
        return TestFetchOutcome::Fetched;
    };
    if !cache.is_open() && netrc_file::is_merge_pending(&settings) {
        return TestFetchOutcome::Undecided(format!(
            "Determinate Nix takes the token when its daemon starts; restart that, and run `attic-node doctor {name}`"
        ));
    }
    // Only the node that made the test path has it, so mixed responses reveal a load balancer.
    let mut is_there = BTreeSet::new();
    for _ in 0..BALANCER_PROBES {
        match client.narinfo(name, sample.hash()).await {
            Err(error) if error.status().is_none() => {
                return TestFetchOutcome::Undecided(chain(&error));
            }
            response => is_there.insert(response.is_ok()),
        };
    }
    if is_there.len() > 1 {
        return TestFetchOutcome::Undecided(
            "several nodes answer in turn; have the load balancer keep a client on one node"
                .to_owned(),
        );
    }
    TestFetchOutcome::Failed(problem)
}

/// Says how commands that bypass the daemon get a private cache's token, if this user or sudo's caller cannot read it.
pub(crate) fn check_netrc_readable(settings: &NixSettings, cache: &CacheView) -> Option<Problem> {
    let netrc = settings.get("netrc-file")?;
    let is_closed =
        File::open(netrc).is_err_and(|error| error.kind() == ErrorKind::PermissionDenied);
    let is_for_users = sudo_user().is_some() && Path::new(netrc).starts_with(system_conf_dir());
    if cache.is_open() || !(is_closed || is_for_users) {
        return None;
    }
    Some(Notice.of(
        format!(
            "`nix log` and `nix copy --from` ask \"{}\" without the daemon, and only root can read its token in {netrc}",
            cache.name
        ),
        "",
        "Run them with sudo. Or write `machine HOST password TOKEN` into a file of your own with mode 600, and give them `--option netrc-file FILE`.",
    ))
}

/// Reports a Nix that caches a miss for over a minute, since it then builds paths that were pushed meanwhile.
pub(crate) fn check_negative_ttl(settings: &NixSettings) -> Option<Problem> {
    let seconds: u64 = settings.get("narinfo-cache-negative-ttl")?.parse().ok()?;
    let title = format!(
        "Nix remembers a miss for {}, and does not see a path that was pushed since",
        span(seconds)
    );
    let hint = "Set `narinfo-cache-negative-ttl = 60`, as `attic-node use CACHE --system` does.";
    (seconds > 60).then(|| Notice.of(title, "", hint))
}

/// The caches of this node that Nix is set to use, and that the caller cannot see.
pub(crate) fn hidden_cache_notices(
    client: &Client,
    about: &NodeSummary,
    settings: &NixSettings,
) -> Vec<Problem> {
    let notice = |url: &str| {
        let name = cache_name(url).parse().ok()?;
        let is_here = client.endpoint().is_url_of(&name, url);
        let is_hidden = about.caches.iter().all(|cache| cache.view.name != name);
        let title =
            format!("Nix uses \"{name}\", which is private or does not exist, and was not checked");
        let hint = if is_tenant(client, about) {
            "Run `doctor` with a login or token for it."
        } else {
            "Run `doctor` with a token for it, or as the node's user (with sudo for the service)."
        };
        (is_here && is_hidden).then(|| Notice.of(title, "", hint))
    };
    settings.substituters().filter_map(notice).collect()
}

/// For `status`: the caches whose keys Nix does not trust, or which it does not query. Reports nothing unless Nix uses
/// the node, or would use it if a later line of nix.conf did not override the list.
pub(crate) async fn check_trusted_keys(client: &Client) -> Vec<Problem> {
    let settings = client.is_on_this_machine().then(NixSettings::of_user);
    let is_of_node = |url: &str| {
        cache_name(url)
            .parse()
            .is_ok_and(|name| client.endpoint().is_url_of(&name, url))
    };
    let Some(Ok(settings)) = settings else {
        return Vec::new();
    };
    let is_used = settings.substituters().any(is_of_node);
    if !is_used && !overrides::is_url_overridden(is_of_node) {
        return Vec::new();
    }
    let Ok(mut about) = client.about().await else {
        return Vec::new();
    };
    if !is_used {
        let dropped = about.caches.iter().filter_map(|cache| {
            let substituter = substituter(client.endpoint(), &cache.view)?;
            overrides::suggested_edits(&substituter)?;
            Some(nix::missing_substituter(&cache.view, &substituter))
        });
        return dropped.collect();
    }
    let check = |cache: &CacheView| {
        nix::check_key_trusted(&settings, cache, &substituter(client.endpoint(), cache)?)
    };
    let used = in_use(&settings, client.endpoint(), &about);
    let mut problems: Vec<_> = used.into_iter().filter_map(check).collect();
    // The operator's choice needs no reminder. `doctor` still names such a cache, since it may explain a build.
    about
        .caches
        .retain(|cache| !NewCachePolicy::is_declined(&cache.view.name));
    problems.extend(unused(client, &about, &settings));
    problems
}

/// Reports the tenants' caches whose keys Nix trusts. Nix may have got a key before its cache was marked as a tenant's.
pub(crate) fn check_tenant_keys(about: &NodeSummary, settings: &NixSettings) -> Vec<Problem> {
    let is_trusted = |cache: &CacheView| {
        let mut keys = cache.old_public_keys.iter().chain([&cache.public_key]);
        keys.any(|key| settings.has_key(key))
    };
    let notice = |CacheView { name, .. }: &CacheView| {
        let hint = if service::is_from_module() {
            "take it out of the system's configuration".to_owned()
        } else {
            format!(
                "run `attic-node unuse {name} --system`, or `attic-node unuse {name}` for one user"
            )
        };
        Notice.of(
            format!("Nix trusts the key of \"{name}\", which is a tenant's cache"),
            "whoever writes it can run code on this machine",
            format!("Unless you want that, {hint}."),
        )
    };
    let views = about.caches.iter().map(|cache| &cache.view);
    let trusted = views.filter(|cache| cache.tenant && is_trusted(cache));
    trusted.map(notice).collect()
}

/// Whether a tenant's cache is the caller's own: the caller's token has rights on it, and on no cache of the team.
fn is_callers_cache(about: &NodeSummary, cache: &CacheView) -> bool {
    let mut granted = about.caches.iter().filter(|cache| cache.rights.has_any());
    granted.clone().all(|cache| cache.view.tenant) && granted.any(|own| own.view == *cache)
}

fn team_caches(about: &NodeSummary) -> impl Iterator<Item = &CacheView> {
    let views = about.caches.iter().map(|cache| &cache.view);
    views.filter(|cache| !cache.tenant)
}

/// The public caches of the cluster that Nix is not set to use, although it uses others of this node.
pub(crate) fn unused(client: &Client, about: &NodeSummary, settings: &NixSettings) -> Vec<Problem> {
    let used = in_use(settings, client.endpoint(), about);
    let unused = team_caches(about)
        .filter(|cache| cache.public && cache.shared && !used.is_empty() && !used.contains(cache));
    let notice = |cache: &CacheView| {
        Some(Notice.of(
            format!("Nix does not use the cluster's cache \"{}\"", cache.name),
            "",
            nix::enable_cache_hint(cache, &substituter(client.endpoint(), cache)?),
        ))
    };
    unused.filter_map(notice).collect()
}

/// The private caches of the cluster that the caller may read, and that Nix is not set to use.
pub(crate) fn unused_private_caches(
    client: &Client,
    about: &NodeSummary,
    settings: &NixSettings,
) -> Vec<Problem> {
    let used = in_use(settings, client.endpoint(), about);
    let unused = team_caches(about)
        .filter(|cache| !cache.public && cache.shared && !used.is_empty() && !used.contains(cache));
    let notice = |CacheView { name, .. }: &CacheView| {
        let hint = if service::is_from_module() {
            service::follow_advice(name, false)
        } else {
            format!("run `attic-node use {name} --system`")
        };
        Notice.of(
            format!("Nix does not use the private cache \"{name}\""),
            "",
            format!("If every user of this machine may read it, {hint}."),
        )
    };
    unused.map(notice).collect()
}

/// Runs a short check at the end of `use` or `join`, and prints its warnings and errors. Skips `is_reported` caches.
pub(crate) async fn print_short_check(
    ui: &Ui,
    client: &Client,
    is_reported: impl Fn(&CacheView) -> bool,
) {
    if let Ok(about) = client.about().await {
        let settings = NixSettings::of_user();
        let caches: Vec<_> = settings
            .iter()
            .flat_map(|settings| in_use(settings, client.endpoint(), &about))
            .filter(|cache| !is_reported(cache))
            .collect();
        for problem in examine(client, &about, &settings, &caches) {
            if problem.severity != Notice {
                ui.notes(describe(&problem));
            }
        }
    }
}

/// Turns a failed request into a problem. A client from `attic-node login` uses a node that somebody else runs.
pub(crate) fn unreachable(shell: &ShellContext, client: &Client, error: ClientError) -> Problem {
    let detail = chain(&error);
    let is_down = match &error {
        ClientError::Unreachable(_, failure, _) => *failure != ConnectFailure::Certificate,
        ClientError::NotRunning(_) | ClientError::PortTaken { .. } => true,
        _ => false,
    };
    let hangs = matches!(error, ClientError::IdleTimeout { .. });
    if client.is_from_login && (is_down || hangs) {
        let hint = "Check your network and proxy, or ask the node's operator whether it runs.";
        Error.of("The node cannot be reached", detail, hint)
    } else if hangs {
        let title = "The node does not answer, and Nix waits for it";
        Error.of(title, detail, restart_advice(shell))
    } else if is_down && client.is_on_this_machine() {
        Error.of("The node is not running", detail, start_advice(shell))
    } else if client.is_from_login && matches!(error.status(), Some(401 | 403)) {
        Error.of("The node refuses the token of this login", detail, "Ask the node's operator for a new one, and run `attic-node login` with it. Then repeat `use`.")
    } else if is_down {
        Error.of("The node cannot be reached", detail, "Check that it runs, its `http.listen`, the firewall, and this machine's proxy variables.")
    } else {
        let hint = CliError::from(error)
            .hint(shell)
            .unwrap_or("Check the address and any proxy, and upgrade an older node.".into());
        Error.of("The node gives no usable answer", detail, hint)
    }
}

fn start_advice(shell: &ShellContext) -> String {
    if shell.location != NodeLocation::Service {
        "Start it with `attic-node up`, or set the service up with `attic-node install`.".to_owned()
    } else {
        format!("Start it with `{}`.", start_command(SERVICE_NAME))
    }
}

fn restart_advice(shell: &ShellContext) -> String {
    if shell.location == NodeLocation::Service {
        format!("Restart it with `{}`.", restart_command(SERVICE_NAME))
    } else {
        "Continue or kill its process.".to_owned()
    }
}

pub(crate) fn describe(problem: &Problem) -> Vec<String> {
    let title = &problem.title;
    let detail = &problem.detail;
    let mark = match problem.severity {
        Error => "❌",
        Warning => "⚠️",
        Notice => "ℹ️",
    };
    let colon = if detail.is_empty() { "" } else { ": " };
    let mut lines = vec![format!("{mark} {title}{colon}{detail}")];
    lines.extend(problem.remedy.split('\n').map(|hint| format!("   {hint}")));
    lines
}

/// The next step for a node that is in no cluster.
pub(crate) fn no_cluster_hint(ui: &Ui) -> String {
    // `install` also joins, but does not apply to a service that our NixOS or nix-darwin module has set up.
    let is_installed = ui.shell().location == NodeLocation::Service && !service::is_from_module();
    let join = if is_installed { "install" } else { "join" };
    ui.advice(&format!(
        "Join one with `attic-node {join} -` and a ticket, or start one with `attic-node invite`."
    ))
}

/// Removes the problems that are of no use to a person at this machine. A pipe gets them all.
pub(crate) fn trim_for_terminal(ui: &Ui, problems: &mut Vec<Problem>) {
    if ui.data_screen().is_some() {
        problems.retain(|problem| !problem.for_administrator);
    }
}

/// Warns if the node's clock, in Unix seconds, differs from this machine's by two minutes or more.
pub(crate) fn clock(node_now: u64) -> Option<Problem> {
    let ahead = node_now.cast_signed().saturating_sub_unsigned(unix_now());
    let title = format!("The node's clock is {} this machine's", ClockOffset(ahead));
    let hint = "Turn on time synchronisation (NTP) on the machine that is wrong.";
    (ahead.unsigned_abs() >= 120).then(|| Warning.of(title, "", hint))
}

fn check_version(about: &NodeSummary) -> Option<Problem> {
    let own = env!("CARGO_PKG_VERSION");
    let node = &about.version;
    let title = format!("This program is version {own}, and the node {node}");
    (own != node).then(|| Notice.of(title, "", "Upgrade the older one, and restart the node."))
}
