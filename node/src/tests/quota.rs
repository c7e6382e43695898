//! Per-node quotas of cluster caches.

use attic_store::PathInfo;

use crate::api::CachePatch;
use crate::caches::publish::Arrival;
use crate::caches::publish_error::PublishError;
use crate::service::caches::patch_cache;
use crate::tests::lifetimes::{main_cache, pair};
use crate::tests::world::{noise, until};

/// Row G7: each node sets its own quota, regardless of cache ownership. It limits pushes, not
/// replicas.
#[tokio::test(flavor = "multi_thread")]
async fn g7_a_quota_is_the_nodes_own_and_bounds_no_copies() {
    let (one, two, id) = pair().await;
    let set = |quota: u64, priority: Option<i32>| {
        let patch = CachePatch {
            quota: Some(quota),
            priority,
            ..CachePatch::default()
        };
        two.work(move |services| {
            let patched = patch_cache(services, &main_cache(), &patch);
            patched.map(|cache| cache.settings.quota)
        })
    };
    assert_eq!(set(5000, None).await.unwrap(), Some(5000));
    let refused = set(6000, Some(7)).await;
    assert!(refused.is_err(), "the priority is the cluster's");
    let at_one = one.services.local.caches.find("main").unwrap();
    assert_eq!(at_one.settings.quota, None);

    let (hash, _) = one.publish("main", 1, noise("copied", 10_000)).await;
    let said = || two.mesh().view.path(id, &hash);
    until("the other knows of it", || said().is_some()).await;
    let copied = said().unwrap().info;
    two.publish_by(
        "main",
        1,
        noise("copied", 10_000),
        move |services, cache, _| {
            assert!(services.local.publisher.keep(cache, copied).unwrap());
        },
    )
    .await;
    let held = said().unwrap().info;
    two.publish_by(
        "main",
        2,
        noise("pushed", 1000),
        move |services, cache, info| {
            let outcomes =
                services
                    .local
                    .publisher
                    .publish(cache, vec![info.clone()], Arrival::Pushed);
            assert!(
                matches!(outcomes[..], [Err(PublishError::Quota(_, 5000))]),
                "{outcomes:?}"
            );
            // Rejected or duplicate entries must not free up quota.
            let wrong = PathInfo {
                nar_size: 1,
                ..held.clone()
            };
            let infos = vec![wrong, held.clone(), held, info];
            let outcomes = services
                .local
                .publisher
                .publish(cache, infos, Arrival::Pushed);
            assert!(outcomes.iter().all(Result::is_err), "{outcomes:?}");
        },
    )
    .await;
}
