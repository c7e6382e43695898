//! `nix store sign` and `nix copy --to` where an upstream has the path.

use attic_node_core::api::PathPage;
use attic_store::narinfo::Compression;
use attic_store::{SecretKey, StoreDir};
use hyper::Method;

use crate::harness::{Sample, TestNode};
use crate::upstream::server::Server;

/// Re-uploads the narinfo with an extra signature, as Nix does.
async fn sign(node: &TestNode, sample: &Sample) {
    let mut narinfo = node.narinfo("main", sample).await;
    assert!(narinfo.url.contains('?'), "{}", narinfo.url);
    let key = SecretKey::generate("me-1", [7; 32]).unwrap();
    let fingerprint = narinfo.info.fingerprint(&StoreDir::default());
    let signature = key.sign(fingerprint.as_ref());
    narinfo.info.add_signature(signature.clone());
    let target = format!("/main/{}", sample.narinfo_name());
    let put = node.put(&target, narinfo.print(&StoreDir::default())).await;
    assert_eq!(put.status, 201, "{}", put.text());
    let signed = node.narinfo("main", sample).await;
    assert!(signed.info.signatures.contains(&signature));
}

#[tokio::test]
async fn a_path_is_signed_whether_it_is_here_or_at_an_upstream() {
    let upstream = Server::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let (here, there) = (
        Sample::noise("here", 700_000),
        Sample::noise("there", 700_000),
    );
    node.publish("main", &here).await;
    upstream.add(&there, Compression::Xz);
    sign(&node, &here).await;
    sign(&node, &there).await;
}

#[tokio::test]
async fn a_path_that_a_pusher_asks_for_is_kept() {
    let upstream = Server::start("up-1").await;
    let node = TestNode::with_file(&upstream.config(""), &[]).await;
    let (wanted, read) = (Sample::noise("wanted", 700_000), Sample::noise("read", 10));
    upstream.add(&wanted, Compression::Xz);
    upstream.add(&read, Compression::Xz);
    assert_eq!(node.narinfo("main", &read).await.info.path, read.path);
    let target = format!("/main/{}", wanted.narinfo_name());
    let asked = node.request(Method::GET, &target).admin().send().await;
    assert_eq!(asked.status, 200);
    let paths = loop {
        let page: PathPage = node.api(Method::GET, "caches/main/paths").ok().await;
        if !page.paths.is_empty() {
            break page.paths;
        }
    };
    assert_eq!(paths.len(), 1, "what is only looked at is not fetched");
    assert_eq!(paths[0].info.path, wanted.path);
}
