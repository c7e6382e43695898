//! A laptop leaves a path to the public cache if only a colleague at another site has it.

use std::fs;
use std::time::Duration;

use attic_node_core::api::diagnosis::Diagnosis;
use tempfile::TempDir;
use testnet::cluster::Network;
use testnet::http::Request;
use testnet::nginx::Nginx;
use testnet::nix::{KeyPair, NixClient};
use testnet::node::TestNode;
use testnet::program::{self, until};
use testnet::sys::{hash_part, temp_dir};

use super::{LONG_DEADLINE, noise};

/// A member that shares its Nix store.
struct Machine {
    node: TestNode,
    nix: NixClient,
}

struct World {
    laptop: Machine,
    colleague: Machine,
    server: Nginx,
    server_host: usize,
    /// That of the public cache.
    key: KeyPair,
    /// The files of the public cache, and the laptop's nix.conf.
    dir: TempDir,
    network: Network,
}

impl World {
    /// `mesh` continues that section for the colleague.
    fn new(mesh: &str) -> World {
        World::with_laptop(mesh, |_, _| String::new())
    }

    /// `tables` makes more of the laptop's configuration from the public cache's URL and key.
    fn with_laptop(mesh: &str, tables: impl Fn(&str, &str) -> String) -> World {
        let mut network = Network::new();
        let [home, office, public] = [(); 3].map(|()| network.add_host());
        network.delay(office, Duration::from_millis(40), 0);
        let dir = temp_dir();
        let info = "StoreDir: /nix/store\nPriority: 40\n";
        fs::write(dir.path().join("nix-cache-info"), info).unwrap();
        let ip = network.address(public);
        let key = KeyPair::generate(&format!("{ip}-1"));
        let server = network
            .place(public)
            .enter(|| Nginx::serve_at(ip, dir.path()));
        let env = [("NIX_CONF_DIR", dir.path().to_str().unwrap())];
        let tables = tables(&server.url(), &key.public);
        let mut laptop = Machine::start(&network, home, &key, &tables, &env);
        let colleague = Machine::start(&network, office, &key, mesh, &[]);
        laptop.join(&colleague);
        let urls = format!("{} {}", laptop.node.url("main"), server.url());
        let keys = format!("{} {}", laptop.node.public_key("main"), key.public);
        laptop.nix = laptop.nix.substituter(&urls).trusting(&keys);
        let conf =
            format!("build-users-group =\nsubstituters = {urls}\ntrusted-public-keys = {keys}\n");
        fs::write(dir.path().join("nix.conf"), conf).unwrap();
        World {
            laptop,
            colleague,
            server,
            server_host: public,
            key,
            dir,
            network,
        }
    }

    fn add_neighbour(&mut self) -> Machine {
        let host = self.network.add_host();
        let neighbour = Machine::start(&self.network, host, &self.key, "", &[]);
        neighbour.join(&self.colleague);
        until("the neighbours to connect", || {
            self.laptop.node.view().connected == 2
        });
        neighbour
    }

    /// Puts a path with the public signature into a Nix store.
    fn install(&self, nix: &NixClient, name: &str, len: usize) -> String {
        let path = nix.add_file(name, &noise(len));
        nix.sign(&path, &self.key);
        path
    }

    fn publish(&self, nix: &NixClient, path: &str) {
        let url = format!("file://{}?compression=none", self.dir.path().display());
        nix.copy_to(&url, &[path]).succeeds();
    }

    /// A path that the public cache and the colleague's Nix store have.
    fn shared_package(&self, name: &str) -> String {
        let path = self.install(&self.colleague.nix, name, LEN);
        self.publish(&self.colleague.nix, &path);
        self.until_left(&path);
        path
    }

    /// A path that the public cache and the colleague's cache have.
    fn pushed_package(&self, name: &str, len: usize) -> String {
        let nix = NixClient::empty();
        let path = self.install(&nix, name, len);
        self.publish(&nix, &path);
        let root = nix.physical("/");
        let push = ["push", "main", &path, "--store", root.to_str().unwrap()];
        self.colleague.node.run_ok(&push);
        self.until_left(&path);
        path
    }

    /// Other clients than Nix get every path.
    #[track_caller]
    fn until_found(&self, path: &str) {
        until("the laptop to find the path", || {
            self.laptop.node.narinfo("main", path).status == 200
        });
    }

    /// A member counts as near until it has answered a ping.
    #[track_caller]
    fn until_left(&self, path: &str) {
        self.until_found(path);
        until("the path to be left to the public cache", || {
            !self.is_served(path)
        });
    }

    fn is_served(&self, path: &str) -> bool {
        self.laptop.node.send(of_nix(path)).status == 200
    }
}

impl Machine {
    fn start(
        network: &Network,
        host: usize,
        key: &KeyPair,
        mesh: &str,
        env: &[(&str, &str)],
    ) -> Machine {
        let nix = NixClient::empty().at(network.place(host));
        let sharing = nix.sharing_config(key);
        let config = format!(
            "{LONG_DEADLINE}mdns = false\n{mesh}\n{sharing}[pull-through]\ndeadline = '20s'\n"
        );
        let node = TestNode::on_host(network.place(host), &config, env);
        Machine { node, nix }
    }

