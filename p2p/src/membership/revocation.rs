//! Revokes nodes, tickets and caches.
//!
//! A revocation is signed by the cluster key, and is permanent. The set only grows, so nodes converge regardless of
//! arrival order. A node revoked by mistake must rejoin with a new key.
//!
//! Certificates from a revoked ticket or issuer are also refused, because anyone with that key could have backdated
//! them. A member that joined with an open ticket survives the ticket's revocation once an issuer has renewed its
//! certificate. A ticket's [withdrawal](RevocationSubject::withdrawal) keeps all members.
//!
//! Revoking a cache removes it for good. Normally its owner deletes it, but a revoked owner cannot, and still knows the
//! cache's signing keys. This gives the cluster key no new power: it could already revoke all writers, and no path
//! becomes trusted. A replacement has a new id and new keys. The administrator must check that the owner is gone. If
//! the revocation's validity depended on that, a node that appears later as an owner would revive the cache.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::VERSION;
use super::certificate::{CertIssuer, Certificate, DelegatedKeyUsage};
use super::genesis::ClusterGenesis;
use super::time::UnixTime;
use crate::ids::{CacheId, ClusterId, NodeId};
use crate::signed::{Signed, Statement};

/// Revokes `subject` in `cluster`. Only the cluster key can sign it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Revocation {
    pub version: u8,
    pub cluster: ClusterId,
    /// The revoked node, ticket or cache.
    pub subject: RevocationSubject,
    /// For a node, the *cut* of its log: the number of the last segment that counts. `None` keeps all.
    pub upto_seq: Option<u64>,
    /// The time of revocation. Entries that a revoked keeper adds to its journal from then on are ignored.
    pub at: UnixTime,
}

impl Revocation {
    /// A revocation of `subject` that leaves its log as it is.
    pub fn new(cluster: ClusterId, subject: RevocationSubject, at: UnixTime) -> Self {
        Self {
            version: VERSION,
            cluster,
            subject,
            upto_seq: None,
            at,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum RevocationSubject {
    /// A node, as member and as issuer.
    Node(NodeId),
    /// A ticket, by the public half of its key.
    Invite(NodeId),
    /// A cache, on all members.
    Cache(CacheId),
}

impl RevocationSubject {
    /// The subject that withdraws a ticket: it admits no more nodes, while those that have joined stay.
    ///
    /// It poses as another ticket, whose key nobody has, so that it voids no certificate from the real one.
    pub fn withdrawal(ticket: NodeId) -> Self {
        let key = blake3::derive_key("attic-node withdrawn ticket 1", ticket.as_bytes());
        Self::Invite(NodeId::from_bytes(key))
    }
}

impl Statement for Revocation {
    const DOMAIN: &'static str = "attic-node revocation 1";
    const LEN_MAX: usize = 96;
}

impl Signed<Revocation> {
    /// The revocation, if the cluster key of `genesis` made it.
    pub fn check(&self, genesis: &ClusterGenesis) -> Result<&Revocation, RevocationError> {
        let revocation = self.value();
        if revocation.version != VERSION {
            return Err(RevocationError::Version(revocation.version));
        }
        if revocation.cluster != genesis.cluster_id() {
            return Err(RevocationError::Cluster(revocation.cluster));
        }
        self.verify(&genesis.cluster_key)
            .map_err(|_| RevocationError::Signature)
    }
}

/// The known revocations that affect admission: verified, grow-only, one per subject. Cache
/// revocations are excluded and travel only in the logs.
///
/// The strictest revocation of a subject wins: the earliest log cut, then the lowest encoding. At [`Self::COUNT_MAX`],
/// which only the cluster key can reach, the lowest subjects are kept. The set is thus independent of insertion order,
/// and inserting one set into another gives their union.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RevocationSet {
    by_subject: BTreeMap<RevocationSubject, Signed<Revocation>>,
}

impl RevocationSet {
    /// Most subjects that are kept; about 300 bytes each.
    pub const COUNT_MAX: usize = 16_384;

    /// Verifies and inserts `revocation`. Returns whether the set changed.
    pub fn insert(
        &mut self,
        revocation: Signed<Revocation>,
        genesis: &ClusterGenesis,
    ) -> Result<bool, RevocationError> {
        let subject = revocation.check(genesis)?.subject;
        let is_as_strict = |known| strictness(known) <= strictness(&revocation);
        if matches!(subject, RevocationSubject::Cache(_))
            || self.signed(subject).is_some_and(is_as_strict)
        {
            return Ok(false);
        }
        self.by_subject.insert(subject, revocation);
        if self.by_subject.len() > Self::COUNT_MAX {
            let dropped = self.by_subject.pop_last();
            return Ok(dropped.is_none_or(|(last, _)| last != subject));
        }
        Ok(true)
    }

    pub fn get(&self, subject: RevocationSubject) -> Option<&Revocation> {
        self.signed(subject).map(Signed::value)
    }

    /// Whether the ticket with this key admits no more nodes.
    pub fn is_withdrawn(&self, ticket: NodeId) -> bool {
        self.signed(RevocationSubject::Invite(ticket)).is_some()
            || self.signed(RevocationSubject::withdrawal(ticket)).is_some()
    }

    pub fn signed(&self, subject: RevocationSubject) -> Option<&Signed<Revocation>> {
        self.by_subject.get(&subject)
    }

    /// The revocation that `certificate` falls under: that of its node, or of the open ticket or issuer that signed it.
    pub fn for_certificate(&self, certificate: &Certificate) -> Option<&Signed<Revocation>> {
        let own = self.signed(RevocationSubject::Node(certificate.node));
        own.or_else(|| match &certificate.issuer {
            CertIssuer::Cluster => None,
            CertIssuer::Delegate(delegation) => {
                let delegation = delegation.value();
                self.signed(match delegation.usage {
                    DelegatedKeyUsage::Invite => RevocationSubject::Invite(delegation.key),
                    DelegatedKeyUsage::Issuer => RevocationSubject::Node(delegation.key),
                })
            }
        })
    }

    /// The `count` newest revocations, which a peer is most likely to be missing.
    pub fn latest(&self, count: usize) -> Vec<Signed<Revocation>> {
        let mut all: Vec<_> = self.by_subject.values().collect();
        all.sort_by_key(|revocation| std::cmp::Reverse(revocation.value().at));
        all.into_iter().take(count).cloned().collect()
    }

    /// Equal on two nodes exactly if they know the same revocations. Hashes all of them.
    pub fn digest(&self) -> [u8; 32] {
        let mut hasher = blake3::Hasher::new();
        for revocation in self.by_subject.values() {
            let bytes = revocation.encode();
            // Length prefixes make the concatenation unambiguous.
            hasher.update(&(bytes.len() as u64).to_le_bytes());
            hasher.update(&bytes);
        }
        *hasher.finalize().as_bytes()
    }
}

/// Orders revocations of one subject, strictest first.
fn strictness(revocation: &Signed<Revocation>) -> (u64, Vec<u8>) {
    let kept = revocation.value().upto_seq.unwrap_or(u64::MAX);
    (kept, revocation.encode())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum RevocationError {
    #[error("revocation has version {0}, expected {VERSION}")]
    Version(u8),
    #[error("revocation of another cluster, {0}")]
    Cluster(ClusterId),
    #[error("revocation not signed by the cluster")]
    Signature,
}

#[cfg(test)]
mod tests;
