//! Local names of cluster caches on a node that has its own caches or rejoins.

use std::collections::{BTreeMap, BTreeSet};

use attic_p2p::ids::CacheId;
use attic_store::{CacheName, StorePathHash};
use serde_json::{Value, json};

use crate::api::{CachePatch, JoinReply};
use crate::caches::CacheRegistry;
use crate::config::data_dir::DataDir;
use crate::tests::member::{TestMember, founder_reader_outsider};
use crate::tests::world::{noise, until};

impl TestMember {
    /// Admits a node with full read and write access.
    async fn let_in(&self, other: &Self) -> JoinReply {
        let terms = json!({
            "role": "member", "read": ["*"], "write": ["*"], "expires_seconds": 600, "uses": 1,
        });
        let ticket = self.post("/cluster/invites", terms).await;
        serde_json::from_value(other.post("/cluster/join", ticket).await).unwrap()
    }

    async fn create(&self, name: &str, settings: Value) {
        let create = json!({ "name": name, "settings": settings });
        self.post("/caches", create).await;
    }

    /// Maps local cache names to cluster ids.
    fn names(&self) -> BTreeMap<String, Option<CacheId>> {
        let snapshot = self.services.local.caches.snapshot();
        let names = snapshot.values().map(|cache| {
            let name = cache.name.to_string();
            (name, cache.settings.shared_as)
        });
        names.collect()
    }

    pub(super) fn is_here(&self, name: &str, hash: &StorePathHash) -> bool {
        let name: CacheName = name.parse().unwrap();
        self.services
            .local
            .store
            .path(&name, hash)
            .unwrap()
            .is_some()
    }

    fn sees_path(&self, id: CacheId, hash: &StorePathHash) -> bool {
        self.cluster().context.view.path(id, hash).is_some()
    }

    async fn may_sign(&self, id: CacheId) {
        until("it has the key", || {
            let cache = self.services.local.caches.find_shared(&id);
            cache.is_some_and(|cache| cache.secret.is_some())
        })
        .await;
    }

    async fn remove(&self, name: &str, hash: &StorePathHash) {
        let remove = json!({ "paths": [hash], "force": false, "dry_run": false });
        self.post(&format!("/caches/{name}/remove"), remove).await;
    }
}

