//! The only module that changes Nix's settings, netrc entries, hooks and services on this machine.
//!
//! A command takes a [`LockedMachine`], changes fields of its [`Setup`], and applies the result:
//!
//! ```text
//! observe: files, system state -> setup      plan: differences -> steps      apply: runs the steps
//! ```
//!
//! The files are the only state. So a second run plans nothing, and a run that was killed is finished by the next. A
//! line that something else has removed stays out until `install` restores it from its record of the lines.

use attic_node_core::api::RenamedCache;
use rustix::process::geteuid;

use self::apply::Restart;
use self::caches::NodeCaches;
use self::changes::Changes;
use self::conf::{FOLLOWED_FILE, Scope, SystemConf};
use self::lock::Lock;
use self::observe::Observed;
use self::setup::Setup;
use self::step::Step;
use crate::client::Client;
use crate::exit::{CliError, Result};
use crate::format::chain;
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
pub(crate) mod dropped;
mod facts;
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
mod plan;
pub(crate) mod proxy;
pub(crate) mod service;
pub(crate) mod service_manager;
pub(crate) mod setup;
pub(crate) mod step;
#[cfg(test)]
mod tests;
pub(crate) mod token;
pub(crate) mod unit;

/// The machine's current state, with a lock that keeps other commands from changing it while this value exists.
pub(crate) struct Machine<'a> {
    changes: Changes<'a>,
    lock: Lock,
    observed: Observed,
}

impl<'a> Machine<'a> {
    /// Waits for the lock, and reads the machine's state. A dry run takes no lock.
    pub(crate) fn lock(changes: Changes<'a>, scope: Scope) -> Result<Machine<'a>> {
        let lock = Lock::take(changes, &scope)?;
        Ok(Machine {
            changes,
            lock,
            observed: Observed::now(scope)?,
        })
    }

    pub(crate) fn setup(&self) -> Setup {
        self.observed.setup()
    }

    /// Whether the node starts with the machine, as it does after `install`.
    pub(crate) fn is_service_enabled(&self) -> bool {
        self.observed.facts.services.of(&unit::NODE).is_enabled
    }

    /// Changes the machine to match `desired`.
    ///
    /// **Errors**: [`CliError::LeftToOperator`] after all steps that this program can take.
    pub(crate) fn apply(self, wanted: &Setup, restart: Restart) -> Result<()> {
        let steps = plan::plan(&self.observed, wanted);
        apply::apply(self.changes, self.lock, &steps, restart)
    }

    /// Like [`LockedMachine::apply`], and has the node revoke the tokens that this removes from Nix's netrc.
    pub(crate) async fn apply_with_tokens(
        self,
        wanted: &Setup,
        restart: Restart,
        client: Option<&Client>,
    ) -> Result<()> {
        let changes = self.changes;
        let before = self.setup();
        let applied = self.apply(wanted, restart);
        if let Some(client) = client
            && matches!(applied, Ok(()) | Err(CliError::LeftToOwner(_)))
        {
            token::revoke_dropped(changes, client, &before, wanted).await;
        }
        applied
    }
}

/// Plans the steps that would give Nix the node's current keys, without taking them.
pub(crate) fn outdated(scope: Scope, node: &NodeCaches) -> Result<Vec<Step>> {
    let observed = Observed::now(scope)?;
    let mut wanted = observed.setup();
    node.correct(&mut wanted, caches::is_abandoned);
    Ok(plan::plan(&observed, &wanted))
}

/// Updates the caches and keys in this user's nix.conf after the node has joined or left a cluster, and for root in the
/// system's too. For other users, `doctor` names the command that does so.
pub(crate) async fn refresh(ui: &Ui, client: &Client, renamed: &[RenamedCache]) -> Result<()> {
    let mut scopes = Vec::new();
    scopes.extend(home::nix_conf().map(Scope::User));
    if let SystemConf::File(file) = SystemConf::find()
        && geteuid().is_root()
    {
        scopes.push(Scope::System(file));
    }
    if geteuid().is_root() && service::is_from_module() {
        scopes.push(Scope::Included(FOLLOWED_FILE.into()));
    }
    for scope in scopes {
        if scope.read().caches().is_empty() {
            continue;
        }
        let is_of_user = matches!(scope, Scope::User(_));
        let refreshed = async {
            let machine = Machine::lock(Changes { ui, dry_run: false }, scope)?;
            let mut node = NodeCaches::ask(client).await?;
            node.renamed = renamed.to_vec();
            let mut wanted = machine.setup();
            node.correct(&mut wanted, caches::is_abandoned);
            machine.apply(&wanted, Restart::AfterBuilds)
        };
        match refreshed.await {
            // The user's file may be generated. That must not keep the system's file from being updated.
            Err(error) if is_of_user => ui.warn(format_args!(
                "your nix.conf still has old keys: {}",
                chain(&error)
            )),
            refreshed => refreshed?,
        }
    }
    Ok(())
}
