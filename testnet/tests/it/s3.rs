//! Rows C7, C8, P11 and S1 with a real S3 server and real Nix: durable paths outlive every node.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use attic_p2p::ids::ClusterId;
use attic_p2p::journal::{Entry, JOURNALS, read_entry_key};
use attic_p2p::signed::Signed;
use attic_store::PackId;
use attic_store::bucket::pack::{PACKS, PackEnd, read_pack_end};
use attic_store::bucket::s3::S3Bucket;
use attic_store::bucket::{Bucket, Operation};
use bytes::Bytes;
use data_encoding::BASE64;
use tempfile::TempDir;
use testnet::corpus::Closure;
use testnet::garage::Garage;
use testnet::http::Request;
use testnet::knowledge::Secrets;
use testnet::moto::Moto;
use testnet::netns::Place;
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::LARGE;
use testnet::program::{eventually, is_root};
use testnet::proxy::{Fault, FaultProxy};
use testnet::s3::S3Access;
use testnet::served::{Served, hash_part, narinfo_fields};
use testnet::static_cache::StaticCache;

use crate::upstream;

/// Garage or, where it is not installed, moto.
pub(crate) enum Server {
    Garage(Garage),
    Moto(Moto),
}

impl Server {
    #[track_caller]
    fn start(what: &str) -> Option<Server> {
        let garage = Garage::start(what).map(Server::Garage);
        garage.or_else(|| Moto::start(what).map(Server::Moto))
    }

    /// Starts a server on this host and address.
    #[track_caller]
    pub(crate) fn start_on(place: &Place, address: IpAddr, what: &str) -> Option<Server> {
        let garage = Garage::start_on(place.clone(), address, what).map(Server::Garage);
        garage.or_else(|| Moto::start_on(place, address, what).map(Server::Moto))
    }

    pub(crate) fn access(&self) -> &S3Access {
        match self {
            Server::Garage(garage) => garage.access(),
            Server::Moto(moto) => moto.access(),
        }
    }

    fn address(&self) -> SocketAddr {
        let address = self.access().endpoint.strip_prefix("http://");
        let address = address.and_then(|address| address.parse().ok());
        address.expect("the address of the server")
    }
}

/// A node in a cluster of its own, with a bucket.
struct Keeper {
    node: TestNode,
    dir: TempDir,
}

impl Keeper {
    #[track_caller]
    fn founding(access: &S3Access, endpoint: &str) -> Keeper {
        let dir = TempDir::new().expect("make a directory");
        let config = access.config(endpoint, dir.path());
        Keeper::with_config(dir, &config)
    }

    /// A keeper with no GC grace period.
    #[track_caller]
    fn hasty(access: &S3Access) -> Keeper {
        let dir = TempDir::new().expect("make a directory");
        let config = hasty(access, &access.endpoint, &dir);
        Keeper::with_config(dir, &config)
    }

    #[track_caller]
    fn with_config(dir: TempDir, config: &str) -> Keeper {
        let node = TestNode::with_config(config);
        node.cli().run(&["cluster", "init"]).succeeds();
        Keeper { node, dir }
    }

    fn cluster_key(&self) -> String {
        let path = self.node.data_dir().join("cluster/cluster.key");
        fs::read_to_string(path).expect("the cluster's key")
    }

    fn cluster(&self) -> ClusterId {
        let view: attic_node_core::api::ClusterView = self.node.ask("cluster");
        view.cluster
    }
}

/// A bucket and a keeper with no GC grace period. `None` if the test cannot run.
#[track_caller]
fn hasty_keeper(what: &str) -> Option<(Server, Keeper)> {
    if !is_root(what) {
        return None;
    }
    let server = Server::start(what)?;
    let keeper = Keeper::hasty(server.access());
    Some((server, keeper))
}

/// The packs of a cluster in the bucket, and those that its journals name.
pub(crate) fn packs(access: &S3Access, cluster: ClusterId) -> (BTreeSet<PackId>, BTreeSet<PackId>) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = access.client();
    runtime.block_on(async {
        let root = format!("{cluster}/");
        let there = list(&client, &format!("{root}{PACKS}")).await;
        let there = there.iter().map(|key| &key[root.len()..]);
        let there = there.map(|key| PackId::of_object_key(key).expect("a pack"));
        let mut named = BTreeSet::new();
        for key in list(&client, &format!("{root}{JOURNALS}")).await {
            let bytes = client.get(&key, 1 << 30).await.expect("an entry");
            let (keeper, _) = read_entry_key(&key[root.len()..]).expect("the key of an entry");
            let signed = Signed::<Entry>::decode(&bytes).expect("an entry");
            let entry = signed.check(&cluster, &keeper).expect("a keeper's entry");
            let packs = entry
                .references
                .iter()
                .flat_map(|reference| &reference.packs);
            named.extend(packs.map(|(pack, _)| *pack));
        }
        (there.collect(), named)
    })
}

/// Keys of all objects below a prefix.
async fn list(client: &S3Bucket, prefix: &str) -> Vec<String> {
    let mut keys: Vec<String> = Vec::new();
    loop {
        let page = client.list(prefix, keys.last().map(String::as_str)).await;
        let page = page.expect("a listing");
        keys.extend(page.objects.into_iter().map(|object| object.key));
        if page.is_last {
            return keys;
        }
    }
}

/// The chunk and manifest ids in each of a cluster's packs in the bucket.
pub(crate) fn contents(access: &S3Access, cluster: ClusterId) -> Vec<BTreeSet<[u8; 32]>> {
    let client = access.client();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut contents = Vec::new();
        for key in list(&client, &format!("{cluster}/{PACKS}")).await {
            let pack = client.get(&key, 1 << 30).await.expect("a pack");
            match read_pack_end(pack.len() as u64, &pack) {
                PackEnd::Whole(whole) => contents.push(whole.keys().copied().collect()),
                other => panic!("{key}: {other:?}"),
            }
        }
        contents
    })
}

