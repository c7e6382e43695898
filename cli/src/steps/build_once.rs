//! Installs the build hook of `build-once`, and removes it again if Nix does not call it.

use crate::doctor::build_once::check_hook;
use crate::exit::{CliError, Result};
use crate::machine::Machine;
use crate::machine::apply::Restart;
use crate::machine::build_hook::BuildHook;
use crate::machine::changes::Changes;
use crate::machine::conf::Scope;

pub(crate) fn set(changes: Changes, hook: BuildHook) -> Result<()> {
    let machine = Machine::lock(changes, Scope::of_system())?;
    let mut wanted = machine.setup();
    wanted.build_hook = hook;
    machine.apply(&wanted, Restart::AfterBuilds)
}

/// Checks, after the daemon's restart, that Nix calls the hook. If it does not, the hook is removed again.
pub(crate) fn confirm(changes: Changes) -> Result<()> {
    if changes.dry_run {
        return Ok(());
    }
    if let Err(problem) = check_hook() {
        set(changes, BuildHook::default())?;
        let detail = Some(problem.detail).filter(|detail| !detail.is_empty());
        let detail = detail.unwrap_or(
            "the Nix daemon did not call the hook; it may have another in its NIX_CONFIG, or be of another version than `nix`".to_owned(),
        );
        return Err(CliError::NoBuildOnce(detail));
    }
    Ok(())
}
