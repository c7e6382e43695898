//! Executes the steps that `plan` has produced: writes files, controls services, and restarts the Nix daemon.

use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
use std::{env, fs, io};

use attic_node_core::config::nix_conf::assignments;
use rustix::fs::{Access, access};

use crate::exit::{CliError, Result};
use crate::files::{self, SecretReaders};
use crate::machine::changes::{ChangeReporter, command, output_of};
use crate::machine::lock::MachineLock;
use crate::machine::netrc::Netrc;
use crate::machine::service::{DATA_DIR, USER, data_dir};
use crate::machine::service_manager::ServiceManager;
use crate::machine::step::{ConfEdit, SetupStep};
use crate::machine::{daemon, data, narinfo_cache, unit};
use crate::nix::program::NixRunError;
use crate::nix::settings::NixSettings;
use crate::ui::unix_now;

/// When the Nix daemon may be restarted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DaemonRestart {
    /// After the builds that a restart would end.
    AfterBuilds,
    /// Only if no build is running, for callers that must not wait.
    UnlessBuilding,
    /// Not now: the caller has not changed what the daemon reads.
    Never,
}

pub(super) fn apply(
    changes: ChangeReporter,
    lock: MachineLock,
    steps: &[SetupStep],
    restart: DaemonRestart,
) -> Result<()> {
    let mut runner = StepRunner {
        changes,
        lock,
        restart,
        left_to_operator: Vec::new(),
    };
    if !changes.dry_run {
        check_conf_is_writable(steps)?;
    }
    for step in steps {
        runner.run_step(step)?;
    }
    if runner.left_to_operator.is_empty() {
        return Ok(());
    }
    let left = runner.left_to_operator.join("; ");
    if changes.dry_run {
        changes.ui.warn(left);
        return Ok(());
    }
    Err(CliError::LeftToOperator(left))
}

/// Fails before the first step, since earlier steps record lines that nix.conf would then seem to have lost.
fn check_conf_is_writable(steps: &[SetupStep]) -> Result<()> {
    for step in steps {
        if let SetupStep::EditConf(edit) = step
            && !edit.is_of_user
            && !edit.replaces_link
            && edit.old.is_some()
        {
            let writable = access(&edit.path, Access::WRITE_OK).map_err(io::Error::from);
            writable.map_err(CliError::file("edit", &edit.path))?;
        }
    }
    Ok(())
}

struct StepRunner<'a> {
    changes: ChangeReporter<'a>,
    lock: MachineLock,
    restart: DaemonRestart,
    /// Work that a person has to do. It does not stop the other steps, and makes the command fail at the end.
    left_to_operator: Vec<String>,
}

