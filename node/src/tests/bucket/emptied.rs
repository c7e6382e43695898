//! Tests recovery after the bucket has lost all of the cluster's objects.

use attic_store::bucket::memory::MemoryBucket;

use super::{TestKeeper, fetch};
use crate::tests::world::{noise, until};

fn empty(bucket: &MemoryBucket) {
    for key in bucket.objects().keys() {
        bucket.remove_object(key);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keeper_fills_an_emptied_bucket_with_paths_references_and_logs() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let contents = noise("twice", 300_000);
    let (first, announced) = keeper.push_durable(1, contents.clone()).await;
    let (same_nar, _) = keeper.push_durable(2, contents).await;
    let cluster = keeper.member.cluster();
    let bucket = cluster.context.bucket.as_ref().unwrap();

    empty(&keeper.bucket);
    bucket.probe().await.unwrap();
    assert!(bucket.losses.has_loss());
    until("the bucket is whole again", || !bucket.losses.has_loss()).await;
    until("each path has its reference", || {
        keeper.references().len() == 2
    })
    .await;
    keeper.check_nothing_lost_or_leaked(&[first, same_nar]);

    let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
    fetch(&rebuilt.member, &announced).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_is_not_durable_while_it_is_missing_from_the_bucket() {
    let (keeper, path, _) = TestKeeper::with_path(300_000).await;
    let cluster = keeper.member.cluster();
    let bucket = cluster.context.bucket.as_ref().unwrap();
    // The keeper must not write it again.
    cluster.backlog().unwrap().finish().await;
    cluster.context.tasks.shutdown().await;

    empty(&keeper.bucket);
    bucket.probe().await.unwrap();
    assert!(!cluster.context.view.is_durable(keeper.cache(), path));
    bucket.index_all_packs().await.unwrap();
    assert!(!cluster.context.view.is_durable(keeper.cache(), path));
    assert_eq!(cluster.context.view.paths_missing_in_bucket().count(), 1);
}
