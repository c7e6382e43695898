//! Tests a bucket in which some objects cannot be read.

use attic_store::bucket::memory::MemoryBucket;
use serde_json::json;

use crate::tests::bucket::{TestKeeper, fetch};
use crate::tests::world::noise;

/// Regression: one pack archived by a lifecycle rule hid the whole bucket from a new node.
#[tokio::test(flavor = "multi_thread")]
async fn a_pack_in_cold_storage_hides_no_other() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    keeper.push_durable(1, noise("cold", 300_000)).await;
    let pack = *keeper.packs().first().unwrap();
    let (_, announced) = keeper.push_durable(2, noise("warm", 300_000)).await;
    let object = keeper.object_of(&pack);
    let remains = keeper.lose_all_nodes();
    remains.bucket.archive(&object);
    let (rebuilt, reply) = remains.rebuild().await;
    let cache = &reply["caches"][0];
    assert_eq!((&cache["paths"], &cache["lost"]), (&json!(1), &json!(1)));
    fetch(&rebuilt.member, &announced).await.unwrap();
}
