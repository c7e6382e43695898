//! The signatures that a node adds to the build traces that it serves.

use attic_store::{PublicKey, SecretKey, Signature};
use serde_json::{Value, json};

use crate::harness::{SamplePath, TestNode, store_path};

pub(crate) fn trace_name() -> String {
    format!("build-trace-v2/{}/out.doi", store_path("app.drv"))
}

/// The text that Nix signs.
fn fingerprint(output: &SamplePath) -> Vec<u8> {
    let key = json!({ "drvPath": store_path("app.drv"), "outputName": "out" });
    let trace = json!({ "key": key, "value": { "outPath": output.path } });
    trace.to_string().into_bytes()
}

async fn put_trace(node: &TestNode, trace: Value) {
    let target = format!("/main/{}", trace_name());
    node.put(&target, trace.to_string()).await.expect(201);
}

async fn served(node: &TestNode) -> Value {
    let reply = node.get(&format!("/main/{}", trace_name())).await;
    serde_json::from_slice(&reply.expect(200).body).unwrap()
}

pub(crate) async fn is_signed_by_cache(node: &TestNode, output: &SamplePath) -> bool {
    let key: PublicKey = node.configure(&json!({})).await.public_key.parse().unwrap();
    let trace = served(node).await;
    let signatures = trace["signatures"].as_array().into_iter().flatten();
    signatures
        .filter_map(|text| text.as_str()?.parse::<Signature>().ok())
        .any(|signature| key.verify(&fingerprint(output), &signature))
}

#[tokio::test]
async fn a_trace_is_signed_only_while_the_cache_has_its_output() {
    let node = TestNode::start().await;
    let output = SamplePath::file("app", b"contents");
    let trace = json!({ "outPath": output.path });
    put_trace(&node, trace.clone()).await;
    assert_eq!(served(&node).await, trace);
    node.publish("main", &output).await;
    assert!(is_signed_by_cache(&node, &output).await);
    node.remove(&output).await;
    // The trace has gone with its output, if the node had tied the two together by then.
    put_trace(&node, trace.clone()).await;
    assert_eq!(served(&node).await, trace);
}

#[tokio::test]
async fn a_trace_that_is_uploaded_with_the_caches_signature_gets_no_second() {
    let output = SamplePath::file("app", b"contents");
    let node = TestNode::with_path(&output).await;
    put_trace(&node, json!({ "outPath": output.path })).await;
    let signed = served(&node).await;
    put_trace(&node, signed.clone()).await;
    assert_eq!(served(&node).await, signed);
}

#[tokio::test]
async fn a_trace_is_signed_only_with_a_signature_that_the_cache_requires() {
    let output = SamplePath::file("app", b"contents");
    let node = TestNode::with_path(&output).await;
    let builder = SecretKey::generate("builder-1", [1; 32]).unwrap();
    let patch = json!({ "require_signed_by": [builder.public().to_string()] });
    node.configure(&patch).await;
    let good = builder.sign(&fingerprint(&output)).to_string();
    let (name, bytes) = good.split_once(':').unwrap();
    for (signatures, is_signed) in [
        (json!([]), false),
        (json!([builder.sign(b"another trace").to_string()]), false),
        (json!([good]), true),
        (json!([{ "keyName": name, "sig": bytes }]), true),
    ] {
        let trace = json!({ "outPath": output.path, "signatures": signatures });
        put_trace(&node, trace).await;
        let found = is_signed_by_cache(&node, &output).await;
        assert_eq!(found, is_signed, "{signatures}");
        assert_eq!(served(&node).await["signatures"][0], signatures[0]);
    }
}
