//! Reads a secret argument, which is a token or a ticket, and hides it from `ps`.

use std::env;
use std::ffi::OsString;
use std::fmt::Display;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use attic_node_core::config::pasted_secrets;
use attic_node_core::sys::file::FileError;
use rustix::fs::{FileType, fstat};
use rustix::io::{FdFlags, fcntl_setfd, ioctl_fionbio};

use crate::exit::{CliError, Result};
use crate::ui::Ui;

/// Returns `given` itself, the text of the file or pipe that it names, or standard input for `-`.
pub(crate) fn read(given: &str) -> io::Result<String> {
    if is_file_or_stdin(given) {
        return pasted_secrets::read(Path::new(given));
    }
    Ok(given.to_owned())
}

/// Reads a file that the user has named, and that only its owner may read.
pub(crate) fn read_private(file: &Path) -> Result<String> {
    pasted_secrets::read_private(file).map_err(|error| match error {
        // The hints for a `FileError` assume that the file is in the data directory.
        FileError::Io { path, source, .. } => CliError::file("read", path)(source),
        other => other.into(),
    })
}

/// Trims a token, and refuses one with other text around it. The error names `origin`.
pub(crate) fn token(text: &str, origin: impl Display) -> Result<String> {
    match pasted_secrets::token(text) {
        Ok(token) => Ok(token.to_owned()),
        Err(error) => Err(CliError::Usage(format!("{origin}: {error}"))),
    }
}

/// Whether standard input is a pipe or a file, so that it may have a secret.
pub(crate) fn is_input_redirected() -> bool {
    let kind = fstat(io::stdin()).map(|input| FileType::from_raw_mode(input.st_mode));
    matches!(kind, Ok(FileType::Fifo | FileType::RegularFile))
}

/// Removes `secret` from the command line, which every account can read. Unless `arguments` name a file, the process
/// executes the program again with the secret in a pipe, and this function does not return.
pub(crate) fn hide(ui: &Ui, noun: &str, secret: &str, arguments: &[String]) {
    if !is_file_or_stdin(&arguments.join(" "))
        && let Err(error) = restart(secret, arguments)
    {
        ui.warn(format_args!(
            "other accounts can read the {noun} in the process list ({error}): with `-` it is read from standard input"
        ));
    }
}

fn is_file_or_stdin(given: &str) -> bool {
    given == "-" || Path::new(given).metadata().is_ok_and(|file| !file.is_dir())
}

fn restart(secret: &str, arguments: &[String]) -> io::Result<()> {
    let (reader, mut writer) = io::pipe()?;
    // Nobody reads yet, so the write is non-blocking: a secret longer than the pipe's buffer fails instead of hanging.
    ioctl_fionbio(&writer, true)?;
    writer.write_all(secret.as_bytes())?;
    drop(writer);
    let pipe = PathBuf::from(format!("/dev/fd/{}", reader.as_raw_fd()));
    if !pipe.exists() {
        return Err(ErrorKind::Unsupported.into());
    }
    // Clear close-on-exec, so that the new program inherits the pipe.
    fcntl_setfd(&reader, FdFlags::empty())?;
    let mut all = env::args_os();
    let name = all.next().unwrap_or_default();
    Err(Command::new(env::current_exe()?)
        .arg0(name)
        .args(replace_arguments(all.collect(), arguments, pipe.into()))
        .exec())
}

/// Replaces the `old` arguments in the command line by `new`. Options may stand between the old ones.
fn replace_arguments(mut all: Vec<OsString>, old: &[String], new: OsString) -> Vec<OsString> {
    // Search from the end, since pasted text may repeat the subcommand's name.
    let mut end = all.len();
    for argument in old.iter().rev() {
        if let Some(at) = all[..end]
            .iter()
            .rposition(|other| other == argument.as_str())
        {
            all.remove(at);
            end = at;
        }
    }
    all.insert(end, new);
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pipe_replaces_all_words_of_the_ticket() {
        for (line, ticket, expected) in [
            ("join T", "T", "join pipe"),
            (
                "--data-dir d join A --json B",
                "A B",
                "--data-dir d join pipe --json",
            ),
            (
                "join attic-node join T --share",
                "attic-node join T",
                "join pipe --share",
            ),
        ] {
            let all = line.split(' ').map(OsString::from).collect();
            let old: Vec<String> = ticket.split(' ').map(str::to_owned).collect();
            let expected: Vec<&str> = expected.split(' ').collect();
            assert_eq!(replace_arguments(all, &old, "pipe".into()), expected);
        }
    }
}
