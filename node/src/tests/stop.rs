//! Tests what a stopping node counts as copied.

use serde_json::json;

use crate::jobs::copies::stop::StopHandover;
use crate::tests::member::TestMember;
use crate::tests::world::noise;

#[tokio::test(flavor = "multi_thread")]
async fn a_promise_in_a_reply_counts_before_its_record_arrives() {
    let pusher = TestMember::with(&[("mesh.replicas", "2")]).await;
    let peer = TestMember::start().await;
    pusher.post("/cluster/init", json!({})).await;
    pusher.admit(&peer, "*", &["*"]).await;
    let id = pusher.cache_id("main");
    peer.until_signer(id).await;

    let busy = peer.block_copies().await;
    let contents = noise("pushed", 1000);
    let (hash, _) = pusher.publish("main", 1, contents.clone()).await;
    pusher.until_known(id, &hash).await;
    peer.until_known(id, &hash).await;

    // Without its tasks, the pusher still gets replies, but neither applies records nor serves chunks.
    let cluster = pusher.cluster();
    cluster.context.tasks.shutdown().await;
    peer.store_copy("main", 1, contents).await;
    let start = || StopHandover::new(&cluster.member, &cluster.promiser);
    let mut handover = start();
    drop(busy);
    handover.run().await;

    assert_eq!(handover.count_sole_paths().await, 0);
    assert_eq!(start().count_sole_paths().await, 1);
}
