//! Terminal output: data goes to stdout, messages to stderr.
//!
//! Colours and moving bars appear only on a terminal; `NO_COLOR` and `TERM=dumb` turn colours off.
//! Control characters are escaped, except by [`Ui::text`]. That includes line breaks, so untrusted text cannot forge a
//! line. Messages hide the passwords of URLs, and have their commands adapted to this machine by [`Ui::advice`].

use std::fmt::Display;
use std::io::{self, BufRead, IsTerminal, Write};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use attic_node_core::api::RevocationEvidence;
use attic_node_core::api::command_hints::{NodeLocation, ShellContext};
pub(crate) use attic_node_core::sys::clock::unix_now;
use attic_node_core::sys::redact::redact;
use indicatif::{MultiProgress, ProgressDrawTarget};
use serde::Serialize;

use self::escape::multiline;
use self::table::Column;
use self::terminal_size::TerminalSize;
use self::waiting::{LINE_INTERVAL, NOTICE_AFTER};
use crate::args::flags::ConfirmArgs;
use crate::client::ClientError;
use crate::exit::{CliError, Result};
use crate::format::{chain, count, date};

pub(crate) use self::escape::inline;
pub(crate) use self::waiting::Spinner;

pub(crate) mod escape;
pub(crate) mod progress;
mod rate;
pub(crate) mod table;
pub(crate) mod terminal_size;
mod waiting;

/// A handle on the program's output. Clones share the progress bars.
#[derive(Clone, Debug)]
pub(crate) struct Ui {
    terminal: bool,
    colour: bool,
    bars: MultiProgress,
    shell: Arc<ShellContext>,
    /// A stored login that was not used, to suggest if no local node is found.
    pub(crate) unused_login: Option<String>,
}

impl Ui {
    pub(crate) fn new() -> Self {
        let terminal = io::stderr().is_terminal();
        let set = |name| std::env::var_os(name).is_some_and(|value| !value.is_empty());
        let dumb = std::env::var_os("TERM").is_some_and(|term| term == "dumb");
        let target = if terminal {
            ProgressDrawTarget::stderr()
        } else {
            ProgressDrawTarget::hidden()
        };
        Self {
            terminal: terminal && !dumb,
            colour: terminal && !dumb && !set("NO_COLOR"),
            bars: MultiProgress::with_draw_target(target),
            shell: Arc::new(ShellContext::new(NodeLocation::RunByUser)),
            unused_login: None,
        }
    }

    /// Whether progress bars can be animated.
    pub(crate) fn is_terminal(&self) -> bool {
        self.terminal
    }

    /// The size of the terminal on stdout. `None` means that a script may read the output, and relies on its format.
    pub(crate) fn data_screen(&self) -> Option<TerminalSize> {
        TerminalSize::from_stream(io::stdout())
    }

    /// Like [`Ui::data_screen`], for messages.
    pub(crate) fn message_screen(&self) -> Option<TerminalSize> {
        TerminalSize::from_stream(io::stderr())
    }

    pub(crate) fn is_coloured(&self) -> bool {
        self.colour
    }

    /// Shows a spinner with the elapsed time until the guard is dropped. Without a terminal, prints a line every 30 s.
    pub(crate) fn wait(&self, step: &'static str) -> Spinner {
        self.spinner(step, LINE_INTERVAL)
    }

    /// Like [`Ui::wait`], with the first line after a few seconds.
    pub(crate) fn wait_with_notice(&self, step: &'static str) -> Spinner {
        self.spinner(step, NOTICE_AFTER)
    }

    fn spinner(&self, step: &str, silence: Duration) -> Spinner {
        let ui = self.clone();
        Spinner::new(&self.bars, step, silence, move |line| ui.note(line))
    }

    pub(crate) fn shell(&self) -> &ShellContext {
        &self.shell
    }

    /// Sets the program name and options with which suggested commands reach the node that this command uses.
    pub(crate) fn set_shell(&mut self, mut shell: ShellContext) {
        // These are inserted into messages after those were escaped, so they are escaped here.
        for words in [
            &mut shell.options,
            &mut shell.root_program,
            &mut shell.root_options,
        ] {
            *words = redact(&inline(&words));
        }
        self.shell = Arc::new(shell);
    }

    /// The command line that runs this program with `arguments` on this machine.
    pub(crate) fn command(&self, arguments: impl Display) -> String {
        self.shell.command(&arguments.to_string())
    }

