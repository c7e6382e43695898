//! Hosts on one switch, which can be unplugged, partitioned, throttled and delayed.

use std::fs;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use super::delay::DelayLine;
use crate::netns::{NetnsHandle, NetworkNamespace, remove_leftovers};

/// A switch and its hosts: a namespace each, joined to nothing else. Needs root.
///
/// No packet leaves it, so every network uses the same addresses: host `i`, counted from 0, has
/// 10.77.0.`i+1` and fd77::`i+1` on its interface `eth0`, and no route to anywhere else.
#[derive(Debug)]
pub struct SwitchedNetwork {
    hosts: Vec<Arc<NetworkNamespace>>,
    /// Holds the bridges and, for each host, the other end of its cable, `port<i>`.
    switch: Arc<NetworkNamespace>,
    bridges: usize,
    lines: Vec<DelayLine>,
}

impl SwitchedNetwork {
    /// An empty switch. First removes leftovers of dead processes.
    #[track_caller]
    pub fn new() -> SwitchedNetwork {
        remove_leftovers();
        let switch = Arc::new(NetworkNamespace::new("switch"));
        let mut network = SwitchedNetwork {
            hosts: Vec::new(),
            switch,
            bridges: 0,
            lines: Vec::new(),
        };
        network.ensure_bridges(1);
        network
    }

    /// Plugs in one more host and gives its number.
    #[track_caller]
    pub fn add_host(&mut self) -> usize {
        let number = self.hosts.len();
        assert!(number < HOSTS_MAX, "too many hosts");
        let host = Arc::new(NetworkNamespace::new(&format!("n{number}")));
        if has_ipv6() {
            // Otherwise every plug-in takes a second in which link-local addresses do not work.
            NetnsHandle::inside(&host).sysctl("net/ipv6/conf/default/accept_dad", "0");
        }
        host.plug_into("eth0", &self.switch, &port(number), COMMON);
        for address in self.addresses(number) {
            host.ip(&format!("addr add {} dev eth0", with_prefix(address)));
        }
        host.ip("link set eth0 up");
        // Cubic is the default of most machines, whatever this kernel's is.
        host.ip("route replace 10.77.0.0/24 dev eth0 proto kernel congctl cubic");
        if has_ipv6() {
            host.ip("route replace fd77::/64 dev eth0 proto kernel metric 256 congctl cubic");
        }
        self.hosts.push(host);
        number
    }

    /// The number of hosts.
    pub fn size(&self) -> usize {
        self.hosts.len()
    }

    /// The network namespace in which a host's programs run.
    pub fn netns(&self, host: usize) -> NetnsHandle {
        NetnsHandle::inside(&self.hosts[host])
    }

    /// Takes the addresses of one family away from a host.
    #[track_caller]
    pub fn remove_addresses(&self, host: usize, family: IpFamily) {
        let family = match family {
            IpFamily::Four => "-4",
            IpFamily::Six => "-6",
        };
        self.hosts[host].ip(&format!("{family} addr flush dev eth0"));
    }

    /// Gives a host the addresses back that it has lost.
    #[track_caller]
    pub fn restore_addresses(&self, host: usize) {
        for address in self.addresses(host) {
            self.hosts[host].ip(&format!("addr replace {} dev eth0", with_prefix(address)));
        }
    }

    /// Gives a host other addresses than it has: 10.77.0.`i+101` and fd77::`i+101`.
    #[track_caller]
    pub fn move_host(&self, host: usize) {
        for (old, new) in std::iter::zip(self.addresses(host), self.addresses(host + 100)) {
            self.hosts[host].ip(&format!("addr del {} dev eth0", with_prefix(old)));
            self.hosts[host].ip(&format!("addr add {} dev eth0", with_prefix(new)));
        }
    }

    /// IPv4 address of a host.
    pub fn address(&self, host: usize) -> IpAddr {
        Ipv4Addr::new(10, 77, 0, host_part(host)).into()
    }

    /// All addresses of a host: IPv4 and, where the machine has it, IPv6.
    pub fn addresses(&self, host: usize) -> Vec<IpAddr> {
        let v6 = Ipv6Addr::new(0xfd77, 0, 0, 0, 0, 0, 0, host_part(host).into());
        let v6 = has_ipv6().then_some(v6.into());
        [self.address(host)].into_iter().chain(v6).collect()
    }

    /// Pulls the cable of a host: it sees that its link is down.
    #[track_caller]
    pub fn cut(&self, host: usize) {
        self.set_port(host, "down");
    }

    /// Reconnects a host to the hosts outside any [`partition`](SwitchedNetwork::partition) group.
    #[track_caller]
    pub fn heal(&self, host: usize) {
        self.set_port(host, &format!("master {COMMON} up"));
    }

    /// Isolates each group. Hosts in no group stay together. Packets between groups are dropped
    /// silently.
    #[track_caller]
    pub fn partition(&mut self, groups: &[&[usize]]) {
        self.ensure_bridges(groups.len() + 1);
        for host in 0..self.size() {
            let group = groups.iter().position(|group| group.contains(&host));
            let bridge = group.map_or(0, |group| group + 1);
            self.set_port(host, &format!("master lan{bridge}"));
        }
    }