/// All of a cluster's objects in the bucket, with their keys.
#[track_caller]
fn objects(access: &S3Access, cluster: ClusterId) -> Vec<(Bytes, String)> {
    let client = access.client();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let objects = runtime.block_on(async {
        let mut objects = Vec::new();
        for key in list(&client, &format!("{cluster}/")).await {
            objects.push((client.get(&key, 1 << 30).await.expect("an object"), key));
        }
        objects
    });
    // A pack and the journal that names it.
    assert!(objects.len() >= 2, "{} objects", objects.len());
    objects
}

/// Asserts that no object of a cluster contains this signing key, as text or as bytes.
#[track_caller]
fn assert_secret(access: &S3Access, cluster: ClusterId, key_file: &str) {
    let (_, text) = key_file.trim().split_once(':').expect("a name and a key");
    let bytes = BASE64.decode(text.as_bytes()).expect("base64");
    for (object, key) in objects(access, cluster) {
        // The first half is the secret; the second is the public key.
        for secret in [&text.as_bytes()[..40], &bytes[..32]] {
            let is_there = object.windows(secret.len()).any(|part| part == secret);
            assert!(!is_there, "a key lies open in {key}");
        }
    }
}

/// Pushes with `--wait=durable`, destroys all nodes, rebuilds from the bucket, and verifies every
/// path with Nix.
#[test]
fn c7_a_closure_outlives_every_node() {
    if !is_root("c7 closure") {
        return;
    }
    let Some(server) = Server::start("c7 closure") else {
        return;
    };
    let access = server.access();
    let closure = Closure::load("S");
    let keeper = Keeper::founding(access, &access.endpoint);
    let push = ["push", "--wait", "durable", "main", &closure.root];
    keeper.node.cli().run(&push).succeeds();
    let (there, named) = packs(access, keeper.cluster());
    assert_eq!(there, named, "no pack is lost, and none is leaked");
    let status = keeper.node.status().bucket.expect("a bucket");
    let puts = status.requests.put;
    assert!(puts <= 40, "{puts} PUTs for 54 MB of NARs");
    let key = keeper.cluster_key();
    let trusted = keeper.node.public_key("main");
    let signing = fs::read_to_string(keeper.node.data_dir().join("keys/main.key"));
    // Row C11.
    assert_secret(access, keeper.cluster(), &signing.expect("the cache's key"));
    drop(keeper);

    let dir = TempDir::new().expect("make a directory");
    let node = TestNode::with_config(&access.config(&access.endpoint, dir.path()));
    let key_file = dir.path().join("cluster.key");
    fs::write(&key_file, key).expect("write the key");
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("make it private");
    let rebuild = ["cluster", "rebuild", "--from-s3", "--cluster-key"];
    let key_file = key_file.to_str().expect("UTF-8");
    let rebuilt = node.cli().run(&[&rebuild[..], &[key_file]].concat());
    rebuilt.succeeds();
    assert_eq!(node.public_key("main"), trusted);
    let nix = NixClient::fresh(&node, "main").trusting(&trusted);
    copy(&nix, &node, &closure.root);
    let all: Vec<&str> = closure.all().collect();
    assert_eq!(nix.nar_hashes(&all), NixClient::host().nar_hashes(&all));
}

/// The cluster key restores a private cache, and its readers keep access. The bucket reveals
/// neither names nor keys.
#[test]
fn c7_c10_a_private_cache_outlives_every_node() {
    const VAULT: &str = "geheimfach-7q";
    if !is_root("c7 private") {
        return;
    }
    let Some(server) = Server::start("c7 private") else {
        return;
    };
    let access = server.access();
    let keeper = Keeper::founding(access, &access.endpoint);
    let create = ["cache", "create", VAULT, "--private"];
    keeper.node.cli().run(&create).succeeds();
    let path = NixClient::host()
        .build("run \"c7-geheim\" ''head -c 300000 /dev/urandom > $out''")
        .remove(0);
    let push = ["push", "--wait", "durable", VAULT, &path];
    keeper.node.cli().run(&push).succeeds();
    let narinfo = |node: &TestNode| {
        let target = format!("/{VAULT}/{}.narinfo", hash_part(&path));
        let request = Request::get(&target).token(&node.token());
        let answer = node.send(request).expect("an answer");
        (answer.status == 200).then(|| narinfo_fields(&answer.text()))
    };
    let before = narinfo(&keeper.node).expect("it is there");

    let mut secrets = Secrets::new()
        .with_name(&path)
        .with("name of the cache", VAULT.as_bytes());
    for keys in ["cluster/owners", "cluster/readers"] {
        let dir = keeper.node.data_dir().join(keys);
        for file in fs::read_dir(dir).expect("list keys").flatten() {
            let text = fs::read(file.path()).expect("a key");
            let bytes = BASE64.decode(text.trim_ascii()).expect("base64");
            let (_, key) = bytes.split_last_chunk::<32>().expect("32 bytes of key");
            secrets = secrets.with(keys, text.trim_ascii()).with(keys, key);
        }
    }
    assert_eq!(secrets.names().len(), 5, "{:?}", secrets.names());
    let signing = keeper.node.data_dir().join(format!("keys/{VAULT}.key"));
    let signing = fs::read_to_string(signing).expect("the cache's key");
    assert_secret(access, keeper.cluster(), &signing);
    for (object, key) in objects(access, keeper.cluster()) {
        assert_eq!(secrets.in_bytes(&object), BTreeSet::new(), "{key}");
    }
    let (key, trusted) = (keeper.cluster_key(), keeper.node.public_key(VAULT));
    drop(keeper);

    let dir = TempDir::new().expect("make a directory");
    let node = rebuilt(access, &dir, &key);
    let after = narinfo(&node).expect("it is there again");
    assert_eq!(after["Sig"], before["Sig"]);
    let stranger = node.get(&format!("/{VAULT}/{}.narinfo", hash_part(&path)));
    assert_eq!(stranger.expect("an answer").status, 404);
    let nix = NixClient::fresh(&node, VAULT).trusting(&trusted);
    nix.run("nix-store", &["--realise", &path]).fails();
    let nix = NixClient::fresh(&node, VAULT).trusting(&trusted);
    let nix = nix.authorised(&node);
    nix.run("nix-store", &["--realise", &path]).succeeds();
    nix.verify_store();

    // Both members have bucket access, but only one may read the cache.
    let [reader, outsider] = ["*", "main"].map(|read| {
        let member = TestNode::with_config(&access.config(&access.endpoint, dir.path()));
        let invite = ["invite", "--read", read];
        let ticket = node.cli().run(&invite).succeeds().stdout;
        member.cli().run(&["join", ticket.trim()]).succeeds();
        member
    });
    eventually("the reader to have it", Duration::from_secs(60), || {
        narinfo(&reader)
    });
    assert_eq!(secrets.known_to(&outsider), BTreeSet::new());
    assert_eq!(narinfo(&outsider), None);
    // New pushes are signed with the same key.
    let later = NixClient::host()
        .build("run \"c7-later\" ''head -c 1000 /dev/urandom > $out''")
        .remove(0);
    let push = ["push", "--wait", "durable", VAULT, &later];
    node.cli().run(&push).succeeds();
    assert_eq!(node.public_key(VAULT), trusted);
}

