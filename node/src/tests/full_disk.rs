//! Tests that the records of other members take effect on a full disk, and are written once there is space.

use hyper::Method;
use serde_json::json;

use crate::cluster::network::path_version::PathVersion;
use crate::tests::lifetimes::pair;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

fn has_unwritten(member: &TestMember) -> bool {
    member
        .cluster()
        .context
        .view
        .replica()
        .log()
        .has_unwritten()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_quarantine_arrives_and_is_written_later() {
    let (admin, member, id) = pair().await;
    let (bad, _) = member.publish("main", 1, noise("bad", 1000)).await;
    admin.until_known(id, &bad).await;
    member.set_disk_full(true);
    let removal = json!({ "paths": [bad], "quarantine": true });
    admin.post("/caches/main/remove", removal).await;
    until("the path is deleted", || member.row("main", &bad).is_none()).await;
    assert_eq!(member.get_narinfo(bad).await.status(), 404);
    assert!(has_unwritten(&member));

    member.set_disk_full(false);
    until("the news is written", || !has_unwritten(&member)).await;
    admin.stop().await;
    let member = member.restart().await;
    let view = &member.cluster().context.view;
    assert!(view.directory().quarantined_at(id, bad).is_some());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_revocation_arrives() {
    let (admin, member, _) = pair().await;
    let thief = TestMember::start().await;
    admin.admit(&thief, "*", &["*"]).await;
    let is_connected = || member.cluster().context.is_connected(&thief.id());
    until("all are connected", is_connected).await;
    member.set_disk_full(true);
    admin
        .post(&format!("/peers/{}/revoke", thief.id()), json!({}))
        .await;
    until("the thief is shut out", || !is_connected()).await;
    assert!(
        member
            .cluster()
            .context
            .view
            .directory()
            .is_revoked(thief.id())
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_pin_guards_its_path_and_other_paths_can_be_removed() {
    let (admin, member, id) = pair().await;
    member.set_disk_full(true);
    let (pinned, _) = admin.publish("main", 1, noise("pinned", 1000)).await;
    let (other, _) = admin.publish("main", 2, noise("other", 1000)).await;
    member.until_known(id, &other).await;
    let pin = json!({ "path": admin.row("main", &pinned).unwrap().info.path });
    admin
        .node
        .call(Method::PUT, "caches/main/pins/release", &pin)
        .await
        .expect(200);
    until("the pin has arrived", || {
        !member
            .cluster()
            .context
            .view
            .directory()
            .pins(id)
            .is_empty()
    })
    .await;

    let reply = member
        .post("/caches/main/remove", json!({ "paths": [pinned] }))
        .await;
    assert_eq!(reply["pinned"][0]["pin"], "release");
    member
        .post("/caches/main/remove", json!({ "paths": [other] }))
        .await;
    until("the removal has spread", || {
        admin.row("main", &other).is_none()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn no_promise_relies_on_a_record_that_is_only_in_memory() {
    let (admin, member, id) = pair().await;
    member.set_disk_full(true);
    let contents = noise("copied", 1000);
    let (hash, _) = admin.publish("main", 1, contents.clone()).await;
    member.until_known(id, &hash).await;
    member.store_copy("main", 1, contents).await;
    let build = PathVersion::of(&member.row("main", &hash).unwrap().info);
    let promise = async || {
        let cache = member.shared(&id).unwrap();
        let cluster = member.cluster();
        let promised =
            member.run_blocking(move |_| cluster.member.promises.promise(&cache, &[build]));
        promised.await.unwrap().0
    };
    assert_eq!(promise().await, []);
    member.set_disk_full(false);
    assert_eq!(promise().await, [build]);
}
