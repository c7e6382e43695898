//! Tickets: everything needed to join a cluster, in one line of text.
//!
//! A ticket contains the cluster's genesis, for verifying certificates; some member addresses; and the seed of a key,
//! which is the secret. There are two kinds:
//!
//! - a **counted** ticket admits a fixed number of nodes. It is redeemed with its issuer, which counts the uses. The
//!   key only proves possession of the ticket.
//! - an **open** ticket admits any holder until it expires. Its key is delegated by the cluster
//!   key, so the new node issues its own certificate and any member admits it.
//!
//! **Shape** of the text: `attic1`, then the payload and four bytes of its hash in lower-case base 32 (`a-z2-7`, no
//! padding), so a double click selects all of it. The hash only detects copying errors and provides no security.

use std::str::FromStr;
use std::sync::LazyLock;

use data_encoding::{BASE32_NOPAD, Encoding, Specification};
use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::address::NodeAddress;
use super::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage, Delegation, SerialNumber,
};
use super::genesis::ClusterGenesis;
use super::invite::{InviteKey, InviteTerms};
use super::sealing::SealingKey;
use super::time::UnixTime;
use super::{VERSION, bounded};
use crate::ids::NodeId;
use crate::signed::Signed;

/// The joining node's side of an invitation. `Debug` omits the secret key; there is no `Display`.
#[derive(Clone, Debug)]
pub struct Ticket {
    genesis: ClusterGenesis,
    addresses: Vec<NodeAddress>,
    key: InviteKey,
    kind: TicketKind,
}

/// How a ticket is redeemed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum TicketKind {
    /// With an issuer, which decides the terms. This copy is for display only.
    Counted(InviteTerms),
    /// With any member, on the terms of this delegation to the ticket's key.
    Open(Box<Signed<Delegation>>),
}

impl Ticket {
    pub const ADDRESSES_MAX: usize = 4;
    /// Longest text that is read, in bytes.
    pub const TEXT_LEN_MAX: usize = 8192;

    /// The ticket with this key. Of `addresses`, the first [`Ticket::ADDRESSES_MAX`] are kept.
    ///
    /// **Errors**: [`TicketError::Forged`] unless the cluster key delegated an open ticket to `key`, for invitations.
    pub fn new(
        genesis: ClusterGenesis,
        mut addresses: Vec<NodeAddress>,
        key: InviteKey,
        kind: TicketKind,
    ) -> Result<Self, TicketError> {
        addresses.truncate(Self::ADDRESSES_MAX);
        if let TicketKind::Open(delegation) = &kind {
            let verified = delegation.verify_chain(&genesis);
            let delegation = verified.map_err(|_| TicketError::Forged)?;
            if delegation.key != key.id() || delegation.usage != DelegatedKeyUsage::Invite {
                return Err(TicketError::Forged);
            }
        }
        Ok(Self {
            genesis,
            addresses,
            key,
            kind,
        })
    }

    pub fn genesis(&self) -> &ClusterGenesis {
        &self.genesis
    }

    /// Addresses of members.
    pub fn addresses(&self) -> &[NodeAddress] {
        &self.addresses
    }

    /// The key that is the ticket's secret.
    pub fn key(&self) -> &InviteKey {
        &self.key
    }

    pub fn kind(&self) -> &TicketKind {
        &self.kind
    }

    pub fn terms(&self) -> InviteTerms {
        match &self.kind {
            TicketKind::Counted(terms) => terms.clone(),
            TicketKind::Open(delegation) => InviteTerms::from_delegation(delegation.value()),
        }
    }

    pub fn check(&self, now: UnixTime) -> Result<(), TicketError> {
        let not_after = self.terms().not_after;
        if now > not_after {
            return Err(TicketError::Expired { not_after });
        }
        Ok(())
    }

    /// The certificate that an open ticket gives its holder `node`; `None` for a counted one.
    ///
    /// `serial` must be random. An expired ticket gives an expired certificate: see [`Ticket::check`].
    pub fn certify(
        &self,
        node: NodeId,
        sealing_key: SealingKey,
        now: UnixTime,
        serial: SerialNumber,
    ) -> Option<Signed<Certificate>> {
        let TicketKind::Open(delegation) = &self.kind else {
            return None;
        };
        let terms = self.terms();
        let subject = CertificateSubject {
            node,
            sealing_key,
            role: terms.role,
            scopes: terms.scopes,
        };
        let issuer = CertIssuer::Delegate(delegation.clone());
        let cluster = self.genesis.cluster_id();
        let certificate = Certificate::new(cluster, subject, issuer, now, serial);
        Some(Signed::new(certificate, &self.key))
    }

