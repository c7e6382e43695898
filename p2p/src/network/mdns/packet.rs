//! Encodes and decodes the mDNS packets with which nodes find each other on a local network.
//!
//! **Shape**: a query requests the PTR records of `_p2p._udp.local`. A response has one, and for the name in it
//! additional TXT records of the form `dnsaddr=MULTIADDR/p2p/ID`.
//!
//! **Source**: `discovery/mdns.md` in libp2p's specifications.

use std::net::IpAddr;
use std::time::Duration;

use hickory_proto::op::{Message, MessageType, OpCode, Query};
use hickory_proto::rr::rdata::{PTR, TXT};
use hickory_proto::rr::{Name, RData, Record, RecordType};
use libp2p::Multiaddr;
use libp2p::multiaddr::Protocol;

use crate::dialer::ADDRESSES_MAX;
use crate::ids::NodeId;
use crate::multiaddr::{is_circuit, is_dialable, is_web, join, split};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum MdnsPacket {
    Query,
    Response(Vec<AddressSighting>),
}

/// An address at which a node claims to listen.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct AddressSighting {
    pub(crate) node: NodeId,
    pub(crate) address: Multiaddr,
    pub(crate) ttl: Duration,
}

impl MdnsPacket {
    /// Decodes a packet. Returns `None` if it is malformed, or about another service.
    pub(crate) fn decode(bytes: &[u8], source: IpAddr) -> Option<Self> {
        let message = Message::from_vec(bytes).ok()?;
        let service = service_name();
        if message.queries.iter().any(|query| query.name == service) {
            return Some(Self::Query);
        }
        let mut answers = message.answers.iter();
        let pointer = answers.find(|record| record.name == service)?;
        let ttl = Duration::from_secs(pointer.ttl.into());
        let named: Vec<(NodeId, Multiaddr)> = message
            .additionals
            .iter()
            .flat_map(|record| match &record.data {
                RData::TXT(text) => &text.txt_data[..],
                _ => &[],
            })
            .filter_map(|text| read_address(text))
            .collect();
        // If the sender is none of the hosts that the packet names, a reflector forwarded it from another network.
        let is_reflected = named
            .iter()
            .all(|(_, address)| address.iter().next() != Some(source.into()));
        let sightings = named
            .iter()
            .flat_map(|(node, address)| {
                candidate_addresses(address, source, is_reflected).map(move |address| {
                    AddressSighting {
                        node: *node,
                        address,
                        ttl,
                    }
                })
            })
            .take(ADDRESSES_MAX);
        Some(Self::Response(sightings.collect()))
    }
}

pub(super) fn encode_query() -> Option<Vec<u8>> {
    let mut message = Message::new(0, MessageType::Query, OpCode::Query);
    message.add_query(Query::query(service_name(), RecordType::PTR));
    message.to_vec().ok()
}

/// Encodes this node's response to a query. Returns `None` if there are no addresses.
pub(crate) fn encode(me: NodeId, addresses: &[Multiaddr], ttl: Duration) -> Option<Vec<u8>> {
    if addresses.is_empty() {
        return None;
    }
    let ttl = u32::try_from(ttl.as_secs()).ok()?;
    let label = me.to_string();
    let name = service_name().prepend_label(label.as_bytes()).ok()?;
    let mut message = Message::response(0, OpCode::Query);
    message.metadata.authoritative = true;
    let pointer = RData::PTR(PTR(name.clone()));
    message.add_answer(Record::from_rdata(service_name(), ttl, pointer));
    for address in addresses.iter().take(ADDRESSES_MAX) {
        let text = format!("{PREFIX}{}", join(Some(me), address));
        let text = TXT::try_new([text.into_bytes()].into_iter()).ok()?;
        message.add_additional(Record::from_rdata(name.clone(), ttl, RData::TXT(text)));
    }
    message.to_vec().ok()
}

fn read_address(text: &[u8]) -> Option<(NodeId, Multiaddr)> {
    let named = str::from_utf8(text).ok()?.strip_prefix(PREFIX)?;
    let (node, address) = split(&named.parse().ok()?)?;
    Some((node.filter(|node| node.peer_id().is_some())?, address))
}

