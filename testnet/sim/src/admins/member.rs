//! A member in the administrator simulation: its logs, its certificate, and whether it has the cluster key.

use attic_p2p::ids::NodeId;
use attic_p2p::membership::rights::MemberRights;
use attic_p2p::membership::scopes::Scopes;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::signed::Signed;

use crate::credentials::ClusterCredentials;
use crate::logs::MemberLogs;

pub(super) struct SimulatedMember {
    pub(super) id: NodeId,
    pub(super) logs: MemberLogs,
    pub(super) has_key: bool,
}

impl SimulatedMember {
    /// Members with even numbers may write.
    pub(super) fn new(credentials: &ClusterCredentials, number: usize) -> SimulatedMember {
        let scopes = if number.is_multiple_of(2) {
            Scopes::all()
        } else {
            Scopes::read_all()
        };
        let logs = MemberLogs::new(credentials, number, scopes, UnixTime(0));
        SimulatedMember {
            id: logs.id,
            logs,
            has_key: false,
        }
    }

    pub(super) fn rights(&self, node: NodeId) -> Option<&MemberRights> {
        self.logs.directory.rights(node).map(Signed::value)
    }

    pub(super) fn admins(&self) -> Vec<NodeId> {
        let admins = self
            .logs
            .directory
            .all_rights()
            .map(Signed::value)
            .filter(|certificate| certificate.admin);
        admins.map(|certificate| certificate.node).collect()
    }

    pub(super) fn is_issuer(&self) -> bool {
        self.has_key && self.rights(self.id).is_none_or(|own| own.admin)
    }

    pub(super) fn is_admin(&self) -> bool {
        self.is_issuer() && self.may_write()
    }

    pub(super) fn may_write(&self) -> bool {
        let is_allowed = self
            .rights(self.id)
            .is_none_or(|own| own.scopes == Scopes::all());
        is_allowed && self.logs.certificate.value().scopes == Scopes::all()
    }
}
