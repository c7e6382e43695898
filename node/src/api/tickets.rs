//! Admin API types for tickets, and for the people whom they name.

use std::fmt::{Debug, Formatter, Result as FmtResult};

use attic_p2p::membership::ticket::Ticket;
use attic_store::CacheName;
use serde::{Deserialize, Serialize};

use super::defaults::is_default;
use crate::api::cluster::{NodeId, Role};
use crate::api::pushers::KnownNode;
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
    /// The name that `invite --for` has given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub person: Option<String>,
    /// The machines that have joined with it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub used_by: Vec<KnownNode>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub used_by_jobs: bool,
}

impl TicketView {
    pub fn admits_more(&self) -> bool {
        !self.withdrawn && self.uses_left != Some(0)
    }

    /// Names those who have used it, except the machines in `ignored`.
    pub fn users(&self, ignored: &[NodeId]) -> Vec<String> {
        let machines = self
            .used_by
            .iter()
            .filter(|known| !ignored.contains(&known.node));
        let names =
            machines.map(|known| known.name.clone().unwrap_or_else(|| known.node.to_string()));
        names
            .chain(self.used_by_jobs.then(|| "CI jobs".to_owned()))
            .collect()
    }
}

/// Somebody for whom tickets were printed.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Person {
    pub name: String,
    /// The machines that have joined with those tickets, even if they have left or are revoked.
    pub machines: Vec<KnownNode>,
    /// The ids of the tickets that have not expired, and are not withdrawn.
    pub tickets: Vec<String>,
}

/// Whether two names mean the same person.
pub fn is_same_person(one: &str, other: &str) -> bool {
    one.trim().to_lowercase() == other.trim().to_lowercase()
}

/// What the revocation of a member involves.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RevocationPlan {
    /// The valid tickets that it has joined with, and that the revocation withdraws.
    pub tickets: Vec<TicketView>,
    /// The caches that it could ever write.
    pub written_caches: Vec<CacheName>,
    /// The caches whose signing key it may know, and that an administrator can give a new one.
    pub keys_to_rotate: Vec<CacheName>,
    /// The caches that it created, and whose keys no other node can replace.
    pub orphaned_caches: Vec<CacheName>,
    pub was_admin: bool,
    /// Whether it may have had the access key of the cluster's bucket.
    pub had_bucket: bool,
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
