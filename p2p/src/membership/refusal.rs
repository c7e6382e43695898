//! The reasons why a node refuses a peer's connection or its request to join the cluster.

use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::membership::address::NodeAddress;
use crate::membership::certificate::CertificateError;
use crate::membership::time::UnixTime;
use crate::membership::{VERSION, bounded};

/// Why a node is refused.
///
/// The text does not name the node. Callers prefix it with "… refused us:" or "we refused …:".
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, Error)]
pub enum AdmissionRefusal {
    /// The certificate does not lead back to the cluster's key, or is another node's.
    #[error("not a member: the certificate is not valid for this node and cluster")]
    NotAMember,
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
    #[error("ticket expired at {not_after}: ask for a new one")]
    TicketExpired {
        /// The last second of validity.
        not_after: UnixTime,
    },
    #[error("ticket is used up: ask for a new one")]
    TicketUsedUp,
    /// This issuer did not create the ticket, or withdrew it.
    #[error("ticket is unknown here: withdrawn, or made by another issuer")]
    TicketUnknown,
    #[error("ticket is revoked: ask for a new one")]
    TicketRevoked,
    /// The proof is not by the ticket's key, or for another pair of nodes.
    #[error("proof of the ticket is wrong")]
    BadProof,
    /// The listener cannot redeem tickets. The joining node must try one of the issuers, which can.
    #[error("not an issuer, so cannot redeem this ticket{}", issuer_hint(issuers))]
    NotAnIssuer {
        /// Known issuer addresses, at most [`AdmissionRefusal::ISSUERS_MAX`].
        #[serde(deserialize_with = "bounded::list::<_, _, { AdmissionRefusal::ISSUERS_MAX }>")]
        issuers: Vec<NodeAddress>,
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
    /// The peer's program is no longer supported. Such a program cannot decode this, so it is never sent.
    #[error(
        "its version is older than 0.9.0, or than 0.11.0 in a cluster with team caches: upgrade that node"
    )]
    Outdated,
    /// Sent only through a public URL, which programs before 0.10.0 do not dial.
    #[error(
        "ticket was printed by a version before 0.10.0, and admits nobody through a public URL: ask for a new one"
    )]
    TicketNotForWeb,
}

impl AdmissionRefusal {
    pub const ISSUERS_MAX: usize = 4;
}

impl From<CertificateError> for AdmissionRefusal {
    fn from(error: CertificateError) -> Self {
        match error {
            CertificateError::Version(found) if found > VERSION => {
                Self::VersionTooNew { known: VERSION }
            }
            CertificateError::Version(..) => Self::Malformed,
            CertificateError::Cluster(..) => Self::OtherCluster,
            CertificateError::Expired(not_after) => Self::Expired { not_after },
            CertificateError::Signature | CertificateError::Rights | CertificateError::Lifetime => {
                Self::NotAMember
            }
        }
    }
}

fn issuer_hint(issuers: &[NodeAddress]) -> String {
    let addresses: Vec<_> = issuers.iter().map(NodeAddress::to_string).collect();
    if addresses.is_empty() {
        String::new()
    } else {
        format!(": ask {}", addresses.join(" or "))
    }
}
