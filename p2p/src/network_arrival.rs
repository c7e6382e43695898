//! Notices when this machine starts, wakes or moves to another network. A source that has not been heard since is
//! probably out of reach from here, and has no passing outage. Reads no clock: times are durations since the start.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

#[derive(Debug, Default)]
pub(crate) struct NetworkArrival {
    /// The time of the last start, wake or move.
    pub(crate) at: Duration,
    /// When the machine last gained a network, or woke with one. It is `None` while it has none.
    pub(crate) online_at: Option<Duration>,
    networks: BTreeSet<IpAddr>,
    /// The networks that the machine has left since it last gained one.
    left: BTreeSet<IpAddr>,
}

impl NetworkArrival {
    pub(crate) fn record_wake(&mut self, now: Duration) {
        self.at = now;
        self.online_at = self.online_at.and(Some(now));
    }

    /// Takes the machine's current addresses. It has moved if it has left a network, and the next is another one.
    pub(crate) fn set_addresses(&mut self, now: Duration, addresses: impl Iterator<Item = IpAddr>) {
        let networks: BTreeSet<IpAddr> = addresses.map(network_of).collect();
        self.left.extend(self.networks.difference(&networks));
        if networks.is_empty() {
            self.online_at = None;
        } else if !networks.is_subset(&self.networks) {
            if !self.left.is_empty() && self.left.is_disjoint(&networks) {
                self.at = now;
            }
            self.online_at = Some(now);
            self.left.clear();
        }
        self.networks = networks;
    }
}

/// Assumes the usual length of a prefix, so that a new lease or a new temporary address is no move.
fn network_of(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V4(ip) => IpAddr::V4((ip.to_bits() >> 8 << 8).into()),
        IpAddr::V6(ip) => IpAddr::V6((ip.to_bits() >> 64 << 64).into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_another_network_in_place_of_one_is_a_move() {
        // The addresses in each second, and the second of the last move.
        for (history, moved_at) in [
            ("10.0.1.2,,10.0.2.2", 2),
            ("10.0.1.2,10.0.2.2", 1),
            ("172.17.0.1 10.0.1.2,172.17.0.1,172.17.0.1 10.0.2.2", 2),
            ("10.0.1.2,,10.0.1.2", 0),
            ("10.0.1.2,,10.0.1.3", 0),
            ("10.0.1.2,10.0.1.2 172.17.0.1,10.0.1.2", 0),
            ("10.0.1.2 fd00::2,,fd00::3,10.0.1.2 fd00::3", 0),
        ] {
            let mut arrival = NetworkArrival::default();
            for (second, addresses) in (0..).zip(history.split(',')) {
                let addresses = addresses.split_whitespace().map(|ip| ip.parse().unwrap());
                arrival.set_addresses(Duration::from_secs(second), addresses);
            }
            assert_eq!(arrival.at.as_secs(), moved_at, "{history}");
        }
    }
}
