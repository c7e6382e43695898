//! Ranks this machine's IP addresses by how likely other machines are to reach them, and detects a Wi-Fi connection.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::net::IpAddr;
use std::path::Path;

use if_addrs::{IfAddr, Interface};

/// The sort key of an address: lower is better. The fields are compared in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AddressRank {
    /// Its interface is down, or serves this machine's containers or virtual machines.
    is_internal: bool,
    /// It is the third or a later address of its interface, and not the first of its IP version there.
    is_spare: bool,
    /// It is the first address of a private network, which is typical of a NAT bridge, but also of a VPN server.
    is_gateway: bool,
    /// Its index among its interface's addresses, IPv4 first. So every network gets one address in before any gets two.
    index: usize,
    has_no_default_route: bool,
}

impl AddressRank {
    /// The rank of an address that is on no interface, such as a relay's. It follows each real network's first address.
    pub(crate) const EXTERNAL: AddressRank = AddressRank {
        is_internal: false,
        is_spare: false,
        is_gateway: false,
        index: 0,
        has_no_default_route: true,
    };

    /// Whether the address is of little use to other machines, and likely to come and go.
    pub(crate) fn is_minor(&self) -> bool {
        self.is_internal || self.is_spare
    }
}

/// Ranks the addresses of this machine. Empty if they cannot be listed.
pub(crate) fn rank_addresses() -> BTreeMap<IpAddr, AddressRank> {
    rank(if_addrs::get_if_addrs().unwrap_or_default(), &read_routes())
}

/// Whether this machine reaches its local network by Wi-Fi alone. This is only detected on Linux.
///
/// **Source**: cfg80211 gives each of its interfaces a link `phy80211`, and older drivers make `wireless`.
pub(crate) fn is_wireless() -> bool {
    let interfaces = if_addrs::get_if_addrs().unwrap_or_default();
    let uplinks = uplinks(interfaces, &read_routes());
    !uplinks.is_empty()
        && uplinks.iter().all(|name| {
            let dir = Path::new("/sys/class/net").join(name);
            dir.join("phy80211").exists() || dir.join("wireless").exists()
        })
}

/// Reads Linux's routing table. Without it, the other criteria decide.
fn read_routes() -> String {
    fs::read_to_string("/proc/net/route").unwrap_or_default()
}

/// Returns the interfaces to the local network: those with a default route, if any has one. A tunnel (`is_p2p`, for
/// point-to-point) does not count, as it runs over one of them.
fn uplinks(mut interfaces: Vec<Interface>, routes: &str) -> BTreeSet<String> {
    interfaces.retain(|interface| {
        !(interface.is_loopback()
            || interface.is_link_local()
            || interface.is_p2p()
            || is_internal(interface, routes))
    });
    let (routed, others): (BTreeSet<_>, _) = interfaces
        .into_iter()
        .map(|interface| interface.name)
        .partition(|name| has_default_route(routes, name));
    if routed.is_empty() { others } else { routed }
}

fn rank(mut interfaces: Vec<Interface>, routes: &str) -> BTreeMap<IpAddr, AddressRank> {
    interfaces.retain(|interface| !interface.is_link_local());
    interfaces.sort_by_key(|interface| interface.ip().is_ipv6());
    let gateways: Vec<&str> = interfaces
        .iter()
        .filter(|interface| is_gateway(interface))
        .map(|interface| &*interface.name)
        .collect();
    let mut counts = BTreeMap::<&str, usize>::new();
    let rank = |interface: &'_ Interface, index, is_first_of_version: bool| {
        let name = &*interface.name;
        let has_no_default_route = !has_default_route(routes, name);
        AddressRank {
            is_internal: is_internal(interface, routes),
            is_spare: index >= 2 && !is_first_of_version,
            is_gateway: gateways.contains(&name) && has_no_default_route,
            index,
            has_no_default_route,
        }
    };
    let mut ranks = BTreeMap::new();
    let mut versions = BTreeSet::new();
    for interface in &interfaces {
        let count = counts.entry(&interface.name).or_default();
        let is_first_of_version = versions.insert((&interface.name, interface.ip().is_ipv6()));
        ranks.insert(interface.ip(), rank(interface, *count, is_first_of_version));
        *count += 1;
    }
    ranks
}