    /// Rewrites the commands in backticks in `text`, so that they work as typed on this machine.
    pub(crate) fn advice(&self, text: &str) -> String {
        self.shell.adapt_commands(text)
    }

    /// Writes one line to stdout. A closed pipe is an error, but the program then exits with the status 0.
    pub(crate) fn data(&self, line: impl Display) -> Result<()> {
        let written = self.write_line(&mut io::stdout(), &inline(line));
        written.map_err(CliError::Output)
    }

    pub(crate) fn lines(&self, lines: impl IntoIterator<Item: Display>) -> Result<()> {
        lines.into_iter().try_for_each(|line| self.data(line))
    }

    /// Prints lines that are for people only. Scripts rely on the lines of a pipe, so with one these go to stderr.
    pub(crate) fn extra_lines(&self, lines: impl IntoIterator<Item: Display>) -> Result<()> {
        if self.data_screen().is_some() {
            return self.lines(lines);
        }
        self.notes(lines);
        Ok(())
    }

    pub(crate) fn field(&self, name: &str, value: impl Display) -> Result<()> {
        self.data(format_args!("{name}: {value}"))
    }

    pub(crate) fn fields(&self, fields: &[(&str, String)]) -> Result<()> {
        let mut fields = fields.iter();
        fields.try_for_each(|(name, value)| self.field(name, value))
    }

    pub(crate) fn count_if_any(&self, name: &str, number: u64, noun: &str) -> Result<()> {
        self.lines((number > 0).then(|| format!("{name}: {}", count(number, noun))))
    }

    pub(crate) fn text(&self, text: &str) -> Result<()> {
        let mut stdout = io::stdout().lock();
        let written = write!(stdout, "{text}").and_then(|()| stdout.flush());
        written.map_err(CliError::Output)
    }

    pub(crate) fn json(&self, value: &impl Serialize) -> Result<()> {
        let text = serde_json::to_string(value).map_err(io::Error::from);
        self.data(text.map_err(CliError::Output)?)
    }

    /// Writes `value` as JSON, or has `print` write it for people.
    pub(crate) fn report<T: Serialize>(
        &self,
        json: bool,
        value: &T,
        print: fn(&Self, &T) -> Result<()>,
    ) -> Result<()> {
        if json {
            self.json(value)
        } else {
            print(self, value)
        }
    }

    /// Writes aligned columns, of which those in `right` align to the right.
    pub(crate) fn table<const N: usize>(
        &self,
        head: [&str; N],
        right: Range<usize>,
        rows: impl Iterator<Item = [String; N]>,
    ) -> Result<()> {
        let rows: Vec<_> = rows.collect();
        let mut columns = Vec::new();
        for (at, heading) in head.into_iter().enumerate() {
            let cells = rows.iter().map(|row| row[at].clone());
            columns.push(if right.contains(&at) {
                Column::right(heading, cells)
            } else {
                Column::left(heading, cells)
            });
        }
        self.lines(table::lines(&columns))
    }

    /// Prints a message to stderr, ignoring write errors.
    pub(crate) fn note(&self, line: impl Display) {
        let line = self.advice(&redact(&inline(line)));
        let _ = self.write_line(&mut io::stderr(), &line);
    }

    pub(crate) fn notes(&self, lines: impl IntoIterator<Item: Display>) {
        for line in lines {
            self.note(line);
        }
    }

    fn write_line(&self, to: &mut dyn Write, line: &str) -> io::Result<()> {
        self.bars.suspend(|| writeln!(to, "{line}"))
    }

    pub(crate) fn warn(&self, line: impl Display) {
        self.labelled(YELLOW, "warning:", &inline(line));
    }

    /// Prints an error with its causes and its hint, if any.
    pub(crate) fn fail(&self, error: &CliError) {
        self.fail_with_hint(error, error.hint(&self.shell));
    }

    pub(crate) fn fail_with_hint(&self, error: &CliError, hint: Option<String>) {
        let escape = if error.quotes_local_lines() {
            multiline
        } else {
            inline
        };
        self.labelled(RED, "error:", &escape(chain(error)));
        if let Some(hint) = hint {
            self.hint(hint);
        }
        if matches!(error.client_error(), Some(ClientError::NotRunning(_))) {
            self.suggest_login();
        }
    }

