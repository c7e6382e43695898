//! Keeps track of which machines have used a ticket.
//!
//! At first only the issuer's table shows a use, or the certificate in the new member's own log, which that member
//! could drop. So administrators copy each use into a note.

use std::collections::BTreeMap;

use attic_p2p::directory::TicketHistory;
use attic_p2p::ids::NodeId;
use attic_p2p::membership::admin_note::AdminFact;

use crate::cluster::context::ClusterContext;
use crate::cluster::replica::change_error::LogChangeError;

/// The history of each ticket, with the uses that have no note yet.
pub(crate) fn ticket_histories(context: &ClusterContext) -> BTreeMap<NodeId, TicketHistory> {
    let mut tickets = context.view.directory().tickets();
    for invite in context.members.counted_tickets() {
        let history = tickets.entry(invite.key()).or_default();
        history.nodes.extend(invite.redeemed());
    }
    tickets
}

/// On an administrator, writes the notes that are missing. Blocks until the log has them.
pub(crate) fn note_ticket_uses(context: &ClusterContext) -> Result<(), LogChangeError> {
    if !context.members.is_admin() || !context.view.is_writable() {
        return Ok(());
    }
    let mut facts = Vec::new();
    for invite in context.members.counted_tickets() {
        let ticket = invite.key();
        facts.extend(
            invite
                .redeemed()
                .iter()
                .map(|&node| AdminFact::UsedBy { ticket, node }),
        );
    }
    let directory = context.view.directory();
    facts.extend(directory.open_ticket_uses());
    facts.retain(|fact| !directory.has_note_on(fact));
    drop(directory);
    facts.sort();
    facts.dedup();
    // Signing fails only if this node has just ceased to be an administrator.
    let notes = facts
        .into_iter()
        .filter_map(|fact| context.members.sign_note(fact).ok());
    Ok(context.log.append(notes.collect()).wait()?)
}
