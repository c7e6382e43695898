//! Per-peer rate limits and flood detection.
//!
//! Each unsolicited action is charged to two token buckets. When the small bucket is empty, the
//! action is dropped. When the large bucket is empty too, the peer is reported as misbehaving.
//! Accounts outlive connections, so reconnecting does not reset them.

use std::collections::BTreeMap;
use std::time::Instant;

use crate::ids::NodeId;
use crate::network::event::Misbehaviour;

/// An unsolicited action of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Act {
    Gossip,
    Request,
    /// Opens a bulk stream beyond its share.
    Surplus,
    Connection,
}

/// The result of a rate limit check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ruling {
    Fine,
    /// Over the rate limit.
    TooMany,
    /// A flood that must be reported to the node.
    Misbehaves(Misbehaviour),
}

/// The peers' token buckets, at most [`ACCOUNTS_MAX`]. Refilled accounts are dropped, so roughly
/// only busy peers are tracked.
#[derive(Debug, Default)]
pub(crate) struct Conduct {
    accounts: BTreeMap<(NodeId, Act), Account>,
}

impl Conduct {
    /// Charges a peer for an act.
    pub(crate) fn charge(&mut self, now: Instant, node: NodeId, act: Act) -> Ruling {
        if self.accounts.len() >= ACCOUNTS_MAX && !self.accounts.contains_key(&(node, act)) {
            self.forget_full(now);
        }
        let full = Account::full(act, now);
        let account = self.accounts.entry((node, act)).or_insert(full);
        account.fill(now);
        let fine = account.allowance.take();
        match account.patience.take() {
            false => Ruling::Misbehaves(account.offence),
            true if fine => Ruling::Fine,
            true => Ruling::TooMany,
        }
    }

    /// Refills the large bucket after a report, so that the next report takes another flood.
    pub(crate) fn reported(&mut self, node: NodeId, act: Act) {
        if let Some(account) = self.accounts.get_mut(&(node, act)) {
            account.patience.level = account.patience.burst;
        }
    }

    /// Drops refilled accounts, or all accounts if that makes no room.
    fn forget_full(&mut self, now: Instant) {
        self.accounts.retain(|_, account| {
            account.fill(now);
            account.patience.level < account.patience.burst
        });
        if self.accounts.len() >= ACCOUNTS_MAX {
            self.accounts.clear();
        }
    }
}

/// Two buckets, as of `then`.
#[derive(Debug)]
struct Account {
    allowance: Bucket,
    patience: Bucket,
    offence: Misbehaviour,
    then: Instant,
}

impl Account {
    /// Limits are (burst, per second): acts beyond `allowance` are dropped, beyond `patience`
    /// reported. An honest peer forwards only the gossip it accepts from its eight neighbours,
    /// requests no more than a fast client does, and reconnects at most once a second.
    fn full(act: Act, then: Instant) -> Account {
        use Misbehaviour::{ConnectionFlood, GossipFlood, RequestFlood, StreamFlood};
        let (allowance, patience, offence) = match act {
            Act::Gossip => ((1024.0, 256.0), (8192.0, 2048.0), GossipFlood),
            Act::Request => ((2048.0, 1024.0), (65_536.0, 4096.0), RequestFlood),
            // The caller has refused it already.
            Act::Surplus => ((0.0, 0.0), (256.0, 8.0), StreamFlood),
            Act::Connection => ((f64::MAX, 0.0), (120.0, 1.0), ConnectionFlood),
        };
        let full = |(burst, per_second)| Bucket {
            level: burst,
            burst,
            per_second,
        };
        Account {
            allowance: full(allowance),
            patience: full(patience),
            offence,
            then,
        }
    }

    fn fill(&mut self, now: Instant) {
        let passed = now.saturating_duration_since(self.then).as_secs_f64();
        for bucket in [&mut self.allowance, &mut self.patience] {
            bucket.level = (bucket.level + passed * bucket.per_second).min(bucket.burst);
        }
        self.then = now;
    }
}

#[derive(Debug)]
struct Bucket {
    level: f64,
    burst: f64,
    per_second: f64,
}

impl Bucket {
    fn take(&mut self) -> bool {
        let enough = self.level >= 1.0;
        if enough {
            self.level -= 1.0;
        }
        enough
    }
}

/// Four for each connection there can be, and as many for peers that have gone.
const ACCOUNTS_MAX: usize = 4096;

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const PEER: NodeId = NodeId::from_bytes([1; 32]);

    fn count(conduct: &mut Conduct, now: Instant, act: Act, acts: usize) -> [usize; 3] {
        let mut counts = [0; 3];
        for _ in 0..acts {
            let ruling = match conduct.charge(now, PEER, act) {
                Ruling::Fine => 0,
                Ruling::TooMany => 1,
                Ruling::Misbehaves(_) => 2,
            };
            counts[ruling] += 1;
        }
        counts
    }

    #[test]
    fn burst_passes_excess_is_dropped_and_flood_is_reported() {
        let mut conduct = Conduct::default();
        let start = Instant::now();
        let counts = count(&mut conduct, start, Act::Gossip, 8193);
        assert_eq!(counts, [1024, 7168, 1]);
        conduct.reported(PEER, Act::Gossip);
        let next = conduct.charge(start, PEER, Act::Gossip);
        assert_eq!(next, Ruling::TooMany, "it is reported once");
        let later = start + Duration::from_secs(2);
        let counts = count(&mut conduct, later, Act::Gossip, 600);
        assert_eq!(counts, [512, 88, 0]);
    }

    /// Two thirds of what every limit allows, for an hour.
    #[test]
    fn peer_below_the_limits_is_never_reported() {
        for (act, per_second) in [
            (Act::Gossip, 170),
            (Act::Request, 680),
            (Act::Connection, 1),
        ] {
            let mut conduct = Conduct::default();
            let start = Instant::now();
            for second in 0..3600 {
                let now = start + Duration::from_secs(second);
                let counts = count(&mut conduct, now, act, per_second);
                assert_eq!(counts, [per_second, 0, 0], "{act:?}");
            }
        }
    }

    #[test]
    fn a_thousand_surplus_streams_are_misbehaviour() {
        let mut conduct = Conduct::default();
        let counts = count(&mut conduct, Instant::now(), Act::Surplus, 1000);
        assert_eq!(counts, [0, 256, 744]);
    }

    #[test]
    fn the_accounts_are_bounded_and_busy_ones_are_kept() {
        let mut conduct = Conduct::default();
        let now = Instant::now();
        count(&mut conduct, now, Act::Surplus, 256);
        let later = now + Duration::from_secs(1);
        for number in 0..3 * ACCOUNTS_MAX as u64 {
            let mut bytes = [2; 32];
            bytes[..8].copy_from_slice(&number.to_be_bytes());
            let now = later + Duration::from_millis(number);
            conduct.charge(now, NodeId::from_bytes(bytes), Act::Connection);
            assert!(conduct.accounts.len() <= ACCOUNTS_MAX);
        }
        assert!(conduct.accounts.contains_key(&(PEER, Act::Surplus)));
    }
}