    /// Keeps two hosts from reaching each other for good. Both still reach all others, over IPv4.
    #[track_caller]
    pub fn separate(&self, a: usize, b: usize) {
        for (host, other) in [(a, b), (b, a)] {
            self.remove_addresses(host, IpFamily::Six);
            self.hosts[host].ip(&format!("route add blackhole {}", self.address(other)));
        }
    }

    /// Undoes every [`cut`](SwitchedNetwork::cut) and [`partition`](SwitchedNetwork::partition).
    #[track_caller]
    pub fn heal_all(&self) {
        (0..self.size()).for_each(|host| self.heal(host));
    }

    /// Limits a host's bandwidth in each direction. `None` lifts the limit.
    #[track_caller]
    pub fn limit(&self, host: usize, bytes_per_second: Option<u64>) {
        self.hosts[host].limit("eth0", bytes_per_second);
        self.switch.limit(&port(host), bytes_per_second);
    }

    /// Like [`limit`](SwitchedNetwork::limit), for a host with hundreds of connections. Its own queue is long:
    /// if that refuses a packet 15 times, Linux ends the connection, and the other side never hears of it.
    pub fn limit_server(&self, host: usize, bytes_per_second: u64) {
        self.hosts[host].limit_with_queue("eth0", Some(bytes_per_second), "5s");
        self.switch.limit(&port(host), Some(bytes_per_second));
    }

    /// Has the programs that start on a host from now on take its interface for Wi-Fi.
    pub fn make_wireless(&self, host: usize) {
        self.hosts[host].make_wireless();
    }

    /// Has hosts share one rate for both directions, as behind an access point. Call it once.
    #[track_caller]
    pub fn share_air(&self, hosts: Range<usize>, bytes_per_second: u64) {
        self.switch
            .ip("link add name air up txqueuelen 1000 type ifb");
        self.switch.limit("air", Some(bytes_per_second));
        for port in hosts.map(port) {
            self.switch
                .run("tc", &format!("qdisc add dev {port} clsact"));
            for way in ["ingress", "egress"] {
                let rule = "u32 match u32 0 0 action mirred egress redirect dev air";
                self.switch
                    .run("tc", &format!("filter add dev {port} {way} {rule}"));
            }
        }
    }

    /// The bytes of all packets that an interface of a host has sent and received so far.
    pub fn traffic(&self, host: usize, interface: &str) -> (u64, u64) {
        let table = self
            .netns(host)
            .enter(|| fs::read_to_string("/proc/thread-self/net/dev"))
            .expect("read the counters");
        let (_, counters) = table
            .split_once(&format!(" {interface}:"))
            .expect("the interface");
        let counters: Vec<u64> = counters.split_whitespace().flat_map(str::parse).collect();
        (counters[SENT_BYTES], counters[RECEIVED_BYTES])
    }

    /// Puts a long line between a host and the switch, once. [`heal`](SwitchedNetwork::heal) and
    /// [`partition`](SwitchedNetwork::partition) bypass it again. It loses packets in both directions.
    #[track_caller]
    pub fn delay(&mut self, host: usize, round_trip: Duration, loss_percent: u64) {
        let [near, far, bridge] = ["near", "far", "line"].map(|name| format!("{name}{host}"));
        let ends = [near.clone(), far.clone()];
        let line = DelayLine::new(&self.switch, ends, round_trip / 2, loss_percent);
        self.lines.push(line);
        self.switch.add_bridge(&bridge);
        self.switch.ip(&format!("link set {near} master {COMMON}"));
        self.switch.ip(&format!("link set {far} master {bridge}"));
        self.set_port(host, &format!("master {bridge}"));
    }

    #[track_caller]
    fn set_port(&self, host: usize, state: &str) {
        self.switch.ip(&format!("link set {} {state}", port(host)));
    }

    fn ensure_bridges(&mut self, count: usize) {
        for number in self.bridges..count {
            self.switch.add_bridge(&format!("lan{number}"));
            self.bridges += 1;
        }
    }
}

/// A family of addresses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum IpFamily {
    /// IPv4.
    Four,
    /// IPv6, link-local addresses among them.
    Six,
}

impl Default for SwitchedNetwork {
    fn default() -> SwitchedNetwork {
        SwitchedNetwork::new()
    }
}

fn port(host: usize) -> String {
    format!("port{host}")
}

fn with_prefix(address: IpAddr) -> String {
    format!("{address}/{}", if address.is_ipv4() { 24 } else { 64 })
}

/// The last byte of a host's addresses.
fn host_part(host: usize) -> u8 {
    u8::try_from(host + 1).expect("a network has at most 250 hosts")
}

fn has_ipv6() -> bool {
    Path::new("/proc/sys/net/ipv6").exists()
}

/// The bridge for hosts outside any partition group.
const COMMON: &str = "lan0";
const HOSTS_MAX: usize = 250;
/// Columns of `/proc/net/dev`.
const RECEIVED_BYTES: usize = 0;
const SENT_BYTES: usize = 8;
