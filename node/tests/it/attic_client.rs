//! Responses to attic's client and other clients that finish sending before they read.

use attic_node_core::testing::TestResponse;
use futures::future::join_all;
use hyper::Method;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::harness::{SamplePath, TestNode, nar, read_until_closed, store_path};

/// More than the buffers between a node and its client hold.
const BODY_LEN: usize = 24 << 20;

/// Sends a whole request before it reads the answer.
async fn send_first(node: &TestNode, head: &str) -> String {
    let mut stream = node.begin(head, BODY_LEN).await;
    let block = vec![0; 1 << 20];
    for _ in 0..BODY_LEN / block.len() {
        stream.write_all(&block).await.expect("the node reads on");
    }
    let mut response = String::new();
    stream.read_to_string(&mut response).await.unwrap();
    response
}

#[tokio::test]
async fn a_refusal_reaches_a_client_that_is_still_sending() {
    let node = TestNode::with(&[("store.nar-size-max", "1 KiB")]).await;
    let path = store_path("large");
    let info = json!({
        "cache": "main", "store_path_hash": path.hash(), "store_path": format!("/nix/store/{path}"),
        "references": [], "sigs": [], "nar_size": BODY_LEN,
        "nar_hash": format!("sha256:{}", "0".repeat(64)),
    });
    let nar = SamplePath::file("x", b"x").url();
    let attic = format!("PUT /_api/v1/upload-path HTTP/1.1\r\nx-attic-nar-info: {info}");
    let rows = [
        (attic, 413, "TooLarge"),
        (format!("PUT /main/{nar} HTTP/1.1"), 413, "longer than"),
        (format!("PUT /absent/{nar} HTTP/1.1"), 404, "no such cache"),
        ("POST /_node/v1/caches HTTP/1.1".into(), 413, "longer than"),
    ];
    let responses = join_all(rows.iter().map(|(head, _, _)| send_first(&node, head))).await;
    for ((head, status, reason), response) in rows.iter().zip(responses) {
        let expected = format!("HTTP/1.1 {status} ");
        assert!(response.starts_with(&expected), "{head}: {response}");
        assert!(response.contains(reason), "{head}: {response}");
    }
}

/// The metadata with which attic's client uploads a path to `main`.
fn upload_info(sample: &SamplePath) -> String {
    let info = json!({
        "cache": "main", "store_path_hash": sample.hash(), "store_path": sample.path.to_string(),
        "references": sample.references, "sigs": [], "nar_size": sample.nar.len(),
        "nar_hash": sample.nar_hash().to_string(),
    });
    info.to_string()
}

pub(crate) async fn upload(node: &TestNode, claimed: &SamplePath, nar: &[u8]) -> TestResponse {
    let call = node.request(Method::PUT, "/_api/v1/upload-path").admin();
    let call = call.header("x-attic-nar-info", &upload_info(claimed));
    call.body(nar.to_vec()).send().await
}

#[tokio::test]
async fn a_path_with_another_nar_counts_as_refused() {
    let node = TestNode::start().await;
    let sample = SamplePath::file("sample", b"right");
    upload(&node, &sample, &nar(b"wrong")).await.expect(400);
    upload(&node, &sample, &sample.nar).await.expect(200);
    assert_eq!(node.metric("push_paths_refused_total").await, 1.0);
    assert_eq!(node.metric("push_paths_total").await, 1.0);
}

#[tokio::test]
async fn a_path_may_use_the_quota_of_the_one_that_it_replaces() {
    let node = TestNode::start().await;
    let mut sample = SamplePath::file("sample", b"old");
    node.configure(&json!({ "quota": sample.nar.len() })).await;
    node.publish("main", &sample).await;
    sample.nar = nar(b"new");
    upload(&node, &sample, &sample.nar).await.expect(200);
    node.assert_serves(&sample).await;
}

#[tokio::test]
async fn a_nar_that_is_longer_than_claimed_stops_at_the_quota() {
    let node = TestNode::start().await;
    node.configure(&json!({ "quota": 1000 })).await;
    let info = upload_info(&SamplePath::file("sample", b"short"));
    let long = nar(&[0; 2000]);
    // A chunked request has no length that the node could compare with `nar_size`.
    let head = format!(
        "PUT /_api/v1/upload-path HTTP/1.1\r\nHost: localhost\r\nAuthorization: {}\r\n\
         x-attic-nar-info: {info}\r\nTransfer-Encoding: chunked\r\n\r\n{:x}\r\n",
        node.bearer(),
        long.len()
    );
    let mut stream = node.connect(&head).await;
    let body = [&long[..], &b"\r\n0\r\n\r\n"[..]].concat();
    stream.write_all(&body).await.unwrap();
    let response = read_until_closed(&mut stream).await;
    assert!(response.starts_with("HTTP/1.1 507 "), "{response}");
}

#[tokio::test]
async fn a_long_retention_fits_into_the_32_bits_that_the_client_reads() {
    let node = TestNode::start().await;
    let period = |seconds: u64| json!({"retention_period": {"Period": seconds}});
    for (set, read) in [(7_890_048, 7_890_048), (6_311_520_000, u32::MAX)] {
        let view = node.configure(&period(set)).await;
        assert_eq!(json!(view.retention_period), json!({"Period": set}));
        let reply = node.get("/_api/v1/cache-config/main").await;
        let config: Value = reply.json();
        assert_eq!(config["retention_period"], json!({"Period": read}));
    }
}

#[tokio::test]
async fn missing_cache_and_missing_permission_differ() {
    let node = TestNode::start().await;
    let created = node.issue(json!({"*": {"r": 1}})).await;
    let bearer = format!("Bearer {}", created.token);
    let request = async |method: Method, cache: &str| {
        let target = format!("/_api/v1/cache-config/{cache}");
        let call = node.request(method, &target);
        let reply = call.header("authorization", &bearer).send().await;
        let body: Value = reply.json();
        body["error"].as_str().unwrap().to_owned()
    };
    for method in [Method::PATCH, Method::DELETE] {
        assert_eq!(request(method.clone(), "main").await, "AccessError");
        assert_eq!(request(method, "absent").await, "NoSuchCache");
    }
    assert_eq!(request(Method::POST, "absent").await, "AccessError");
    for (cache, error) in [("main", "AccessError"), ("absent", "NoSuchCache")] {
        let body = json!({"cache": cache, "store_path_hashes": []});
        let call = node.request(Method::POST, "/_api/v1/get-missing-paths");
        let call = call.header("authorization", &bearer).json(&body);
        let body: Value = call.send().await.json();
        assert_eq!(body["error"], error);
    }
}
