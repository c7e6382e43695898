//! `queue hook`: writes Nix's post-build-hook script, which queues each build's outputs for `queue run` to push.

use std::env;
use std::io;
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::syntax::is_value;

use crate::args::unattended::WriteHookScriptArgs;
use crate::context::Context;
use crate::exit::{CliError, Result};
use crate::files::create_private_dir;
use crate::machine::conf::{DaemonConfFile, sudo_user};
use crate::machine::hook::{self, script};
use crate::nix::settings::NixSettings;
use crate::queue::PushQueue;
use crate::shell::quote;

/// Writes the script and shows how to configure Nix to call it.
pub(super) fn write(context: &Context, args: &WriteHookScriptArgs) -> Result<()> {
    let ui = &context.ui;
    let dir = absolute(&context.queue_dir(&args.queue)?)?;
    if args.queue.dir.is_none()
        && let Some(user) = sudo_user()
    {
        return Err(CliError::Usage(format!(
            "that would use root's queue, and `queue run` of {user} would not find it: run this without sudo"
        )));
    }
    let program = stable_program_path()?;
    let script = script(&program, &dir);
    if args.file.as_os_str() == "-" {
        return ui.text(&script);
    }
    let file = absolute(&args.file)?;
    let Some(hook_path) = file.to_str().filter(|file| is_value(file)) else {
        return Err(CliError::Usage(format!(
            "nix.conf cannot hold the path {file:?}: choose one without `#`, tabs, line breaks or several spaces in a row"
        )));
    };
    let queue = PushQueue::new(&dir);
    // Root must not own files in another user's directory; there the hook makes the queue as that user.
    if !rustix::process::geteuid().is_root() || queue.owner()?.is_none() {
        // The data directory is missing if no node has run yet.
        let parent = dir.parent().unwrap_or(&dir);
        create_private_dir(parent).map_err(CliError::file("create", parent))?;
        queue.create()?;
    }
    match hook::write_script(&file, &script) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let words = [&program, &dir, &file].map(|path| quote(&path.display().to_string()));
            let [program, dir, file] = words;
            return Err(CliError::OnlyRoot {
                path: args.file.clone(),
                command: format!("sudo {program} queue hook --queue {dir} {file}"),
            });
        }
        installed => installed.map_err(CliError::file("write", &file))?,
    }
    ui.note(format_args!(
        "✅ Wrote {}, which queues what Nix builds in {}",
        file.display(),
        dir.display()
    ));
    let settings = NixSettings::of_user().unwrap_or_default();
    if settings.get(hook::SETTING) != Some(hook_path) {
        let hint = match DaemonConfFile::find() {
            None => {
                format!(
                    "set nix.settings.post-build-hook = \"{hook_path}\" in the configuration of this machine"
                )
            }
            Some(conf) => conf.command(&format!("post-build-hook = {hook_path}")),
        };
        ui.hint(format_args!("Nix does not call it yet: {hint}"));
    }
    let run = format!("queue run CACHE{}", args.queue.for_shell());
    ui.note(format_args!(
        "Push queued paths continuously with: {}",
        ui.command(run)
    ));
    Ok(())
}

/// A path of this program that survives updates: for a program in the Nix store, the link to it in a profile on `PATH`.
fn stable_program_path() -> Result<PathBuf> {
    let program = env::current_exe().map_err(CliError::file("find", "this program"))?;
    if !program.starts_with("/nix/store") {
        return Ok(program);
    }
    let name = program.file_name().unwrap_or_default();
    let path = env::var_os("PATH").unwrap_or_default();
    let mut candidates = env::split_paths(&path).map(|dir| dir.join(name));
    let link = candidates.find(|candidate| {
        let is_stable = candidate.is_absolute() && !candidate.starts_with("/nix/store");
        is_stable && candidate.canonicalize().is_ok_and(|real| real == program)
    });
    Ok(link.unwrap_or(program))
}

fn absolute(path: &Path) -> Result<PathBuf> {
    std::path::absolute(path).map_err(CliError::file("find", path))
}
