//! A simulated member handles a request to keep a path: it checks or fetches the NAR, and promises to keep it.

use attic_p2p::copies::{KeepReply, KeepStep, LocalCopyState, PlanTrigger, SearchGoal};
use attic_p2p::directory::PathStatus;
use attic_p2p::ids::NodeId;
use attic_p2p::record::{LogPosition, PathRecord, Record};

use crate::copies::member::StoredPathRow;
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::copies::{CopySimulation, LEN, Mutant, PendingSearch};

impl CopySimulation {
    pub(super) fn request_promise(&mut self, pending: &PendingSearch, node: NodeId) -> KeepReply {
        let PendingSearch {
            at, build, goal, ..
        } = *pending;
        let mut running = self.running().into_iter();
        let Some(to) = running.find(|to| self.members[*to].logs.id == node) else {
            return KeepReply::Declined;
        };
        let handover = (goal != SearchGoal::Repair).then_some(&pending.frontiers[..]);
        let reply = self.reply_to_request(to, at, build, handover);
        if let Some(frontiers) = handover
            && reply == KeepReply::Promised
        {
            self.history
                .taken_over
                .entry(node)
                .or_default()
                .extend(frontiers);
        }
        self.log_step(format!("{at} asks {to} for {build} ({goal:?}): {reply:?}"));
        reply
    }

    pub(super) fn reply_to_request(
        &mut self,
        at: usize,
        requester: usize,
        build: SimulatedVersion,
        handover: Option<&[LogPosition]>,
    ) -> KeepReply {
        let path = build.path;
        let member = &self.members[at];
        if member.paths_to_hand_over.is_some() {
            return KeepReply::Declined;
        }
        let (cache_members, copies) = self.count_copies(at, build);
        let stored = member.stored_version(path);
        let requester_id = self.members[requester].logs.id;
        let mut request = cache_members.evaluate_request(
            member.directory(),
            &member.logs.log,
            &copies,
            requester_id,
            handover,
            stored.map(SimulatedVersion::tag),
        );
        request.is_behind &= !self.has_mutant(Mutant::ConfirmsWhileBehind);
        let record = self.record_to_fetch(at, requester, build);
        let copy_state = if member.fetching.contains_key(&build) {
            LocalCopyState::Busy
        } else if stored == Some(build) {
            LocalCopyState::Stored
        } else if record.is_some() {
            LocalCopyState::Fetchable
        } else {
            LocalCopyState::Unavailable
        };
        let step = request.next_step(copy_state, || {
            let freed = stored.filter(|other| *other != build && member.is_promised(*other));
            freed.is_some()
                || self.has_mutant(Mutant::PromisesWithoutRoom)
                || self.capacity(at).fits_promise(LEN)
        });
        match step {
            KeepStep::Reply(reply) => {
                if request.is_behind && reply == KeepReply::Working {
                    self.fetch_logs(at, requester);
                }
                reply
            }
            KeepStep::Fetch => {
                let record = record.expect("only a build with a record is fetched");
                self.members[at].fetching.insert(build, record);
                KeepReply::Working
            }
            KeepStep::Check if !member.has_intact(path) => {
                self.members[at].scrub();
                KeepReply::Working
            }
            KeepStep::Check | KeepStep::Promise => self.promise(at, build),
        }
    }

    /// Completes one of the copies that a member is fetching.
    pub(super) fn finish_fetch(&mut self, at: usize) {
        if let Some((build, record)) = self.members[at].fetching.pop_first() {
            self.download(at, build.path, record);
            if self.members[at].has_intact(build.path) {
                self.promise(at, build);
            }
        }
    }

    pub(super) fn download(&mut self, at: usize, path: SimulatedPath, record: PathRecord) {
        let build = path.version(&record);
        if !self.has_source(build) || !self.members[at].directory().may_serve_peer_record(&record) {
            return;
        }
        self.moves += u64::from(!self.members[at].has_nar(build.nar));
        if !self.evict_until_fits(at, path) {
            return;
        }
        let member = &mut self.members[at];
        let other = member.stored_version(path).filter(|other| *other != build);
        if member.has_intact(path) && (other.is_none() || member.winner(path) != Some(build)) {
            return;
        }
        let mut row = StoredPathRow::of(record);
        if let Some(old) = member.rows.get(&path) {
            row.pushed_at = row.pushed_at.max(old.pushed_at);
            row.record.used_at = row.record.used_at.max(old.record.used_at);
        }
        member.rows.insert(path, row);
        member.append(vec![Record::Have(vec![build.nar])]);
        self.log_step(format!("{at} stores {build}"));
        if let Some(other) = other {
            if self.members[at].is_promised(other) {
                self.promise(at, build);
            }
            self.members[at].release(other);
        }
        let member = &mut self.members[at];
        if matches!(
            member.status(path),
            PathStatus::Unrecorded | PathStatus::Expired
        ) {
            member.expected.insert(path);
        }
        self.plan_changed_path(at, path, PlanTrigger::Change);
    }

    pub(super) fn has_source(&self, build: SimulatedVersion) -> bool {
        let mut running = self.running().into_iter();
        self.bucket.contains(&build) || running.any(|from| self.members[from].has_nar(build.nar))
    }

    fn record_to_fetch(
        &self,
        at: usize,
        requester: usize,
        build: SimulatedVersion,
    ) -> Option<PathRecord> {
        let path = build.path;
        let member = &self.members[at];
        let record = match member.stored_version(path) {
            Some(stored) if stored == build => None,
            Some(_) => member.find(path),
            None => member
                .find_version(build)
                .or_else(|| self.request_record(at, requester, path)),
        };
        record.filter(|record| path.version(record) == build)
    }

    pub(super) fn promise(&mut self, at: usize, build: SimulatedVersion) -> KeepReply {
        if !self.has_mutant(Mutant::PromisesUnsynced)
            && !self.members[at].logs.sync()
            && !self.has_mutant(Mutant::PromisesUnwritten)
        {
            return KeepReply::Declined;
        }
        let member = &mut self.members[at];
        let mut handover = member
            .handovers
            .get(&build.path)
            .copied()
            .unwrap_or_default();
        if member.stored_version(build.path) != Some(build)
            || member.paths_to_hand_over.is_some()
            || !handover.try_promise()
        {
            return KeepReply::Declined;
        }
        if !member.is_promised(build) {
            member.append(vec![Record::Promise(build.promises())]);
        }
        KeepReply::Promised
    }
}
