//! Chooses the members from which to request a promise, until a version has enough copies. It does no I/O.
//!
//! A `Repair` search adds missing copies. Every other search is a handover: this node wants to withdraw its promise,
//! and first needs a successor that confirms its own in a reply.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::copies::cache_members::{CacheMembers, PromisedCopies};
use crate::directory::Directory;
use crate::fetch::SourceTier;
use crate::ids::NodeId;
use crate::log::LogStore;
use crate::membership::time::UnixTime;
use crate::placement::rank;
use crate::record::{CopyPolicy, Record};

impl CacheMembers {
    /// Starts a search for members that will keep one version of a path.
    pub fn start_search(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        copies: &PromisedCopies,
        goal: SearchGoal,
    ) -> PromiseSearch {
        let mut candidates = self.rank_candidates(directory, log, copies, goal);
        let mut relied_on = copies.promised_by.clone();
        if goal == SearchGoal::Repair {
            candidates.retain(|node| !relied_on.contains(node));
        } else {
            candidates.retain(|node| *node != self.me);
            // A logged promise may have been withdrawn by now, so only those of unreachable members count unconfirmed.
            relied_on.retain(|node| *node != self.me && !candidates.contains(node));
        }
        // A handover queries every member that keeps all paths. A repair leaves each of them to fetch its own copy.
        let mut always_queried = candidates.clone();
        always_queried.retain(|node| {
            self.policy(*node) == CopyPolicy::All
                && (goal != SearchGoal::Repair || *node == self.me)
        });
        // If this node may write the cache, so must its successor. A mere reader could make it drop the last copy.
        let mut trusted = candidates.clone();
        trusted.retain(|node| !self.may_write || self.may_both_write(*node));
        let others = self.members.keys().filter(|node| **node != self.me).count();
        PromiseSearch {
            goal,
            target_copies: match goal {
                SearchGoal::Repair | SearchGoal::Yield => self.target_copies(),
                // This is the usual target, but for a cluster without this node.
                SearchGoal::Evict => self.replicas.min(others).max(1),
                SearchGoal::Leave => 1,
            },
            relied_on: relied_on.len(),
            candidates,
            always_queried,
            trusted,
            replies: BTreeMap::new(),
        }
    }

    /// Returns the connected members that may accept a version, in the order in which they are queried. Members that
    /// keep all paths come first, then those that have promised it, are not paused, have it, or are near. Ties follow a
    /// hash ranking on which all members agree, so that they choose the same ones.
    fn rank_candidates(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        copies: &PromisedCopies,
        goal: SearchGoal,
    ) -> Vec<NodeId> {
        let mut holders = directory.holders(copies.nar);
        if goal == SearchGoal::Repair && directory.is_shared_nar(self.cache, copies.nar) {
            // Several paths have this NAR. Preferring members that store it for another would split this one's closure.
            holders.retain(|node| *node == self.me);
        }
        let willing = self.members.keys().copied().filter(|node| {
            let may_take =
                self.policy(*node) != CopyPolicy::Own || copies.promised_by.contains(node);
            *node == self.me || (may_take && self.is_connected(*node))
        });
        let push = self.first_push(directory, log, copies);
        let key = push.map_or_else(
            || copies.hash.as_bytes().to_vec(),
            PusherAndPushTime::placement_key,
        );
        let prefers_near = push.is_some_and(|push| self.is_new_and_near(push));
        let mut order = rank(&key, willing);
        order.sort_by_key(|node| {
            (
                self.policy(*node) != CopyPolicy::All,
                !copies.promised_by.contains(node),
                self.is_paused(*node),
                !holders.contains(node),
                prefers_near.then(|| self.tier(*node)),
            )
        });
        order
    }

    /// Returns the push in the version's record with the lowest id, so that all members choose the same one.
    fn first_push(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        copies: &PromisedCopies,
    ) -> Option<PusherAndPushTime> {
        let dots = directory.dots_of_version(self.cache, copies.hash, copies.nar);
        let dot = dots.into_iter().min()?;
        let Ok(Some(Record::Path(record))) = directory.record(log, dot) else {
            return None;
        };
        Some(PusherAndPushTime {
            by: dot.node,
            at: record.pushed_at(),
        })
    }

    /// Returns whether the push is recent and from this LAN. Only then do near members go first, since the nodes of one
    /// LAN agree on who is near. Later repairs may begin at any site, and need the ranking that all sites share.
    fn is_new_and_near(&self, push: PusherAndPushTime) -> bool {
        self.now.0.abs_diff(push.at.0) < NEW_FOR_SECONDS
            && self.is_connected(push.by)
            && self.tier(push.by) == SourceTier::Lan
    }
}

/// The push that decides on which members a version is placed.
#[derive(Clone, Copy)]
struct PusherAndPushTime {
    by: NodeId,
    at: UnixTime,
}

impl PusherAndPushTime {
    /// The ranking key consists of the pusher and the day. Paths with the same key go to the same members, so a closure
    /// is spread over few of them.
    fn placement_key(self) -> Vec<u8> {
        let day = self.at.0 / SECONDS_PER_DAY;
        [self.by.as_bytes().as_slice(), &day.to_le_bytes()].concat()
    }
}

