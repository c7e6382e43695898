//! A bucket whose paths were signed with another key.

use attic_p2p::ids::Dot;
use attic_store::StorePathHash;
use attic_store::bucket::memory::MemoryBucket;
use serde_json::{Value, json};

use crate::tests::bucket::Keeper;
use crate::tests::world::{noise, until};

/// A keeper with as many small packs as are worth being put together.
async fn with_small_packs() -> (Keeper, Vec<StorePathHash>) {
    let keeper = Keeper::founding(MemoryBucket::new()).await;
    let mut paths = Vec::new();
    for number in 1..=8 {
        let (path, _) = keeper
            .push(number, noise(&number.to_string(), 20_000))
            .await;
        keeper.until_durable(path).await;
        paths.push(path);
    }
    assert_eq!(keeper.packs().len(), 8);
    (keeper, paths)
}

/// Makes another key, as `key rotate --keep-old` does. Returns the records that there were.
async fn rotate(keeper: &Keeper, paths: &[StorePathHash]) -> Vec<Vec<Dot>> {
    let before = paths.iter().map(|path| keeper.dots(path)).collect();
    let keep = json!({ "keep_old_seconds": 3600 });
    keeper.member.post("/caches/main/key/rotate", keep).await;
    before
}

/// Waits until new records have taken the place of all these, and are durable.
async fn until_signed_again(keeper: &Keeper, paths: &[StorePathHash], before: &[Vec<Dot>]) {
    let (mesh, cache) = (keeper.member.mesh(), keeper.cache());
    until("all are signed again, and durable", || {
        let mut both = paths.iter().zip(before);
        both.all(|(path, before)| keeper.dots(path) != *before)
            && mesh.view.not_durable(cache, None, 1).is_empty()
    })
    .await;
}

/// Collects as it is done by itself: no more may go than is plausible.
async fn collect(keeper: &Keeper) -> Value {
    let collected = keeper.collect_as(json!({})).await;
    assert_eq!(collected["stops"], json!([]), "{collected}");
    collected
}

/// More than 20 % were to go, as the records that named both the old packs and the new one were gone.
#[tokio::test(flavor = "multi_thread")]
async fn g5_packs_that_were_put_together_go_though_all_is_signed_again() {
    let (keeper, paths) = with_small_packs().await;
    assert_eq!(collect(&keeper).await["rewritten"], 8);
    let before = rotate(&keeper, &paths).await;
    until_signed_again(&keeper, &paths, &before).await;
    assert_eq!(collect(&keeper).await["deleted"]["count"], 8);
    keeper.check_nothing_lost_or_leaked(&paths);
}

/// Until a keeper had seen to the new records nothing seemed to need any pack.
#[tokio::test(flavor = "multi_thread")]
async fn g5_nothing_goes_while_paths_are_signed_again() {
    let (keeper, paths) = with_small_packs().await;
    let before = rotate(&keeper, &paths).await;
    let collected = collect(&keeper).await;
    assert_eq!(collected["going"]["count"], 0, "{collected}");
    until_signed_again(&keeper, &paths, &before).await;
    // They are put together by this collection or the next, and go with the one after that.
    for _ in 0..2 {
        for path in &paths {
            keeper.until_durable(*path).await;
        }
        collect(&keeper).await;
    }
    assert_eq!(keeper.packs().len(), 1);
    keeper.check_nothing_lost_or_leaked(&paths);
}
