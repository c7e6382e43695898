//! Tests a node's responses in the first moments after its start. Uses full nodes on loopback.

use std::time::Duration;

use attic_store::StorePathHash;
use hyper::{Method, StatusCode};
use serde_json::json;
use tokio::time::timeout;

use crate::cluster::slot::ClusterSlot;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

/// Regression: cluster paths were 404 for up to 500 ms after startup while `/readyz` returned 200.
/// Nix caches a 404 for an hour.
#[tokio::test(flavor = "multi_thread")]
async fn a_path_of_the_cluster_is_found_from_the_first_request_on() {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.admit(&two, "*", &[]).await;
    let (hash, _) = one.publish("main", 1, noise("start", 50_000)).await;
    until("it remembers where the other one is", || {
        !two.cluster().context.members.files.peers().is_empty()
    })
    .await;
    let two = two.restart().await;
    assert_eq!(two.get_narinfo(hash).await.status(), StatusCode::OK);

    let two = two.restart().await;
    until("it is ready", || two.services.is_ready()).await;
    assert_eq!(
        two.cluster().context.network.peers().len(),
        1,
        "ready means connected"
    );
    assert_eq!(two.get_narinfo(hash).await.status(), StatusCode::OK);
    let absent = StorePathHash::from_bytes([9; 20]);
    assert_eq!(
        two.get_narinfo(absent).await.status(),
        StatusCode::NOT_FOUND
    );
}

/// Regression: while the cluster was loading, these requests succeeded, and changed only this node's store.
#[tokio::test(flavor = "multi_thread")]
async fn commands_and_pushes_are_refused_until_the_cluster_has_started() {
    let member = TestMember::start().await;
    member.post("/cluster/init", json!({})).await;
    let (hash, _) = member.publish("main", 1, noise("start", 1000)).await;
    let cluster = member.cluster();
    member.services.set_starting();

    let removal = json!({ "paths": [hash], "force": false, "dry_run": false });
    let narinfo = format!("/main/{hash}.narinfo");
    let requests = [
        (Method::POST, "/_node/v1/caches/main/remove"),
        (Method::PUT, "/_node/v1/caches/main/pins/release"),
        (Method::GET, "/_node/v1/caches/main/pins"),
        (Method::DELETE, "/_node/v1/caches/main"),
        (Method::POST, "/_node/v1/caches"),
        (Method::GET, "/_node/v1/cluster"),
        (Method::POST, "/_node/v1/push"),
        (Method::DELETE, "/_api/v1/cache-config/main"),
        (Method::PUT, narinfo.as_str()),
    ];
    for (method, target) in requests {
        let reply = member.node.request(method, target).admin().send().await;
        reply.expect_text(503, "still starting");
    }
    let status = member.node.api(Method::GET, "status");
    status.send().await.expect(200);
    assert!(member.is_here("main", &hash));

    member.services.set_cluster(Some(cluster));
    let reply = member.post("/caches/main/remove", removal).await;
    assert_eq!(reply["shared"], true);
}

/// A node serves local paths while its cluster starts.
#[tokio::test(start_paused = true)]
async fn requests_wait_for_the_startup_outcome() {
    let current = ClusterSlot::<()>::default();
    assert!(!current.is_starting() && current.get_once_started().await.is_none());
    current.set_starting();
    assert!(current.is_starting());
    let waited = timeout(Duration::from_secs(5), current.get_once_started()).await;
    assert!(waited.is_err());
    current.set(None);
    assert!(!current.is_starting() && current.get_once_started().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_slow_start_delays_requests_by_seconds_in_total() {
    let current = ClusterSlot::<()>::default();
    current.set_starting();
    let requests = async {
        for _ in 0..3 {
            assert!(current.get_once_started().await.is_none());
        }
    };
    assert!(timeout(Duration::from_secs(10), requests).await.is_ok());
    assert!(current.is_starting());
}
