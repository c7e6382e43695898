//! Lets root act as the user who owns a push queue. Root must not write there as itself: the user could redirect the
//! write with a link, and could not use the files afterwards.

use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;
use std::{env, io};

/// Permanently changes the user and groups of the calling thread.
#[cfg(target_os = "linux")]
pub(crate) fn switch_thread(user: u32, group: u32, groups: &[u32]) -> io::Result<()> {
    use rustix::thread::{Gid, Uid, set_thread_groups, set_thread_res_gid, set_thread_res_uid};

    let user = Uid::from_raw(user);
    let group = Gid::from_raw(group);
    let groups: Vec<Gid> = groups.iter().copied().map(Gid::from_raw).collect();
    set_thread_groups(&groups)?;
    set_thread_res_gid(group, group, group)?;
    set_thread_res_uid(user, user, user)?;
    Ok(())
}

/// Returns a command that runs this program again with the same arguments.
pub(crate) fn same_command() -> io::Result<Command> {
    let program = env::current_exe()?;
    // `/proc/self/exe` also works for a user who may not enter the program's directory, such as root's home.
    let mut command = if cfg!(target_os = "linux") {
        Command::new("/proc/self/exe")
    } else {
        Command::new(&program)
    };
    command.arg0(program).args(env::args_os().skip(1));
    Ok(command)
}

/// Replaces this process by the same command of `user`, without the variables in `unset`. Returns only if that fails.
pub(crate) fn run_again_as(user: u32, group: u32, home: &Path, unset: &[&str]) -> io::Error {
    let mut command = match same_command() {
        Ok(command) => command,
        Err(error) => return error,
    };
    for variable in unset {
        command.env_remove(variable);
    }
    // The Nix daemon may admit only the members of some group. `Command::uid` would drop all supplementary groups, so
    // this thread takes on the user's identity itself before the `exec`.
    #[cfg(target_os = "linux")]
    if let Err(error) = switch_thread(user, group, &groups_of(user)) {
        return error;
    }
    #[cfg(not(target_os = "linux"))]
    command.uid(user).gid(group);
    command.env("HOME", home).exec()
}

/// Returns the ids of the user's groups. The list is empty for a user without an account.
#[cfg(target_os = "linux")]
fn groups_of(user: u32) -> Vec<u32> {
    let Ok(listed) = Command::new("id").args(["-G", &user.to_string()]).output() else {
        return Vec::new();
    };
    String::from_utf8_lossy(&listed.stdout)
        .split_whitespace()
        .filter_map(|group| group.parse().ok())
        .collect()
}
