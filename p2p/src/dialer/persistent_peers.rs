//! Ranks the candidates for a node's persistent peers. CI jobs are never chosen.

use crate::ids::NodeId;
use crate::member_list::{ListedMember, MemberList};
use crate::record::RelayHubReason;

/// Members in order of preference. A node connects to the first `count` of them that it can reach.
#[derive(Debug)]
pub(super) struct CandidateGroup {
    pub(super) candidates: Vec<NodeId>,
    pub(super) count: usize,
}

impl CandidateGroup {
    /// All groups of the node `me`. Except for the ring, they share one ranking, so they overlap where they can.
    pub(super) fn all(list: &MemberList, me: NodeId) -> Vec<Self> {
        let persistent = list.limits.persistent;
        let quarter = persistent.div_ceil(4);
        let mut groups = vec![
            Self::ranked(list, me, persistent, |_| true),
            Self::ring(list, me),
            // A node must reach some members that can take over its paths when it leaves or runs out of space.
            Self::ranked(list, me, quarter, |member| member.may_take_over),
            // Members that keep every path fetch only from connected members.
            Self::ranked(list, me, quarter, |member| member.keeps_all),
        ];
        groups.extend(Self::hubs(list, me, HUBS_PER_KIND));
        // Keepers share the work of writing the bucket only with connected keepers.
        if list.members.get(&me).is_some_and(|member| member.is_keeper) {
            let keepers = Self::ranked(list, me, persistent, |member| member.is_keeper);
            groups.push(keepers);
        }
        groups
    }

    /// Returns the hubs through which `node` may be reachable: those that it chooses itself, and one spare per kind.
    pub(super) fn hubs_of(list: &MemberList, node: NodeId) -> [Self; 2] {
        let mut groups = Self::hubs(list, node, HUBS_PER_KIND + 1);
        for group in &mut groups {
            group.candidates.truncate(HUBS_TRIED_MAX);
        }
        groups
    }

    fn hubs(list: &MemberList, origin: NodeId, count: usize) -> [Self; 2] {
        [RelayHubReason::Configured, RelayHubReason::Public]
            .map(|hub| Self::ranked(list, origin, count, |member| member.hub == Some(hub)))
    }

    /// Ranks the members that follow `me` by id, wrapping around. The ring of these links keeps the cluster whole.
    fn ring(list: &MemberList, me: NodeId) -> Self {
        let mut candidates: Vec<NodeId> = list.lasting().map(|(node, _)| node).collect();
        candidates.retain(|node| *node != me);
        candidates.sort_by_key(|node| *node < me);
        Self {
            candidates,
            count: 1,
        }
    }

    /// Ranks the matching members by their [`distance`] from `origin`.
    fn ranked(
        list: &MemberList,
        origin: NodeId,
        count: usize,
        is_candidate: impl Fn(&ListedMember) -> bool,
    ) -> Self {
        let mut candidates: Vec<NodeId> = list
            .lasting()
            .filter(|(node, member)| *node != origin && is_candidate(member))
            .map(|(node, _)| node)
            .collect();
        candidates.sort_by_cached_key(|node| distance(&origin, node));
        Self { candidates, count }
    }
}

/// A symmetric pseudo-random distance, so that most choices are mutual. All program versions must agree on it, since it
/// tells which hubs a member uses.
fn distance(one: &NodeId, other: &NodeId) -> [u8; 32] {
    let pair = [*one.min(other).as_bytes(), *one.max(other).as_bytes()];
    *blake3::hash(pair.as_flattened()).as_bytes()
}

/// There are two kinds of hub: members that were configured to relay, and members with a public address.
const HUBS_PER_KIND: usize = 2;
/// The most hubs of one kind that are tried in order to reach another member.
const HUBS_TRIED_MAX: usize = 8;
