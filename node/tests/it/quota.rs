//! Cache quotas are enforced, and a refused upload evicts nothing.

use attic_node_core::api::{CacheView, UsageReply};
use attic_node_core::testing::TestResponse;
use attic_store::narinfo::Compression;
use hyper::Method;
use serde_json::json;

use crate::harness::{SamplePath, TestNode, upload_url};

async fn set_quota(node: &TestNode, bytes: usize) -> Option<u64> {
    node.configure(&json!({ "quota": bytes })).await.quota
}

/// Uploads as `nix copy` makes them.
#[tokio::test]
async fn uploads_beyond_the_quota_return_507_until_there_is_space() {
    let mut node = TestNode::start().await;
    let stored = SamplePath::noise("held", 100_000);
    let [first, second] = ["first", "second"].map(|name| SamplePath::noise(name, 30_000));
    // Room for one of them, and 10,000 bytes.
    let quota = stored.nar.len() + first.nar.len() + 10_000;
    assert_eq!(set_quota(&node, quota).await, Some(quota as u64));
    node.publish("main", &stored).await;

    let refusal = format!("no space below the quota of cache main on this node, {quota} bytes\n");
    let refused = |reply: TestResponse| {
        let response = (reply.status.as_u16(), reply.text());
        assert_eq!(response, (507, refusal.clone()));
    };
    // The quota applies to the uncompressed size.
    let large = SamplePath::noise("large", 60_000);
    refused(node.put_nar(&large).await);
    let zeros = SamplePath::file("zeros", &vec![0; 60_000]);
    let body = zstd::encode_all(&zeros.nar[..], 3).unwrap();
    let target = format!("/main/{}", upload_url(&body, ".zst"));
    refused(node.put(&target, body.clone()).await);
    node.head(&target).await.expect(404);
    for sample in [&first, &second] {
        node.put_nar(sample).await.expect(201);
    }
    node.put_narinfo(&first).await.expect(201);
    refused(node.put_narinfo(&second).await);
    node.restart().await;
    refused(node.put_narinfo(&second).await);
    // Nothing was evicted.
    let usage: UsageReply = node.api(Method::GET, "usage").ok().await;
    let main = &usage.caches[0];
    assert_eq!((main.paths, main.quota), (2, Some(quota as u64)));

    assert_eq!(node.remove(&stored).await.removed, [stored.path]);
    node.put_narinfo(&second).await.expect(201);

    assert_eq!(set_quota(&node, 0).await, None);
    node.publish("main", &large).await;
    let narinfo = zeros.narinfo_for(&body, ".zst", Compression::Zstd);
    node.put(&target, body).await.expect(201);
    node.put_printed(&narinfo).await.expect(201);
}

/// Other caches are neither limited by the quota nor counted against it.
#[tokio::test]
async fn a_quota_bounds_one_cache() {
    let node = TestNode::start().await;
    let create = json!({ "name": "other", "settings": { "public": true } });
    let other: CacheView = node.post("caches", &create).await;
    assert_eq!(other.quota, None);
    let samples = ["one", "two"].map(|name| SamplePath::noise(name, 30_000));
    set_quota(&node, samples[0].nar.len()).await;
    for sample in &samples {
        node.publish("other", sample).await;
    }
    node.publish("main", &samples[0]).await;
    node.put_nar(&samples[1]).await.expect(507);
}
