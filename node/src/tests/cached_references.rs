//! Counts the records that a push writes for a closure that the cache has already.

use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::record::{MemberAbilities, MemberPresence, Record};
use attic_store::{PathInfo, StorePath, StorePathHash};
use hyper::Method;
use serde_json::{Value, json};

use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::publish::PathArrival;
use crate::service::Services;
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

/// A member to which a chain of paths was pushed. Each path refers to the one before it.
struct PushedChain {
    pusher: TestMember,
    id: CacheId,
    hashes: Vec<StorePathHash>,
}

impl PushedChain {
    /// Also returns a second writer.
    async fn start() -> (Self, TestMember) {
        let pusher = TestMember::start().await;
        let colleague = TestMember::start().await;
        pusher.post("/cluster/init", json!({})).await;
        pusher.admit(&colleague, "*", &["*"]).await;
        let mut hashes: Vec<StorePathHash> = Vec::new();
        for number in 1..=CHAIN_LEN {
            let previous = hashes
                .last()
                .map(|hash| StorePath::new(*hash, "x").unwrap());
            let publish = move |services: &Services, cache: &Cache, info: PathInfo| {
                let references = previous.into_iter().collect();
                let infos = vec![PathInfo { references, ..info }];
                let push = services.own_push(&Caller::Admin);
                let publisher = &services.local.publisher;
                let outcomes = publisher.publish(cache, infos, PathArrival::Pushed, Some(&push));
                assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
            };
            let contents = noise(&number.to_string(), 100);
            let (hash, _) = pusher.publish_by("main", number, contents, publish).await;
            hashes.push(hash);
        }
        let id = pusher.cache_id("main");
        let chain = Self { pusher, id, hashes };
        chain.until_logged().await;
        chain.until_sparing_is(true).await;
        (chain, colleague)
    }

    /// Pushes the chain again, and returns the paths that get a new record.
    async fn push_again(&self) -> Vec<StorePathHash> {
        self.logged_by(self.push(&self.hashes)).await
    }

    async fn push(&self, hashes: &[StorePathHash]) {
        let plan_path = |hash: &StorePathHash| {
            let row = self.pusher.row("main", hash).unwrap();
            json!({ "hash": hash, "nar_hash": row.info.nar_hash })
        };
        let paths: Vec<Value> = hashes.iter().map(plan_path).collect();
        let plan = json!({ "cache": "main", "paths": paths });
        let reply = self.pusher.post("/push", plan).await;
        assert_eq!(reply["missing"], json!([]));
    }

    /// Uploads the root's narinfo, as `nix copy` does, which says nothing of the references that it finds in the cache.
    async fn upload_root(&self) {
        let node = &self.pusher.node;
        let target = format!("/main/{}.narinfo", self.root());
        let narinfo = node.request(Method::GET, &target).admin().send().await;
        let narinfo = narinfo.expect(200).text();
        let upload = node.request(Method::PUT, &target).admin().body(narinfo);
        upload.send().await.expect(201);
    }

    /// Returns the paths that get a new record through `action`.
    async fn logged_by(&self, action: impl Future<Output = ()>) -> Vec<StorePathHash> {
        let before: Vec<_> = self.hashes.iter().map(|hash| self.dots(hash)).collect();
        action.await;
        self.until_logged().await;
        self.hashes
            .iter()
            .zip(before)
            .filter(|(hash, dots)| self.dots(hash) != *dots)
            .map(|(hash, _)| *hash)
            .collect()
    }

    async fn until_sparing_is(&self, expected: bool) {
        let cluster = self.pusher.cluster();
        let cache = self.pusher.shared(&self.id).unwrap();
        until("the colleague's heartbeat has arrived", || {
            cluster.member.announcer.may_spare_references(&cache) == expected
        })
        .await;
    }

    fn root(&self) -> StorePathHash {
        *self.hashes.last().unwrap()
    }

    fn dots(&self, hash: &StorePathHash) -> Vec<RecordId> {
        self.pusher.cluster().context.view.dots(self.id, hash)
    }

    async fn until_logged(&self) {
        let pending = || self.pusher.cluster().member.announcer.count_pending();
        until("the outbox is empty", || pending() == 0).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn references_get_no_new_record_whether_or_not_another_writer_is_on() {
    let (mut chain, colleague) = PushedChain::start().await;
    assert_eq!(chain.push_again().await, [chain.root()]);
    let _stopped = colleague.stop().await;
    assert_eq!(chain.push_again().await, [chain.root()]);
    chain.pusher = chain.pusher.restart().await;
    assert_eq!(chain.push_again().await, [chain.root()]);
    assert_eq!(chain.logged_by(chain.upload_root()).await, [chain.root()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn references_get_new_records_while_a_writer_does_not_mark_its_removals() {
    let (chain, colleague) = PushedChain::start().await;
    let view = chain.pusher.cluster().context.view.clone();
    let heartbeat = MemberPresence {
        abilities: MemberAbilities::CURRENT,
        ..view.directory().presence(colleague.id()).unwrap()
    };
    colleague.append(vec![Record::Presence(heartbeat)]).await;
    chain.until_sparing_is(false).await;
    let _stopped = colleague.stop().await;
    assert_eq!(chain.push_again().await, chain.hashes);
    assert_eq!(chain.logged_by(chain.upload_root()).await, chain.hashes);
    assert_eq!(chain.logged_by(chain.upload_root()).await, [chain.root()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_removal_on_another_member_lasts_although_a_push_has_just_finished() {
    let (chain, colleague) = PushedChain::start().await;
    for hash in chain.hashes.iter().rev().take(5) {
        colleague.until_known(chain.id, hash).await;
        chain.push(&[*hash]).await;
        let remove = json!({ "paths": [hash], "force": false, "dry_run": false });
        colleague.post("/caches/main/remove", remove).await;
        until("the path is gone", || {
            chain.pusher.row("main", hash).is_none()
        })
        .await;
    }
}

const CHAIN_LEN: u8 = 20;
