//! The admission messages.
//!
//! One message goes each way, after the handshake has authenticated both keys and before any
//! protocol starts. The dialer presents a certificate or proves that it holds a counted ticket. The
//! listener presents its certificate and any updates for the dialer, or refuses. Both messages
//! start with a version byte that is read first, and the listener replies in the dialer's version,
//! so the older program can always detect that it is older.
//!
//! The proof names both authenticated ends of the channel. It needs no nonce, since it is invalid
//! from any other sender or to any other receiver.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::address::Address;
use super::certificate::{Certificate, CertificateError};
use super::invite::InviteKey;
use super::revocation::Revocation;
use super::sealing::SealingKey;
use super::time::UnixTime;
use super::{VERSION, bounded};
use crate::gate::GATE_MESSAGE_LEN_MAX;
use crate::ids::{ClusterId, NodeId};
use crate::signed::{Signed, Statement};

/// The dialer's message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    /// The dialer's credential.
    pub credential: Credential,
    /// The dialer's [`super::revocation::Revocations::digest`].
    pub revocations_digest: [u8; 32],
}

/// A dialer's proof that it may connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// A member's certificate. Holders of an open ticket issue their own.
    Member(Signed<Certificate>),
    /// A request to join.
    Join(Join),
}

/// A counted ticket, shown to an issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Join {
    /// The public half of the ticket's key.
    pub invite: NodeId,
    /// Signed with that key.
    pub proof: Signed<JoinProof>,
}

impl Join {
    /// The proof of `joiner`, who holds the ticket with this key, for `listener` alone.
    pub fn new(
        key: &InviteKey,
        cluster: ClusterId,
        joiner: NodeId,
        listener: NodeId,
        sealing_key: SealingKey,
    ) -> Join {
        let proof = JoinProof {
            cluster,
            joiner,
            listener,
            sealing_key,
        };
        Join {
            invite: key.id(),
            proof: Signed::new(proof, key),
        }
    }
}

/// The statement signed with the key of a counted ticket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinProof {
    /// The cluster to join.
    pub cluster: ClusterId,
    /// The dialer.
    pub joiner: NodeId,
    /// The listener.
    pub listener: NodeId,
    /// The dialer's sealing key, for its certificate.
    pub sealing_key: SealingKey,
}

impl Statement for JoinProof {
    const DOMAIN: &'static str = "attic-node join proof 1";
    const LEN_MAX: usize = 128;
}

impl Hello {
    /// **Shape**: a version byte, then postcard; at most [`GATE_MESSAGE_LEN_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Reads what [`Hello::encode`] wrote. No signature is verified.
    ///
    /// **Errors**: [`Refusal::VersionTooNew`], [`Refusal::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Hello, Refusal> {
        decode(bytes)
    }
}

/// The listener's message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Reply {
    /// The dialer is admitted.
    Admitted(Box<Admission>),
    /// The dialer is refused.
    Refused(Refusal),
}

/// The reply to an admitted dialer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Admission {
    /// The listener's own certificate.
    pub certificate: Signed<Certificate>,
    /// A new certificate for a dialer that redeemed a ticket or is due for renewal.
    pub granted: Option<Signed<Certificate>>,
    /// The latest revocations, if the dialer's digest differs.
    #[serde(deserialize_with = "bounded::list::<_, _, { Admission::REVOCATIONS_MAX }>")]
    pub revocations: Vec<Signed<Revocation>>,
}

impl Admission {
    /// Most revocations in one message. The rest come with the logs.
    pub const REVOCATIONS_MAX: usize = 48;
}

impl Reply {
    /// **Shape**: a version byte, then postcard; at most [`GATE_MESSAGE_LEN_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Encodes [`Refusal::Revoked`] followed by the revocation, so that the dialer can verify it.
    /// Older versions ignore the trailing bytes.
    pub fn encode_revoked(revocation: &Signed<Revocation>) -> Vec<u8> {
        encode(&(Reply::Refused(Refusal::Revoked), revocation))
    }

    /// The revocation appended by [`Reply::encode_revoked`], if any. The signature is not verified.
    pub fn revocation_in(bytes: &[u8]) -> Option<Signed<Revocation>> {
        let (reply, revocation) = decode::<(Reply, Signed<Revocation>)>(bytes).ok()?;
        (reply == Reply::Refused(Refusal::Revoked)).then_some(revocation)
    }

    /// Reads what [`Reply::encode`] wrote. No signature is verified.
    ///
    /// **Errors**: [`Refusal::VersionTooNew`], [`Refusal::Malformed`].
    pub fn decode(bytes: &[u8]) -> Result<Reply, Refusal> {
        decode(bytes)
    }
}

