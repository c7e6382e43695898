//! Starts and stops a CI job's node and its pusher, which outlive the CI step that starts them.

use std::env;
use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tokio::time::sleep;

use crate::args::GlobalArgs;
use crate::exit::{CliError, Result};
use crate::files::is_locked;

/// A process of this program, with a `.pid` and a `.log` file at this path. The log is its stderr and stays locked for
/// as long as it runs. That shows whether it is alive, so a process id that was reused is never signalled.
pub(crate) struct BackgroundProcess(pub(super) PathBuf);

impl BackgroundProcess {
    pub(crate) fn start(
        &self,
        global: &GlobalArgs,
        words: &[&str],
        variables: &[(&str, &OsStr)],
    ) -> Result<()> {
        let spawn = || {
            let mut options = File::options();
            options.create(true).append(true).mode(0o600);
            let log = options.open(self.file("log"))?;
            log.try_lock()?;
            let mut command = Command::new(env::current_exe()?);
            command.args(words);
            for (flag, value) in flags(global) {
                command.args(value.into_iter().flat_map(|value| [flag.as_ref(), value]));
            }
            // GitHub's runner ends the processes that have the first variable. The others would override the options.
            command
                .env_remove("RUNNER_TRACKING_ID")
                .env_remove("ATTIC_NODE_TICKET")
                .env_remove("ATTIC_NODE_TOKEN")
                .env_remove("ATTIC_NODE_ENDPOINT");
            command.envs(variables.iter().copied()).current_dir("/");
            let child = command
                .stdin(Stdio::null())
                .stdout(Stdio::null())
                .stderr(log)
                .process_group(0)
                .spawn()?;
            fs::write(self.file("pid"), child.id().to_string())
        };
        spawn().map_err(CliError::file("start", &self.0))
    }

    pub(crate) fn is_running(&self) -> bool {
        is_locked(&self.file("log"))
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(self.file("log")).unwrap_or_default()
    }

    pub(crate) async fn stop(&self) {
        let pid = fs::read_to_string(self.file("pid")).ok();
        let Some(pid) = pid.and_then(|pid| Pid::from_raw(pid.parse().ok()?)) else {
            return;
        };
        for signal in [Signal::TERM, Signal::KILL] {
            let sent = Instant::now();
            if self.is_running() {
                let _ = kill_process(pid, signal);
            }
            while self.is_running() && sent.elapsed() < STOP_MAX {
                sleep(Duration::from_millis(10)).await;
            }
        }
    }

    fn file(&self, extension: &str) -> PathBuf {
        self.0.with_extension(extension)
    }
}

fn flags(global: &GlobalArgs) -> [(&'static str, Option<&OsStr>); 5] {
    let config = global.config.as_deref().map(Path::as_os_str);
    let data_dir = global.data_dir.as_deref().map(Path::as_os_str);
    let token_file = global.token_file.as_deref().map(Path::as_os_str);
    [
        ("--config", config),
        ("--data-dir", data_dir),
        ("--endpoint", global.endpoint.as_deref().map(OsStr::new)),
        ("--token-file", token_file),
        ("--ca-file", global.ca_file.as_deref().map(Path::as_os_str)),
    ]
}

const STOP_MAX: Duration = Duration::from_secs(30);
