//! Examines the Nix process that runs a post-build-hook, for what Nix neither reports nor stores: how long the build
//! took, and who has asked for it.
//!
//! **Source**: `openLogFile` of Nix, which creates the log as the build starts. It truncates the log of an earlier
//! attempt, so only a log that is younger than the Nix process has the right creation time.

use std::collections::BTreeSet;
use std::fs;
use std::iter::once;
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

/// For whom Nix has built.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum BuildClient {
    /// Its own user, without a daemon. Also on a system without `/proc`.
    Itself,
    User(u32),
    /// A client of the daemon that cannot be found.
    Unknown,
}

pub(crate) fn client() -> BuildClient {
    let command_line = nearest_nix().and_then(|(id, _)| command_line_of(id));
    let Some(command_line) = command_line.filter(|line| is_daemon(line)) else {
        return BuildClient::Itself;
    };
    let user_of = |id: u32| Some(fs::metadata(format!("/proc/{id}")).ok()?.uid());
    let users: BTreeSet<u32> = client_processes(&command_line)
        .into_iter()
        .filter_map(user_of)
        .collect();
    match Vec::from_iter(users)[..] {
        [user] => BuildClient::User(user),
        _ => BuildClient::Unknown,
    }
}

fn command_line_of(id: u32) -> Option<String> {
    fs::read(format!("/proc/{id}/cmdline"))
        .ok()
        .map(String::from_utf8_lossy_owned)
}

/// The words of a command line without their directories, each with the next.
fn word_pairs(command_line: &str) -> impl Iterator<Item = (&str, &str)> {
    // The program is not the first word if a dynamic loader was started with it.
    let words = command_line.split('\0');
    let names = words.clone().filter_map(|word| word.rsplit('/').next());
    names.zip(words.skip(1).chain([""]))
}

fn is_daemon(command_line: &str) -> bool {
    !client_processes(command_line).is_empty()
        || word_pairs(command_line)
            .any(|(name, next)| name.starts_with("nix-daemon") || (name, next) == ("nix", "daemon"))
}

/// The ids that the process may have which a worker of the daemon serves. Its socket would tell too, but containers
/// forbid taking it with `pidfd_getfd`.
///
/// **Source**: `daemonLoop` of Nix, whose worker overwrites its first argument with as much of the id as fits. In
/// `nix daemon`, that is six of up to seven digits. Nix 2.36 names the worker after the id, and Lix puts it after
/// `--for`, padded with spaces.
fn client_processes(command_line: &str) -> Vec<u32> {
    for (name, next) in word_pairs(command_line) {
        let text = match name {
            "nix" | "nix-daemon" | "--for" => next.trim_end(),
            _ => name.trim_prefix(WORKER_PREFIX),
        };
        let Ok(id) = text.parse::<u32>() else {
            continue;
        };
        match name {
            "nix" if text.len() == "daemon".len() => {
                return once(id).chain(id * 10..id * 10 + 10).collect();
            }
            // A number on its own is some other argument.
            _ if text == name => {}
            _ => return vec![id],
        }
    }
    Vec::new()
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
        // A worker that was started through `/proc/self/exe` is named after that link.
        if process.is_nix || command_line_of(id).is_some_and(|line| line.starts_with(WORKER_PREFIX))
        {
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

const WORKER_PREFIX: &str = "nix-daemon.worker-";
/// How many levels of parent processes are searched for Nix.
const ANCESTORS_MAX: usize = 8;
/// The tolerance when the two ages are compared, since the times of files and of processes are both coarse.
const CLOCK_TICKS: Duration = Duration::from_millis(50);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_worker_of_the_daemon_names_a_client() {
        for (arguments, is_worker, clients) in [
            ("nix-daemon 4711 ", true, vec![4711]),
            ("ld.so /usr/bin/nix 4711", true, vec![4711]),
            ("nix-daemon --for 4711", true, vec![4711]),
            ("nix-daemon.worker-4711 --stdio", true, vec![4711]),
            (
                "nix 123456",
                true,
                once(123_456).chain(1_234_560..1_234_570).collect(),
            ),
            ("nix-daemon --for unknown", true, vec![]),
            ("/bin/nix-daemon", true, vec![]),
            ("nix-build --cores 4", false, vec![]),
        ] {
            let line = arguments.replace(' ', "\0");
            assert_eq!(
                (is_daemon(&line), client_processes(&line)),
                (is_worker, clients),
                "{arguments}"
            );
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