fn derived_name(name: &str, id: CacheId) -> String {
    format!("{name}-{}", &id.to_string()[..8])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_whose_name_is_taken_here_is_served_and_written_under_another() {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.post("/cluster/init", json!({})).await;
    one.let_in(&two).await;
    let local = [("foo", true), ("bar", false)];
    for (name, public) in local {
        let own = json!({ "shared": false, "public": public });
        two.create(name, own).await;
    }
    let before = local.map(|(name, _)| two.services.local.caches.find(name).unwrap().public_key());
    for (name, public) in [("foo", true), ("bar", false)] {
        one.create(name, json!({ "public": public })).await;
        let id = one.cache_id(name);
        let here = derived_name(name, one.cache_id(name));
        until("it is there", || {
            two.services.local.caches.find(&here).is_some()
        })
        .await;
        assert_eq!(two.cache_id(&here), id);
        two.may_sign(id).await;
        let cache = two.services.local.caches.find(&here).unwrap();
        let theirs = one.services.local.caches.find(name).unwrap();
        assert_eq!(cache.public_key(), theirs.public_key(), "one key");
        assert_eq!(cache.view().founded_as.unwrap().as_str(), name);
        assert_eq!(theirs.view().founded_as, None);
        let (of_one, _) = one.publish(name, 1, noise(name, 10_000)).await;
        let (of_two, _) = two.publish(&here, 2, noise(&here, 10_000)).await;
        until("each knows what the other pushed", || {
            two.sees_path(id, &of_one) && one.sees_path(id, &of_two)
        })
        .await;
        assert!(!two.is_here(name, &of_two), "nothing goes to its namesake");
    }
    let after = local.map(|(name, _)| two.services.local.caches.find(name).unwrap());
    assert!(after.iter().all(|cache| cache.settings.shared_as.is_none()));
    assert_eq!(after.map(|cache| cache.public_key()), before);
    // Reload from disk, as a restart would.
    let on_disk = CacheRegistry::load(DataDir::new(two.services.local.data.root())).unwrap();
    for (name, _) in local {
        let cache = on_disk.find_shared(&one.cache_id(name)).unwrap();
        assert_eq!(cache.name.as_str(), derived_name(name, one.cache_id(name)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn join_lists_all_readable_caches() {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.post("/cluster/init", json!({})).await;
    for (name, public) in [("a", true), ("b", true), ("vault", false)] {
        one.create(name, json!({ "public": public })).await;
    }
    let reply = one.let_in(&two).await;
    let listed = reply.caches.iter().map(|cache| cache.name.to_string());
    let listed: BTreeSet<String> = listed.collect();
    assert_eq!(listed, ["a", "b", "main", "vault"].map(String::from).into());
}

/// Caches keep their names and contents across repeated rejoins.
#[tokio::test(flavor = "multi_thread")]
async fn a_rejoining_node_keeps_its_caches() {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.post("/cluster/init", json!({})).await;
    one.let_in(&two).await;
    two.create("own", json!({ "public": true })).await;
    two.create("vault", json!({ "public": false })).await;
    let names = two.names();
    for (number, name) in (0..).zip(["main", "own", "vault"]) {
        let id = two.cache_id(name);
        two.may_sign(id).await;
        until("the other has it", || {
            one.services.local.caches.find_shared(&id).is_some()
        })
        .await;
        for round in 0..3 {
            let path = |n: u8| {
                (
                    n + 10 * round + 40 * number,
                    noise(name, 1000 + usize::from(n)),
                )
            };
            let (stays, bytes) = path(1);
            let (goes, other) = path(2);
            let (late, more) = path(3);
            let (stays, _) = two.publish(name, stays, bytes).await;
            let (goes, _) = two.publish(name, goes, other).await;
            until("it is known", || {
                one.sees_path(id, &stays) && one.sees_path(id, &goes)
            })
            .await;
            two.post("/cluster/leave", json!({})).await;
            assert!(two.names().values().all(Option::is_none));
            one.remove(name, &goes).await;
            let has_key = two
                .services
                .local
                .caches
                .find(name)
                .unwrap()
                .secret
                .is_some();
            assert_eq!(has_key, name != "main", "the key of a cache that it made");
            let late = if has_key {
                Some(two.publish(name, late, more).await.0)
            } else {
                None
            };
            let reply = one.let_in(&two).await;
            assert!(
                reply.renamed.is_empty() && reply.dropped.is_empty(),
                "{reply:?}"
            );
            assert_eq!(reply.caches.len(), 3, "{reply:?}");
            assert_eq!(two.names(), names);
            until("the removed path is gone", || !two.is_here(name, &goes)).await;
            assert!(!one.sees_path(id, &goes));
            assert!(two.is_here(name, &stays) && one.sees_path(id, &stays));
            until("the path pushed meanwhile is known", || {
                late.is_none_or(|late| one.sees_path(id, &late))
            })
            .await;
            let owns = two.cluster().member.configs.is_owner(&id).unwrap();
            assert_eq!(owns, has_key);
            two.may_sign(id).await;
            until("nothing is left to compare", || {
                let cache = two.services.local.caches.find(name).unwrap();
                cache.settings.left.is_none() && two.cluster().member.announcer.count_pending() == 0
            })
            .await;
        }
    }
}

/// Pushes to a cache that its owner made private in the meantime are not announced.
#[tokio::test(flavor = "multi_thread")]
async fn a_cache_made_private_before_rejoining_stays_local() {
    let one = TestMember::start().await;
    let two = TestMember::start().await;
    one.post("/cluster/init", json!({})).await;
    one.let_in(&two).await;
    two.create("own", json!({ "public": true })).await;
    let id = two.cache_id("own");
    let key = two.services.local.caches.find("own").unwrap().public_key();
    two.post("/cluster/leave", json!({})).await;
    let private = CachePatch {
        public: Some(false),
        ..CachePatch::default()
    };
    let name = "own".parse().unwrap();
    two.services
        .local
        .caches
        .patch(&name, &private, &two.services.local.store)
        .unwrap();
    let (secret, _) = two.publish("own", 1, noise("secret", 1000)).await;
    let reply = one.let_in(&two).await;
    assert_eq!(reply.renamed.len(), 1, "{reply:?}");
    let kept = two.services.local.caches.find("own-local").unwrap();
    assert!(kept.settings.shared_as.is_none() && !kept.settings.public);
    assert_eq!(kept.public_key(), key);
    assert_eq!(two.cache_id("own"), id);
    assert!(two.is_here("own-local", &secret) && !two.is_here("own", &secret));
    // Use a later announcement as a barrier.
    two.may_sign(two.cache_id("main")).await;
    let (open, _) = two.publish("main", 2, noise("open", 1000)).await;
    let main = two.cache_id("main");
    until("it is known", || one.sees_path(main, &open)).await;
    assert!(!one.cluster().context.view.is_announced(id, &secret));
    // A second return changes nothing more.
    let names = two.names();
    two.post("/cluster/leave", json!({})).await;
    let reply = one.let_in(&two).await;
    // The cluster's cache has no local paths or key, so it is dropped and adopted again.
    assert!(reply.renamed.is_empty(), "{reply:?}");
    assert_eq!(two.names(), names);
    assert_eq!(two.cache_id("own"), id);
}

/// Regression: a member that had missed the dropping of a log admitted its id, and the new records were dropped too.
#[tokio::test(flavor = "multi_thread")]
async fn a_node_returns_under_its_id_only_if_its_log_stays() {
    for (owns_cache, is_departure_saved) in
        [(false, true), (false, false), (true, true), (true, false)]
    {
        let one = TestMember::start().await;
        let two = TestMember::start().await;
        one.let_in(&two).await;
        if owns_cache {
            two.create("own", json!({ "public": true })).await;
        }
        let id = two.id();
        two.post("/cluster/leave", json!({})).await;
        if !is_departure_saved {
            let name = format!("left/{}.id-kept-until", one.cluster().id);
            std::fs::remove_file(two.node.data_dir().join(name)).unwrap();
        }
        let reply = one.let_in(&two).await;
        assert_eq!(two.id() == id, owns_cache, "saved: {is_departure_saved}");
        assert_eq!(reply.new_identity, !owns_cache);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_returning_node_changes_no_private_cache_before_it_has_the_key() {
    let ([founder, reader, other], _) = founder_reader_outsider().await;
    let has_records = || other.cluster().context.view.count_unopened_caches() == 1;
    until("the other member has the cache's records", has_records).await;
    let terms = json!({
        "role": "member", "read": ["*"], "write": ["*"], "expires_seconds": 600, "uses": null,
    });
    let ticket = founder.post("/cluster/invites", terms).await;
    reader.post("/cluster/leave", json!({})).await;
    founder.stop().await;
    reader.post("/cluster/join", ticket).await;
    let hash = StorePathHash::from_bytes([1; 20]);
    let remove = json!({ "paths": [hash], "force": false, "dry_run": false });
    let refused = reader.try_post("/caches/vault/remove", remove).await;
    assert!(
        refused
            .unwrap_err()
            .contains("does not have vault back yet")
    );
}
