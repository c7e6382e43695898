//! A bounded queue of the pending work of a background job. No work is lost when it overflows.
//!
//! The job must be able to find all its work by scanning its data, as it does at its start; the queue only saves it
//! that scan. So a key that does not fit just sets a flag, which tells the job to scan ([`WorkQueue::take_scan`]).

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A queue that has each key at most once, and yields keys in the order in which they become due.
pub(crate) struct WorkQueue<K> {
    state: Mutex<QueueState<K>>,
    changed: Notify,
    len_max: usize,
}

struct QueueState<K> {
    by_key: BTreeMap<K, QueuedKeyState>,
    by_position: BTreeMap<QueuePosition, K>,
    next_number: u64,
    failed: usize,
    needs_scan: bool,
}

#[derive(Clone, Copy)]
struct QueuedKeyState {
    position: QueuePosition,
    failures: u32,
}

/// The time when a key is due, and a number that keeps equal times in order.
type QueuePosition = (Instant, u64);

impl<K: Copy + Ord> WorkQueue<K> {
    pub(crate) fn new(len_max: usize) -> WorkQueue<K> {
        let state = QueueState {
            by_key: BTreeMap::new(),
            by_position: BTreeMap::new(),
            next_number: 0,
            failed: 0,
            needs_scan: false,
        };
        WorkQueue {
            state: Mutex::new(state),
            changed: Notify::new(),
            len_max,
        }
    }

    /// Makes a key due now, because something has changed. Its earlier failures no longer count.
    pub(crate) fn add(&self, key: K) {
        self.insert(key, Instant::now(), Some(0));
        self.changed.notify_one();
    }

    /// Makes a key due at that time at the latest.
    pub(crate) fn add_at(&self, key: K, due: Instant) {
        self.insert(key, due, None);
        self.changed.notify_one();
    }

    /// Queues a failed key again, unless it was added since. `failures` is the count that `take_due` returned with it.
    pub(crate) fn put_back(&self, key: K, failures: u32, pause: Duration) {
        let is_added_again = self.state.lock().by_key.contains_key(&key);
        if !is_added_again {
            let due = Instant::now() + pause;
            self.insert(key, due, Some(failures.saturating_add(1)));
        }
    }

    /// Makes the keys that have failed due at that time at the latest.
    pub(crate) fn retry_at(&self, due: Instant) {
        let mut state = self.state.lock();
        let all = state.by_key.iter();
        let failed = all.filter(|(_, queued)| queued.failures > 0);
        let failed: Vec<K> = failed.map(|(key, _)| *key).collect();
        for key in failed {
            state.insert(key, due, None);
        }
        self.changed.notify_one();
    }

    pub(crate) fn take_due(&self, len_max: usize) -> Vec<(K, u32)> {
        let now = Instant::now();
        let state = &mut *self.state.lock();
        let mut due = Vec::new();
        while due.len() < len_max
            && let Some(first) = state.by_position.first_entry()
            && first.key().0 <= now
        {
            let key = first.remove();
            if let Some(QueuedKeyState { failures, .. }) = state.by_key.remove(&key) {
                state.failed -= usize::from(failures > 0);
                due.push((key, failures));
            }
        }
        due
    }

    /// The time until the next key is due; `None` if there is none.
    pub(crate) fn until_due(&self) -> Option<Duration> {
        Some(self.first_due()?.duration_since(Instant::now()))
    }

    pub(crate) fn first_due(&self) -> Option<Instant> {
        let state = self.state.lock();
        let ((due, _), _) = state.by_position.first_key_value()?;
        Some(*due)
    }

    pub(crate) fn contains(&self, key: &K) -> bool {
        self.state.lock().by_key.contains_key(key)
    }

    pub(crate) fn len(&self) -> usize {
        self.state.lock().by_key.len()
    }

    /// The number of keys that wait for their first attempt.
    pub(crate) fn untried_count(&self) -> usize {
        let state = self.state.lock();
        state.by_key.len() - state.failed
    }

    pub(crate) fn request_scan(&self) {
        self.state.lock().needs_scan = true;
        self.changed.notify_one();
    }

    /// Whether the job must scan because keys were missed. A true result clears the flag. It is false while keys are
    /// due, since a scan would only fill the queue again.
    pub(crate) fn take_scan(&self) -> bool {
        self.until_due() != Some(Duration::ZERO)
            && std::mem::take(&mut self.state.lock().needs_scan)
    }

    /// Wakes the job without giving it a key.
    pub(crate) fn wake(&self) {
        self.changed.notify_one();
    }

    /// Waits for new work, including work that was added since the last call. Only one task may wait. Cancel safe.
    pub(crate) async fn changed(&self) {
        self.changed.notified().await;
    }

    fn insert(&self, key: K, due: Instant, failures: Option<u32>) {
        let mut state = self.state.lock();
        if state.by_key.len() >= self.len_max && !state.by_key.contains_key(&key) {
            state.needs_scan = true;
        } else {
            state.insert(key, due, failures);
        }
    }
}

impl<K: Copy + Ord> QueueState<K> {
    /// Inserts a key. One that is already queued keeps an earlier position, and its count if `failures` is `None`.
    fn insert(&mut self, key: K, due: Instant, failures: Option<u32>) {
        self.next_number += 1;
        let position = (due, self.next_number);
        let queued = self.by_key.entry(key).or_insert(QueuedKeyState {
            position,
            failures: 0,
        });
        self.by_position.remove(&queued.position);
        queued.position = queued.position.min(position);
        self.failed -= usize::from(queued.failures > 0);
        queued.failures = failures.unwrap_or(queued.failures);
        self.failed += usize::from(queued.failures > 0);
        self.by_position.insert(queued.position, key);
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[tokio::test(start_paused = true)]
    async fn keys_come_once_and_in_the_order_in_which_they_are_due() {
        let queue = WorkQueue::new(9);
        queue.add_at('a', Instant::now() + SECOND);
        for key in ['c', 'b', 'c'] {
            queue.add(key);
        }
        assert_eq!(queue.take_due(9), [('c', 0), ('b', 0)]);
        assert_eq!(queue.until_due(), Some(SECOND));
        advance(SECOND).await;
        assert_eq!(queue.take_due(9), [('a', 0)]);
        assert_eq!(queue.until_due(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_key_that_has_failed_waits_until_its_pause_ends_or_something_changes() {
        let queue = WorkQueue::new(9);
        for key in ['a', 'b', 'c'] {
            queue.put_back(key, 2, 60 * SECOND);
        }
        queue.add_at('d', Instant::now() + 60 * SECOND);
        queue.add('a');
        queue.add_at('b', Instant::now());
        assert_eq!(queue.take_due(9), [('a', 0), ('b', 3)]);
        queue.retry_at(Instant::now());
        assert_eq!(queue.take_due(9), [('c', 3)]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_queue_requests_one_scan_when_it_has_space_again() {
        let queue = WorkQueue::new(2);
        for key in 0..5 {
            queue.add(key);
        }
        assert_eq!(queue.len(), 2);
        assert!(!queue.take_scan());
        queue.take_due(2);
        assert!(queue.take_scan());
        assert!(!queue.take_scan());
    }
}
