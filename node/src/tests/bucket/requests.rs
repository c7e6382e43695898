//! Tests how many requests the bucket gets, since each one is billed and takes a round trip.

use std::sync::Arc;
use std::time::SystemTime;

use attic_store::bucket::Bucket;
use serde_json::json;

use crate::bucket::SharedBucket;
use crate::bucket::client::ClusterBucketClient;
use crate::cluster::exchange::bucket::BucketChunkSource;
use crate::tests::bucket::TestKeeper;

#[tokio::test(flavor = "multi_thread")]
async fn concurrent_requests_for_a_nar_read_its_manifest_once() {
    assert_eq!(count_reads(100_000).await, 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_small_nar_is_read_with_its_manifest() {
    assert_eq!(count_reads(1000).await, 1);
}

/// Counts the requests that it takes to describe a NAR twice at once, and to read its first chunk.
async fn count_reads(len: usize) -> u64 {
    let (keeper, _, announced) = TestKeeper::with_path(len).await;
    let cluster = keeper.member.cluster();
    // No background job uses this client, so its counters are exact.
    let remote = Arc::new(keeper.bucket.new_shared_client());
    let client = ClusterBucketClient::new(remote.clone(), format!("{}/", cluster.id));
    let dir = tempfile::tempdir().unwrap();
    let shared = SharedBucket::open(client, "memory/".to_owned(), "", cluster.id, dir.path());
    let shared = Arc::new(shared.unwrap());
    shared.index_all_packs().await.unwrap();
    let source = Arc::new(BucketChunkSource::new(
        shared,
        cluster.context.exchange.memory(),
    ));

    let before = remote.counters().get.requests;
    let object = announced.object();
    source.expect_requests(object, announced.file.1);
    let (one, two) = tokio::join!(source.describe_copy(object), source.describe_copy(object));
    assert!(one.is_some() && two.is_some());
    assert_eq!(source.frames(object, 0..1).await.len(), 1);
    remote.counters().get.requests - before
}

#[tokio::test(flavor = "multi_thread")]
async fn a_collection_checks_the_server_only_before_it_deletes() {
    let (keeper, path, _) = TestKeeper::with_path(100_000).await;
    // The server's pages stay too long to test paging, so it cannot pass the check.
    keeper.bucket.set_clock(SystemTime::now());
    let request = json!({ "dry_run": false, "force": true });
    let before = keeper.bucket.counters().put.requests;
    keeper.member.post("/bucket/collect", request.clone()).await;
    let puts = keeper.bucket.counters().put.requests - before;
    assert!(puts < 10, "{puts}");

    keeper.remove(&path).await;
    let refused = keeper.member.try_post("/bucket/collect", request).await;
    let refused = refused.unwrap_err();
    assert!(refused.contains("could not be tried"), "{refused}");
    assert_eq!(keeper.packs().len(), 1);
    keeper.until_gone(keeper.packs().first().unwrap()).await;
}
