//! Tests that what a former keeper has made durable is found again, and that a thief cannot add to it.

use std::time::{Duration, SystemTime};

use attic_store::StorePathHash;
use attic_store::bucket::memory::MemoryBucket;
use serde_json::{Value, json};

use super::{TestKeeper, fetch};
use crate::tests::world::{noise, until};

/// Returns an administrator and another keeper, which cannot reach each other.
async fn parted_keepers() -> (TestKeeper, TestKeeper) {
    let admin = TestKeeper::start_founder(MemoryBucket::new()).await;
    // With a private cache, a path is read from the bucket only on a keeper's word.
    admin.create_private_cache().await;
    let server = admin.admit_keeper().await;
    server.member.until_signer(admin.cache()).await;
    admin.partition_from(&server).await;
    (admin, server)
}

async fn revoke(admin: &TestKeeper, keeper: &TestKeeper) -> Value {
    let route = format!("/peers/{}/revoke", keeper.member.id());
    admin.member.post(&route, json!({})).await
}

async fn until_journals_are_read(keeper: &TestKeeper) {
    let view = keeper.member.cluster().view.clone();
    until("the journals are read", || {
        view.unread_journals().is_empty()
    })
    .await;
}

/// Pushes a path, and has the bucket date its journal entry an hour from now.
async fn push_later(keeper: &TestKeeper) -> StorePathHash {
    let later = SystemTime::now() + Duration::from_secs(3600);
    keeper.bucket.set_clock(later);
    keeper.push_durable(2, noise("the thief's", 1000)).await.0
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revoked_keepers_last_path_is_found_and_made_durable_again() {
    let (admin, server) = parted_keepers().await;
    let (path, announced) = server.push_durable(1, noise("nightly", 1000)).await;
    server
        .member
        .cluster()
        .backlog()
        .unwrap()
        .flush_journal()
        .await;
    let reply = revoke(&admin, &server).await;
    assert_eq!(reply["without_copy"]["count"].as_u64().unwrap_or(0), 0);

    admin.member.until_known(admin.cache(), &path).await;
    admin.until_durable(path).await;
    fetch(&admin.member, &announced).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn an_entry_that_the_bucket_dates_after_the_revocation_is_ignored() {
    let (admin, server) = parted_keepers().await;
    let (earlier, _) = server.push_durable(1, noise("nightly", 1000)).await;
    revoke(&admin, &server).await;
    until_journals_are_read(&admin).await;
    let later = push_later(&server).await;

    // The journal is read again as after a restart, by a collection, and by a rebuild.
    let cluster = admin.member.cluster();
    let bucket = cluster.bucket().unwrap();
    bucket.finished_journals.lock().clear();
    bucket.refresh_due.notify_one();
    until_journals_are_read(&admin).await;
    admin.collect(true).await;
    cluster.backlog().unwrap().flush_journal().await;
    assert!(!admin.dots(&earlier).is_empty() && admin.dots(&later).is_empty());

    let (rebuilt, _) = admin.lose_all_nodes().rebuild().await;
    assert!(!rebuilt.dots(&earlier).is_empty() && rebuilt.dots(&later).is_empty());
}
