//! Asks for promises and gives them, copies paths and evicts them.
//!
//! The older member has no size cap, and sees to the copies of all that it stores.

use std::time::Duration;

use attic_p2p::copies::{Answer, Copies, Goal, LAPSE_AFTER, Room, Roster};
use attic_p2p::handover::Handover;
use attic_p2p::ids::NodeId;
use attic_p2p::record::{PathRecord, Record};

use crate::copies::member::{Path, Row, State};
use crate::copies::{Errand, LEN, Mutant, REPLICAS, World};

impl World {
    /// Begins the searches for the stored paths that lack copies.
    pub(super) fn repair(&mut self, at: usize) {
        for path in self.members[at].stored() {
            let member = &self.members[at];
            if self.is(Mutant::OnlyPusherRepairs) && member.own_record(path).is_none() {
                continue;
            }
            let (roster, copies) = self.census(at, path);
            if member.is_announced(path) && roster.lacks(&copies) {
                self.begin(at, path, Goal::Repair);
            }
        }
    }

    /// Begins to hand over the promises that take too much of the size cap.
    pub(super) fn hand_over(&mut self, at: usize) {
        if !self.members[at].handovers.is_empty() {
            return;
        }
        let mut paths = self.members[at].stored();
        paths.retain(|path| self.members[at].is_promised(*path));
        for _ in 0..self.room(at).excess(0).div_ceil(LEN) {
            if paths.is_empty() {
                return;
            }
            let path = paths.swap_remove(self.random.below(paths.len() as u64) as usize);
            let mut handover = Handover::restored(true);
            handover.request();
            self.members[at].handovers.insert(path, handover);
            self.begin(at, path, Goal::Evict);
        }
    }

    /// Stops promising, and looks for a successor for each path that needs one.
    pub(super) fn begin_leaving(&mut self, at: usize) {
        let connected = self.connected(at);
        let mut duties = self.members[at].stored();
        duties.retain(|path| {
            let (_, copies) = self.census(at, *path);
            let is_sole = !copies
                .promised_by
                .iter()
                .any(|node| connected.contains(node));
            self.members[at].is_announced(*path) && (is_sole || self.binds(at, *path))
        });
        for path in &duties {
            self.begin(at, *path, Goal::Leave);
        }
        self.members[at].duties = Some(duties.into_iter().collect());
    }

    /// Takes one step of a search: a member answers, the answer arrives, or the search ends.
    pub(super) fn advance(&mut self, place: usize) {
        let mut errand = self.errands.swap_remove(place);
        if let Some((node, answer)) = errand.answer.take() {
            errand.search.answered(node, answer);
        } else if let Some(node) = errand.search.to_ask().first() {
            errand.answer = Some((*node, self.ask(&errand, *node)));
        } else {
            self.end(&errand);
            return;
        }
        self.errands.push(errand);
    }

    /// Completes one of the copies that a member is fetching. Returns whether there was one.
    pub(super) fn finish_fetch(&mut self, at: usize) -> bool {
        let Some((path, record)) = self.members[at].fetching.pop_first() else {
            return false;
        };
        if self.download(at, path, record) {
            self.promise(at, path);
        }
        true
    }

    /// Returns whether the path is stored afterwards.
    pub(super) fn download(&mut self, at: usize, path: Path, record: PathRecord) -> bool {
        let has_source = self
            .running()
            .iter()
            .any(|from| self.members[*from].has_nar(path.nar));
        if !has_source || !self.members[at].accepts(path, &record) {
            return false;
        }
        self.moves += u64::from(!self.members[at].has_nar(path.nar));
        if !self.make_room(at, path) {
            return false;
        }
        let member = &mut self.members[at];
        if !member.has_whole(path) {
            member.rows.insert(path, Row::of(record));
            member.append(vec![Record::Hold(vec![path.nar])]);
            self.tell(format!("{at} stores {path}"));
        }
        true
    }

