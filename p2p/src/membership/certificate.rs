//! Membership certificates and their chains to the cluster key.
//!
//! Either the cluster key signs a certificate, or it signs a delegation to another key that does. A delegated
//! certificate's role, scopes and expiry must be within the delegation's. There is no third link, so verifying
//! untrusted input takes at most two signature checks.
//!
//! [`Signed::<Certificate>::verify_chain`] checks that a certificate was ever valid, with the same result on every node
//! at any time. [`Signed::<Certificate>::check`] also checks expiry. [`super::revocation::RevocationSet`] checks
//! revocation.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

use super::genesis::ClusterGenesis;
use super::scopes::Scopes;
use super::sealing::SealingKey;
use super::time::UnixTime;
use super::{Role, VERSION};
use crate::ids::{ClusterId, NodeId};
use crate::signed::{Signed, Statement};

/// A random number that distinguishes statements of equal content.
pub type SerialNumber = [u8; 16];

/// Makes `node` a member of `cluster`. Untrusted until its chain is checked.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Certificate {
    pub version: u8,
    pub cluster: ClusterId,
    pub node: NodeId,
    /// The key that secrets for this node are encrypted to. Trusted only if the node itself presents the certificate.
    pub sealing_key: SealingKey,
    pub role: Role,
    /// The node's cache permissions.
    pub scopes: Scopes,
    /// A random number, so that no two certificates are equal.
    pub serial: SerialNumber,
    /// The time of issue, by the issuer's clock.
    pub issued_at: UnixTime,
    /// The last second of validity.
    pub not_after: UnixTime,
    pub issuer: CertIssuer,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum CertIssuer {
    Cluster,
    /// The key named in this delegation.
    Delegate(Box<Signed<Delegation>>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CertificateSubject {
    pub node: NodeId,
    pub sealing_key: SealingKey,
    pub role: Role,
    /// The node's cache permissions.
    pub scopes: Scopes,
}

impl Certificate {
    /// How long a certificate lives; it may be less under a delegation, but never more.
    pub const LIFETIME: Duration = Duration::from_hours(30 * 24);

    /// A certificate from `now` on, to be signed with the issuer's key. It ends no later than the issuer's delegation.
    /// `serial` must be random.
    pub fn new(
        cluster: ClusterId,
        subject: CertificateSubject,
        issuer: CertIssuer,
        now: UnixTime,
        serial: SerialNumber,
    ) -> Self {
        let full = now.plus(Self::LIFETIME);
        let not_after = match &issuer {
            CertIssuer::Cluster => full,
            CertIssuer::Delegate(delegation) => full.min(delegation.value().not_after),
        };
        Self {
            version: VERSION,
            cluster,
            node: subject.node,
            sealing_key: subject.sealing_key,
            role: subject.role,
            scopes: subject.scopes,
            serial,
            issued_at: now,
            not_after,
            issuer,
        }
    }

    /// When the node should request renewal: after two thirds of the lifetime.
    pub fn renew_after(&self) -> UnixTime {
        let lifetime = self.not_after.since(self.issued_at);
        self.issued_at.plus(lifetime - lifetime / 3)
    }

    pub fn subject(&self) -> CertificateSubject {
        CertificateSubject {
            node: self.node,
            sealing_key: self.sealing_key,
            role: self.role,
            scopes: self.scopes.clone(),
        }
    }

    /// Whether this certificate makes `other` redundant: `other` allows nothing more, and if it withholds signing keys,
    /// this one does too.
    pub fn covers(&self, other: &Self) -> bool {
        other.role <= self.role
            && other.scopes.is_within(&self.scopes)
            && (self.scopes.is_keyless() || !other.scopes.is_keyless())
    }

    /// The open ticket with which the node has issued this certificate to itself, if it has.
    pub fn open_ticket(&self) -> Option<&Delegation> {
        match &self.issuer {
            CertIssuer::Delegate(signed) if signed.value().usage == DelegatedKeyUsage::Invite => {
                Some(signed.value())
            }
            CertIssuer::Delegate(_) | CertIssuer::Cluster => None,
        }
    }
}

impl Statement for Certificate {
    const DOMAIN: &'static str = "attic-node certificate 1";
    const LEN_MAX: usize = 4096;
}

impl Signed<Certificate> {
    /// The certificate, if it chains to the cluster key. Ignores expiry and revocations, so the result never changes.
    pub fn verify_chain(&self, genesis: &ClusterGenesis) -> Result<&Certificate, CertificateError> {
        let certificate = self.value();
        check_version_and_cluster(certificate.version, certificate.cluster, genesis)?;
        let issuer_key = match &certificate.issuer {
            CertIssuer::Cluster => genesis.cluster_key,
            CertIssuer::Delegate(delegation) => {
                let delegation = delegation.verify_chain(genesis)?;
                let is_within = certificate.scopes.is_within(&delegation.scopes);
                if certificate.role > delegation.role || !is_within {
                    return Err(CertificateError::Rights);
                }
                if certificate.not_after > delegation.not_after {
                    return Err(CertificateError::Lifetime);
                }
                delegation.key
            }
        };
        if certificate.issued_at.plus(Certificate::LIFETIME) < certificate.not_after {
            return Err(CertificateError::Lifetime);
        }
        self.verify(&issuer_key)
            .map_err(|_| CertificateError::Signature)
    }

    /// The certificate, if it chains to the cluster key of `genesis` and has not expired.
    ///
    /// The time of issue is not checked, since the issuer's clock may run ahead. Expiry is reported only for an
    /// otherwise valid certificate.
    pub fn check(
        &self,
        genesis: &ClusterGenesis,
        now: UnixTime,
    ) -> Result<&Certificate, CertificateError> {
        let certificate = self.verify_chain(genesis)?;
        if now > certificate.not_after {
            return Err(CertificateError::Expired(certificate.not_after));
        }
        Ok(certificate)
    }
}

/// Lets `key` make certificates within these bounds. Signed by the cluster key alone.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Delegation {
    pub version: u8,
    pub cluster: ClusterId,
    /// The key that may issue certificates.
    pub key: NodeId,
    pub usage: DelegatedKeyUsage,
    /// The highest role it may give.
    pub role: Role,
    /// The widest scopes it may give.
    pub scopes: Scopes,
    /// Random, apart from the mark of [`Delegation::serial_for_web`].
    pub serial: SerialNumber,
    /// The latest expiry of its certificates.
    pub not_after: UnixTime,
}

impl Delegation {
    /// A serial number that lets an open ticket admit through a public URL. The mark is part of the serial number
    /// because the cluster key signs that, and older programs ignore it.
    pub fn serial_for_web(mut random: SerialNumber) -> SerialNumber {
        random[..WEB_MARK.len()].copy_from_slice(WEB_MARK);
        random
    }

    pub(super) fn is_for_web(&self) -> bool {
        self.serial.starts_with(WEB_MARK)
    }
}

const WEB_MARK: &[u8] = b"for-web1";

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DelegatedKeyUsage {
    /// The key of an open ticket, with which its holders issue their own certificates.
    Invite,
    /// The key of a node that issues certificates to joining nodes, and renews them.
    Issuer,
}

impl Statement for Delegation {
    const DOMAIN: &'static str = "attic-node delegation 1";
    const LEN_MAX: usize = 2048;
}

impl Signed<Delegation> {
    /// The delegation, if the cluster key of `genesis` signed it. Ignores expiry.
    pub fn verify_chain(&self, genesis: &ClusterGenesis) -> Result<&Delegation, CertificateError> {
        let delegation = self.value();
        check_version_and_cluster(delegation.version, delegation.cluster, genesis)?;
        self.verify(&genesis.cluster_key)
            .map_err(|_| CertificateError::Signature)
    }
}

fn check_version_and_cluster(
    version: u8,
    cluster: ClusterId,
    genesis: &ClusterGenesis,
) -> Result<(), CertificateError> {
    if version != VERSION {
        return Err(CertificateError::Version(version));
    }
    if cluster != genesis.cluster_id() {
        return Err(CertificateError::Cluster(cluster));
    }
    Ok(())
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum CertificateError {
    #[error("certificate has version {0}, expected {VERSION}")]
    Version(u8),
    #[error("certificate of another cluster, {0}")]
    Cluster(ClusterId),
    #[error("certificate not signed by the cluster or its delegate")]
    Signature,
    /// A delegate gave a role or scopes that it does not have.
    #[error("certificate allows more than its issuer may give")]
    Rights,
    /// The lifetime exceeds the maximum or outlasts the delegation.
    #[error("certificate lives longer than its issuer may make it")]
    Lifetime,
    #[error("certificate expired at {0}")]
    Expired(UnixTime),
}

#[cfg(test)]
mod tests;
