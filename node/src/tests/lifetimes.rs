//! Path retention and expiry in a cluster.

use std::time::Duration;

use attic_p2p::copies::SweepDepth;
use attic_p2p::ids::CacheId;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::Record;
use attic_store::record::Pin;
use attic_store::{CacheName, StorePath, StorePathHash};
use serde_json::json;

use crate::api::{CachePatch, RetentionPeriod};
use crate::caches::SharedCache;
use crate::cluster::paths::retention::RetentionReason;
use crate::jobs::gc::retention::{ExpireOptions, expire};
use crate::service::caches::manage::patch_cache;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

const HOUR: u64 = 60 * 60;

pub(super) fn main_cache() -> CacheName {
    "main".parse().unwrap()
}

/// Two members that may write the cache `main`.
pub(super) async fn pair() -> (TestMember, TestMember, CacheId) {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.post("/cluster/init", json!({})).await;
    one.admit(&two, "*", &["*"]).await;
    let id = one.cache_id("main");
    two.until_signer(id).await;
    (one, two, id)
}

impl TestMember {
    async fn set_period(&self, seconds: u64) {
        self.run_blocking(move |services| {
            let patch = CachePatch {
                retention_period: Some(RetentionPeriod::Period(seconds)),
                ..CachePatch::default()
            };
            crate::service::caches::manage::patch_cache(services, &main_cache(), &patch).unwrap();
        })
        .await;
    }

    /// The reasons why expiry is suspended on this node, if any.
    async fn expiry_suspensions(&self) -> Vec<String> {
        let order = ExpireOptions {
            dry_run: true,
            by_turn: false,
        };
        let expired =
            self.run_blocking(move |services| expire(&services.jobs, order, Some(Duration::ZERO)));
        let suspensions = expired.await.unwrap().blocked.into_iter();
        suspensions.map(|suspension| suspension.why).collect()
    }
}

/// Simulates a node that was offline until the removal records were dropped.
#[tokio::test(flavor = "multi_thread")]
async fn unannounced_paths_are_pruned_unless_pinned() {
    let (one, two, id) = pair().await;
    let (hash, _) = two.publish("main", 1, noise("announced", 1000)).await;
    let is_announced = |hash| one.cluster().context.view.is_announced(id, &hash);
    until("the other path is announced", || is_announced(hash)).await;
    let row = two.row("main", &hash).unwrap();
    let [pinned, unpinned] = [8, 9].map(|byte| StorePathHash::from_bytes([byte; 20]));
    two.run_blocking(move |services| {
        for hash in [pinned, unpinned] {
            let mut row = row.clone();
            row.info.path = StorePath::new(hash, "file").unwrap();
            services.local.store.publish(vec![row]).unwrap();
        }
        let cluster = services.cluster.get().unwrap();
        let cache = services.local.caches.find("main").unwrap();
        let pin = Pin {
            cache: main_cache(),
            name: "release".to_owned(),
            path: StorePath::new(pinned, "file").unwrap(),
            keep: 1,
            created_at: 7,
            published: false,
        };
        let shared = SharedCache::from_cache(&cache).unwrap();
        cluster.member.retention.pin(&shared, &pin, None).unwrap();
        cluster.member.planner.sweep(SweepDepth::Records).unwrap();
    })
    .await;
    assert!(two.is_here("main", &pinned) && !two.is_here("main", &unpinned));
    until("it is announced again", || is_announced(pinned)).await;
    assert!(!is_announced(unpinned));
}

/// `keep_references` is a cluster setting that every node applies.
#[tokio::test(flavor = "multi_thread")]
async fn references_are_kept_until_the_setting_is_disabled() {
    let (one, two, id) = pair().await;
    one.set_period(100 * HOUR).await;
    let (root, _) = two.publish("main", 1, noise("root", 1000)).await;
    let (leaf, _) = two.publish("main", 2, noise("leaf", 1000)).await;
    let mut rows = [leaf, root].map(|hash| two.row("main", &hash).unwrap());
    let [leaf_row, root_row] = &mut rows;
    root_row.info.references.insert(leaf_row.info.path.clone());
    // As if it had been pushed long ago.
    leaf_row.published_at = 1000;
    two.services.local.store.publish(rows.into()).unwrap();
    for keep_references in [true, false] {
        let patch = CachePatch {
            keep_references: Some(keep_references),
            ..CachePatch::default()
        };
        let set = async |member: &TestMember| {
            let patch = patch.clone();
            let set = member
                .run_blocking(move |services| patch_cache(services, &main_cache(), &patch).is_ok());
            set.await
        };
        assert!(!set(&two).await, "the other made the cache");
        assert!(set(&one).await);
        until("the setting is known", || {
            let cache = two.shared(&id).unwrap();
            let settings = &cache.settings;
            settings.keep_references == keep_references
                && settings.retention_period == Some(100 * HOUR)
        })
        .await;
        let is_needed = two.run_blocking(move |services| {
            let retention = &services.cluster.get().unwrap().member.retention;
            retention.invalidate_path_sets();
            let cache = services.local.caches.find_shared(&id).unwrap();
            let needed = retention.is_needed_here(&cache, &leaf, RetentionReason::Use);
            needed.unwrap()
        });
        assert_eq!(is_needed.await, keep_references);
    }
}

