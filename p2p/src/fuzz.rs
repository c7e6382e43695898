//! Entry points for the fuzz targets of private parsers.

use std::net::{IpAddr, Ipv6Addr};
use std::slice;

use crate::network::mdns::packet::{MdnsPacket, encode};

/// Decodes an mDNS packet. Panics unless each address in it survives a round trip.
pub fn mdns(bytes: &[u8]) {
    let link_local = Ipv6Addr::new(0xfe80, 0, 0, 0, 0, 0, 0, 1);
    for source in [IpAddr::from([10, 0, 0, 1]), link_local.into()] {
        let Some(MdnsPacket::Response(sightings)) = MdnsPacket::decode(bytes, source) else {
            continue;
        };
        for sighting in sightings {
            let addresses = slice::from_ref(&sighting.address);
            let encoded = encode(sighting.node, addresses, sighting.ttl);
            let again = encoded.and_then(|bytes| MdnsPacket::decode(&bytes, source));
            // Decoding may add the packet's source as a further address, so the result need only contain the original.
            let has_survived =
                matches!(&again, Some(MdnsPacket::Response(all)) if all.contains(&sighting));
            assert!(has_survived, "{sighting:?} became {again:?}");
        }
    }
}
