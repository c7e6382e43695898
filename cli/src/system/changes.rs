//! Changes the machine and prints each step. A dry run takes the same way and only prints.

use std::fmt::Display;
use std::fs;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

use crate::exit::{CliError, Result, fail_with};
use crate::files;
use crate::nix::program::stdout_of;
use crate::nix_conf::syntax::lines;
use crate::nix_conf::{self, NixConf};
use crate::ui::Ui;

pub(crate) struct Changes<'a> {
    pub(crate) ui: &'a Ui,
    pub(crate) dry_run: bool,
}

impl Changes<'_> {
    /// Refuses before the first step if the steps need root and would fail.
    pub(crate) fn as_root(ui: &Ui, dry_run: bool) -> Result<Changes<'_>> {
        if !dry_run && !geteuid().is_root() {
            let hint = "run the same command with sudo, or with --dry-run to see what it changes";
            let (path, command) = ("/etc".into(), hint.to_owned());
            return Err(CliError::OnlyRoot { path, command });
        }
        // All users read these files, whatever mask sudo has passed on.
        umask(Mode::WGRP | Mode::WOTH);
        Ok(Changes { ui, dry_run })
    }

    /// Prints a step, and returns whether to take it.
    pub(crate) fn step(&self, step: impl Display) -> bool {
        let mark = if self.dry_run { "would" } else { "⚙️" };
        self.ui.note(format_args!("{mark} {step}"));
        !self.dry_run
    }

    pub(crate) fn run(&self, line: &str) -> Result<()> {
        if !self.step(format_args!("run {line}")) {
            return Ok(());
        }
        let mut command = command(line);
        let status = command.status();
        let status = status.map_err(CliError::file("run", command.get_program()))?;
        fail_with((!status.success()).then(|| format!("`{line}` failed")))
    }

    /// Returns whether the file was different. Only a new file gets `mode`.
    pub(crate) fn write(&self, file: &str, contents: &[u8], mode: u32) -> Result<bool> {
        let differs = fs::read(file).ok().as_deref() != Some(contents);
        if differs && self.step(format_args!("write {file}")) {
            files::write(Path::new(file), contents, mode).map_err(CliError::file("write", file))?;
        }
        Ok(differs)
    }

    pub(crate) fn remove(&self, path: &str) -> Result<()> {
        let removed = match fs::symlink_metadata(path) {
            Err(_) => Ok(()),
            Ok(_) if !self.step(format_args!("remove {path}")) => Ok(()),
            Ok(found) if found.is_dir() => fs::remove_dir_all(path),
            Ok(_) => fs::remove_file(path),
        };
        removed.map_err(CliError::file("remove", path))
    }

    /// Prints the lines that `change` adds and removes, and returns whether it changes anything.
    pub(crate) fn edit(&self, file: &Path, change: impl FnOnce(&mut NixConf)) -> Result<bool> {
        let mut differs = false;
        let edited = nix_conf::edit(file, |conf| {
            let old = conf.render().unwrap_or_default();
            change(conf);
            let new = conf.render().unwrap_or_default();
            differs = old != new;
            let lines = [only_in('-', &old, &new), only_in('+', &new, &old)].concat();
            let remark = if lines.is_empty() {
                " (only spacing, order or markers)"
            } else {
                ""
            };
            let is_taken = differs && self.step(format_args!("edit {}{remark}", file.display()));
            self.ui.notes(lines);
            warn_of_edit(self.ui, file, conf);
            is_taken
        });
        edited.map_err(CliError::file("edit", file))?;
        Ok(differs)
    }
}

pub(crate) fn warn_of_edit(ui: &Ui, file: &Path, conf: &NixConf) {
    for warning in conf.warnings() {
        ui.warn(format_args!("{}: {warning}", file.display()));
    }
}

/// The trimmed output of a command that changes nothing; `None` if it fails.
pub(crate) fn output_of(line: &str) -> Option<String> {
    Some(stdout_of(&mut command(line))?.trim().to_owned())
}

/// Splits `line` at spaces, so it must be made of constants.
fn command(line: &str) -> Command {
    let mut words = line.split(' ');
    let mut command = Command::new(words.next().unwrap_or_default());
    command.args(words).stdin(Stdio::null());
    command
}

fn only_in(sign: char, text: &[u8], other: &[u8]) -> Vec<String> {
    let known = Vec::from_iter(lines(other).map(|line| line.normalised()));
    let lines = lines(text).map(|line| line.normalised());
    let lines = lines.filter(|line| !line.starts_with(nix_conf::MARKER) && !known.contains(line));
    lines.map(|line| format!("   {sign} {line}")).collect()
}
