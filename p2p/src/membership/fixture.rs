//! Test fixtures: the keys, certificates and revocations of a small cluster.

use super::certificate::{
    CertIssuer, Certificate, CertificateSubject, DelegatedKeyUsage, Delegation,
};
use super::genesis::{ClusterGenesis, ClusterKey};
use super::invite::{InviteKey, InviteTerms};
use super::revocation::{Revocation, RevocationSubject};
use super::scopes::Scopes;
use super::sealing::OpeningKey;
use super::time::UnixTime;
use super::{Role, VERSION};
use crate::identity::Identity;
use crate::ids::NodeId;
use crate::signed::{Signed, StatementSigner};

pub(crate) const NOW: UnixTime = UnixTime(1_800_000_000);
pub(crate) const DAY: u64 = 86_400;

pub(crate) fn cluster_key() -> ClusterKey {
    ClusterKey::from_seed([1; 32])
}

pub(crate) fn genesis() -> ClusterGenesis {
    cluster_key().create_genesis("office".parse().unwrap(), [2; 16])
}

pub(crate) fn identity(number: u8) -> Identity {
    Identity::from_seed([number; 32])
}

pub(crate) fn node(number: u8) -> NodeId {
    identity(number).node_id()
}

pub(crate) fn invite_key() -> InviteKey {
    InviteKey::from_seed([77; 32])
}

pub(crate) fn subject(number: u8, scopes: Scopes) -> CertificateSubject {
    CertificateSubject {
        node: node(number),
        sealing_key: OpeningKey::from_identity(&identity(number)).sealing_key(),
        role: Role::Member,
        scopes,
    }
}

/// A plain member's certificate, directly from the cluster.
pub(crate) fn certificate(number: u8) -> Certificate {
    let subject = subject(number, Scopes::read_all());
    let cluster = genesis().cluster_id();
    Certificate::new(cluster, subject, CertIssuer::Cluster, NOW, [4; 16])
}

/// A delegation that allows reading everything and writing `team-*`, for ten days.
pub(crate) fn delegation(key: NodeId, usage: DelegatedKeyUsage) -> Delegation {
    Delegation {
        version: VERSION,
        cluster: genesis().cluster_id(),
        key,
        usage,
        role: Role::Member,
        scopes: Scopes::new(vec!["*".parse().unwrap()], vec!["team-*".parse().unwrap()]).unwrap(),
        serial: [6; 16],
        not_after: UnixTime(NOW.0 + 10 * DAY),
    }
}

/// A certificate under [`delegation`], with all the rights it can give.
pub(crate) fn delegated(number: u8, delegation: Signed<Delegation>) -> Certificate {
    let subject = subject(number, delegation.value().scopes.clone());
    let issuer = CertIssuer::Delegate(Box::new(delegation));
    Certificate::new(genesis().cluster_id(), subject, issuer, NOW, [8; 16])
}

pub(crate) fn terms() -> InviteTerms {
    InviteTerms {
        role: Role::Member,
        scopes: Scopes::read_all(),
        not_after: UnixTime(NOW.0 + DAY),
    }
}

pub(crate) fn revocation(subject: RevocationSubject) -> Signed<Revocation> {
    let revocation = Revocation::new(genesis().cluster_id(), subject, NOW);
    Signed::new(revocation, &cluster_key())
}

/// The scopes with the longest encoding: the most patterns, each of the maximum length.
pub(crate) fn widest_scopes() -> Scopes {
    let patterns = |right: &str| {
        let text = |i| format!("{right}{i:02}{}", "x".repeat(47));
        (0..Scopes::PATTERNS_MAX)
            .map(|i| text(i).parse().unwrap())
            .collect()
    };
    Scopes::new(patterns("r"), patterns("w")).unwrap()
}

/// The widest delegation to `signer`.
pub(crate) fn widest_delegation(signer: &impl StatementSigner) -> Signed<Delegation> {
    let widest = Delegation {
        role: Role::Keeper,
        scopes: widest_scopes(),
        not_after: UnixTime(u64::MAX),
        ..delegation(signer.public(), DelegatedKeyUsage::Issuer)
    };
    Signed::new(widest, &cluster_key())
}

/// The certificate with the longest possible encoding.
pub(crate) fn longest_certificate(number: u8) -> Signed<Certificate> {
    let issuer = identity(200);
    let mut longest = delegated(number, widest_delegation(&issuer));
    longest.issued_at = UnixTime(u64::MAX - 1);
    longest.not_after = UnixTime(u64::MAX);
    Signed::new(longest, &issuer)
}
