//! Row G7: cache quotas are enforced, and a refused upload evicts nothing.

use attic_node_core::api::{CacheView, RemoveReply, UsageReply};
use attic_store::narinfo::Compression;
use hyper::Method;
use serde_json::json;

use crate::harness::{Reply, Sample, TestNode, upload_url};

async fn set_quota(node: &TestNode, bytes: usize) -> Option<u64> {
    let call = node.api(Method::PATCH, "caches/main");
    let view: CacheView = call.json(&json!({ "quota": bytes })).ok().await;
    view.quota
}

async fn put_nar(node: &TestNode, sample: &Sample) -> Reply {
    let target = format!("/main/{}", sample.url());
    node.put(&target, sample.nar.clone()).await
}

async fn put_narinfo(node: &TestNode, sample: &Sample) -> Reply {
    let target = format!("/main/{}", sample.narinfo_name());
    node.put(&target, sample.narinfo()).await
}

/// Uploads as `nix copy` makes them.
#[tokio::test]
async fn g7_uploads_beyond_the_quota_are_answered_507_until_there_is_room() {
    let mut node = TestNode::start().await;
    let held = Sample::noise("held", 100_000);
    let [first, second] = ["first", "second"].map(|name| Sample::noise(name, 30_000));
    // Room for one of them, and 10,000 bytes.
    let quota = held.nar.len() + first.nar.len() + 10_000;
    assert_eq!(set_quota(&node, quota).await, Some(quota as u64));
    node.publish("main", &held).await;

    let refusal = format!("no space below the quota of cache main on this node, {quota} bytes\n");
    let refused = |reply: Reply| {
        let answer = (reply.status.as_u16(), reply.text());
        assert_eq!(answer, (507, refusal.clone()));
    };
    // The quota applies to the uncompressed size.
    let large = Sample::noise("large", 60_000);
    refused(put_nar(&node, &large).await);
    let zeros = Sample::file("zeros", &vec![0; 60_000]);
    let body = zstd::encode_all(&zeros.nar[..], 3).unwrap();
    let target = format!("/main/{}", upload_url(&body, ".zst"));
    refused(node.put(&target, body.clone()).await);
    assert_eq!(node.head(&target).await.status, 404);
    for sample in [&first, &second] {
        assert_eq!(put_nar(&node, sample).await.status, 201);
    }
    assert_eq!(put_narinfo(&node, &first).await.status, 201);
    refused(put_narinfo(&node, &second).await);
    node.restart().await;
    refused(put_narinfo(&node, &second).await);
    // Nothing was evicted.
    let usage: UsageReply = node.api(Method::GET, "usage").ok().await;
    let main = &usage.caches[0];
    assert_eq!((main.paths, main.quota), (2, Some(quota as u64)));

    let removal = json!({ "paths": [held.hash()] });
    let call = node.api(Method::POST, "caches/main/remove").json(&removal);
    let removed: RemoveReply = call.ok().await;
    assert_eq!(removed.removed, [held.path]);
    assert_eq!(put_narinfo(&node, &second).await.status, 201);

    assert_eq!(set_quota(&node, 0).await, None);
    node.publish("main", &large).await;
    let narinfo = zeros.narinfo_for(&body, ".zst", Compression::Zstd);
    assert_eq!(node.put(&target, body).await.status, 201);
    let text = narinfo.print(&attic_store::StoreDir::default());
    let target = format!("/main/{}", zeros.narinfo_name());
    assert_eq!(node.put(&target, text).await.status, 201);
}

/// Other caches are neither limited by the quota nor counted against it.
#[tokio::test]
async fn g7_a_quota_bounds_one_cache() {
    let node = TestNode::start().await;
    let create = json!({ "name": "other" });
    let other: CacheView = node.api(Method::POST, "caches").json(&create).ok().await;
    assert_eq!(other.quota, None);
    let samples = ["one", "two"].map(|name| Sample::noise(name, 30_000));
    set_quota(&node, samples[0].nar.len()).await;
    for sample in &samples {
        node.publish("other", sample).await;
    }
    node.publish("main", &samples[0]).await;
    assert_eq!(put_nar(&node, &samples[1]).await.status, 507);
}
