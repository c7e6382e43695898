//! Tests that a push plan names each version of a path whose push would lift a quarantine.

use attic_store::StorePathHash;
use serde_json::json;

use crate::api::PushPlanReply;
use crate::caches::announced_nar::AnnouncedNar;
use crate::tests::lifetimes::pair;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

async fn is_quarantined(member: &TestMember, hash: StorePathHash, build: &AnnouncedNar) -> bool {
    let paths = json!([{ "hash": hash, "nar_hash": build.nar }]);
    let plan = json!({ "cache": "main", "paths": paths, "dry_run": true });
    let session: PushPlanReply = member.node.post("push", &plan).await;
    session.quarantined == [hash] && session.quarantined_at.contains_key(&hash)
}

/// Quarantines a path, and pushes another build of it. Returns the bad build and the clean one.
async fn rebuild(member: &TestMember) -> (StorePathHash, AnnouncedNar, AnnouncedNar) {
    let (hash, bad) = member.publish("main", 1, noise("bad", 1000)).await;
    let removal = json!({ "paths": [hash], "quarantine": true });
    member.post("/caches/main/remove", removal).await;
    let (_, clean) = member.publish("main", 1, noise("clean", 1000)).await;
    (hash, bad, clean)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_clean_build_does_not_lift_the_quarantine_of_the_bad_one_on_any_member() {
    let (admin, member, id) = pair().await;
    let (hash, bad, clean) = rebuild(&admin).await;
    for member in [&admin, &member] {
        until("the clean build is known", || {
            let record = member.cluster().context.view.path(id, &hash);
            record.is_some_and(|record| record.info.nar_hash == clean.nar)
        })
        .await;
        assert!(is_quarantined(member, hash, &bad).await);
        assert!(!is_quarantined(member, hash, &clean).await);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_without_a_cluster_remembers_a_quarantine_after_a_restart() {
    let node = TestMember::start().await;
    let (hash, bad, clean) = rebuild(&node).await;
    let node = node.restart().await;
    assert!(is_quarantined(&node, hash, &bad).await);
    assert!(!is_quarantined(&node, hash, &clean).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantine_outlasts_its_cluster_and_reaches_the_members_of_the_next() {
    let admin = TestMember::start().await;
    admin.post("/cluster/init", json!({})).await;
    let (hash, bad) = admin.publish("main", 1, noise("bad", 1000)).await;
    let removal = json!({ "paths": [hash], "quarantine": true });
    admin.post("/caches/main/remove", removal).await;
    admin.post("/cluster/refound", json!({})).await;

    let newcomer = TestMember::start().await;
    admin.admit(&newcomer, "*", &["*"]).await;
    for member in [&admin, &newcomer] {
        assert!(is_quarantined(member, hash, &bad).await);
    }
}
