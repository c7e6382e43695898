//! Examines the Nix process that runs a post-build-hook, for what Nix neither reports nor stores: how long the build
//! took, and who has asked for it.
//!
//! **Source**: `openLogFile` of Nix, which creates the log as the build starts. It truncates the log of an earlier
//! attempt, so only a log that is younger than the Nix process has the right creation time.

use std::fs;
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
///
/// **Source**: `daemonLoop` of Nix, which forks a worker for each client. The worker's only connected socket with a
/// name is the one that it has accepted.
#[cfg(target_os = "linux")]
pub(crate) fn client_user() -> Option<u32> {
    use std::os::unix::net::UnixStream;

    use rustix::net::sockopt::socket_peercred;
    use rustix::process::{Pid, PidfdFlags, PidfdGetfdFlags, pidfd_getfd, pidfd_open};

    let (id, _) = nearest_nix()?;
    let worker = pidfd_open(Pid::from_raw(id.cast_signed())?, PidfdFlags::empty()).ok()?;
    let mut descriptors = fs::read_dir(format!("/proc/{id}/fd")).ok()?.flatten();
    descriptors.find_map(|entry| {
        let number = entry.file_name().to_str()?.parse().ok()?;
        let copy = pidfd_getfd(&worker, number, PidfdGetfdFlags::empty());
        let socket = UnixStream::from(copy.ok()?);
        socket.local_addr().ok()?.as_pathname()?;
        socket.peer_addr().ok()?;
        Some(socket_peercred(&socket).ok()?.uid.as_raw())
    })
}

#[cfg(not(target_os = "linux"))]
pub(crate) fn client_user() -> Option<u32> {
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
