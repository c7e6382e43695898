//! Durable paths outlive every node, with a real S3 server and real Nix.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use attic_node_core::api::{PeerState, PeerView};
use attic_p2p::ids::ClusterId;
use attic_p2p::journal::{JOURNALS, JournalEntry, parse_entry_key};
use attic_p2p::signed::Signed;
use attic_store::PackId;
use attic_store::bucket::Bucket;
use attic_store::bucket::pack::{FooterParseResult, PACKS, read_pack_end};
use attic_store::bucket::s3::S3Bucket;
use bytes::Bytes;
use data_encoding::BASE64;
use testnet::cluster::ONE_COPY;
use testnet::corpus::CorpusClosure;
use testnet::garage::GarageServer;
use testnet::http::Request;
use testnet::moto::MotoServer;
use testnet::netns::NetnsHandle;
use testnet::nix::{NixClient, random_path};
use testnet::node::TestNode;
use testnet::program::{self, ProgramOutcome, is_large_run, soon, until};
use testnet::proxy::{FaultProxy, ProxyFault};
use testnet::s3::S3Access;
use testnet::secrets::SecretScanner;
use testnet::static_cache::StaticCache;
use testnet::sys::hash_part;
use testnet::sys::in_parallel;
use testnet::tools::has_garage;

use crate::support::{fetch_verified, narinfo_status};
use crate::upstream;

mod agreement;
mod ended_jobs;
mod only_link;
mod replaced;

/// Garage or, where it is not installed, moto.
enum S3Server {
    Garage(GarageServer),
    Moto(MotoServer),
}

impl S3Server {
    #[track_caller]
    fn start() -> S3Server {
        if has_garage() {
            S3Server::Garage(GarageServer::start())
        } else {
            S3Server::Moto(MotoServer::start())
        }
    }

    /// Starts a server on this host and address.
    #[track_caller]
    fn start_on(netns: &NetnsHandle, address: IpAddr) -> S3Server {
        if has_garage() {
            S3Server::Garage(GarageServer::start_on(netns.clone(), address))
        } else {
            S3Server::Moto(MotoServer::start_on(netns, address))
        }
    }

    fn access(&self) -> &S3Access {
        match self {
            S3Server::Garage(garage) => garage.access(),
            S3Server::Moto(moto) => moto.access(),
        }
    }
}

/// A configuration with no GC grace period.
fn no_grace(access: &S3Access) -> String {
    access.config() + "grace = \"0s\"\n"
}

/// A configuration without replication.
fn one_copy(access: &S3Access) -> String {
    access.config().replace("[mesh]\n", ONE_COPY)
}

/// Destroys the node that made a cluster, and rebuilds the cluster on a new node from the bucket.
/// `cache` must keep its key.
#[track_caller]
fn rebuild(founder: TestNode, config: &str, cache: &str) -> TestNode {
    let key = founder.cluster_key();
    let trusted = founder.public_key(cache);
    drop(founder);
    let node = TestNode::with_config(config);
    node.rebuild_cluster(&key);
    assert_eq!(node.public_key(cache), trusted);
    node
}

/// Pushes a path, and waits at most `timeout` for the bucket to have it.
fn push_within(node: &TestNode, timeout: &str, path: &str) -> ProgramOutcome {
    let mut push = node.cli().push_command(&[path]);
    program::run(push.args(["--wait", "durable", "--wait-timeout", timeout]))
}

fn connected_peers(node: &TestNode) -> usize {
    let mut peers: Vec<PeerView> = node.api_get("peers");
    peers.retain(|peer| peer.state == PeerState::Connected);
    peers.len()
}

