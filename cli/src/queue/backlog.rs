//! The in-memory contents of a push queue: the store paths that wait for upload, with their retry times. Does no I/O.
//!
//! Times are Unix seconds supplied by the caller. Paths are deduplicated. The retry delay doubles
//! up to an hour, and a failing path is dropped after a week. The backlog is unbounded: callers
//! must check its length before adding and handle overflow.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_node_core::auto_push::queue::DirectInputs;
pub(crate) use attic_node_core::auto_push::queue::QueueEntry;
use attic_node_core::auto_push::queue::hold_back::HoldBackReason;
use attic_store::Backoff;
use attic_store::store_path::StorePath;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    entries: QueueBatch,
}

/// Paths that are pushed together, each once.
pub(crate) type QueueBatch = BTreeMap<StorePath, QueueEntry>;

/// Whether a batch has builds that are not the CI job's own. [`Backlog::take`] never mixes them with those.
pub(crate) fn is_of_other_user(batch: &QueueBatch) -> bool {
    batch.values().any(|entry| entry.is_of_other_user)
}

impl Backlog {
    pub(crate) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(crate) fn entries(&self) -> &QueueBatch {
        &self.entries
    }

    /// Adds a path. An existing entry is kept, unless it has failed and the new entry comes from a build (it names a
    /// derivation): either the old one was only queued as a reference, or Nix has just built the path again. A CI
    /// job's own entry also replaces that of another user, and a named one replaces any.
    pub(crate) fn add(&mut self, path: StorePath, entry: QueueEntry) {
        let is_new = self.entries.get(&path).is_none_or(|old| {
            let is_built_again = old.failures > 0
                && entry.derivation.is_some()
                && (old.derivation.is_none() || entry.failures == 0);
            is_built_again || entry.is_named || (old.is_of_other_user && !entry.is_of_other_user)
        });
        if is_new {
            self.entries.insert(path, entry);
        }
    }

    /// Removes and returns at most `len_max` due paths, earliest due first. Other users' builds get batches of
    /// their own, since other rules apply to them.
    ///
    /// The caller must then [record its failures](Backlog::record_failures) or [put it back](Backlog::put_back).
    pub(crate) fn take(&mut self, now: u64, len_max: usize) -> QueueBatch {
        let due = |(path, entry): (&StorePath, &QueueEntry)| {
            let due = due_at(entry, now);
            (due <= now).then(|| (entry.is_of_other_user, due, path.clone()))
        };
        let mut paths: Vec<_> = self.entries.iter().filter_map(due).collect();
        paths.sort();
        if let Some(&(as_first, ..)) = paths.first() {
            paths.retain(|(is_of_other_user, ..)| *is_of_other_user == as_first);
        }
        paths.truncate(len_max);
        let take = |(_, _, path)| self.entries.remove_entry(&path);
        paths.into_iter().filter_map(take).collect()
    }

    /// When the next path can be pushed; `None` when nothing waits.
    pub(crate) fn next_due(&self, now: u64) -> Option<u64> {
        self.entries.values().map(|entry| due_at(entry, now)).min()
    }

    /// Requeues a batch that was not attempted.
    pub(crate) fn put_back(&mut self, batch: QueueBatch) {
        for (path, entry) in batch {
            self.add(path, entry);
        }
    }

    /// Requeues a batch that failed through no fault of its paths. It counts no failure, and clears `hold_back`'s mark.
    pub(crate) fn put_back_because(&mut self, mut batch: QueueBatch, reason: &str) {
        for entry in batch.values_mut() {
            entry.reason = Some(reason.to_owned());
            entry.hold = None;
        }
        self.put_back(batch);
    }

    /// Schedules the `failed` paths for retry, including closure paths that were not in `batch`.
    /// Returns the paths dropped after failing for a week.
    pub(crate) fn record_failures(
        &mut self,
        mut batch: QueueBatch,
        failed: Vec<(StorePath, String)>,
        now: u64,
    ) -> Vec<(StorePath, String)> {
        let mut dropped = Vec::new();
        let of_reference = QueueEntry {
            is_of_other_user: is_of_other_user(&batch),
            ..QueueEntry::new(now)
        };
        for (path, reason) in failed {
            let mut entry = batch.remove(&path).unwrap_or_else(|| of_reference.clone());
            if now.saturating_sub(entry.since) > KEPT_MAX {
                dropped.push((path, reason));
                continue;
            }
            entry.failures = entry.failures.saturating_add(1);
            entry.due = now + retry_delay(entry.failures);
            entry.reason = Some(reason);
            entry.hold = None;
            self.add(path, entry);
        }
        dropped
    }

