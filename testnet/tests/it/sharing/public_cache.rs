//! A laptop takes a public path from a colleague or from the public cache, whichever is faster.

use std::fs;
use std::path::PathBuf;
use std::thread;

use attic_node_core::api::diagnosis::{MissReason, PathDiagnosis, ServedPath};
use tempfile::TempDir;
use testnet::cluster::{IpFamily, SwitchedNetwork};
use testnet::http::Request;
use testnet::nginx::NginxServer;
use testnet::nix::{NixClient, NixKeyPair, random_path};
use testnet::node::{PUBLIC_MAIN, TestNode};
use testnet::program::until;
use testnet::sys::{hash_part, temp_dir};

use super::{LONG_DEADLINE, noise};

/// A member that shares its Nix store.
struct SharingMember {
    node: TestNode,
    nix: NixClient,
}

struct PublicCacheFixture {
    laptop: SharingMember,
    colleague: SharingMember,
    server: NginxServer,
    laptop_host: usize,
    server_host: usize,
    colleague_host: usize,
    /// That of the public cache.
    key: NixKeyPair,
    /// The files of the public cache, and the laptop's nix.conf.
    dir: TempDir,
    network: SwitchedNetwork,
}

impl PublicCacheFixture {
    fn new() -> PublicCacheFixture {
        PublicCacheFixture::with_laptop(|_, _| String::new())
    }

    /// `tables` continues the laptop's `[pull-through]`, given the public cache's URL and key.
    fn with_laptop(tables: impl Fn(&str, &str) -> String) -> PublicCacheFixture {
        let mut network = SwitchedNetwork::new();
        let [home, office, public] = [(); 3].map(|()| network.add_host());
        let dir = temp_dir();
        let info = "StoreDir: /nix/store\nPriority: 40\n";
        fs::write(dir.path().join("nix-cache-info"), info).unwrap();
        let ip = network.address(public);
        let key = NixKeyPair::generate(&format!("{ip}-1"));
        let marker = dir.path().join(OUTAGE_MARKER);
        let outage = format!(
            "open_file_cache off; if (-f {}) {{ return 503; }}",
            marker.display()
        );
        let server = network
            .netns(public)
            .enter(|| NginxServer::start(ip, dir.path(), None, &outage));
        let env = [("NIX_CONF_DIR", dir.path().to_str().unwrap())];
        let tables = tables(&server.url(), &key.public);
        let mut laptop = SharingMember::start(&network, home, &key, &tables, &env);
        let colleague = SharingMember::start(&network, office, &key, "", &[]);
        laptop.join(&colleague);
        let urls = format!("{} {}", laptop.node.url("main"), server.url());
        let keys = format!("{} {}", laptop.node.public_key("main"), key.public);
        laptop.nix = laptop.nix.substituter(&urls).trusting(&keys);
        let conf =
            format!("build-users-group =\nsubstituters = {urls}\ntrusted-public-keys = {keys}\n");
        fs::write(dir.path().join("nix.conf"), conf).unwrap();
        PublicCacheFixture {
            laptop,
            colleague,
            server,
            laptop_host: home,
            server_host: public,
            colleague_host: office,
            key,
            dir,
            network,
        }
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
    fn shared_package(&self, name: &str, len: usize) -> String {
        let path = self.install(&self.colleague.nix, name, len);
        self.publish(&self.colleague.nix, &path);
        self.until_found(&path);
        path
    }

    /// A path that the public cache and the colleague's cache have.
    fn pushed_package(&self, name: &str, len: usize) -> String {
        let nix = NixClient::empty();
        let path = self.install(&nix, name, len);
        self.publish(&nix, &path);
        let root = nix.physical_path("/");
        let push = ["push", "main", &path, "--store", root.to_str().unwrap()];
        self.colleague.node.run_ok(&push);
        self.until_found(&path);
        path
    }

    #[track_caller]
    fn until_found(&self, path: &str) {
        until("the laptop to find the path", || {
            self.laptop.node.narinfo("main", path).status == 200
        });
    }

    /// A path of [`LARGE`] bytes then takes minutes.
    fn slow_down(&self, host: usize) {
        self.network.limit(host, Some(60_000));
    }

    /// Bytes of all packets.
    fn sent_by(&self, host: usize) -> usize {
        self.network.traffic(host, "eth0").0 as usize
    }

    fn public_nar(&self, path: &str) -> PathBuf {
        let narinfo =
            fs::read_to_string(self.dir.path().join(format!("{}.narinfo", hash_part(path))))
                .unwrap();
        let url = narinfo.lines().find_map(|line| line.strip_prefix("URL: "));
        self.dir.path().join(url.unwrap())
    }

    /// The request for the plain NAR, as the laptop's Nix learns of it.
    fn nar_request(&self, path: &str) -> Request {
        let narinfo = Request::narinfo("main", path).header("User-Agent", "curl/8.4.0 Nix/2.18.1");
        Request::get(&format!(
            "/main/{}",
            self.laptop.node.send(narinfo).fields()["URL"]
        ))
    }

    fn served(&self, path: &str) -> ServedPath {
        let route = format!("caches/main/diagnosis/{}", hash_part(path));
        self.laptop
            .node
            .api_get::<PathDiagnosis>(&route)
            .served
            .unwrap()
    }

    /// Has the public cache go first, whatever the rates.
    fn pause_colleague(&self, path: &str) {
        self.colleague.node.run_ok(&["share", "pause"]);
        until("the pause to be known", || {
            self.served(path).left_to.is_some()
        });
    }

    fn stop_colleague(&mut self) {
        self.colleague.node.stop();
        until("the colleague to be gone", || {
            self.laptop.node.view().connected == 0
        });
    }
}

impl SharingMember {
    fn start(
        network: &SwitchedNetwork,
        host: usize,
        key: &NixKeyPair,
        tables: &str,
        env: &[(&str, &str)],
    ) -> SharingMember {
        let nix = NixClient::empty().in_netns(network.netns(host));
        let sharing = nix.sharing_config(key);
        let config = format!(
            "{LONG_DEADLINE}mdns = false\n{sharing}[pull-through]\ndeadline = '20s'\n{tables}\n"
        );
        let node = TestNode::on_host(network.netns(host), &config, env);
        SharingMember { node, nix }
    }