/// Copies a path's closure from a node with Nix and verifies it.
#[track_caller]
fn copy(nix: &NixClient, node: &TestNode, path: &str) {
    let args = ["copy", "--from", &node.url("main"), path];
    nix.run("nix", &args).succeeds();
    nix.verify_store();
}

/// `kill -9` at each S3 request of a push, both before delivery and after a lost response. After a
/// restart the path becomes durable, and no pack is lost or leaked.
#[test]
fn c7_killed_at_any_request_it_loses_and_leaks_nothing() {
    if !is_root("c7 kills") {
        return;
    }
    let Some(server) = Server::start("c7 kills") else {
        return;
    };
    let path = NixClient::host()
        .build("run \"c7-kill\" ''head -c 300000 /dev/urandom > $out''")
        .remove(0);
    let target = format!("/main/{}.narinfo", hash_part(&path));
    for fault in [Fault::Hold, Fault::LoseAnswer] {
        for at in 0.. {
            let seen = Arc::new(AtomicUsize::new(0));
            let counting = Arc::clone(&seen);
            let proxy = FaultProxy::new(server.address(), move |head| {
                // `status` probes the bucket; counting its requests would never end the loop.
                let is_probe = head.target.contains("check/none");
                match !is_probe && counting.fetch_add(1, Ordering::SeqCst) == at {
                    true => fault,
                    false => Fault::None,
                }
            });
            let endpoint = format!("http://{}", proxy.address());
            let mut keeper = Keeper::founding(server.access(), &endpoint);
            keeper.node.push(&[&path]).succeeds();
            let wait = [
                "push",
                "--wait",
                "durable",
                "--wait-timeout",
                "60s",
                "main",
                &path,
            ];
            let is_reached = || seen.load(Ordering::SeqCst) > at;
            let is_durable = || {
                let status = keeper.node.status().bucket.expect("a bucket");
                status.written > 0 && status.waiting == 0
            };
            eventually(
                "the fault or the end of the push",
                Duration::from_secs(60),
                || (is_reached() || is_durable()).then_some(()),
            );
            if !is_reached() {
                // All of the push's requests are covered.
                break;
            }
            // The held request is never delivered: its connection dies with the node.
            keeper.node.kill();
            keeper.node.start_again();
            // Check before pushing again, which would mask a loss.
            let answer = keeper.node.get(&target).expect("an answer");
            assert_eq!(answer.status, 200, "{fault:?} at request {at}");
            keeper.node.cli().run(&wait).succeeds();
            let (there, named) = packs(server.access(), keeper.cluster());
            assert_eq!(there, named, "{fault:?} at request {at}");
            drop(keeper.dir);
        }
    }
}