/// Why a member looks for others that keep a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SearchGoal {
    /// The path has too few copies.
    Repair,
    /// The member needs the space. One successor is enough if no more have capacity, so that pushes can continue.
    Evict,
    /// The member has space, but does not want the path. It keeps the path until the others have all copies.
    Yield,
    /// The member leaves the cluster. It seeks only one successor, which then repairs the number of copies.
    Leave,
}

/// A member's reply to the request to keep a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum KeepReply {
    Promised,
    /// The member is fetching or checking the path.
    Working,
    NoCapacity,
    /// The member cannot accept the path now for another reason, or did not reply.
    Declined,
}

/// The state of the requests for one path. The node's `jobs/copies/requester.rs` and the simulator drive it: they query
/// [`next_members`](Self::next_members) and record each reply, until no member is left. No member is queried twice.
#[derive(Clone, Debug)]
pub struct PromiseSearch {
    goal: SearchGoal,
    target_copies: usize,
    /// The number of promises that count without being confirmed.
    relied_on: usize,
    /// The members to query, in order.
    candidates: Vec<NodeId>,
    /// The candidates that are queried even if there are enough copies.
    always_queried: Vec<NodeId>,
    /// The candidates that may be a successor.
    trusted: Vec<NodeId>,
    replies: BTreeMap<NodeId, KeepReply>,
}

impl PromiseSearch {
    /// Returns the members to query now. The list is empty when the search is over.
    pub fn next_members(&self) -> Vec<NodeId> {
        let is_unqueried = |node: &&NodeId| !self.replies.contains_key(node);
        let is_willing = |node: &NodeId| {
            matches!(
                self.replies.get(node),
                Some(KeepReply::Promised | KeepReply::Working)
            )
        };
        if let Some(node) = self.always_queried.iter().find(is_unqueried) {
            return vec![*node];
        }
        // A handover needs a successor, so the trusted members are queried one by one until one of them is willing.
        if self.goal != SearchGoal::Repair
            && !self.trusted.iter().any(is_willing)
            && let Some(node) = self.trusted.iter().find(is_unqueried)
        {
            return vec![*node];
        }
        let willing = self.candidates.iter().filter(|node| is_willing(node));
        let mut found = willing.count();
        // A leaving node does not rely on unconfirmed promises, because an offline member may never come back.
        if self.goal != SearchGoal::Leave {
            found += self.relied_on;
        }
        let missing = self.target_copies.saturating_sub(found);
        let unqueried = self.candidates.iter().filter(is_unqueried);
        unqueried.take(missing).copied().collect()
    }

    /// Records the reply of a member, which is then not queried again.
    pub fn record_reply(&mut self, node: NodeId, reply: KeepReply) {
        self.replies.insert(node, reply);
    }

    pub fn reply_of(&self, node: NodeId) -> Option<KeepReply> {
        self.replies.get(&node).copied()
    }

    pub fn has(&self, reply: KeepReply) -> bool {
        self.replies.values().any(|given| *given == reply)
    }

    /// Returns the members that have promised the version in their reply.
    pub fn confirmed_by(&self) -> impl Iterator<Item = NodeId> {
        let replies = self.replies.iter();
        replies.filter_map(|(node, reply)| (*reply == KeepReply::Promised).then_some(*node))
    }

    /// Returns the number of promises that count, including the unconfirmed ones that the search relies on.
    pub fn count_promises(&self) -> usize {
        self.relied_on + self.confirmed_by().count()
    }

    /// Returns whether the path has all the copies that were sought.
    pub fn is_complete(&self) -> bool {
        self.count_promises() >= self.target_copies
    }

    /// Returns a member that has confirmed its promise, and that the requester can rely on.
    pub fn successor(&self) -> Option<NodeId> {
        let has_promised = |node: &&NodeId| self.replies.get(node) == Some(&KeepReply::Promised);
        let is_working = |node: &NodeId| self.reply_of(*node) == Some(KeepReply::Working);
        let trusted = self.trusted.iter().find(has_promised);
        // A leaving node takes its copy away in any case, so it settles for any member unless a trusted one is coming.
        if self.goal == SearchGoal::Leave && !self.trusted.iter().any(is_working) {
            let untrusted = self.candidates.iter().find(has_promised);
            return trusted.or(untrusted).copied();
        }
        trusted.copied()
    }

    /// Returns the successor if this node may withdraw now: nobody is still fetching, and a `Yield` has all its copies.
    pub fn successor_of_handover(&self) -> Option<NodeId> {
        if self.has(KeepReply::Working) || (self.goal == SearchGoal::Yield && !self.is_complete()) {
            return None;
        }
        self.successor()
    }

    /// Returns whether the search lacks a successor only because no member that has promised may write the cache.
    pub fn is_missing_writer(&self) -> bool {
        self.successor().is_none() && self.has(KeepReply::Promised) && !self.has(KeepReply::Working)
    }
}

const SECONDS_PER_DAY: u64 = 24 * 60 * 60;
/// How long a push counts as new, which is long enough to make the first copies of a large one.
const NEW_FOR_SECONDS: u64 = 15 * 60;
