//! Ranks the candidates for the peers that a node of a large cluster stays connected to. A *hub* is a member that
//! relays for others, and a *keeper* is one that writes the bucket.

use crate::ids::NodeId;
use crate::member_list::{Member, MemberList};
use crate::record::Hub;

/// Members in order of preference. A node connects to the first `count` of them that it can reach.
#[derive(Debug)]
pub(super) struct Group {
    pub(super) candidates: Vec<NodeId>,
    pub(super) count: usize,
}

impl Group {
    /// All groups of the node `me`. Except for the ring, they share one ranking, so they overlap where they can.
    pub(super) fn all(list: &MemberList, me: NodeId) -> Vec<Group> {
        let standing = list.limits.standing;
        let few = standing.div_ceil(4);
        let mut groups = vec![
            Group::ranked(list, me, standing, |_| true),
            Group::ring(list, me),
            Group::ranked(list, me, few, |member| member.can_succeed),
            // Members that keep every path fetch only from connected members.
            Group::ranked(list, me, few, |member| member.keeps_all),
        ];
        groups.extend(Group::hubs(list, me, HUBS));
        // Keepers share the work of writing the bucket only with connected keepers.
        if list.members.get(&me).is_some_and(|member| member.is_keeper) {
            groups.push(Group::ranked(list, me, standing, |member| member.is_keeper));
        }
        groups
    }

    /// The hubs through which `node` may be reachable. Includes one spare, as one of its own may be offline.
    pub(super) fn hubs_of(list: &MemberList, node: NodeId) -> [Group; 2] {
        let mut groups = Group::hubs(list, node, HUBS + 1);
        for group in &mut groups {
            group.candidates.truncate(HUBS_TRIED_MAX);
        }
        groups
    }

    fn hubs(list: &MemberList, of: NodeId, count: usize) -> [Group; 2] {
        [Hub::Configured, Hub::Public]
            .map(|hub| Group::ranked(list, of, count, |member| member.hub == Some(hub)))
    }

    /// The next member by id. These links form a ring, which keeps all mutually reachable members connected.
    fn ring(list: &MemberList, me: NodeId) -> Group {
        let mut candidates: Vec<NodeId> = list
            .lasting()
            .map(|(node, _)| node)
            .filter(|node| *node != me)
            .collect();
        candidates.sort_by_key(|node| *node < me);
        Group {
            candidates,
            count: 1,
        }
    }

    fn ranked(
        list: &MemberList,
        of: NodeId,
        count: usize,
        fits: impl Fn(&Member) -> bool,
    ) -> Group {
        let mut candidates: Vec<NodeId> = list
            .lasting()
            .filter(|(node, member)| *node != of && fits(member))
            .map(|(node, _)| node)
            .collect();
        candidates.sort_by_cached_key(|node| distance(&of, node));
        Group { candidates, count }
    }
}

/// A symmetric pseudo-random distance, so that most choices are mutual. All program versions must agree on it, since it
/// tells which hubs a member uses.
fn distance(one: &NodeId, other: &NodeId) -> [u8; 32] {
    let pair = [*one.min(other).as_bytes(), *one.max(other).as_bytes()];
    *blake3::hash(pair.as_flattened()).as_bytes()
}

const HUBS: usize = 2;
const HUBS_TRIED_MAX: usize = 8;
