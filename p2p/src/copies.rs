//! Decides who keeps a path, and who may let go of it.
//!
//! A copy counts only while a member promises it in its log. Announcements of held NARs are hints
//! for downloads, and for whom to ask first.
//!
//! - Every member that stores a path repairs it: it asks the members in the order of their rank
//!   until enough have promised ([`Search`]). All ask the same ones, so nothing is copied twice.
//! - A member promises only what it has checked and has [`Room`] for, and says so before bytes move.
//! - It withdraws a promise only after another member has confirmed its own
//!   ([`handover`](crate::handover)).
//! - The promises of a member that has given no sign of life for [`LAPSE_AFTER`] do not count.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_store::StorePathHash;
use serde::{Deserialize, Serialize};

use crate::directory::Directory;
use crate::ids::{CacheId, NodeId};
use crate::membership::time::UnixTime;
use crate::placement::rank;
use crate::record::{BuildTag, NarTag};

pub use crate::copies::room::Room;

mod room;

/// How often a running member gives a sign of life.
pub const PRESENCE_EVERY: Duration = Duration::from_secs(24 * 60 * 60);
/// Promises lapse this long after the last sign of life, so after an absence of a week at least.
pub const LAPSE_AFTER: Duration = Duration::from_secs(8 * 24 * 60 * 60);

/// The members that may keep the paths of one cache, as one node sees them at one time.
#[derive(Clone, Debug)]
pub struct Roster {
    me: NodeId,
    cache: CacheId,
    replicas: usize,
    may_write: bool,
    members: BTreeMap<NodeId, Member>,
}

#[derive(Clone, Copy, Debug)]
struct Member {
    is_connected: bool,
    has_lapsed: bool,
    may_write: bool,
    is_older: bool,
}

/// The copies of one build of a path.
#[derive(Clone, Debug)]
pub struct Copies {
    build: BuildTag,
    nar: NarTag,
    /// The members whose promise counts.
    pub promised_by: Vec<NodeId>,
}

impl Roster {
    /// The roster of `me`, which is connected to `connected` and wants `replicas` copies.
    pub fn new(
        directory: &Directory,
        cache: CacheId,
        (me, connected): (NodeId, &[NodeId]),
        replicas: usize,
        now: UnixTime,
    ) -> Roster {
        let mut roster = Roster {
            me,
            cache,
            replicas,
            may_write: false,
            members: BTreeMap::new(),
        };
        let Some(config) = directory.cache(cache) else {
            return roster;
        };
        let name = &config.genesis.name;
        for certificate in directory.members() {
            let node = certificate.node;
            let Some(scopes) = directory.scopes(node) else {
                continue;
            };
            let may_write = scopes.may_write(name);
            roster.may_write |= node == me && may_write;
            let presence = directory.presence(node);
            let is_temporary = presence.is_some_and(|presence| presence.is_temporary);
            if !directory.is_current(node) || is_temporary || !(may_write || scopes.may_read(name))
            {
                continue;
            }
            let is_connected = node == me || connected.contains(&node);
            // A time far in the future comes from a wrong clock.
            let is_silent = presence
                .is_some_and(|presence| presence.at.0.abs_diff(now.0) > LAPSE_AFTER.as_secs());
            let member = Member {
                is_connected,
                has_lapsed: is_silent && !is_connected,
                may_write,
                is_older: presence.is_none() && node != me,
            };
            roster.members.insert(node, member);
        }
        roster
    }

    /// How many copies a path should have.
    pub fn wanted(&self) -> usize {
        self.replicas.min(self.members.len()).max(1)
    }

    /// Whether the promises of `node` count.
    pub fn counts(&self, node: NodeId) -> bool {
        self.members
            .get(&node)
            .is_some_and(|member| !member.has_lapsed)
    }

    /// Whether `node` runs a version that writes no promises into its log.
    pub fn is_older(&self, node: NodeId) -> bool {
        self.members
            .get(&node)
            .is_some_and(|member| member.is_older)
    }

    /// Whether `node` and this node may both write the cache.
    pub fn both_write(&self, node: NodeId) -> bool {
        self.may_write
            && self
                .members
                .get(&node)
                .is_some_and(|member| member.may_write)
    }

    /// The copies of a build. `older` are the members of older versions that have confirmed one.
    pub fn copies(
        &self,
        directory: &Directory,
        hash: &StorePathHash,
        nar: NarTag,
        older: &[NodeId],
    ) -> Copies {
        let build = BuildTag::of(hash, nar);
        let older = older.iter().copied().filter(|node| self.is_older(*node));
        let all = directory.promisers(self.cache, build).chain(older);
        let promised_by = all.filter(|node| self.counts(*node)).collect();
        Copies {
            build,
            nar,
            promised_by,
        }
    }

