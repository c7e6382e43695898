//! A test network of private sites behind NAT routers, and public hosts between them.

use std::io::Write;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use tempfile::NamedTempFile;

use super::delay::DelayLine;
use crate::netns::{NetnsHandle, NetworkNamespace, remove_leftovers};
use crate::program;

/// A small internet, joined to nothing else. Needs root and `nft`.
///
/// Public hosts and routers are in 198.51.100.0/24, and the LAN of router `i` is 192.168.`i`.0/24.
/// Routers silently drop inbound traffic other than replies, and so does the internet with packets
/// for private addresses.
#[derive(Debug)]
pub struct NatNetwork {
    hosts: Vec<SiteHost>,
    routers: Vec<NatRouter>,
    /// Holds all bridges, and the other end of each cable.
    switch: Arc<NetworkNamespace>,
}

/// Where a host is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostSite {
    /// At an address that all can reach.
    Public,
    /// In the LAN of this router.
    Behind(u8),
}

/// How a router chooses the outer port of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NatPortMapping {
    /// The inner port, if it is free. Holes can be punched between two such routers.
    KeepsPorts,
    /// No hole can be punched.
    RandomPorts,
}

#[derive(Debug)]
struct SiteHost {
    namespace: Arc<NetworkNamespace>,
    site: HostSite,
}

#[derive(Debug)]
struct NatRouter {
    namespace: Arc<NetworkNamespace>,
    _line: DelayLine,
}

impl NatNetwork {
    #[track_caller]
    pub(super) fn new() -> NatNetwork {
        remove_leftovers();
        let switch = Arc::new(NetworkNamespace::new("internet"));
        switch.add_bridge(INTERNET);
        NetnsHandle::inside(&switch).sysctl("net/ipv4/ip_forward", "0");
        let gateway = HostSite::Public.gateway();
        switch.ip(&format!("addr add {gateway}/24 dev {INTERNET}"));
        NatNetwork {
            hosts: Vec::new(),
            routers: Vec::new(),
            switch,
        }
    }

    /// Adds a router with an empty LAN.
    #[track_caller]
    pub fn add_site(&mut self, nat: NatPortMapping) -> HostSite {
        let number = u8::try_from(self.routers.len()).expect("few sites");
        let site = HostSite::Behind(number);
        let router = Arc::new(NetworkNamespace::new(&format!("r{number}")));
        NetnsHandle::inside(&router).sysctl("net/ipv4/ip_forward", "1");
        add_rules(&router, &nat.rules());

        let [near, far, uplink, wan, lan] =
            ["near", "far", "uplink", "wan", "lan"].map(|name| format!("{name}{number}"));
        let line = DelayLine::new(&self.switch, [near.clone(), far.clone()], LINE_DELAY, 0);
        self.switch.add_bridge(&uplink);
        self.switch.ip(&format!("link set {near} master {uplink}"));
        self.switch.ip(&format!("link set {far} master {INTERNET}"));
        router.plug_into("wan", &self.switch, &wan, &uplink);
        set_address(&router, "wan", router_address(number));
        router.ip(&format!(
            "route add default via {}",
            HostSite::Public.gateway()
        ));

        self.switch.add_bridge(&site.bridge());
        router.plug_into("lan", &self.switch, &lan, &site.bridge());
        set_address(&router, "lan", site.gateway());
        self.routers.push(NatRouter {
            namespace: router,
            _line: line,
        });
        site
    }

    /// Adds a host, and returns the network namespace in which its programs run.
    #[track_caller]
    pub fn add_host(&mut self, site: HostSite) -> NetnsHandle {
        let number = self.hosts.len();
        let namespace = Arc::new(NetworkNamespace::new(&format!("s{number}")));
        namespace.plug_into("eth0", &self.switch, &port(number), &site.bridge());
        let netns = NetnsHandle::inside(&namespace);
        self.hosts.push(SiteHost { namespace, site });
        self.move_host(number, site);
        netns
    }

