//! Virtual time: the event queue and the event trace.

use std::collections::BTreeMap;
use std::time::Duration;

/// The event queue. Simultaneous events run in scheduling order, which keeps runs deterministic.
#[derive(Debug)]
pub(crate) struct EventQueue<E> {
    now: Duration,
    next: u64,
    entries: BTreeMap<(Duration, u64), E>,
}

impl<E> Default for EventQueue<E> {
    fn default() -> EventQueue<E> {
        EventQueue {
            now: Duration::ZERO,
            next: 0,
            entries: BTreeMap::new(),
        }
    }
}

impl<E> EventQueue<E> {
    /// Time since the start of the simulation.
    pub(crate) fn now(&self) -> Duration {
        self.now
    }

    /// Schedules `event` at `at`, or now if `at` has passed.
    pub(crate) fn at(&mut self, at: Duration, event: E) {
        self.next += 1;
        self.entries.insert((at.max(self.now), self.next), event);
    }

    pub(crate) fn after(&mut self, span: Duration, event: E) {
        self.at(self.now + span, event);
    }

    /// Pops the next event and advances the clock, unless the event is after `end`.
    pub(crate) fn next(&mut self, end: Duration) -> Option<E> {
        let first = self.entries.first_entry()?;
        self.now = Some(first.key().0).filter(|at| *at <= end)?;
        Some(first.remove())
    }
}

/// A hash of all events. Equal hashes mean identical runs.
#[derive(Debug, Default)]
pub(crate) struct TraceHasher {
    hasher: blake3::Hasher,
    pub(crate) event_count: u64,
}

impl TraceHasher {
    pub(crate) fn record(&mut self, now: Duration, what: TraceEventKind, numbers: [u64; 3]) {
        self.event_count += 1;
        let mut bytes = [0; 33];
        bytes[0] = what as u8;
        bytes[1..9].copy_from_slice(&(now.as_nanos() as u64).to_le_bytes());
        for (slot, number) in bytes[9..].as_chunks_mut::<8>().0.iter_mut().zip(numbers) {
            *slot = number.to_le_bytes();
        }
        self.hasher.update(&bytes);
    }

    /// The hash of all notes, in hexadecimal.
    pub(crate) fn hash(&self) -> String {
        self.hasher.finalize().to_hex()[..32].to_owned()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TraceEventKind {
    Step,
    Boot,
    Down,
    Connected,
    Disconnected,
    Arrived,
    Lost,
    Chunk,
    Shown,
    Hidden,
    Written,
    Done,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_run_by_time_and_then_in_scheduling_order() {
        let mut events = EventQueue::default();
        let at = Duration::from_secs;
        for (time, name) in [(2, 'c'), (1, 'a'), (1, 'b'), (3, 'd')] {
            events.at(at(time), name);
        }
        let order: String = std::iter::from_fn(|| events.next(at(2))).collect();
        assert_eq!(order, "abc");
        assert_eq!(events.now(), at(2));
        events.at(at(1), 'e');
        assert_eq!(events.next(at(9)), Some('e'), "a late event runs now");
        assert_eq!(events.now(), at(2));
    }
}
