//! A cluster whose members each share a Nix store of their own.

use attic_node_core::api::sharing::SharingStatus;

use crate::cluster::ProcessCluster;
use crate::http::Request;
use crate::nix::{NixClient, NixKeyPair};
use crate::program::{soon, until};

/// Nodes and their stores, by number.
pub struct SharingCluster {
    /// The nodes.
    pub nodes: ProcessCluster,
    /// Each substitutes from its node.
    pub stores: Vec<NixClient>,
    /// Stands for the key of cache.nixos.org.
    pub key: NixKeyPair,
}

impl SharingCluster {
    /// One member for each of `configs`, which continue the section `[nix-store]`.
    pub fn new(configs: &[&str]) -> SharingCluster {
        let mut sharing = SharingCluster::unjoined(configs);
        sharing.nodes = sharing.nodes.join_all();
        sharing
    }

    /// Like [`SharingCluster::new`], before the nodes have joined.
    pub fn unjoined(configs: &[&str]) -> SharingCluster {
        let mut nodes = ProcessCluster::new(configs.len());
        let key = NixKeyPair::generate("public-1");
        let mut stores = Vec::new();
        for (number, config) in configs.iter().enumerate() {
            let node = &mut nodes[number];
            let store = NixClient::empty();
            store.run_ok("nix-store", &["--init"]);
            node.stop();
            node.configure(&format!(
                "[nix-store]\nroot = {:?}\npublic-keys = [{:?}]\n{config}",
                store.physical_path("/"),
                key.public
            ));
            node.start_again();
            node.run_ok(&["share", "on"]);
            let store = store.substituter(&node.url("main")).trusting(&key.public);
            stores.push(store.on_host_of(node));
        }
        SharingCluster { nodes, stores, key }
    }

    /// Puts a signed path into the stores of `sharers`.
    pub fn install(&self, sharers: &[usize], name: &str, contents: &[u8]) -> String {
        let mut path = String::new();
        for &sharer in sharers {
            path = self.stores[sharer].add_file(name, contents);
            self.stores[sharer].sign(&path, &self.key);
        }
        path
    }

    /// The target of a path's NAR, if a node finds the path in `cache`.
    pub fn look_up(&self, node: usize, cache: &str, path: &str) -> Option<String> {
        let response = self.nodes[node].send_as_admin(Request::narinfo(cache, path));
        Some(format!("/{cache}/{}", response.fields().get("URL")?))
    }

    /// Waits until a node has the filters of `sources` members and finds `path` in `main`.
    #[track_caller]
    pub fn await_offer(&self, node: usize, sources: u64, path: &str) -> String {
        self.await_status(node, |status| status.sources == sources);
        soon("the path to be offered", || {
            self.look_up(node, "main", path)
        })
    }

    /// Waits until the sharing status of a node is as wanted.
    #[track_caller]
    pub fn await_status(&self, node: usize, is_expected: impl Fn(&SharingStatus) -> bool) {
        until("a status of sharing", || is_expected(&self.status(node)));
    }

    /// The sharing status of a node.
    pub fn status(&self, node: usize) -> SharingStatus {
        self.nodes[node].api_get("nix-store")
    }
}
