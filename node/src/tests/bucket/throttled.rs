//! Tests writing to a bucket that throttles some writes and accepts the others.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use attic_store::bucket::memory::{InjectedFault, MemoryBucket};
use attic_store::bucket::pack::PACKS;
use attic_store::bucket::{Bucket, BucketCounters, BucketFuture, BucketHealth, BucketOp, ListPage};
use bytes::Bytes;
use serde_json::json;

use crate::tests::bucket::{TestKeeper, member_with};
use crate::tests::world::noise;

/// Regression: the pause doubled with each refusal, so that these six took more than a minute.
#[tokio::test(flavor = "multi_thread")]
async fn the_pause_does_not_grow_while_packs_get_through() {
    let bucket = Arc::new(MemoryBucket::new());
    // Small packs, one at a time.
    bucket.set_upload_speed(None);
    let throttling = ThrottlingBucket {
        bucket: Arc::clone(&bucket),
        packs: AtomicU32::new(0),
    };
    let member = member_with(Arc::new(throttling)).await;
    member.post("/cluster/init", json!({})).await;
    let keeper = TestKeeper { member, bucket };
    let (path, _) = keeper.push(1, noise("one", 28 << 20)).await;
    assert!(keeper.is_durable("main", path, 50).await.unwrap());
    assert!(keeper.bucket.counters().put.throttled >= 6);
}

/// Refuses every second pack.
struct ThrottlingBucket {
    bucket: Arc<MemoryBucket>,
    packs: AtomicU32,
}

impl Bucket for ThrottlingBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        if key.contains(PACKS) && self.packs.fetch_add(1, Ordering::Relaxed) % 2 == 1 {
            self.bucket
                .inject_next_fault(BucketOp::Put, InjectedFault::Busy);
        }
        self.bucket.put(key, body)
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        self.bucket.get_range(key, range)
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        self.bucket.get(key, len_max)
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        self.bucket.head(key)
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        self.bucket.list(prefix, after)
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        self.bucket.delete(key)
    }

    fn counters(&self) -> BucketCounters {
        self.bucket.counters()
    }

    fn health(&self) -> BucketHealth {
        self.bucket.health()
    }
}