/// The addresses to try for one that a packet names. The packet's source replaces the named host, as it is known to be
/// reachable. The named host is kept if the source is link-local, and so cannot be dialed, or may be a reflector.
fn candidate_addresses(
    named: &Multiaddr,
    source: IpAddr,
    is_reflected: bool,
) -> impl Iterator<Item = Multiaddr> {
    let is_link_local = matches!(source, IpAddr::V6(from) if from.is_unicast_link_local());
    let at_source = named
        .replace(0, |_| Some(source.into()))
        .filter(|_| !is_link_local);
    let is_named_usable = match named.iter().next() {
        Some(Protocol::Ip4(ip)) => source.is_ipv4() && is_reflected && ip.is_private(),
        Some(Protocol::Ip6(ip)) => {
            is_link_local && !ip.is_unicast_link_local() && !ip.is_loopback()
        }
        _ => false,
    };
    at_source
        .into_iter()
        .chain(is_named_usable.then(|| named.clone()))
        .filter(|address| is_dialable(address) && !is_circuit(address) && !is_web(address))
}

fn service_name() -> Name {
    Name::from_ascii("_p2p._udp.local.").expect("a valid name")
}

const PREFIX: &str = "dnsaddr=";

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::identity::Identity;

    const TTL: Duration = Duration::from_mins(2);
    const SERVICE: &[u8] = b"\x04_p2p\x04_udp\x05local\0";

    fn node() -> NodeId {
        Identity::from_seed([1; 32]).node_id()
    }

    /// It has a name of one label, and sets the bit that flushes caches.
    fn answer_of_older_member(address: &str) -> Vec<u8> {
        let text = format!("dnsaddr={address}/p2p/{}", node());
        let len = text.len() as u8;
        let parts: [&[u8]; 6] = [
            b"\x12\x34\x84\0\0\0\0\x01\0\0\0\x01",
            SERVICE,
            b"\0\x0c\0\x01\0\0\0\x78\0\x06\x04name\0",
            b"\x04name\0\0\x10\x80\x01\0\0\0\x78",
            &[0, len + 1, len],
            text.as_bytes(),
        ];
        parts.concat()
    }

    #[test]
    fn a_query_is_that_of_older_members() {
        let older = [b"\0\0\0\0\0\x01\0\0\0\0\0\0", SERVICE, b"\0\x0c\0\x01"].concat();
        assert_eq!(
            MdnsPacket::decode(&older, [10, 0, 0, 1].into()),
            Some(MdnsPacket::Query)
        );
        assert_eq!(encode_query(), Some(older));
    }

    #[test]
    fn responses_of_both_versions_give_an_address_that_can_be_dialed() {
        for (named, source, wanted) in [
            (
                "/ip4/10.0.0.1/tcp/1",
                "10.0.0.1",
                &["/ip4/10.0.0.1/tcp/1"][..],
            ),
            ("/ip4/192.0.2.9/tcp/1", "10.0.0.1", &["/ip4/10.0.0.1/tcp/1"]),
            (
                "/ip4/10.1.0.9/tcp/1",
                "10.0.0.1",
                &["/ip4/10.0.0.1/tcp/1", "/ip4/10.1.0.9/tcp/1"],
            ),
            ("/ip6/fd00::1/tcp/1", "fe80::1", &["/ip6/fd00::1/tcp/1"]),
            ("/ip6/fe80::2/tcp/1", "fe80::1", &[]),
            ("/ip6/::1/tcp/1", "fe80::1", &[]),
            ("/ip4/10.0.0.1/tcp/1", "fe80::1", &[]),
            ("/ip4/10.0.0.1/udp/1", "10.0.0.1", &[]),
        ] {
            let own = encode(node(), &[named.parse().unwrap()], TTL).unwrap();
            for bytes in [own, answer_of_older_member(named)] {
                let wanted = wanted.iter().map(|address| AddressSighting {
                    node: node(),
                    address: address.parse().unwrap(),
                    ttl: TTL,
                });
                assert_eq!(
                    MdnsPacket::decode(&bytes, source.parse().unwrap()),
                    Some(MdnsPacket::Response(wanted.collect()))
                );
            }
        }
    }

    proptest! {
        #[test]
        fn a_damaged_packet_causes_no_panic(index: usize, byte: u8) {
            let mut bytes = answer_of_older_member("/ip4/10.0.0.1/tcp/1");
            let index = index % bytes.len();
            bytes[index] = byte;
            crate::fuzz::mdns(&bytes);
            crate::fuzz::mdns(&bytes[..index]);
        }
    }
}
