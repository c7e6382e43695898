//! Finds the nodes of the local network, with the packets of libp2p's mDNS.
//!
//! libp2p's implementation runs once for each address of the machine. Each instance responds to all others, and all
//! IPv6 instances send into one network, so the packets grow with the square of the machine's containers. Here, each
//! responder task uses its own interface only.

use std::collections::BTreeMap;
use std::time::Duration;

use libp2p::Multiaddr;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};
use tokio_util::task::AbortOnDropHandle;

use crate::ids::NodeId;
use crate::member_list::MemberList;
use crate::multiaddr::join;
use crate::network::mdns::interface::MdnsInterface;
use crate::network::mdns::neighbours::NeighbourTable;
use crate::network::mdns::packet::AddressSighting;
use crate::network::mdns::responder::MdnsResponder;
use crate::network::mdns::schedule::RESPONSE_INTERVAL_MIN;

mod interface;
mod neighbours; // Remembers the nodes found, until they expire.
pub(crate) mod packet;
mod responder; // Runs the task of one interface.
mod schedule;

/// Runs an mDNS responder on each interface. Opens no socket until [`MdnsDiscovery::next`] is polled.
pub(crate) struct MdnsDiscovery {
    me: NodeId,
    responders: BTreeMap<MdnsInterface, AbortOnDropHandle<()>>,
    sender: mpsc::Sender<AddressSighting>,
    sightings: mpsc::Receiver<AddressSighting>,
    neighbours: NeighbourTable,
    refresh_at: Instant,
    response_interval: Duration,
}

impl MdnsDiscovery {
    pub(crate) fn new(me: NodeId) -> Self {
        let (sender, sightings) = mpsc::channel(SIGHTINGS_MAX);
        Self {
            me,
            responders: BTreeMap::new(),
            sender,
            sightings,
            neighbours: NeighbourTable::default(),
            response_interval: RESPONSE_INTERVAL_MIN,
            refresh_at: Instant::now() + REFRESH_DELAY,
        }
    }

    /// Waits for a newly discovered address, which ends in its node's id. Cancel safe.
    pub(crate) async fn next(&mut self, listening: &[Multiaddr]) -> Multiaddr {
        loop {
            if self.refresh_at <= Instant::now() {
                self.refresh(listening);
            }
            if let Ok(Some(sighting)) = timeout_at(self.refresh_at, self.sightings.recv()).await
                && self.neighbours.insert(Instant::now(), &sighting)
            {
                return join(Some(sighting.node), &sighting.address);
            }
        }
    }

    /// Whether a node has recently responded in one of this machine's networks.
    pub(crate) fn sees(&self, node: &NodeId) -> bool {
        self.neighbours.contains(node)
    }

    /// Adapts the response interval to the number of members other than CI jobs. In a large cluster they have published
    /// their addresses, so two responses a second in total suffice. Rounding avoids restarting the responders often.
    pub(crate) fn set_members(&mut self, list: &MemberList) {
        let count = list.lasting().count();
        let gap = if count > list.limits.full_mesh {
            Duration::from_secs(count.next_power_of_two() as u64 / 2)
        } else {
            RESPONSE_INTERVAL_MIN
        };
        if std::mem::replace(&mut self.response_interval, gap) != gap {
            self.responders.clear();
            self.on_addresses_changed();
        }
    }

    pub(crate) fn on_addresses_changed(&mut self) {
        self.refresh_at = self.refresh_at.min(Instant::now() + REFRESH_DELAY);
    }

    /// Runs one responder on each interface. One that has failed is started again.
    fn refresh(&mut self, listening: &[Multiaddr]) {
        self.refresh_at = Instant::now() + REFRESH_EVERY;
        self.neighbours.expire(Instant::now());
        let interfaces = match MdnsInterface::list(listening) {
            Ok(interfaces) => interfaces,
            Err(error) => {
                tracing::warn!(%error, "mDNS: list the network interfaces");
                return;
            }
        };
        self.responders
            .retain(|interface, task| interfaces.contains(interface) && !task.is_finished());
        for interface in interfaces {
            let entry = self.responders.entry(interface);
            entry.or_insert_with_key(|interface| {
                let responder = MdnsResponder {
                    me: self.me,
                    response_interval: self.response_interval,
                    interface: interface.clone(),
                    sightings: self.sender.clone(),
                };
                AbortOnDropHandle::new(tokio::spawn(responder.run()))
            });
        }
    }
}

/// When this many sightings are queued, the responders wait and the kernel drops packets.
const SIGHTINGS_MAX: usize = 256;
/// Delays a refresh, because address changes come in bursts.
const REFRESH_DELAY: Duration = Duration::from_millis(20);
const REFRESH_EVERY: Duration = Duration::from_secs(30);
