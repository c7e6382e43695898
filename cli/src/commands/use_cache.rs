//! `use`

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use attic_node_core::api::CacheView;
use attic_store::cache_name::CacheName;
use rustix::process::geteuid;
use tokio::task::spawn_blocking;

use crate::args::UseArgs;
use crate::client::Client;
use crate::context::{Context, user_nix_conf};
use crate::doctor;
use crate::exit::{CliError, Result, fail_with};
use crate::machine::apply::Restart;
use crate::machine::caches::{NodeCaches, is_abandoned, substituter};
use crate::machine::changes::Changes;
use crate::machine::conf::{Scope, SystemConf, restart_command, sudo, sudo_user};
use crate::machine::{Machine, daemon, service, token};
use crate::nix::effect::{Effect, Settings, effect};
use crate::nix::program::RunError;
use crate::nix_conf::sources::system_conf_dir;
use crate::nix_conf::{Substituter, is_same_cache, node_url};
use crate::ui::Ui;

/// Adds a cache to the user's `nix.conf`, or prints the lines to add elsewhere.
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
        if let Some(public_url) = client.about().await.ok().and_then(|about| about.public_url) {
            substituter.url = format!("{public_url}{}", args.cache);
        }
        return ui.text(&if args.print {
            substituter.nix_conf_lines()
        } else {
            substituter.nixos_module()
        });
    }
    if let Err(error @ RunError::Failed(_)) = Settings::of_user() {
        return Err(CliError::NixSettings(error));
    }
    let place = Place::find(args, &substituter)?;
    let changes = if matches!(place, Place::AddTo(Scope::System(_))) {
        Changes::as_root(ui, args.dry_run)?
    } else {
        Changes {
            ui,
            dry_run: args.dry_run,
        }
    };
    let has_access = add(changes, &client, &place, &cache, &substituter).await?;
    let path = match place {
        Place::AddTo(scope) => scope.conf_file().map(Path::to_owned),
        Place::IsIn(path) => Some(path),
    };
    let Some(path) = path else {
        let remedy = if client.endpoint().is_loopback() && service::is_from_module() {
            service::follow_advice(&cache.name, cache.public)
        } else {
            ui.text(&substituter.nixos_module())?;
            "add the module above, and rebuild".to_owned()
        };
        return Err(CliError::Incomplete(format!(
            "this system's nix.conf is built from a configuration: {remedy}"
        )));
    };
    if args.system && !service::is_installed() && !service::is_from_module() {
        ui.note(
            "While the node is down, Nix before 2.32 can fail builds; `unuse --system` ends that.",
        );
    }
    let mut is_done = true;
    if !args.dry_run {
        is_done = check_effect(ui, &args.cache, &substituter, &path, cache.public).await? && has_access;
        if is_done {
            show_success(ui, &args.cache, &path);
        }
    }
    doctor::brief(ui, &client, |cache| cache.name == args.cache).await;
    if !is_done && matches!(SystemConf::find(), SystemConf::Managed) {
        return Err(CliError::Incomplete(format!("Nix does not substitute from \"{}\"", args.cache)));
    }
    Ok(())
}

/// Where the lines of a cache go.
enum Place {
    AddTo(Scope),
    /// The system has them in this file. A user's copy would stay after a rotation, and make the
    /// daemon warn of an untrusted user.
    IsIn(PathBuf),
}

impl Place {
    fn find(args: &UseArgs, substituter: &Substituter) -> Result<Place> {
        Ok(match SystemConf::find() {
            SystemConf::Managed if is_set_for_all(substituter) => {
                Place::IsIn(system_conf_dir().join("nix.conf"))
            }
            SystemConf::Managed if args.system => Place::AddTo(Scope::Generated),
            SystemConf::File(file) if args.system => Place::AddTo(Scope::System(file)),
            SystemConf::File(file) if !file.read().add(&args.cache, substituter) => {
                Place::IsIn(file.path().to_owned())
            }
            SystemConf::Managed | SystemConf::File(_) => {
                Place::AddTo(Scope::User(user_nix_conf()?))
            }
        })
    }
}

/// Adds the lines and the token. Returns whether Nix may read the cache then.
async fn add(
    changes: Changes<'_>,
    client: &Client,
    place: &Place,
    cache: &CacheView,
    substituter: &Substituter,
) -> Result<bool> {
    let scope = match place {
        Place::AddTo(Scope::Generated) if !geteuid().is_root() => return Ok(false),
        Place::AddTo(scope) => scope.clone(),
        Place::IsIn(_) if cache.public => return Ok(true),
        Place::IsIn(_) => Scope::Generated,
    };
    let mut machine = Machine::lock(changes, scope.clone())?;
    let mut wanted = machine.setup();
    if scope.conf_file().is_some() {
        wanted.use_cache(&cache.name, substituter);
        wanted.has_current_defaults = true;
        // Under the lock, so that these keys are not older than the follower's.
        if let Ok(about) = client.about().await {
            NodeCaches::of(client.endpoint(), &about).correct(&mut wanted, is_abandoned);
        }
    }
    let mut own_conf = None;
    if let Scope::User(path) = &scope {
        note_other_nodes(
            changes.ui,
            &cache.name,
            &wanted.urls(&cache.name),
            substituter,
        );
        machine.apply(&wanted, Restart::Never)?;
        if cache.public {
            return Ok(true);
        }
        // The place of a user's token depends on whether the daemon heeds these lines.
        own_conf = Some(path.as_path());
        machine = Machine::lock(changes, scope.clone())?;
        wanted = machine.setup();
    }
    let has_access = cache.public
        || token::store(
            changes,
            client,
            &mut wanted,
            &cache.name,
            substituter,
            own_conf,
        )
        .await?;
    machine
        .apply_with_tokens(&wanted, Restart::AfterBuilds, Some(client))
        .await?;
    Ok(has_access)
}

