//! What the network knows of the cluster's members.

use std::collections::BTreeMap;

use crate::ids::NodeId;

/// The current members, this node included.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberList {
    /// By node.
    pub members: BTreeMap<NodeId, Member>,
    /// Whether this node has caught up with a peer. Until then, any other node may be a member too.
    pub is_complete: bool,
}

/// What decides whether a member is dialed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Member {
    /// Whether it is about to vanish, like a CI job's node.
    pub is_temporary: bool,
}

impl MemberList {
    /// Whether `node` is known to be no member.
    pub fn is_stranger(&self, node: &NodeId) -> bool {
        self.is_complete && !self.members.contains_key(node)
    }

    pub(crate) fn is_temporary(&self, node: &NodeId) -> bool {
        self.members
            .get(node)
            .is_some_and(|member| member.is_temporary)
    }
}
