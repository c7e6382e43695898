//! The demo's child processes, which are killed on drop, and a helper that polls for a condition.

use std::os::unix::process::CommandExt;
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus};
use std::time::Duration;
use std::{env, fs, io};

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::time::{sleep, timeout};

use crate::exit::{CliError, Result};

/// Dropping it kills the process and waits for its end, so its files can be removed next.
pub(super) struct ChildGuard(Child);

impl ChildGuard {
    /// The process gets a group of its own, so Ctrl-C reaches only the demo.
    pub(super) fn spawn(command: &mut Command) -> io::Result<Self> {
        command.process_group(0).spawn().map(Self)
    }

    /// Waits for the process to exit. Cancel safe.
    pub(super) async fn wait(&mut self) -> io::Result<ExitStatus> {
        loop {
            if let Some(status) = self.0.try_wait()? {
                return Ok(status);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // The id of a process that has exited may have been reused, so only a running one is killed.
        if let Ok(None) = self.0.try_wait() {
            let _ = kill_process_group(Pid::from_child(&self.0), Signal::KILL);
            let _ = self.0.wait();
        }
    }
}

/// This program's file. Without /proc, as in an empty root, only the command line names it.
pub(super) fn own_program() -> io::Result<PathBuf> {
    env::current_exe().or_else(|error| {
        let called = env::args_os().next().ok_or(error)?;
        fs::canonicalize(called)
    })
}

/// Polls until `condition` returns true. Fails after [`WAIT_MAX`]. Cancel safe.
pub(super) async fn poll_until(
    what: &str,
    mut condition: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let polling = async {
        while !condition().await? {
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    };
    timeout(WAIT_MAX, polling)
        .await
        .map_err(|_| CliError::Incomplete(format!("waited {WAIT_MAX:?} for {what}")))?
}

const POLL_INTERVAL: Duration = Duration::from_millis(25);
const WAIT_MAX: Duration = Duration::from_secs(60);
