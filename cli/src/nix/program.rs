//! Finds the programs of Nix.

use std::env;
use std::path::Path;
use std::process::{Command, Stdio};

/// Also looks in the default profile, which sudo takes off the `PATH`.
pub(crate) fn nix_command(program: &str) -> Command {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let is_on_path = env::split_paths(&search_path).any(|dir| dir.join(program).exists());
    let mut command = match is_on_path {
        true => Command::new(program),
        false => Command::new(Path::new("/nix/var/nix/profiles/default/bin").join(program)),
    };
    command.stdin(Stdio::null());
    command
}

/// `nix` with these experimental features.
pub(crate) fn nix(features: &str) -> Command {
    let mut command = nix_command("nix");
    command.args(["--extra-experimental-features", features]);
    command
}

/// `None` if the command fails.
pub(crate) fn stdout_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|run| run.status.success())?;
    Some(String::from_utf8_lossy(&output.stdout).into_owned())
}