fn is_set_for_all(substituter: &Substituter) -> bool {
    Settings::of_system().is_ok_and(|settings| {
        settings.has_substituter(&substituter.url)
            && substituter
                .public_keys
                .iter()
                .all(|key| settings.has_key(key))
    })
}

fn note_other_nodes(ui: &Ui, cache: &CacheName, urls: &[String], substituter: &Substituter) {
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

/// Says whether Nix uses those of `caches` that are in the user's nix.conf, and returns their names.
pub(super) async fn report_in_use(
    ui: &Ui,
    client: &Client,
    caches: &BTreeMap<CacheName, Substituter>,
) -> Result<BTreeSet<CacheName>> {
    let mut in_use = BTreeSet::new();
    let Ok(path) = user_nix_conf() else {
        return Ok(in_use);
    };
    for (name, listed) in Scope::User(path.clone()).read().substituters() {
        let Some(cache) = caches.get(&name) else {
            continue;
        };
        let url = &listed.url;
        let is_of_node = client.endpoint().is_url_of(&name, url) || is_same_cache(&cache.url, url);
        if is_of_node && listed.public_keys.first() == cache.public_keys.first() {
            let is_public = client.cache(&name).await.is_ok_and(|cache| cache.public);
            if check_effect(ui, &name, &listed, &path, is_public).await? {
                show_success(ui, &name, &path);
            }
            in_use.insert(name);
        }
    }
    Ok(in_use)
}

fn show_success(ui: &Ui, cache: &CacheName, path: &Path) {
    ui.note(format_args!(
        "✅ Nix substitutes from \"{cache}\" ({})",
        path.display()
    ));
    if let Some(user) = sudo_user().filter(|_| !is_for_all(path)) {
        ui.warn(format_args!(
            "that is for root alone; {user} needs the same command without sudo"
        ));
    }
}

/// Returns whether Nix uses a cache listed in the `nix.conf` at `path`. Prints the cause and a
/// remedy if not.
async fn check_effect(
    ui: &Ui,
    cache: &CacheName,
    substituter: &Substituter,
    path: &Path,
    is_public: bool,
) -> Result<bool> {
    let asked = substituter.clone();
    let effect = match spawn_blocking(move || effect(&Settings::of_user()?, &asked)).await? {
        Ok(Effect::Used) if is_for_all(path) && daemon::predates(path) => Effect::Outdated,
        Ok(effect) => effect,
        Err(error) => {
            ui.note(format_args!("\"{cache}\" is in {}", path.display()));
            ui.warn(format_args!(
                "Nix cannot be asked whether it substitutes from there: {error}"
            ));
            return Ok(false);
        }
    };
    let path = path.display();
    match effect {
        Effect::Used => return Ok(true),
        Effect::Disabled(place) => {
            ui.warn(format_args!(
                "\"{cache}\" is in {path}, but Nix does not substitute from any cache"
            ));
            ui.hint(format_args!("remove `substitute = false` from {place}"));
        }
        Effect::Overridden => {
            ui.warn(format_args!(
                "\"{cache}\" is in {path}, but Nix does not substitute from it: another setting takes its place"
            ));
            ui.hint(override_hint());
        }
        Effect::Untrusted => {
            ui.warn(format_args!(
                "\"{cache}\" is in {path}, but Nix does not substitute from it: its daemon ignores such settings of users \
                 who are not among its trusted-users"
            ));
            let remedy = for_all_users(cache, substituter, is_public);
            ui.hint(format_args!("set it for all users: {remedy}"));
        }
        Effect::Outdated => {
            ui.warn(format_args!(
                "Nix does not substitute from \"{cache}\" yet: its daemon was started before that was set"
            ));
            let restart = restart_command().unwrap_or("stop nix-daemon, and start it".into());
            ui.hint(format_args!("start it again: {restart}"));
        }
    }
    Ok(false)
}

fn is_for_all(path: &Path) -> bool {
    path.starts_with(system_conf_dir())
}

/// A hint for finding the setting that overrides the user's file.
fn override_hint() -> &'static str {
    let is_set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
    if is_set("NIX_CONFIG") {
        "try it without the environment variable: unset NIX_CONFIG"
    } else if is_set("NIX_CONFIG_HOME") {
        "Nix reads NIX_CONFIG_HOME from 2.25 on; with an older one: unset NIX_CONFIG_HOME"
    } else {
        "see what Nix reads with: nix --extra-experimental-features nix-command show-config"
    }
}

/// Instructions for adding the substituter system-wide.
fn for_all_users(cache: &CacheName, substituter: &Substituter, is_public: bool) -> String {
    match SystemConf::find() {
        SystemConf::Managed if service::is_from_module() => service::follow_advice(cache, true),
        SystemConf::Managed => format!(
            "attic-node use {cache} --nixos prints a module for the configuration of this machine"
        ),
        SystemConf::File(_) if Path::new(service::CONFIG).exists() => {
            format!("{}attic-node use {cache} --system", sudo())
        }
        // These lines can be taken out again, and a later `install` follows their keys.
        SystemConf::File(_) if is_public => {
            let program = std::env::current_exe().unwrap_or("attic-node".into());
            let endpoint = node_url(&substituter.url);
            format!("{}{} use {cache} --system --endpoint {endpoint}", sudo(), program.display())
        }
        SystemConf::File(conf) => conf.command(&substituter.nix_conf_lines()),
    }
}
