//! Changes to a member's rights after it has joined, and the transfer of the cluster key between administrators.
//!
//! A member's certificates are in its log, and a record is valid if any certificate there allows it, so earlier work
//! survives a loss of rights. A renewed certificate never allows less. Rights are taken away with [`MemberRights`],
//! which decide what a node may get and do from now on.
//!
//! The cluster key travels over a connection and never through a log, where a former administrator could decrypt it for
//! ever.

use serde::{Deserialize, Serialize};

use super::Role;
use super::certificate::{Certificate, CertificateSubject};
use super::genesis::ClusterGenesis;
use super::scopes::Scopes;
use crate::ids::{ClusterId, NodeId};
use crate::signed::{Signed, Statement};

/// The rights of a member, which replace those in its certificate. Only the cluster key signs them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberRights {
    pub cluster: ClusterId,
    pub node: NodeId,
    /// Grows with every change.
    pub version: u32,
    pub role: Role,
    pub scopes: Scopes,
    /// Whether the member may have the cluster key.
    pub admin: bool,
    pub has_backup: bool,
}

impl MemberRights {
    /// Creates the rights that follow `earlier`. They make `node` an ordinary member, not an administrator.
    pub fn after(
        earlier: Option<&Self>,
        (cluster, node): (ClusterId, NodeId),
        role: Role,
        scopes: Scopes,
    ) -> Self {
        Self {
            cluster,
            node,
            version: earlier.map_or(1, |earlier| earlier.version.saturating_add(1)),
            role,
            scopes,
            admin: false,
            has_backup: earlier.is_some_and(|earlier| earlier.has_backup),
        }
    }

    /// Makes the member an administrator, which may write the bucket and has all scopes.
    pub fn as_admin(self) -> Self {
        Self {
            role: Role::Keeper,
            scopes: Scopes::all(),
            admin: true,
            ..self
        }
    }

    /// The subject of a new certificate that allows both what `certificate` and these rights allow.
    pub fn widen(&self, certificate: &Certificate) -> CertificateSubject {
        CertificateSubject {
            role: certificate.role.max(self.role),
            scopes: certificate.scopes.union(&self.scopes),
            ..certificate.subject()
        }
    }

    /// `certificate` with these rights in place of its own. Nobody has signed the result.
    pub fn apply(&self, certificate: &Certificate) -> Certificate {
        Certificate {
            role: self.role,
            scopes: self.scopes.clone(),
            ..certificate.clone()
        }
    }

    /// Whether these rights allow more than `certificate`.
    pub fn exceeds(&self, certificate: &Certificate) -> bool {
        self.role > certificate.role || !self.scopes.is_within(&certificate.scopes)
    }
}

impl Statement for MemberRights {
    const DOMAIN: &'static str = "attic-node member rights 1";
    const LEN_MAX: usize = 2048;
}

impl Signed<MemberRights> {
    /// The rights, if the cluster key of `genesis` signed them for this cluster.
    pub fn check(&self, genesis: &ClusterGenesis) -> Option<&MemberRights> {
        let rights = self.verify(&genesis.cluster_key).ok()?;
        (rights.cluster == genesis.cluster_id()).then_some(rights)
    }

    /// Orders a member's rights, of which the highest apply: by version, then `admin: false` wins, then by hash.
    pub fn rank(&self) -> (u64, [u8; 32]) {
        let rights = self.value();
        let order = 2 * u64::from(rights.version) + u64::from(!rights.admin);
        (order, *blake3::hash(&self.encode()).as_bytes())
    }
}

/// What a node has to do so that it has the cluster key exactly if it is an administrator.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClusterKeyAction {
    /// Request the key from the connected members.
    Fetch,
    /// Become an administrator: this node founded the cluster, or all administrators removed each other.
    Claim,
    /// Delete the key, once another member has confirmed that it is an administrator and has the key.
    Release,
}

impl ClusterKeyAction {
    /// Returns `None` if the node already has the key exactly if its `own` rights say so. A founder has none at first.
    pub fn of(has_key: bool, own: Option<&MemberRights>, has_other_admin: bool) -> Option<Self> {
        match (has_key, own.map(|own| own.admin)) {
            (false, Some(true)) => Some(Self::Fetch),
            (true, Some(false)) if has_other_admin => Some(Self::Release),
            (true, None | Some(false)) => Some(Self::Claim),
            (true, Some(true)) | (false, None | Some(false)) => None,
        }
    }
}
