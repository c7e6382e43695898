//! For `use` and `join`: checks whether a cache's lines in a nix.conf take effect, and otherwise prints what to do.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use attic_node_core::api::command_hints::NodeLocation;
use attic_node_core::config::nix_conf::system_conf_dir;
use attic_store::cache_name::CacheName;
use tokio::task::spawn_blocking;

use crate::client::Client;
use crate::context::user_nix_conf;
use crate::doctor::overrides;
use crate::exit::Result;
use crate::machine::conf::{ConfScope, DaemonConfFile, restart_command, sudo_user};
use crate::machine::{daemon, service};
use crate::nix::settings::{NixSettings, SubstituterStatus, substituter_status};
use crate::nix_conf::{Substituter, is_same_cache};
use crate::ui::Ui;

/// Prints whether Nix uses those `caches` that the user's nix.conf has with their current key. Returns their names.
pub(crate) async fn report_in_use(
    ui: &Ui,
    client: &Client,
    caches: &BTreeMap<CacheName, Substituter>,
) -> Result<BTreeSet<CacheName>> {
    let mut in_use = BTreeSet::new();
    let Ok(path) = user_nix_conf() else {
        return Ok(in_use);
    };
    for (name, listed) in ConfScope::User(path.clone()).read().substituters() {
        let Some(cache) = caches.get(&name) else {
            continue;
        };
        let url = &listed.url;
        let is_of_node = client.endpoint().is_url_of(&name, url) || is_same_cache(&cache.url, url);
        if is_of_node && listed.public_keys.first() == cache.public_keys.first() {
            if check_effect(ui, &name, &listed, &path).await? == Some(true) {
                show_success(ui, &name, &path);
            }
            in_use.insert(name);
        }
    }
    Ok(in_use)
}

pub(crate) fn show_success(ui: &Ui, cache: &CacheName, path: &Path) {
    ui.note(format_args!(
        "✅ Nix substitutes from \"{cache}\" ({})",
        path.display()
    ));
    if let Some(user) = sudo_user()
        && !is_system_conf(path)
    {
        ui.warn(format_args!(
            "that is for root alone; {user} needs the same command without sudo"
        ));
    }
}

/// Returns whether Nix uses a cache listed in the `nix.conf` at `path`, and prints the cause and a hint if not. Returns
/// `None` if Nix cannot be queried.
pub(crate) async fn check_effect(
    ui: &Ui,
    cache: &CacheName,
    substituter: &Substituter,
    path: &Path,
) -> Result<Option<bool>> {
    let expected = substituter.clone();
    let status = spawn_blocking(move || substituter_status(&NixSettings::of_user()?, &expected));
    let effect = match status.await? {
        // The daemon reads the system's nix.conf only when it starts.
        Ok(SubstituterStatus::Used) if is_system_conf(path) && daemon::predates(path) => {
            SubstituterStatus::Outdated
        }
        Ok(effect) => effect,
        Err(error) => {
            ui.note(format_args!("\"{cache}\" is in {}", path.display()));
            ui.warn(format_args!(
                "Nix cannot be asked whether it substitutes from there: {error}"
            ));
            return Ok(None);
        }
    };
    let path = path.display();
    match effect {
        SubstituterStatus::Used => return Ok(Some(true)),
        SubstituterStatus::Disabled(location) => {
            ui.warn(format_args!(
                "\"{cache}\" is in {path}, but Nix does not substitute from any cache"
            ));
            ui.hint(format_args!("remove `substitute = false` from {location}"));
        }
        SubstituterStatus::Overridden => {
            ui.warn(format_args!(
                "\"{cache}\" is in {path}, but Nix does not substitute from it: another setting takes its place"
            ));
            if let Some(edits) = overrides::suggested_edits(substituter) {
                ui.hint(format_args!("change {edits}"));
            }
            ui.hint(override_hint());
        }
        SubstituterStatus::Untrusted => {
            ui.warn(format_args!(
                "\"{cache}\" is in {path}, but Nix does not substitute from it: its daemon ignores such settings of users \
                 who are not among its trusted-users"
            ));
            let hint = system_wide_hint(ui, cache);
            ui.hint(format_args!("set it for all users: {hint}"));
        }
        SubstituterStatus::Outdated => {
            ui.warn(format_args!(
                "Nix does not substitute from \"{cache}\" yet: its daemon was started before that was set"
            ));
            let restart = restart_command().unwrap_or("stop nix-daemon, and start it".into());
            ui.hint(format_args!("start it again: {restart}"));
        }
    }
    Ok(Some(false))
}

fn is_system_conf(path: &Path) -> bool {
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

/// Instructions for adding the cache for all users. If NixOS or nix-darwin generates the files, they name its module.
fn system_wide_hint(ui: &Ui, cache: &CacheName) -> String {
    if ui.shell().location == NodeLocation::Service && service::is_from_module() {
        return service::missing_include().unwrap_or_else(|| service::follow_advice(cache, true));
    }
    match DaemonConfFile::find() {
        None => format!(
            "`attic-node use {cache} --nixos` prints a module for the configuration of this machine"
        ),
        Some(_) => system_use_command(ui, cache),
    }
}

/// The command with which root makes Nix use the cache for all users.
pub(crate) fn system_use_command(ui: &Ui, cache: &CacheName) -> String {
    ui.command(format_args!("use {cache} --system"))
}
