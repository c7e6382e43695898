//! Terminal output: data goes to stdout, messages to stderr.
//!
//! Colours and moving bars appear only on a terminal; `NO_COLOR` and `TERM=dumb` turn colours off.

use std::fmt::Display;
use std::io::{self, BufRead, IsTerminal, Write};
use std::time::{SystemTime, UNIX_EPOCH};

use attic_node_core::api::Revoked;
use indicatif::{MultiProgress, ProgressDrawTarget};
use serde::Serialize;

use crate::args::ConfirmArgs;
use crate::exit::CliError;
use crate::words::{chain, date};

pub use self::waiting::Waiting;

pub mod progress;
mod waiting;

/// A handle on the program's output. Clones share the progress bars.
#[derive(Clone, Debug)]
pub struct Ui {
    terminal: bool,
    colour: bool,
    bars: MultiProgress,
}

impl Ui {
    /// Looks at stderr and the environment.
    pub fn new() -> Ui {
        let terminal = io::stderr().is_terminal();
        let set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let target = if terminal {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        Ui {
            terminal: terminal && !dumb,
            colour: terminal && !dumb && !set("NO_COLOR"),
            bars: MultiProgress::with_draw_target(target),
        }
    }

    /// Whether progress bars can be animated.
    pub fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// Whether colours are wanted.
    pub fn is_coloured(&self) -> bool {
        self.colour
    }

    /// The shared progress bars.
    pub fn bars(&self) -> &MultiProgress {
        &self.bars
    }

    /// On a terminal, shows a spinner with `what` and the elapsed time until the guard is dropped.
    pub fn wait(&self, what: &'static str) -> Waiting {
        Waiting::new(&self.bars, what)
    }

    /// Writes one line of data to stdout.
    ///
    /// **Errors**: [`CliError::Output`], including a closed pipe, which exits with 0.
    pub fn data(&self, line: impl Display) -> Result<(), CliError> {
        let written = self
            .bars
            .suspend(|| writeln!(io::stdout().lock(), "{line}"));
        written.map_err(CliError::Output)
    }

    /// Writes text to stdout as it is.
    ///
    /// **Errors**: as [`Ui::data`].
    pub fn text(&self, text: &str) -> Result<(), CliError> {
        let mut stdout = io::stdout().lock();
        stdout
            .write_all(text.as_bytes())
            .and_then(|()| stdout.flush())
            .map_err(CliError::Output)
    }

    /// Writes a value to stdout, as one line of JSON.
    ///
    /// **Errors**: as [`Ui::data`].
    pub fn json(&self, value: &impl Serialize) -> Result<(), CliError> {
        let text = serde_json::to_string(value).map_err(io::Error::from);
        self.data(text.map_err(CliError::Output)?)
    }

    /// Writes rows to stdout in aligned columns; `right` says which ones align to the right.
    ///
    /// **Errors**: as [`Ui::data`].
    pub fn table<const N: usize>(
        &self,
        right: [bool; N],
        rows: &[[String; N]],
    ) -> Result<(), CliError> {
        let mut widths = [0; N];
        for row in rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        for row in rows {
            self.data(align(row, &widths, &right))?;
        }
        Ok(())
    }

    /// Prints a message to stderr, ignoring write errors.
    pub fn note(&self, line: impl Display) {
        self.bars.suspend(|| {
            let _ = writeln!(io::stderr().lock(), "{line}");
        });
    }

    /// Prints a warning.
    pub fn warn(&self, line: impl Display) {
        self.note(format_args!("{} {line}", self.paint(YELLOW, "warning:")));
    }

    /// Prints an error with its causes and its hint, if any.
    pub fn fail(&self, error: &CliError) {
        self.note(format_args!(
            "{} {}",
            self.paint(RED, "error:"),
            chain(error)
        ));
        if let Some(hint) = error.hint() {
            self.hint(hint);
        }
    }

    /// Prints a hint.
    pub fn hint(&self, line: impl Display) {
        self.note(format_args!("{} {line}", self.paint(CYAN, "hint:")));
    }

    /// Asks the user to confirm with `yes`, unless `--no-confirm` was given.
    ///
    /// **Errors**: [`CliError::NotConfirmed`], also without a terminal.
    pub fn confirm(&self, args: ConfirmArgs, question: impl Display) -> Result<(), CliError> {
        match args.no_confirm || self.ask(question) {
            true => Ok(()),
            false => Err(CliError::NotConfirmed),
        }
    }

    /// Whether a person can answer a question.
    pub fn can_ask(&self) -> bool {
        self.terminal && io::stdin().is_terminal() && is_in_foreground()
    }

    /// Whether the user answers `yes`. Always false without a terminal.
    pub(crate) fn ask(&self, question: impl Display) -> bool {
        if !self.can_ask() {
            return false;
        }
        // Not locked, since a node in this process goes on logging.
        let mut stderr = io::stderr();
        let asked = write!(stderr, "{question} [yes/no] ").and_then(|()| stderr.flush());
        let mut answer = String::new();
        asked.is_ok()
            && io::stdin().lock().read_line(&mut answer).is_ok()
            && matches!(&*answer.trim().to_lowercase(), "y" | "yes")
    }

    fn paint(&self, colour: &str, text: &str) -> String {
        if self.colour {
            format!("\x1b[1;{colour}m{text}\x1b[0m")
        } else {
            text.to_owned()
        }
    }
}

impl Default for Ui {
    fn default() -> Ui {
        Ui::new()
    }
}

/// Describes a certificate's expiry, with the remedy if it has expired.
pub fn validity(not_after: u64) -> String {
    let end = date(not_after);
    match not_after < unix_now() {
        false => format!("good until {end}"),
        true => format!(
            "expired at {end}: only the node that made the cluster lets this one in, and renews it"
        ),
    }
}

/// Describes a node's certificate: its expiry, or the fork or revocation and its evidence.
pub fn standing(not_after: u64, revoked: Option<&Revoked>, forked: bool) -> String {
    if forked {
        return FORKED.to_owned();
    }
    let Some(revoked) = revoked else {
        return validity(not_after);
    };
    let names = revoked.said_by.iter().map(|teller| match &teller.name {
        Some(name) => name.clone(),
        None => teller.node.to_string(),
    });
    let names: Vec<String> = names.collect();
    let (names, says) = match &names[..] {
        [one] => (one.clone(), "says"),
        several => (several.join(", "), "say"),
    };
    match revoked.proven_at {
        Some(at) if names.is_empty() => format!("revoked at {}: {REVOKED_WAY_BACK}", date(at)),
        Some(at) => format!(
            "revoked at {}, {names} {says} so too: {REVOKED_WAY_BACK}",
            date(at)
        ),
        None => format!(
            "{}, but {names} {says} this node is revoked; no word of the cluster's key on that is here",
            validity(not_after)
        ),
    }
}

const FORKED: &str = "invalid: the node's log forked, as happens when its data directory is \
                      copied; after `attic-node leave` a new ticket lets this node in under \
                      another id";
const REVOKED_WAY_BACK: &str = "the cluster's key signed it; after `attic-node leave` a new ticket lets \
                                this node in under another id";

/// Seconds since 1970, by this machine's clock.
pub fn unix_now() -> u64 {
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    now.unwrap_or_default().as_secs()
}

/// A background job that reads from its terminal is stopped, as `attic-node up &` would be.
fn is_in_foreground() -> bool {
    rustix::termios::tcgetpgrp(io::stdin())
        .ok()
        .is_none_or(|group| group == rustix::process::getpgrp())
}

fn align<const N: usize>(row: &[String; N], widths: &[usize; N], right: &[bool; N]) -> String {
    let mut line = String::new();
    for ((cell, width), right) in row.iter().zip(widths).zip(right) {
        let padding = " ".repeat(width - cell.chars().count());
        let (before, after) = if *right {
            (&*padding, "")
        } else {
            ("", &*padding)
        };
        for piece in [before, cell, after, "  "] {
            line.push_str(piece);
        }
    }
    line.truncate(line.trim_end().len());
    line
}

const RED: &str = "31";

const YELLOW: &str = "33";
const CYAN: &str = "36";

#[cfg(test)]
mod tests {}
