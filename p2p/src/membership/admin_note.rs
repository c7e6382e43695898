//! Facts that only an administrator may state: which caches all members use, and whose a ticket is.
//!
//! The mark of a team cache is no part of the cache's configuration, because the cache's owner signs that.

use serde::{Deserialize, Serialize};

use super::genesis::ClusterGenesis;
use super::time::UnixTime;
use crate::ids::{CacheId, ClusterId, NodeId};
use crate::signed::{Signed, Statement};

/// A fact that the cluster key has signed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminNote {
    pub cluster: ClusterId,
    pub fact: AdminFact,
}

/// A ticket is named by the public half of its key.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum AdminFact {
    /// Whether a cache is a team cache. `version` grows with every change.
    TeamCache {
        cache: CacheId,
        version: u32,
        is_set: bool,
    },
    /// The person for whom a ticket was printed.
    TicketFor {
        ticket: NodeId,
        person: String,
        not_after: UnixTime,
    },
    /// A node has joined with a ticket. Its certificate shows that only for an open ticket, and until it is renewed.
    UsedBy { ticket: NodeId, node: NodeId },
    /// CI jobs have joined with an open ticket. There are too many to name them.
    UsedByJobs { ticket: NodeId },
}

/// What a fact is about. One note of each subject is in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum NoteSubject {
    TeamCache(CacheId),
    TicketFor(NodeId),
    UsedBy { ticket: NodeId, node: NodeId },
    UsedByJobs(NodeId),
}

impl AdminFact {
    pub(crate) fn subject(&self) -> NoteSubject {
        match *self {
            AdminFact::TeamCache { cache, .. } => NoteSubject::TeamCache(cache),
            AdminFact::TicketFor { ticket, .. } => NoteSubject::TicketFor(ticket),
            AdminFact::UsedBy { ticket, node } => NoteSubject::UsedBy { ticket, node },
            AdminFact::UsedByJobs { ticket } => NoteSubject::UsedByJobs(ticket),
        }
    }
}

impl Statement for AdminNote {
    const DOMAIN: &'static str = "attic-node admin note 1";
    const LEN_MAX: usize = 512;
}

impl Signed<AdminNote> {
    /// The note, if the cluster key of `genesis` signed it for this cluster.
    pub fn check(&self, genesis: &ClusterGenesis) -> Option<&AdminNote> {
        let note = self.verify(&genesis.cluster_key).ok()?;
        (note.cluster == genesis.cluster_id()).then_some(note)
    }

    /// Orders the notes of a subject, of which the highest is in force. Of two concurrent changes to a team cache, the
    /// one that ends the trust wins.
    pub(crate) fn rank(&self) -> (u64, [u8; 32]) {
        let order = match self.value().fact {
            AdminFact::TeamCache {
                version, is_set, ..
            } => 2 * u64::from(version) + u64::from(!is_set),
            AdminFact::TicketFor { .. }
            | AdminFact::UsedBy { .. }
            | AdminFact::UsedByJobs { .. } => 0,
        };
        (order, *blake3::hash(&self.encode()).as_bytes())
    }
}
