//! Admin API types for listing and withdrawing tickets.

use std::fmt::{Debug, Formatter, Result as FmtResult};

use attic_p2p::membership::ticket::Ticket;
use serde::{Deserialize, Serialize};

use super::defaults::is_default;
use crate::api::cluster::{NodeId, Role};
use crate::api::text;

/// A ticket without its secret.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketView {
    /// The public half of the ticket's key pair, which has the same form as a node's id.
    #[serde(with = "text")]
    pub id: NodeId,
    /// How many more nodes it admits; absent if there is no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uses_left: Option<u32>,
    pub role: Role,
    /// Patterns of the caches that a node which joins with it may read.
    pub read: Vec<String>,
    /// Patterns of the caches that such a node may write.
    pub write: Vec<String>,
    /// Whether such a node gets no signing keys.
    #[serde(default, skip_serializing_if = "is_default")]
    pub no_key: bool,
    /// The last second in which it is valid.
    pub expires: u64,
    /// Whether it admits nobody any more.
    pub withdrawn: bool,
}

/// Names the ticket to withdraw. `Debug` omits it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
pub enum TicketRevoke {
    /// A [`TicketView::id`].
    Id(String),
    /// The whole ticket, which this node need not know.
    Ticket(String),
}

impl Debug for TicketRevoke {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        f.debug_struct("TicketRevoke").finish_non_exhaustive()
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TicketRevokeReply {
    #[serde(with = "text")]
    pub id: NodeId,
    /// The members that may still admit nodes with this ticket.
    pub unheeding: Vec<UnawareMember>,
}

/// A member that does not know of a ticket's withdrawal yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnawareMember {
    #[serde(with = "text")]
    pub node: NodeId,
    /// Its self-reported name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<String>,
    /// Always false. The command line of 0.10.0 requires this field.
    #[serde(skip_deserializing)]
    pub too_old: bool,
}

pub fn ticket_id(text: &str) -> Result<NodeId, String> {
    match text.trim().parse::<Ticket>() {
        Ok(ticket) => Ok(ticket.key().id()),
        Err(error) => Err(error.to_string()),
    }
}
