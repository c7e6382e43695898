//! Installs the build hook of `build-once`, and removes it again if Nix does not call it.

use crate::doctor::build_once::check_hook;
use crate::exit::{CliError, Result};
use crate::machine::LockedMachine;
use crate::machine::apply::DaemonRestart;
use crate::machine::build_hook::BuildHookSetup;
use crate::machine::changes::ChangeReporter;
use crate::machine::conf::ConfScope;

/// Writes `hook` into the system's Nix settings (the default removes it), and restarts the daemon after its builds.
pub(crate) fn set(changes: ChangeReporter, hook: BuildHookSetup) -> Result<()> {
    let machine = LockedMachine::lock(changes, ConfScope::of_system())?;
    let mut desired = machine.setup();
    desired.build_hook = hook;
    machine.apply(&desired, DaemonRestart::AfterBuilds)
}

/// Checks, after the daemon's restart, that Nix calls the hook. If it does not, the hook is removed again.
pub(crate) fn confirm(changes: ChangeReporter) -> Result<()> {
    if changes.dry_run {
        return Ok(());
    }
    if let Err(problem) = check_hook() {
        set(changes, BuildHookSetup::default())?;
        let detail = Some(problem.detail).filter(|detail| !detail.is_empty());
        let detail = detail.unwrap_or(
            "the Nix daemon did not call the hook; it may have another in its NIX_CONFIG, or be of another version than `nix`".to_owned(),
        );
        return Err(CliError::BuildOnceUnsupported(detail));
    }
    Ok(())
}
