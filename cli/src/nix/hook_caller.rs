//! Examines the Nix process that runs a post-build-hook, for what Nix neither reports nor stores: how long the build
//! took, and who has asked for it.
//!
//! **Source**: `openLogFile` of Nix, which creates the log as the build starts. It truncates the log of an earlier
//! attempt, so only a log that is younger than the Nix process has the right creation time.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::time::Duration;

use attic_store::StorePath;

use crate::nix::build_log::BuildLogs;

/// The build's duration. `None` without a log, after an earlier attempt, and on a system without `/proc`.
pub(crate) fn build_seconds(derivation: &StorePath, logs: &BuildLogs) -> Option<u32> {
    let took = logs.age(derivation)?;
    let is_of_this_attempt = took <= age_of_nix()? + CLOCK_TICKS;
    is_of_this_attempt.then(|| took.as_secs_f64().round() as u32)
}

/// The user for whom the Nix daemon has built. `None` without a daemon, or if the system does not tell.
pub(crate) fn client_user() -> Option<u32> {
    let (worker, _) = nearest_nix()?;
    let client = client_process(&fs::read_to_string(format!("/proc/{worker}/cmdline")).ok()?)?;
    Some(fs::metadata(format!("/proc/{client}")).ok()?.uid())
}

/// The id of the process that a worker of the daemon serves. Its socket would tell too, but containers forbid
/// taking it with `pidfd_getfd`.
///
/// **Source**: `daemonLoop` of Nix, whose worker overwrites its first argument with the id. Lix puts it after
/// `--for`, padded with spaces.
fn client_process(command_line: &str) -> Option<u32> {
    let words: Vec<&str> = command_line.split('\0').collect();
    // The program is not the first word if a dynamic loader was started with it.
    for pair in words.windows(2) {
        if let Some("nix" | "nix-daemon" | "--for") = pair[0].rsplit('/').next()
            && let Ok(id) = pair[1].trim_end().parse()
        {
            return Some(id);
        }
    }
    None
}

fn age_of_nix() -> Option<Duration> {
    let (_, process) = nearest_nix()?;
    let uptime = fs::read_to_string("/proc/uptime").ok()?;
    let uptime = Duration::try_from_secs_f64(uptime.split(' ').next()?.parse().ok()?);
    uptime.ok()?.checked_sub(process.started)
}

/// The nearest ancestor process that is Nix, with its id. There may be scripts between it and this process.
fn nearest_nix() -> Option<(u32, ProcessStat)> {
    let mut id = std::os::unix::process::parent_id();
    for _ in 0..ANCESTORS_MAX {
        let process = ProcessStat::parse(&fs::read_to_string(format!("/proc/{id}/stat")).ok()?)?;
        if process.is_nix {
            return Some((id, process));
        }
        id = process.parent;
    }
    None
}

#[derive(Debug, PartialEq, Eq)]
struct ProcessStat {
    is_nix: bool,
    parent: u32,
    /// The start time, counted from the boot.
    started: Duration,
}

impl ProcessStat {
    /// **Source**: proc_pid_stat(5). Its times are in hundredths of a second.
    fn parse(stat: &str) -> Option<Self> {
        let (name, fields) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let fields: Vec<&str> = fields.split(' ').collect();
        Some(Self {
            is_nix: name.contains("nix"),
            parent: fields.get(1)?.parse().ok()?,
            started: Duration::from_millis(fields.get(19)?.parse::<u64>().ok()?.checked_mul(10)?),
        })
    }
}

/// How many levels of parent processes are searched for Nix.
const ANCESTORS_MAX: usize = 8;
/// The tolerance when the two ages are compared, since the times of files and of processes are both coarse.
const CLOCK_TICKS: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_worker_of_the_daemon_names_a_client() {
        for (arguments, client) in [
            (["nix-daemon", "4711", ""], Some(4711)),
            (["ld.so", "/usr/bin/nix", "4711"], Some(4711)),
            (["nix-daemon", "--for", "4711"], Some(4711)),
            (["nix-daemon", "--for", "4711   "], Some(4711)),
            (["nix-daemon", "--for", "unknown"], None),
            (["nix-build", "--cores", "4"], None),
        ] {
            assert_eq!(client_process(&arguments.join("\0")), client);
        }
    }

    #[test]
    fn the_name_of_a_process_may_have_spaces_and_parentheses() {
        let stat = "71 (nix) (a b) S 7 71 71 0 -1 4194304 1 0 0 0 0 0 0 0 20 0 1 0 12345 9 2";
        let expected = ProcessStat {
            is_nix: true,
            parent: 7,
            started: Duration::from_millis(123_450),
        };
        assert_eq!(ProcessStat::parse(stat), Some(expected));
    }
}
