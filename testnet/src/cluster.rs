//! Real clusters: nodes as processes, each on a host of its own.
//!
//! As root, hosts are network namespaces on one switch ([`SwitchedNetwork`]): they have addresses, find each
//! other, and can be cut off. Otherwise they are loopback addresses, where only processes can fail.

use std::ops::{Index, IndexMut};

use attic_node_core::api::{PeerState, PeerView};
use rustix::process::geteuid;

pub use self::network::{IpFamily, SwitchedNetwork};
pub use self::sites::{HostSite, NatNetwork, NatPortMapping};
use crate::netns::{NetnsHandle, NetworkNamespace};
use crate::nix::NixClient;
use crate::node::TestNode;
use crate::program::{self, ProgramOutcome, soon, until};
use crate::sys::free_loopback;

mod delay;
mod network;
mod sites;

/// Nodes on one network, numbered from 0. Killed and cleaned up when dropped.
#[derive(Debug)]
pub struct ProcessCluster {
    // Drop order matters: processes must exit before their namespaces are removed.
    nodes: Vec<TestNode>,
    hosts: HostTopology,
    config: String,
    env: &'static [(&'static str, &'static str)],
}

#[derive(Debug)]
enum HostTopology {
    Namespaces(SwitchedNetwork),
    Sites(NatNetwork),
    /// Host `i` is at address `i + 1` of this /24.
    Loopback([u8; 3]),
}

impl ProcessCluster {
    /// `count` nodes with the default configuration, ready, in no cluster yet.
    #[track_caller]
    pub fn new(count: usize) -> ProcessCluster {
        ProcessCluster::with_config(count, "")
    }

    /// `count` nodes with this configuration file, ready, in no cluster yet.
    #[track_caller]
    pub fn with_config(count: usize, config: &str) -> ProcessCluster {
        let hosts = if geteuid().is_root() {
            HostTopology::Namespaces(SwitchedNetwork::new())
        } else {
            HostTopology::Loopback(free_loopback(1, &[PEER_PORT]))
        };
        ProcessCluster::on(hosts, count, config)
    }

    /// No nodes yet: [`add_at`](ProcessCluster::add_at) starts them with this configuration, at
    /// the sites of a [`NatNetwork`]. Needs root and `nft`.
    #[track_caller]
    pub fn in_sites(config: &str) -> ProcessCluster {
        ProcessCluster::on(HostTopology::Sites(NatNetwork::new()), 0, config)
    }

    /// Like [`with_config`](ProcessCluster::with_config), on an existing network.
    #[track_caller]
    pub fn on_network(network: SwitchedNetwork, count: usize, config: &str) -> ProcessCluster {
        ProcessCluster::on(HostTopology::Namespaces(network), count, config)
    }

    /// `count` nodes on loopback addresses, even as root.
    #[track_caller]
    pub fn on_loopback(count: usize, config: &str) -> ProcessCluster {
        let hosts = HostTopology::Loopback(free_loopback(1, &[PEER_PORT]));
        ProcessCluster::on(hosts, count, config)
    }

    #[track_caller]
    fn on(hosts: HostTopology, count: usize, config: &str) -> ProcessCluster {
        let mut cluster = ProcessCluster {
            nodes: Vec::new(),
            hosts,
            config: config.to_owned(),
            env: &[],
        };
        for _ in 0..count {
            cluster.add();
        }
        cluster
    }

    /// `count` nodes in one cluster, which node 0 made, all connected and allowed everything.
    #[track_caller]
    pub fn joined(count: usize) -> ProcessCluster {
        ProcessCluster::new(count).join_all()
    }

    /// As [`joined`](ProcessCluster::joined), with this configuration file.
    #[track_caller]
    pub fn joined_with_config(count: usize, config: &str) -> ProcessCluster {
        ProcessCluster::with_config(count, config).join_all()
    }

    /// Makes a cluster on node 0, lets all others in, and waits until all are connected.
    #[track_caller]
    pub fn join_all(self) -> ProcessCluster {
        let ticket = self.invite(0, &["--write", "*", "--uses", "1000"]);
        for node in 1..self.size() {
            self.join(node, &ticket).succeeds();
        }
        let all: Vec<usize> = (0..self.size()).collect();
        self.wait_connected(&all);
        for node in all {
            self.wait_writable(node, "main");
        }
        self
    }