/// Pushes and reads continue during an S3 outage. `--wait durable` fails with the reason.
#[test]
fn c7_s1_an_outage_delays_and_breaks_nothing() {
    if !is_root("c7 outage") {
        return;
    }
    let Some(mut garage) = Garage::start("c7 outage") else {
        return;
    };
    let access = garage.access().clone();
    let keeper = Keeper::founding(&access, &access.endpoint);
    let path = NixClient::host()
        .build("run \"c7-outage\" ''head -c 300000 /dev/urandom > $out''")
        .remove(0);
    garage.kill();
    let wait = [
        "push",
        "--wait",
        "durable",
        "--wait-timeout",
        "3s",
        "main",
        &path,
    ];
    let waited = keeper.node.cli().run(&wait);
    assert_eq!(waited.status.code(), Some(1), "{waited}");
    assert!(waited.stderr.contains("not durable: "), "{}", waited.stderr);
    let target = format!("/main/{}.narinfo", hash_part(&path));
    assert_eq!(keeper.node.get(&target).expect("an answer").status, 200);
    eventually("the status to say so", Duration::from_secs(60), || {
        let status = keeper.node.cli().run(&["status"]).succeeds();
        let mut lines = status.stdout.lines();
        let line = lines.find(|line| line.starts_with("Bucket: "))?;
        (!line.contains("reachable)")).then_some(())
    });
    let check = keeper.node.cli().run(&["s3", "check"]).exits_with(1);
    let check = check.says("could not be checked: ");
    let check = check.says("cannot be reached");
    assert!(!check.stdout.contains("holds"), "{check}");
    garage.start_again();
    let wait = ["push", "--wait", "durable", "main", &path];
    keeper.node.cli().run(&wait).succeeds();
    let log = eventually("the log to say so", Duration::from_secs(60), || {
        let log = keeper.node.log();
        log.contains("the bucket answers again").then_some(log)
    });
    // One line at the beginning, one at the end.
    let warnings = log.lines().filter(|line| line.contains(" WARN "));
    assert_eq!(warnings.count(), 2, "{log}");
}

/// A non-keeper reads from the bucket but never writes to it.
#[test]
fn c7_a_member_reads_from_the_bucket_when_no_node_has_a_path() {
    if !is_root("c7 member") {
        return;
    }
    let Some(server) = Server::start("c7 member") else {
        return;
    };
    let access = server.access();
    let mut keeper = Keeper::founding(access, &access.endpoint);
    let dir = TempDir::new().expect("make a directory");
    let member = TestNode::with_config(&access.config(&access.endpoint, dir.path()));
    let ticket = keeper.node.cli().run(&["invite"]).succeeds().stdout;
    member.cli().run(&["join", ticket.trim()]).succeeds();
    let path = NixClient::host()
        .build("run \"c7-member\" ''head -c 3000000 /dev/urandom > $out''")
        .remove(0);
    let wait = ["push", "--wait", "durable", "main", &path];
    keeper.node.cli().run(&wait).succeeds();
    eventually("the member to hear of it", Duration::from_secs(30), || {
        let view: attic_node_core::api::ClusterView = member.ask("cluster");
        (view.paths == 1).then_some(())
    });
    let trusted = keeper.node.public_key("main");
    keeper.node.kill();
    let nix = NixClient::fresh(&member, "main").trusting(&trusted);
    copy(&nix, &member, &path);
    let status = member.status().bucket.expect("a bucket");
    assert!(!status.writes);
    assert_eq!(status.requests.put, 0);
    let client = access.client();
    assert_eq!(client.counters().of(Operation::Put).requests, 0);
}

/// Row S2: the lookup order is local, peers, bucket, upstreams. Each source here also has the paths
/// of the earlier ones.
#[test]
fn s2_a_path_comes_from_the_nearest_that_has_it() {
    if !is_root("s2 order") {
        return;
    }
    let Some(server) = Server::start("s2 order") else {
        return;
    };
    let access = server.access();
    let upstream = StaticCache::serve("s2-1");
    let proxy = FaultProxy::clean(upstream.address());
    let upstreams = upstream::config(&[(&proxy, &*upstream.key.public)]);
    let start = || {
        let dir = TempDir::new().expect("make a directory");
        let config = access.config(&access.endpoint, dir.path());
        let config = config.replace("[mesh]\n", "[mesh]\nreplicas = 1\n");
        (TestNode::with_config(&format!("{config}{upstreams}")), dir)
    };
    let [(mut keeper, _one), (other, _two), (node, _three)] = [start(), start(), start()];
    keeper.cli().run(&["cluster", "init"]).succeeds();
    let invite = ["invite", "--write", "*", "--uses", "2"];
    let ticket = keeper.cli().run(&invite).succeeds().stdout;
    for member in [&other, &node] {
        member.cli().run(&["join", ticket.trim()]).succeeds();
    }
    let paths = ["s2-local", "s2-peer", "s2-bucket", "s2-upstream"];
    let paths = paths.map(|name| upstream::path(name, 100_000));
    upstream.add(&paths.each_ref().map(String::as_str), "xz");
    for (pushed_to, path) in [&node, &other, &keeper].into_iter().zip(&paths) {
        let push = ["push", "--wait", "durable", "main", path];
        pushed_to.cli().run(&push).succeeds();
    }
    eventually("the node to know of all", Duration::from_secs(60), || {
        let view: attic_node_core::api::ClusterView = node.ask("cluster");
        let objects = |node: &TestNode| node.status().bucket.map(|bucket| bucket.objects);
        (view.paths == 3 && objects(&node) == objects(&keeper)).then_some(())
    });
    keeper.kill();
    eventually("the keeper to be gone", Duration::from_secs(60), || {
        let peers: Vec<attic_node_core::api::PeerView> = node.ask("peers");
        let connected = attic_node_core::api::PeerState::Connected;
        let connected = peers.iter().filter(|peer| peer.state == connected);
        (connected.count() == 1).then_some(())
    });
    for (path, source) in paths.iter().zip(["local", "peer", "s3", "upstream"]) {
        let hits = format!("attic_node_narinfo_hits_total{{source=\"{source}\"}}");
        let before = node.metric(&hits);
        let target = format!("/main/{}.narinfo", hash_part(path));
        eventually("it to be found", Duration::from_secs(10), || {
            (node.get(&target).ok()?.status == 200).then_some(())
        });
        assert_eq!(
            node.metric(&hits),
            before.map(|before| before + 1.0),
            "{source}"
        );
        let asked = upstream::asked(&proxy, ".narinfo").len();
        assert_eq!(asked, usize::from(source == "upstream"), "{source}");
    }
    let absent = "/main/00000000000000000000000000000000.narinfo";
    assert_eq!(node.get(absent).expect("an answer").status, 404);
}

