//! Cluster membership and rights.
//!
//! A cluster is a key pair, the **cluster key**. Its public half is in the [`genesis`] record, whose hash is the
//! cluster id, so the id pins the root of trust. Every other statement chains to this key in one or two steps, so any
//! node can verify any other offline:
//!
//! ```text
//! cluster key ── certificate                    a founder, a renewal, a counted ticket
//! cluster key ── delegation ── certificate      an open ticket, a delegated issuer
//! cluster key ── rights                         replace those of a certificate
//! cluster key ── note                           marks a team cache, or says whose a ticket is
//! cluster key ── revocation                      takes a node or a ticket out again
//! ```
//!
//! Words to know:
//!
//! - a [`certificate`] names a node, its role and [`scopes`] (the caches that it may read and write), for 30 days; a
//!   **delegation** lets another key make certificates, never with more rights or a longer life than its own;
//! - an **issuer** is a member that redeems tickets and renews certificates;
//! - a [`ticket`] is the text given to a new member. A **counted** one is redeemed at its issuer, which tracks its uses
//!   in an [`invite`]. With an **open** one, the new member issues its own certificate;
//! - a [`revocation`] is permanent: a revoked node can only rejoin with a new key;
//! - an **administrator** is a member that has the cluster key. [`rights`] change what a member may do, and can make it
//!   an administrator; so can a [`backup`] of the key;
//! - the [`gate`] admits connections, using the messages of [`hello`];
//! - [`sealing`] hides a cache's secrets from everybody but the nodes they are for.
//!
//! **Consent.** A certificate proves that an authorised issuer admitted a key, not that the key's owner agreed. The
//! holder of an open ticket can issue one for any node, with its own sealing key. A certificate therefore counts only
//! if its node presents it, on a channel authenticated by the node's key or in a log signed by that key.
//!
//! **Time.** Expiry is checked only when nodes connect, so nodes with the same records agree on the
//! members regardless of their clocks. This module is pure: the caller supplies time, randomness
//! and files. Only [`gate::MemberGate`] awaits, and only on its caller.

use std::fmt;

use serde::{Deserialize, Serialize};

pub mod address;
pub mod admin_note;
pub mod backup;
mod bounded; // Limits the length of untrusted lists.
pub mod certificate;
pub mod clone_detection;
pub mod ended_jobs;
#[cfg(test)]
pub(crate) mod fixture;
pub mod gate;
pub mod genesis;
pub mod hello;
pub mod invite;
pub mod newcomer; // Is the gate of a node that is still joining.
pub(crate) mod refusal;
pub mod revocation;
pub mod rights;
pub mod scopes;
pub mod sealing;
pub mod ticket;
pub mod time;

/// The format version of every statement in this module. Statements with a higher version are refused.
pub const VERSION: u8 = 1;

/// A node's role in its cluster. Each role includes the rights of the roles before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Role {
    /// Reads and writes within its scopes. Trusted only for the records of its own log.
    Member,
    /// Also writes the cluster's S3 bucket and collects its garbage. Trusted, but may crash or be partitioned.
    Keeper,
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Member => "member",
            Self::Keeper => "keeper",
        })
    }
}
