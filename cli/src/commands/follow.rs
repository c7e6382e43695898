//! The `follow` command, a root process that polls the local node's caches and updates their keys in nix.conf.
//!
//! It changes only the lines that `install` and `use --system` wrote, or with `--file` a file of its own, which a
//! generated nix.conf includes. The error `LeftToOperator` means that a person must do the rest, so it is not retried.

use std::fs;
use std::time::{Duration, Instant};

use attic_node_core::api::token::CachePattern;
use rustix::process::{Pid, test_kill_process};
use tokio::time::sleep;

use crate::args::setup::FollowKeysArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::machine::apply::DaemonRestart;
use crate::machine::caches::{NodeCache, NodeCaches, is_abandoned, store_dir};
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::ConfScope;
use crate::machine::setup::MachineSetup;
use crate::machine::{LockedMachine, dropped_caches, token};

pub(super) async fn run(context: &Context, args: &FollowKeysArgs) -> Result<()> {
    let service = context.for_service()?;
    let changes = ChangeReporter::as_root(&context.ui, false)?;
    let started = Instant::now();
    let mut connected = None;
    // The node's list of caches and keys as it was last written to nix.conf, so that only a change causes an edit.
    let mut applied = None;
    loop {
        // The client talks only to the process that holds the service's data directory.
        let client = connected.take().or_else(|| service.client().ok());
        if let Some(client) = client
            && let Ok(node) = NodeCaches::fetch(&client).await
        {
            if applied.as_ref() != Some(&node) && !is_activation_running() {
                match sync_settings(changes, args, &client, &node).await {
                    Ok(true) => applied = Some(node),
                    Ok(false) => {}
                    Err(error @ CliError::LeftToOperator(_)) => {
                        context.ui.fail(&error);
                        applied = Some(node);
                    }
                    Err(error) => {
                        context.ui.fail(&error);
                        sleep(RETRY_AFTER).await;
                    }
                }
            }
            // The node warns of destroyed caches that were taken out of nix.conf. Stop that for any that are back in.
            dropped_caches::forget_used();
            connected = Some(client);
        }
        // Poll faster at first, since a node that has just started learns of the key rotations that it has missed.
        let is_catching_up = started.elapsed() < CATCH_UP_PERIOD;
        let speedup: u32 = if is_catching_up { 10 } else { 1 };
        sleep(POLL_INTERVAL / speedup).await;
    }
}

/// Whether `darwin-rebuild` is switching the system. Its steps, such as Home Manager's, would fail if
/// the Nix daemon were restarted.
fn is_activation_running() -> bool {
    let process = || {
        // The file outlives the process, whose id may be given to another.
        let modified = fs::metadata(ACTIVATION_PID).ok()?.modified().ok()?;
        let age = modified.elapsed().ok()?;
        let text = fs::read_to_string(ACTIVATION_PID).ok()?;
        let id = text.trim().parse().ok()?;
        if age < ACTIVATION_MAX {
            Pid::from_raw(id)
        } else {
            None
        }
    };
    process().is_some_and(|process| test_kill_process(process).is_ok())
}

/// Updates Nix's settings to match `node`. Returns false, and changes nothing, if its caches have changed meanwhile.
async fn sync_settings(
    changes: ChangeReporter<'_>,
    args: &FollowKeysArgs,
    client: &Client,
    node: &NodeCaches,
) -> Result<bool> {
    let file = args.file.clone();
    let scope = file.map_or_else(ConfScope::of_system, ConfScope::Included);
    // A node that is joining a cluster briefly has no caches. Wait without the lock, which `install` needs then.
    let is_any_missing =
        node.is_missing_any_of(&LockedMachine::lock(changes, scope.clone())?.setup());
    if is_any_missing {
        sleep(MISSING_CACHE_DELAY).await;
    }
    let machine = LockedMachine::lock(changes, scope)?;
    let current = machine.setup();
    if NodeCaches::fetch(client).await.ok().as_ref() != Some(node) {
        return Ok(false);
    }
    let mut desired = current.clone();
    if args.file.is_some() {
        select_caches(changes, args, client, node, &mut desired).await?;
    } else {
        // Update keys and URLs, drop destroyed caches, and add team caches and the others that the operator wants.
        node.correct(&mut desired, is_abandoned);
        let used = current.caches.iter();
        let destroyed = used.filter(|cache| desired.urls(&cache.name).is_empty());
        dropped_caches::add(destroyed.map(|cache| cache.name.clone()));
        node.add_new_caches(&mut desired, &store_dir());
    }
    // Nix's token loses the right to read the caches that are gone.
    let dropped = current.urls_missing_in(&desired);
    token::withdraw(changes, Some(client), &current, &mut desired, &dropped).await?;
    let restart = if current.caches.is_empty() && desired.caches.is_empty() {
        DaemonRestart::Never
    } else {
        DaemonRestart::AfterBuilds
    };
    machine
        .apply_with_tokens(&desired, restart, Some(client))
        .await?;
    Ok(true)
}

/// Sets exactly the caches that the options name. A pattern with `*` matches only the cluster's public caches that do
/// not belong to a tenant, who could otherwise run code on this machine. `main` brings the other team caches along.
async fn select_caches(
    changes: ChangeReporter<'_>,
    args: &FollowKeysArgs,
    client: &Client,
    node: &NodeCaches,
    desired: &mut MachineSetup,
) -> Result<()> {
    let store_dir = store_dir();
    let matches = |pattern: &CachePattern, cache: &NodeCache| {
        pattern.as_str() == cache.name.as_str()
            || (cache.is_shared
                && cache.is_safe_for_all_users(&store_dir)
                && pattern.matches(&cache.name))
    };
    let follows_team = args.cache.iter().any(|pattern| pattern.as_str() == "main");
    desired.caches.clear();
    for cache in &node.caches {
        let is_listed = args.cache.iter().any(|pattern| matches(pattern, cache));
        let is_for_team =
            follows_team && cache.is_team_cache && cache.is_safe_for_all_users(&store_dir);
        if is_listed || is_for_team || args.private.contains(&cache.name) {
            desired.use_cache(&cache.name, &cache.substituter);
        }
    }
    for name in &args.private {
        if node.get(name).is_some_and(|cache| !cache.is_public) {
            match token::store(changes, client, desired, name, None, None).await {
                Err(error @ CliError::NoTokenForNix { .. }) => changes.ui.fail(&error),
                stored => stored?,
            }
        }
    }
    let patterns = args.cache.iter();
    let names = patterns.filter_map(|pattern| pattern.as_str().parse().ok());
    for name in names.chain(args.private.iter().cloned()) {
        if node.get(&name).is_none() {
            changes.ui.warn(format_args!(
                "the node has no cache \"{name}\", so Nix does not use it yet: check the name with `attic-node cache list`"
            ));
        }
    }
    Ok(())
}

/// The nix-darwin module writes the id of the activation process into this file.
const ACTIVATION_PID: &str = "/var/run/attic-node-activation.pid";
const ACTIVATION_MAX: Duration = Duration::from_mins(30);
const POLL_INTERVAL: Duration = Duration::from_secs(2);
const CATCH_UP_PERIOD: Duration = Duration::from_secs(60);
const MISSING_CACHE_DELAY: Duration = Duration::from_secs(2);
const RETRY_AFTER: Duration = Duration::from_secs(60);