/// Row C7: error reporting for bad credentials and a missing bucket.
#[test]
fn c7_bucket_refusals_are_reported() {
    if !is_root("c7 refusal") {
        return;
    }
    let Some(garage) = Garage::start("c7 refusal") else {
        return;
    };
    let good = garage.access();
    let wrong_secret = S3Access {
        secret: "0".repeat(64),
        ..good.clone()
    };
    let no_bucket = S3Access {
        bucket: "nowhere".to_owned(),
        ..good.clone()
    };
    for (access, word) in [(wrong_secret, "refuses access"), (no_bucket, "nowhere")] {
        let keeper = Keeper::founding(&access, &access.endpoint);
        let path = NixClient::host()
            .build("run \"c7-refusal\" ''head -c 3000 /dev/urandom > $out''")
            .remove(0);
        let wait = [
            "push",
            "--wait",
            "durable",
            "--wait-timeout",
            "2s",
            "main",
            &path,
        ];
        let waited = keeper.node.cli().run(&wait);
        assert_eq!(waited.status.code(), Some(1), "{waited}");
        let status = keeper.node.cli().run(&["status"]).succeeds();
        assert!(status.stdout.contains(word), "{}", status.stdout);
        assert!(!status.stdout.contains(&access.secret));
        let check = keeper.node.cli().run(&["s3", "check"]);
        assert_eq!(check.status.code(), Some(1), "{check}");
    }
    let keeper = Keeper::founding(good, &good.endpoint);
    let check = keeper.node.cli().run(&["s3", "check"]).succeeds();
    assert!(!check.stdout.contains('❌'), "{}", check.stdout);
}

/// Row G8: without peers, damaged NARs are repaired from the bucket.
#[test]
fn g8_verify_repair_reads_from_the_bucket() {
    if !is_root("g8 bucket") {
        return;
    }
    let Some(server) = Server::start("g8 bucket") else {
        return;
    };
    let access = server.access();
    let keeper = Keeper::founding(access, &access.endpoint);
    let path = NixClient::host()
        .build("run \"g8-bucket\" ''head -c 6000000 /dev/urandom > $out''")
        .remove(0);
    let cli = keeper.node.cli();
    cli.run(&["push", "--wait", "durable", "main", &path])
        .succeeds();
    for pack in keeper.node.packs() {
        let mut bytes = fs::read(&pack).expect("read a pack");
        let len = bytes.len();
        (1..8).for_each(|part| bytes[len * part / 8] ^= 0x10);
        fs::write(&pack, bytes).expect("write a pack");
    }
    let found = cli.run(&["verify", "--json"]).exits_with(1);
    assert!(found.stdout.contains("\"damaged_nars\":1"), "{found}");
    let healed = cli.run(&["verify", "--repair", "--json"]).succeeds();
    assert!(healed.stdout.contains("\"healed_nars\":1"), "{healed}");
    assert!(matches!(keeper.node.read(&path), Served::Whole(_)));
}

/// Row S10: nodes that fetch the same cold path at once split the bucket reads. With [`LARGE`], the
/// path is 1 GiB.
#[test]
fn s10_six_nodes_share_the_reading_of_the_bucket() {
    if !is_root("s10 bucket") {
        return;
    }
    let Some(server) = Server::start("s10 bucket") else {
        return;
    };
    let access = server.access();
    let proxy = FaultProxy::clean(server.address());
    let endpoint = format!("http://{}", proxy.address());
    let cold = |endpoint: &str, dir: &TempDir| {
        let config = access.config(endpoint, dir.path());
        config.replace("[mesh]\n", "[mesh]\nreplicas = 1\n")
    };
    let dir = TempDir::new().expect("make a directory");
    let mut keeper = TestNode::with_config(&cold(&endpoint, &dir));
    keeper.cli().run(&["cluster", "init"]).succeeds();
    let ticket = { keeper.cli() }.run(&["invite", "--uses", "6"]).succeeds();
    let dirs: Vec<TempDir> = (0..6)
        .map(|_| TempDir::new().expect("make a directory"))
        .collect();
    let members: Vec<TestNode> = { dirs.iter() }
        .map(|dir| TestNode::with_config(&cold(&endpoint, dir)))
        .collect();
    for member in &members {
        member.cli().run(&["join", ticket.stdout.trim()]).succeeds();
    }
    let len = match std::env::var(LARGE).is_ok_and(|value| value == "1") {
        true => 1 << 30,
        false => 64 << 20,
    };
    let path = NixClient::host()
        .build(&format!(
            "run \"s10-bucket\" ''head -c {len} /dev/urandom > $out''"
        ))
        .remove(0);
    let wait = ["push", "--wait", "durable", "main", &path];
    keeper.cli().run(&wait).succeeds();
    let objects = keeper.status().bucket.expect("a bucket").objects;
    for member in &members {
        eventually("members to know all", Duration::from_secs(60), || {
            let view: attic_node_core::api::ClusterView = member.ask("cluster");
            let peers: Vec<attic_node_core::api::PeerView> = member.ask("peers");
            let is_connected = |peer: &attic_node_core::api::PeerView| {
                peer.state == attic_node_core::api::PeerState::Connected
            };
            let bucket = member.status().bucket?;
            let knows = view.paths == 1 && peers.iter().filter(|p| is_connected(p)).count() == 6;
            (knows && bucket.objects == objects).then_some(())
        });
    }
    keeper.kill();
    proxy.clear_log();
    std::thread::scope(|scope| {
        let reads: Vec<_> = { members.iter() }
            .map(|member| scope.spawn(|| member.read(&path)))
            .collect();
        for read in reads {
            let served = read.join().expect("no panic");
            assert!(matches!(served, Served::Whole(_)), "{served:?}");
        }
    });
    let log = proxy.log();
    let of_packs = log
        .iter()
        .filter(|exchange| exchange.head.target.contains(PACKS));
    let read: u64 = of_packs.map(|exchange| exchange.answer_bytes).sum();
    let ratio = read as f64 / len as f64;
    println!("=> read {ratio:.2} times");
    // Without sharing, the ratio is 6. Peers stalled by a busy machine are rightly skipped, so only
    // the simulator checks the exact ratio.
    assert!(ratio <= 3.0, "{ratio:.2}");
}

