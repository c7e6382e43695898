//! `use`: makes the local Nix substitute from a cache, and checks that it does.
//!
//! It edits the user's nix.conf, or with `--system` the system's. A generated nix.conf, as on NixOS, cannot be edited.
//! A cache that needs a token also gets one in Nix's netrc file, which can be stored even then.

use std::path::{Path, PathBuf};

use attic_node_core::api::{CacheView, advice};
use attic_node_core::config::nix_conf::system_conf_dir;
use attic_store::cache_name::CacheName;
use rustix::process::geteuid;

use crate::args::UseArgs;
use crate::client::Client;
use crate::context::{Context, user_nix_conf};
use crate::doctor;
use crate::doctor::TestFetchOutcome;
use crate::doctor::in_use::{check_effect, show_success, system_use_command};
use crate::exit::{CliError, Result, fail_with};
use crate::machine::apply::DaemonRestart;
use crate::machine::caches::{NodeCaches, is_abandoned, substituter};
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::{ConfScope, DaemonConfFile};
use crate::machine::setup::host_of;
use crate::machine::{LockedMachine, daemon, narinfo_cache, service, token};
use crate::nix::program::NixRunError;
use crate::nix::settings::NixSettings;
use crate::nix_conf::{Substituter, is_same_cache, node_url};
use crate::ui::Ui;

pub(super) async fn run(context: &Context, args: &UseArgs) -> Result<()> {
    let ui = &context.ui;
    let client = context.client()?;
    let cache = client.cache(&args.cache).await?;
    let mut substituter = substituter(client.endpoint(), &cache).ok_or_else(|| {
        let endpoint = client.endpoint();
        CliError::Usage(format!(
            "Nix cannot substitute over {endpoint}; give an http:// endpoint"
        ))
    })?;
    fail_with(substituter.key_error())?;
    if args.print || args.nixos {
        let mut may_need_token = !cache.is_open();
        if let Some(public_url) = client.about().await.ok().and_then(|about| about.public_url) {
            substituter.url = format!("{public_url}{}", args.cache);
            may_need_token |= cache.is_closed_to_visitors();
        } else if client.endpoint().is_loopback() {
            ui.note(advice::LOOPBACK_ADDRESS);
        }
        if may_need_token {
            explain_token_needed(ui, &cache, &substituter.url);
        }
        return ui.text(&if args.print {
            substituter.nix_conf_lines()
        } else {
            substituter.nixos_module()
        });
    }
    // Change nothing if Nix rejects its settings as they are. A Nix that cannot be started is no obstacle.
    if let Err(error @ NixRunError::Failed(_)) = NixSettings::of_user() {
        return Err(CliError::NixSettings(error));
    }
    let target = NixConfTarget::find(args, &substituter)?;
    let changes = if matches!(target, NixConfTarget::AddTo(ConfScope::System(_))) {
        ChangeReporter::as_root(ui, args.dry_run)?
    } else {
        ChangeReporter {
            ui,
            dry_run: args.dry_run,
        }
    };
    let as_root = (!geteuid().is_root()).then(|| system_use_command(ui, &args.cache));
    let as_root = as_root.as_deref();
    match add_cache(changes, &client, &target, &cache, &substituter, as_root).await {
        // This user cannot store a token. That is harmless if a test fetch shows that root has given Nix one.
        Err(CliError::NoTokenForNix { .. })
            if matches!(target, NixConfTarget::AlreadyIn(_))
                && !args.dry_run
                && doctor::prove(ui.shell(), &client, &cache).await.is_ok() => {}
        added => added?,
    }
    let path = match target {
        NixConfTarget::AddTo(scope) => scope.conf_file().map(Path::to_owned),
        NixConfTarget::AlreadyIn(path) => Some(path),
    };
    let Some(path) = path else {
        let hint = if client.is_on_this_machine() && service::is_from_module() {
            service::follow_advice(&cache.name, cache.public)
        } else {
            ui.text(&substituter.nixos_module())?;
            "add the module above, and rebuild".to_owned()
        };
        return Err(CliError::Incomplete(format!(
            "this system's nix.conf is built from a configuration: {hint}"
        )));
    };
    if args.system && !service::is_set_up() {
        ui.note(
            "While the node is down, Nix before 2.32 can fail builds; `unuse --system` ends that.",
        );
    }
    // Whether Nix fetches from the cache. It stays `None` in a dry run, or if Nix cannot be queried.
    let mut fetches = None;
    if !args.dry_run {
        // Nix takes the refusal of an old token for a miss and caches it, so its cached misses are cleared.
        let has_forgotten = narinfo_cache::forget(&[node_url(&substituter.url).to_owned()]);
        fetches = check_effect(ui, &args.cache, &substituter, &path).await?;
        if fetches != Some(false) {
            warn_of_cached_misses(ui, &cache.name, has_forgotten);
        }
    }
    if fetches == Some(true) {
        fetches = Some(try_cache(ui, &client, &cache, &path).await);
    }
    doctor::print_short_check(ui, &client, |cache| cache.name == args.cache).await;
    let is_unconfirmed = fetches.is_none() && !args.dry_run;
    if fetches == Some(false) || (is_unconfirmed && DaemonConfFile::find().is_none()) {
        return Err(CliError::Incomplete(format!(
            "Nix does not substitute from \"{}\"",
            args.cache
        )));
    }
    Ok(())
}

