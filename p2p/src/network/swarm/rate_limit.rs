//! Per-peer rate limits and flood detection.
//!
//! Each unsolicited action is charged to two token buckets. When the small `drop_limit` is empty, the action is
//! dropped. When the large `report_limit` is empty too, the peer is reported as misbehaving. Accounts outlive
//! connections, so reconnecting does not reset them.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::ids::NodeId;
use crate::network::event::PeerMisbehaviour;

/// An unsolicited action of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum PeerActivity {
    Gossip,
    Request,
    /// The peer opens more streams for NAR transfers than it may.
    SurplusStream,
    Connection,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RateLimitDecision {
    Allow,
    /// Over the rate limit.
    Drop,
    /// A flood that must be reported to the node.
    Flood(PeerMisbehaviour),
}

/// The peers' token buckets, at most [`ACCOUNTS_MAX`]. Refilled accounts are dropped, so mostly busy peers are tracked.
#[derive(Debug, Default)]
pub(crate) struct RateLimiter {
    accounts: BTreeMap<(NodeId, PeerActivity), RateLimitAccount>,
}

impl RateLimiter {
    pub(crate) fn charge(
        &mut self,
        now: Instant,
        node: NodeId,
        activity: PeerActivity,
    ) -> RateLimitDecision {
        if self.accounts.len() >= ACCOUNTS_MAX && !self.accounts.contains_key(&(node, activity)) {
            self.forget_full(now);
        }
        let full = RateLimitAccount::full(activity, now);
        let account = self.accounts.entry((node, activity)).or_insert(full);
        account.refill(now);
        let is_allowed = account.drop_limit.take();
        if !account.report_limit.take() {
            RateLimitDecision::Flood(account.offence)
        } else if is_allowed {
            RateLimitDecision::Allow
        } else {
            RateLimitDecision::Drop
        }
    }

    /// Refills the large bucket after a report, so that the next report takes another flood.
    pub(crate) fn on_reported(&mut self, node: NodeId, activity: PeerActivity) {
        if let Some(account) = self.accounts.get_mut(&(node, activity)) {
            account.report_limit.level = account.report_limit.burst;
        }
    }

    /// Drops refilled accounts, or all accounts if the table is still full.
    fn forget_full(&mut self, now: Instant) {
        self.accounts.retain(|_, account| {
            account.refill(now);
            account.report_limit.level < account.report_limit.burst
        });
        if self.accounts.len() >= ACCOUNTS_MAX {
            self.accounts.clear();
        }
    }
}

/// The two token buckets of one peer and activity, as of `updated_at`.
#[derive(Debug)]
struct RateLimitAccount {
    drop_limit: TokenBucket,
    report_limit: TokenBucket,
    offence: PeerMisbehaviour,
    updated_at: Instant,
}

impl RateLimitAccount {
    /// Creates an account with full buckets. The pairs are (burst, per second). An honest peer stays below them: it
    /// forwards only the gossip that it accepts from its eight neighbours, requests no more than a fast client does,
    /// and reconnects at most once a second.
    fn full(activity: PeerActivity, updated_at: Instant) -> RateLimitAccount {
        use PeerMisbehaviour::{ConnectionFlood, GossipFlood, RequestFlood, StreamFlood};
        let (drop_limit, report_limit, offence) = match activity {
            PeerActivity::Gossip => ((1024.0, 256.0), (8192.0, 2048.0), GossipFlood),
            PeerActivity::Request => ((2048.0, 1024.0), (65_536.0, 4096.0), RequestFlood),
            // The caller has already reset a surplus stream, and drops no connection. These two only detect floods.
            PeerActivity::SurplusStream => ((0.0, 0.0), (256.0, 8.0), StreamFlood),
            PeerActivity::Connection => ((f64::MAX, 0.0), (120.0, 1.0), ConnectionFlood),
        };
        let full = |(burst, per_second)| TokenBucket {
            level: burst,
            burst,
            per_second,
        };
        RateLimitAccount {
            drop_limit: full(drop_limit),
            report_limit: full(report_limit),
            offence,
            updated_at,
        }
    }

