//! The node's dialer on a simulated host.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::dialer::Dialer;
use attic_p2p::ids::NodeId;
use attic_p2p::member_list::{ListedMember, MemberList};

pub(crate) struct HostDialer {
    pub(crate) dialer: Dialer,
    /// The dialer's time at the start of the simulation. Only differences matter.
    pub(crate) epoch: Instant,
    /// The peers that this host has dialed.
    pub(crate) outbound: BTreeSet<NodeId>,
    pub(crate) pending: usize,
}

impl HostDialer {
    pub(crate) fn new(me: NodeId, seed: u64, members: Arc<MemberList>) -> HostDialer {
        let mut dialer = Dialer::new(me, seed);
        dialer.set_members(members);
        HostDialer {
            dialer,
            epoch: Instant::now(),
            outbound: BTreeSet::new(),
            pending: 0,
        }
    }
}

/// A cluster that is too large for a full mesh, however few these are.
pub(crate) fn member_list(nodes: impl Iterator<Item = NodeId>) -> Arc<MemberList> {
    let member = ListedMember {
        // Hosts are dialed by their ids.
        addresses: vec!["/ip4/10.0.0.1/tcp/7746".parse().expect("an address")],
        ..ListedMember::default()
    };
    let mut list = MemberList {
        members: nodes.map(|node| (node, member.clone())).collect(),
        ..MemberList::default()
    };
    if !list.is_large() {
        list.limits.full_mesh = list.members.len() / 2;
        list.limits.persistent = FEW_PERSISTENT_PEERS;
    }
    Arc::new(list)
}

const FEW_PERSISTENT_PEERS: usize = 4;
