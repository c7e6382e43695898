//! Reads a ticket from a command's arguments, a file or standard input.

use std::io::{self, IsTerminal};

use attic_node_core::api::ticket_cluster;
use attic_node_core::config::pasted_secrets;

use crate::exit::{CliError, Result};
use crate::input::secret;
use crate::ui::Ui;

/// Extracts the ticket from `given`, the file or pipe that it names, or standard input for `-`.
pub(crate) fn read(given: &str) -> Result<String> {
    let text = if given == "-" && io::stdin().is_terminal() {
        prompt()
    } else {
        secret::read(given)
    };
    let text = text.map_err(CliError::file("read ticket", given))?;
    let several = |count| CliError::Ticket(format!("{count} tickets, expected one"));
    pasted_secrets::ticket(&text).map_err(several)
}

/// Reads lines until they make a ticket, since a mail or a chat may have wrapped it. An empty line gives up.
fn prompt() -> io::Result<String> {
    eprint!("Paste the ticket, and press Enter: ");
    let mut text = String::new();
    for line in io::stdin().lines() {
        let line = line?;
        let is_first = text.is_empty();
        text += &line;
        text.push('\n');
        let ticket = pasted_secrets::ticket(&text);
        if line.trim().is_empty() || !ticket.is_ok_and(|ticket| ticket_cluster(&ticket).is_err()) {
            break;
        }
        if is_first {
            eprintln!("That is not a whole ticket yet. Paste the rest, or press Enter to give up.");
        }
    }
    Ok(text)
}

/// If these `arguments` contain a valid ticket, restarts the program without it on the command line: [`secret::hide`].
pub(crate) fn hide(ui: &Ui, arguments: &[String]) {
    if let Ok(ticket) = pasted_secrets::ticket(&arguments.join(" "))
        && ticket_cluster(&ticket).is_ok()
    {
        secret::hide(ui, "ticket", &ticket, arguments);
    }
}
