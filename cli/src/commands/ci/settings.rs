//! Adds a CI job's substituters, token and post-build-hook to Nix's settings, and removes them afterwards.
//!
//! Both directions lock out other commands. They fail with `LeftToOperator` if a person must do the rest, such as
//! restarting a Nix daemon that was started by hand.

use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;
use std::{env, fs};

use attic_node_core::config::data_dir::DataDir;
use attic_store::CacheName;
use rustix::process::geteuid;

use crate::client::Client;
use crate::context::user_nix_conf;
use crate::exit::{CliError, Result};
use crate::files::is_writable;
use crate::machine::apply::DaemonRestart;
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::ConfScope;
use crate::machine::hook::{self, HookState, PerRunHookScript};
use crate::machine::{LockedMachine, daemon, token};
use crate::nix::LocalStore;
use crate::nix::settings::NixSettings;
use crate::nix_conf::Substituter;
use crate::steps::private_builds::AutoPushToOtherCache;
use crate::ui::Ui;
use crate::unattended::job::CiJob;

/// Whether root's Nix commands go to a daemon outside this container.
async fn uses_host_daemon(store: &LocalStore) -> bool {
    if !geteuid().is_root() || !daemon::is_outside_container().await {
        return false;
    }
    // By default, Nix bypasses the daemon if it can write the store itself.
    let settings = NixSettings::of_user().unwrap_or_default();
    let url = settings.get("store").unwrap_or_default();
    url.starts_with("daemon") || url.starts_with("unix:") || !is_writable(&store.state_dir)
}

/// Fails unless this user can change the settings with which Nix builds.
pub(super) async fn check_allowed(store: &LocalStore, cache: &CacheName) -> Result<()> {
    if uses_host_daemon(store).await {
        return Err(CliError::Incomplete(format!(
            "this container uses the Nix daemon of its host, so a job cannot tell its builds from those of others: build with `attic-node exec {cache} -- COMMAND`"
        )));
    }
    let refusal = if !store.is_local {
        "Nix's store is not on this machine: push the results with `attic-node push`"
    } else if !geteuid().is_root() && !is_writable(&store.state_dir) {
        "this changes nix.conf: run it with sudo, or use `attic-node exec`"
    } else if matches!(scope()?, ConfScope::Generated) {
        "this system's nix.conf cannot be edited: run the build with `attic-node exec`"
    } else {
        return Ok(());
    };
    Err(CliError::Incomplete(refusal.to_owned()))
}

/// Chooses the nix.conf to edit. A single-user Nix reads its user's own nix.conf, so that user needs no root.
fn scope() -> Result<ConfScope> {
    if geteuid().is_root() {
        Ok(ConfScope::of_system())
    } else {
        Ok(ConfScope::User(user_nix_conf()?))
    }
}

fn lock_machine(ui: &Ui) -> Result<LockedMachine<'_>> {
    let changes = if geteuid().is_root() {
        ChangeReporter::as_root(ui, false)?
    } else {
        ChangeReporter { ui, dry_run: false }
    };
    LockedMachine::lock(changes, scope()?)
}

pub(super) struct JobPullCache {
    pub(super) name: CacheName,
    pub(super) substituter: Substituter,
    pub(super) is_private: bool,
    pub(super) needs_token: bool,
}

/// Makes Nix fetch from `caches`, with the token of `client` where they need one, and queue its builds for the job's push.
/// If the job pushes to a private cache while the machine pushes or shares its builds (`other_pusher`), the builds
/// could leak there. The job's hook is then exclusive: it tells the machine's own hook to skip them.
pub(super) fn add(
    ui: &Ui,
    job: &CiJob,
    store: &LocalStore,
    client: &Client,
    caches: &[JobPullCache],
    sharing_queue: Option<PathBuf>,
) -> Result<()> {
    let machine = lock_machine(ui)?;
    let mut desired = machine.setup();
    let scope = scope()?;
    let own_conf = match &scope {
        ConfScope::User(conf) => Some(conf.as_path()),
        _ => None,
    };
    let settings = machine.nix_settings()?;
    let mut other_pusher = None;
    for cache in caches.iter().filter(|cache| cache.needs_token) {
        token::store_for_job(client, &settings, own_conf, &mut desired, &cache.name)?;
        let owner = store.state_dir.metadata().map_or(0, |dir| dir.uid());
        if geteuid().is_root() && owner != 0 {
            ui.warn(format_args!(
                "a single-user Nix cannot read root's token for the cache \"{}\": run `ci` without sudo",
                cache.name
            ));
        }
        if cache.is_private && cache.name == job.cache {
            other_pusher = AutoPushToOtherCache::find(&settings, &job.cache);
        }
    }
    if sharing_queue.is_some() {
        other_pusher.get_or_insert_default();
    }
    if !job.is_read_only {
        let hook = PerRunHookScript {
            program: &env::current_exe().map_err(CliError::file("find", "this program"))?,
            queue: job.run().queue.dir().to_owned(),
            gcroots: store.gcroots(),
            reservations: Vec::new(),
            is_exclusive: other_pusher.is_some(),
            sharing_queue,
        };
        // Nix runs only one hook, so the job's script calls the one that was configured before.
        let next = hook::configured(&settings).filter(|next| !hook::is_of_job(next));
        desired.job_hook = HookState::running(hook.script(next));
    }
    let substituters = caches.iter().map(|cache| cache.substituter.clone());
    desired.job_caches = substituters.collect();
    let applied = machine.apply(&desired, DaemonRestart::AfterBuilds);
    if let Some(other_pusher) = other_pusher
        && (!desired.job_hook.is_desired() || matches!(applied, Err(CliError::LeftToOperator(_))))
    {
        let reason = "Nix does not run the job's hook, which would prevent that";
        other_pusher.warn(ui, reason);
    }
    match applied {
        Err(CliError::LeftToOperator(manual_steps)) => {
            ui.warn(format_args!(
                "the daemon's builds may not use the cache, and only packages among them are pushed: {manual_steps}"
            ));
            Ok(())
        }
        applied => applied,
    }
}

/// Undoes `add`. The job's `url` is saved just before `add` runs, so a job without one has changed no settings.
pub(super) fn remove(ui: &Ui, job: &CiJob) -> Result<()> {
    let Some(url) = &job.url else {
        return Ok(());
    };
    let machine = lock_machine(ui)?;
    let mut desired = machine.setup();
    desired.end_job();
    if job.mark.is_none() {
        // Only an older release saves a job without `mark`. It wrote the job's cache, hook and token as the machine's
        // own settings, which `end_job` does not remove.
        desired.unuse_cache(&job.cache, url);
        desired.push_hook = HookState::default();
        let data_dir = job.global_args().data_dir;
        let admin_token = data_dir.map(|dir| DataDir::new(dir).admin_token());
        for file in admin_token.into_iter().chain([job.token_file()]) {
            desired.remove_token(fs::read_to_string(file).unwrap_or_default().trim());
        }
    }
    // A daemon that was started by hand before the job has never read the job's settings, so it needs no restart.
    let restart = if daemon::is_run_by_hand() && daemon::predates(&job.record_file()) {
        DaemonRestart::Never
    } else {
        DaemonRestart::AfterBuilds
    };
    match machine.apply(&desired, restart) {
        Err(CliError::LeftToOperator(manual_steps)) => ui.warn(manual_steps),
        applied => applied?,
    }
    Ok(())
}
