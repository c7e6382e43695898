//! Reads the ticket in `mesh.ticket-file`, with which a node joins by itself.

use std::path::Path;

use crate::api::ticket_cluster;
use crate::config::pasted_secrets;
use crate::local_node::LocalNode;
use crate::sys::file::{read_file, read_secret};
use crate::sys::log::chain;

/// Whether a ticket is configured whose hash is not the one saved at the last use, if any. Blocks on the disk.
pub(crate) fn has_unused_ticket(local: &LocalNode) -> bool {
    let Some(file) = &local.config.cluster.ticket_file else {
        return false;
    };
    let Ok(used) = read_file(&local.data.used_ticket()) else {
        return true;
    };
    read_ticket(file).is_ok_and(|ticket| used != *blake3::hash(ticket.as_bytes()).to_hex())
}

pub(crate) fn read_ticket(file: &Path) -> Result<String, String> {
    // The user may have given the ticket instead of a file name. The error of opening that would log the secret.
    if ticket_cluster(&file.to_string_lossy()).is_ok() {
        return Err("this is a ticket: put it into a file, and name that file".to_owned());
    }
    let text = read_secret(file).map_err(|error| chain(&error))?;
    pasted_secrets::ticket(&text)
        .map_err(|count| format!("{} has {count} tickets, expected one", file.display()))
}
