//! The pushes, removals and handovers that the copy simulation has acknowledged. Its oracle checks against them.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::ids::NodeId;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{LogPosition, RemovalMarks, RemovalReason};

use crate::copies::member::SimulatedMember;
use crate::copies::path::{SimulatedPath, SimulatedVersion};
use crate::logs::MemberLogs;

#[derive(Default)]
pub(super) struct AcknowledgedHistory {
    pushes: BTreeMap<SimulatedPath, Vec<AcknowledgedPush>>,
    /// The quarantines of each path, the latest last.
    quarantines: BTreeMap<SimulatedPath, Vec<(LogPosition, UnixTime)>>,
    /// The paths that were pushed after their last removal. One whose remover had not seen an
    /// earlier push may stay or go.
    pub(super) alive: BTreeSet<SimulatedPath>,
    pub(super) ever_removed: BTreeSet<SimulatedPath>,
    /// The paths that were ever removed as unneeded, and those that were ever removed otherwise.
    pub(super) ever_unneeded: BTreeSet<SimulatedPath>,
    pub(super) ever_forced: BTreeSet<SimulatedPath>,
    /// The paths whose last removal was not as unneeded, and has seen all their pushes.
    pub(super) forced: BTreeSet<SimulatedPath>,
    pub(super) ever_expired: BTreeSet<SimulatedPath>,
    /// The pins that are set, with their authors.
    pub(super) pins: BTreeSet<(NodeId, SimulatedPath)>,
    /// For each member, the segments with the records of the paths that it has taken over.
    pub(super) taken_over: BTreeMap<NodeId, Vec<LogPosition>>,
}

struct AcknowledgedPush {
    build: SimulatedVersion,
    segment: LogPosition,
    /// The removals whose authors had seen it.
    removals: Vec<LogPosition>,
    /// The quarantines that it had not seen.
    quarantines: Vec<LogPosition>,
    /// Whether a member has brought the path back, and no client has pushed it.
    is_return: bool,
}

impl AcknowledgedPush {
    fn has_ended_for(&self, logs: &MemberLogs) -> bool {
        has_seen_any(logs, &self.removals) || has_seen_any(logs, &self.quarantines)
    }
}

impl AcknowledgedHistory {
    pub(super) fn record_push(&mut self, build: SimulatedVersion, by: &SimulatedMember) {
        self.forced.remove(&build.path);
        if self.add_push(build, by, false) {
            self.alive.insert(build.path);
        }
    }

    /// A return promises nothing, since a removal that it has not seen may end it.
    pub(super) fn record_return(&mut self, build: SimulatedVersion, by: &SimulatedMember) {
        self.add_push(build, by, true);
    }

    /// Returns whether the push has seen all quarantines.
    fn add_push(&mut self, build: SimulatedVersion, by: &SimulatedMember, is_return: bool) -> bool {
        // A push that lifts a quarantine lifts the earlier ones too.
        let latest_first = self
            .quarantines
            .get(&build.path)
            .into_iter()
            .flatten()
            .rev();
        let quarantines: Vec<LogPosition> = latest_first
            .map(|(segment, _)| *segment)
            .take_while(|quarantine| !has_seen(&by.logs, *quarantine))
            .collect();
        let has_seen_all = quarantines.is_empty();
        self.pushes
            .entry(build.path)
            .or_default()
            .push(AcknowledgedPush {
                build,
                segment: tip(&by.logs),
                removals: Vec::new(),
                quarantines,
                is_return,
            });
        has_seen_all
    }

    pub(super) fn record_marks(
        &mut self,
        path: SimulatedPath,
        marks: RemovalMarks,
        by: &SimulatedMember,
    ) {
        if marks.is_unneeded {
            self.ever_unneeded.insert(path);
            self.forced.remove(&path);
            return;
        }
        self.ever_forced.insert(path);
        if self
            .pushes_of(path)
            .all(|push| push.is_return || has_seen(&by.logs, push.segment))
        {
            self.forced.insert(path);
        }
    }

    /// Whether a client has pushed the path, and no removal has seen that push.
    pub(super) fn has_standing_push(&self, path: SimulatedPath) -> bool {
        self.pushes_of(path)
            .any(|push| !push.is_return && push.removals.is_empty() && push.quarantines.is_empty())
    }

    pub(super) fn record_removal(
        &mut self,
        path: SimulatedPath,
        reason: RemovalReason,
        by: &SimulatedMember,
    ) {
        let logs = &by.logs;
        let is_quarantine = reason == RemovalReason::Quarantine;
        if is_quarantine {
            self.quarantines
                .entry(path)
                .or_default()
                .push((tip(logs), logs.now));
        }
        for push in self.pushes.entry(path).or_default() {
            // A push that was removed earlier and has left the logs cannot be removed again.
            let is_gone = logs
                .directory
                .announced_at(push.segment.node, path.cache, path.hash)
                .is_none()
                && push.has_ended_for(logs);
            if is_quarantine {
                push.quarantines.push(tip(logs));
            } else if has_seen(logs, push.segment) && !is_gone {
                push.removals.push(tip(logs));
            }
        }
        self.alive.remove(&path);
        self.ever_removed.insert(path);
    }

    pub(super) fn record_expiry(&mut self, path: SimulatedPath) {
        self.alive.remove(&path);
        self.ever_expired.insert(path);
    }

    /// Whether a member has seen the end of all pushes of a path.
    pub(super) fn is_removed_for(&self, path: SimulatedPath, logs: &MemberLogs) -> bool {
        self.pushes_of(path).all(|push| push.has_ended_for(logs))
    }

    /// Whether a member has seen a quarantine that no push of this build has lifted.
    pub(super) fn is_quarantined_for(&self, build: SimulatedVersion, logs: &MemberLogs) -> bool {
        self.pushes_of(build.path)
            .filter(|push| push.build == build)
            .all(|push| has_seen_any(logs, &push.quarantines))
    }

    /// Whether a member has seen a quarantine of the path from after `time`.
    pub(super) fn has_quarantine_since(
        &self,
        path: SimulatedPath,
        time: UnixTime,
        logs: &MemberLogs,
    ) -> bool {
        let mut quarantines = self.quarantines.get(&path).into_iter().flatten();
        quarantines.any(|(segment, at)| *at > time && has_seen(logs, *segment))
    }

    fn pushes_of(&self, path: SimulatedPath) -> impl Iterator<Item = &AcknowledgedPush> {
        self.pushes.get(&path).into_iter().flatten()
    }
}

/// The last segment that a member has written.
fn tip(logs: &MemberLogs) -> LogPosition {
    LogPosition {
        node: logs.id,
        seq: logs.directory.seq(logs.id),
    }
}

pub(super) fn has_seen(logs: &MemberLogs, segment: LogPosition) -> bool {
    logs.directory.seq(segment.node) >= segment.seq
}

fn has_seen_any(logs: &MemberLogs, segments: &[LogPosition]) -> bool {
    segments.iter().any(|segment| has_seen(logs, *segment))
}
