//! Reads a ticket from a command's arguments, a file or standard input.

use attic_node_core::api::ticket_cluster;
use attic_node_core::config::pasted_secrets;

use crate::exit::{CliError, Result};
use crate::input::secret;
use crate::ui::Ui;

/// Extracts the ticket from `given`, the file or pipe that it names, or standard input for `-`.
pub(crate) fn read(given: &str) -> Result<String> {
    let text = secret::read(given).map_err(CliError::file("read ticket", given))?;
    let several = |count| CliError::Ticket(format!("{count} tickets, expected one"));
    pasted_secrets::ticket(&text).map_err(several)
}

/// If these `arguments` contain a valid ticket, restarts the program without it on the command line: [`secret::hide`].
pub(crate) fn hide(ui: &Ui, arguments: &[String]) {
    if let Ok(ticket) = pasted_secrets::ticket(&arguments.join(" "))
        && ticket_cluster(&ticket).is_ok()
    {
        secret::hide(ui, "ticket", &ticket, arguments);
    }
}
