//! Pushes, pins and removes closures in the copy simulation, and brings back the paths that turn out to be needed.

use std::collections::BTreeSet;

use attic_p2p::directory::returns::{StoredReferrer, find_needed};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{OriginalPush, RemovalMarks, RemovalReason};
use attic_store::StorePath;

use crate::copies::member::IN_MEMORY;
use crate::copies::path::SimulatedPath;
use crate::copies::{CopySimulation, MEMBERS, Mutant, NUMBERS, OWNER};

impl CopySimulation {
    pub(super) fn references(&self, path: SimulatedPath) -> Vec<SimulatedPath> {
        let mut references = self.paths.clone();
        references.retain(|other| {
            other.cache == path.cache && REFERENCES[path.number].contains(&other.number)
        });
        references
    }

    pub(super) fn store_path(&self, path: SimulatedPath) -> StorePath {
        self.credentials.path(path.number, 1).info.path
    }

    /// References come before their referrers.
    fn closure(&self, root: SimulatedPath) -> BTreeSet<SimulatedPath> {
        let references = self.references(root).into_iter();
        references
            .flat_map(|path| self.closure(path))
            .chain([root])
            .collect()
    }

    /// A reference gets no new record if the member has one.
    pub(super) fn push_with_references(&mut self, at: usize, root: SimulatedPath) {
        for path in self.closure(root) {
            let member = &self.members[at];
            if path == root || !member.rows.contains_key(&path) || member.own_record(path).is_none()
            {
                self.push(at, path);
            }
        }
    }

    pub(super) fn toggle_pin_of_closure(&mut self, at: usize, root: SimulatedPath) {
        let rows = &self.members[at].rows;
        if self
            .closure(root)
            .iter()
            .all(|path| rows.contains_key(path))
        {
            self.toggle_pin(at, root);
        }
    }

    /// Removes those paths of a closure that nothing needs, as far as `at` knows.
    pub(super) fn remove_closure(&mut self, at: usize, root: SimulatedPath) {
        for path in self.closure(root).into_iter().rev() {
            let member = &self.members[at];
            let is_needed = self.paths.iter().any(|other| {
                (member.is_pinned(*other) && self.closure(*other).contains(&path))
                    || (self.references(*other).contains(&path)
                        && !member.announced(*other).is_empty())
            });
            if !is_needed {
                self.remove_marked(at, path, RemovalReason::Removed, UNNEEDED);
            }
        }
    }

    pub(super) fn remove_everything(&mut self) {
        for at in 0..MEMBERS {
            for path in self.paths.clone() {
                if self
                    .history
                    .pins
                    .contains(&(self.members[at].logs.id, path))
                {
                    self.toggle_pin(at, path);
                }
            }
            self.fetch_logs(OWNER, at);
        }
        for path in self.paths.clone().into_iter().rev() {
            self.remove_closure(OWNER, path);
        }
    }

    /// Whether a stored path was removed as unneeded, and its member knows of a path or a pin that needs it.
    pub(super) fn must_return(&self, at: usize, path: SimulatedPath) -> bool {
        if self.return_time(at, path).is_none() || self.has_mutant(Mutant::NothingReturns) {
            return false;
        }
        let member = &self.members[at];
        let directory = member.directory();
        let stored: Vec<_> = member
            .rows
            .iter()
            .filter(|(other, _)| other.cache == path.cache)
            .map(|(other, row)| StoredReferrer {
                info: row.record.info.clone(),
                pushed_at: row.pushed_at,
                awaits_record: member.expected.contains(other),
            })
            .collect();
        let pins = directory.pins(path.cache);
        let pins = pins.iter().map(|view| *view.pin.path.hash());
        let needed = find_needed(&BTreeSet::from([path.hash]), pins, |paths| {
            directory.referrers(&member.logs.log, path.cache, paths, &stored)
        });
        !needed.expect(IN_MEMORY).is_empty() || self.has_mutant(Mutant::EverythingReturns)
    }

    /// Unlike a node, the member does not fetch the logs first, as if no peer were connected.
    pub(super) fn bring_back(&mut self, at: usize, path: SimulatedPath) {
        let Some(time) = self.return_time(at, path) else {
            return;
        };
        let origin = if self.has_mutant(Mutant::ReturnsAsPush) {
            OriginalPush::Push(time)
        } else {
            OriginalPush::Repeat(time)
        };
        let member = &mut self.members[at];
        let mut record = member.rows[&path].record.clone();
        record.origin = origin;
        record.seen_quarantine = Some(member.directory().seen_quarantine(path.cache, path.hash));
        let build = path.version(&record);
        member.announce(path, record);
        self.history.record_return(build, member);
        self.log_step(format!("{at} brings {build} back"));
    }

    fn return_time(&self, at: usize, path: SimulatedPath) -> Option<UnixTime> {
        let member = &self.members[at];
        let row = member.rows.get(&path)?;
        let key = (path.cache, path.hash);
        let nar = &row.record.info.nar_hash;
        let time = member
            .directory()
            .return_time(&member.logs.log, key, nar, row.pushed_at);
        time.expect(IN_MEMORY)
    }
}

/// For each number of a path, the numbers of those to which it refers.
const REFERENCES: [&[usize]; NUMBERS] = [&[], &[0], &[1], &[1], &[0, 3], &[0]];
const UNNEEDED: RemovalMarks = RemovalMarks {
    is_unneeded: true,
    is_sole_source: true,
};
