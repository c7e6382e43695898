//! `use`

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use attic_node_core::api::RenamedCache;
use attic_store::cache_name::CacheName;
use rustix::process::geteuid;
use tokio::task::spawn_blocking;

use crate::args::UseArgs;
use crate::client::Client;
use crate::context::{Context, user_nix_conf};
use crate::doctor;
use crate::exit::{CliError, Result, fail_with};
use crate::nix::effect::{Effect, Settings, effect};
use crate::nix::program::RunError;
use crate::nix_conf::sources::system_conf_dir;
use crate::nix_conf::{NixConf, Substituter, edit, is_same_cache};
use crate::system::changes::{Changes, warn_of_edit};
use crate::system::conf::{SystemConf, restart_command, sudo, sudo_user};
use crate::system::substituters::{self, substituter};
use crate::system::{daemon, service, token};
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
    let path = add(ui, args, &substituter)?;
    let changes = Changes {
        ui,
        dry_run: args.dry_run,
    };
    let mut has_access = cache.public;
    if !cache.public && (path.is_some() || geteuid().is_root()) {
        let own_conf = path.as_deref().filter(|path| !is_for_all(path));
        has_access = token::store(&changes, &client, &cache.name, &substituter, own_conf).await?;
    }
    let Some(path) = path else {
        let remedy = if client.endpoint().is_loopback() && service::is_from_module() {
            service::follow_advice(&cache.name)
        } else {
            ui.text(&substituter.nixos_module())?;
            "add the module above, and rebuild".to_owned()
        };
        return Err(CliError::Incomplete(format!(
            "this system's nix.conf is built from a configuration: {remedy}"
        )));
    };
    if !args.dry_run && check_effect(ui, &args.cache, &substituter, &path).await? && has_access {
        show_success(ui, &args.cache, &path);
    }
    doctor::brief(ui, &client, |cache| cache.name == args.cache).await;
    Ok(())
}

/// Returns the file that has the cache's lines; `None` if that would be a generated one.
fn add(ui: &Ui, args: &UseArgs, substituter: &Substituter) -> Result<Option<PathBuf>> {
    let add = |conf: &mut NixConf| {
        conf.add(&args.cache, substituter);
    };
    match SystemConf::find() {
        // A copy of the keys would stay after a rotation, and make the daemon warn of an untrusted user.
        SystemConf::Managed if is_set_for_all(substituter) => {
            return Ok(Some(system_conf_dir().join("nix.conf")));
        }
        SystemConf::Managed if args.system => return Ok(None),
        SystemConf::File(file) if args.system => {
            substituters::edit(&Changes::as_root(ui, args.dry_run)?, &file, add)?;
            if !service::is_installed() {
                ui.note("While the node is down, Nix before 2.32 can fail builds; `unuse --system` ends that.");
            }
            return Ok(Some(file.path().to_owned()));
        }
        // A copy of the system's lines would only make the daemon warn of an untrusted user.
        SystemConf::File(file) if !file.read().add(&args.cache, substituter) => {
            return Ok(Some(file.path().to_owned()));
        }
        SystemConf::Managed | SystemConf::File(_) => {}
    }
    let path = user_nix_conf()?;
    if args.dry_run {
        Changes { ui, dry_run: true }.edit(&path, add)?;
    } else {
        add_for_user(ui, &args.cache, substituter, &path)?;
    }
    Ok(Some(path))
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

fn add_for_user(ui: &Ui, cache: &CacheName, substituter: &Substituter, path: &Path) -> Result<()> {
    let mut others = Vec::new();
    let changed = edit(path, |conf| {
        others = conf.urls(cache);
        let changed = conf.add(cache, substituter);
        warn_of_edit(ui, path, conf);
        changed
    });
    changed.map_err(CliError::file("edit", path))?;
    others.retain(|url| !url.is_empty() && !is_same_cache(url, &substituter.url));
    if !others.is_empty() {
        let urls = others.join(" and ");
        ui.note(format_args!("\"{cache}\" is in use from {urls} as well;"));
        ui.note(format_args!(
            "`attic-node unuse {cache} --endpoint URL-OF-THE-NODE` ends that."
        ));
    }
    Ok(())
}

/// Updates the keys of this node's caches in the user's `nix.conf` and returns the caches in use. A
/// renamed cache is also added under its new name.
pub(super) async fn renew(
    ui: &Ui,
    client: &Client,
    caches: &BTreeMap<CacheName, Substituter>,
    renamed: &[RenamedCache],
) -> Result<BTreeSet<CacheName>> {
    let Ok(path) = user_nix_conf() else {
        return Ok(BTreeSet::new());
    };
    let mut own = Vec::new();
    for RenamedCache { from, to } in renamed {
        // The join succeeded, so failing to add a renamed cache is not an error.
        let Ok(view) = client.cache(to).await else {
            continue;
        };
        own.extend(substituter(client.endpoint(), &view).map(|cache| (from, to, cache)));
    }
    let mut in_use = BTreeMap::new();
    let edited = edit(&path, |conf| {
        let mut changed = false;
        for (name, cache) in caches {
            for url in conf.urls(name) {
                if client.endpoint().is_url_of(name, &url) || is_same_cache(&cache.url, &url) {
                    let public_keys = cache.public_keys.clone();
                    let cache = Substituter { url, public_keys };
                    changed |= conf.add(name, &cache);
                    in_use.insert(name.clone(), cache);
                }
            }
        }
        own.retain(|(from, ..)| in_use.contains_key(*from));
        for (_, to, cache) in own {
            changed |= conf.add(to, &cache);
        }
        warn_of_edit(ui, &path, conf);
        changed
    });
    match edited {
        Ok(_) => {
            for (name, cache) in &in_use {
                if check_effect(ui, name, cache, &path).await? {
                    show_success(ui, name, &path);
                }
            }
        }
        Err(error) => {
            let path = path.display();
            ui.warn(format_args!("{path} still has old keys: {error}"));
        }
    }
    Ok(in_use.into_keys().collect())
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
            let remedy = for_all_users(cache, substituter);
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
fn for_all_users(cache: &CacheName, substituter: &Substituter) -> String {
    match SystemConf::find() {
        SystemConf::Managed if service::is_from_module() => service::follow_advice(cache),
        SystemConf::Managed => format!(
            "attic-node use {cache} --nixos prints a module for the configuration of this machine"
        ),
        SystemConf::File(_) if Path::new(service::CONFIG).exists() => {
            format!("{}attic-node use {cache} --system", sudo())
        }
        SystemConf::File(conf) => conf.command(&substituter.nix_conf_lines()),
    }
}
