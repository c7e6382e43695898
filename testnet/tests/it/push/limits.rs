//! Pushes at the limits of a disk, a quota, a request and a record.

use attic_node_cli::client::Client;
use attic_node_core::api::wire::{PossessionHasher, encode_commit};
use attic_node_core::api::{CommitPath, CommitRequest, PushPlanReply};
use attic_store::hash::ChunkId;
use data_encoding::HEXLOWER;
use serde_json::json;
use testnet::http::Request;
use testnet::mount::MountedFileSystem;
use testnet::native;
use testnet::node::{ISOLATED, TestNode};
use testnet::program::until;
use testnet::proxy::FaultProxy;
use testnet::seed::TestRng;
use testnet::upload::SyntheticUpload;
use tokio::runtime::Runtime;

use crate::push::registered::HandWrittenStore;
use crate::support::{assert_serves, json_lines};

#[test]
fn complete_paths_are_committed_references_first_when_the_disk_fills_up() {
    let mut seed = TestRng::new(5);
    let mut store = HandWrittenStore::new();
    for number in 0..120 {
        let references = if number % 3 == 0 {
            vec![]
        } else {
            vec![number - 1]
        };
        store.add(&references, seed.bytes(300_000));
    }
    store.register();
    for jobs in [1, 5] {
        let disk = MountedFileSystem::tmpfs(32 << 20);
        let config = "[store]\npack-size = \"4 MiB\"\n";
        let node = TestNode::at(&disk.path().join("data"), config);
        let push = store.push(node.cli(), &["--jobs", &jobs.to_string()]);
        let failed = push.exits_with(1);
        let failures = store.failures(&node, &failed);
        // Some 85 paths fit. Each job has two bodies in flight, which leave parts of paths when they are refused, and
        // the paths that refer to those fail too.
        let failures_max = 40 + 8 * jobs;
        assert!(failures.len() <= failures_max, "{jobs} jobs: {failed}");
        for reason in failures.values() {
            let is_full = reason.contains("the node has no space left");
            assert!(is_full || reason.starts_with("it refers to "), "{reason}");
        }
        assert_eq!(node.metric("attic_node_push_sessions"), Some(0.0));
    }
}

#[test]
fn a_push_fits_a_quota_of_its_size_and_not_a_byte_less() {
    let store = HandWrittenStore::one_file(TestRng::new(6).bytes(300_000));
    let node = TestNode::start();
    let push_within = |quota: u64| {
        node.run_ok(&["cache", "configure", "main", "--quota", &quota.to_string()]);
        store.push(node.cli(), &[])
    };
    let refused = push_within(store.nar_bytes() - 1).exits_with(1);
    refused.prints("no space below the quota of cache main");
    let pushed = push_within(store.nar_bytes()).succeeds();
    store.assert_arrived(&node, &pushed);
}

#[test]
fn a_large_closure_is_planned_in_parts_that_share_a_session() {
    let mut store = HandWrittenStore::new();
    for _ in 0..20_000 {
        store.add_without_file("many");
    }
    store.register();
    let node = TestNode::start();
    let proxy = FaultProxy::clean(node.address());
    let cli = node.cli_through(&proxy);
    let planned = store.push(&cli, &["--dry-run"]).succeeds();
    assert_eq!(json_lines(&planned)[0]["send"], 20_000);
    let requests = proxy.summary();
    assert_eq!(requests["POST /_node/v1/push"], 3, "{requests:?}");
    assert_eq!(requests["DELETE /_node/v1/push"], 1, "{requests:?}");
    assert_eq!(node.metric("attic_node_push_sessions"), Some(0.0));
}

/// The program lists chunks only for NARs of half a GiB, so this calls its client directly.
#[test]
fn a_chunk_list_that_is_longer_than_a_body_arrives_in_order_even_if_repeated() {
    let mut seed = TestRng::new(7);
    let node = TestNode::start();
    let stored = SyntheticUpload::random(&mut seed, "stored", 4 << 20);
    node.publish("main", &stored);
    let twin = SyntheticUpload::of_nar(&mut seed, "twin", stored.nar);
    let info = native::info(&twin);
    let paths = [json!({ "hash": twin.hash, "nar_hash": info.nar_hash })];
    let plan = json!({ "cache": "main", "paths": paths });
    let planned = node.api("push", Some(&plan.to_string()));
    let planned: PushPlanReply = serde_json::from_slice(&planned.body).expect("a plan");
    let session = planned.session.expect("the path is missing");

    let chunks = native::chunks(&twin.nar);
    let ids: Vec<ChunkId> = chunks.iter().map(|chunk| ChunkId::of(chunk)).collect();
    assert!(ids.len() > 7, "{} chunks", ids.len());
    let endpoint = format!("http://{}", node.address());
    let endpoint = endpoint.parse().expect("an endpoint");
    let token = node.token().parse().expect("a token");
    Runtime::new().expect("start a runtime").block_on(async {
        let client = Client::new(endpoint, Some(token)).expect("a client");
        for _ in 0..2 {
            let listed = client.list(&session.id, info.path.hash(), &ids, 7 * 32);
            listed.await.expect("the node takes the list");
        }
    });

    let challenge = HEXLOWER.decode(session.challenge.as_bytes());
    let challenge: [u8; 32] = challenge.expect("hex").try_into().expect("32 bytes");
    let mut possession = PossessionHasher::new(&challenge);
    possession.update(&twin.nar);
    let path = CommitPath {
        info,
        listed: ids.len() as u32,
        chunks: 0,
        proof: Some(possession.finish()),
        build_seconds: None,
    };
    let body = encode_commit(&CommitRequest { paths: vec![path] }, &ids[..0]).expect("a body");
    let target = format!("/_node/v1/push/{}/commit", session.id);
    let committed = node.send_as_admin(Request::post(&target, body)).text();
    assert!(committed.contains(r#""status":"ok""#), "{committed}");
    assert_serves(&node, &twin);
}

#[test]
fn a_path_with_too_many_references_to_announce_is_pushed_and_reported_each_time() {
    let mut store = HandWrittenStore::new();
    let name = "n".repeat(200);
    let references: Vec<usize> = (0..8000).map(|_| store.add_without_file(&name)).collect();
    let short = store.add(&[], "short");
    let long = store.add(&references, "long");
    store.register();
    let node = TestNode::start_founder(ISOLATED);
    until("the cache to be shared", || node.view().caches.len() == 1);
    let paths = &store.paths[short..=long];
    for status in ["pushed", "cached"] {
        let push = store.start_push(node.cli(), "main", paths, &["--no-closure"]);
        let pushed = push.wait().succeeds();
        let mut events = json_lines(&pushed);
        assert_eq!(events.last().expect("an end")[status], 2, "{pushed}");
        events.retain(|event| event["event"] == "untold");
        let untold = json!({ "event": "untold", "path": store.paths[long].base_name() });
        assert_eq!(events, [untold], "{pushed}");
    }
}