    /// The text form: a secret, for the newcomer alone.
    pub fn to_text(&self) -> String {
        let payload = TicketPayload {
            version: VERSION,
            genesis: self.genesis.clone(),
            addresses: self.addresses.clone(),
            seed: *self.key.seed(),
            kind: self.kind.clone(),
        };
        let mut bytes = postcard::to_vec(&payload).expect("a ticket is plain data");
        bytes.extend(checksum(&bytes));
        format!("{PREFIX}{}", BASE32.encode(&bytes))
    }
}

impl FromStr for Ticket {
    type Err = TicketError;

    /// Ignores surrounding whitespace. Any other extra character is an error.
    fn from_str(text: &str) -> Result<Self, TicketError> {
        let text = text.trim_ascii();
        let digits = strip_prefix(text)?;
        if text.len() > Self::TEXT_LEN_MAX {
            return Err(TicketError::NotATicket);
        }
        let bytes = BASE32
            .decode(digits.as_bytes())
            .map_err(|_| TicketError::Damaged)?;
        let (payload, sum) = bytes.split_last_chunk().ok_or(TicketError::Damaged)?;
        if checksum(payload) != *sum {
            return Err(TicketError::Damaged);
        }
        if payload.first().is_some_and(|version| *version > VERSION) {
            return Err(TicketError::Newer);
        }
        // Trailing bytes are optional fields from a newer version.
        let payload = postcard::take_from_bytes(payload);
        let (payload, _): (TicketPayload, _) = payload.map_err(|_| TicketError::Forged)?;
        if payload.version != VERSION || payload.genesis.version != VERSION {
            return Err(TicketError::Forged);
        }
        let key = InviteKey::from_seed(payload.seed);
        Self::new(payload.genesis, payload.addresses, key, payload.kind)
    }
}

#[derive(Serialize, Deserialize)]
struct TicketPayload {
    version: u8,
    genesis: ClusterGenesis,
    #[serde(deserialize_with = "bounded::list::<_, _, { Ticket::ADDRESSES_MAX }>")]
    addresses: Vec<NodeAddress>,
    seed: [u8; 32],
    kind: TicketKind,
}

/// Strips the prefix of this ticket version, and returns the base 32 digits.
fn strip_prefix(text: &str) -> Result<&str, TicketError> {
    if let Some(digits) = text.strip_prefix(PREFIX) {
        return Ok(digits);
    }
    let other = text.strip_prefix(PREFIX_OF_ALL).unwrap_or_default();
    match other.as_bytes().first() {
        Some(b'2'..=b'9') => Err(TicketError::Newer),
        _ => Err(TicketError::NotATicket),
    }
}

fn checksum(payload: &[u8]) -> [u8; 4] {
    let mut sum = [0; 4];
    let mut hasher = blake3::Hasher::new_derive_key(CHECKSUM_CONTEXT);
    hasher.update(payload).finalize_xof().fill(&mut sum);
    sum
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum TicketError {
    #[error("not a ticket: a ticket begins with `{PREFIX}`")]
    NotATicket,
    #[error("ticket is damaged or incomplete: copy all of it")]
    Damaged,
    #[error("ticket was made by a newer version of attic-node")]
    Newer,
    /// The checksum matches, but the content is invalid.
    #[error("ticket is forged: it is not valid for its cluster")]
    Forged,
    #[error("ticket expired at {not_after}: ask for a new one")]
    Expired {
        /// The last second of validity.
        not_after: UnixTime,
    },
}

const PREFIX_OF_ALL: &str = "attic";
const PREFIX: &str = "attic1";
const CHECKSUM_CONTEXT: &str = "attic-node ticket 1";

/// RFC 4648's alphabet in lower case. Upper case is not read, so a ticket has one text.
static BASE32: LazyLock<Encoding> = LazyLock::new(|| {
    let mut specification: Specification = BASE32_NOPAD.specification();
    specification.symbols.make_ascii_lowercase();
    specification
        .encoding()
        .expect("lower case has no doubles either")
});

#[cfg(test)]
mod tests;
