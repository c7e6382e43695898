//! Queries other members for which paths and signing keys belong to private caches, and replies to such queries. A push
//! to a public cache uses this to omit private paths. A node cannot tell by itself while it has not read the cluster's
//! records yet, or is still missing the key that decrypts the records of a private cache.
//!
//! A path is named only to a *trusted* member, one that may read everything that the requester may. A reply covers only
//! the caches that the requester may read, so a member without that right learns nothing from it.

use attic_p2p::copies::LogSyncState;
use attic_p2p::ids::NodeId;
use attic_store::StorePathHash;
use futures::future::join_all;

use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::{PRIVATE_MAX, PrivateMatches};
use crate::cluster::network::request::FindPrivatePaths;
use crate::sys::task::blocking;

impl ClusterContext {
    /// Merges what a few members know about these paths. Returns `None` if no member that can tell is online.
    pub(crate) async fn query_private_paths(
        &self,
        hashes: &[StorePathHash],
    ) -> Option<PrivateMatches> {
        let context = self.clone();
        let mut members = blocking(move || context.members_to_query()).await;
        self.network.reach(&members).await;
        members.retain(|node| self.is_connected(node));
        // A member that joined late is missing older history, so several members are queried.
        for group in members.chunks(QUERIED_AT_ONCE) {
            let replies = join_all(group.iter().map(|node| self.query_member(*node, hashes))).await;
            if let Some(matches) = replies.into_iter().flatten().reduce(merge_replies) {
                return Some(matches);
            }
        }
        None
    }

    /// Lists the trusted members, administrators first and CI jobs last. This call blocks.
    fn members_to_query(&self) -> Vec<NodeId> {
        let view = &self.view;
        let mut nodes: Vec<NodeId> = view.members().iter().map(|member| member.node).collect();
        nodes.retain(|node| *node != self.me);
        self.retain_equal_readers(&mut nodes);
        let admins = view.admins();
        nodes.sort_by_cached_key(|node| (!admins.contains(node), view.is_temporary(*node)));
        nodes
    }

    async fn query_member(&self, node: NodeId, hashes: &[StorePathHash]) -> Option<PrivateMatches> {
        let mut matches = PrivateMatches::default();
        for part in hashes.chunks(PRIVATE_MAX) {
            let more = self
                .call(node, FindPrivatePaths(part.to_vec()))
                .await
                .ok()??;
            matches = merge_replies(matches, more);
        }
        Some(matches)
    }

    /// Builds the reply to a member's query. Returns `None` if this node cannot tell either. This call blocks.
    pub(crate) fn private_paths_for(
        &self,
        member: NodeId,
        hashes: &[StorePathHash],
    ) -> Option<PrivateMatches> {
        // `&[]` leaves out the caches of tenants. A member that uses one reads its records itself.
        let snapshot = self.local.privacy.for_client(&[], &[]);
        // Without the member's certificate, the reply would wrongly say that nothing is private.
        let are_rights_known = self.view.member(member).is_some();
        if !are_rights_known || self.view.sync_state() == LogSyncState::CatchingUp {
            return None;
        }
        let mut matches = PrivateMatches::default();
        for hash in hashes {
            // `stored_in` lists the private caches that ever had the path. With an `unknown_cause`, it may miss some.
            let known = snapshot.hash_only_inputs(hash);
            if known.unknown_cause.is_some() {
                return None;
            }
            let paths = known.stored_in.into_iter().map(|cache| (*hash, cache));
            matches.paths.extend(paths);
        }
        matches.keys = snapshot.keys;
        let PrivateMatches { paths, keys } = &mut matches;
        paths.retain(|(_, cache)| self.may_read(member, cache));
        keys.retain(|(cache, _)| self.may_read(member, cache));
        Some(matches)
    }
}

fn merge_replies(mut matches: PrivateMatches, more: PrivateMatches) -> PrivateMatches {
    matches.paths.extend(more.paths);
    for key in more.keys {
        if !matches.keys.contains(&key) {
            matches.keys.push(key);
        }
    }
    matches
}

const QUERIED_AT_ONCE: usize = 3;
