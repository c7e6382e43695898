//! Tests the bucket state that nodes report, during an outage and after it.

use std::time::Duration;

use attic_store::bucket::Bucket;
use attic_store::bucket::memory::MemoryBucket;
use tokio::time::{sleep, timeout};

use crate::api::bucket::BucketView;
use crate::service::status::overview::{self, bucket_view};
use crate::service::status::probes::ProbeFreshness;
use crate::tests::bucket::TestKeeper;
use crate::tests::world::noise;

async fn view(node: &TestKeeper) -> BucketView {
    bucket_view(&node.member.services)
        .await
        .expect("it has a bucket")
}

/// Waits until the bucket views of both nodes satisfy `is_so`.
async fn until_both(nodes: [&TestKeeper; 2], is_so: impl Fn(&BucketView) -> bool) {
    let waiting = async {
        for node in nodes {
            while !is_so(&view(node).await) {
                sleep(Duration::from_millis(10)).await;
            }
        }
    };
    let waited = timeout(Duration::from_secs(60), waiting).await;
    assert!(waited.is_ok(), "{:?}", view(nodes[1]).await);
}

/// Regression: during an outage a read-only node reported a reachable bucket and no backlog, and a
/// keeper reported trouble long afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn all_nodes_report_the_current_bucket_state() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let reader = TestKeeper::start(keeper.bucket.new_shared_client()).await;
    keeper.member.admit(&reader.member, "*", &[]).await;
    until_both([&keeper, &reader], |view| view.reachable).await;
    for node in [&keeper, &reader] {
        node.bucket.set_down(true);
        assert!(!view(node).await.reachable);
    }
    let (path, _) = keeper.push(1, noise("one", 10_000)).await;
    until_both([&keeper, &reader], |view| view.waiting == 1).await;
    for node in [&keeper, &reader] {
        node.bucket.set_down(false);
        assert!(view(node).await.reachable);
    }
    keeper.until_durable(path).await;
    until_both([&keeper, &reader], |view| {
        view.waiting == 0 && view.trouble.is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn polling_the_status_sends_no_requests_to_the_bucket() {
    let (keeper, ..) = TestKeeper::with_path(1000).await;
    let heads = async |freshness| {
        let before = keeper.bucket.counters().head.requests;
        for _ in 0..20 {
            overview::node_status(&keeper.member.services, freshness).await;
        }
        keeper.bucket.counters().head.requests - before
    };
    assert!(heads(ProbeFreshness::Current).await >= 20);
    assert_eq!(heads(ProbeFreshness::Recent).await, 0);
}