/// A configuration with no GC grace period.
fn hasty(access: &S3Access, endpoint: &str, dir: &TempDir) -> String {
    format!("{}grace = \"0s\"\n", access.config(endpoint, dir.path()))
}

/// A new node rebuilt from the bucket alone.
#[track_caller]
fn rebuilt(access: &S3Access, dir: &TempDir, cluster_key: &str) -> TestNode {
    let node = TestNode::with_config(&hasty(access, &access.endpoint, dir));
    rebuild(&node, dir, cluster_key);
    node
}

/// Rebuilds a cluster on this node from the bucket alone.
#[track_caller]
pub(crate) fn rebuild(node: &TestNode, dir: &TempDir, cluster_key: &str) {
    let key_file = dir.path().join("cluster.key");
    fs::write(&key_file, cluster_key).expect("write the key");
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).expect("make it private");
    let key_file = key_file.display().to_string();
    let rebuild = [
        "cluster",
        "rebuild",
        "--from-s3",
        "--cluster-key",
        &key_file,
    ];
    node.cli().run(&rebuild).succeeds();
}

/// Row G5: GC deletes only unneeded packs. A path pushed again can be restored from the bucket
/// alone.
#[test]
fn g5_bucket_gc_deletes_only_unneeded_packs() {
    let Some((server, keeper)) = hasty_keeper("g5 bucket") else {
        return;
    };
    let access = server.access();
    let (cluster, cluster_key) = (keeper.cluster(), keeper.cluster_key());
    let Keeper { node, dir } = keeper;
    let cli = node.cli();
    // Use different lengths, or the two single-file listings would be identical and deduplicated.
    let build = |(name, len): (&str, u32)| {
        let built = format!("run \"{name}\" ''head -c {len} /dev/urandom > $out''");
        NixClient::host().build(&built).remove(0)
    };
    let [gone, kept] = [("g5-gone", 3_000_000), ("g5-kept", 3_100_000)].map(build);
    let push = |path: &str| {
        cli.run(&["push", "--wait", "durable", "main", path])
            .succeeds();
    };
    push(&gone);
    push(&kept);
    let before = packs(access, cluster).0;
    cli.run(&["s3", "gc"])
        .succeeds()
        .says("Needed by nothing: 0 packs");
    cli.run(&["rm", "main", &gone]).succeeds();
    eventually("the removal to be heard", Duration::from_secs(30), || {
        let would = cli.run(&["s3", "gc", "--dry-run"]);
        would
            .stdout
            .contains("Needed by nothing: 1 pack")
            .then_some(())
    });
    // Deleting half of the bucket at once needs `--force`.
    let stopped = cli.run(&["s3", "gc"]).exits_with(1);
    stopped.says("1 of 2 packs would be deleted");
    assert_eq!(packs(access, cluster).0, before);
    cli.run(&["s3", "gc", "--force", "--dry-run"]).succeeds();
    assert_eq!(packs(access, cluster).0, before);
    let done = cli.run(&["s3", "gc", "--force"]).succeeds();
    done.says("Deleted: 1 pack");
    assert_eq!(packs(access, cluster).0.len(), 1);
    cli.run(&["s3", "gc"]).succeeds().says("Deleted: 0 packs");
    // The deleted chunks must be uploaded again.
    push(&gone);
    assert_eq!(packs(access, cluster).0.len(), 2);
    let trusted = node.public_key("main");
    drop(node);
    let rebuilt = rebuilt(access, &dir, &cluster_key);
    let nix = NixClient::fresh(&rebuilt, "main").trusting(&trusted);
    for path in [&gone, &kept] {
        copy(&nix, &rebuilt, path);
    }
}