/// A read counts even if the copy is evicted before the read is announced.
#[tokio::test(flavor = "multi_thread")]
async fn a_read_of_an_evicted_copy_is_announced() {
    let (one, two, id) = pair().await;
    let contents = noise("read", 1000);
    let (hash, _) = one.publish("main", 1, contents.clone()).await;
    two.until_known(id, &hash).await;
    one.set_period(100 * HOUR).await;
    // As if it had been pushed long ago.
    let mut record = one.cluster().context.view.path(id, &hash).unwrap();
    record.used_at = UnixTime(1000);
    one.append(vec![Record::Path(record)]).await;
    until("both know that", || {
        let known = two.cluster().context.view.path(id, &hash);
        let cache = two.shared(&id).unwrap();
        known.is_some_and(|record| record.used_at == UnixTime(1000))
            && cache.settings.retention_period == Some(100 * HOUR)
    })
    .await;
    let read_at = crate::sys::clock::unix_now();
    let cluster = two.cluster();
    let cache = two.cache("main");
    two.store_copy("main", 1, contents).await;
    two.run_blocking(move |services| {
        // Evict the copy before the read is announced.
        cluster.member.retention.save_use(&cache.name, &hash);
        services.local.store.remove(&cache.name, &[hash]).unwrap();
        assert_eq!(cluster.context.view.touched_at(id, &hash), UnixTime(0));
        cluster
            .member
            .retention
            .announce_touches(|_, _| true)
            .unwrap();
    })
    .await;
    until("the other knows that it was read", || {
        one.cluster().context.view.touched_at(id, &hash).0 > read_at
    })
    .await;
    let evicted = two.cluster().member.retention.unstored_uses.lock().len();
    assert_eq!(evicted, 0);
}

/// Reads are not announced without a retention period, so after setting one, expiry waits until they are.
#[tokio::test(flavor = "multi_thread")]
async fn nothing_expires_by_a_period_that_is_new() {
    let (one, two, id) = pair().await;
    one.set_period(100 * HOUR).await;
    let seen = |member: &TestMember| {
        let cache = member.shared(&id).unwrap();
        cache.settings.period_seen.map(|seen| seen.seconds)
    };
    for member in [&one, &two] {
        until("the period is met", || seen(member) == Some(100 * HOUR)).await;
        let why = member.expiry_suspensions().await;
        assert!(why.len() == 1 && why[0].contains("is new"), "{why:?}");
    }
    let caches = &one.services.local.caches;
    let see = |seconds, at| caches.record_period(&main_cache(), seconds, at).unwrap();
    // Backdate when the period was first seen.
    see(1, 5);
    assert_eq!(see(100 * HOUR, 10), 10);
    assert_eq!(see(100 * HOUR, 20), 10, "it was known");
    assert_eq!(one.expiry_suspensions().await, [""; 0]);
    // A first-seen time from a clock that ran ahead must not persist.
    assert_eq!(see(100 * HOUR, 9), 9);
}

/// A huge period means forever.
#[tokio::test(flavor = "multi_thread")]
async fn the_longest_period_there_is_keeps_everything() {
    let (one, _two, id) = pair().await;
    let (hash, _) = one.publish("main", 1, noise("kept", 1000)).await;
    until("it is announced", || {
        one.cluster().context.view.is_announced(id, &hash)
    })
    .await;
    one.set_period(u64::MAX).await;
    let order = ExpireOptions::default();
    let expired =
        one.run_blocking(move |services| expire(&services.jobs, order, Some(Duration::ZERO)));
    assert_eq!(expired.await.unwrap().paths, []);
    assert!(one.is_here("main", &hash));
}
