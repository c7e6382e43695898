//! The messages with which two nodes admit each other to a connection.
//!
//! One message goes each way, after the handshake has authenticated both keys and before any protocol starts. The
//! dialer presents a certificate or proves that it has a counted ticket. The listener presents its certificate and any
//! updates for the dialer, or refuses. Both messages start with a version byte that is read first, and the listener
//! replies in the dialer's version, so the older program can always detect that it is older.
//!
//! The proof names both authenticated ends of the channel. It needs no nonce, since it is invalid from any other sender
//! or to any other receiver.

use serde::{Deserialize, Serialize};

use crate::ids::{ClusterId, NodeId};
use crate::membership::certificate::Certificate;
use crate::membership::invite::InviteKey;
use crate::membership::revocation::Revocation;
use crate::membership::sealing::SealingKey;
use crate::membership::{VERSION, bounded};
use crate::signed::{Signed, Statement};
use crate::transport::gate::GATE_MESSAGE_LEN_MAX;

pub use crate::membership::refusal::AdmissionRefusal;

/// The dialer's message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hello {
    pub credential: Credential,
    /// A hash of the revocations that the dialer knows, from which the listener sees whether to send its own.
    pub revocations_digest: [u8; 32],
}

/// A dialer's proof that it may connect.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Credential {
    /// A member's certificate. With an open ticket, a new member issues its own.
    Member(Signed<Certificate>),
    Join(JoinCredential),
}

/// A counted ticket, as it is shown to its issuer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinCredential {
    /// The public half of the ticket's key.
    pub invite: NodeId,
    /// Signed with that key.
    pub proof: Signed<JoinProof>,
}

impl JoinCredential {
    /// The proof of `joiner`, who holds the ticket with this key, for `listener` alone.
    pub fn new(
        key: &InviteKey,
        cluster: ClusterId,
        joiner: NodeId,
        listener: NodeId,
        sealing_key: SealingKey,
    ) -> Self {
        let proof = JoinProof {
            cluster,
            joiner,
            listener,
            sealing_key,
        };
        Self {
            invite: key.id(),
            proof: Signed::new(proof, key),
        }
    }
}

/// The statement signed with the key of a counted ticket.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinProof {
    pub(super) cluster: ClusterId,
    pub(super) joiner: NodeId,
    pub(super) listener: NodeId,
    /// The public key that secrets for the joiner are to be encrypted to, for its certificate.
    pub(super) sealing_key: SealingKey,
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
    pub fn decode(bytes: &[u8]) -> Result<Self, AdmissionRefusal> {
        decode(bytes)
    }
}

/// The listener's message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum HelloReply {
    Admitted(Box<AdmittedReply>),
    Refused(AdmissionRefusal),
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdmittedReply {
    /// The listener's own certificate.
    pub certificate: Signed<Certificate>,
    /// A new certificate for a dialer that redeemed a ticket or is due for renewal.
    pub granted: Option<Signed<Certificate>>,
    /// The latest revocations, if the dialer's digest differs.
    #[serde(deserialize_with = "bounded::list::<_, _, { AdmittedReply::REVOCATIONS_MAX }>")]
    pub revocations: Vec<Signed<Revocation>>,
}

impl AdmittedReply {
    /// The most revocations in one message. The rest arrive later, when the nodes synchronise their logs.
    pub const REVOCATIONS_MAX: usize = 48;
}

impl HelloReply {
    /// **Shape**: a version byte, then postcard; at most [`GATE_MESSAGE_LEN_MAX`] bytes.
    pub fn encode(&self) -> Vec<u8> {
        encode(self)
    }

    /// Encodes [`AdmissionRefusal::Revoked`] followed by the revocation, so that the dialer can verify it.
    pub fn encode_revoked(revocation: &Signed<Revocation>) -> Vec<u8> {
        encode(&(Self::Refused(AdmissionRefusal::Revoked), revocation))
    }

    /// The revocation appended by [`HelloReply::encode_revoked`], if any. The signature is not verified.
    pub fn appended_revocation(bytes: &[u8]) -> Option<Signed<Revocation>> {
        let (reply, revocation) = decode::<(Self, Signed<Revocation>)>(bytes).ok()?;
        (reply == Self::Refused(AdmissionRefusal::Revoked)).then_some(revocation)
    }

    /// Reads what [`HelloReply::encode`] wrote. No signature is verified.
    pub fn decode(bytes: &[u8]) -> Result<Self, AdmissionRefusal> {
        decode(bytes)
    }
}

/// Appends the marks by which a peer recognises a supported program before it has read the sender's log.
pub(super) fn with_marks(mut message: Vec<u8>) -> Vec<u8> {
    message.extend(MARKS.as_flattened());
    message
}

/// The oldest release that a node admits. Each appends one mark more than the one before.
#[derive(Clone, Copy)]
pub(super) enum OldestRelease {
    V0_3 = 1,
    V0_10 = 2,
    V0_11 = 3,
}

/// Whether a message of type `T` is from `release` or a later one.
pub(super) fn has_marks<T: for<'de> Deserialize<'de>>(
    bytes: &[u8],
    release: OldestRelease,
) -> bool {
    let marks = MARKS[..release as usize].as_flattened();
    postcard::take_from_bytes::<(u8, T)>(bytes).is_ok_and(|(_, rest)| rest.starts_with(marks))
}

fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_vec(&(VERSION, message)).expect("messages are plain data")
}

/// Decodes a message. Trailing bytes are ignored, since they are fields of a newer program.
fn decode<T: for<'de> Deserialize<'de>>(bytes: &[u8]) -> Result<T, AdmissionRefusal> {
    let (version, message) = bytes.split_first().ok_or(AdmissionRefusal::Malformed)?;
    if bytes.len() > GATE_MESSAGE_LEN_MAX || *version == 0 {
        return Err(AdmissionRefusal::Malformed);
    }
    if *version > VERSION {
        return Err(AdmissionRefusal::VersionTooNew { known: VERSION });
    }
    let (message, _) =
        postcard::take_from_bytes(message).map_err(|_| AdmissionRefusal::Malformed)?;
    Ok(message)
}

type ProgramMark = [u8; 6];

/// The bytes that [`with_marks`] appends. A program ignores those that are newer than it.
const MARKS: [ProgramMark; 3] = [*b"jobs/1", *b"base/1", *b"team/1"];

/// The longest admission fits into one message. A signed statement adds 3 bytes of length and a 64-byte signature.
const _: () = {
    const fn signed(body: usize) -> usize {
        3 + 64 + body
    }
    let certificates = 2 * signed(Certificate::LEN_MAX);
    let revocations = AdmittedReply::REVOCATIONS_MAX * signed(Revocation::LEN_MAX);
    let framing = 8 + size_of_val(&MARKS);
    assert!(framing + certificates + revocations <= GATE_MESSAGE_LEN_MAX);
};

#[cfg(test)]
mod tests;
