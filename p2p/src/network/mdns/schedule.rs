//! Decides when an mDNS responder sends queries and responses. Time is an argument.
//!
//! Responses are multicast, so one node's query serves the whole network.

use std::time::Duration;

use attic_store::Backoff;
use tokio::time::Instant;

pub(super) struct MdnsSchedule {
    /// Differs between nodes, so that one of them queries first.
    jitter: Duration,
    response_interval: Duration,
    queries: u32,
    query_at: Instant,
    responded_at: Option<Instant>,
    respond_at: Option<Instant>,
}

impl MdnsSchedule {
    pub(super) fn new(now: Instant, jitter: Duration, response_interval: Duration) -> Self {
        Self {
            jitter,
            response_interval,
            queries: 0,
            query_at: now,
            responded_at: None,
            respond_at: None,
        }
    }

    pub(super) fn next_wake(&self) -> Instant {
        self.respond_at
            .map_or(self.query_at, |at| at.min(self.query_at))
    }

    /// Schedules a response, and puts off the next own query. Own queries arrive here too, which announces a new node.
    pub(super) fn on_query(&mut self, now: Instant) {
        let allowed_at = self.responded_at.map(|at| at + self.response_interval);
        self.respond_at = Some(allowed_at.map_or(now, |at| now.max(at)));
        if self.queries >= FIRST_QUERIES {
            self.query_at = now + QUERY_EVERY + self.jitter;
        }
    }

    pub(super) fn take_query(&mut self, now: Instant) -> bool {
        if now < self.query_at {
            return false;
        }
        self.query_at = now + BACKOFF.pause(self.queries);
        self.queries = self.queries.saturating_add(1);
        true
    }

    pub(super) fn take_response(&mut self, now: Instant) -> bool {
        let is_due = self.respond_at.take_if(|at| *at <= now).is_some();
        if is_due {
            self.responded_at = Some(now);
        }
        is_due
    }

    /// How long a response is valid. It spans several intervals, because packets may be lost.
    pub(super) fn ttl(&self) -> Duration {
        4 * QUERY_EVERY.max(self.response_interval)
    }
}

const QUERY_EVERY: Duration = Duration::from_secs(30);
/// This many queries are sent even if other nodes query, since packets are lost while a link comes up.
const FIRST_QUERIES: u32 = 4;
const BACKOFF: Backoff = Backoff {
    first: Duration::from_secs(1),
    max: QUERY_EVERY,
};
/// A record must not be multicast more often than this. **Source**: RFC 6762, section 6.
pub(super) const RESPONSE_INTERVAL_MIN: Duration = Duration::from_secs(1);

#[cfg(test)]
mod tests {
    use super::*;

    /// The packets of a network's nodes within `time`.
    fn packets(nodes: &mut [MdnsSchedule], start: Instant, time: Duration) -> usize {
        let mut count = 0;
        while let Some(node) = nodes.iter_mut().min_by_key(|node| node.next_wake())
            && let now = node.next_wake()
            && now < start + time
        {
            count += 1;
            if node.take_query(now) {
                for node in &mut *nodes {
                    node.on_query(now);
                }
            } else {
                assert!(node.take_response(now));
            }
        }
        count
    }

    #[test]
    fn an_idle_node_sends_two_packets_a_minute_however_many_there_are() {
        let minute = Duration::from_secs(60);
        let start = Instant::now();
        let mut nodes: Vec<_> = (0..100)
            .map(|number| {
                MdnsSchedule::new(start, Duration::from_millis(number), RESPONSE_INTERVAL_MIN)
            })
            .collect();
        packets(&mut nodes, start, minute);
        assert_eq!(packets(&mut nodes, start + minute, minute), 2 * 101);
    }
}
