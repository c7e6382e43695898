//! Tests recovery after the bucket has lost some packs that its journals still name.

use std::collections::BTreeSet;

use attic_store::bucket::Bucket;
use attic_store::bucket::memory::MemoryBucket;
use attic_store::{PackId, StorePathHash};
use serde_json::json;

use super::{TestKeeper, fetch};
use crate::cluster::paths::promises::bucket_copies::find_in_bucket;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

const SMALL: [(&str, &str); 2] = [("store.size-cap", "16 MiB"), ("store.pack-size", "1 MiB")];

impl TestKeeper {
    fn lose_packs(&self, packs: &BTreeSet<PackId>) {
        for pack in packs {
            self.bucket.remove_object(&self.object_of(pack));
        }
    }

    /// Lists the packs now, and not within five minutes.
    async fn list_packs(&self) {
        let cluster = self.member.cluster();
        let bucket = cluster.context.bucket.as_ref().unwrap();
        bucket.index_all_packs().await.unwrap();
        bucket.refresh_due.notify_one();
    }

    async fn count_in_bucket(&self, paths: &[StorePathHash]) -> usize {
        let paths = paths.iter().map(|path| (self.cache(), *path)).collect();
        let context = &self.member.cluster().context;
        let found = find_in_bucket(context, paths, &mut BTreeSet::new()).await;
        found.unwrap().len()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keeper_writes_a_path_again_that_has_lost_its_pack() {
    let (keeper, _, announced) = TestKeeper::with_path(300_000).await;
    let lost = keeper.packs();
    keeper.push_durable(2, noise("two", 300_000)).await;
    keeper.lose_packs(&lost);
    keeper.list_packs().await;
    let cluster = keeper.member.cluster();
    let bucket = cluster.context.bucket.as_ref().unwrap();
    until("the loss is noticed and mended", || {
        bucket.losses.sign_count() > 0
            && !bucket.losses.has_loss()
            && bucket.has(&announced.manifest)
    })
    .await;
    let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
    fetch(&rebuilt.member, &announced).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_keeper_writes_the_lost_chunks_of_a_path_whose_manifest_is_still_there() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let shared = noise("shared", 1_000_000);
    let (first, _) = keeper.push_durable(1, shared.clone()).await;
    let lost = keeper.packs();
    let longer = [shared, noise("more", 300_000)].concat();
    let (second, announced) = keeper.push_durable(2, longer).await;
    keeper.remove(&first).await;
    keeper.lose_packs(&lost);
    let left = keeper.packs();
    assert_eq!(keeper.count_in_bucket(&[second]).await, 0);

    until("the path needs only packs that exist", || {
        let packs = keeper.packs();
        packs != left && keeper.references()[&keeper.dots(&second)[0]].is_subset(&packs)
    })
    .await;
    let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
    fetch(&rebuilt.member, &announced).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn the_collection_of_another_keeper_is_no_loss() {
    let (collector, path, _) = TestKeeper::with_path(300_000).await;
    let pack = *collector.packs().first().unwrap();
    let other = collector.admit_keeper().await;
    collector.push_durable(2, noise("two", 300_000)).await;
    other.list_packs().await;
    collector.remove(&path).await;
    for _ in 0..5 {
        other.collect(false).await;
        collector.collect(false).await;
    }
    assert!(!collector.packs().contains(&pack));

    for keeper in [&collector, &other] {
        keeper.list_packs().await;
    }
    // A keeper learns of the other's packs only in a refresh.
    let (_, first) = collector.push_durable(3, noise("three", 1000)).await;
    let (_, second) = other.push_durable(4, noise("four", 1000)).await;
    for keeper in [&collector, &other] {
        let cluster = keeper.member.cluster();
        let bucket = cluster.context.bucket.as_ref().unwrap();
        until("it has refreshed", || {
            bucket.has(&first.manifest) && bucket.has(&second.manifest)
        })
        .await;
        assert_eq!(bucket.losses.sign_count(), 0);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn eviction_skips_a_durable_path_that_the_bucket_has_lost() {
    let keeper = TestKeeper::with(MemoryBucket::new(), &SMALL).await;
    keeper.member.post("/cluster/init", json!({})).await;
    let (oldest, _) = keeper.push_durable(1, noise("oldest", 4 << 20)).await;
    let lost = keeper.packs();
    let (newer, _) = keeper.push_durable(2, noise("newer", 7 << 20)).await;
    keeper.lose_packs(&lost);
    keeper.push(3, noise("newest", 6 << 20)).await;
    assert!(keeper.member.row("main", &oldest).is_some());
    assert!(keeper.member.row("main", &newer).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn small_packs_are_merged_although_their_paths_exceed_the_size_cap() {
    let keeper = TestKeeper::with(MemoryBucket::new(), &SMALL).await;
    keeper.member.post("/cluster/init", json!({})).await;
    let mut pushed = Vec::new();
    for number in 1..=12 {
        pushed.push(
            keeper
                .push_durable(number, noise(&number.to_string(), 2 << 20))
                .await,
        );
    }
    let (evicted, nar) = &pushed[0];
    assert!(keeper.member.row("main", evicted).is_none());
    assert_eq!(keeper.collect(false).await["rewritten"], 12);
    assert_eq!(keeper.collect(false).await["rewritten"], 0);
    assert!(keeper.packs().len() < 12);
    fetch(&keeper.member, nar).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pack_that_is_listed_but_not_delivered_confirms_nothing() {
    let (keeper, cold, _) = TestKeeper::with_path(300_000).await;
    let pack = *keeper.packs().first().unwrap();
    let (warm, _) = keeper.push_durable(2, noise("warm", 300_000)).await;
    keeper.bucket.archive(&keeper.object_of(&pack));
    assert_eq!(keeper.count_in_bucket(&[cold, warm]).await, 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_last_keeper_leaves_no_path_behind_unreported() {
    let keeper = TestKeeper::with(MemoryBucket::new(), &SMALL).await;
    keeper.member.post("/cluster/init", json!({})).await;
    let (evicted, _) = keeper.push_durable(1, noise("oldest", 4 << 20)).await;
    keeper.push_durable(2, noise("newer", 7 << 20)).await;
    keeper.push_durable(3, noise("newest", 6 << 20)).await;
    assert!(keeper.member.row("main", &evicted).is_none());
    let other = TestMember::with(&[("mesh.copies", "own")]).await;
    keeper.member.admit(&other, "*", &[]).await;
    let leave = json!({ "delete_cluster_key": true, "force": true });
    let reply = keeper.member.post("/cluster/leave", leave).await;
    assert_eq!(reply["only_here"], 3);
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_confirmed_with_two_requests_for_each_pack() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    keeper.bucket.set_down(true);
    let mut paths = Vec::new();
    for number in 1..=100 {
        paths.push(
            keeper
                .push(number, noise(&number.to_string(), 1000))
                .await
                .0,
        );
    }
    keeper.bucket.set_down(false);
    for path in &paths {
        keeper.until_durable(*path).await;
    }
    let requests = || {
        let counters = keeper.bucket.counters();
        counters.head.requests + counters.get.requests + counters.list.requests
    };
    let before = requests();
    assert_eq!(keeper.count_in_bucket(&paths).await, 100);
    let made = requests() - before;
    assert!(
        made <= 2 * keeper.packs().len() as u64 + 20,
        "{made} requests"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_laptop_without_a_bucket_evicts_only_what_a_keeper_finds_there() {
    // Like one with a full disk, this keeper promises nothing.
    let keeper = TestKeeper::with(MemoryBucket::new(), &[("mesh.copies", "own")]).await;
    let laptop = TestMember::with(&SMALL).await;
    keeper.member.admit(&laptop, "*", &["*"]).await;
    laptop.until_signer(keeper.cache()).await;
    let (oldest, _) = laptop.publish("main", 1, noise("oldest", 3 << 20)).await;
    keeper.member.until_known(keeper.cache(), &oldest).await;
    keeper.until_durable(oldest).await;
    let lost = keeper.packs();
    let (newer, _) = laptop.publish("main", 2, noise("newer", 4 << 20)).await;
    keeper.member.until_known(keeper.cache(), &newer).await;
    keeper.until_durable(newer).await;
    keeper.lose_packs(&lost);

    laptop.publish("main", 3, noise("newest", 6 << 20)).await;
    until("the laptop has made room", || {
        laptop.row("main", &newer).is_none()
    })
    .await;
    assert!(laptop.row("main", &oldest).is_some());
}
