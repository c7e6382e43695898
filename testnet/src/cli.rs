//! Runs `attic-node` commands as a user of a test node.

use std::path::{Path, PathBuf};
use std::process::Command;

use serde_json::Value;
use tempfile::TempDir;

use crate::netns::NetnsHandle;
use crate::program::{self, ProgramOutcome, RunningProgram};
use crate::sys::temp_dir;

/// A user of a node: knows its data directory, and has a home.
#[derive(Debug)]
pub struct CliUser {
    program: PathBuf,
    data_dir: PathBuf,
    config: PathBuf,
    home: TempDir,
    netns: NetnsHandle,
    env: Vec<(String, String)>,
}

impl CliUser {
    /// A user with an empty home, of the node with this data directory and configuration file.
    pub(crate) fn new(
        data_dir: &Path,
        config: &Path,
        netns: &NetnsHandle,
        env: &[(&str, &str)],
    ) -> CliUser {
        let own = |&(name, value): &(&str, &str)| (name.to_owned(), value.to_owned());
        CliUser {
            program: program::attic_node(),
            data_dir: data_dir.to_owned(),
            config: config.to_owned(),
            home: temp_dir(),
            netns: netns.clone(),
            env: env.iter().map(own).collect(),
        }
    }

    /// Uses another build than the one under test.
    pub(crate) fn use_program(&mut self, program: &Path) {
        program.clone_into(&mut self.program);
    }

    /// The user's home directory.
    pub fn home(&self) -> &Path {
        self.home.path()
    }

    /// The user's configuration directory (`XDG_CONFIG_HOME`).
    pub fn user_config(&self) -> PathBuf {
        self.home.path().join(".config")
    }

    /// `attic-node args…`, ready to run.
    pub fn command(&self, args: &[&str]) -> Command {
        let home = self.home.path();
        let mut command = self.netns.command(&self.program);
        command
            .args(args)
            .env("ATTIC_NODE_CONFIG", &self.config)
            .env("ATTIC_NODE_DATA_DIR", &self.data_dir)
            .env("HOME", home)
            // A test without a key must not ask the cloud that it runs in for one.
            .env("AWS_EC2_METADATA_DISABLED", "true")
            .env("XDG_CONFIG_HOME", self.user_config())
            .env("XDG_DATA_HOME", home.join(".local/share"))
            .env("XDG_CACHE_HOME", home.join(".cache"))
            .env_remove("XDG_RUNTIME_DIR")
            .env_remove("RUST_LOG")
            .env_remove("NO_COLOR")
            .env_remove("ATTIC_NODE_ENDPOINT")
            .envs(self.env.iter().map(|(name, value)| (name, value)));
        command
    }

    /// Runs `attic-node args…` to its end.
    #[track_caller]
    pub fn run(&self, args: &[&str]) -> ProgramOutcome {
        program::run(&mut self.command(args))
    }

    /// Runs `attic-node args…`, which must succeed.
    #[track_caller]
    pub fn run_ok(&self, args: &[&str]) -> ProgramOutcome {
        self.run(args).succeeds()
    }

    /// Starts `attic-node args…`.
    #[track_caller]
    pub fn start(&self, args: &[&str]) -> RunningProgram {
        program::start(&mut self.command(args))
    }

    /// Runs `attic-node args… --json` and reads its answer.
    #[track_caller]
    pub fn json(&self, args: &[&str]) -> Value {
        self.run_ok(&[args, &["--json"]].concat()).json()
    }

    /// Runs `attic-node push main paths…`.
    #[track_caller]
    pub fn push<P: AsRef<str>>(&self, paths: &[P]) -> ProgramOutcome {
        program::run(&mut self.push_command(paths))
    }

    /// `attic-node push main paths…`, ready to run.
    pub fn push_command<P: AsRef<str>>(&self, paths: &[P]) -> Command {
        let mut command = self.command(&["push", "main"]);
        command.args(paths.iter().map(AsRef::as_ref));
        command
    }
}
