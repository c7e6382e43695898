//! Prints the steps that change the machine, and runs simple commands. A dry run runs the same code, but only prints.

use std::fmt::Display;
use std::process::{Command, Stdio};

use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

use crate::exit::{CliError, Result};
use crate::nix::program::stdout_of;
use crate::ui::Ui;

#[derive(Clone, Copy)]
pub(crate) struct ChangeReporter<'a> {
    pub(crate) ui: &'a Ui,
    pub(crate) dry_run: bool,
}

impl ChangeReporter<'_> {
    /// Fails at once if the user is not root, unless this is a dry run.
    pub(crate) fn as_root(ui: &Ui, dry_run: bool) -> Result<ChangeReporter<'_>> {
        if !dry_run && !geteuid().is_root() {
            let hint = "run the same command with sudo, or with --dry-run to see what it changes";
            return Err(CliError::OnlyRoot {
                path: "/etc".into(),
                command: hint.to_owned(),
            });
        }
        // All users must be able to read the files, whatever umask sudo has passed on.
        umask(Mode::WGRP | Mode::WOTH);
        Ok(ChangeReporter { ui, dry_run })
    }

    /// Prints a step, and returns whether to take it, which is false in a dry run.
    pub(crate) fn step(self, step: impl Display) -> bool {
        let mark = if self.dry_run { "would" } else { "⚙️" };
        self.ui.note(format_args!("{mark} {step}"));
        !self.dry_run
    }

    /// Like [`ChangeReporter::step`], for the many small steps that a log records and a terminal leaves out.
    pub(crate) fn minor_step(self, step: impl Display) -> bool {
        if !self.shows_details() {
            return true;
        }
        self.step(step)
    }

    pub(super) fn shows_details(self) -> bool {
        self.dry_run || !self.ui.is_terminal()
    }
}

/// The trimmed output of a command that changes nothing; `None` if it fails.
pub(super) fn output_of(line: &str) -> Option<String> {
    Some(stdout_of(&mut command(line))?.trim().to_owned())
}

/// Builds a command by splitting `line` at spaces, so it must be made of constants.
pub(super) fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).stdin(Stdio::null());
    command
}
