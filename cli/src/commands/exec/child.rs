//! Runs the command of `exec`, and makes sure that each signal reaches it exactly once.

use std::future::pending;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgid, kill_process};
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::SignalKind;
use tokio::time::timeout;

use crate::exit::{CliError, Result};
use crate::signals::{Signals, hangups};

pub(super) async fn run(command: &mut Command) -> Result<ExitStatus> {
    let mut signals = Signals::new();
    let mut hangups = hangups();
    let mut witness = Witness::start();
    let program = command.as_std().get_program().to_owned();
    let mut child = command.spawn().map_err(CliError::file("run", &program))?;
    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    loop {
        let hangup = async {
            match &mut hangups {
                Some(hangups) => hangups.recv().await,
                None => pending().await,
            }
        };
        let kind = tokio::select! {
            status = child.wait() => return status.map_err(CliError::file("run", program)),
            kind = signals.next_kind() => kind,
            _ = hangup => SignalKind::hangup(),
        };
        let mut has_reached_it = false;
        if let Some(hit) = &mut witness
            && hit.has_ended().await
        {
            witness = Witness::start();
            has_reached_it = getpgid(pid) == getpgid(None);
        }
        if !has_reached_it
            && let Some(pid) = pid
            && let Some(signal) = Signal::from_named_raw(kind.as_raw_value())
        {
            let _ = kill_process(pid, signal);
        }
    }
}

/// An idle process in our process group. It dies from a signal to the group, like Ctrl-C, but not from one to this
/// process alone, and nothing else can tell the two apart.
struct Witness {
    process: Child,
    /// The probe exits when this pipe is closed, in whatever way this process ends.
    _input: Option<ChildStdin>,
}

impl Witness {
    fn start() -> Option<Witness> {
        let mut shell = Command::new("/bin/sh");
        shell
            .args(["-c", "read -r line"])
            .env_clear()
            .kill_on_drop(true);
        shell
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null());
        let mut process = shell.spawn().ok()?;
        Some(Witness {
            _input: process.stdin.take(),
            process,
        })
    }

    async fn has_ended(&mut self) -> bool {
        timeout(Duration::from_millis(300), self.process.wait())
            .await
            .is_ok()
    }
}
