//! The only module that changes Nix's settings, netrc entries, hooks and services on this machine.
//!
//! A command takes a [`LockedMachine`], changes fields of its [`MachineSetup`], and applies the result:
//!
//! ```text
//! observe: files, system state -> setup      plan: differences -> steps      apply: runs the steps
//! ```
//!
//! The files are the only state. So a second run plans nothing, and a run that was killed is finished by the next. A
//! line that something else has removed stays out until `install` restores it from its saved copy of the lines.

use attic_node_core::api::RenamedCache;
use rustix::process::geteuid;

use self::apply::DaemonRestart;
use self::caches::NodeCaches;
use self::changes::ChangeReporter;
use self::conf::{ConfScope, DaemonConfFile, FOLLOWED_FILE};
use self::lock::MachineLock;
use self::observe::MachineSnapshot;
use self::setup::MachineSetup;
use self::step::SetupStep;
use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::format::chain;
use crate::nix::settings::NixSettings;
use crate::ui::Ui;

pub(crate) mod allowed_users;
pub(crate) mod apply;
mod blocks;
pub(crate) mod build_hook;
pub(crate) mod caches;
pub(crate) mod changes;
pub(crate) mod conf;
mod config_text;
pub(crate) mod daemon;
pub(crate) mod data;
pub(crate) mod dropped_caches;
pub(crate) mod home;
pub(crate) mod hook;
pub(crate) mod job_log;
mod lock;
pub(crate) mod narinfo_cache;
mod netrc;
pub(crate) mod netrc_file;
pub(crate) mod new_caches;
mod observe;
pub(crate) mod offline;
pub(crate) mod options;
mod plan;
pub(crate) mod proxy;
pub(crate) mod service;
pub(crate) mod service_manager;
pub(crate) mod setup;
pub(crate) mod step;
mod system_state;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(crate) mod unit;

/// The machine's current state, with a lock that keeps other commands from changing it while this value exists.
pub(crate) struct LockedMachine<'a> {
    changes: ChangeReporter<'a>,
    lock: MachineLock,
    observed: MachineSnapshot,
}

impl<'a> LockedMachine<'a> {
    /// Waits for the lock, and reads the machine's state. A dry run takes no lock.
    pub(crate) fn lock(changes: ChangeReporter<'a>, scope: ConfScope) -> Result<LockedMachine<'a>> {
        let lock = MachineLock::take(changes, &scope)?;
        Ok(LockedMachine {
            changes,
            lock,
            observed: MachineSnapshot::take(scope)?,
        })
    }

    pub(crate) fn setup(&self) -> MachineSetup {
        self.observed.setup()
    }

    /// Nix's settings in the locked scope. If Nix has failed to print them, it runs again, to tell why.
    pub(crate) fn nix_settings(&self) -> Result<NixSettings> {
        let settings = match (&self.observed.system.settings, &self.observed.scope) {
            (Some(settings), _) => Ok(settings.clone()),
            (None, ConfScope::User(_)) => NixSettings::of_user(),
            (None, _) => NixSettings::of_system(),
        };
        settings.map_err(CliError::NixSettings)
    }

    /// Whether the node starts with the machine, as it does after `install`.
    pub(crate) fn is_service_enabled(&self) -> bool {
        self.observed.system.services.of(&unit::NODE).is_enabled
    }

    /// Changes the machine to match `desired`.
    ///
    /// **Errors**: [`CliError::LeftToOperator`] after all steps that this program can take.
    pub(crate) fn apply(self, desired: &MachineSetup, restart: DaemonRestart) -> Result<()> {
        let steps = plan::plan(&self.observed, desired);
        apply::apply(self.changes, self.lock, &steps, restart)
    }

    /// Like [`LockedMachine::apply`], and has the node revoke the tokens that this removes from Nix's netrc.
    pub(crate) async fn apply_with_tokens(
        self,
        desired: &MachineSetup,
        restart: DaemonRestart,
        client: Option<&Client>,
    ) -> Result<()> {
        let changes = self.changes;
        let before = self.setup();
        let applied = self.apply(desired, restart);
        if let Some(client) = client
            && matches!(applied, Ok(()) | Err(CliError::LeftToOperator(_)))
        {
            token::revoke_dropped(changes, client, &before, desired).await;
        }
        applied
    }
}

/// Plans, but does not take, the steps that give Nix the node's current keys, and its address if the old one is dead.
pub(crate) fn pending_key_updates(scope: ConfScope, node: &NodeCaches) -> Result<Vec<SetupStep>> {
    let observed = MachineSnapshot::take(scope)?;
    let mut desired = observed.setup();
    node.correct(&mut desired, caches::is_abandoned);
    Ok(plan::plan(&observed, &desired))
}

/// Updates the caches and keys in this user's nix.conf after the node has joined or left a cluster. Root also updates
/// the system's, or on NixOS and nix-darwin the file that it includes. Other users learn from `doctor` how to do that.
pub(crate) async fn refresh(ui: &Ui, client: &Client, renamed: &[RenamedCache]) -> Result<()> {
    let mut scopes = Vec::new();
    scopes.extend(home::nix_conf().map(ConfScope::User));
    if let Some(file) = DaemonConfFile::find()
        && geteuid().is_root()
    {
        scopes.push(ConfScope::System(file));
    }
    if geteuid().is_root() && service::is_from_module() {
        scopes.push(ConfScope::Included(FOLLOWED_FILE.into()));
    }
    for scope in scopes {
        if scope.read().caches().is_empty() {
            continue;
        }
        let is_of_user = matches!(scope, ConfScope::User(_));
        let refreshed = async {
            let machine = LockedMachine::lock(ChangeReporter { ui, dry_run: false }, scope)?;
            let mut node = NodeCaches::fetch(client).await?;
            node.renamed = renamed.to_vec();
            let mut desired = machine.setup();
            node.correct(&mut desired, caches::is_abandoned);
            machine.apply(&desired, DaemonRestart::AfterBuilds)
        };
        match refreshed.await {
            // The user's file may be generated. That must not keep the system's file from being updated.
            Err(error) if is_of_user => {
                let cause = chain(&error);
                ui.warn(format_args!("your nix.conf still has old keys: {cause}"));
            }
            refreshed => refreshed?,
        }
    }
    Ok(())
}
