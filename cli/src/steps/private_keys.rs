//! Keeps the paths of a private cache out of public ones after Nix has fetched them. A node knows only the private
//! caches of its own cluster, so `use` records each private cache's keys on this machine.

use std::collections::BTreeSet;
use std::fs;

use attic_node_core::config::nix_conf::{parse_key, private_keys, system_conf_dir};
use attic_node_core::sys::netrc::credentials;
use attic_store::{CacheName, PublicKey};
use reqwest::Url;
use rustix::process::geteuid;

use crate::client::Client;
use crate::context::{Context, user_nix_conf};
use crate::doctor::in_use::system_use_command;
use crate::exit::{CliError, Result};
use crate::files;
use crate::format::chain;
use crate::machine::setup::{MachineSetup, host_of};
use crate::machine::{daemon, service};
use crate::nix::settings::NixSettings;
use crate::nix_conf::{Substituter, is_same_cache};
use crate::ui::Ui;

/// Records the keys in a file, which the pushing commands read, and in this machine's node. Warns if either fails.
pub(crate) async fn record(context: &Context, cache: &CacheName, substituter: &Substituter) {
    let ui = &context.ui;
    let keys = keys_of(substituter);
    let warn = |cause: &str| {
        ui.warn(format_args!(
            "this machine may push or share the paths of \"{cache}\" as if they were public: {cause}"
        ));
    };
    if let Err(error) = add_to_file(&keys) {
        warn(&chain(&error));
    }
    let is_root = geteuid().is_root();
    match tell_node(context, &keys).await {
        Ok(()) => {}
        // A node reads the files of root and of its own user when it starts.
        Err(error) if is_node_off(&error) && (is_root || !service::is_set_up()) => {}
        Err(error) => {
            warn(&format!(
                "its node was not told of that cache: {}",
                chain(&error)
            ));
            ui.hint("start or upgrade the node, and run this command again");
        }
    }
    if !is_root && daemon::is_there() && !is_recorded_for_all(&keys) {
        ui.note(format_args!(
            "What other users of this machine push to other nodes may still include paths of \"{cache}\". This prevents it: {}",
            system_use_command(ui, cache)
        ));
    }
}

/// Warns of each substituter that needs a login and whose keys are not recorded. `node` is this machine's node.
pub(crate) fn warn_of_unrecorded(ui: &Ui, node: &Client, setup: &MachineSetup) {
    let Ok(settings) = NixSettings::of_system() else {
        return;
    };
    let netrc = settings
        .get("netrc-file")
        .and_then(|file| fs::read(file).ok());
    let netrc = netrc.unwrap_or_default();
    let mut hosts = BTreeSet::new();
    for url in settings.substituters() {
        let Some(host) = host_of(url) else {
            continue;
        };
        let has_login = credentials(&netrc, &host).is_some()
            || Url::parse(url).is_ok_and(|url| url.password().is_some());
        let is_recorded = setup.caches.iter().any(|used| {
            is_same_cache(&used.substituter.url, url)
                && (node.endpoint().is_url_of(&used.name, url)
                    || is_recorded_for_all(&keys_of(&used.substituter)))
        });
        if has_login && !is_recorded && host != "cache.nixos.org" {
            hosts.insert(host);
        }
    }
    for host in &hosts {
        ui.warn(format_args!(
            "Nix has a login for the cache at {host}: if that is private, its paths are still pushed with the builds that refer to them"
        ));
    }
    if !hosts.is_empty() {
        ui.hint("if attic-node serves that cache, `sudo attic-node use NAME:CACHE --system` keeps its paths private here");
    }
}

fn keys_of(substituter: &Substituter) -> Vec<PublicKey> {
    let keys = substituter.public_keys.iter();
    keys.filter_map(|key| parse_key(key)).collect()
}

fn add_to_file(keys: &[PublicKey]) -> Result<()> {
    let conf = if geteuid().is_root() {
        system_conf_dir().join("nix.conf")
    } else {
        user_nix_conf()?
    };
    let file = private_keys::file_beside(&conf);
    let recorded = private_keys::read_beside(&conf);
    if keys.iter().all(|key| recorded.contains(key)) {
        return Ok(());
    }
    let lines: BTreeSet<String> = recorded
        .iter()
        .chain(keys)
        .map(|key| format!("{key}\n"))
        .collect();
    let text: String = lines.into_iter().collect();
    files::write(&file, text.as_bytes(), 0o644).map_err(CliError::file("write", &file))
}

fn is_recorded_for_all(keys: &[PublicKey]) -> bool {
    let recorded = private_keys::read_beside(&system_conf_dir().join("nix.conf"));
    keys.iter().all(|key| recorded.contains(key))
}

async fn tell_node(context: &Context, keys: &[PublicKey]) -> Result<()> {
    Ok(context
        .own_node_client()?
        .remember_private_keys(keys)
        .await?)
}

fn is_node_off(error: &CliError) -> bool {
    error
        .client_error()
        .is_none_or(|error| error.status().is_none())
}
