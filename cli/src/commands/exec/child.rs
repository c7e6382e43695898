//! Runs the command of `exec`, and makes sure that each signal reaches it exactly once. A signal to our process group
//! reaches the command by itself, so only a signal to this process alone is forwarded.

use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, getpgid, kill_process};
use tokio::process::{Child, ChildStdin, Command};
use tokio::signal::unix::SignalKind;
use tokio::time::timeout;

use crate::exit::{CliError, Result};
use crate::signals::{StopSignals, hangups};

pub(super) async fn run(command: &mut Command) -> Result<ExitStatus> {
    let mut signals = StopSignals::new();
    let mut hangups = hangups();
    let mut probe = GroupSignalProbe::start();
    let program = command.as_std().get_program().to_owned();
    let mut child = command.spawn().map_err(CliError::file("run", &program))?;
    let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
    loop {
        let hangup = async { hangups.as_mut()?.recv().await };
        let kind = tokio::select! {
            status = child.wait() => return status.map_err(CliError::file("run", program)),
            kind = signals.next() => kind,
            Some(()) = hangup => SignalKind::hangup(),
        };
        let mut has_reached_child = false;
        if let Some(current) = &mut probe
            && current.has_ended().await
        {
            probe = GroupSignalProbe::start();
            has_reached_child = getpgid(pid) == getpgid(None);
        }
        if !has_reached_child
            && let Some(pid) = pid
            && let Some(signal) = Signal::from_named_raw(kind.as_raw_value())
        {
            let _ = kill_process(pid, signal);
        }
    }
}

/// An idle process in our process group. It dies from a signal to the group, like Ctrl-C, but not from one to this
/// process alone, and nothing else can tell the two apart.
struct GroupSignalProbe {
    process: Child,
    /// The probe exits when this pipe is closed, in whatever way this process ends.
    _input: Option<ChildStdin>,
}

impl GroupSignalProbe {
    fn start() -> Option<Self> {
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
        Some(Self {
            _input: process.stdin.take(),
            process,
        })
    }

    /// Whether the signal has killed the probe too. Waits briefly, since the probe needs time to exit.
    async fn has_ended(&mut self) -> bool {
        let ended = timeout(Duration::from_millis(300), self.process.wait());
        ended.await.is_ok()
    }
}
