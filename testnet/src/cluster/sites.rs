//! Sites behind NAT routers, and one public host.

use std::io::Write;
use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;

use tempfile::NamedTempFile;

use crate::netns::{Namespace, Place};
use crate::program;

/// Host 0 is public at 10.88.0.1. Every other host is at 192.168.1.2 behind its own router, as in
/// home networks. Needs root and `nft`.
///
/// Routers masquerade outbound traffic, preserving ports if possible, and silently drop inbound
/// traffic other than replies.
#[derive(Debug)]
pub struct Sites {
    hosts: Vec<Arc<Namespace>>,
    /// `routers[i]` serves host `i + 1`.
    routers: Vec<Arc<Namespace>>,
    /// Holds the bridge that the routers and host 0 are plugged into.
    between: Namespace,
}

impl Sites {
    #[track_caller]
    pub(super) fn new() -> Sites {
        let between = Namespace::new("between");
        between.ip(&format!("link add {BRIDGE} type bridge stp_state 0"));
        between.ip(&format!("link set {BRIDGE} up"));
        Sites {
            hosts: Vec::new(),
            routers: Vec::new(),
            between,
        }
    }

    /// Adds a host and returns its number. The first is public; each later host gets a site.
    #[track_caller]
    pub fn add_host(&mut self) -> usize {
        let number = self.hosts.len();
        let host = Arc::new(Namespace::new(&format!("s{number}")));
        if number == 0 {
            self.plug_in(&host, "eth0", outer_part(0));
        } else {
            let router = Arc::new(Namespace::new(&format!("r{number}")));
            self.plug_in(&router, "wan", outer_part(number));
            Place::inside(&router).sysctl("net/ipv4/ip_forward", "1");
            set_rules(&router, RULES);
            let peer = format!("peer name eth0 netns {}", host.name());
            router.ip(&format!("link add lan type veth {peer}"));
            router.ip("addr add 192.168.1.1/24 dev lan");
            router.ip("link set lan up");
            host.ip("addr add 192.168.1.2/24 dev eth0");
            host.ip("link set eth0 up");
            host.ip("route add default via 192.168.1.1");
            self.routers.push(router);
        }
        self.hosts.push(host);
        number
    }

    /// The place for running a host's programs.
    pub fn place(&self, host: usize) -> Place {
        Place::inside(&self.hosts[host])
    }

    /// Forwards the port for peers on a host's router.
    #[track_caller]
    pub fn forward(&self, host: usize) {
        set_rules(&self.routers[host - 1], FORWARDING);
    }

    /// Address of a host as the others see it.
    pub fn outer_address(&self, host: usize) -> IpAddr {
        Ipv4Addr::new(10, 88, 0, outer_part(host)).into()
    }

    #[track_caller]
    fn plug_in(&self, namespace: &Namespace, interface: &str, part: u8) {
        namespace.plug_into(interface, &self.between, &format!("port{part}"), BRIDGE);
        namespace.ip(&format!("addr add 10.88.0.{part}/24 dev {interface}"));
        namespace.ip(&format!("link set {interface} up"));
    }
}

fn outer_part(host: usize) -> u8 {
    match host {
        0 => 1,
        site => u8::try_from(site + 10).expect("few sites"),
    }
}

#[track_caller]
fn set_rules(router: &Arc<Namespace>, rules: &str) {
    let mut file = NamedTempFile::new().expect("make a file");
    file.write_all(rules.as_bytes()).expect("write rules");
    let mut nft = Place::inside(router).command("nft");
    program::run(nft.arg("-f").arg(file.path())).succeeds();
}

const BRIDGE: &str = "between";

const RULES: &str = "
table ip site {
    chain leaving {
        type nat hook postrouting priority 100
        oifname \"wan\" masquerade
    }
    chain to_the_router {
        type filter hook input priority 0; policy drop
        iifname != \"wan\" accept
        ct state established,related accept
    }
    chain through_it {
        type filter hook forward priority 0; policy drop
        iifname != \"wan\" accept
        ct state established,related accept
    }
}
";

const FORWARDING: &str = "
table ip site {
    chain arriving {
        type nat hook prerouting priority -100
        iifname \"wan\" tcp dport 7746 dnat to 192.168.1.2
    }
    chain through_it {
        ct status dnat accept
    }
}
";