    /// Whether a build has fewer copies than it should.
    pub fn lacks(&self, copies: &Copies) -> bool {
        copies.promised_by.len() < self.wanted()
    }

    /// Whether this node may evict its copy: another member promises the build, and it does not.
    pub fn may_evict(&self, copies: &Copies) -> bool {
        !copies.promised_by.is_empty() && !copies.promised_by.contains(&self.me)
    }

    /// Whether this node should take a copy at the request of `asker`, room permitting. A member
    /// that only reads cannot make others store more than the cluster wants.
    pub fn is_due(&self, copies: &Copies, asker: NodeId, asker_may_write: bool) -> bool {
        let others = copies
            .promised_by
            .iter()
            .filter(|node| **node != asker && **node != self.me);
        self.counts(self.me) && (asker_may_write || others.count() < self.wanted())
    }

    /// Begins to look for members that keep a build.
    pub fn search(&self, directory: &Directory, copies: Copies, goal: Goal) -> Search {
        let is_repair = goal == Goal::Repair;
        let holders = directory.holders(copies.nar);
        let reachable = self
            .members
            .iter()
            .filter(|(_, member)| member.is_connected);
        let mut candidates = rank(copies.build.0.as_bytes(), reachable.map(|(node, _)| *node));
        let mut relied_on = copies.promised_by.clone();
        if is_repair {
            candidates.retain(|node| !relied_on.contains(node));
        } else {
            candidates.retain(|node| *node != self.me);
            // A log may be behind, so those who can be asked must confirm.
            relied_on.retain(|node| *node != self.me && !candidates.contains(node));
        }
        // Members that have the bytes come first, and then those whose promises all can see.
        candidates.sort_by_key(|node| {
            let has_bytes = *node == self.me || holders.contains(node);
            (
                !copies.promised_by.contains(node),
                !has_bytes,
                self.is_older(*node),
            )
        });
        let others = self.members.keys().filter(|node| **node != self.me).count();
        // A member that only reads could otherwise make a writer drop the last copy.
        let is_trusted = |node: &NodeId| !self.may_write || self.both_write(*node);
        Search {
            goal,
            wanted: match goal {
                Goal::Repair => self.wanted(),
                Goal::Evict => self.replicas.min(others).max(1),
                Goal::Leave => 1,
            },
            relied_on: relied_on.len(),
            trusted: candidates.iter().copied().filter(is_trusted).collect(),
            candidates,
            answers: BTreeMap::new(),
        }
    }
}

/// Why a member looks for others that keep a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// The path lacks copies.
    Repair,
    /// The member needs the room.
    Evict,
    /// The member leaves. Its successor makes the other copies.
    Leave,
}

/// A member's answer to the request to keep a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Answer {
    /// It has the path, and its promise is on disk.
    Promised,
    /// It is fetching or checking the path.
    Working,
    /// It has no room.
    NoRoom,
    /// It cannot take the path now for another reason, or did not answer.
    Declined,
}

/// The requests for one path, from the first to the last.
#[derive(Clone, Debug)]
pub struct Search {
    goal: Goal,
    wanted: usize,
    /// Promises that count without being confirmed.
    relied_on: usize,
    /// The members to ask, in order.
    candidates: Vec<NodeId>,
    /// The candidates that may be a successor.
    trusted: Vec<NodeId>,
    answers: BTreeMap<NodeId, Answer>,
}

impl Search {
    /// The members to ask now. Empty when the search is over.
    pub fn to_ask(&self) -> Vec<NodeId> {
        let is_unasked = |node: &&NodeId| !self.answers.contains_key(node);
        let is_willing = |node: &NodeId| {
            matches!(
                self.answers.get(node),
                Some(Answer::Promised | Answer::Working)
            )
        };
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
        // A member that is away may never come back.
        if self.goal != Goal::Leave {
            found += self.relied_on;
        }
        let unasked = self.candidates.iter().filter(is_unasked);
        unasked
            .take(self.wanted.saturating_sub(found))
            .copied()
            .collect()
    }

    /// Notes the answer of a member.
    pub fn answered(&mut self, node: NodeId, answer: Answer) {
        self.answers.insert(node, answer);
    }

    /// Whether any member has given this answer.
    pub fn has(&self, answer: Answer) -> bool {
        self.answers.values().any(|given| *given == answer)
    }

    /// The number of promises that count, those relied on included.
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

    /// A member that has confirmed its promise, so that the asker may withdraw its own.
    pub fn successor(&self) -> Option<NodeId> {
        let has_promised = |node: &&NodeId| self.answers.get(node) == Some(&Answer::Promised);
        let trusted = self.trusted.iter().find(has_promised);
        if self.goal == Goal::Leave {
            return trusted
                .or(self.candidates.iter().find(has_promised))
                .copied();
        }
        trusted.copied()
    }
}