    fn join(&self, other: &Machine) {
        let ticket = other.node.run_ok(&["invite"]).stdout;
        self.node.run_ok(&["join", ticket.trim()]);
    }
}

fn of_nix(path: &str) -> Request {
    Request::narinfo("main", path).header("User-Agent", "curl/8.4.0 Nix/2.18.1")
}

#[test]
fn nix_takes_the_path_from_the_public_cache_and_doctor_says_so() {
    let world = World::new("");
    let path = world.shared_package("tool-1.0");
    let laptop = &world.laptop;
    let url = world.server.url();
    // Nix then remembers the node's miss, which is no fault.
    let mut dry_run = laptop
        .nix
        .command("nix-store", &["--realise", "--dry-run", &path]);
    dry_run.env("XDG_CACHE_HOME", laptop.node.cli().home().join(".cache"));
    program::run(&mut dry_run).succeeds();
    let doctor = laptop.node.run_ok(&["doctor", &path]);
    doctor.prints(&format!("leaves tool-1.0 to {url}"));

    let mut user = laptop.node.cli().command(&["doctor", &path]);
    user.env(
        "NIX_CONFIG",
        format!("substituters = {}", laptop.node.url("main")),
    );
    program::run(&mut user)
        .fails()
        .prints(&format!("Nix does not ask {url}"));

    let fetched = laptop.nix.realise(&[&path]).succeeds();
    fetched.prints(&format!("from '{url}'"));
}

#[test]
fn the_node_serves_whenever_nix_may_not_get_the_path_from_the_public_cache() {
    let world = World::new("");
    let path = world.shared_package("tool-1.0");
    let node = &world.laptop.node;
    for (name, value) in [("X-Forwarded-For", "192.0.2.7"), ("Host", "10.0.2.2")] {
        assert_eq!(
            node.send(of_nix(&path).header(name, value)).status,
            200,
            "{name}"
        );
    }
    let nar = Request::get(&node.nar_target(&path)).header("User-Agent", "curl/8.4.0 Nix/2.18.1");
    assert_eq!(node.send(nar).status, 200, "Nix may remember a narinfo");

    let dropped = world.install(&world.colleague.nix, "dropped-1.0", LEN);
    world.until_found(&dropped);
    assert!(world.is_served(&dropped), "the public cache lacks it");

    let file = world.dir.path().join("nix.conf");
    let conf = fs::read_to_string(&file).unwrap();
    for word in [&world.server.url(), &world.key.public] {
        fs::write(&file, conf.replace(word, "")).unwrap();
        assert!(world.is_served(&path), "nix.conf lacks {word}");
    }
    fs::write(&file, conf).unwrap();
    world.until_left(&path);

    drop(world.server);
    assert_eq!(
        node.send(of_nix(&path)).status,
        200,
        "the public cache is down"
    );
}

#[test]
fn an_upstream_is_the_source_while_it_is_quick_and_nix_is_never_sent_there() {
    let mut world = World::with_laptop("", |url, key| {
        format!("[[upstream]]\nurl = '{url}'\npublic-keys = ['{key}']")
    });
    let [early, late] = ["early-1.0", "late-1.0"].map(|name| {
        let path = world.install(&world.colleague.nix, name, LEN);
        world.publish(&world.colleague.nix, &path);
        path
    });
    let unpublished = world.install(&world.colleague.nix, "unpublished-1.0", LEN);
    world.until_found(&unpublished);
    let route = format!("caches/main/diagnosis/{}", hash_part(&early));
    until("the upstream to go before the colleague", || {
        let served = world.laptop.node.api_get::<Diagnosis>(&route).served;
        served.is_some_and(|served| served.from == "an upstream")
    });

    world
        .network
        .delay(world.server_host, Duration::from_secs(1), 0);
    assert!(world.is_served(&late));
}

#[test]
fn a_path_is_served_if_a_delta_can_come_or_a_neighbour_has_it() {
    let mut world = World::new("");
    let update = world.shared_package("tool-1.1");
    for machine in [&world.laptop, &world.colleague] {
        world.install(&machine.nix, "tool-1.0", LEN + 1);
    }
    until("the update to be served", || world.is_served(&update));

    let neighbour = world.add_neighbour();
    let path = world.shared_package("other-1.0");
    world.install(&neighbour.nix, "other-1.0", LEN);
    until("the neighbour's path to be served", || {
        world.is_served(&path)
    });
}

#[test]
fn a_pushed_path_is_served_if_a_delta_can_come_or_a_neighbour_is_fetching_it() {
    let mut world = World::new("upload-rate-max = '64 KiB'");
    let neighbour = world.add_neighbour();
    let old = world.pushed_package("tool-1.0", LEN);
    let update = world.pushed_package("tool-1.1", LEN + 1);
    world.laptop.node.read_whole(&old);
    until("the update to be served", || world.is_served(&update));

    // It takes minutes to arrive, so the neighbour does not become a holder.
    let large = world.pushed_package("large-1.0", 16 << 20);
    until("the neighbour to find it", || {
        neighbour.node.narinfo("main", &large).status == 200
    });
    let nix = NixClient::fresh(&neighbour.node, "main");
    let fetch = program::start(&mut nix.command("nix-store", &["--realise", &large]));
    until("the neighbour's download to count", || {
        world.is_served(&large)
    });
    fetch.kill();
}

const LEN: usize = 32 << 10;
