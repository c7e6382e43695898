//! Counts the records that a push writes for a closure that the cache has already.

use attic_p2p::ids::{CacheId, RecordId};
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

    async fn lose(&self, colleague: TestMember) {
        let colleague_id = colleague.id();
        colleague.stop().await;
        let cluster = self.pusher.cluster();
        let cache = self.pusher.cache("main");
        until("the loss is noticed", || {
            let announcer = &cluster.member.announcer;
            !cluster.context.is_connected(&colleague_id)
                && !announcer.has_fresh_record(&cache, &self.root())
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
async fn references_get_one_new_record_after_a_writer_is_lost_and_then_no_more() {
    let (chain, colleague) = PushedChain::start().await;
    chain.lose(colleague).await;
    assert_eq!(chain.push_again().await, chain.hashes);
    assert_eq!(chain.push_again().await, [chain.root()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn references_get_new_records_while_a_lost_writer_may_hear_through_another_member() {
    let (chain, colleague) = PushedChain::start().await;
    let reader = TestMember::start().await;
    chain.pusher.admit(&reader, "*", &[]).await;
    chain.lose(colleague).await;
    until("the reader is connected", || {
        chain.pusher.cluster().context.is_connected(&reader.id())
    })
    .await;
    assert_eq!(chain.push_again().await, chain.hashes);
    assert_eq!(chain.push_again().await, chain.hashes);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_upload_renews_the_references_of_a_path_that_was_pushed_without_them() {
    let (chain, colleague) = PushedChain::start().await;
    chain.lose(colleague).await;
    let mut others = chain.hashes.clone();
    let pushed_alone = others.remove(others.len() - 2);
    let logged = chain.logged_by(chain.push(&[pushed_alone])).await;
    assert_eq!(logged, [pushed_alone]);
    assert_eq!(chain.logged_by(chain.upload_root()).await, others);
    assert_eq!(chain.logged_by(chain.upload_root()).await, [chain.root()]);
}

#[tokio::test(flavor = "multi_thread")]
async fn references_get_a_new_record_after_a_restart_without_the_other_writer() {
    let (mut chain, colleague) = PushedChain::start().await;
    let _stopped = colleague.stop().await;
    chain.push_again().await;
    chain.pusher = chain.pusher.restart().await;
    until("the log is writable", || {
        chain.pusher.cluster().context.view.is_writable()
    })
    .await;
    assert_eq!(chain.push_again().await, chain.hashes);
}

#[tokio::test(flavor = "multi_thread")]
async fn references_get_no_new_record_while_no_writer_is_out_of_reach() {
    let (mut chain, colleague) = PushedChain::start().await;
    let leave = json!({ "force": true });
    colleague.post("/cluster/leave", leave).await;
    until("the departure is known", || {
        chain.pusher.cluster().context.view.is_only_member()
    })
    .await;
    chain.pusher = chain.pusher.restart().await;
    let announcer = chain.pusher.cluster().member.announcer.clone();
    let cache = chain.pusher.cache("main");
    announcer.contact.record_loss();
    assert!(!announcer.has_fresh_record(&cache, &chain.root()));
    assert_eq!(chain.push_again().await, [chain.root()]);
}

/// This exceeds the size of a closure that is always announced whole.
const CHAIN_LEN: u8 = 20;