    /// The nodes that are added from now on take five members for too many to connect to all. Only a
    /// program with the feature `testing` heeds that.
    pub fn with_few_peers(mut self) -> ProcessCluster {
        self.env = &[("ATTIC_NODE_TEST_FEW_PEERS", "1")];
        self
    }

    /// Adds a node, in no cluster yet, and gives its number.
    #[track_caller]
    pub fn add(&mut self) -> usize {
        let number = self.nodes.len();
        let node = match &mut self.hosts {
            HostTopology::Namespaces(network) => {
                let host = network.add_host();
                TestNode::on_host(network.netns(host), &self.config, self.env)
            }
            HostTopology::Sites(_) => return self.add_at(HostSite::Public),
            HostTopology::Loopback([a, b, c]) => {
                let part = u8::try_from(number + 1).expect("at most 255 nodes on loopback");
                let listen = format!("{a}.{b}.{c}.{part}:{PEER_PORT}");
                let env = [
                    ("ATTIC_NODE_MESH_LISTEN", &*listen),
                    // The machine's interfaces do not belong to this node.
                    ("ATTIC_NODE_MESH_MDNS", "false"),
                ];
                TestNode::on_host(
                    NetnsHandle::machine(),
                    &self.config,
                    &[&env, self.env].concat(),
                )
            }
        };
        self.nodes.push(node);
        number
    }

    /// Adds a node at a site, in no cluster yet, and gives its number.
    #[track_caller]
    pub fn add_at(&mut self, site: HostSite) -> usize {
        let netns = self.sites().add_host(site);
        self.nodes
            .push(TestNode::on_host(netns, &self.config, self.env));
        self.nodes.len() - 1
    }

    /// Starts a node again, on a host that it takes for wireless.
    #[track_caller]
    pub fn make_wireless(&mut self, node: usize) {
        self.network().make_wireless(node);
        self[node].crash_and_restart();
    }

    /// The number of nodes, running or not.
    pub fn size(&self) -> usize {
        self.nodes.len()
    }

    /// `attic-node invite args…` on a node: the ticket. It reads all caches, unless `args` has `--read`.
    #[track_caller]
    pub fn invite(&self, node: usize, args: &[&str]) -> String {
        let mut args = [&["invite"], args].concat();
        if !args.iter().any(|arg| arg.starts_with("--read")) {
            args.push("--read=*");
        }
        let printed = self[node].run_ok(&args);
        printed.stdout.trim().to_owned()
    }

    /// `attic-node join ticket` on a node.
    #[track_caller]
    pub fn join(&self, node: usize, ticket: &str) -> ProgramOutcome {
        self[node].run(&["join", ticket])
    }

    /// Lets a node join with a ticket that node 0 makes with these options of `invite`.
    #[track_caller]
    pub fn admit(&self, node: usize, options: &[&str]) {
        self.join(node, &self.invite(0, options)).succeeds();
    }

    /// A node's peer list.
    #[track_caller]
    pub fn peers(&self, node: usize) -> Vec<PeerView> {
        self[node].api_get("peers")
    }

    /// A node's view of the peer with this id.
    #[track_caller]
    pub fn peer(&self, node: usize, id: &str) -> Option<PeerView> {
        let mut peers = self.peers(node).into_iter();
        peers.find(|peer| peer.node.to_string() == id)
    }

    /// Ids of the nodes that a node is connected to, sorted.
    #[track_caller]
    pub fn connected(&self, node: usize) -> Vec<String> {
        let peers = self.peers(node).into_iter();
        let connected = peers.filter(|peer| peer.state == PeerState::Connected);
        let mut ids: Vec<_> = connected.map(|peer| peer.node.to_string()).collect();
        ids.sort();
        ids
    }

    /// Waits until `nodes` are connected to each other and to no other node.
    #[track_caller]
    pub fn wait_connected(&self, nodes: &[usize]) {
        let ids: Vec<String> = nodes.iter().map(|node| self[*node].id()).collect();
        for (node, id) in nodes.iter().zip(&ids) {
            let mut others: Vec<_> = ids.iter().filter(|other| *other != id).cloned().collect();
            others.sort();
            let what = format!("node {node} to be connected to exactly {nodes:?}");
            until(&what, || self.connected(*node) == others);
        }
    }

