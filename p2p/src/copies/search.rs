//! Chooses the members from which to request a *promise* to keep a path, until it has enough copies. It does no I/O.
//!
//! A *successor* is a member whose confirmed promise lets the requester withdraw its own, in a *handover*.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::copies::cache_members::{CacheMembers, Copies};
use crate::directory::Directory;
use crate::fetch::Tier;
use crate::ids::NodeId;
use crate::log::Log;
use crate::membership::time::UnixTime;
use crate::placement::rank;
use crate::record::{CopyPolicy, Record};

impl CacheMembers {
    /// Starts a search for members that will keep one version of a path.
    pub fn search(
        &self,
        directory: &Directory,
        log: &impl Log,
        copies: &Copies,
        goal: Goal,
    ) -> Search {
        let mut candidates = self.order(directory, log, copies, goal);
        let mut relied_on = copies.promised_by.clone();
        if goal == Goal::Repair {
            candidates.retain(|node| !relied_on.contains(node));
        } else {
            candidates.retain(|node| *node != self.me);
            // A logged promise may have been withdrawn by now, so the reachable members must confirm theirs.
            relied_on.retain(|node| *node != self.me && !candidates.contains(node));
        }
        // Outside a handover, a member that keeps all paths fetches its copy without a request from others.
        let mut always_asked = candidates.clone();
        always_asked.retain(|node| {
            self.policy(*node) == CopyPolicy::All && (goal != Goal::Repair || *node == self.me)
        });
        // A writer trusts only writers. A read-only member could otherwise make it drop the last copy.
        let mut trusted = candidates.clone();
        trusted.retain(|node| !self.may_write || self.both_write(*node));
        let others = self.members.keys().filter(|node| **node != self.me).count();
        Search {
            goal,
            wanted: match goal {
                Goal::Repair | Goal::Yield => self.wanted(),
                Goal::Evict => self.replicas.min(others).max(1),
                Goal::Leave => 1,
            },
            relied_on: relied_on.len(),
            candidates,
            always_asked,
            trusted,
            answers: BTreeMap::new(),
        }
    }

    /// The connected members that may accept a version, in the order in which they are queried.
    fn order(
        &self,
        directory: &Directory,
        log: &impl Log,
        copies: &Copies,
        goal: Goal,
    ) -> Vec<NodeId> {
        let mut holders = directory.holders(copies.nar);
        if goal == Goal::Repair && directory.is_shared_nar(self.cache, copies.nar) {
            // Several paths have this NAR. Preferring the holder of another would separate this path from its closure.
            holders.retain(|node| *node == self.me || self.is_older(*node));
        }
        let willing = self.members.keys().copied().filter(|node| {
            let may_take =
                self.policy(*node) != CopyPolicy::Own || copies.promised_by.contains(node);
            *node == self.me || (may_take && self.is_connected(*node))
        });
        let push = self.first_push(directory, log, copies);
        let key = push.map_or_else(|| copies.hash.as_bytes().to_vec(), Push::placement_key);
        let prefers_near = push.is_some_and(|push| self.is_new_and_near(push));
        let mut order = rank(&key, willing);
        order.sort_by_key(|node| {
            (
                self.policy(*node) != CopyPolicy::All,
                !copies.promised_by.contains(node),
                self.is_paused(*node),
                !holders.contains(node),
                prefers_near.then(|| self.tier(*node)),
                // Legacy members come last: they log no promises, so others cannot see their copies.
                self.is_older(*node),
            )
        });
        order
    }

    fn first_push(&self, directory: &Directory, log: &impl Log, copies: &Copies) -> Option<Push> {
        let dots = directory.dots_of_build(self.cache, copies.hash, copies.nar);
        let dot = dots.into_iter().min()?;
        let Ok(Some(Record::Path(record))) = directory.record(log, dot) else {
            return None;
        };
        Some(Push {
            by: dot.node,
            at: record.pushed_at(),
        })
    }

    /// Whether the push is recent and from a neighbour, so that near members are queried first. The pusher's neighbours
    /// agree on which members are near. Later repairs may begin at any site, and need the ranking that all sites share.
    fn is_new_and_near(&self, push: Push) -> bool {
        self.now.0.abs_diff(push.at.0) < NEW_FOR_SECONDS
            && self.is_connected(push.by)
            && self.tier(push.by) == Tier::Lan
    }
}

/// The push that decides on which members a version is placed.
#[derive(Clone, Copy)]
struct Push {
    by: NodeId,
    at: UnixTime,
}

impl Push {
    /// The ranking key consists of the pusher and the day. Paths with the same key go to the same members, so a closure
    /// is spread over few of them.
    fn placement_key(self) -> Vec<u8> {
        let day = self.at.0 / SECONDS_A_DAY;
        [self.by.as_bytes().as_slice(), &day.to_le_bytes()].concat()
    }
}

