//! Simulated members request promises, hand over their own, and evict paths.

use std::collections::BTreeSet;
use std::collections::btree_map::Entry;

use attic_p2p::copies::{
    CacheMembers, KeepReply, LocalNodeState, PromisedCopies, SearchGoal, ShortfallReasons,
    StorageCapacity,
};
use attic_p2p::handover::PathHandover;
use attic_p2p::ids::NodeId;
use attic_p2p::log::MemoryLog;
use attic_p2p::record::Record;

use crate::copies::member::MemberRunState;
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::copies::{CopySimulation, LEN, Mutant, PendingSearch, REPLICAS};

impl CopySimulation {
    pub(super) fn shortfalls(&self, at: usize, path: SimulatedPath) -> Vec<ShortfallReasons> {
        let member = &self.members[at];
        member
            .announced(path)
            .into_iter()
            .map(|build| self.count_copies(at, build))
            .filter_map(|(cache_members, copies)| {
                cache_members.shortfall(member.directory(), &member.logs.log, &copies)
            })
            .collect()
    }

    /// Begins to hand over the promises that take too much of the size cap.
    pub(super) fn hand_over(&mut self, at: usize) {
        if self.members[at].cap.is_none() || !self.members[at].handovers.is_empty() {
            return;
        }
        let mut builds = self.members[at].stored();
        builds.retain(|build| self.members[at].is_promised(*build));
        for _ in 0..self.capacity(at).excess_bytes(0).div_ceil(LEN) {
            if builds.is_empty() {
                return;
            }
            let build = builds.swap_remove(self.random.below(builds.len() as u64) as usize);
            self.begin_handover(at, build, SearchGoal::Evict);
        }
    }

    pub(super) fn begin_handover(&mut self, at: usize, build: SimulatedVersion, goal: SearchGoal) {
        if let Entry::Vacant(entry) = self.members[at].handovers.entry(build.path) {
            entry.insert(PathHandover::restored(true)).begin_request();
            self.begin_search(at, build, goal);
        }
    }

    /// Stops promising, and looks for a successor for each path that needs one.
    pub(super) fn begin_leaving(&mut self, at: usize) {
        let connected = self.connected(at);
        let mut duties = BTreeSet::new();
        for stored in self.members[at].stored() {
            let path = stored.path;
            let member = &self.members[at];
            let directory = member.directory();
            let nar = self.cache_members(at, path).version_to_copy(
                directory,
                &member.logs.log,
                path.hash,
                stored.nar,
            );
            let build = SimulatedVersion { path, nar };
            let (_, copies) = self.count_copies(at, build);
            let is_sole = !copies
                .promised_by
                .iter()
                .any(|node| connected.contains(node));
            if !member.is_announced(build) {
                // Nobody can take it, so the member stays.
                if member.keeps(path) && directory.removal_reason(path.cache, path.hash).is_none() {
                    duties.insert(path);
                }
            } else if is_sole || self.must_keep(at, stored) {
                duties.insert(path);
                self.begin_search(at, build, SearchGoal::Leave);
            }
        }
        self.members[at].paths_to_hand_over = Some(duties);
    }

    /// Takes one step of a search: a member replies, the reply arrives, or the search ends.
    pub(super) fn advance_search(&mut self, index: usize) {
        let mut pending = self.searches.swap_remove(index);
        if let Some((node, reply)) = pending.reply.take() {
            pending.search.record_reply(node, reply);
        } else if let Some(node) = pending.search.next_members().first() {
            pending.reply = Some((*node, self.request_promise(&pending, *node)));
        } else {
            self.end_search(&pending);
            return;
        }
        self.searches.push(pending);
    }

    /// Evicts until the path fits. Returns whether it does.
    pub(super) fn evict_until_fits(&mut self, at: usize, path: SimulatedPath) -> bool {
        let member = &self.members[at];
        if member.has_full_disk() {
            return false;
        }
        let is_full = member
            .cap
            .is_some_and(|cap| member.rows.len() as u64 * LEN >= cap);
        !is_full || member.rows.contains_key(&path) || self.evict(at)
    }

    /// Evicts one path. Returns whether it could.
    pub(super) fn evict(&mut self, at: usize) -> bool {
        let mut stored = self.members[at].stored().into_iter();
        let found =
            stored.find(|build| !self.must_keep(at, *build) || self.finds_in_bucket(at, *build));
        let Some(SimulatedVersion { path, .. }) = found else {
            return false;
        };
        self.log_step(format!("{at} evicts {path}"));
        self.members[at].delete(path);
        true
    }

