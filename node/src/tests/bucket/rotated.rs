//! Tests the bucket's paths and garbage collection after the cache's signing key has changed.

use attic_p2p::ids::RecordId;
use attic_p2p::record::{OriginalPush, Record};
use attic_store::StorePathHash;
use attic_store::bucket::memory::MemoryBucket;
use serde_json::{Value, json};

use crate::tests::bucket::TestKeeper;
use crate::tests::world::{noise, until};

/// A keeper with enough small packs to trigger merging.
async fn with_small_packs() -> (TestKeeper, Vec<StorePathHash>) {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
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

/// Writes new records, as versions up to 0.9.0 did when a key ended. Returns the previous ones.
async fn renew(keeper: &TestKeeper, paths: &[StorePathHash]) -> Vec<Vec<RecordId>> {
    let before = paths.iter().map(|path| keeper.dots(path)).collect();
    let view = keeper.member.cluster().context.view.clone();
    let mut records = Vec::new();
    for path in paths {
        let cache = keeper.cache();
        let renewal = view.read(|directory, log| {
            let (_, mut record) = directory.path(log, cache, *path).unwrap().unwrap();
            record.origin = OriginalPush::Repeat(record.pushed_at());
            record.renews = directory.renewed_pushes(log, cache, *path).unwrap();
            record
        });
        records.push(Record::Path(renewal));
    }
    keeper.member.append(records).await;
    keeper.member.cluster().context.log.written().await;
    before
}

/// Waits until durable new records have replaced `before`.
async fn until_signed_again(
    keeper: &TestKeeper,
    paths: &[StorePathHash],
    before: &[Vec<RecordId>],
) {
    let cluster = keeper.member.cluster();
    let cache = keeper.cache();
    until("all are signed again, and durable", || {
        let mut both = paths.iter().zip(before);
        both.all(|(path, before)| keeper.dots(path) != *before)
            && cluster
                .context
                .view
                .directory()
                .non_durable_paths(cache, None, 1)
                .is_empty()
    })
    .await;
}

/// Collects like an automatic run, with the deletion limit in force.
async fn collect(keeper: &TestKeeper) -> Value {
    let collected = keeper.collect_as(json!({})).await;
    assert_eq!(collected["stops"], json!([]), "{collected}");
    collected
}

/// Regression: the 20% deletion limit tripped because the records naming both the old packs and the
/// merged pack were gone.
#[tokio::test(flavor = "multi_thread")]
async fn merged_packs_are_deleted_after_a_renewal() {
    let (keeper, paths) = with_small_packs().await;
    assert_eq!(collect(&keeper).await["rewritten"], 8);
    let before = renew(&keeper, &paths).await;
    until_signed_again(&keeper, &paths, &before).await;
    assert_eq!(collect(&keeper).await["deleted"]["count"], 8);
    keeper.check_nothing_lost_or_leaked(&paths);
}

/// Regression: all packs looked unreferenced until a keeper had processed the new records.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_is_deleted_while_paths_are_signed_again() {
    let (author, paths) = with_small_packs().await;
    let other = author.admit_keeper().await;
    // The author cannot process its records, and the other keeper lets it go first.
    author.bucket.set_down(true);
    renew(&author, &paths).await;
    until("the new records have arrived", || {
        paths
            .iter()
            .all(|path| other.dots(path) == author.dots(path))
    })
    .await;
    let planned = other.collect_as(json!({ "dry_run": true })).await;
    assert_eq!(planned["stops"], json!([]), "{planned}");
    assert_eq!(planned["going"]["count"], 0, "{planned}");
    let cache = author.cache();
    let view = other.member.cluster().context.view.clone();
    let waiting = view.directory().non_durable_paths(cache, None, paths.len());
    assert_eq!(waiting.len(), paths.len());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_merge_beside_a_renewal_loses_and_leaks_nothing() {
    let (keeper, paths) = with_small_packs().await;
    let before = renew(&keeper, &paths).await;
    let collected = collect(&keeper).await;
    assert_eq!(collected["going"]["count"], 0, "{collected}");
    until_signed_again(&keeper, &paths, &before).await;
    // A merge may miss the paths that are signed again meanwhile, and be repeated. The collection
    // after the last one deletes the packs.
    for _ in 0..3 {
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

#[tokio::test(flavor = "multi_thread")]
async fn paths_that_only_the_bucket_has_outlast_their_key() {
    let (keeper, paths) = with_small_packs().await;
    let before: Vec<Vec<RecordId>> = paths.iter().map(|path| keeper.dots(path)).collect();
    let cache = keeper.member.cache("main");
    let store = &keeper.member.services.local.store;
    store.remove(&cache.name, &paths).unwrap();

    let old = cache.public_key().unwrap();
    keeper
        .member
        .post("/caches/main/key/rotate", json!({}))
        .await;
    let retire = json!({ "key": old.name() });
    keeper.member.post("/caches/main/key/retire", retire).await;

    let new = keeper.member.cache("main").public_key().unwrap();
    let view = &keeper.member.cluster().context.view;
    for (path, before) in paths.iter().zip(before) {
        let signatures = view.path(keeper.cache(), path).unwrap().info.signatures;
        let key_names: Vec<&str> = signatures
            .iter()
            .map(|signature| signature.key_name())
            .collect();
        assert_eq!(key_names, [new.name()]);
        assert_eq!(keeper.dots(path), before);
    }
    keeper.check_nothing_lost_or_leaked(&paths);
}
