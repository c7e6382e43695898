//! Tests that a path counts as lost only if no copy is left, and is then reported.

use http_body_util::BodyExt;
use serde_json::json;

use crate::jobs::copies::lost::{count_lost, lost_paths};
use crate::tests::lifetimes::pair;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

async fn count(member: &TestMember) -> u64 {
    let cluster = member.cluster();
    let counted = member.run_blocking(move |_| {
        count_lost(&cluster.member);
        lost_paths(&cluster.member).count
    });
    counted.await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_is_lost_when_its_only_holder_is_revoked_and_not_while_that_is_off() {
    let (admin, laptop, id) = pair().await;
    let contents = noise("only there", 1000);
    let (hash, _) = laptop.publish("main", 1, contents.clone()).await;
    admin.publish("main", 2, noise("here", 1000)).await;
    admin.until_known(id, &hash).await;
    let path = laptop.row("main", &hash).unwrap().info.path;
    let revoke = format!("/peers/{}/revoke", laptop.id());
    laptop.stop().await;
    assert_eq!(count(&admin).await, 0);

    let reply = admin.post(&revoke, json!({})).await;
    let named = json!([{ "cache": "main", "path": path }]);
    assert_eq!(reply["without_copy"]["paths"], named);
    admin.publish("main", 1, contents).await;
    assert_eq!(count(&admin).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_that_was_just_delivered_is_no_miss_when_its_holder_has_gone() {
    let (holder, member, id) = pair().await;
    let (hash, announced) = holder.publish("main", 1, noise("read", 3_000_000)).await;
    member.until_known(id, &hash).await;
    assert_eq!(member.get_narinfo(hash).await.status(), 200);
    let body = member.get_nar("main", &announced).await.into_body();
    body.collect().await.unwrap();
    drop(holder);
    until("the holder is gone", || {
        member.cluster().context.connected().is_empty()
    })
    .await;
    assert_eq!(member.get_narinfo(hash).await.status(), 200);
}
