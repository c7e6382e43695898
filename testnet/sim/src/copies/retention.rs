//! Pins paths in the copy simulation, and expires the unused ones.
//!
//! Reads are not published, as during a partition. So only the plan saves a path that was just read.

use std::time::Duration;

use attic_p2p::copies::LogSyncState;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{PathRemovalRecord, Pin, Record, RemovalReason};

use crate::copies::CopySimulation;
use crate::copies::member::{IN_MEMORY, SimulatedMember};
use crate::copies::path::SimulatedPath;

impl CopySimulation {
    /// Whether a use at that time still keeps the path.
    pub(super) fn is_within_period(&self, path: SimulatedPath, used_at: UnixTime) -> bool {
        self.expiring != Some(path.cache) || self.now.since(used_at) < PERIOD
    }

    /// Removes the records of the paths that are neither used nor pinned, as far as `at` knows.
    pub(super) fn expire(&mut self, at: usize) {
        if !self.members[at].may_write() || self.members[at].sync_state != LogSyncState::CaughtUp {
            return;
        }
        for path in self.paths.clone() {
            let member = &self.members[at];
            let known = member
                .directory()
                .path_usage(&member.logs.log, path.cache, path.hash);
            if let Some(known) = known.expect(IN_MEMORY)
                && !self.is_within_period(path, known.used_at)
                && !member.is_pinned(path)
            {
                self.log_step(format!("{at} lets {path} expire"));
                self.members[at].append(vec![Record::Remove(PathRemovalRecord {
                    dots: known.dots,
                    reason: RemovalReason::Expired,
                })]);
                self.history.record_expiry(path);
            }
        }
    }

    /// A writer pins a path that it stores, or takes its pin back.
    pub(super) fn toggle_pin(&mut self, at: usize, path: SimulatedPath) {
        if self.expiring != Some(path.cache) && !self.has_references {
            return;
        }
        let member = &mut self.members[at];
        let id = member.logs.id;
        let name = format!("{id:.8}-{}", path.number);
        if !member.may_write() {
            return;
        }
        if self.history.pins.remove(&(id, path)) {
            let pins = member.directory().pins_named(path.cache, &name);
            let dots = pins.iter().map(|pin| pin.dot).collect();
            member.append(vec![Record::Unpin(dots)]);
            self.log_step(format!("{at} unpins {path}"));
        } else if let Some(row) = member.rows.get(&path) {
            member.append(vec![Record::Pin(Pin {
                cache: path.cache,
                path: row.record.info.path.clone(),
                keep: 1,
                created_at: self.now,
                published: false,
                name,
            })]);
            self.history.pins.insert((id, path));
            self.log_step(format!("{at} pins {path}"));
        }
    }
}

impl SimulatedMember {
    pub(super) fn is_pinned(&self, path: SimulatedPath) -> bool {
        let pins = self.directory().pins(path.cache);
        pins.iter().any(|view| *view.pin.path.hash() == path.hash)
    }
}

/// About half of a busy time.
const PERIOD: Duration = Duration::from_mins(4);
