//! Real Nix fetches paths during everyday disturbances, with or without a node on its machine.
//!
//! An office has a laptop, a colleague's machine with a node, and a public cache. A [`Scenario`] is drawn from a seed.
//! Public paths are in the public cache and in the colleague's Nix store, and the others only in the colleague's cache.

use std::fs;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::Duration;

use tempfile::TempDir;

use crate::cluster::SwitchedNetwork;
use crate::nginx::NginxServer;
use crate::nix::{NixClient, NixKeyPair};
use crate::node::TestNode;
use crate::program::{ProgramOutcome, until};
use crate::seed::{TestRng, noise};
use crate::sys::temp_dir;

/// What a laptop fetches, and what goes wrong meanwhile.
#[derive(Clone, Debug)]
pub struct Scenario {
    seed: u64,
    public_paths: usize,
    pushed_paths: usize,
    /// The first disturbance begins when this share of the bytes has arrived, and the others follow it without a gap.
    start_share: f64,
    disturbances: Vec<(Disturbance, Duration)>,
}

/// How the laptop's Nix reaches the colleague's paths. It has the public cache too.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LaptopSetup {
    /// Through a node of its own.
    WithNode,
    /// Over HTTP, as it would reach a central cache server.
    WithoutNode,
}

#[derive(Clone, Copy, Debug)]
enum Disturbance {
    /// The host's packets vanish, and nobody is told.
    PacketsLost(usize),
    /// The host sees that its link is down.
    Unplugged(usize),
    ColleagueSlow,
    ColleagueFrozen,
    ColleagueRestarted,
}

struct Office {
    colleague: TestNode,
    colleague_nix: NixClient,
    public_cache: NginxServer,
    public_key: NixKeyPair,
    /// Holds the files of the public cache and the laptop's nix.conf.
    dir: TempDir,
    network: SwitchedNetwork,
}

impl Scenario {
    /// Draws a scenario whose disturbances are over before a node gives a source up.
    pub fn draw(seed: u64) -> Scenario {
        let mut rng = TestRng::new(seed);
        let paths = [2, 30][rng.below(2) as usize];
        let public_paths = paths * rng.below(3) as usize / 2;
        let start_share = rng.below(4) as f64 / 5.0;
        let count = 1 + rng.below(2);
        let disturbances = (0..count).map(|_| {
            let kind = DISTURBANCES[rng.below(DISTURBANCES.len() as u64) as usize];
            (kind, Duration::from_secs(1 + rng.below(20 / count)))
        });
        Scenario {
            seed,
            public_paths,
            pushed_paths: paths - public_paths,
            start_share,
            disturbances: disturbances.collect(),
        }
    }

    /// Builds an office and returns the outcome of `nix-store --realise` on its laptop. Needs root.
    #[track_caller]
    pub fn run(&self, setup: LaptopSetup) -> ProgramOutcome {
        let mut office = Office::new();
        let paths = self.add_paths(&office);
        let paths: Vec<&str> = paths.iter().map(String::as_str).collect();
        let laptop = (setup == LaptopSetup::WithNode).then(|| office.start_laptop_node(&paths));
        let (urls, keys) = office.substituters(laptop.as_ref().unwrap_or(&office.colleague));
        let nix = NixClient::empty().in_netns(office.network.netns(LAPTOP));
        let nix = nix.substituter(&urls).trusting(&keys);
        for host in [COLLEAGUE, PUBLIC_CACHE] {
            office.network.limit(host, Some(BYTES_PER_SECOND));
        }

        let start_at = office.received_by_laptop() + (self.start_share * TOTAL_BYTES as f64) as u64;
        let is_done = AtomicBool::new(false);
        thread::scope(|scope| {
            scope.spawn(|| {
                until("the laptop to receive the first bytes", || {
                    is_done.load(Ordering::Relaxed) || office.received_by_laptop() >= start_at
                });
                for (disturbance, length) in &self.disturbances {
                    office.disturb(*disturbance, *length);
                }
            });
            let outcome = nix.realise(&paths);
            is_done.store(true, Ordering::Relaxed);
            outcome
        })
    }

    fn add_paths(&self, office: &Office) -> Vec<String> {
        let count = self.public_paths + self.pushed_paths;
        let files = (0..count).map(|number| {
            let name = format!("package-{}-{number}", self.seed);
            let contents = noise(&name, TOTAL_BYTES / count);
            (name, contents)
        });
        let nix = &office.colleague_nix;
        let paths = nix.add_files(files);
        let (public, pushed) = paths.split_at(self.public_paths);
        let url = format!("file://{}?compression=none", office.dir.path().display());
        for path in public {
            nix.sign(path, &office.public_key);
            nix.copy_to(&url, &[path]).succeeds();
        }
        let root = nix.physical_path("/");
        let root = root.to_str().expect("a UTF-8 path");
        for path in pushed {
            let push = ["push", "main", path, "--store", root];
            office.colleague.run_ok(&push);
        }
        paths
    }
}

