//! Queries other members for which paths belong to private caches, when this node cannot tell itself, and replies to
//! such queries.
//!
//! A path is named only to a member that may read everything that the requester may. A reply covers only the
//! caches that the requester may read, so a member without that right learns nothing from it.

use attic_p2p::copies::LogSyncState;
use attic_p2p::ids::NodeId;
use attic_p2p::record::Abilities;
use attic_store::StorePathHash;
use futures::future::join_all;

use crate::cluster::network::context::ClusterContext;
use crate::cluster::network::query::{PRIVATE_MAX, PrivateFacts};
use crate::cluster::network::request::FindPrivate;
use crate::sys::task::blocking;

impl ClusterContext {
    /// Merges what a few members know about these paths. Returns `None` if no member that can tell is online.
    pub(crate) async fn ask_private_facts(&self, hashes: &[StorePathHash]) -> Option<PrivateFacts> {
        let context = self.clone();
        let mut members = blocking(move || context.members_that_may_tell()).await;
        self.network.reach(&members).await;
        members.retain(|node| self.answers(node));
        // A member that joined late is missing older history, so several members are queried.
        for group in members.chunks(ASKED_AT_ONCE) {
            let answers = join_all(group.iter().map(|node| self.ask_member(*node, hashes))).await;
            if let Some(facts) = answers.into_iter().flatten().reduce(merged) {
                return Some(facts);
            }
        }
        None
    }

    /// The trusted members that support this query, with administrators first and CI jobs last. This call blocks.
    fn members_that_may_tell(&self) -> Vec<NodeId> {
        let view = &self.view;
        let mut nodes: Vec<NodeId> = view.members().iter().map(|member| member.node).collect();
        nodes.retain(|node| *node != self.me && view.has_ability(*node, Abilities::TELLS_PRIVATE));
        self.retain_trusted(&mut nodes);
        let admins = view.admins();
        nodes.sort_by_cached_key(|node| (!admins.contains(node), view.is_temporary(*node)));
        nodes
    }

    async fn ask_member(&self, node: NodeId, hashes: &[StorePathHash]) -> Option<PrivateFacts> {
        let mut facts = PrivateFacts::default();
        for part in hashes.chunks(PRIVATE_MAX) {
            let more = self.call(node, FindPrivate(part.to_vec())).await.ok()??;
            facts = merged(facts, more);
        }
        Some(facts)
    }

    /// Builds the reply to a member's query. Returns `None` if this node cannot tell either. This call blocks.
    pub(crate) fn private_facts_for(
        &self,
        member: NodeId,
        hashes: &[StorePathHash],
    ) -> Option<PrivateFacts> {
        // A member whose Nix uses a tenant's cache reads that cache's log itself.
        let knowledge = self.local.privacy.for_client(&[]);
        // Without the member's certificate, the reply would wrongly say that nothing is private.
        let knows_rights = self.view.member(member).is_some();
        if !knows_rights || self.view.knowledge() == LogSyncState::CatchingUp {
            return None;
        }
        let mut facts = PrivateFacts::default();
        for hash in hashes {
            let known = knowledge.unsigned_inputs(hash);
            if known.unknown_cause.is_some() {
                return None;
            }
            facts
                .paths
                .extend(known.stored_in.into_iter().map(|cache| (*hash, cache)));
        }
        facts.keys = knowledge.keys;
        facts
            .paths
            .retain(|(_, cache)| self.may_read(member, cache));
        facts.keys.retain(|(cache, _)| self.may_read(member, cache));
        Some(facts)
    }
}

fn merged(mut facts: PrivateFacts, more: PrivateFacts) -> PrivateFacts {
    facts.paths.extend(more.paths);
    for key in more.keys {
        if !facts.keys.contains(&key) {
            facts.keys.push(key);
        }
    }
    facts
}

const ASKED_AT_ONCE: usize = 3;