impl StepRunner<'_> {
    fn run_step(&mut self, step: &SetupStep) -> Result<()> {
        let changes = self.changes;
        match step {
            SetupStep::Write { path, text, mode } => change_file(changes, "write", path, || {
                files::write(path, text.as_bytes(), *mode)
            })?,
            SetupStep::EditConf(edit) => edit_conf(changes, edit)?,
            SetupStep::EditNetrc {
                path,
                contents,
                summary,
            } => {
                if changes.step(summary) {
                    edit_netrc(changes, path, contents.as_deref())
                        .map_err(CliError::file("write", path))?;
                }
            }
            SetupStep::Link { path, target } => {
                change_file(changes, "link", path, || files::link(path, target))?;
            }
            SetupStep::CopyProgram(path) => change_file(changes, "write", path, || {
                let program = fs::read(env::current_exe()?)?;
                match path.metadata() {
                    // A user could change the old file, and `write` would keep its owner and its mode.
                    Ok(old) if !files::is_root_only(&old) => files::replace(path, &program, 0o755),
                    Ok(_) | Err(_) => files::write(path, &program, 0o755),
                }
            })?,
            SetupStep::Remove(path) => remove(changes, path)?,
            SetupStep::RemoveIfEmpty(dir) => {
                if !changes.dry_run {
                    let _ = fs::remove_dir(dir);
                }
            }
            SetupStep::CreateDataDir(dir) => {
                change_file(changes, "create", dir, || data::create(dir))?
            }
            SetupStep::Purge { kept } => purge(changes, kept)?,
            SetupStep::SaveClusterKey => save_cluster_key(changes)?,
            SetupStep::Run(line) => run_command(changes, line)?,
            SetupStep::Restart(name) => restart_unit(changes, name)?,
            SetupStep::Unload(job) => unload(changes, job)?,
            SetupStep::ForgetNarinfos(nodes) => {
                if !changes.dry_run {
                    narinfo_cache::forget(nodes);
                }
            }
            SetupStep::RestartDaemon(line) => self.restart_daemon(line.as_deref())?,
            SetupStep::RemoveScript { path, setting } => self.remove_script(path, setting)?,
            SetupStep::Explain(text) => drop(changes.step(text)),
            SetupStep::Warn(text) => changes.ui.warn(text),
            SetupStep::LeaveToOperator(text) => self.left_to_operator.push(text.clone()),
        }
        Ok(())
    }

    fn restart_daemon(&mut self, line: Option<&str>) -> Result<()> {
        let changes = self.changes;
        if self.restart == DaemonRestart::Never {
            return Ok(());
        }
        let Some(line) = line else {
            self.left_to_operator.push(RESTART_BY_HAND.to_owned());
            return Ok(());
        };
        if daemon::would_restart_end_builds() {
            if self.restart == DaemonRestart::UnlessBuilding {
                self.left_to_operator.push(RESTART_LATER.to_owned());
                return Ok(());
            }
            if changes.step(WAIT_FOR_BUILDS) {
                let _waiting = changes.ui.wait("Nix is building");
                self.lock.unlock_during(changes.ui, daemon::await_no_builds);
            }
        }
        if let Err(error @ NixRunError::Failed(_)) = NixSettings::of_system() {
            self.left_to_operator.push(format!(
                "the Nix daemon was not restarted, as it would not start again: {error}"
            ));
            return Ok(());
        }
        // Reset systemd's count of starts. Past its limit, it would stop the daemon and not start it again.
        if ServiceManager::find() == Some(ServiceManager::Systemd) {
            run_command(changes, "systemctl reset-failed nix-daemon")?;
        }
        run_command(changes, line)?;
        if !changes.dry_run && !daemon::await_response() {
            return Err(CliError::Incomplete(format!(
                "the Nix daemon does not answer after `{line}`: see its log"
            )));
        }
        Ok(())
    }

    /// Removes a hook's script, unless a daemon or command that started earlier may still call it: a build fails if its
    /// hook is missing.
    fn remove_script(&self, script: &Path, setting: &str) -> Result<()> {
        let ui = self.changes.ui;
        if self.changes.dry_run {
            return remove(self.changes, script);
        }
        // Work that is left to the operator may be the restart of the daemon, which then still has the old setting.
        let mut is_unused = self.left_to_operator.is_empty();
        if is_unused {
            self.lock
                .unlock_during(ui, || is_unused = daemon::await_no_commands(self.changes));
        }
        let script_name = script.display().to_string();
        let mut lines = assignments(&[setting]).into_iter();
        let named = lines.find(|assignment| assignment.value.join(" ") == script_name);
        if let Some(named) = named {
            ui.warn(format_args!(
                "Nix still runs {script_name}: remove it from {}",
                named.location
            ));
        } else if is_unused {
            remove(self.changes, script)?;
        } else {
            ui.warn(format_args!(
                "{script_name} stays for the Nix commands that are running, and does no harm; repeat this command later, or purge the package, to remove it"
            ));
        }
        Ok(())
    }
}

/// Saves the cluster key, or the backup that includes it, before a purge, as `debian/postrm` does.
pub(crate) fn save_cluster_key(changes: ChangeReporter) -> Result<()> {
    let read = |name| fs::read(data_dir().join("cluster").join(name));
    let Ok(key) = read("cluster.key") else {
        return Ok(());
    };
    let backup = read("backup").unwrap_or(key);
    let file = format!("/var/backups/attic-node-cluster-{}", unix_now());
    change_file(changes, "write", file.as_ref(), || {
        files::write_secret(file.as_ref(), &backup, SecretReaders::Owner)
    })?;
    changes.ui.note(format_args!(
        "The cluster's key is kept in {file}, for `attic-node cluster restore`."
    ));
    Ok(())
}

fn change_file(
    changes: ChangeReporter,
    action: &'static str,
    path: &Path,
    change: impl FnOnce() -> io::Result<()>,
) -> Result<()> {
    if changes.minor_step(format_args!("{action} {}", path.display())) {
        change().map_err(CliError::file(action, path))?;
    }
    Ok(())
}