fn is_internal(interface: &Interface, routes: &str) -> bool {
    let name = &interface.name;
    let is_virtual = VIRTUAL.iter().any(|prefix| name.starts_with(prefix));
    !interface.is_oper_up() || (is_virtual && !has_default_route(routes, name))
}

fn is_gateway(interface: &Interface) -> bool {
    let IfAddr::V4(address) = &interface.addr else {
        return false;
    };
    let host = address.ip.to_bits() & !address.netmask.to_bits();
    host == 1 && address.ip.is_private() && !interface.is_p2p()
}

/// **Source**: `/proc/net/route` has the columns Iface, Destination, five others, and Mask.
fn has_default_route(routes: &str, name: &str) -> bool {
    routes.lines().any(|line| {
        let columns: Vec<&str> = line.split_whitespace().collect();
        matches!(columns[..], [interface, "00000000", _, _, _, _, _, "00000000", ..] if interface == name)
    })
}

/// How Docker, Podman, Kubernetes, libvirt, LXC, Incus, VirtualBox and VMware name their interfaces.
const VIRTUAL: [&str; 14] = [
    "docker", "br-", "veth", "ve-", "podman", "cni", "flannel", "cilium", "virbr", "lxcbr",
    "lxdbr", "incusbr", "vboxnet", "vmnet",
];

#[cfg(test)]
mod tests {
    use if_addrs::{IfOperStatus, Ifv4Addr, Ifv6Addr};

    use super::*;

    /// From `name address`. A name that ends in `!` is down.
    fn interface(text: &str) -> Interface {
        let (name, address) = text.split_once(' ').unwrap();
        let addr = match address.parse().unwrap() {
            IpAddr::V4(ip) => IfAddr::V4(Ifv4Addr {
                ip,
                netmask: [255, 255, 255, 0].into(),
                prefixlen: 24,
                broadcast: None,
            }),
            IpAddr::V6(ip) => IfAddr::V6(Ifv6Addr {
                ip,
                netmask: (u128::MAX << 64).into(),
                prefixlen: 64,
                broadcast: None,
            }),
        };
        let is_down = name.ends_with('!');
        Interface {
            name: name.to_owned(),
            addr,
            index: None,
            mac_addr: None,
            oper_status: if is_down {
                IfOperStatus::Down
            } else {
                IfOperStatus::Up
            },
            is_p2p: false,
        }
    }

    #[test]
    fn each_real_network_comes_before_further_addresses_and_bridges() {
        let best_first = [
            "br-lan 192.168.1.1",
            "tailscale0 100.64.0.7",
            "br-lan 2001:db8::1",
            "guests 10.9.0.1",
            "br-lan 2001:db8::2",
            "docker0 172.17.0.1",
        ];
        let routes = "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\n\
                      br-lan\t00000000\tFE01A8C0\t0003\t0\t0\t100\t00000000\t0\t0\t0\n";
        let listed = [5, 3, 2, 4, 1, 0].map(|index| interface(best_first[index]));
        let ranks = rank(listed.to_vec(), routes);
        let ranks = best_first.map(|text| ranks[&interface(text).ip()]);
        assert!(ranks.is_sorted_by(|one, next| one < next), "{ranks:#?}");
    }

    #[test]
    fn tunnels_bridges_and_unplugged_cables_are_no_uplinks() {
        let mut all = [
            "tun0 10.8.0.2",
            "lo 127.0.0.1",
            "docker0 172.17.0.1",
            "eth0! 10.0.0.7",
            "usb0 192.168.7.2",
            "wlan0 10.0.0.8",
        ]
        .map(interface);
        all[0].is_p2p = true;
        for (routed, expected) in [("wlan0", &["wlan0"][..]), ("tun0", &["usb0", "wlan0"])] {
            let routes = format!("{routed} 00000000 0100000A 0003 0 0 600 00000000 0 0 0");
            let found = uplinks(all.to_vec(), &routes);
            assert!(found.iter().eq(expected), "{found:?}");
        }
    }

    #[test]
    fn an_interface_that_is_down_comes_last() {
        let [down, up] = ["eth0! 10.0.0.7", "wg0 10.1.0.1"].map(interface);
        let ranks = rank(vec![down.clone(), up.clone()], "");
        assert!(ranks[&up.ip()] < ranks[&down.ip()]);
    }
}