    /// Waits until `nodes` are connected to each other, ignoring other connections.
    #[track_caller]
    pub fn wait_connected_among(&self, nodes: &[usize]) {
        for node in nodes {
            let what = format!("node {node} to be connected to {nodes:?}");
            until(&what, || {
                let connected = self.connected(*node);
                let mut others = nodes.iter().filter(|other| *other != node);
                others.all(|other| connected.contains(&self[*other].id()))
            });
        }
    }

    /// Waits until a node may write a cache of the cluster.
    #[track_caller]
    pub fn wait_writable(&self, node: usize, cache: &str) {
        let what = format!("node {node} to be handed the key of {cache}");
        soon(&what, || {
            let view = self[node].view();
            let found = view.caches.iter().find(|c| c.name.as_str() == cache)?;
            found.writable.then_some(())
        });
    }

    /// Waits until a node stores at least `bytes` bytes of NARs. A client can have a whole NAR
    /// before its node has stored it.
    #[track_caller]
    pub fn wait_stored_bytes(&self, node: usize, bytes: u64) {
        until(&format!("node {node} to hold {bytes} bytes"), || {
            let caches = self[node].usage().caches;
            caches.iter().map(|cache| cache.file_bytes).sum::<u64>() >= bytes
        });
    }

    /// Waits until the directory of every node lists `count` paths. A node can serve a path earlier
    /// through a query, but cannot remove it yet.
    #[track_caller]
    pub fn wait_listed(&self, count: u64) {
        until(&format!("all nodes to list {count} paths"), || {
            self.nodes.iter().all(|node| node.view().paths == count)
        });
    }

    /// A human-readable table of the nodes, with an example command.
    pub fn table(&self) -> String {
        let mut table = format!(
            "{:<5}{:<40}{:<30}{:<9}data directory\n",
            "node", "namespace", "url", "pid"
        );
        for (number, node) in self.nodes.iter().enumerate() {
            let namespace = node.netns().namespace().map_or("-", NetworkNamespace::name);
            let url = node.url("main");
            let pid = node.pid().as_raw_nonzero();
            let data_dir = node.data_dir().display();
            table += &format!("{number:<5}{namespace:<40}{url:<30}{pid:<9}{data_dir}\n");
        }
        let last = self.nodes.last().expect("a cluster has a node");
        let mut words = last.netns().command(program::attic_node());
        words.args(["peers", "--data-dir"]).arg(last.data_dir());
        table + &format!("\n$ {}", program::describe(&words))
    }

    /// A Nix with an empty store beside a node, which substitutes from one of its caches.
    #[track_caller]
    pub fn nix(&self, node: usize, cache: &str) -> NixClient {
        NixClient::fresh(&self[node], cache)
    }

    /// The sites in which the nodes are. Panics if they are not in any.
    #[track_caller]
    pub fn sites(&mut self) -> &mut NatNetwork {
        match &mut self.hosts {
            HostTopology::Sites(sites) => sites,
            HostTopology::Namespaces(_) | HostTopology::Loopback { .. } => panic!("no sites"),
        }
    }

    /// The network between the nodes, to be broken. Panics on loopback, which has none.
    #[track_caller]
    pub fn network(&mut self) -> &mut SwitchedNetwork {
        match &mut self.hosts {
            HostTopology::Namespaces(network) => network,
            HostTopology::Sites(_) => panic!("sites cannot be broken"),
            HostTopology::Loopback { .. } => panic!("loopback cannot be broken; run as root"),
        }
    }
}

impl Index<usize> for ProcessCluster {
    type Output = TestNode;

    fn index(&self, node: usize) -> &TestNode {
        &self.nodes[node]
    }
}

impl IndexMut<usize> for ProcessCluster {
    fn index_mut(&mut self, node: usize) -> &mut TestNode {
        &mut self.nodes[node]
    }
}

/// A configuration without replication: data moves only on request.
pub const ONE_COPY: &str = "[mesh]\nreplicas = 1\n";
/// Port for other nodes, unless configured otherwise.
const PEER_PORT: u16 = 7746;