/// Why a member looks for others that keep a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The path has too few copies.
    Repair,
    /// The member needs the space. If too few others have any, the path is left with fewer copies, so that pushes can
    /// continue.
    Evict,
    /// The member has space, but does not want the path. It keeps the path until the others have all copies.
    Yield,
    /// The member leaves. Its successor makes the other copies.
    Leave,
}

/// A member's reply to the request to keep a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// The member has the path, and its promise is on disk.
    Promised,
    /// The member is fetching or checking the path.
    Working,
    /// The member has no capacity for the path.
    NoRoom,
    /// The member cannot accept the path now for another reason, or did not reply.
    Declined,
}

/// The state of the requests for one path. The node's `jobs/copies/requester.rs` and the simulator drive it: they query
/// [`next_members`](Self::next_members) and record each reply, until no member is left. No member is queried twice.
#[derive(Clone, Debug)]
pub struct Search {
    goal: Goal,
    wanted: usize,
    /// The number of promises that count without being confirmed.
    relied_on: usize,
    /// The members to query, in order.
    candidates: Vec<NodeId>,
    /// The candidates that are queried even if there are enough copies.
    always_asked: Vec<NodeId>,
    /// The candidates that may be a successor.
    trusted: Vec<NodeId>,
    answers: BTreeMap<NodeId, Answer>,
}

impl Search {
    /// The members to query now. The list is empty when the search is over.
    pub fn to_ask(&self) -> Vec<NodeId> {
        let is_unasked = |node: &&NodeId| !self.answers.contains_key(node);
        let is_willing = |node: &NodeId| {
            matches!(
                self.answers.get(node),
                Some(Answer::Promised | Answer::Working)
            )
        };
        if let Some(node) = self.always_asked.iter().find(is_unasked) {
            return vec![*node];
        }
        if self.goal != Goal::Repair
            && !self.trusted.iter().any(is_willing)
            && let Some(node) = self.trusted.iter().find(is_unasked)
        {
            return vec![*node];
        }
        let mut found = self
            .candidates
            .iter()
            .filter(|node| is_willing(node))
            .count();
        // A leaving node does not rely on unconfirmed promises, because an offline member may never come back.
        if self.goal != Goal::Leave {
            found += self.relied_on;
        }
        let unasked = self.candidates.iter().filter(is_unasked);
        unasked
            .take(self.wanted.saturating_sub(found))
            .copied()
            .collect()
    }

    /// Records the reply of a member.
    pub fn answered(&mut self, node: NodeId, answer: Answer) {
        self.answers.insert(node, answer);
    }

    /// The reply of a member, if it was queried.
    pub fn answer_of(&self, node: NodeId) -> Option<Answer> {
        self.answers.get(&node).copied()
    }

    /// Whether any member has given this reply.
    pub fn has(&self, answer: Answer) -> bool {
        self.answers.values().any(|given| *given == answer)
    }

    /// The number of promises that count, including the unconfirmed ones that the search relies on.
    pub fn promises(&self) -> usize {
        self.relied_on
            + self
                .answers
                .values()
                .filter(|given| **given == Answer::Promised)
                .count()
    }

    /// Whether the path has all the copies that were sought.
    pub fn is_complete(&self) -> bool {
        self.promises() >= self.wanted
    }

    /// A member that has confirmed its promise, and that the requester can rely on.
    pub fn successor(&self) -> Option<NodeId> {
        let has_promised = |node: &&NodeId| self.answers.get(node) == Some(&Answer::Promised);
        let trusted = self.trusted.iter().find(has_promised);
        if self.goal == Goal::Leave
            && !self
                .trusted
                .iter()
                .any(|node| self.answer_of(*node) == Some(Answer::Working))
        {
            return trusted
                .or(self.candidates.iter().find(has_promised))
                .copied();
        }
        trusted.copied()
    }

    /// The [`successor`](Self::successor), if the requester may withdraw its promise now.
    pub fn successor_of_handover(&self) -> Option<NodeId> {
        if self.has(Answer::Working) || (self.goal == Goal::Yield && !self.is_complete()) {
            return None;
        }
        self.successor()
    }

    /// Whether a member would be the successor if it could write the cache.
    pub fn lacks_writer(&self) -> bool {
        self.successor().is_none() && self.has(Answer::Promised) && !self.has(Answer::Working)
    }
}

const SECONDS_A_DAY: u64 = 24 * 60 * 60;
/// A push counts as new for long enough to make the first copies of a large one.
const NEW_FOR_SECONDS: u64 = 15 * 60;
