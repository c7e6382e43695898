//! Adds a CI job's substituters, token and post-build-hook to Nix's settings, and removes them afterwards.

use std::os::unix::fs::MetadataExt;
use std::{env, fs};

use attic_node_core::data_dir::DataDir;
use attic_store::CacheName;
use rustix::process::geteuid;

use crate::client::Client;
use crate::context::user_nix_conf;
use crate::exit::{CliError, Result};
use crate::files::is_writable;
use crate::machine::apply::Restart;
use crate::machine::changes::Changes;
use crate::machine::conf::Scope;
use crate::machine::hook::{self, Hook, RunHook};
use crate::machine::{Machine, daemon, token};
use crate::nix::LocalStore;
use crate::nix::effect::Settings;
use crate::nix_conf::Substituter;
use crate::steps::private_builds::OtherPusher;
use crate::ui::Ui;
use crate::unattended::job::Job;

/// Fails unless this user can change the settings with which Nix builds.
pub(super) fn check_allowed(store: &LocalStore) -> Result<()> {
    let refusal = if !store.is_local {
        "Nix's store is not on this machine: push the results with `attic-node push`"
    } else if !geteuid().is_root() && !is_writable(&store.state_dir) {
        "this changes nix.conf: run it with sudo, or use `attic-node exec`"
    } else if matches!(scope()?, Scope::Generated) {
        "this system's nix.conf cannot be edited: run the build with `attic-node exec`"
    } else {
        return Ok(());
    };
    Err(CliError::Incomplete(refusal.to_owned()))
}

/// Chooses the nix.conf to edit. A single-user Nix reads its user's own nix.conf, so that user needs no root.
fn scope() -> Result<Scope> {
    if geteuid().is_root() {
        Ok(Scope::of_system())
    } else {
        Ok(Scope::User(user_nix_conf()?))
    }
}

fn lock(ui: &Ui) -> Result<Machine<'_>> {
    let changes = if geteuid().is_root() {
        Changes::as_root(ui, false)?
    } else {
        Changes { ui, dry_run: false }
    };
    Machine::lock(changes, scope()?)
}

/// A cache that the job fetches from.
pub(super) struct JobCache {
    pub(super) name: CacheName,
    pub(super) substituter: Substituter,
    pub(super) is_private: bool,
}

/// Makes Nix use `caches` and queue its builds. Nix gets the token of `client` if a cache is private.
pub(super) fn add(
    ui: &Ui,
    job: &Job,
    store: &LocalStore,
    client: &Client,
    caches: &[JobCache],
) -> Result<()> {
    let machine = lock(ui)?;
    let mut wanted = machine.setup();
    let scope = scope()?;
    let (settings, own_conf) = match &scope {
        Scope::User(conf) => (Settings::of_user(), Some(conf.as_path())),
        _ => (Settings::of_system(), None),
    };
    let settings = settings.map_err(CliError::NixSettings)?;
    let mut other = None;
    for cache in caches.iter().filter(|cache| cache.is_private) {
        token::lend(client, &settings, own_conf, &mut wanted, &cache.name)?;
        let owner = store.state_dir.metadata().map_or(0, |dir| dir.uid());
        if geteuid().is_root() && owner != 0 {
            ui.warn(format_args!(
                "a single-user Nix cannot read root's token for the private cache \"{}\": run `ci` without sudo",
                cache.name
            ));
        }
        if cache.name == job.cache {
            other = OtherPusher::find(&settings, &job.cache);
        }
    }
    // A daemon that was started by hand keeps its settings, so the hook's script could never be removed again.
    if !job.is_read_only && !daemon::is_run_by_hand() {
        let hook = RunHook {
            program: &env::current_exe().map_err(CliError::file("find", "this program"))?,
            queue: job.run().queue.dir().to_owned(),
            gcroots: store.gcroots(),
            reservations: Vec::new(),
            is_exclusive: other.is_some(),
        };
        wanted.job_hook = Hook::running(
            hook.script(hook::configured(&settings).filter(|next| !hook::is_of_job(next))),
        );
    }
    wanted.job_caches = caches
        .iter()
        .map(|cache| cache.substituter.clone())
        .collect();
    let applied = machine.apply(&wanted, Restart::AfterBuilds);
    if let Some(other) = other
        && (!wanted.job_hook.is_wanted() || matches!(applied, Err(CliError::LeftToOwner(_))))
    {
        other.warn(
            ui,
            "Nix does not run the job's hook, which would prevent that",
        );
    }
    match applied {
        Err(CliError::LeftToOwner(rest)) => {
            ui.warn(format_args!(
                "builds may not use the cache, but are pushed: {rest}"
            ));
            Ok(())
        }
        applied => applied,
    }
}

pub(super) fn remove(ui: &Ui, job: &Job) -> Result<()> {
    let Some(url) = &job.url else {
        return Ok(());
    };
    let machine = lock(ui)?;
    let mut wanted = machine.setup();
    wanted.end_job();
    if job.mark.is_none() {
        // Released versions stored a job's settings together with the machine's own.
        wanted.unuse_cache(&job.cache, url);
        wanted.push_hook = Hook::default();
        let admin_token = job
            .global_args()
            .data_dir
            .map(|dir| DataDir::new(dir).admin_token());
        for file in admin_token.into_iter().chain([job.token_file()]) {
            wanted.remove_token(fs::read_to_string(file).unwrap_or_default().trim());
        }
    }
    // A daemon that was started by hand before the job has never read the job's lines.
    let restart = if daemon::is_run_by_hand() && daemon::predates(&job.record()) {
        Restart::Never
    } else {
        Restart::AfterBuilds
    };
    match machine.apply(&wanted, restart) {
        Err(CliError::LeftToOwner(rest)) => ui.warn(rest),
        applied => applied?,
    }
    Ok(())
}
