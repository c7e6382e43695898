//! `upgraded`, which the package runs as root after it has replaced an older version or a copy.

use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::machine::apply::Restart;
use crate::machine::changes::Changes;
use crate::machine::conf::{Scope, SystemConf};
use crate::machine::setup::Service;
use crate::machine::{Machine, offline};

/// Brings the files of `install` up to date. Starts nothing, and adds no cache.
pub(super) fn run(context: &Context) -> Result<()> {
    let SystemConf::File(file) = SystemConf::find() else {
        return Ok(());
    };
    let changes = Changes::as_root(&context.ui, false)?;
    let machine = Machine::lock(changes, Scope::System(file.clone()))?;
    let mut wanted = machine.setup();
    wanted.service = Some(Service::Updated);
    let mut restart = Restart::Never;
    if !wanted.caches.is_empty() {
        if wanted.is_offline && !offline::is_offline(&file, true) {
            wanted.is_offline = false;
            wanted.has_upstream = false;
        }
        wanted.has_current_defaults = true;
        // A package manager must not wait for builds.
        restart = Restart::UnlessBuilding;
    }
    match machine.apply(&wanted, restart) {
        Err(CliError::LeftToOwner(rest)) => context.ui.warn(rest),
        applied => applied?,
    }
    Ok(())
}
