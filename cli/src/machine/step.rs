//! The actions by which commands such as `install` set up Nix and the service. The module `plan` computes a list of
//! them without I/O, and `apply` executes it, or only prints it in a dry run.

use std::fmt::{self, Display, Formatter};
use std::path::{Path, PathBuf};

use attic_node_core::config::nix_conf::syntax::lines;

use crate::nix_conf::MARKER;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SetupStep {
    /// Writes a file. Only a new file gets `mode`.
    Write {
        path: PathBuf,
        text: String,
        mode: u32,
    },
    EditConf(ConfEdit),
    /// Writes a netrc, or removes it if there are no `contents`.
    EditNetrc {
        path: PathBuf,
        contents: Option<Vec<u8>>,
        summary: String,
    },
    /// Replaces whatever is at `path` by a link.
    Link {
        path: PathBuf,
        target: PathBuf,
    },
    /// Copies the running program to this path.
    CopyProgram(PathBuf),
    Remove(PathBuf),
    RemoveIfEmpty(PathBuf),
    /// Makes a directory for the service's data, or takes an empty one.
    CreateDataDir(PathBuf),
    /// Removes the service's home, except these files.
    Purge {
        kept: Vec<PathBuf>,
    },
    /// Copies the cluster key to /var/backups, before a purge would destroy it.
    SaveClusterKey,
    /// Runs a command, which is split at spaces and so must be made of constants.
    Run(String),
    /// Starts or restarts a unit of systemd.
    Restart(&'static str),
    /// Takes a job out of launchd, and waits until it is gone.
    Unload(&'static str),
    /// Clears Nix's cached narinfos of the nodes at these URLs, since they may have outdated signatures.
    ForgetNarinfos(Vec<String>),
    /// Runs this command, and waits until the Nix daemon responds. With `None`, the operator must restart it.
    RestartDaemon(Option<String>),
    /// Removes the script of the hook that nix.conf calls `setting`, unless a running Nix could still call it.
    RemoveScript {
        path: PathBuf,
        setting: &'static str,
    },
    /// Explains the step that follows.
    Explain(&'static str),
    Warn(String),
    /// Describes work that this program cannot do. The command fails with this text, after all other steps.
    LeaveToOperator(String),
}

/// A change to a nix.conf. `None` stands for a missing file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ConfEdit {
    pub(crate) path: PathBuf,
    pub(crate) old: Option<Vec<u8>>,
    pub(crate) new: Option<Vec<u8>>,
    /// Whether a link at `path` is replaced by a file. Otherwise links are followed.
    pub(crate) replaces_link: bool,
    /// Whether it is a user's own file, whose change is printed only in a dry run.
    pub(crate) is_of_user: bool,
}

impl SetupStep {
    pub(super) fn write(path: impl Into<PathBuf>, text: impl Into<String>, mode: u32) -> Self {
        Self::Write {
            path: path.into(),
            text: text.into(),
            mode,
        }
    }

    /// Removes a file, and its directory if that is empty then.
    pub(super) fn remove_with_dir(file: &str) -> Vec<Self> {
        let dir = Path::new(file).with_file_name("");
        vec![Self::Remove(file.into()), Self::RemoveIfEmpty(dir)]
    }

    pub(super) fn run(line: impl Into<String>) -> Self {
        Self::Run(line.into())
    }
}

impl ConfEdit {
    /// The removed and added lines, marked with `-` and `+`.
    pub(crate) fn lines(&self) -> Vec<String> {
        let old = self.old.as_deref().unwrap_or_default();
        let new = self.new.as_deref().unwrap_or_default();
        [only_in('-', old, new), only_in('+', new, old)].concat()
    }
}

impl Display for ConfEdit {
    fn fmt(&self, f: &mut Formatter<'_>) -> fmt::Result {
        write!(f, "edit {}", self.path.display())?;
        if self.lines().is_empty() {
            f.write_str(" (only spacing, order or markers)")?;
        }
        Ok(())
    }
}

fn only_in(sign: char, text: &[u8], other: &[u8]) -> Vec<String> {
    let known: Vec<String> = lines(other).map(|line| line.normalised()).collect();
    lines(text)
        .map(|line| line.normalised())
        .filter(|line| !line.starts_with(MARKER) && !known.contains(line))
        .map(|line| format!("   {sign} {line}"))
        .collect()
}
