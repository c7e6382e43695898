//! Lists the network interfaces on which mDNS discovery runs, and opens their multicast sockets.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, SocketAddrV6};

use libp2p::Multiaddr;
use socket2::{Domain, Socket, Type};
use tokio::net::UdpSocket;

use crate::multiaddr::is_circuit;

/// One IPv4 address of this machine, or all IPv6 addresses of one interface.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct MdnsInterface {
    index: u32,
    /// Unspecified for IPv6, where the kernel sends from the link-local address.
    source: IpAddr,
    /// Where this node listens in that network.
    pub(super) listening: Vec<Multiaddr>,
}

impl MdnsInterface {
    /// Lists the interfaces, without link-local IPv6 addresses, which a multiaddr cannot dial. This also leaves out the
    /// host's end of a container's link, which has no other address.
    pub(super) fn list(listening: &[Multiaddr]) -> io::Result<Vec<Self>> {
        let mut all: BTreeMap<_, Vec<Multiaddr>> = BTreeMap::new();
        for interface in if_addrs::get_if_addrs()? {
            let source = match interface.ip() {
                ip if ip.is_loopback() => continue,
                IpAddr::V6(ip) if ip.is_unicast_link_local() => continue,
                IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
                ip @ IpAddr::V4(_) => ip,
            };
            let host = Some(interface.ip().into());
            let here = listening
                .iter()
                .filter(|address| address.iter().next() == host && !is_circuit(address));
            all.entry((interface.index.unwrap_or(0), source))
                .or_default()
                .extend(here.cloned());
        }
        Ok(all
            .into_iter()
            .map(|((index, source), listening)| Self {
                index,
                source,
                listening,
            })
            .collect())
    }

    pub(super) fn group(&self) -> SocketAddr {
        match self.source {
            IpAddr::V4(_) => (GROUP_V4, PORT).into(),
            IpAddr::V6(_) => SocketAddrV6::new(GROUP_V6, PORT, 0, self.index).into(),
        }
    }

    /// Opens the receiving socket. It is bound to the group, so it takes no unicast packets from the system responder.
    pub(super) fn bind_receiver(&self) -> io::Result<UdpSocket> {
        let socket = self.new_socket()?;
        socket.bind(&self.group().into())?;
        match self.source {
            IpAddr::V4(ip) => {
                // Linux would deliver the packets of all interfaces.
                #[cfg(target_os = "linux")]
                socket.set_multicast_all_v4(false)?;
                socket.join_multicast_v4(&GROUP_V4, &ip)?;
            }
            IpAddr::V6(_) => socket.join_multicast_v6(&GROUP_V6, self.index)?,
        }
        UdpSocket::from_std(socket.into())
    }

    /// Sends from a short-lived socket on the mDNS port. Responders such as avahi discard a response from another port
    /// (RFC 6762, section 6), but a socket that stayed open on that port would take their unicast packets.
    pub(super) fn send(&self, packet: &[u8]) -> io::Result<()> {
        let socket = self.new_socket()?;
        match socket.bind(&SocketAddr::new(self.source, PORT).into()) {
            // macOS lets only root bind a unicast address to a port that another account holds.
            Err(error) if error.kind() == io::ErrorKind::AddrInUse && self.source.is_ipv4() => {
                socket.bind(&SocketAddr::from((Ipv4Addr::UNSPECIFIED, PORT)).into())?;
            }
            bound => bound?,
        }
        match self.source {
            IpAddr::V4(ip) => {
                socket.set_multicast_if_v4(&ip)?;
                socket.set_multicast_ttl_v4(HOPS)?;
            }
            IpAddr::V6(_) => {
                socket.set_multicast_if_v6(self.index)?;
                socket.set_multicast_hops_v6(HOPS)?;
            }
        }
        socket.send_to(packet, &self.group().into()).map(drop)
    }

    fn new_socket(&self) -> io::Result<Socket> {
        let socket = Socket::new(Domain::for_address(self.group()), Type::DGRAM, None)?;
        socket.set_nonblocking(true)?;
        socket.set_reuse_address(true)?;
        socket.set_reuse_port(true)?;
        Ok(socket)
    }
}

/// **Source**: RFC 6762, section 3.
const GROUP_V4: Ipv4Addr = Ipv4Addr::new(224, 0, 0, 251);
const GROUP_V6: Ipv6Addr = Ipv6Addr::new(0xff02, 0, 0, 0, 0, 0, 0, 0xfb);
const PORT: u16 = 5353;
/// The TTL of sent packets. **Source**: RFC 6762, section 11.
const HOPS: u32 = 255;