    fn join(&self, other: &SharingMember) {
        let ticket = other.node.run_ok(&["invite"]).stdout;
        self.node.run_ok(&["join", ticket.trim()]);
    }
}

#[test]
fn the_public_cache_outruns_a_slow_store_and_nothing_of_it_is_kept() {
    let world = PublicCacheFixture::new();
    let path = world.shared_package("tool-1.0", LARGE);
    world.slow_down(world.colleague_host);
    let SharingMember { node, nix } = &world.laptop;
    let fetched = nix.realise(&[&path]).succeeds();
    assert!(!fetched.stderr.contains(&world.server.url()));
    fetched.prints(&format!("from '{}'", node.url("main")));
    assert!(world.sent_by(world.colleague_host) < LARGE / 2);
    assert!(!node.run_ok(&["ls", "main"]).stdout.contains("tool"));
}

#[test]
fn an_upstream_outruns_a_slow_neighbour() {
    let world = PublicCacheFixture::with_laptop(|url, key| {
        format!("[[upstream]]\nurl = '{url}'\npublic-keys = ['{key}']")
    });
    let path = world.pushed_package("tool-1.0", LARGE);
    world.slow_down(world.colleague_host);
    world.laptop.nix.realise(&[&path]).succeeds();
    assert!(world.sent_by(world.colleague_host) < LARGE / 2);
}

#[test]
fn a_colleague_stays_the_source_beside_a_slower_public_cache() {
    let world = PublicCacheFixture::new();
    let path = world.shared_package("tool-1.0", LARGE);
    world.network.limit(world.colleague_host, Some(5_000_000));
    world.slow_down(world.server_host);
    world.laptop.nix.realise(&[&path]).succeeds();
    assert!(world.sent_by(world.server_host) < LARGE / 4);
}

#[test]
fn a_range_goes_on_from_the_other_side_when_one_is_cut_off() {
    for is_lid in [true, false] {
        let world = PublicCacheFixture::new();
        let path = world.pushed_package("tool-1.0", LARGE);
        let nar = fs::read(world.public_nar(&path)).unwrap();
        let (first, second) = if is_lid {
            (world.colleague_host, world.server_host)
        } else {
            (world.server_host, world.colleague_host)
        };
        world.network.limit(first, Some(1_000_000));
        world.slow_down(second);
        let mut client = world.laptop.node.connect();
        client
            .begin(&world.nar_request(&path).header("Range", "bytes=1000-"))
            .unwrap();
        assert_eq!(client.read_response(true).unwrap().status, 206);
        let mut body = client.read_body(3 << 20).unwrap();
        world.network.cut(first);
        world.network.limit(second, None);
        body.extend(client.read_body(nar.len() - 1000 - body.len()).unwrap());
        assert!(body == nar[1000..]);
    }
}

#[test]
fn a_public_cache_that_fails_at_first_takes_over_once_it_recovers() {
    let world = PublicCacheFixture::new();
    let path = world.shared_package("tool-1.0", LARGE);
    world.slow_down(world.colleague_host);
    let marker = world.dir.path().join(OUTAGE_MARKER);
    fs::write(&marker, "").unwrap();
    thread::scope(|scope| {
        scope.spawn(|| world.laptop.nix.realise(&[&path]).succeeds());
        until("the public cache to fail", || {
            world.laptop.node.log().contains("upstream is paused")
        });
        fs::remove_file(&marker).unwrap();
    });
    assert!(world.sent_by(world.colleague_host) < LARGE / 2);
}

#[test]
fn a_laptop_that_has_lost_its_network_waits_only_for_paths_that_a_colleague_probably_has() {
    let world = PublicCacheFixture::new();
    let path = world.install(&world.colleague.nix, "tool-1.0", SMALL);
    // The filter that has this path has the earlier one too.
    world.shared_package("tool-2.0", SMALL);
    for family in [IpFamily::Four, IpFamily::Six] {
        world.network.remove_addresses(world.laptop_host, family);
    }
    let node = &world.laptop.node;
    until("the node to notice", || {
        let route = format!("caches/main/diagnosis/{}", hash_part(&path));
        node.api_get::<PathDiagnosis>(&route).miss == Some(MissReason::HoldersUnreachable)
    });
    let mut client = node.connect();
    client.begin(&Request::narinfo("main", &path)).unwrap();
    assert_eq!(node.get(&format!("/main/{:032}.narinfo", 0)).status, 404);
    world.network.restore_addresses(world.laptop_host);
    assert_eq!(client.read_response(true).unwrap().status, 200);
}

#[test]
fn a_faster_colleague_delivers_again_after_an_outage() {
    let world = PublicCacheFixture::new();
    let path = world.pushed_package("tool-1.0", 3 * LARGE);
    world.network.limit(world.colleague_host, Some(10_000_000));
    world.network.limit(world.server_host, Some(1_000_000));
    let mut client = world.laptop.node.connect();
    client.begin(&world.nar_request(&path)).unwrap();
    assert_eq!(client.read_response(true).unwrap().status, 200);
    world.network.cut(world.colleague_host);
    // These bytes would be enough to end a speed test in favour of the public cache.
    until("the public cache to deliver", || {
        world.sent_by(world.server_host) > 3 << 20
    });
    world.network.heal(world.colleague_host);
    let nar = fs::read(world.public_nar(&path)).unwrap();
    assert!(client.read_body(nar.len()).unwrap() == nar);
    assert!(world.sent_by(world.server_host) < 2 * LARGE);
}

#[test]
fn the_colleague_delivers_what_the_public_cache_fails_with_and_doctor_says_why() {
    let world = PublicCacheFixture::new();
    let [wrong, lost, down, remembered, last] = [1, 2, 3, 4, 5]
        .map(|number| world.pushed_package(&format!("tool-{number}"), SMALL + number));
    world.pause_colleague(&wrong);
    let node = &world.laptop.node;
    let url = world.server.url();
    node.run_ok(&["doctor", &wrong])
        .prints(&format!("serves tool-1 from {url}"));

    let mut nar = fs::read(world.public_nar(&wrong)).unwrap();
    nar[1000] ^= 1;
    fs::write(world.public_nar(&wrong), nar).unwrap();
    fs::remove_file(world.public_nar(&lost)).unwrap();
    world.laptop.nix.realise(&[&wrong, &lost]).succeeds();
    assert!(world.served(&remembered).other_source.is_some());
    drop(world.server);
    node.read_complete(&down);
    // The first lookup fails. The second needs no request, and must not hide that.
    for path in [&last, &remembered] {
        node.run(&["doctor", path])
            .prints("comes from the members")
            .prints(&format!("the node cannot use {url}"));
    }
}

#[test]
fn a_served_narinfo_outlives_its_holder_for_this_machine_while_nix_conf_agrees() {
    let mut world = PublicCacheFixture::with_laptop(|_, _| PUBLIC_MAIN.to_owned());
    let shared = world.shared_package("tool-1.0", SMALL);
    let request = world.nar_request(&shared);
    world.stop_colleague();
    let node = &world.laptop.node;
    for (name, value) in [("X-Forwarded-For", "192.0.2.7"), ("Host", "10.0.2.2")] {
        assert_eq!(
            node.send(request.clone().header(name, value)).status,
            404,
            "{name}"
        );
    }
    let file = world.dir.path().join("nix.conf");
    let conf = fs::read_to_string(&file).unwrap();
    for word in [&world.server.url(), &world.key.public] {
        fs::write(&file, conf.replace(word, "")).unwrap();
        assert_eq!(
            node.send(request.clone()).status,
            404,
            "nix.conf lacks {word}"
        );
    }
    // Not even root can read a directory.
    fs::write(&file, conf + "!include nar\n").unwrap();
    assert!(node.send(request).body == fs::read(world.public_nar(&shared)).unwrap());
}

#[test]
fn the_public_cache_does_not_bring_a_removed_path_back() {
    let world = PublicCacheFixture::new();
    let path = world.pushed_package("tool-1.0", SMALL);
    let request = world.nar_request(&path);
    world.colleague.node.run_ok(&["rm", "main", &path]);
    let node = &world.laptop.node;
    until("the removal", || node.narinfo("main", &path).status == 404);
    assert_eq!(node.send(request).status, 404);
}

#[test]
fn the_public_cache_is_no_source_without_its_signature_or_if_it_is_turned_off() {
    let off = PublicCacheFixture::with_laptop(|_, _| "public-caches = false".to_owned());
    let signed = off.shared_package("tool-1.0", SMALL);
    let on = PublicCacheFixture::new();
    let own = random_path("own-build", SMALL);
    on.colleague.node.push(&[&own]).succeeds();
    on.until_found(&own);
    assert_eq!(on.served(&own).other_source, None);
    let sentence = off.served(&signed).other_source.unwrap();
    assert!(sentence.contains("is not tried, because `pull-through.public-caches` is false"));
}

/// The public cache replies with errors while it has a file of this name.
const OUTAGE_MARKER: &str = "outage";
const SMALL: usize = 32 << 10;
const LARGE: usize = 12 << 20;