/// Row G6: whichever request or response of a GC run is lost, the next run finishes the job.
#[test]
fn g6_an_interrupted_gc_is_finished_by_the_next_run() {
    if !is_root("g6 bucket") {
        return;
    }
    let Some(server) = Server::start("g6 bucket") else {
        return;
    };
    let access = server.access();
    // Counts down to the faulty request. The response and the request itself are lost alternately.
    let fuse = Arc::new(AtomicUsize::new(usize::MAX));
    let burning = Arc::clone(&fuse);
    let proxy = FaultProxy::new(server.address(), move |head| {
        // Skip the many requests of the bucket check that precedes GC.
        let counts = !head.target.contains("check");
        let left = burning.fetch_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
            (counts && left != usize::MAX).then(|| left.wrapping_sub(1))
        });
        match left {
            Ok(0) if head.number % 2 == 0 => Fault::LoseAnswer,
            Ok(0) => Fault::Close,
            Ok(_) | Err(_) => Fault::None,
        }
    });
    let endpoint = format!("http://{}", proxy.address());
    let dir = TempDir::new().expect("make a directory");
    let node = TestNode::with_config(&hasty(access, &endpoint, &dir));
    let cli = node.cli();
    cli.run(&["cluster", "init"]).succeeds();
    let view: attic_node_core::api::ClusterView = node.ask("cluster");
    let kept = NixClient::host()
        .build("run \"g6-kept\" ''head -c 200000 /dev/urandom > $out''")
        .remove(0);
    cli.run(&["push", "--wait", "durable", "main", &kept])
        .succeeds();
    let live = packs(access, view.cluster).0;
    let mut broken = 0;
    for round in 0..24 {
        let built = format!("run \"g6-{round}\" ''head -c 200000 /dev/urandom > $out''");
        let path = NixClient::host().build(&built).remove(0);
        cli.run(&["push", "--wait", "durable", "main", &path])
            .succeeds();
        cli.run(&["rm", "main", &path]).succeeds();
        fuse.store(round, Ordering::SeqCst);
        let is_broken = !cli.run(&["s3", "gc", "--force"]).status.success();
        broken += usize::from(is_broken);
        fuse.store(usize::MAX, Ordering::SeqCst);
        if !is_broken && packs(access, view.cluster).0 == live {
            continue;
        }
        // GC may not have seen the removal yet.
        eventually("the pack to be gone", Duration::from_secs(30), || {
            cli.run(&["s3", "gc", "--force"]).succeeds();
            (packs(access, view.cluster).0 == live).then_some(())
        });
    }
    println!("=> {broken} of 24 were broken off");
    assert!(broken > 3, "{broken}");
    assert!(matches!(node.read(&kept), Served::Whole(_)));
    cli.run(&["s3", "gc"]).succeeds();
}

/// Row G5: one keeper runs GC just as another starts to reference a previously unneeded pack.
#[test]
fn g5_a_pack_on_which_another_keeper_begins_to_rely_is_not_lost() {
    if !is_root("g5 race") {
        return;
    }
    let Some(server) = Server::start("g5 race") else {
        return;
    };
    let access = server.access();
    let is_armed = Arc::new(AtomicUsize::new(0));
    let armed = Arc::clone(&is_armed);
    // Once armed, hold the first journal write.
    let proxy = FaultProxy::new(server.address(), move |head| {
        let is_entry = head.method == "PUT" && head.target.contains(JOURNALS);
        match is_entry && armed.swap(0, Ordering::SeqCst) == 1 {
            true => Fault::Hold,
            false => Fault::None,
        }
    });
    let [dir_one, dir_two] = [(); 2].map(|()| TempDir::new().expect("make a directory"));
    let one = TestNode::with_config(&hasty(access, &access.endpoint, &dir_one));
    one.cli().run(&["cluster", "init"]).succeeds();
    let cluster_key = fs::read_to_string(one.data_dir().join("cluster/cluster.key"));
    let cluster_key = cluster_key.expect("the cluster's key");
    let endpoint = format!("http://{}", proxy.address());
    let two = TestNode::with_config(&hasty(access, &endpoint, &dir_two));
    let ticket = ["invite", "--role", "keeper", "--write", "*"];
    let ticket = one.cli().run(&ticket).succeeds().stdout;
    two.cli().run(&["join", ticket.trim()]).succeeds();
    let view: attic_node_core::api::ClusterView = one.ask("cluster");
    let path = NixClient::host()
        .build("run \"g5-race\" ''head -c 900000 /dev/urandom > $out''")
        .remove(0);
    let durable = ["push", "--wait", "durable", "main", &path];
    one.cli().run(&durable).succeeds();
    let first = packs(access, view.cluster).0;
    assert_eq!(first.len(), 1);
    let paths_at = |node: &TestNode| {
        node.ask::<attic_node_core::api::ClusterView>("cluster")
            .paths
    };
    eventually(
        "the other to know all of it",
        Duration::from_secs(60),
        || {
            let bucket = two.status().bucket?;
            (paths_at(&two) == 1 && bucket.objects > 0 && bucket.waiting == 0).then_some(())
        },
    );
    one.cli().run(&["rm", "main", &path]).succeeds();
    eventually(
        "the other to know it is gone",
        Duration::from_secs(60),
        || (paths_at(&two) == 0 && paths_at(&one) == 0).then_some(()),
    );
    is_armed.store(1, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let pushing = scope.spawn(|| two.cli().run(&durable));
        proxy.wait_for_held_request();
        // The pack stays if this keeper has received the push; otherwise the other keeper rewrites
        // it.
        one.cli().run(&["s3", "gc", "--force"]).succeeds();
        proxy.release();
        pushing.join().expect("no panic").succeeds();
    });
    let now = packs(access, view.cluster).0;
    assert_eq!(now.len(), 1, "{now:?}, before {first:?}");
    let trusted = one.public_key("main");
    drop((one, two));
    let rebuilt = rebuilt(access, &dir_one, &cluster_key);
    let nix = NixClient::fresh(&rebuilt, "main").trusting(&trusted);
    copy(&nix, &rebuilt, &path);
}

