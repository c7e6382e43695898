//! `upgraded`, which the Debian package runs as root after it has replaced an older version or a copied program. Work
//! left to a person is a warning.

use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::machine::apply::DaemonRestart;
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::{ConfScope, DaemonConfFile};
use crate::machine::setup::ServiceGoal;
use crate::machine::{LockedMachine, offline};

/// Brings the units and nix.conf lines of `install` up to date, unless nix.conf is generated. Starts no service.
pub(super) fn run(context: &Context) -> Result<()> {
    let Some(file) = DaemonConfFile::find() else {
        return Ok(());
    };
    let changes = ChangeReporter::as_root(&context.ui, false)?;
    let machine = LockedMachine::lock(changes, ConfScope::System(file.clone()))?;
    let mut desired = machine.setup();
    desired.service = Some(ServiceGoal::Updated);
    let mut restart = DaemonRestart::Never;
    if !desired.caches.is_empty() {
        // On a machine without internet, `install` has made the node query cache.nixos.org in place of Nix. This undoes
        // that once the site can be reached.
        if desired.is_offline && !offline::is_offline(&file, true) {
            desired.is_offline = false;
            desired.has_upstream = false;
        }
        desired.has_current_defaults = true;
        // A package manager must not wait for builds.
        restart = DaemonRestart::UnlessBuilding;
    }
    match machine.apply(&desired, restart) {
        Err(CliError::LeftToOperator(rest)) => context.ui.warn(rest),
        applied => applied?,
    }
    Ok(())
}
