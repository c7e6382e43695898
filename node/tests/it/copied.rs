//! Tests `nix store sign` and `nix copy --to` for paths that an upstream has.

use attic_node_core::api::PathPage;
use attic_store::SecretKey;
use attic_store::narinfo::Compression;
use hyper::Method;

use crate::harness::{SamplePath, TestNode, signed};
use crate::upstream::server::FakeUpstream;

/// Re-uploads the narinfo with an extra signature, as Nix does.
async fn sign(node: &TestNode, sample: &SamplePath) {
    let narinfo = node.narinfo("main", sample).await;
    assert!(narinfo.url.contains('?'), "{}", narinfo.url);
    let narinfo = signed(narinfo, &SecretKey::generate("me-1", [7; 32]).unwrap());
    node.put_printed(&narinfo).await.expect(201);
    let mut sent = narinfo.info.signatures.iter();
    let signature = sent
        .find(|signature| signature.key_name() == "me-1")
        .unwrap();
    let served = node.narinfo("main", sample).await;
    assert!(served.info.signatures.contains(signature));
}

#[tokio::test]
async fn a_path_is_signed_whether_it_is_here_or_at_an_upstream() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let here = SamplePath::noise("here", 700_000);
    let there = SamplePath::noise("there", 700_000);
    node.publish("main", &here).await;
    upstream.add(&there, Compression::Xz);
    sign(&node, &here).await;
    sign(&node, &there).await;
}

#[tokio::test]
async fn a_path_that_a_pusher_requests_is_kept() {
    let upstream = FakeUpstream::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let requested = SamplePath::noise("wanted", 700_000);
    let read = SamplePath::noise("read", 10);
    upstream.add(&requested, Compression::Xz);
    upstream.add(&read, Compression::Xz);
    assert_eq!(node.narinfo("main", &read).await.info.path, read.path);
    let target = requested.narinfo_target();
    let request = node.request(Method::GET, &target).admin().send().await;
    assert_eq!(request.status, 200);
    let paths = loop {
        let page: PathPage = node.api(Method::GET, "caches/main/paths").ok().await;
        if !page.paths.is_empty() {
            break page.paths;
        }
    };
    assert_eq!(paths.len(), 1, "a reader's lookup fetches no NAR");
    assert_eq!(paths[0].info.path, requested.path);
}
