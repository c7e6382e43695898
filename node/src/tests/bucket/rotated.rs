//! A bucket whose paths were signed with another key.

use attic_p2p::ids::Dot;
use attic_store::StorePathHash;
use attic_store::bucket::memory::MemoryBucket;
use serde_json::{Value, json};

use crate::tests::bucket::Keeper;
use crate::tests::world::{noise, until};

/// A keeper with enough small packs to trigger merging.
async fn with_small_packs() -> (Keeper, Vec<StorePathHash>) {
    let keeper = Keeper::founding(MemoryBucket::new()).await;
    let mut paths = Vec::new();
    for number in 1..=8 {
        let (path, _) = keeper
            .push_durable(number, noise(&number.to_string(), 20_000))
            .await;
        paths.push(path);
    }
    assert_eq!(keeper.packs().len(), 8);
    (keeper, paths)
}

/// Rotates the key like `key rotate --keep-old`. Returns the previous records.
async fn rotate(keeper: &Keeper, paths: &[StorePathHash]) -> Vec<Vec<Dot>> {
    let before = paths.iter().map(|path| keeper.dots(path)).collect();
    let keep = json!({ "keep_old_seconds": 3600 });
    keeper.member.post("/caches/main/key/rotate", keep).await;
    before
}

/// Waits until durable new records have replaced `before`.
async fn until_signed_again(keeper: &Keeper, paths: &[StorePathHash], before: &[Vec<Dot>]) {
    let (cluster, cache) = (keeper.member.cluster(), keeper.cache());
    until("all are signed again, and durable", || {
        let mut both = paths.iter().zip(before);
        both.all(|(path, before)| keeper.dots(path) != *before)
            && cluster.view.not_durable(cache, None, 1).is_empty()
    })
    .await;
}

/// Collects like an automatic run, with the deletion limit in force.
async fn collect(keeper: &Keeper) -> Value {
    let collected = keeper.collect_as(json!({})).await;
    assert_eq!(collected["stops"], json!([]), "{collected}");
    collected
}

/// Regression: the 20% deletion limit tripped because the records naming both the old packs and the
/// merged pack were gone.
#[tokio::test(flavor = "multi_thread")]
async fn merged_packs_are_deleted_after_key_rotation() {
    let (keeper, paths) = with_small_packs().await;
    assert_eq!(collect(&keeper).await["rewritten"], 8);
    let before = rotate(&keeper, &paths).await;
    until_signed_again(&keeper, &paths, &before).await;
    assert_eq!(collect(&keeper).await["deleted"]["count"], 8);
    keeper.check_nothing_lost_or_leaked(&paths);
}

/// Regression: all packs looked unreferenced until a keeper had processed the new records.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_deleted_while_paths_are_signed_again() {
    let (keeper, paths) = with_small_packs().await;
    let before = rotate(&keeper, &paths).await;
    let collected = collect(&keeper).await;
    assert_eq!(collected["going"]["count"], 0, "{collected}");
    until_signed_again(&keeper, &paths, &before).await;
    // This collection or the next merges the packs, and the following collection deletes them.
    for _ in 0..2 {
        for path in &paths {
            keeper.until_durable(*path).await;
        }
        collect(&keeper).await;
    }
    keeper.check_nothing_lost_or_leaked(&paths);
    // A path that was signed again during the merge keeps its own pack.
    let packs = keeper.packs().len();
    assert!(packs < paths.len(), "{packs} packs are left; {collected}");
}