/// Has Nix fetch a test path, and prints the outcome. Returns false only if the fetch has failed.
async fn try_cache(ui: &Ui, client: &Client, cache: &CacheView, conf: &Path) -> bool {
    match doctor::try_cache_alone(client, cache).await {
        TestFetchOutcome::Fetched => show_success(ui, &cache.name, conf),
        TestFetchOutcome::Failed(problem) => {
            ui.notes(doctor::describe(&problem));
            return false;
        }
        TestFetchOutcome::Undecided(reason) => ui.note(format_args!(
            "\"{}\" is in {}, but Nix could not try it: {reason}",
            cache.name,
            conf.display()
        )),
    }
    if let Ok(settings) = NixSettings::of_user()
        && let Some(problem) = doctor::check_netrc_readable(&settings, cache)
    {
        ui.notes(doctor::describe(&problem));
    }
    true
}

fn warn_of_cached_misses(ui: &Ui, cache: &CacheName, has_forgotten: bool) {
    if daemon::is_there() && !geteuid().is_root() {
        ui.note(format_args!(
            "The Nix daemon still remembers its misses in \"{cache}\", for its narinfo-cache-negative-ttl. This makes it forget them: {}",
            system_use_command(ui, cache)
        ));
    } else if !has_forgotten {
        ui.note(format_args!(
            "Nix may still remember its misses in \"{cache}\", for its narinfo-cache-negative-ttl: its cache could not be changed."
        ));
    }
}

/// Explains that Nix also needs a token, which the printed lines do not contain.
fn explain_token_needed(ui: &Ui, cache: &CacheView, url: &str) {
    let host = host_of(url).unwrap_or_default();
    let name = &cache.name;
    let reason = if cache.public {
        format!("Over https or through a proxy, unless [[cache]] says that \"{name}\" is public,")
    } else {
        format!("\"{name}\" is private, so")
    };
    ui.note(format_args!(
        "{reason} Nix also needs a token in its netrc-file. Once these lines are in force, this writes one: {}",
        system_use_command(ui, name)
    ));
    ui.note(format_args!(
        "Or set netrc-file to a secret file of your own, with the line: machine {host} password TOKEN"
    ));
}

/// The nix.conf that gets the lines of a cache, or that has them already.
enum NixConfTarget {
    AddTo(ConfScope),
    /// The system's nix.conf at this path has them. A copy in the user's file would stay after a key rotation, and make
    /// the daemon warn of an untrusted user.
    AlreadyIn(PathBuf),
}

impl NixConfTarget {
    fn find(args: &UseArgs, substituter: &Substituter) -> Result<Self> {
        Ok(match DaemonConfFile::find() {
            None if is_set_for_all(substituter) => {
                Self::AlreadyIn(system_conf_dir().join("nix.conf"))
            }
            None if args.system => Self::AddTo(ConfScope::Generated),
            Some(file) if args.system => Self::AddTo(ConfScope::System(file)),
            // `add` changes only a copy in memory, and returns false if the file has the lines already.
            Some(file) if !file.read().add(&args.cache, substituter) => {
                Self::AlreadyIn(file.path().to_owned())
            }
            None | Some(_) => Self::AddTo(ConfScope::User(user_nix_conf()?)),
        })
    }
}

/// Adds the lines and the token to the machine's setup. Changes nothing if Nix needs a token and gets none.
/// `as_root` is the sudo command for hints.
async fn add_cache(
    changes: ChangeReporter<'_>,
    client: &Client,
    target: &NixConfTarget,
    cache: &CacheView,
    substituter: &Substituter,
    as_root: Option<&str>,
) -> Result<()> {
    let scope = match target {
        // Only root can store a token for a generated nix.conf. The caller prints what to add to the configuration.
        NixConfTarget::AddTo(ConfScope::Generated) if !geteuid().is_root() => return Ok(()),
        NixConfTarget::AddTo(scope) => scope.clone(),
        NixConfTarget::AlreadyIn(_) if cache.is_open() => return Ok(()),
        // Only the token is missing, and this scope edits no nix.conf.
        NixConfTarget::AlreadyIn(_) => ConfScope::Generated,
    };
    let machine = LockedMachine::lock(changes, scope.clone())?;
    let mut desired = machine.setup();
    if scope.conf_file().is_some() {
        desired.use_named_cache(&cache.name, substituter);
        desired.has_current_defaults = true;
        // Refresh the node's other caches too. The lock keeps us from overwriting newer keys of the `follow` service.
        if let Ok(about) = client.about().await {
            NodeCaches::of(client.endpoint(), &about).correct(&mut desired, is_abandoned);
        }
    }
    let mut own_conf = None;
    if let ConfScope::User(path) = &scope {
        let urls = desired.urls(&cache.name);
        mention_other_nodes(changes.ui, &cache.name, &urls, substituter);
        if cache.is_open() {
            return machine.apply(&desired, DaemonRestart::Never);
        }
        own_conf = Some(path.as_path());
    }
    if !cache.is_open() {
        let name = &cache.name;
        token::store(changes, client, &mut desired, name, own_conf, as_root).await?;
    }
    machine
        .apply_with_tokens(&desired, DaemonRestart::AfterBuilds, Some(client))
        .await
}

/// Whether Nix's system-wide settings already have the cache's URL and all its keys.
fn is_set_for_all(substituter: &Substituter) -> bool {
    let keys = &substituter.public_keys;
    NixSettings::of_system().is_ok_and(|settings| {
        settings.has_substituter(&substituter.url) && keys.iter().all(|key| settings.has_key(key))
    })
}

fn mention_other_nodes(ui: &Ui, cache: &CacheName, urls: &[String], substituter: &Substituter) {
    let others: Vec<&str> = urls
        .iter()
        .map(String::as_str)
        .filter(|url| !url.is_empty() && !is_same_cache(url, &substituter.url))
        .collect();
    if !others.is_empty() {
        let urls = others.join(" and ");
        ui.note(format_args!("\"{cache}\" is in use from {urls} as well;"));
        ui.note(format_args!(
            "`attic-node unuse {cache} --endpoint URL-OF-THE-NODE` ends that."
        ));
    }
}
