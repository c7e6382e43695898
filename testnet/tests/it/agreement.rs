//! Rows G3 to G7 and P15 together: nodes agree on garbage and delete only that, from their disks
//! and their shared bucket.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use attic_node_core::api::GcReply;
use attic_store::{Options, Store};
use testnet::cluster::{Cluster, Network};
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{eventually, is_root};
use testnet::seed::Seed;
use testnet::served::hash_part;

use crate::s3::{Server, contents, rebuild};

const TIME_MAX: Duration = Duration::from_secs(60);
const SIZE_CAP: u64 = 24 << 20;

/// The test's store paths. `tool-a`, `tool-b` and `late` refer to `lib`.
struct Paths {
    tool_a: String,
    tool_b: String,
    late: String,
    nightly: String,
    rubbish: String,
}

fn build() -> Paths {
    let built = "let file = name: len: run name ''head -c ${len} /dev/urandom > $out'';
        lib = file \"agreed-lib\" \"1000000\";
        using = name: dep: run name ''(head -c 300000 /dev/urandom; echo ${dep}) > $out'';
        in [ (using \"agreed-a\" lib) (using \"agreed-b\" lib) (using \"agreed-late\" lib)
             (using \"agreed-nightly\" (file \"agreed-dep\" \"500000\")) (file \"agreed-rubbish\" \"3000000\") ]";
    let [tool_a, tool_b, late, nightly, rubbish]: [String; 5] = { NixClient::host().build(built) }
        .try_into()
        .expect("five paths");
    Paths {
        tool_a,
        tool_b,
        late,
        nightly,
        rubbish,
    }
}

fn status(node: &TestNode, cache: &str, path: &str) -> u16 {
    let target = format!("/{cache}/{}.narinfo", hash_part(path));
    node.get(&target).expect("the node answers").status
}

/// Runs GC on this node until the bucket has no garbage or candidates left.
#[track_caller]
fn collect_all(node: &TestNode) -> GcReply {
    eventually("the bucket to have no garbage", TIME_MAX, || {
        node.cli().run(&["gc", "--force"]).succeeds();
        let reply = node.cli().json(&["gc", "--dry-run"]);
        let reply: GcReply = serde_json::from_value(reply).expect("a reply");
        let bucket = reply.bucket.as_ref().expect("a keeper's");
        let left = [
            bucket.going.count,
            bucket.in_grace.count,
            bucket.unknown,
            bucket.young,
        ];
        (left == [0; 4]).then_some(reply)
    })
}

/// Two nodes push overlapping closures to two caches, one with expiry. A third node pins a path; a
/// fourth pushes while partitioned. Nix verifies the live paths on every node, and again after a
/// rebuild from the bucket, which must hold no unneeded pack.
#[test]
fn g5_four_nodes_and_a_bucket_agree_on_what_is_garbage() {
    if !is_root("g5 agreement") {
        return;
    }
    let mut network = Network::new();
    let host = network.add_host();
    let (place, address) = (network.place(host), network.address(host));
    let Some(server) = Server::start_on(&place, address, "g5 agreement") else {
        return;
    };
    let dir = tempfile::TempDir::new().expect("make a directory");
    let access = server.access();
    let (_, s3) = { access.config(&access.endpoint, dir.path()) }
        .split_once("[s3]")
        .map(|(mesh, s3)| (mesh.to_owned(), s3.to_owned()))
        .expect("a section");
    let config =
        format!("[mesh]\nreplicas = 1\n[s3]{s3}grace = \"0s\"\n[store]\npack-size = \"1 MiB\"\n");
    let capped = format!("{config}size-cap = \"{SIZE_CAP} B\"\n");
    let mut cluster = Cluster::on_network(network, 4, &capped);
    let keeper = cluster.invite(0, &["--role", "keeper", "--write", "*"]);
    cluster.join(1, &keeper).succeeds();
    let member = cluster.invite(0, &["--write", "*", "--uses", "2"]);
    for node in [2, 3] {
        cluster.join(node, &member).succeeds();
    }
    cluster.wait_connected(&[0, 1, 2, 3]);
    cluster[0].cli().run(&["cache", "create", "ci"]).succeeds();
    for node in 0..4 {
        cluster.wait_writable(node, "main");
        cluster.wait_writable(node, "ci");
    }
    let paths = build();
    push(&cluster[0], "main", &paths.tool_a);
    for path in [&paths.tool_b, &paths.nightly, &paths.rubbish] {
        push(&cluster[1], "ci", path);
    }
    eventually("node 2 to know of all", TIME_MAX, || {
        (cluster.view(2).paths == 7).then_some(())
    });
    let pin = ["pin", "add", "ci", "nightly", &paths.nightly];
    cluster[2].cli().run(&pin).succeeds();
    // Node 3 is on host 4.
    cluster.network().partition(&[&[4]]);
    cluster[3].push(&[&paths.late]).succeeds();

    let period = ["cache", "configure", "ci", "--retention-period", "3s"];
    cluster[0].cli().run(&period).succeeds();
    eventually("time to pass", TIME_MAX, || {
        let would = cluster[0].cli().json(&["gc", "--dry-run", "--force"]);
        let is_over = would["expired"][0]["paths"] == 3;
        // The dry run also predicts deletions from the bucket.
        let freed = would["bucket"]["going"]["bytes"].as_u64();
        (is_over && freed > Some(0)).then_some(())
    });
    let told = cluster[0].cli().run(&["gc", "--force"]).succeeds();
    told.says("Expired: 3 paths of cache ci");
    collect_all(&cluster[0]);
    for node in [0, 1, 2] {
        eventually("what expired to be gone", Duration::from_secs(5), || {
            let gone = [&paths.tool_b, &paths.rubbish];
            let mut gone = gone.iter().map(|path| status(&cluster[node], "ci", path));
            gone.all(|status| status == 404).then_some(())
        });
    }

    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2, 3]);
    push(&cluster[3], "main", &paths.late);
    // Both keepers, at once.
    std::thread::scope(|scope| {
        scope.spawn(|| collect_all(&cluster[0]));
        collect_all(&cluster[1]);
    });
    let mut live = vec![
        ("main", paths.tool_a),
        ("main", paths.late),
        ("ci", paths.nightly),
    ];
    for node in 0..4 {
        for path in [&paths.tool_b, &paths.rubbish] {
            assert_eq!(status(&cluster[node], "ci", path), 404, "node {node}");
        }
        for (cache, path) in &live {
            copy(&cluster[node], cache, path);
        }
    }
    // Exceed the size cap: data already in the bucket is evicted.
    for number in 0..4 {
        let name = format!("agreed-more-{number}");
        let more = NixClient::host().add_file(&name, &Seed::new(number).bytes(10 << 20));
        push(&cluster[0], "main", &more);
        for node in 0..4 {
            let bytes = cluster[node].disk_bytes();
            assert!(
                bytes <= SIZE_CAP / 100 * 101,
                "node {node} after {number}: {bytes}"
            );
        }
        live.push(("main", more));
    }
    collect_all(&cluster[0]);

    let key = fs::read_to_string(cluster[0].data_dir().join("cluster/cluster.key"));
    let (key, id) = (key.expect("the cluster's key"), cluster.view(0).cluster);
    for node in 0..4 {
        cluster[node].kill();
    }
    let network = cluster.network();
    let host = network.add_host();
    let mut rebuilt = TestNode::on_host(network.place(host), &config, &[]);
    rebuild(&rebuilt, &dir, &key);
    for (cache, path) in &live {
        copy(&rebuilt, cache, path);
    }
    for path in [&paths.tool_b, &paths.rubbish] {
        assert_eq!(status(&rebuilt, "ci", path), 404);
    }

    // The rebuilt node and the bucket now hold only live data.
    rebuilt.kill();
    let living = keys(&rebuilt.data_dir().join("store"), &["main", "ci"]);
    let there = place.enter(|| contents(access, id));
    for pack in &there {
        assert!(!pack.is_disjoint(&living), "a pack that nothing needs");
    }
    let all: BTreeSet<[u8; 32]> = there.into_iter().flatten().collect();
    assert!(living.is_subset(&all), "something is not in the bucket");
}

/// Ids of all chunks and manifests that these caches' paths need. The store must not be in use.
#[track_caller]
fn keys(store: &Path, caches: &[&str]) -> BTreeSet<[u8; 32]> {
    let store = Store::open(store, Options::default()).expect("a store");
    let mut keys = BTreeSet::new();
    for cache in caches {
        let cache = cache.parse().expect("a name");
        for row in store.paths(&cache, None, 1000).expect("paths") {
            let manifest = store.manifest(&row.info.nar_hash).expect("a manifest");
            let manifest = manifest.expect("the path is here");
            keys.insert(*blake3::hash(&manifest.encode()).as_bytes());
            keys.extend(manifest.all_chunks().map(|chunk| *chunk.id.as_bytes()));
        }
    }
    keys
}

/// Pushes a path, and waits until the bucket has it.
#[track_caller]
fn push(node: &TestNode, cache: &str, path: &str) {
    let push = ["push", "--wait", "durable", cache, path];
    node.cli().run(&push).succeeds();
}

/// Copies a path's closure from a node into an empty Nix store and verifies it.
#[track_caller]
fn copy(node: &TestNode, cache: &str, path: &str) {
    let nix = NixClient::empty()
        .trusting(&node.public_key(cache))
        .on_host_of(node);
    let args = ["copy", "--from", &node.url(cache), path];
    nix.run("nix", &args).succeeds();
    nix.verify_store();
}