    /// Evicts until the path fits. Returns whether it does.
    pub(super) fn make_room(&mut self, at: usize, path: Path) -> bool {
        let member = &self.members[at];
        let is_full = member
            .cap
            .is_some_and(|cap| member.rows.len() as u64 * LEN >= cap);
        !is_full || member.rows.contains_key(&path) || self.evict(at)
    }

    /// Evicts one path. Returns whether it could.
    pub(super) fn evict(&mut self, at: usize) -> bool {
        let mut stored = self.members[at].stored().into_iter();
        let Some(path) = stored.find(|path| !self.binds(at, *path)) else {
            return false;
        };
        self.tell(format!("{at} evicts {path}"));
        self.members[at].delete(path);
        true
    }

    fn begin(&mut self, at: usize, path: Path, goal: Goal) {
        if self
            .errands
            .iter()
            .any(|errand| errand.at == at && errand.path == path && errand.goal == goal)
        {
            return;
        }
        let (roster, copies) = self.census(at, path);
        let search = roster.search(self.members[at].directory(), copies, goal);
        let frontiers = self.members[at]
            .directory()
            .frontiers(path.cache, &[path.hash]);
        self.errands.push(Errand {
            at,
            path,
            goal,
            search,
            frontiers,
            answer: None,
        });
    }

    fn end(&mut self, errand: &Errand) {
        let Errand { at, path, .. } = *errand;
        let successor = errand.search.successor();
        let is_moving = errand.search.has(Answer::Working);
        match errand.goal {
            Goal::Repair => {}
            Goal::Evict if is_moving => {
                self.end_handover(at, path, None);
                if self.is(Mutant::EvictsUnconfirmed) {
                    self.members[at].delete(path);
                }
            }
            Goal::Evict => self.end_handover(at, path, successor),
            Goal::Leave if successor.is_some() => {
                if let Some(duties) = &mut self.members[at].duties {
                    duties.remove(&path);
                }
            }
            Goal::Leave if is_moving && self.members[at].is_announced(path) => {
                self.begin(at, path, Goal::Leave)
            }
            Goal::Leave => {}
        }
    }

    fn end_handover(&mut self, at: usize, path: Path, successor: Option<NodeId>) {
        let (roster, _) = self.census(at, path);
        let member = &mut self.members[at];
        let Some(mut handover) = member.handovers.remove(&path) else {
            return;
        };
        handover.responded(successor);
        if !handover.must_keep(false, |node| roster.counts(node)) {
            member.append(vec![Record::Withdraw(path.promises())]);
            self.tell(format!("{at} has handed {path} over"));
        }
    }

    fn ask(&mut self, errand: &Errand, node: NodeId) -> Answer {
        let mut running = self.running().into_iter();
        let Some(to) = running.find(|to| self.members[*to].logs.id == node) else {
            return Answer::Declined;
        };
        let has_older = self.members[to].is_older || self.members[errand.at].is_older;
        if has_older && errand.goal != Goal::Repair {
            self.fetch_logs(to, errand.at);
        }
        let answer = if self.members[to].duties.is_some() {
            Answer::Declined
        } else if self.members[to].is_older {
            self.answer_as_older(to, errand)
        } else {
            self.answer(to, errand)
        };
        let Errand { at, path, goal, .. } = errand;
        self.tell(format!("{at} asks {to} for {path} ({goal:?}): {answer:?}"));
        answer
    }