fn edit_conf(changes: ChangeReporter, edit: &ConfEdit) -> Result<()> {
    if changes.dry_run || !edit.is_of_user {
        changes.step(edit);
        if changes.shows_details() {
            changes.ui.notes(edit.lines());
        }
    }
    if changes.dry_run {
        return Ok(());
    }
    let path = &edit.path;
    // The lock does not keep a person from editing the file.
    if files::read(path).map_err(CliError::file("read", path))? != edit.old {
        return Err(CliError::Incomplete(format!(
            "{} was changed meanwhile: run the same command again",
            path.display()
        )));
    }
    let edited = match &edit.new {
        Some(text) if edit.replaces_link => files::replace(path, text, 0o644),
        Some(text) => files::write(path, text, 0o644),
        None => files::remove(path),
    };
    edited.map_err(CliError::file("edit", path))
}

/// Writes or removes a netrc. If a group may read the file, that is taken to be intended, and is kept.
fn edit_netrc(changes: ChangeReporter, path: &Path, contents: Option<&[u8]>) -> io::Result<()> {
    let Some(contents) = contents else {
        return files::remove(path);
    };
    if !Netrc(Some(contents.to_vec())).has_tokens() {
        return files::write(path, contents, 0o600);
    }
    let was_open = path
        .metadata()
        .is_ok_and(|file| file.permissions().mode() & 0o007 != 0);
    files::write_secret(path, contents, SecretReaders::OwnerAndGroup)?;
    if was_open {
        let path = path.display();
        let warning = format!("from now on only its owner can read {path}");
        changes.ui.warn(warning);
    }
    Ok(())
}

fn remove(changes: ChangeReporter, path: &Path) -> Result<()> {
    let Ok(found) = fs::symlink_metadata(path) else {
        return Ok(());
    };
    change_file(changes, "remove", path, || {
        if found.is_dir() {
            fs::remove_dir_all(path)
        } else {
            fs::remove_file(path)
        }
    })
}

fn purge(changes: ChangeReporter, kept: &[PathBuf]) -> Result<()> {
    let home = Path::new(DATA_DIR);
    if home.symlink_metadata().is_ok() {
        change_file(changes, "remove", home, || data::remove_except(home, kept))?;
    }
    // Older Nix daemons create these directories for each user who connects.
    for kind in ["gcroots", "profiles"] {
        let dir = format!("/nix/var/nix/{kind}/per-user/{USER}");
        remove(changes, Path::new(&dir))?;
    }
    Ok(())
}

fn run_command(changes: ChangeReporter, line: &str) -> Result<()> {
    if !changes.minor_step(format_args!("run {line}")) {
        return Ok(());
    }
    let mut command = command(line);
    // Standard output is for this program's results.
    let status = command
        .stdout(io::stderr())
        .status()
        .map_err(CliError::file("run", command.get_program()))?;
    if !status.success() {
        return Err(CliError::Incomplete(format!("`{line}` failed")));
    }
    Ok(())
}

fn restart_unit(changes: ChangeReporter, name: &str) -> Result<()> {
    run_command(changes, &format!("systemctl restart {name}")).inspect_err(|_| {
        let _ = output_of("journalctl --sync");
        // The program's own lines, and the errors of systemd, which has another identifier.
        let log = output_of(&format!(
            "journalctl --lines=3 --output=cat SYSLOG_IDENTIFIER=attic-node + UNIT={name}.service PRIORITY=3"
        ));
        changes.ui.notes(log.unwrap_or_default().lines());
    })
}

/// `bootout` returns before the job is gone, and until then `bootstrap` fails. It may even fail with
/// "Operation now in progress", so only the job's absence counts.
fn unload(changes: ChangeReporter, job: &str) -> Result<()> {
    let line = format!("launchctl bootout system/{job}");
    if !changes.minor_step(format_args!("run {line}")) {
        return Ok(());
    }
    let _ = output_of(&line);
    let started = Instant::now();
    while unit::is_job_loaded(job) {
        if started.elapsed() > UNLOAD_MAX {
            return Err(CliError::Incomplete(format!(
                "launchd has not stopped {job}: see what `sudo {line}` says, and run the same command again"
            )));
        }
        sleep(Duration::from_millis(100));
    }
    Ok(())
}

/// Longer than the `ExitTimeOut` of the node's job.
const UNLOAD_MAX: Duration = Duration::from_mins(2);
const WAIT_FOR_BUILDS: &str =
    "wait for the running Nix builds, which a restart of the daemon would end";
const RESTART_BY_HAND: &str = "the Nix daemon has not read its changed configuration, and no service manager runs it: stop nix-daemon and start it again";
const RESTART_LATER: &str =
    "restart nix-daemon after the running builds, so that it reads its configuration";
