//! Tests an S3 server that does not list keys in order.

use std::ops::Range;
use std::sync::Arc;

use attic_store::bucket::memory::MemoryBucket;
use attic_store::bucket::{Bucket, BucketCounters, BucketFuture, BucketHealth, ListPage};
use bytes::Bytes;
use serde_json::json;

use crate::tests::bucket::member_with;
use crate::tests::world::{noise, until};

/// Regression: paths counted as durable, and the rebuild then failed.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_becomes_durable_on_a_server_that_lists_out_of_order() {
    let bucket = MemoryBucket::new();
    let member = member_with(Arc::new(ReverseListingBucket(bucket.new_shared_client()))).await;
    member.post("/cluster/init", json!({})).await;
    let (path, _) = member.publish("main", 1, noise("one", 1000)).await;
    let cluster = member.cluster();
    until("the keeper has tried", || {
        cluster.backlog().unwrap().progress().error.is_some()
    })
    .await;

    let request = json!({ "cache": "main", "paths": [path], "timeout_seconds": 0 });
    let reply = member.post("/bucket/durable", request).await;
    assert_eq!(reply["left"], json!([path]));
    assert!(reply.to_string().contains("out of order"), "{reply}");
    assert!(bucket.objects().keys().all(|key| key.starts_with("check/")));
}

struct ReverseListingBucket(MemoryBucket);

impl Bucket for ReverseListingBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        self.0.put(key, body)
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        self.0.get_range(key, range)
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        self.0.get(key, len_max)
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        self.0.head(key)
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        Box::pin(async move {
            let mut page = self.0.list(prefix, after).await?;
            page.objects.reverse();
            Ok(page)
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        self.0.delete(key)
    }

    fn new_client(&self, _page_len: u16) -> Option<Arc<dyn Bucket>> {
        Some(Arc::new(Self(self.0.new_shared_client())))
    }

    fn counters(&self) -> BucketCounters {
        self.0.counters()
    }

    fn health(&self) -> BucketHealth {
        self.0.health()
    }
}
