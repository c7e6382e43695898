//! Checks the members against what clients were told, and never against a decision of theirs.

use attic_p2p::record::Frontier;

use crate::copies::member::State;
use crate::copies::path::Path;
use crate::copies::{Checked, Invariant, OWNER, Oracle, REPLICAS, World};
use crate::logs::Logs;

impl Oracle {
    pub(super) fn pushed(&mut self, path: Path, by: &Logs) {
        self.pushes
            .entry(path)
            .or_default()
            .push((tip(by), Vec::new()));
        self.alive.insert(path);
    }

    pub(super) fn removed(&mut self, path: Path, by: &Logs) {
        for (push, removals) in self.pushes.entry(path).or_default() {
            // A push that was removed earlier and has left the logs cannot be removed again.
            let is_gone = by
                .directory
                .announced_at(push.node, path.cache, path.hash)
                .is_none()
                && removals.iter().any(|removal| has_seen(by, *removal));
            if has_seen(by, *push) && !is_gone {
                removals.push(tip(by));
            }
        }
        self.alive.remove(&path);
    }

    fn is_removed_for(&self, path: Path, logs: &Logs) -> bool {
        let mut pushes = self.pushes.get(&path).into_iter().flatten();
        pushes.all(|(_, removals)| removals.iter().any(|removal| has_seen(logs, *removal)))
    }
}

impl World {
    /// What holds after every step.
    pub(super) fn check(&self) -> Checked {
        for path in &self.oracle.alive {
            let mut members = self.members.iter();
            if !members.any(|member| member.state != State::Left && member.has_whole(*path)) {
                return Err((Invariant::NothingIsLost, format!("no member stores {path}")));
            }
        }
        for at in self.running() {
            // An older member serves what it has brought back until the others remove it again.
            if !self.members[at].is_older {
                self.check_removals(at)?;
            }
        }
        Ok(())
    }

    /// What holds after a quiet time, in which every member runs or has lapsed.
    pub(super) fn check_settled(&self) -> Checked {
        let running = self.running();
        for at in &running {
            self.check_removals(*at)?;
        }
        let is_anyone_absent = self.members.iter().any(|member| member.state == State::Off);
        for path in &self.paths {
            let is_found = self.members[OWNER].find(*path).is_some();
            if self.oracle.alive.contains(path) && !is_found && !is_anyone_absent {
                return Err((Invariant::NothingIsLost, format!("{path} is not found")));
            }
            let holders = running
                .iter()
                .map(|at| &self.members[*at])
                .filter(|member| member.has_whole(*path));
            let keepers = holders
                .clone()
                .filter(|member| member.is_older || member.keeps(*path))
                .count();
            if is_found && self.has_room() && holders.count() > 0 && keepers < REPLICAS {
                return Err((
                    Invariant::CopiesAreMade,
                    format!("{keepers} members keep {path}"),
                ));
            }
        }
        Ok(())
    }

    pub(super) fn check_may_serve(&self, at: usize, path: Path) -> Checked {
        if self.oracle.is_removed_for(path, &self.members[at].logs) {
            return Err((Invariant::NothingComesBack, format!("{at} serves {path}")));
        }
        Ok(())
    }

    /// Whether the running members have room for all copies.
    pub(super) fn has_room(&self) -> bool {
        let running = self.running().into_iter();
        running.filter(|at| self.members[*at].cap.is_none()).count() >= REPLICAS
    }

    fn check_removals(&self, at: usize) -> Checked {
        let member = &self.members[at];
        for path in &self.paths {
            if !self.oracle.is_removed_for(*path, &member.logs) {
                continue;
            }
            if member.find(*path).is_some() {
                return Err((Invariant::NothingComesBack, format!("{at} finds {path}")));
            }
            if member.rows.contains_key(path) {
                return Err((
                    Invariant::NothingComesBack,
                    format!("{at} still stores {path}"),
                ));
            }
        }
        Ok(())
    }
}

/// The last segment that a member has written.
fn tip(logs: &Logs) -> Frontier {
    Frontier {
        node: logs.id,
        seq: logs.directory.seq(logs.id),
    }
}

fn has_seen(logs: &Logs, segment: Frontier) -> bool {
    logs.directory.seq(segment.node) >= segment.seq
}