    /// A host's address at its site. Hosts are numbered from 0.
    pub fn address(&self, host: usize) -> Ipv4Addr {
        self.hosts[host].site.host_address(host)
    }

    /// Takes a host's address away, and gives it one at `site`.
    #[track_caller]
    pub fn move_host(&mut self, host: usize, site: HostSite) {
        self.hosts[host].site = site;
        let namespace = &self.hosts[host].namespace;
        namespace.ip("-4 addr flush dev eth0");
        self.switch
            .ip(&format!("link set {} master {}", port(host), site.bridge()));
        set_address(namespace, "eth0", site.host_address(host));
        namespace.ip(&format!("route add default via {}", site.gateway()));
    }

    /// Limits the rate at which a host receives. `None` lifts the limit.
    #[track_caller]
    pub fn limit_downloads(&self, host: usize, bytes_per_second: Option<u64>) {
        self.switch.limit(&port(host), bytes_per_second);
    }

    /// Has a host's router forward the port for peers to it. Returns the router's public address.
    #[track_caller]
    pub fn forward(&self, host: usize) -> Ipv4Addr {
        let site = self.hosts[host].site;
        let HostSite::Behind(router) = site else {
            panic!("host {host} has no router");
        };
        let inner = site.host_address(host);
        let rule =
            format!("add rule ip site arriving iifname wan tcp dport 7746 dnat to {inner}\n");
        add_rules(&self.routers[usize::from(router)].namespace, &rule);
        router_address(router)
    }
}

impl HostSite {
    fn bridge(self) -> String {
        match self {
            HostSite::Public => INTERNET.to_owned(),
            HostSite::Behind(router) => format!("site{router}"),
        }
    }

    fn gateway(self) -> Ipv4Addr {
        self.address(254)
    }

    fn host_address(self, host: usize) -> Ipv4Addr {
        assert!(host + 1 < usize::from(FIRST_ROUTER), "too many hosts");
        self.address(host as u8 + 1)
    }

    fn address(self, last: u8) -> Ipv4Addr {
        match self {
            HostSite::Public => Ipv4Addr::new(198, 51, 100, last),
            HostSite::Behind(router) => Ipv4Addr::new(192, 168, router, last),
        }
    }
}

impl NatPortMapping {
    fn rules(self) -> String {
        let flags = match self {
            NatPortMapping::KeepsPorts => "",
            NatPortMapping::RandomPorts => "fully-random",
        };
        format!("{CHAINS}add rule ip site leaving oifname wan masquerade {flags}\n")
    }
}

fn router_address(router: u8) -> Ipv4Addr {
    HostSite::Public.address(FIRST_ROUTER + router)
}

fn port(host: usize) -> String {
    format!("port{host}")
}

#[track_caller]
fn set_address(namespace: &NetworkNamespace, interface: &str, address: Ipv4Addr) {
    namespace.ip(&format!("addr add {address}/24 dev {interface}"));
    namespace.ip(&format!("link set {interface} up"));
}

#[track_caller]
fn add_rules(router: &Arc<NetworkNamespace>, rules: &str) {
    let mut file = NamedTempFile::new().expect("make a file");
    file.write_all(rules.as_bytes()).expect("write rules");
    let mut nft = NetnsHandle::inside(router).command("nft");
    program::run(nft.arg("-f").arg(file.path())).succeeds();
}

/// The bridge of public hosts and routers.
const INTERNET: &str = "internet";
/// The last byte of its public address.
const FIRST_ROUTER: u8 = 128;
/// In each direction. Without it, nodes would take all their peers for neighbours on a LAN.
const LINE_DELAY: Duration = Duration::from_millis(5);

const CHAINS: &str = "
table ip site {
    chain arriving {
        type nat hook prerouting priority -100
    }
    chain leaving {
        type nat hook postrouting priority 100
    }
    chain to_the_router {
        type filter hook input priority 0; policy drop
        iifname != wan accept
        ct state established,related accept
    }
    chain through_it {
        type filter hook forward priority 0; policy drop
        iifname != wan accept
        ct state established,related accept
        ct status dnat accept
    }
}
";