    fn answer(&mut self, at: usize, errand: &Errand) -> Answer {
        let path = errand.path;
        let is_handover = errand.goal != Goal::Repair;
        if is_handover && self.members[errand.at].is_older {
            self.members[at].confirmed.remove(&path);
        }
        let (roster, copies) = self.census(at, path);
        let member = &self.members[at];
        if !roster.is_due(&copies, self.members[errand.at].logs.id, true) {
            return Answer::Declined;
        }
        if member.fetching.contains_key(&path) {
            return Answer::Working;
        }
        let has_room = self.is(Mutant::PromisesWithoutRoom) || self.room(at).takes(LEN);
        if !member.rows.contains_key(&path) {
            let record = member
                .find(path)
                .or_else(|| self.ask_for_record(at, errand.at, path));
            let Some(record) = record else {
                return Answer::Declined;
            };
            if !has_room {
                return Answer::NoRoom;
            }
            self.members[at].fetching.insert(path, record);
            return Answer::Working;
        }
        let is_promised = member.is_promised(path);
        if !is_promised && !has_room {
            return Answer::NoRoom;
        }
        if (is_handover || !is_promised) && !member.has_whole(path) {
            self.members[at].scrub();
            return Answer::Working;
        }
        let key = (path.cache, path.hash);
        let is_behind = !member
            .directory()
            .can_take_over(key, path.nar, &errand.frontiers);
        if is_handover && is_behind && !self.is(Mutant::ConfirmsWhileBehind) {
            self.fetch_logs(at, errand.at);
            return Answer::Working;
        }
        if self.promise(at, path) {
            Answer::Promised
        } else {
            Answer::Declined
        }
    }

    fn answer_as_older(&mut self, at: usize, errand: &Errand) -> Answer {
        let path = errand.path;
        let member = &mut self.members[at];
        if member.rows.contains_key(&path) {
            let confirmation = (member.logs.id, self.now);
            self.members[errand.at].confirmed.insert(path, confirmation);
            return Answer::Promised;
        }
        let record = member.find(path);
        self.members[errand.at].confirmed.remove(&path);
        let Some(record) = record else {
            return Answer::Declined;
        };
        self.members[at].fetching.insert(path, record);
        Answer::Working
    }

    /// Returns whether the promise is in the log.
    fn promise(&mut self, at: usize, path: Path) -> bool {
        let member = &mut self.members[at];
        let mut handover = member.handovers.get(&path).copied().unwrap_or_default();
        if member.duties.is_some() || !handover.promise() {
            return false;
        }
        if !member.is_promised(path) {
            member.append(vec![Record::Promise(path.promises())]);
        }
        true
    }

    fn binds(&self, at: usize, path: Path) -> bool {
        let member = &self.members[at];
        let (roster, copies) = self.census(at, path);
        member.is_older || (member.is_announced(path) && !roster.may_evict(&copies))
    }

    fn room(&self, at: usize) -> Room {
        let member = &self.members[at];
        let bound = member
            .rows
            .keys()
            .filter(|path| self.binds(at, **path))
            .count();
        Room {
            cap: member.cap,
            used: member.rows.len() as u64 * LEN,
            bound: (bound + member.fetching.len()) as u64 * LEN,
            disk: u64::MAX,
            free: u64::MAX,
        }
    }

    fn census(&self, at: usize, path: Path) -> (Roster, Copies) {
        let member = &self.members[at];
        let directory = member.directory();
        let connected = self.connected(at);
        let roster = Roster::new(
            directory,
            path.cache,
            (member.logs.id, &connected),
            REPLICAS,
            self.now,
        );
        let mut older = Vec::new();
        if let Some((node, since)) = member.confirmed.get(&path) {
            let lasts = if connected.contains(node) {
                CONFIRMED_FOR
            } else {
                LAPSE_AFTER
            };
            if self.now.since(*since) < lasts {
                older.push(*node);
            }
        }
        let mut copies = roster.copies(directory, &path.hash, path.nar, &older);
        if self.is(Mutant::HintsCount) {
            copies.promised_by = directory.holders(path.nar);
            copies.promised_by.retain(|node| roster.counts(*node));
        }
        (roster, copies)
    }

    fn connected(&self, at: usize) -> Vec<NodeId> {
        let mut connected = Vec::new();
        for (other, member) in self.members.iter().enumerate() {
            let is_believed = self.is(Mutant::NeverLapses) && member.state == State::Off;
            if other != at && (member.state == State::Running || is_believed) {
                connected.push(member.logs.id);
            }
        }
        connected
    }
}

/// How long the answer of a connected older member counts.
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(10 * 60);
