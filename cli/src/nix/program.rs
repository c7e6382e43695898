//! Finds Nix's programs, runs them with a time limit, and extracts their error messages.

use std::path::Path;
use std::process::{Command, Output, Stdio};
use std::sync::mpsc;
use std::time::Duration;
use std::{env, io, panic, thread};

use attic_node_core::sys::redact::redact;
use rustix::process::{Pid, Signal, kill_process};
use thiserror::Error;

use crate::files::{is_foreign_to_root, root_home};

/// Why a Nix command gave no result.
#[derive(Debug, Error)]
pub(crate) enum NixRunError {
    #[error("run nix: {0}")]
    Start(io::Error),
    /// Nix failed with this message, whose lines are shown as one.
    #[error("{}", .0.replace('\n', " "))]
    Failed(String),
    #[error("Nix did not finish within {} seconds{}{printed}", limit.as_secs(), if printed.is_empty() { "" } else { ": " })]
    TimedOut { limit: Duration, printed: String },
}

/// A command for one of Nix's programs. Also looks in the default profile, which sudo removes from the `PATH`.
pub(crate) fn nix_command(program: &str) -> Command {
    let search_path = env::var_os("PATH").unwrap_or_default();
    let is_on_path = env::split_paths(&search_path).any(|dir| dir.join(program).exists());
    let mut command = if is_on_path {
        Command::new(program)
    } else {
        Command::new(Path::new("/nix/var/nix/profiles/default/bin").join(program))
    };
    command.stdin(Stdio::null());
    // If sudo has kept these, Nix would leave files of root in the user's cache, and then fail for that user.
    let cache = env::var_os("XDG_CACHE_HOME").or_else(|| env::var_os("HOME"));
    if cache.is_some_and(|dir| is_foreign_to_root(Path::new(&dir))) {
        command.env("XDG_CACHE_HOME", root_home().join(".cache"));
    }
    command
}

pub(crate) fn nix(features: &str) -> Command {
    let mut command = nix_command("nix");
    command.args(["--extra-experimental-features", features]);
    command
}

/// The text of `nix-store --version`, such as `nix-store (Nix) 2.8.0`.
pub(crate) fn version_text() -> Option<String> {
    let output = output_within(nix_command("nix-store").arg("--version"), QUERY_TIMEOUT).ok()?;
    Some(String::from_utf8_lossy_owned(output.stdout))
}

/// `None` if the command fails.
pub(crate) fn stdout_of(command: &mut Command) -> Option<String> {
    let output = command.output().ok().filter(|run| run.status.success())?;
    Some(String::from_utf8_lossy_owned(output.stdout))
}

/// Runs two independent queries at the same time, since each spends tens of milliseconds on starting Nix.
pub(crate) fn concurrently<A: Send, B>(
    first: impl FnOnce() -> A + Send,
    second: impl FnOnce() -> B,
) -> (A, B) {
    thread::scope(|scope| {
        let first = scope.spawn(first);
        let second = second();
        let first = first
            .join()
            .unwrap_or_else(|panic| panic::resume_unwind(panic));
        (first, second)
    })
}

/// The output of a command that succeeds. Kills it after `limit`.
pub(crate) fn output_within(command: &mut Command, limit: Duration) -> Result<Output, NixRunError> {
    let output = run_within(command, limit)?;
    match messages(&output) {
        _ if output.status.success() => Ok(output),
        printed if printed.is_empty() => Err(NixRunError::Failed(output.status.to_string())),
        printed => Err(NixRunError::Failed(printed)),
    }
}

/// Like [`output_within`], for a command that may fail.
pub(crate) fn run_within(command: &mut Command, limit: Duration) -> Result<Output, NixRunError> {
    let child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(NixRunError::Start)?;
    let pid = Pid::from_child(&child);
    let (sender, ended) = mpsc::channel();
    thread::spawn(move || sender.send(child.wait_with_output()));
    let Ok(output) = ended.recv_timeout(limit) else {
        let _ = kill_process(pid, Signal::KILL);
        let output = ended.recv_timeout(KILL_TIMEOUT).ok().and_then(Result::ok);
        let printed = output.map(|output| messages(&output).replace('\n', " "));
        let printed = printed.unwrap_or_default();
        return Err(NixRunError::TimedOut { limit, printed });
    };
    output.map_err(NixRunError::Start)
}

/// Nix's errors in one line, with passwords redacted. Falls back to its last line, and then to its exit status.
pub(super) fn error_message(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    let mut lines = lines_from(&text, &["error"]);
    // A trace of the evaluation stands between a bare `error:` and the cause.
    if lines.first() == Some(&"error:")
        && let Some(cause) = lines[1..]
            .iter()
            .position(|line| line.starts_with("error:"))
    {
        lines.drain(..=cause);
    }
    if lines.is_empty() {
        lines.extend(lines_from(&text, &[""]).pop());
    }
    if lines.is_empty() {
        return output.status.to_string();
    }
    lines.truncate(ERROR_LINES_MAX);
    // Callers recognise an invalid path by Nix's wording, so Lix's wording is translated.
    let message = lines
        .join(" ")
        .replace("does not exist in the store", "is not valid");
    redact(message.trim_prefix("error: "))
}

/// Warnings and errors, without the debugging output before them.
fn messages(output: &Output) -> String {
    let text = String::from_utf8_lossy(&output.stderr);
    redact(&lines_from(&text, &["error", "warning"]).join("\n"))
}

/// The lines from the first that begins with one of `starts`, without the pointer to `--help`.
fn lines_from<'a>(text: &'a str, starts: &[&str]) -> Vec<&'a str> {
    text.lines()
        .skip_while(|line| !starts.iter().any(|start| line.starts_with(start)))
        .map(str::trim)
        .filter(|line| !line.is_empty() && !line.starts_with("Try '"))
        .collect()
}

/// Enough for the 25 lines of a build's log that Nix quotes.
const ERROR_LINES_MAX: usize = 40;
/// The time limit for a query that needs no network.
pub(crate) const QUERY_TIMEOUT: Duration = Duration::from_secs(15);
/// How long to wait for the output after a kill. It is limited, since a child of the process may keep the pipe open.
const KILL_TIMEOUT: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::ExitStatus;

    use super::*;

    #[test]
    fn an_error_of_nix_keeps_its_cause() {
        for (printed, expected) in [
            ("error: no flag\nTry 'nix --help'.\n", "no flag"),
            (
                "building 'a'...\nerror: builder for 'a' failed;\n   > no compiler\nerror: 1 dependencies of 'b' failed\n",
                "builder for 'a' failed; > no compiler error: 1 dependencies of 'b' failed",
            ),
            (
                "warning: dirty\nerror:\n  … while calling 'f'\n\n  error: undefined variable 'x'\n  at a.nix:1:2:\n",
                "undefined variable 'x' at a.nix:1:2:",
            ),
            (
                "error: path 'a' does not exist in the store\n",
                "path 'a' is not valid",
            ),
            ("starting\nKilled\n", "Killed"),
            ("", "exit status: 1"),
        ] {
            let output = Output {
                status: ExitStatus::from_raw(1 << 8),
                stdout: Vec::new(),
                stderr: printed.into(),
            };
            assert_eq!(error_message(&output), expected);
        }
    }
}
