//! The list of the cluster's members, with the properties from which the dialer chooses whom to connect to.

use std::collections::BTreeMap;
use std::time::Duration;

use libp2p::Multiaddr;

use crate::ids::NodeId;
use crate::record::RelayHubReason;

/// The current members, this node included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    pub members: BTreeMap<NodeId, ListedMember>,
    /// Whether this node has synced the cluster's logs with a peer. Until then, any other node may be a member too.
    pub is_complete: bool,
    /// How many of them this node connects to.
    pub limits: MeshLimits,
}

/// The properties that decide whether a member is dialed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListedMember {
    /// Whether it is about to vanish, like a CI job's node.
    pub is_temporary: bool,
    /// The addresses that the member has published.
    pub addresses: Vec<Multiaddr>,
    pub hub: Option<RelayHubReason>,
    /// Whether it is a keeper. Every administrator is.
    pub is_keeper: bool,
    /// Whether it takes a copy of every path.
    pub keeps_all: bool,
    /// Whether it accepts copies of paths and has all rights of this node, and so can keep any of them in its stead.
    pub may_take_over: bool,
}

/// How many peers a node has. Only tests change these.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MeshLimits {
    /// Up to this many members all connect to each other.
    pub full_mesh: usize,
    /// In a larger cluster, a node stays connected to this many peers, plus a few with special roles.
    pub persistent: usize,
    /// How long a node keeps any other connection after it has last needed it.
    pub linger: Duration,
}

impl Default for MeshLimits {
    fn default() -> Self {
        Self {
            full_mesh: 128,
            persistent: 16,
            linger: Duration::from_secs(60),
        }
    }
}

impl MemberList {
    /// Whether there are too many members for all to connect to each other.
    pub fn is_large(&self) -> bool {
        self.members.len() > self.limits.full_mesh
    }

    /// The members that are not CI jobs, ascending.
    pub(crate) fn lasting(&self) -> impl Iterator<Item = (NodeId, &ListedMember)> {
        self.members
            .iter()
            .map(|(node, member)| (*node, member))
            .filter(|(_, member)| !member.is_temporary)
    }

    pub(crate) fn is_hub(&self, node: &NodeId) -> bool {
        let member = self.members.get(node);
        member.is_some_and(|member| member.hub.is_some())
    }

    pub(crate) fn addresses(&self, node: &NodeId) -> &[Multiaddr] {
        let member = self.members.get(node);
        member.map_or(&[], |member| &member.addresses)
    }

    pub fn is_stranger(&self, node: &NodeId) -> bool {
        self.is_complete && !self.members.contains_key(node)
    }

    pub(crate) fn is_temporary(&self, node: &NodeId) -> bool {
        let member = self.members.get(node);
        member.is_some_and(|member| member.is_temporary)
    }
}
