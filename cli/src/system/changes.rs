//! Changes the machine and prints each step. A dry run takes the same way and only prints.

use std::fmt::Display;
use std::fs::{self, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::fs::Mode;
use rustix::process::{geteuid, umask};

use crate::exit::CliError;
use crate::nix_conf::{self, NixConf};
use crate::shell::quote;
use crate::ui::Ui;

pub(crate) struct Changes<'a> {
    pub(crate) ui: &'a Ui,
    pub(crate) dry_run: bool,
}

impl Changes<'_> {
    /// Refuses before the first step if the steps need root and would fail.
    pub(crate) fn as_root(ui: &Ui, dry_run: bool) -> Result<Changes<'_>, CliError> {
        if !dry_run && !geteuid().is_root() {
            let command =
                "run the same command with sudo, or with --dry-run to see what it changes"
                    .to_owned();
            return Err(CliError::OnlyRoot {
                path: "/etc".into(),
                command,
            });
        }
        // All users read these files, whatever mask sudo has passed on.
        umask(Mode::WGRP | Mode::WOTH);
        Ok(Changes { ui, dry_run })
    }

    /// Prints a step, and returns whether to take it.
    pub(crate) fn step(&self, step: impl Display) -> bool {
        self.ui.note(format_args!(
            "{} {step}",
            if self.dry_run { "would" } else { "⚙️" }
        ));
        !self.dry_run
    }

    pub(crate) fn run(&self, command: &[&str]) -> Result<(), CliError> {
        let shown = Vec::from_iter(command.iter().map(|word| quote(word))).join(" ");
        if !self.step(format_args!("run {shown}")) {
            return Ok(());
        }
        let status = Command::new(command[0])
            .args(&command[1..])
            .stdin(Stdio::null())
            .status();
        match status.map_err(CliError::file("run", command[0]))?.success() {
            true => Ok(()),
            false => Err(CliError::Incomplete(format!("`{shown}` failed"))),
        }
    }

    /// Returns whether the file was different.
    pub(crate) fn write(&self, file: &str, contents: &[u8], mode: u32) -> Result<bool, CliError> {
        let differs = fs::read(file).ok().as_deref() != Some(contents);
        if differs && self.step(format_args!("write {file}")) {
            replace(Path::new(file), contents, mode).map_err(CliError::file("write", file))?;
        }
        Ok(differs)
    }

    pub(crate) fn remove(&self, path: &str) -> Result<(), CliError> {
        let removed = match fs::symlink_metadata(path) {
            Err(_) => Ok(()),
            Ok(_) if !self.step(format_args!("remove {path}")) => Ok(()),
            Ok(found) if found.is_dir() => fs::remove_dir_all(path),
            Ok(_) => fs::remove_file(path),
        };
        removed.map_err(CliError::file("remove", path))
    }

    /// Prints the lines that `change` adds and removes, and returns whether it changes anything.
    pub(crate) fn edit(
        &self,
        file: &Path,
        change: impl FnOnce(&mut NixConf),
    ) -> Result<bool, CliError> {
        let mut differs = false;
        let edited = nix_conf::edit(file, |conf| {
            let old = conf.render().unwrap_or_default();
            change(conf);
            let new = conf.render().unwrap_or_default();
            differs = old != new;
            differs
                && self.step(format_args!(
                    "edit {}{}{}",
                    file.display(),
                    only_in('-', &old, &new),
                    only_in('+', &new, &old)
                ))
        });
        edited.map_err(CliError::file("edit", file))?;
        Ok(differs)
    }
}

/// The trimmed output of a command that changes nothing; `None` if it fails.
pub(crate) fn output_of(command: &[&str]) -> Option<String> {
    let output = Command::new(command[0])
        .args(&command[1..])
        .stdin(Stdio::null())
        .output()
        .ok()?;
    output
        .status
        .success()
        .then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// A running program can be replaced only by renaming.
fn replace(file: &Path, contents: &[u8], mode: u32) -> io::Result<()> {
    let draft = file.with_extension("new");
    file.parent().map(fs::create_dir_all).transpose()?;
    fs::write(&draft, contents)?;
    fs::set_permissions(&draft, Permissions::from_mode(mode))?;
    fs::rename(draft, file)
}

fn only_in(sign: char, text: &str, other: &str) -> String {
    let lines = text.lines().filter(|line| {
        !line.starts_with(nix_conf::MARKER) && !other.lines().any(|known| known == *line)
    });
    lines.map(|line| format!("\n   {sign} {line}")).collect()
}
