//! Tests backlogs of paths to announce and copy that far exceed the queues and pages, which are small in tests.

use attic_store::StorePathHash;
use serde_json::json;

use crate::api::CopyShortageCause;
use crate::jobs::copies::shortfalls::find_shortfalls;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

const PATHS: u8 = 100;

async fn start() -> TestMember {
    TestMember::with(&[("mesh.replicas", "2")]).await
}

async fn publish_all(member: &TestMember) {
    for number in 0..PATHS {
        member
            .publish("main", number, noise(&number.to_string(), 100))
            .await;
    }
}

async fn until_copied(from: &TestMember, to: &TestMember) {
    let id = from.cache_id("main");
    let is_copied = |number| {
        let hash = StorePathHash::from_bytes([number; 20]);
        to.shared(&id)
            .is_some_and(|cache| to.row(cache.name.as_str(), &hash).is_some())
    };
    until("all copies", || (0..PATHS).all(is_copied)).await;
    let member = from.cluster().member.clone();
    until("all copies to be known", || {
        find_shortfalls(&member).under_replicated == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn every_path_of_a_full_cache_is_announced_and_copied_across_a_restart() {
    let one = start().await;
    let two = start().await;
    publish_all(&one).await;
    one.post("/cluster/init", json!({})).await;
    assert!(one.cluster().member.announcer.estimate_unpaged_paths() > 0);
    let one = one.restart().await;
    one.admit(&two, "*", &[]).await;
    until_copied(&one, &two).await;
    let announcer = one.cluster().member.announcer.clone();
    until("an empty outbox", || {
        announcer.estimate_unpaged_paths() == 0 && announcer.count_pending() == 0
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_burst_of_pushes_that_overflows_the_queue_is_copied() {
    let one = start().await;
    let two = start().await;
    one.admit(&two, "*", &[]).await;
    publish_all(&one).await;
    until_copied(&one, &two).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_that_no_member_takes_are_counted() {
    let small = [("store.size-cap", "2 MiB"), ("store.pack-size", "1 MiB")];
    let one = start().await;
    let two = TestMember::with(&small).await;
    one.publish("main", 1, noise("too large", 3 << 20)).await;
    one.admit(&two, "*", &[]).await;
    let status = || crate::service::status::overview::cluster_summary(&one.services).unwrap();
    // Until the new member has announced itself, the reason is that there is none.
    until("the reason", || {
        status().copies_lack_because == Some(CopyShortageCause::NoRoom)
    })
    .await;
    assert_eq!(status().paths_with_one_copy, 1);
    assert!(!status().one_copy_is_on_server);
    assert_eq!(status().paths_lacking_copies, 1);
    assert_eq!(two.cluster().context.exchange.traffic().total().received, 0);
}
