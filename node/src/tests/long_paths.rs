//! Paths with too many references for one record, like the `system-path` of a NixOS system.

use std::collections::BTreeSet;

use attic_store::bucket::memory::MemoryBucket;
use attic_store::{PathInfo, StorePath, StorePathHash};
use serde_json::json;

use crate::caches::Cache;
use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::publish::PathArrival;
use crate::cluster::network::query::{PeerQuery, PeerReply};
use crate::cluster::network::request::{LookUpPaths, PeerRequest};
use crate::service::Services;
use crate::tests::bucket::{TestKeeper, fetch};
use crate::tests::member::TestMember;
use crate::tests::world::{noise, numbered_hash, until};

pub(super) fn references(count: u32) -> BTreeSet<StorePath> {
    let name = "a-package-of-a-usual-name-1.2.3";
    let reference = |number| StorePath::new(numbered_hash(number), name).unwrap();
    (0..count).map(reference).collect()
}

impl TestMember {
    /// Publishes a path with `count` references.
    pub(super) async fn publish_referring(
        &self,
        cache: &str,
        count: u32,
    ) -> (StorePathHash, AnnouncedNar) {
        let publish = move |services: &Services, cache: &Cache, info: PathInfo| {
            let references = references(count);
            let info = PathInfo { references, ..info };
            let publisher = &services.local.publisher;
            let outcomes = publisher.publish(cache, vec![info], PathArrival::Pushed, None);
            assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        };
        self.publish_by(cache, 2, noise("many", 1000), publish)
            .await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_path_is_replicated_and_removed_everywhere() {
    for (name, count) in [("main", 1_000), ("main", 15_000), ("vault", 1_500)] {
        let one = TestMember::with(&[("mesh.replicas", "2")]).await;
        let two = TestMember::start().await;
        one.admit(&two, "*", &["*"]).await;
        let create = json!({ "name": "vault", "settings": { "public": false } });
        one.post("/caches", create).await;
        two.until_signer(one.cache_id(name)).await;

        let (hash, _) = one.publish_referring(name, count).await;
        until("there is a copy", || two.row(name, &hash).is_some()).await;
        assert!(two.row(name, &hash).unwrap().info.references == references(count));

        two.until_known(one.cache_id(name), &hash).await;
        let remove = json!({ "paths": [hash], "force": false, "dry_run": false });
        two.post(&format!("/caches/{name}/remove"), remove).await;
        until("it is gone", || one.row(name, &hash).is_none()).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_replies_to_a_query_for_a_long_path() {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.admit(&two, "*", &[]).await;
    let (hash, announced) = one.publish_referring("main", 15_000).await;
    one.until_known(announced.cache, &hash).await;
    // Only the first fits into the reply.
    let cache = announced.cache;
    let hashes = vec![hash; 3];
    let reply = two
        .send_query(&one, PeerQuery::Paths { cache, hashes })
        .await;
    let records = PeerReply::decode(&reply)
        .and_then(LookUpPaths::response)
        .unwrap();
    assert_eq!(records.len(), 1);
    assert!(records[0].info.references == references(15_000));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_long_path_is_restored_from_the_bucket() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let (hash, announced) = keeper.member.publish_referring("main", 1_500).await;
    keeper.until_durable_in("main", hash).await;
    let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
    let record = rebuilt
        .member
        .cluster()
        .context
        .view
        .path(announced.cache, &hash);
    assert!(record.unwrap().info.references == references(1_500));
    fetch(&rebuilt.member, &announced).await.unwrap();
}