/// Why a node is refused.
///
/// The text does not name the node. Callers prefix it with "… refused us:" or "we refused …:".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum Refusal {
    /// The certificate does not lead back to the cluster's key, or is another node's.
    #[error("not a member: the certificate is not valid for this node and cluster")]
    NotAMember,
    /// A member, but of another cluster.
    #[error("member of another cluster")]
    OtherCluster,
    /// The certificate has expired and cannot be renewed here.
    #[error("certificate expired at {not_after}: connect to an issuer or join again")]
    Expired {
        /// The last second of validity.
        not_after: UnixTime,
    },
    /// The node or its issuer was revoked.
    #[error("revoked: this key is out of the cluster for good")]
    Revoked,
    /// The ticket has expired.
    #[error("ticket expired at {not_after}: ask for a new one")]
    TicketExpired {
        /// The last second of validity.
        not_after: UnixTime,
    },
    /// The ticket has no uses left.
    #[error("ticket is used up: ask for a new one")]
    TicketUsedUp,
    /// This issuer did not create the ticket, or withdrew it.
    #[error("ticket is unknown here: withdrawn, or made by another issuer")]
    TicketUnknown,
    /// The ticket's key was revoked.
    #[error("ticket is revoked: ask for a new one")]
    TicketRevoked,
    /// The proof is not by the ticket's key, or for another pair of nodes.
    #[error("proof of the ticket is wrong")]
    BadProof,
    /// Counted tickets are redeemed elsewhere.
    #[error("not an issuer, so cannot redeem this ticket{}", ask(issuers))]
    NotAnIssuer {
        /// Known issuer addresses, at most [`Refusal::ISSUERS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { Refusal::ISSUERS_MAX }>")]
        issuers: Vec<Address>,
    },
    /// The listener has no certificate itself yet.
    #[error("has not joined the cluster yet: try another member")]
    NotJoined,
    /// The issuer could not save the redemption.
    #[error("issuer cannot record this now: try again later")]
    Unavailable,
    /// The receiver does not support the message's version.
    #[error("too new for a node that knows version {known}: update that node")]
    VersionTooNew {
        /// The highest version it knows.
        known: u8,
    },
    /// The message cannot be read, or breaks the rules.
    #[error("membership message is malformed")]
    Malformed,
}

impl Refusal {
    /// Most issuers that are named.
    pub const ISSUERS_MAX: usize = 4;
}

impl From<CertificateError> for Refusal {
    fn from(error: CertificateError) -> Refusal {
        match error {
            CertificateError::Version { found } if found > VERSION => {
                Refusal::VersionTooNew { known: VERSION }
            }
            CertificateError::Version { .. } => Refusal::Malformed,
            CertificateError::Cluster { .. } => Refusal::OtherCluster,
            CertificateError::Expired { not_after } => Refusal::Expired { not_after },
            CertificateError::Signature | CertificateError::Rights | CertificateError::Lifetime => {
                Refusal::NotAMember
            }
        }
    }
}

fn ask(issuers: &[Address]) -> String {
    let addresses: Vec<_> = issuers.iter().map(Address::to_string).collect();
    match addresses.is_empty() {
        true => String::new(),
        false => format!(": ask {}", addresses.join(" or ")),
    }
}

fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_stdvec(&(VERSION, message)).expect("messages are plain data")
}

/// Bytes after the message are fields of a newer program that speaks our version.
fn decode<T: for<'de> Deserialize<'de>>(bytes: &[u8]) -> Result<T, Refusal> {
    let (version, message) = bytes.split_first().ok_or(Refusal::Malformed)?;
    if bytes.len() > GATE_MESSAGE_LEN_MAX || *version == 0 {
        return Err(Refusal::Malformed);
    }
    if *version > VERSION {
        return Err(Refusal::VersionTooNew { known: VERSION });
    }
    let (message, _) = postcard::take_from_bytes(message).map_err(|_| Refusal::Malformed)?;
    Ok(message)
}

/// The longest admission that is ever written fits a message of the gate.
const _: () = {
    const fn signed(body: usize) -> usize {
        3 + 64 + body
    }
    let certificates = 2 * signed(Certificate::LEN_MAX);
    let revocations = Admission::REVOCATIONS_MAX * signed(Revocation::LEN_MAX);
    let framing = 8;
    assert!(framing + certificates + revocations <= GATE_MESSAGE_LEN_MAX);
};

#[cfg(test)]
mod tests;