/// The packs of a cluster in the bucket, and those that its journals name.
fn packs(access: &S3Access, cluster: ClusterId) -> (BTreeSet<PackId>, BTreeSet<PackId>) {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let client = access.client();
    runtime.block_on(async {
        let root = format!("{cluster}/");
        let there = list(&client, &format!("{root}{PACKS}")).await;
        let there = there.iter().map(|key| &key[root.len()..]);
        let there = there.map(|key| PackId::from_object_key(key).expect("a pack"));
        let mut named = BTreeSet::new();
        for key in list(&client, &format!("{root}{JOURNALS}")).await {
            let bytes = client.get(&key, 1 << 30).await.expect("an entry");
            let (keeper, _) = parse_entry_key(&key[root.len()..]).expect("the key of an entry");
            let signed = Signed::<JournalEntry>::decode(&bytes).expect("an entry");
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
fn contents(access: &S3Access, cluster: ClusterId) -> Vec<BTreeSet<[u8; 32]>> {
    let client = access.client();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    runtime.block_on(async {
        let mut contents = Vec::new();
        for key in list(&client, &format!("{cluster}/{PACKS}")).await {
            let pack = client.get(&key, 1 << 30).await.expect("a pack");
            match read_pack_end(pack.len() as u64, &pack) {
                FooterParseResult::Complete(entries) => {
                    contents.push(entries.keys().copied().collect())
                }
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
    // The first half is the secret; the second is the public key.
    let secrets = SecretScanner::new().with("text", &text.as_bytes()[..40]);
    let secrets = secrets.with("bytes", &bytes[..32]);
    for (object, key) in objects(access, cluster) {
        let found = secrets.in_bytes(&object);
        assert!(found.is_empty(), "a key lies open in {key}, as {found:?}");
    }
}

/// Pushes with `--wait=durable`, destroys all nodes, rebuilds from the bucket, and verifies every
/// path with Nix.
#[test]
fn a_closure_outlives_every_node() {
    let server = S3Server::start();
    let access = server.access();
    let closure = CorpusClosure::load("S");
    let keeper = TestNode::start_founder(&access.config());
    keeper.push_durably("main", &closure.root);
    let (there, named) = packs(access, keeper.view().cluster);
    assert_eq!(there, named, "no pack is lost, and none is leaked");
    let status = keeper.status().bucket.expect("a bucket");
    let puts = status.requests.put;
    assert!(puts <= 40, "{puts} PUTs for 54 MB of NARs");
    let signing = fs::read_to_string(keeper.data_dir().join("keys/main.key"));
    assert_secret(
        access,
        keeper.view().cluster,
        &signing.expect("the cache's key"),
    );

    let rebuilt = rebuild(keeper, &access.config(), "main");
    let nix = copy(&rebuilt, "main", &closure.root);
    let all: Vec<&str> = closure.all().collect();
    assert_eq!(nix.nar_hashes(&all), NixClient::host().nar_hashes(&all));
}

/// The cluster key restores a private cache, and its readers keep access. The bucket reveals
/// neither names nor keys.
#[test]
fn a_private_cache_outlives_every_node() {
    const VAULT: &str = "geheimfach-7q";
    let server = S3Server::start();
    let access = server.access();
    let keeper = TestNode::start_founder(&access.config());
    keeper.run_ok(&["cache", "create", VAULT, "--private"]);
    let path = random_path("durability-geheim", 300_000);
    keeper.push_durably(VAULT, &path);
    let narinfo = |node: &TestNode| {
        let response = node.send_as_admin(Request::narinfo(VAULT, &path));
        (response.status == 200).then(|| response.fields())
    };
    let before = narinfo(&keeper).expect("it is there");

    let mut secrets = SecretScanner::new()
        .with_name(&path)
        .with("name of the cache", VAULT.as_bytes());
    for keys in ["cluster/owners", "cluster/readers"] {
        let dir = keeper.data_dir().join(keys);
        for file in fs::read_dir(dir).expect("list keys").flatten() {
            let text = fs::read(file.path()).expect("a key");
            let bytes = BASE64.decode(text.trim_ascii()).expect("base64");
            let (_, key) = bytes.split_last_chunk::<32>().expect("32 bytes of key");
            secrets = secrets.with(keys, text.trim_ascii()).with(keys, key);
        }
    }
    assert_eq!(secrets.names().len(), 5, "{:?}", secrets.names());
    let signing = keeper.data_dir().join(format!("keys/{VAULT}.key"));
    let signing = fs::read_to_string(signing).expect("the cache's key");
    assert_secret(access, keeper.view().cluster, &signing);
    for (object, key) in objects(access, keeper.view().cluster) {
        assert_eq!(secrets.in_bytes(&object), BTreeSet::new(), "{key}");
    }
    let trusted = keeper.public_key(VAULT);

    let node = rebuild(keeper, &no_grace(access), VAULT);
    let after = narinfo(&node).expect("it is there again");
    assert_eq!(after["Sig"], before["Sig"]);
    assert_eq!(node.narinfo(VAULT, &path).status, 404);
    let nix = NixClient::fresh(&node, VAULT).trusting(&trusted);
    nix.realise(&[&path]).fails();
    let nix = NixClient::fresh(&node, VAULT).trusting(&trusted);
    let nix = nix.authorised(&node);
    fetch_verified(&nix, &[&path]);

    // Both members have bucket access, but only one may read the cache.
    let [reader, outsider] = ["*", "main"].map(|read| {
        let member = TestNode::with_config(&access.config());
        let invite = ["invite", "--read", read];
        let ticket = node.run_ok(&invite).stdout;
        member.run_ok(&["join", ticket.trim()]);
        member
    });
    soon("the reader to have it", || narinfo(&reader));
    assert_eq!(secrets.known_to(&outsider), BTreeSet::new());
    assert_eq!(narinfo(&outsider), None);
    // New pushes are signed with the same key.
    let later = random_path("durability-later", 1_000);
    node.push_durably(VAULT, &later);
    assert_eq!(node.public_key(VAULT), trusted);
}

/// Copies a path's closure from a node into an empty Nix store, verifies it, and returns that Nix.
#[track_caller]
fn copy(node: &TestNode, cache: &str, path: &str) -> NixClient {
    let nix = NixClient::fresh(node, cache);
    nix.copy_from(&node.url(cache), &[path]).succeeds();
    nix.verify_store();
    nix
}

/// `kill -9` at each S3 request of a push, both before delivery and after a lost response. After a
/// restart the path becomes durable, and no pack is lost or leaked.
#[test]
fn killed_at_any_request_it_loses_and_leaks_nothing() {
    let server = S3Server::start();
    let path = random_path("durability-kill", 300_000);
    for fault in [ProxyFault::Hold, ProxyFault::LoseAnswer] {
        for at in 0.. {
            let seen = Arc::new(AtomicUsize::new(0));
            let counting = Arc::clone(&seen);
            let proxy = FaultProxy::new(server.access().address(), move |head| {
                // `status` probes the bucket; counting its requests would never end the loop.
                let is_probe = head.target.contains("check/none");
                fault.when(!is_probe && counting.fetch_add(1, Ordering::SeqCst) == at)
            });
            let mut keeper = TestNode::start_founder(&server.access().through(&proxy).config());
            keeper.push(&[&path]).succeeds();
            let is_reached = || seen.load(Ordering::SeqCst) > at;
            let is_durable = || {
                let status = keeper.status().bucket.expect("a bucket");
                status.written > 0 && status.waiting == 0
            };
            until("the fault or the end of the push", || {
                is_reached() || is_durable()
            });
            if !is_reached() {
                // All of the push's requests are covered.
                break;
            }
            // The held request is never delivered: its connection dies with the node.
            keeper.crash_and_restart();
            // Check before pushing again, which would mask a loss.
            let response = keeper.narinfo("main", &path);
            assert_eq!(response.status, 200, "{fault:?} at request {at}");
            push_within(&keeper, "60s", &path).succeeds();
            let (there, named) = packs(server.access(), keeper.view().cluster);
            assert_eq!(there, named, "{fault:?} at request {at}");
        }
    }
}

/// Pushes and reads continue during an S3 outage. `--wait durable` fails with the reason.
#[test]
fn an_outage_delays_and_breaks_nothing_with_garage() {
    let mut garage = GarageServer::start();
    let access = garage.access().clone();
    let keeper = TestNode::start_founder(&access.config());
    let path = random_path("durability-outage", 300_000);
    garage.kill();
    let waited = push_within(&keeper, "3s", &path).exits_with(1);
    assert!(waited.stderr.contains("not durable: "), "{}", waited.stderr);
    assert_eq!(narinfo_status(&keeper, &path), 200);
    soon("the status to show the outage", || {
        let status = keeper.run_ok(&["status"]);
        let mut lines = status.stdout.lines();
        let line = lines.find(|line| line.starts_with("Bucket: "))?;
        (!line.contains("reachable)")).then_some(())
    });
    let check = keeper.run(&["s3", "check"]).exits_with(1);
    let check = check.prints("could not be checked: ");
    let check = check.prints("cannot be reached");
    assert!(!check.stdout.contains("holds"), "{check}");
    garage.start_again();
    keeper.push_durably("main", &path);
    let log = soon("the recovery to be logged", || {
        let log = keeper.log();
        log.contains("the bucket answers again").then_some(log)
    });
    // One line at the beginning, one at the end.
    let warnings = log.lines().filter(|line| line.contains(" WARN "));
    assert_eq!(warnings.count(), 2, "{log}");
}

/// A non-keeper reads from the bucket but never writes to it.
#[test]
fn a_member_reads_from_the_bucket_when_no_node_has_a_path() {
    let server = S3Server::start();
    let access = server.access();
    let mut keeper = TestNode::start_founder(&access.config());
    let member = TestNode::with_config(&access.config());
    let ticket = keeper.run_ok(&["invite"]).stdout;
    member.run_ok(&["join", ticket.trim()]);
    let path = random_path("durability-member", 3_000_000);
    keeper.push_durably("main", &path);
    until("the member to receive the record", || {
        member.view().paths == 1
    });
    assert_eq!(member.public_key("main"), keeper.public_key("main"));
    keeper.kill();
    copy(&member, "main", &path);
    let status = member.status().bucket.expect("a bucket");
    assert!(!status.writes);
    assert_eq!(status.requests.put, 0);
    let client = access.client();
    assert_eq!(client.counters().put.requests, 0);
}

/// The lookup order is local, peers, bucket, upstreams. Each source here also has the paths
/// of the earlier ones.
#[test]
fn a_path_comes_from_the_nearest_that_has_it() {
    let server = S3Server::start();
    let access = server.access();
    let upstream = StaticCache::serve("lookup-1");
    let proxy = FaultProxy::clean(upstream.address());
    let upstreams = upstream::config(&[(&proxy, &*upstream.key.public)]);
    let config = one_copy(access) + &upstreams;
    let mut keeper = TestNode::start_founder(&config);
    let [other, node] = [(); 2].map(|()| TestNode::with_config(&config));
    let invite = ["invite", "--write", "*", "--uses", "2"];
    let ticket = keeper.run_ok(&invite).stdout;
    for member in [&other, &node] {
        member.run_ok(&["join", ticket.trim()]);
    }
    let paths = [
        "lookup-local",
        "lookup-peer",
        "lookup-bucket",
        "lookup-upstream",
    ];
    let paths = paths.map(|name| random_path(name, 100_000));
    upstream.add(&paths.each_ref().map(String::as_str), "xz");
    for (pushed_to, path) in [&node, &other, &keeper].into_iter().zip(&paths) {
        pushed_to.push_durably("main", path);
    }
    until("the node to know of all", || {
        let view = node.view();
        let objects = |node: &TestNode| node.status().bucket.map(|bucket| bucket.objects);
        view.paths == 3 && objects(&node) == objects(&keeper)
    });
    keeper.kill();
    until("the keeper to be gone", || connected_peers(&node) == 1);
    for (path, source) in paths.iter().zip(["local", "peer", "s3", "upstream"]) {
        let hits = format!("attic_node_narinfo_hits_total{{source=\"{source}\"}}");
        let before = node.metric(&hits);
        let started = Instant::now();
        until("it to be found", || narinfo_status(&node, path) == 200);
        // By design the upstream is asked too if the nearer sources take this long.
        let was_slow = started.elapsed() >= Duration::from_millis(20);
        assert_eq!(
            node.metric(&hits),
            before.map(|before| before + 1.0),
            "{source}"
        );
        let requests = proxy
            .requests(&format!("{}.narinfo", hash_part(path)))
            .len();
        if source == "upstream" {
            assert_eq!(requests, 1);
        } else {
            assert!(requests <= usize::from(was_slow), "{source}: {requests}");
        }
    }
    let absent = "/main/00000000000000000000000000000000.narinfo";
    assert_eq!(node.get(absent).status, 404);
}

/// Error reporting for bad credentials and a missing bucket.
#[test]
fn bucket_refusals_are_reported_with_garage() {
    let garage = GarageServer::start();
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
        let keeper = TestNode::start_founder(&access.config());
        let path = random_path("durability-refusal", 3_000);
        push_within(&keeper, "2s", &path).exits_with(1);
        let status = keeper.run_ok(&["status"]);
        assert!(status.stdout.contains(word), "{}", status.stdout);
        assert!(!status.stdout.contains(&access.secret));
        keeper.run(&["s3", "check"]).exits_with(1);
    }
    let keeper = TestNode::start_founder(&good.config());
    let check = keeper.run_ok(&["s3", "check"]);
    assert!(!check.stdout.contains('❌'), "{}", check.stdout);
}

/// Without peers, damaged NARs are repaired from the bucket.
#[test]
fn verify_repair_reads_from_the_bucket() {
    let server = S3Server::start();
    let access = server.access();
    let keeper = TestNode::start_founder(&access.config());
    let path = random_path("repairing-bucket", 6_000_000);
    let cli = keeper.cli();
    keeper.push_durably("main", &path);
    for pack in keeper.packs() {
        let mut bytes = fs::read(&pack).expect("read a pack");
        let len = bytes.len();
        (1..8).for_each(|part| bytes[len * part / 8] ^= 0x10);
        fs::write(&pack, bytes).expect("write a pack");
    }
    let found = cli.run(&["verify", "--json"]).exits_with(1);
    assert!(found.stdout.contains("\"damaged_nars\":1"), "{found}");
    let healed = cli.run_ok(&["verify", "--repair", "--json"]);
    assert!(healed.stdout.contains("\"healed_nars\":1"), "{healed}");
    keeper.read_complete(&path);
}

/// Nodes that fetch the same cold path at once split the bucket reads. In large tests, the
/// path is 1 GiB.
#[test]
fn six_nodes_share_the_reading_of_the_bucket() {
    let server = S3Server::start();
    let access = server.access();
    let proxy = FaultProxy::clean(server.access().address());
    let config = one_copy(&access.through(&proxy));
    let mut keeper = TestNode::start_founder(&config);
    let ticket = keeper.run_ok(&["invite", "--uses", "6"]);
    let members = [(); 6].map(|()| TestNode::with_config(&config));
    for member in &members {
        member.run_ok(&["join", ticket.stdout.trim()]);
    }
    let len = if is_large_run() { 1 << 30 } else { 64 << 20 };
    let path = random_path("crowd-bucket", len);
    keeper.push_durably("main", &path);
    let objects = keeper.status().bucket.expect("a bucket").objects;
    for member in &members {
        soon("members to know all", || {
            let bucket = member.status().bucket?;
            let knows = member.view().paths == 1 && connected_peers(member) == 6;
            (knows && bucket.objects == objects).then_some(())
        });
    }
    keeper.kill();
    proxy.clear_log();
    in_parallel(0..6, |member| members[member].read_complete(&path).len());
    let of_packs = proxy.requests(PACKS).into_iter();
    let read: u64 = of_packs.map(|exchange| exchange.response_bytes).sum();
    let ratio = read as f64 / len as f64;
    println!("=> read {ratio:.2} times");
    // Without sharing, the ratio is 6. Peers stalled by a busy machine are rightly skipped, so only
    // the simulator checks the exact ratio.
    assert!(ratio <= 3.0, "{ratio:.2}");
}

/// GC deletes only unneeded packs. A path pushed again can be restored from the bucket
/// alone.
#[test]
fn bucket_gc_deletes_only_unneeded_packs() {
    let server = S3Server::start();
    let access = server.access();
    let node = TestNode::start_founder(&no_grace(access));
    let cluster = node.view().cluster;
    let cli = node.cli();
    // Use different lengths, or the two single-file listings would be identical and deduplicated.
    let gone = random_path("sweep-gone", 3_000_000);
    let kept = random_path("sweep-kept", 3_100_000);
    let push = |path: &str| node.push_durably("main", path);
    push(&gone);
    push(&kept);
    let before = packs(access, cluster).0;
    cli.run_ok(&["s3", "gc"]).prints("Unreferenced: 0 packs");
    cli.run_ok(&["rm", "main", &gone]);
    until("the removal to take effect", || {
        let would = cli.run(&["s3", "gc", "--dry-run"]);
        would.stdout.contains("Unreferenced: 1 pack")
    });
    // Deleting half of the bucket at once needs `--force`.
    let stopped = cli.run(&["s3", "gc"]).exits_with(1);
    stopped.prints("1 of 2 packs would be deleted");
    assert_eq!(packs(access, cluster).0, before);
    cli.run_ok(&["s3", "gc", "--force", "--dry-run"]);
    assert_eq!(packs(access, cluster).0, before);
    let done = cli.run_ok(&["s3", "gc", "--force"]);
    done.prints("Deleted: 1 pack");
    assert_eq!(packs(access, cluster).0.len(), 1);
    cli.run_ok(&["s3", "gc"]).prints("Deleted: 0 packs");
    // The deleted chunks must be uploaded again.
    push(&gone);
    assert_eq!(packs(access, cluster).0.len(), 2);
    let rebuilt = rebuild(node, &no_grace(access), "main");
    for path in [&gone, &kept] {
        copy(&rebuilt, "main", path);
    }
}

/// Whichever request or response of a GC run is lost, the next run finishes the job.
#[test]
fn an_interrupted_gc_is_finished_by_the_next_run() {
    let server = S3Server::start();
    let access = server.access();
    // Counts down to the faulty request. The response and the request itself are lost alternately.
    let fuse = Arc::new(AtomicUsize::new(usize::MAX));
    let burning = Arc::clone(&fuse);
    let proxy = FaultProxy::new(server.access().address(), move |head| {
        // Skip the many requests of the bucket check that precedes GC.
        let counts = !head.target.contains("check");
        let left = burning.try_update(Ordering::SeqCst, Ordering::SeqCst, |left| {
            (counts && left != usize::MAX).then(|| left.wrapping_sub(1))
        });
        match left {
            Ok(0) if head.number % 2 == 0 => ProxyFault::LoseAnswer,
            Ok(0) => ProxyFault::Close,
            Ok(_) | Err(_) => ProxyFault::None,
        }
    });
    let node = TestNode::start_founder(&no_grace(&access.through(&proxy)));
    let cli = node.cli();
    let view = node.view();
    let kept = random_path("collecting-kept", 200_000);
    node.push_durably("main", &kept);
    let live = packs(access, view.cluster).0;
    let mut broken = 0;
    for round in 0..24 {
        let path = random_path(&format!("collecting-{round}"), 200_000);
        node.push_durably("main", &path);
        cli.run_ok(&["rm", "main", &path]);
        fuse.store(round, Ordering::SeqCst);
        let is_broken = !cli.run(&["s3", "gc", "--force"]).status.success();
        broken += usize::from(is_broken);
        fuse.store(usize::MAX, Ordering::SeqCst);
        if !is_broken && packs(access, view.cluster).0 == live {
            continue;
        }
        // GC may not have seen the removal yet.
        until("the pack to be gone", || {
            cli.run_ok(&["s3", "gc", "--force"]);
            packs(access, view.cluster).0 == live
        });
    }
    println!("=> {broken} of 24 were broken off");
    // Most requests are retried, and background requests shift the one that the fault hits.
    let faults = proxy.count(ProxyFault::LoseAnswer) + proxy.count(ProxyFault::Close);
    assert!(faults > 3, "{faults}");
    assert!(broken > 0, "no collection was broken off");
    node.read_complete(&kept);
    cli.run_ok(&["s3", "gc"]);
}

/// One keeper runs GC just as another starts to reference a previously unneeded pack.
#[test]
fn a_pack_on_which_another_keeper_begins_to_rely_is_not_lost() {
    let server = S3Server::start();
    let access = server.access();
    let is_armed = Arc::new(AtomicUsize::new(0));
    let armed = Arc::clone(&is_armed);
    // Once armed, hold the first journal write.
    let proxy = FaultProxy::new(server.access().address(), move |head| {
        let is_entry = head.method == "PUT" && head.target.contains(JOURNALS);
        ProxyFault::Hold.when(is_entry && armed.swap(0, Ordering::SeqCst) == 1)
    });
    let one = TestNode::start_founder(&no_grace(access));
    let two = TestNode::with_config(&no_grace(&access.through(&proxy)));
    let ticket = ["invite", "--role", "keeper", "--write", "*"];
    let ticket = one.run_ok(&ticket).stdout;
    two.run_ok(&["join", ticket.trim()]);
    let view = one.view();
    let path = random_path("sweep-race", 900_000);
    let durable = ["push", "--wait", "durable", "main", &path];
    one.run_ok(&durable);
    let first = packs(access, view.cluster).0;
    assert_eq!(first.len(), 1);
    let paths_at = |node: &TestNode| node.view().paths;
    soon("the other to know all of it", || {
        let bucket = two.status().bucket?;
        (paths_at(&two) == 1 && bucket.objects > 0 && bucket.waiting == 0).then_some(())
    });
    one.run_ok(&["rm", "main", &path]);
    until("the other to know it is gone", || {
        paths_at(&two) == 0 && paths_at(&one) == 0
    });
    is_armed.store(1, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let pushing = scope.spawn(|| two.run(&durable));
        proxy.wait_for_held_request();
        // The pack stays if this keeper has received the push; otherwise the other keeper rewrites
        // it.
        one.run_ok(&["s3", "gc", "--force"]);
        proxy.release();
        pushing.join().expect("no panic").succeeds();
    });
    let now = packs(access, view.cluster).0;
    assert_eq!(now.len(), 1, "{now:?}, before {first:?}");
    drop(two);
    copy(&rebuild(one, &no_grace(access), "main"), "main", &path);
}

/// A sparse pack's live data is rewritten and the pack deleted. The path stays readable
/// throughout.
#[test]
fn a_sparse_pack_is_repacked() {
    let server = S3Server::start();
    let access = server.access();
    let node = TestNode::start_founder(&no_grace(access));
    let cluster = node.view().cluster;
    let cli = node.cli();
    let built = "let shared = run \"sweep-shared\" ''head -c 900000 /dev/urandom > $out''; \
        in [ (run \"sweep-big\" ''mkdir $out; head -c 3000000 /dev/urandom > $out/a; cat ${shared} > $out/b'') \
             (run \"sweep-little\" ''mkdir $out; cat ${shared} > $out/b'') ]";
    let [big, little]: [String; 2] = { NixClient::host().build(built) }
        .try_into()
        .expect("two paths");
    node.push_durably("main", &big);
    let of_big = packs(access, cluster).0;
    node.push_durably("main", &little);
    cli.run_ok(&["rm", "main", &big]);
    let would = || {
        let would = cli.json(&["s3", "gc", "--dry-run"]);
        let number = |what: &str| would[what]["count"].as_u64().expect("a number");
        let bytes = would["packs"]["bytes"].as_u64().expect("bytes");
        (number("going"), would["sparse"].as_u64(), bytes)
    };
    until("the removal to take effect", || {
        let (going, sparse, bytes) = would();
        // Small packs count as sparse too, including the other path's.
        going == 0 && sparse > Some(1) && bytes > 3_500_000
    });
    until("the pack to be gone", || {
        cli.run_ok(&["s3", "gc", "--force"]);
        node.read_complete(&little);
        let there = packs(access, cluster).0;
        there.is_disjoint(&of_big) && would().0 == 0
    });
    let (_, _, bytes) = would();
    assert!(bytes < 2_000_000, "{bytes} bytes are left");
    let rebuilt = rebuild(node, &no_grace(access), "main");
    copy(&rebuilt, "main", &little);
}

/// A keeper reports lost packs, stops deleting, and rewrites them from the nodes' copies.
#[test]
fn packs_that_the_bucket_has_lost_are_written_again() {
    let server = S3Server::start();
    let access = server.access();
    let node = TestNode::start_founder(&no_grace(access));
    let cluster = node.view().cluster;
    let cli = node.cli();
    let build = |name| random_path(name, 2_000_000);
    let [kept, lost, rubbish] =
        ["repairing-kept", "repairing-lost", "repairing-rubbish"].map(build);
    let mut before = BTreeSet::new();
    for path in [&kept, &rubbish, &lost] {
        before = packs(access, cluster).0;
        node.push_durably("main", path);
    }
    let all = packs(access, cluster).0;
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    for pack in all.difference(&before) {
        let key = format!("{cluster}/{}", pack.object_key());
        let deleted = runtime.block_on(access.client().delete(&key));
        deleted.expect("a deletion");
    }
    cli.run_ok(&["rm", "main", &rubbish]);
    let output = cli.run(&["s3", "gc", "--force"]).exits_with(1);
    output
        .prints("packs of 1 durable records are missing in the bucket, or damaged")
        .prints("Written again, because packs of them are gone: 1 path");
    let there = packs(access, cluster).0;
    assert!(there.is_superset(&before), "nothing was deleted meanwhile");
    let output = cli.run_ok(&["s3", "gc", "--force"]);
    assert!(!output.stdout.contains("Written again"), "{output}");
    let rebuilt = rebuild(node, &no_grace(access), "main");
    for path in [&kept, &lost] {
        copy(&rebuilt, "main", path);
    }
}

/// Scrubbing finds and rewrites corrupt data in the bucket. A rebuild is complete even
/// while the damaged pack still exists.
#[test]
fn corrupt_packs_in_the_bucket_are_rewritten() {
    let server = S3Server::start();
    let access = server.access();
    let keeper = TestNode::start_founder(&(access.config() + "scrub-period = \"2s\"\n"));
    let path = random_path("repairing-decay", 3_000_000);
    keeper.push_durably("main", &path);
    let cluster = keeper.view().cluster;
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
    until("it to be written again", || {
        let (there, named) = packs(access, cluster);
        there.len() > before.len() && there == named
    });
    keeper.run_ok(&["status"]).prints("1 damaged pack found");
    copy(&rebuild(keeper, &no_grace(access), "main"), "main", &path);
}