/// Row G5: a sparse pack's live data is rewritten and the pack deleted. The path stays readable
/// throughout.
#[test]
fn g5_a_sparse_pack_is_repacked() {
    let Some((server, keeper)) = hasty_keeper("g5 sparse") else {
        return;
    };
    let access = server.access();
    let (cluster, cluster_key) = (keeper.cluster(), keeper.cluster_key());
    let Keeper { node, dir } = keeper;
    let cli = node.cli();
    let built = "let shared = run \"g5-shared\" ''head -c 900000 /dev/urandom > $out''; \
        in [ (run \"g5-big\" ''mkdir $out; head -c 3000000 /dev/urandom > $out/a; cat ${shared} > $out/b'') \
             (run \"g5-little\" ''mkdir $out; cat ${shared} > $out/b'') ]";
    let [big, little]: [String; 2] = { NixClient::host().build(built) }
        .try_into()
        .expect("two paths");
    let push = |path: &str| {
        let push = ["push", "--wait", "durable", "main", path];
        cli.run(&push).succeeds();
    };
    push(&big);
    let of_big = packs(access, cluster).0;
    push(&little);
    cli.run(&["rm", "main", &big]).succeeds();
    let would = || {
        let would = cli.json(&["s3", "gc", "--dry-run"]);
        let number = |what: &str| would[what]["count"].as_u64().expect("a number");
        let bytes = would["packs"]["bytes"].as_u64().expect("bytes");
        (number("going"), would["sparse"].as_u64(), bytes)
    };
    eventually("the removal to be heard", Duration::from_secs(30), || {
        let (going, sparse, bytes) = would();
        // Small packs count as sparse too, including the other path's.
        (going == 0 && sparse > Some(1) && bytes > 3_500_000).then_some(())
    });
    eventually("the pack to be gone", Duration::from_secs(60), || {
        cli.run(&["s3", "gc", "--force"]).succeeds();
        assert!(matches!(node.read(&little), Served::Whole(_)));
        let there = packs(access, cluster).0;
        (there.is_disjoint(&of_big) && would().0 == 0).then_some(())
    });
    let (_, _, bytes) = would();
    assert!(bytes < 2_000_000, "{bytes} bytes are left");
    let trusted = node.public_key("main");
    drop(node);
    let rebuilt = rebuilt(access, &dir, &cluster_key);
    let nix = NixClient::fresh(&rebuilt, "main").trusting(&trusted);
    copy(&nix, &rebuilt, &little);
}

/// Row G8: a keeper reports lost packs, stops deleting, and rewrites them from the nodes' copies.
#[test]
fn g8_packs_that_the_bucket_has_lost_are_written_again() {
    let Some((server, keeper)) = hasty_keeper("g8 lost") else {
        return;
    };
    let access = server.access();
    let (cluster, cluster_key) = (keeper.cluster(), keeper.cluster_key());
    let Keeper { node, dir } = keeper;
    let cli = node.cli();
    let build = |name: &str| {
        let built = format!("run \"{name}\" ''head -c 2000000 /dev/urandom > $out''");
        NixClient::host().build(&built).remove(0)
    };
    let [kept, lost, rubbish] = ["g8-kept", "g8-lost", "g8-rubbish"].map(build);
    let mut before = BTreeSet::new();
    for path in [&kept, &rubbish, &lost] {
        before = packs(access, cluster).0;
        cli.run(&["push", "--wait", "durable", "main", path])
            .succeeds();
    }
    let all = packs(access, cluster).0;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for pack in all.difference(&before) {
        let key = format!("{cluster}/{}", pack.object_key());
        let deleted = runtime.block_on(access.client().delete(&key));
        deleted.expect("a deletion");
    }
    cli.run(&["rm", "main", &rubbish]).succeeds();
    let told = cli.run(&["s3", "gc", "--force"]).exits_with(1);
    told.says("packs of 1 durable records are missing in the bucket, or damaged")
        .says("Written again, because packs of them are gone: 1 path");
    let there = packs(access, cluster).0;
    assert!(there.is_superset(&before), "nothing was deleted meanwhile");
    let told = cli.run(&["s3", "gc", "--force"]).succeeds();
    assert!(!told.stdout.contains("Written again"), "{told}");
    let trusted = node.public_key("main");
    drop(node);
    let rebuilt = rebuilt(access, &dir, &cluster_key);
    let nix = NixClient::fresh(&rebuilt, "main").trusting(&trusted);
    for path in [&kept, &lost] {
        copy(&nix, &rebuilt, path);
    }
}

/// Row G8: scrubbing finds and rewrites corrupt data in the bucket. A rebuild is complete even
/// while the damaged pack still exists.
#[test]
fn g8_corrupt_packs_in_the_bucket_are_rewritten() {
    if !is_root("g8 decay") {
        return;
    }
    let Some(server) = Server::start("g8 decay") else {
        return;
    };
    let access = server.access();
    let dir = TempDir::new().expect("make a directory");
    let config = access.config(&access.endpoint, dir.path());
    let keeper = Keeper::with_config(dir, &format!("{config}scrub-period = \"2s\"\n"));
    let path = NixClient::host()
        .build("run \"g8-decay\" ''head -c 3000000 /dev/urandom > $out''")
        .remove(0);
    let push = ["push", "--wait", "durable", "main", &path];
    keeper.node.cli().run(&push).succeeds();
    let (cluster, cluster_key) = (keeper.cluster(), keeper.cluster_key());
    let before = packs(access, cluster).0;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for pack in &before {
        let key = format!("{cluster}/{}", pack.object_key());
        runtime.block_on(async {
            let client = access.client();
            let mut bytes = client.get(&key, 1 << 30).await.expect("a pack").to_vec();
            let middle = bytes.len() / 2;
            bytes[middle] ^= 1;
            client.put(&key, bytes.into()).await.expect("an upload");
        });
    }
    eventually("it to be written again", Duration::from_secs(60), || {
        let (there, named) = packs(access, cluster);
        (there.len() > before.len() && there == named).then_some(())
    });
    let trusted = keeper.node.public_key("main");
    let Keeper { node, dir } = keeper;
    let status = node.cli().run(&["status"]).succeeds();
    status.says("1 damaged pack found");
    drop(node);
    let rebuilt = rebuilt(access, &dir, &cluster_key);
    let nix = NixClient::fresh(&rebuilt, "main").trusting(&trusted);
    copy(&nix, &rebuilt, &path);
}
