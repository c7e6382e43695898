//! A bucket behind a slow line.

use attic_store::bucket::memory::MemoryBucket;

use crate::tests::bucket::Keeper;
use crate::tests::world::noise;

/// Regression: a failed upload had to resend a whole 16 MiB pack.
#[tokio::test(flavor = "multi_thread")]
async fn c7_pack_size_follows_uplink_speed() {
    let mut packs = Vec::new();
    for speed in [None, Some(100_000), Some(10_000_000)] {
        let keeper = Keeper::founding(MemoryBucket::new()).await;
        keeper.bucket.uplink(speed);
        keeper.push_durable(1, noise("one", 10_000_000)).await;
        packs.push(keeper.packs().len());
    }
    assert_eq!(packs, [3, 3, 1]);
}