    /// Suggests the user's login, for a command that has found no node on this machine.
    pub(crate) fn suggest_login(&self) {
        if let Some(name) = &self.unused_login {
            self.hint(format_args!("for the node of your login, write {name}:CACHE, or run `attic-node login {name} --set-default`"));
        }
    }

    pub(crate) fn hint(&self, line: impl Display) {
        self.labelled(CYAN, "hint:", &inline(line));
    }

    /// Asks the user to confirm with `yes`, unless `--no-confirm` was given.
    ///
    /// **Errors**: [`CliError::NotConfirmed`], also without a terminal.
    pub(crate) fn confirm(&self, args: ConfirmArgs, question: impl Display) -> Result<()> {
        if args.no_confirm || self.ask(question) {
            Ok(())
        } else {
            Err(CliError::NotConfirmed {
                was_asked: self.is_interactive(),
            })
        }
    }

    /// Whether a person can answer a question.
    pub(crate) fn is_interactive(&self) -> bool {
        self.terminal && io::stdin().is_terminal() && is_in_foreground()
    }

    /// Whether the user answers `yes`. Always false without a terminal.
    pub(crate) fn ask(&self, question: impl Display) -> bool {
        if !self.is_interactive() {
            return false;
        }
        // Stderr is not locked during the wait, since a node in this process goes on logging.
        let mut stderr = io::stderr();
        let question = multiline(question);
        let asked = write!(stderr, "{question} [y/N] ").and_then(|()| stderr.flush());
        let mut answer = String::new();
        asked.is_ok()
            && io::stdin().lock().read_line(&mut answer).is_ok()
            && matches!(&*answer.trim().to_lowercase(), "y" | "yes")
    }

    fn labelled(&self, colour: &str, label: &str, line: &str) {
        let line = self.advice(&redact(line));
        let line = if self.colour {
            format!("\x1b[1;{colour}m{label}\x1b[0m {line}")
        } else {
            format!("{label} {line}")
        };
        let _ = self.write_line(&mut io::stderr(), &line);
    }
}

/// Describes when a node's certificate of membership expires. If it `is_lasting`, the cluster's own key has signed it,
/// and the membership outlasts the expiry.
fn validity((not_after, is_lasting): (u64, bool)) -> String {
    let end = date(not_after);
    if is_lasting {
        "valid, and the membership does not expire".to_owned()
    } else if not_after < unix_now() {
        format!("expired at {end}: only an administrator lets this one in, and renews it")
    } else {
        format!("valid until {end}")
    }
}

/// Describes a node's certificate of membership. `term` is the argument of [`validity`]. A node has `forked` if it has
/// signed two different versions of its log of changes. A revocation is proven only by the cluster key's signature.
pub(crate) fn certificate_status(
    term: (u64, bool),
    revoked: Option<&RevocationEvidence>,
    forked: bool,
) -> String {
    if forked {
        return FORKED_STATUS.to_owned();
    }
    let Some(revoked) = revoked else {
        return validity(term);
    };
    let names = revoked.said_by.iter().map(|peer| match &peer.name {
        Some(name) => name.clone(),
        None => peer.node.to_string(),
    });
    let names = names.collect::<Vec<_>>().join(", ");
    match revoked.proven_at.map(date) {
        Some(at) if names.is_empty() => format!("revoked at {at}: {REVOKED_HINT}"),
        Some(at) => format!("revoked at {at}, also reported by {names}: {REVOKED_HINT}"),
        None => format!(
            "{}, but according to {names} this node is revoked; no revocation signed by the cluster's key is here",
            validity(term)
        ),
    }
}

const FORKED_STATUS: &str = "invalid: the node's log forked, as happens when its data directory is \
                      copied; after `attic-node leave` a new ticket lets this node in under \
                      another id";
const REVOKED_HINT: &str = "the cluster's key signed it; after `attic-node leave` a new ticket lets \
                                this node in under another id";

/// Whether reading stdin is safe. A background job, such as `attic-node up &`, is stopped if it reads its terminal.
fn is_in_foreground() -> bool {
    let foreground = rustix::termios::tcgetpgrp(io::stdin()).ok();
    foreground.is_none_or(|group| group == rustix::process::getpgrp())
}

const RED: &str = "31";
const YELLOW: &str = "33";
const CYAN: &str = "36";