    fn refill(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.updated_at).as_secs_f64();
        for bucket in [&mut self.drop_limit, &mut self.report_limit] {
            bucket.level = (bucket.level + passed * bucket.per_second).min(bucket.burst);
        }
        self.updated_at = now;
    }
}

#[derive(Debug)]
struct TokenBucket {
    level: f64,
    burst: f64,
    per_second: f64,
}

impl TokenBucket {
    fn take(&mut self) -> bool {
        let has_token = self.level >= 1.0;
        if has_token {
            self.level -= 1.0;
        }
        has_token
    }
}

/// This allows one account per activity for each possible connection, and as many again for peers that have gone.
const ACCOUNTS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: NodeId = NodeId::from_bytes([1; 32]);

    fn count(
        limiter: &mut RateLimiter,
        now: Instant,
        activity: PeerActivity,
        acts: usize,
    ) -> [usize; 3] {
        let mut counts = [0; 3];
        for _ in 0..acts {
            let decision = match limiter.charge(now, PEER, activity) {
                RateLimitDecision::Allow => 0,
                RateLimitDecision::Drop => 1,
                RateLimitDecision::Flood(_) => 2,
            };
            counts[decision] += 1;
        }
        counts
    }

    #[test]
    fn burst_passes_excess_is_dropped_and_flood_is_reported() {
        let mut limiter = RateLimiter::default();
        let start = Instant::now();
        let counts = count(&mut limiter, start, PeerActivity::Gossip, 8193);
        assert_eq!(counts, [1024, 7168, 1]);
        limiter.on_reported(PEER, PeerActivity::Gossip);
        let next = limiter.charge(start, PEER, PeerActivity::Gossip);
        assert_eq!(next, RateLimitDecision::Drop, "it is reported once");
        let later = start + Duration::from_secs(2);
        let counts = count(&mut limiter, later, PeerActivity::Gossip, 600);
        assert_eq!(counts, [512, 88, 0]);
    }

    /// Two thirds of what every limit allows, for an hour.
    #[test]
    fn peer_below_the_limits_is_never_reported() {
        for (activity, per_second) in [
            (PeerActivity::Gossip, 170),
            (PeerActivity::Request, 680),
            (PeerActivity::Connection, 1),
        ] {
            let mut limiter = RateLimiter::default();
            let start = Instant::now();
            for second in 0..3600 {
                let now = start + Duration::from_secs(second);
                let counts = count(&mut limiter, now, activity, per_second);
                assert_eq!(counts, [per_second, 0, 0], "{activity:?}");
            }
        }
    }

    #[test]
    fn a_thousand_surplus_streams_are_misbehaviour() {
        let mut limiter = RateLimiter::default();
        let counts = count(
            &mut limiter,
            Instant::now(),
            PeerActivity::SurplusStream,
            1000,
        );
        assert_eq!(counts, [0, 256, 744]);
    }

    #[test]
    fn the_accounts_are_bounded_and_busy_ones_are_kept() {
        let mut limiter = RateLimiter::default();
        let now = Instant::now();
        count(&mut limiter, now, PeerActivity::SurplusStream, 256);
        let later = now + Duration::from_secs(1);
        for number in 0..3 * ACCOUNTS_MAX as u64 {
            let mut bytes = [2; 32];
            bytes[..8].copy_from_slice(&number.to_be_bytes());
            let now = later + Duration::from_millis(number);
            limiter.charge(now, NodeId::from_bytes(bytes), PeerActivity::Connection);
            assert!(limiter.accounts.len() <= ACCOUNTS_MAX);
        }
        assert!(
            limiter
                .accounts
                .contains_key(&(PEER, PeerActivity::SurplusStream))
        );
    }
}
