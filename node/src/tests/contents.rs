//! Tests that all operations agree on what a cache contains.

use attic_p2p::record::RemovalReason;
use attic_store::record::Pin;
use attic_store::{StorePath, StorePathHash};
use hyper::Method;
use serde_json::json;

use crate::auth::Caller;
use crate::caches::SharedCache;
use crate::caches::publish::{PathArrival, PushAndUseTimes};
use crate::caches::removals::{QuarantineTimes, QuarantinedVersions};
use crate::service::caches::browse::{describe_path, find_same_name, search};
use crate::sys::clock::unix_now;
use crate::tests::member::TestMember;

#[tokio::test(flavor = "multi_thread")]
async fn a_path_is_found_until_its_removal_is_in_the_log() {
    let member = founder().await;
    publish(&member, 1, &[]).await;
    let id = member.cache_id("main");
    member.until_known(id, &hash(1)).await;
    let cache = member.cache("main");
    let local = &member.services.local;
    local.store.remove(&cache.name, &[hash(1)]).unwrap();
    member.cluster().member.finder.hide(id, &[hash(1)]);

    let found = search(&member.services, &Caller::Anonymous, &cache, "file", None);
    assert_eq!(found.unwrap().paths.len(), 1);
    let page = local.contents(&cache).page(None, 10).unwrap();
    assert_eq!(page.paths.len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stored_path_is_a_namesake_before_it_is_announced() {
    let member = founder().await;
    let stored = member.publish_by("main", 1, vec![1], |services, cache, info| {
        let times = PushAndUseTimes {
            pushed_at: unix_now(),
            used_at: unix_now(),
        };
        let publisher = &services.local.publisher;
        assert!(
            publisher
                .keep(cache, info, (times, None), |_| true)
                .unwrap()
        );
    });
    stored.await;
    let found = find_same_name(&member.services, &member.cache("main"), &path(2));
    assert_eq!(found.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_copy_that_fails_its_checks_does_not_hold_back_its_batch() {
    let member = TestMember::start().await;
    let stored = member.publish_by("main", 1, vec![1], |services, cache, info| {
        let times = PushAndUseTimes {
            pushed_at: unix_now(),
            used_at: unix_now(),
        };
        let mut wrong = info.clone();
        wrong.path = path(2);
        wrong.nar_size += 1;
        let copies = vec![(wrong, times), (info, times)];
        let publisher = &services.local.publisher;
        let kept = publisher.keep_all(cache, copies, None, |_, _| true);
        assert!(matches!(kept[..], [Err(_), Ok(true)]), "{kept:?}");
    });
    stored.await;
    assert!(member.row("main", &hash(1)).is_some());
    assert!(member.row("main", &hash(2)).is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_withheld_path_still_has_its_references_and_its_last_use() {
    let member = TestMember::start().await;
    publish(&member, 1, &[]).await;
    publish(&member, 2, &[1]).await;
    let cache = member.cache("main");
    let local = &member.services.local;
    local.store.withhold(&member.row("main", &hash(2)).unwrap());

    let report = describe_path(&member.services, &Caller::Admin, &cache, hash(1)).unwrap();
    assert_eq!(report.details.lifetime.referrers, [path(2)]);
    assert!(local.contents(&cache).last_use(&hash(2)).unwrap() > 0);
}

/// A node that leaves its cluster saves the quarantines, without listing their paths as removed.
#[tokio::test(flavor = "multi_thread")]
async fn a_quarantine_in_a_local_cache_is_a_removal_until_the_path_is_pushed() {
    let member = TestMember::start().await;
    let cache = member.cache("main");
    let local = &member.services.local;
    let quarantines = QuarantineTimes::from([(hash(1), unix_now())]);
    local
        .removals
        .add_quarantines(&cache.name, &quarantines, &QuarantinedVersions::new())
        .unwrap();
    let removal = || local.contents(&cache).removal(&hash(1)).unwrap();
    assert_eq!(removal(), Some(RemovalReason::Quarantine));
    assert!(local.contents(&cache).is_barred_from_stores(&hash(1)));

    publish(&member, 1, &[]).await;
    assert_eq!(removal(), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pin_of_a_shared_cache_resolves_only_while_the_cache_has_its_path() {
    let member = founder().await;
    let cache = SharedCache::from_cache(&member.cache("main")).unwrap();
    let pin = Pin {
        cache: cache.name.clone(),
        name: "app".to_owned(),
        path: path(1),
        keep: 1,
        created_at: unix_now(),
        published: true,
    };
    let cluster = member.cluster();
    let pinned = member.run_blocking(move |_| cluster.member.retention.pin(&cache, &pin, None));
    pinned.await.unwrap();
    let resolve = || member.node.request(Method::GET, "/main/pins/app").admin();
    resolve().send().await.expect(404);

    publish(&member, 1, &[]).await;
    resolve().send().await.expect(200);
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_closure_leaves_no_other_closure_with_a_hole() {
    let member = TestMember::start().await;
    // 9 is not in the cache.
    let graph: [(u8, &[u8]); 5] = [(1, &[1, 2, 9]), (2, &[3]), (3, &[2]), (4, &[3]), (5, &[])];
    for (number, references) in graph {
        publish(&member, number, references).await;
    }
    let cases: [(&[u8], &[u8]); 4] = [
        (&[1], &[1]),
        (&[1, 4], &[1, 2, 3, 4]),
        (&[2], &[2]),
        (&[5], &[5]),
    ];
    for (roots, expected) in cases {
        let hashes: Vec<_> = roots.iter().copied().map(hash).collect();
        let request = json!({ "paths": hashes, "closure": true, "dry_run": true });
        let reply = member.post("/caches/main/remove", request).await;
        let expected: Vec<_> = expected.iter().copied().map(path).collect();
        assert_eq!(reply["removed"], json!(expected), "{roots:?}");
    }
}

async fn founder() -> TestMember {
    let member = TestMember::start().await;
    member.post("/cluster/init", json!({})).await;
    member
}

async fn publish(member: &TestMember, number: u8, references: &[u8]) {
    let references = references.iter().copied().map(path).collect();
    let published = member.publish_by("main", number, vec![number], |services, cache, mut info| {
        info.references = references;
        let publisher = &services.local.publisher;
        let results = publisher.publish(cache, vec![info], PathArrival::Pushed, None);
        assert!(results[0].is_ok(), "{results:?}");
    });
    published.await;
}

fn hash(number: u8) -> StorePathHash {
    StorePathHash::from_bytes([number; 20])
}

fn path(number: u8) -> StorePath {
    StorePath::new(hash(number), "file").unwrap()
}
