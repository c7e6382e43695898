//! Tests a bucket or a member behind a slow network link.

use attic_store::bucket::memory::MemoryBucket;

use crate::metrics::Origin;
use crate::tests::bucket::TestKeeper;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

/// Regression: a failed upload had to resend a whole 16 MiB pack.
#[tokio::test(flavor = "multi_thread")]
async fn pack_size_follows_uplink_speed() {
    let mut packs = Vec::new();
    for speed in [None, Some(100_000), Some(10_000_000)] {
        let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
        keeper.bucket.set_upload_speed(speed);
        keeper.push_durable(1, noise("one", 10_000_000)).await;
        packs.push(keeper.packs().len());
    }
    assert_eq!(packs, [3, 3, 1]);
}

#[tokio::test(flavor = "multi_thread")]
async fn fetches_from_a_slow_member_delay_no_other_path() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let slow = TestMember::with(&[("mesh.upload-rate-max", "256 KiB")]).await;
    keeper.member.admit(&slow, "*", &["*"]).await;
    slow.until_signer(keeper.cache()).await;
    let (large, _) = slow.publish("main", 1, noise("large", 32 << 20)).await;
    let cluster = keeper.member.cluster();
    let downloads = &keeper.member.services.resolver.downloads;
    until("it is fetched", || {
        downloads.stats(Origin::Peer).running > 0
    })
    .await;
    keeper.push_durable(2, noise("own", 1000)).await;
    assert!(!cluster.context.view.is_durable(keeper.cache(), large));
    assert_eq!(downloads.stats(Origin::Peer).failed, 0);
}