    /// Marks failed paths as held back, because they need a private or quarantined path. Such inputs are recorded in
    /// `held_for`, since Nix may collect the derivations that name them.
    pub(crate) fn hold_back(
        &mut self,
        held_back: BTreeMap<StorePath, (HoldBackReason, DirectInputs)>,
    ) {
        for (path, (hold, inputs)) in held_back {
            if let Some(entry) = self.entries.get_mut(&path) {
                entry.hold = Some(hold);
                entry.held_for = inputs;
            }
        }
    }

    /// The paths that are held back. The push of another path may need one of them.
    pub(crate) fn held_back(&self) -> QueueBatch {
        self.entries
            .iter()
            .filter(|(_, entry)| entry.hold.is_some() || !entry.held_for.is_empty())
            .map(|(path, entry)| (path.clone(), entry.clone()))
            .collect()
    }

    /// Removes and returns the paths that have waited for longer than a week.
    pub(crate) fn expire(&mut self, now: u64) -> Vec<StorePath> {
        let expired = self
            .entries
            .extract_if(.., |_, entry| now.saturating_sub(entry.since) > KEPT_MAX);
        expired.map(|(path, _)| path).collect()
    }

    /// Resets all failure counts and makes every path due now.
    pub(crate) fn reset_failures(&mut self) {
        for entry in self.entries.values_mut() {
            entry.failures = 0;
            entry.due = 0;
        }
    }
}

/// A due time beyond the maximum delay came from a wrong clock and is treated as `now`.
fn due_at(entry: &QueueEntry, now: u64) -> u64 {
    if entry.due > now + BACKOFF.max.as_secs() {
        now
    } else {
        entry.due
    }
}

/// Seconds to wait after `failures` consecutive failures.
pub(crate) fn retry_delay(failures: u32) -> u64 {
    BACKOFF.pause(failures.saturating_sub(1)).as_secs()
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: Duration::from_hours(1),
};
/// Seconds for which a path that cannot be pushed is kept: a weekend and some days.
pub(crate) const KEPT_MAX: u64 = 7 * 86_400;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::path;

    fn failed(numbers: &[u64]) -> Vec<(StorePath, String)> {
        let failure = |number: &u64| (path(*number), "no".to_owned());
        numbers.iter().map(failure).collect()
    }

    #[test]
    fn failed_paths_back_off_and_pushed_paths_are_removed() {
        let mut backlog = Backlog::default();
        for number in [1, 2, 2, 1] {
            backlog.add(path(number), QueueEntry::new(100));
        }
        let mut now = 100;
        let mut pauses = Vec::new();
        for _ in 0..14 {
            let batch = backlog.take(now, 10);
            assert!(!batch.is_empty());
            assert!(backlog.record_failures(batch, failed(&[2]), now).is_empty());
            assert!(backlog.take(now, 10).is_empty(), "not at once");
            let due = backlog.next_due(now).unwrap();
            pauses.push(due - now);
            now = due;
        }
        let doubled = [1, 2, 4, 8, 16, 32, 64, 128, 256, 512, 1024, 2048];
        assert_eq!(pauses, [&doubled[..], &[3600, 3600]].concat());
        assert_eq!(backlog.entries()[&path(2)].failures, 14);
        let batch = backlog.take(now, 10);
        assert_eq!(backlog.record_failures(batch, Vec::new(), now), []);
        assert_eq!(backlog.len(), 0);
    }

    #[test]
    fn path_is_dropped_after_failing_for_a_week() {
        let mut backlog = Backlog::default();
        backlog.add(path(1), QueueEntry::new(0));
        let mut now = 0;
        let dropped = loop {
            let batch = backlog.take(now, 1);
            let dropped = backlog.record_failures(batch, failed(&[1]), now);
            match backlog.next_due(now) {
                Some(due) => now = due,
                None => break dropped,
            }
        };
        assert_eq!(dropped, failed(&[1]));
        assert!(
            (KEPT_MAX..=KEPT_MAX + BACKOFF.max.as_secs()).contains(&now),
            "{now}"
        );
    }

    #[test]
    fn wrong_clock_does_not_block_pushes() {
        let mut backlog = Backlog::default();
        let batch = QueueBatch::from([(path(1), QueueEntry::new(u64::MAX / 2))]);
        backlog.record_failures(batch, failed(&[1]), u64::MAX / 2);
        assert_eq!(backlog.next_due(1000), Some(1000));
        assert_eq!(backlog.take(1000, 1).len(), 1);
    }

    #[test]
    fn earliest_due_paths_go_first() {
        let mut backlog = Backlog::default();
        for number in 0..100 {
            let mut entry = QueueEntry::new(0);
            entry.due = 100 - number;
            backlog.add(path(number), entry);
        }
        let first = backlog.take(100, 3);
        assert_eq!(
            first.into_keys().collect::<Vec<_>>(),
            [97, 98, 99].map(path)
        );
        assert_eq!(backlog.len(), 97);
    }
}
