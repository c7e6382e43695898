//! Queries the directory about current and former members.

use attic_p2p::ids::NodeId;
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::CopyPolicy;

use crate::directory::view::DirectoryView;
use crate::sys::clock::unix_now;

impl DirectoryView {
    /// Returns a node's membership certificate, with any later change of its rights applied.
    pub(crate) fn member(&self, node: NodeId) -> Option<Certificate> {
        let directory = self.directory();
        Some(directory.effective_certificate(directory.member(node)?))
    }

    /// Returns all current members, including this node, with the rights that are in force.
    pub(crate) fn members(&self) -> Vec<Certificate> {
        let directory = self.directory();
        directory
            .members_at(UnixTime(unix_now()))
            .map(|member| directory.effective_certificate(member))
            .collect()
    }

    /// Returns the members that get the keys of caches. Unlike `members`, it includes CI jobs whose heartbeat is
    /// overdue, because such a job may only have a wrong clock.
    pub(crate) fn key_recipients(&self) -> Vec<Certificate> {
        let directory = self.directory();
        directory
            .current_members()
            .map(|member| directory.effective_certificate(member))
            .collect()
    }

    /// Returns the administrators that have neither left nor been revoked.
    pub(crate) fn admins(&self) -> Vec<NodeId> {
        let directory = self.directory();
        let admins = directory.all_rights().filter(|rights| rights.value().admin);
        let nodes = admins.map(|rights| rights.value().node);
        nodes.filter(|node| directory.is_current(*node)).collect()
    }

    pub(crate) fn is_only_member(&self) -> bool {
        self.directory()
            .members_at(UnixTime(unix_now()))
            .all(|member| member.node == self.me)
    }

    /// Returns former members and their self-reported departure times.
    pub(crate) fn former_members(&self) -> Vec<(Certificate, UnixTime)> {
        let now = UnixTime(unix_now());
        let directory = self.directory();
        let left = directory.members().filter_map(|member| {
            let at = directory.gone_since(member.node, now)?;
            (!directory.is_revoked(member.node)).then(|| (member.clone(), at))
        });
        left.collect()
    }

    /// Returns when a node announced its departure, unless it has published a certificate since.
    pub(crate) fn left_at(&self, node: NodeId) -> Option<UnixTime> {
        self.directory().left_at(node)
    }

    /// Returns whether a member is about to vanish, like the node of a CI job.
    pub(crate) fn is_temporary(&self, node: NodeId) -> bool {
        self.directory().is_temporary(node)
    }

    /// Returns whether a node has signed two different continuations of its log, as a cloned machine does.
    pub(crate) fn has_forked(&self, node: NodeId) -> bool {
        self.directory().has_forked(node)
    }

    /// Returns whether a node was a CI job whose log has been dropped.
    pub(crate) fn is_forgotten(&self, node: NodeId) -> bool {
        self.directory().is_forgotten(node)
    }

    pub(crate) fn is_revoked(&self, node: NodeId) -> bool {
        self.directory().is_revoked(node)
    }

    pub(crate) fn is_excluded(&self, node: NodeId) -> bool {
        let directory = self.directory();
        directory.is_revoked(node) || directory.has_forked(node)
    }

    /// Returns a member's `copies` setting, which says whose paths it stores copies of.
    pub(crate) fn copy_policy(&self, node: NodeId) -> CopyPolicy {
        let presence = self.directory().presence(node);
        presence.map(|presence| presence.policy).unwrap_or_default()
    }

    /// Returns whether a member has asked to be used only if no other can help.
    pub(crate) fn is_paused(&self, node: NodeId) -> bool {
        let presence = self.directory().presence(node);
        presence.is_some_and(|presence| presence.is_paused)
    }

    pub(crate) fn is_wireless(&self, node: NodeId) -> bool {
        let presence = self.directory().presence(node);
        presence.is_some_and(|presence| presence.is_wireless)
    }
}