impl Office {
    fn new() -> Office {
        let mut network = SwitchedNetwork::new();
        for host in [LAPTOP, COLLEAGUE, PUBLIC_CACHE] {
            assert_eq!(network.add_host(), host);
        }
        let dir = temp_dir();
        let info = "StoreDir: /nix/store\nPriority: 40\n";
        fs::write(dir.path().join("nix-cache-info"), info).expect("write nix-cache-info");
        let ip = network.address(PUBLIC_CACHE);
        let public_key = NixKeyPair::generate(&format!("{ip}-1"));
        let serve = || NginxServer::start(ip, dir.path(), None, "open_file_cache off;");
        let public_cache = network.netns(PUBLIC_CACHE).enter(serve);

        let colleague_nix = NixClient::empty();
        let config = format!(
            "{MESH_CONFIG}{}[http]\nlisten = '{}:80'\n",
            colleague_nix.sharing_config(&public_key),
            network.address(COLLEAGUE)
        );
        Office {
            colleague: TestNode::on_host(network.netns(COLLEAGUE), &config, &[]),
            colleague_nix,
            public_cache,
            public_key,
            dir,
            network,
        }
    }

    /// Starts a member that has learned of all `paths`.
    fn start_laptop_node(&self, paths: &[&str]) -> TestNode {
        let key = &self.public_key.public;
        let config = format!("{MESH_CONFIG}[nix-store]\npublic-keys = [{key:?}]\n");
        let conf_dir = self.dir.path().to_str().expect("a UTF-8 path");
        let env = [("NIX_CONF_DIR", conf_dir)];
        let node = TestNode::on_host(self.network.netns(LAPTOP), &config, &env);
        let ticket = self.colleague.run_ok(&["invite"]).stdout;
        node.run_ok(&["join", ticket.trim()]);
        let (urls, keys) = self.substituters(&node);
        let conf = format!("substituters = {urls}\ntrusted-public-keys = {keys}\n");
        fs::write(self.dir.path().join("nix.conf"), conf).expect("write nix.conf");
        for path in paths {
            until("the laptop to learn of a path", || {
                node.narinfo("main", path).status == 200
            });
        }
        node
    }

    /// The URLs and the public keys of `node` and the public cache.
    fn substituters(&self, node: &TestNode) -> (String, String) {
        (
            format!("{} {}", node.url("main"), self.public_cache.url()),
            format!("{} {}", node.public_key("main"), self.public_key.public),
        )
    }

    fn received_by_laptop(&self) -> u64 {
        self.network.traffic(LAPTOP, "eth0").1
    }

    fn disturb(&mut self, disturbance: Disturbance, length: Duration) {
        match disturbance {
            Disturbance::PacketsLost(host) => {
                self.network.partition(&[&[host]]);
                thread::sleep(length);
                self.network.heal(host);
            }
            Disturbance::Unplugged(host) => {
                self.network.cut(host);
                thread::sleep(length);
                self.network.heal(host);
            }
            Disturbance::ColleagueSlow => {
                self.network.limit(COLLEAGUE, Some(BYTES_PER_SECOND / 10));
                thread::sleep(length);
                self.network.limit(COLLEAGUE, Some(BYTES_PER_SECOND));
            }
            Disturbance::ColleagueFrozen => {
                self.colleague.freeze();
                thread::sleep(length);
                self.colleague.thaw();
            }
            Disturbance::ColleagueRestarted => {
                self.colleague.stop();
                thread::sleep(length);
                self.colleague.start_again();
            }
        }
    }
}

const LAPTOP: usize = 0;
const COLLEAGUE: usize = 1;
const PUBLIC_CACHE: usize = 2;
const DISTURBANCES: [Disturbance; 8] = [
    Disturbance::PacketsLost(LAPTOP),
    Disturbance::PacketsLost(COLLEAGUE),
    Disturbance::PacketsLost(PUBLIC_CACHE),
    Disturbance::Unplugged(LAPTOP),
    Disturbance::Unplugged(COLLEAGUE),
    Disturbance::ColleagueSlow,
    Disturbance::ColleagueFrozen,
    Disturbance::ColleagueRestarted,
];
const TOTAL_BYTES: usize = 6_000_000;
const BYTES_PER_SECOND: u64 = 2_000_000;
/// The laptop gets no copies, so that each fetch depends on the colleague.
const MESH_CONFIG: &str = "[mesh]\nmdns = false\nreplicas = 1\n";
