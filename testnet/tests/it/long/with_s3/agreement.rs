//! Tests that nodes agree on what is garbage and delete only that, from their disks and their shared bucket.

use std::collections::BTreeSet;
use std::path::Path;

use attic_node_core::api::GcReply;
use attic_store::{Store, StoreOptions};
use testnet::cluster::{ProcessCluster, SwitchedNetwork};
use testnet::nix::NixClient;
use testnet::node::TestNode;
use testnet::program::{soon, until};
use testnet::seed::TestRng;
use testnet::sys::in_parallel;

use super::{S3Server, contents, copy};

const SIZE_CAP: u64 = 24 << 20;

/// `tool_a`, `tool_b`, `late`, `nightly` and `rubbish`. The first three refer to one library.
fn build() -> [String; 5] {
    let built = "let file = name: len: run name ''head -c ${len} /dev/urandom > $out'';
        lib = file \"agreed-lib\" \"1000000\";
        using = name: dep: run name ''(head -c 300000 /dev/urandom; echo ${dep}) > $out'';
        in [ (using \"agreed-a\" lib) (using \"agreed-b\" lib) (using \"agreed-late\" lib)
             (using \"agreed-nightly\" (file \"agreed-dep\" \"500000\")) (file \"agreed-rubbish\" \"3000000\") ]";
    let paths = NixClient::host().build(built);
    paths.try_into().expect("five paths")
}

/// Runs GC on this node until the bucket has no garbage or candidates left.
#[track_caller]
fn collect_all(node: &TestNode) -> GcReply {
    soon("the bucket to have no garbage", || {
        node.run_ok(&["gc", "--force"]);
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
fn four_nodes_and_a_bucket_agree_on_what_is_garbage() {
    let mut network = SwitchedNetwork::new();
    let host = network.add_host();
    let netns = network.netns(host);
    let address = network.address(host);
    let server = S3Server::start_on(&netns, address);
    let access = server.access();
    let isolated = access.config();
    let (_, s3) = isolated.split_once("[s3]").expect("a section");
    let config =
        format!("[mesh]\nreplicas = 1\n[s3]{s3}grace = \"0s\"\n[store]\npack-size = \"1 MiB\"\n");
    let capped = format!("{config}size-cap = \"{SIZE_CAP} B\"\n");
    let mut cluster = ProcessCluster::on_network(network, 4, &capped);
    cluster.admit(1, &["--role", "keeper", "--write", "*"]);
    let member = cluster.invite(0, &["--write", "*", "--uses", "2"]);
    for node in [2, 3] {
        cluster.join(node, &member).succeeds();
    }
    cluster.wait_connected(&[0, 1, 2, 3]);
    cluster[0].run_ok(&["cache", "create", "ci", "--public"]);
    for node in 0..4 {
        cluster.wait_writable(node, "main");
        cluster.wait_writable(node, "ci");
    }
    let [tool_a, tool_b, late, nightly, rubbish] = build();
    cluster[0].push_durably("main", &tool_a);
    for path in [&tool_b, &nightly, &rubbish] {
        cluster[1].push_durably("ci", path);
    }
    until("node 2 to know of all", || cluster[2].view().paths == 7);
    cluster[2].run_ok(&["pin", "add", "ci", "nightly", &nightly, "--publish"]);
    // Node 3 is on host 4.
    cluster.network().partition(&[&[4]]);
    cluster[3].push(&[&late]).succeeds();

    cluster[0].run_ok(&["cache", "configure", "ci", "--retention-period", "3s"]);
    until("time to pass", || {
        let would = cluster[0].cli().json(&["gc", "--dry-run", "--force"]);
        let is_over = would["expired"][0]["paths"] == 3;
        // The dry run also predicts deletions from the bucket.
        let freed = would["bucket"]["going"]["bytes"].as_u64();
        is_over && freed > Some(0)
    });
    let output = cluster[0].run_ok(&["gc", "--force"]);
    output.prints("Expired: 3 paths of cache ci");
    collect_all(&cluster[0]);
    let are_expired = |node: &TestNode| {
        [&tool_b, &rubbish].map(|path| node.narinfo("ci", path).status) == [404; 2]
    };
    for node in [0, 1, 2] {
        until("expired paths to be gone", || are_expired(&cluster[node]));
    }

    cluster.network().heal_all();
    cluster.wait_connected(&[0, 1, 2, 3]);
    cluster[3].push_durably("main", &late);
    // Both keepers, at once.
    in_parallel(0..2, |keeper| collect_all(&cluster[keeper]));
    let mut live = vec![("main", tool_a), ("main", late), ("ci", nightly.clone())];
    for node in 0..4 {
        until("expired paths to be gone", || are_expired(&cluster[node]));
        for (cache, path) in &live {
            copy(&cluster[node], cache, path);
        }
    }
    // Exceed the size cap: data already in the bucket is evicted.
    for number in 0..4 {
        let name = format!("agreed-more-{number}");
        let more = NixClient::host().add_file(&name, &TestRng::new(number).bytes(10 << 20));
        cluster[0].push_durably("main", &more);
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

    let key = cluster[0].cluster_key();
    let id = cluster[0].view().cluster;
    for node in 0..4 {
        cluster[node].kill();
    }
    let network = cluster.network();
    let host = network.add_host();
    let mut rebuilt = TestNode::on_host(network.netns(host), &config, &[]);
    rebuilt.rebuild_cluster(&key);
    for (cache, path) in &live {
        copy(&rebuilt, cache, path);
    }
    assert!(are_expired(&rebuilt));
    until("the pin to be back", || {
        rebuilt.get("/ci/pins/nightly").text().trim() == nightly
    });

    // The rebuilt node and the bucket now hold only live data. `du` stores what was served.
    rebuilt.run_ok(&["du"]);
    rebuilt.kill();
    let living = keys(&rebuilt.data_dir().join("store"), &["main", "ci"]);
    let there = netns.enter(|| contents(access, id));
    for pack in &there {
        assert!(!pack.is_disjoint(&living), "a pack that nothing needs");
    }
    let all: BTreeSet<[u8; 32]> = there.into_iter().flatten().collect();
    assert!(living.is_subset(&all), "something is not in the bucket");
}

/// Ids of all chunks and manifests that these caches' paths need. The store must not be in use.
#[track_caller]
fn keys(store: &Path, caches: &[&str]) -> BTreeSet<[u8; 32]> {
    let store = Store::open(store, StoreOptions::default()).expect("a store");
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
