//! Per-node quotas of cluster caches.

use attic_store::PathInfo;

use crate::api::CachePatch;
use crate::caches::publish::PathArrival;
use crate::caches::publish_error::PublishError;
use crate::service::caches::manage::patch_cache;
use crate::tests::lifetimes::{main_cache, pair};
use crate::tests::world::noise;

/// Each node sets its own quota, regardless of cache ownership. It limits pushes, not replicas.
#[tokio::test(flavor = "multi_thread")]
async fn a_quota_is_the_nodes_own_and_bounds_no_copies() {
    let (one, two, id) = pair().await;
    let set = |quota: u64, priority: Option<i32>| {
        let patch = CachePatch {
            quota: Some(quota),
            priority,
            ..CachePatch::default()
        };
        two.run_blocking(move |services| {
            let patched = patch_cache(services, &main_cache(), &patch);
            patched.map(|cache| cache.settings.quota)
        })
    };
    assert_eq!(set(5000, None).await.unwrap(), Some(5000));
    let refused = set(6000, Some(7)).await;
    assert!(refused.is_err(), "the priority is the cluster's");
    let at_one = one.cache("main");
    assert_eq!(at_one.settings.quota, None);

    let (hash, _) = one.publish("main", 1, noise("copied", 10_000)).await;
    two.until_known(id, &hash).await;
    two.store_copy("main", 1, noise("copied", 10_000)).await;
    let record = two.cluster().context.view.path(id, &hash).unwrap().info;
    let contents = noise("pushed", 1000);
    two.publish_by("main", 2, contents, move |services, cache, info| {
        let publisher = &services.local.publisher;
        let outcomes = publisher.publish(cache, vec![info.clone()], PathArrival::Pushed, None);
        assert!(
            matches!(outcomes[..], [Err(PublishError::Quota(_, 5000))]),
            "{outcomes:?}"
        );
        // Rejected or duplicate entries must not free up quota.
        let wrong = PathInfo {
            nar_size: 1,
            ..record.clone()
        };
        let infos = vec![wrong, record.clone(), record, info];
        let outcomes = publisher.publish(cache, infos, PathArrival::Pushed, None);
        assert!(outcomes.iter().all(Result::is_err), "{outcomes:?}");
    })
    .await;
}
