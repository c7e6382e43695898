//! The task that sends mDNS queries and responses on one interface, and reports the addresses of other nodes.

use std::io;
use std::time::Duration;

use tokio::sync::mpsc;
use tokio::time::{Instant, timeout_at};

use crate::ids::NodeId;
use crate::network::mdns::interface::MdnsInterface;
use crate::network::mdns::packet::{self, AddressSighting, MdnsPacket};
use crate::network::mdns::schedule::MdnsSchedule;

pub(super) struct MdnsResponder {
    pub(super) me: NodeId,
    pub(super) response_interval: Duration,
    pub(super) interface: MdnsInterface,
    pub(super) sightings: mpsc::Sender<AddressSighting>,
}

impl MdnsResponder {
    /// Ends if a socket fails, as on an interface without multicast. Cancel safe.
    pub(super) async fn run(self) {
        if let Err(error) = self.serve().await {
            tracing::debug!(interface = ?self.interface, %error, "mDNS: listen");
        }
    }

    async fn serve(&self) -> io::Result<()> {
        let receiver = self.interface.bind_receiver()?;
        // A byte of the node's id gives each node a different delay, so that one node's query spares the others theirs.
        let jitter = JITTER_MAX / 256 * u32::from(self.me.as_bytes()[0]);
        let mut schedule = MdnsSchedule::new(Instant::now(), jitter, self.response_interval);
        let mut buffer = vec![0; PACKET_LEN_MAX];
        loop {
            if schedule.take_query(Instant::now())
                && let Some(query) = packet::encode_query()
            {
                self.send(&query);
            }
            if schedule.take_response(Instant::now())
                && let Some(response) =
                    packet::encode(self.me, &self.interface.listening, schedule.ttl())
            {
                self.send(&response);
            }
            let receive = receiver.recv_from(&mut buffer);
            let Ok(received) = timeout_at(schedule.next_wake(), receive).await else {
                continue;
            };
            let (len, from) = received?;
            match MdnsPacket::decode(&buffer[..len], from.ip()) {
                Some(MdnsPacket::Query) => schedule.on_query(Instant::now()),
                Some(MdnsPacket::Response(sightings)) => {
                    for sighting in sightings.into_iter().filter(|other| other.node != self.me) {
                        // Fails only when this task is about to be aborted.
                        let _ = self.sightings.send(sighting).await;
                    }
                }
                None => {}
            }
        }
    }

    /// Only logs a failure, because an interface rejects packets while it is down or coming up.
    fn send(&self, packet: &[u8]) {
        if let Err(error) = self.interface.send(packet) {
            tracing::debug!(interface = ?self.interface, %error, "mDNS: send");
        }
    }
}

const JITTER_MAX: Duration = Duration::from_secs(2);
/// **Source**: RFC 6762, section 17.
const PACKET_LEN_MAX: usize = 9000;
