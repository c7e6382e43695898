//! Two hosts and a link with limited rate between them. Nix and its node, the receiver, run on the near host.

use std::fmt::{Display, Formatter, Result as FmtResult};
use std::net::{IpAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_node_core::api::sharing::SharingStatus;
use tempfile::TempDir;

use crate::certificate::SelfSignedCertificate;
use crate::cluster::{ONE_COPY, SwitchedNetwork};
use crate::netns::NetnsHandle;
use crate::nginx::NginxServer;
use crate::nix::{NixClient, NixKeyPair};
use crate::node::TestNode;
use crate::program::until;
use crate::sys::temp_dir;

/// The two hosts, removed when dropped. Needs root.
pub struct TwoHostLink {
    /// On the far host. Declared first, so that it stops before its namespace is removed.
    reverse_proxy: Option<NginxServer>,
    network: SwitchedNetwork,
    /// Of the far host.
    pub certificate: SelfSignedCertificate,
    nix_conf_dir: TempDir,
}

impl TwoHostLink {
    /// 1 Gbit/s, without delay.
    pub fn lan() -> TwoHostLink {
        TwoHostLink::new(GIGABIT)
    }

    /// With a rate in Mbit/s, without delay.
    pub fn limited(mbit: u64) -> TwoHostLink {
        TwoHostLink::new(GIGABIT * mbit / 1000)
    }

    /// With a rate in Mbit/s, and delay.
    pub fn long(mbit: u64, round_trip: Duration) -> TwoHostLink {
        let mut link = TwoHostLink::limited(mbit);
        link.network.delay(FAR, round_trip, 0);
        link
    }

    /// The near host is behind `line`. Downloads queue at its near end, as at a provider's router,
    /// where the sender's kernel cannot see the queue.
    pub fn behind(line: LineConditions) -> TwoHostLink {
        let mut link = TwoHostLink::lan();
        link.network.limit(NEAR, Some(line.bytes_per_second()));
        link.network.delay(FAR, line.round_trip, line.loss_percent);
        link
    }

    /// Like [`behind`](TwoHostLink::behind), with a [`colleague`](TwoHostLink::colleague) behind an `uplink`.
    pub fn at_home(line: LineConditions, uplink: LineConditions) -> TwoHostLink {
        let mut link = TwoHostLink::behind(line);
        assert_eq!(link.network.add_host(), HUB);
        link.network.limit(HUB, Some(uplink.bytes_per_second()));
        link.network
            .delay(HUB, uplink.round_trip, uplink.loss_percent);
        link
    }

    /// Like [`long`](TwoHostLink::long), with a third host halfway: the hub.
    pub fn past_hub(mbit: u64, round_trip: Duration) -> TwoHostLink {
        let mut link = TwoHostLink::lan();
        assert_eq!(link.network.add_host(), HUB);
        for host in [NEAR, FAR] {
            link.network.limit(host, Some(GIGABIT * mbit / 1000));
            link.network.delay(host, round_trip / 2, 0);
        }
        link
    }

    /// Like [`past_hub`](TwoHostLink::past_hub), but the two ends reach only the hub.
    pub fn through_hub(mbit: u64, round_trip: Duration) -> TwoHostLink {
        let link = TwoHostLink::past_hub(mbit, round_trip);
        link.network.separate(NEAR, FAR);
        link
    }

    /// Puts nginx with TLS before the member. No node listens for peers, so that is their only route.
    pub fn only_https(mut self) -> TwoHostLink {
        let ip = self.far_address();
        let nginx = self.serve_far(|| NginxServer::reverse_proxy_at(ip, &self.certificate));
        self.reverse_proxy = Some(nginx);
        self
    }

    fn new(bytes_per_second: u64) -> TwoHostLink {
        let mut network = SwitchedNetwork::new();
        assert_eq!([network.add_host(), network.add_host()], [NEAR, FAR]);
        network.limit(FAR, Some(bytes_per_second));
        TwoHostLink {
            reverse_proxy: None,
            certificate: SelfSignedCertificate::generate(network.address(FAR)),
            nix_conf_dir: temp_dir(),
            network,
        }
    }

    /// The network namespace in which the near host's programs run.
    pub fn near(&self) -> NetnsHandle {
        self.network.netns(NEAR)
    }

    /// The network namespace in which the far host's programs run.
    pub fn far(&self) -> NetnsHandle {
        self.network.netns(FAR)
    }

    /// The address of the far host.
    pub fn far_address(&self) -> IpAddr {
        self.network.address(FAR)
    }

    /// The bytes of all packets on the link so far, in both directions.
    pub fn bytes(&self) -> u64 {
        let (sent, received) = self.network.traffic(NEAR, "eth0");
        sent + received
    }

    /// The bytes of all packets within the near host so far.
    pub fn loopback_bytes(&self) -> u64 {
        let (sent, _) = self.network.traffic(NEAR, "lo");
        sent
    }

    /// nginx on the near host.
    pub fn serve_locally(&self, root: &Path) -> NginxServer {
        self.near().enter(|| NginxServer::serve(root))
    }

    /// nginx on the far host.
    pub fn serve_http(&self, root: &Path) -> NginxServer {
        self.serve_far(|| NginxServer::serve_at(self.network.address(FAR), root))
    }

    /// nginx on the far host, with TLS and HTTP/2.
    pub fn serve_https(&self, root: &Path) -> NginxServer {
        let ip = self.network.address(FAR);
        self.serve_far(|| NginxServer::serve_https_at(ip, root, &self.certificate))
    }

    fn serve_far(&self, start: impl FnOnce() -> NginxServer + Send) -> NginxServer {
        let nginx = self.far().enter(start);
        // Otherwise the first fetch alone would wait for ARP.
        let connected = self.near().enter(|| TcpStream::connect(nginx.address()));
        connected.expect("reach the far host");
        nginx
    }

    /// A new node on the far host, with more sections in its configuration.
    pub fn member(&self, config: &str) -> TestNode {
        self.node(FAR, config)
    }

    /// A new node on the near host, with more sections in its configuration.
    pub fn receiver(&self, config: &str) -> TestNode {
        self.node(NEAR, config)
    }

    /// A new node on the third host of [`at_home`](TwoHostLink::at_home).
    pub fn colleague(&self, config: &str) -> TestNode {
        self.node(HUB, config)
    }

    /// The file that the nodes take for the system's nix.conf. It does not exist at first.
    pub fn nix_conf(&self) -> PathBuf {
        self.nix_conf_dir.path().join("nix.conf")
    }

    /// A receiver that has joined `member` and lists the paths of its cache. It has looked none up.
    pub fn receiver_of_cache(
        &self,
        member: &TestNode,
        path_count: usize,
        config: &str,
    ) -> TestNode {
        let receiver = self.joined_receiver(member, config);
        until("the receiver to list the member's paths", || {
            receiver.view().paths == path_count as u64
        });
        receiver
    }

    /// A receiver with `config`, a member whose cache has the closure of `root`, and a node on the hub.
    pub fn cache_beyond_hub(&self, root: &str, path_count: usize, config: &str) -> [TestNode; 3] {
        let receiver = self.receiver(config);
        let [member, hub] = [FAR, HUB].map(|host| self.node(host, ""));
        let ticket = hub
            .run_ok(&["invite", "--write", "*", "--uses", "2"])
            .stdout;
        member.run_ok(&["join", ticket.trim()]);
        until("the member to be handed the key", || {
            member.view().caches.iter().any(|cache| cache.writable)
        });
        member.push(&[root]).succeeds();
        receiver.run_ok(&["join", ticket.trim()]);
        until(
            "the receiver to reach the member and list its paths",
            || {
                let view = receiver.view();
                view.connected == 2 && view.paths == path_count as u64
            },
        );
        [receiver, member, hub]
    }

    /// A receiver with `config`, and a member that shares what `key` has signed in `store`. The
    /// receiver has the filter of that store.
    pub fn share_store(&self, store: &NixClient, key: &NixKeyPair, config: &str) -> [TestNode; 2] {
        self.receiver_of_store(self.member(&store.sharing_config(key)), config)
    }

    /// A receiver that has joined `member` and has the filter of its Nix store, and that member.
    pub fn receiver_of_store(&self, member: TestNode, config: &str) -> [TestNode; 2] {
        let receiver = self.joined_receiver(&member, config);
        until("the receiver to have the member's filter", || {
            receiver.api_get::<SharingStatus>("nix-store").sources == 1
        });
        [receiver, member]
    }

    /// A receiver that has joined `member`.
    pub fn joined_receiver(&self, member: &TestNode, config: &str) -> TestNode {
        let receiver = self.receiver(config);
        let ticket = member.run_ok(&["invite"]).stdout;
        receiver.run_ok(&["join", ticket.trim()]);
        until("the nodes to connect", || receiver.view().connected == 1);
        receiver
    }

    fn node(&self, host: usize, config: &str) -> TestNode {
        let config = format!("{ONE_COPY}mdns = false\n{config}");
        let mut env = self.certificate.trusting_env().to_vec();
        let nix_conf_dir = self.nix_conf_dir.path().to_str();
        env.push((
            "NIX_CONF_DIR",
            nix_conf_dir.expect("a folder named in UTF-8"),
        ));
        let public_url = self.reverse_proxy.as_ref().map(NginxServer::url);
        if let Some(url) = &public_url {
            env.push(("ATTIC_NODE_MESH_LISTEN", "off"));
            if host == FAR {
                env.push(("ATTIC_NODE_HTTP_PUBLIC_URL", url.as_str()));
            }
        }
        TestNode::on_host(self.network.netns(host), &config, &env)
    }
}

/// A line to the internet, the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct LineConditions {
    /// The rate in Mbit/s, headers included.
    pub mbit: f64,
    /// While the line is idle.
    pub round_trip: Duration,
    /// Packets that are lost at random.
    pub loss_percent: u64,
}

impl LineConditions {
    /// The rate.
    pub fn bytes_per_second(&self) -> u64 {
        (self.mbit * 1e6 / 8.0) as u64
    }
}

impl Display for LineConditions {
    fn fmt(&self, f: &mut Formatter<'_>) -> FmtResult {
        write!(
            f,
            "{} Mbit/s, {} ms",
            self.mbit,
            self.round_trip.as_millis()
        )?;
        if self.loss_percent > 0 {
            write!(f, ", {} % lost", self.loss_percent)?;
        }
        Ok(())
    }
}

/// 1 Gbit/s, in bytes per second.
pub(crate) const GIGABIT: u64 = 125_000_000;
const NEAR: usize = 0;
const FAR: usize = 1;
const HUB: usize = 2;
