//! The network model: latency, rates, loss and partitions.
//!
//! A stream of requests or frames is reliable and ordered; packet loss delays it, as in TCP. A gossiped message may be
//! lost, duplicated or reordered.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::index::HostIndex;
use crate::scenario::network::NetworkConditions;
use crate::scenario::units::TimeSpan;
use crate::seed::TestRng;

/// One direction of a host's link: a rate-limited queue.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RateLimitedQueue {
    pub(crate) rate: u64,
    free_at: Duration,
}

impl RateLimitedQueue {
    /// `rate` in bytes per second.
    pub(crate) fn new(rate: u64) -> RateLimitedQueue {
        RateLimitedQueue {
            rate,
            free_at: Duration::ZERO,
        }
    }

    /// Queues `bytes` at `now` and returns the time they finish.
    pub(crate) fn enqueue(&mut self, now: Duration, bytes: u64) -> Duration {
        let time = Duration::from_nanos(bytes * 1_000_000_000 / self.rate);
        self.free_at = self.free_at.max(now) + time;
        self.free_at
    }

    /// The time until the queue is empty.
    pub(crate) fn backlog(&self, now: Duration) -> Duration {
        self.free_at.saturating_sub(now)
    }
}

/// The network between all hosts.
#[derive(Debug)]
pub(crate) struct NetworkModel {
    pub(crate) conditions: NetworkConditions,
    hosts: usize,
    /// Whether traffic is blocked, by sender and receiver.
    blocked: Vec<bool>,
    /// Arrival time of each stream's last small frame, to preserve order.
    last: BTreeMap<(HostIndex, HostIndex), Duration>,
}

impl NetworkModel {
    pub(crate) fn new(hosts: usize, conditions: NetworkConditions) -> NetworkModel {
        NetworkModel {
            conditions,
            hosts,
            blocked: vec![false; hosts * hosts],
            last: BTreeMap::new(),
        }
    }

    /// Whether traffic from `from` can reach `to`.
    pub(crate) fn reaches(&self, from: HostIndex, to: HostIndex) -> bool {
        !self.blocked[from * self.hosts + to]
    }

    /// Whether two hosts can have a connection.
    pub(crate) fn connects(&self, one: HostIndex, other: HostIndex) -> bool {
        self.reaches(one, other) && self.reaches(other, one)
    }

    pub(crate) fn set_blocked(&mut self, from: HostIndex, to: HostIndex, is_blocked: bool) {
        self.blocked[from * self.hosts + to] = is_blocked;
    }

    pub(crate) fn unblock_all(&mut self) {
        self.blocked.fill(false);
    }

    /// Transit time of a large stream message, excluding queueing.
    pub(crate) fn transit_time(&self, random: &mut TestRng) -> Duration {
        let mut transit = self.latency(random);
        let mut wait = RETRANSMIT;
        while self.conditions.loss > 0.0
            && wait < RETRANSMIT_MAX
            && random.chance(self.conditions.loss)
        {
            transit += wait;
            wait *= 2;
        }
        transit
    }

    /// Arrival time of a small stream message sent `now`, preserving order.
    pub(crate) fn arrival_time(
        &mut self,
        now: Duration,
        (from, to): (HostIndex, HostIndex),
        random: &mut TestRng,
    ) -> Duration {
        let at = now + self.transit_time(random);
        let last = self.last.entry((from, to)).or_default();
        *last = at.max(*last);
        *last
    }

    /// The delay of each copy of a gossip message; empty if it is lost.
    pub(crate) fn gossip_delays(&self, random: &mut TestRng) -> Vec<Duration> {
        let conditions = &self.conditions;
        let lost = |random: &mut TestRng, share: f64| share > 0.0 && random.chance(share);
        if lost(random, conditions.loss) || lost(random, conditions.gossip_loss) {
            return Vec::new();
        }
        let copies = 1 + usize::from(lost(random, conditions.twice));
        (0..copies).map(|_| self.latency(random)).collect()
    }

    fn latency(&self, random: &mut TestRng) -> Duration {
        let TimeSpan(latency) = self.conditions.latency;
        let spread = latency.mul_f64(self.conditions.jitter).as_nanos() as u64;
        latency + Duration::from_nanos(random.below(spread + 1))
    }
}

/// TCP's initial retransmission timeout, doubled on each loss.
const RETRANSMIT: Duration = Duration::from_millis(200);
const RETRANSMIT_MAX: Duration = Duration::from_secs(6);

#[cfg(test)]
mod tests {
    use super::*;

    fn links(loss: f64) -> NetworkModel {
        let conditions = NetworkConditions {
            latency: TimeSpan(Duration::from_millis(1)),
            jitter: 0.5,
            loss,
            gossip_loss: 0.0,
            twice: 0.1,
        };
        NetworkModel::new(3, conditions)
    }

    #[test]
    fn a_stream_stays_in_order_and_gossip_does_not() {
        let mut links = links(0.2);
        let mut random = TestRng::new(1);
        let mut last = Duration::ZERO;
        let mut gossiped = Vec::new();
        for sent in 0..1000 {
            let now = Duration::from_micros(100 * sent);
            let at = links.arrival_time(now, (0, 1), &mut random);
            assert!(at >= last);
            last = at;
            gossiped.extend(
                links
                    .gossip_delays(&mut random)
                    .iter()
                    .map(|after| now + *after),
            );
        }
        assert!(!gossiped.is_sorted());
        assert!((750..1_000).contains(&gossiped.len()), "{}", gossiped.len());
    }

    #[test]
    fn partition_may_be_one_way() {
        let mut links = links(0.0);
        links.set_blocked(0, 1, true);
        assert!(!links.reaches(0, 1) && links.reaches(1, 0));
        assert!(!links.connects(0, 1) && links.connects(0, 2));
        links.unblock_all();
        assert!(links.connects(1, 0));
    }

    #[test]
    fn pipe_serialises_transfers() {
        let mut pipe = RateLimitedQueue::new(1_000);
        let second = Duration::from_secs(1);
        assert_eq!(pipe.enqueue(second, 500), second * 3 / 2);
        assert_eq!(pipe.enqueue(second, 500), second * 2);
        assert_eq!(pipe.enqueue(second * 9, 500), second * 19 / 2);
    }
}