    pub(super) fn begin_search(&mut self, at: usize, build: SimulatedVersion, goal: SearchGoal) {
        if self
            .searches
            .iter()
            .any(|pending| pending.at == at && pending.build == build && pending.goal == goal)
        {
            return;
        }
        let (cache_members, copies) = self.count_copies(at, build);
        let logs = &self.members[at].logs;
        let search = if self.has_mutant(Mutant::PlacesByPath) {
            // Without the record, the pusher and the day are unknown.
            cache_members.start_search(&logs.directory, &MemoryLog::default(), &copies, goal)
        } else {
            cache_members.start_search(&logs.directory, &logs.log, &copies, goal)
        };
        let frontiers = logs
            .directory
            .frontiers(build.path.cache, &[build.path.hash]);
        self.searches.push(PendingSearch {
            at,
            build,
            goal,
            search,
            frontiers,
            reply: None,
        });
    }

    fn end_search(&mut self, pending: &PendingSearch) {
        let PendingSearch { at, build, .. } = *pending;
        let path = build.path;
        let successor = pending.search.successor();
        let is_moving = pending.search.has(KeepReply::Working);
        match pending.goal {
            SearchGoal::Repair => {}
            SearchGoal::Evict | SearchGoal::Yield => {
                self.end_handover(at, build, pending.search.successor_of_handover());
                if is_moving && self.has_mutant(Mutant::EvictsUnconfirmed) {
                    self.members[at].delete(path);
                }
            }
            SearchGoal::Leave if successor.is_some() => {
                if let Some(duties) = &mut self.members[at].paths_to_hand_over {
                    duties.remove(&path);
                }
            }
            // A leaving member retries, but gives up eventually.
            SearchGoal::Leave if is_moving && self.random.chance(0.95) => {
                self.begin_search(at, build, SearchGoal::Leave)
            }
            SearchGoal::Leave => {}
        }
    }

    fn end_handover(&mut self, at: usize, build: SimulatedVersion, successor: Option<NodeId>) {
        let path = build.path;
        let cache_members = self.cache_members(at, path);
        let member = &mut self.members[at];
        let Some(mut handover) = member.handovers.remove(&path) else {
            return;
        };
        handover.record_reply(successor);
        if !handover.must_keep(false, |node| cache_members.is_counted(node)) {
            member.append(vec![Record::Withdraw(build.promises())]);
            self.log_step(format!("{at} has handed {path} over"));
        }
    }

    fn must_keep(&self, at: usize, build: SimulatedVersion) -> bool {
        let member = &self.members[at];
        if member.is_promised(build) {
            return true;
        }
        let (cache_members, copies) = self.count_copies(at, build);
        cache_members.must_keep(member.directory(), &copies)
    }

    pub(super) fn capacity(&self, at: usize) -> StorageCapacity {
        let member = &self.members[at];
        let stored = member.stored().into_iter();
        let protected = stored.filter(|build| self.must_keep(at, *build)).count();
        StorageCapacity {
            cap: member.cap,
            used: member.rows.len() as u64 * LEN,
            protected: (protected + member.fetching.len()) as u64 * LEN,
            disk: u64::MAX,
            free: if member.has_full_disk() { 0 } else { u64::MAX },
        }
    }

    pub(super) fn cache_members(&self, at: usize, path: SimulatedPath) -> CacheMembers {
        let member = &self.members[at];
        let viewpoint = LocalNodeState {
            me: member.logs.id,
            connected: self.connected(at),
            tiers: Default::default(),
            replicas: REPLICAS,
            policy: self.policy(at),
            has_bucket: self.has_troubles,
            now: self.now,
        };
        CacheMembers::new(member.directory(), path.cache, viewpoint)
    }

    pub(super) fn count_copies(
        &self,
        at: usize,
        build: SimulatedVersion,
    ) -> (CacheMembers, PromisedCopies) {
        let SimulatedVersion { path, nar } = build;
        let directory = self.members[at].directory();
        let cache_members = self.cache_members(at, path);
        let mut copies = cache_members.copies(directory, path.hash, nar);
        if self.has_mutant(Mutant::HintsCount) {
            copies.promised_by = directory.holders(nar);
            copies
                .promised_by
                .retain(|node| cache_members.is_counted(*node));
        }
        (cache_members, copies)
    }

    fn connected(&self, at: usize) -> Vec<NodeId> {
        let mut connected = Vec::new();
        for (other, member) in self.members.iter().enumerate() {
            let is_believed =
                self.has_mutant(Mutant::NeverLapses) && member.state == MemberRunState::Off;
            if other != at && (member.state == MemberRunState::Running || is_believed) {
                connected.push(member.logs.id);
            }
        }
        connected
    }
}
