//! Tests that every writer of a cache enforces `--require-signed-by`. Uses full nodes on loopback.

use attic_store::{SecretKey, StoreDir};
use hyper::Method;
use serde_json::json;
use tokio::sync::oneshot;

use crate::api::{CachePatch, CacheView};
use crate::caches::publish::PathArrival;
use crate::tests::lifetimes::{main_cache, pair};
use crate::tests::member::TestMember;
use crate::tests::world::{noise, until};

fn key() -> SecretKey {
    SecretKey::generate("release-1", [1; 32]).unwrap()
}

impl TestMember {
    async fn require(&self, keys: &[SecretKey]) -> CacheView {
        let keys: Vec<String> = keys.iter().map(|key| key.public().to_string()).collect();
        let patch = json!({ "require_signed_by": keys });
        self.node
            .api(Method::PATCH, "caches/main")
            .json(&patch)
            .ok()
            .await
    }

    fn has_limit(&self) -> bool {
        !self.cache("main").settings.require_signed_by.is_empty()
    }

    /// Whether `main` takes a new path that `key` has signed.
    async fn accepts_signed_path(
        &self,
        number: u8,
        key: Option<SecretKey>,
        arrival: PathArrival,
    ) -> bool {
        let (sender, receiver) = oneshot::channel();
        self.publish_by(
            "main",
            number,
            vec![number],
            move |services, cache, mut info| {
                if let Some(key) = key {
                    info.add_signature(key.sign(info.fingerprint(&StoreDir::default()).as_ref()));
                }
                let outcomes = services
                    .local
                    .publisher
                    .publish(cache, vec![info], arrival, None);
                sender.send(outcomes[0].is_ok()).unwrap();
            },
        )
        .await;
        receiver.await.unwrap()
    }

    /// Changes the priority of `main` as a version that does not know the limit.
    async fn configure_as_older(&self, priority: u32) {
        let id = self.cache_id("main");
        let cluster = self.cluster();
        self.run_blocking(move |_| {
            let commit = cluster.member.configs.announce_change(id, None, |config| {
                config.priority = priority;
                config.required = None;
            });
            commit.unwrap().wait().unwrap();
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_writer_refuses_pushes_until_the_limit_is_lifted_but_no_copy_or_upstream_path() {
    let (admin, writer, id) = pair().await;
    let (earlier, _) = admin.publish("main", 1, noise("earlier", 1000)).await;
    admin.require(&[key()]).await;
    until("the limit has arrived", || writer.has_limit()).await;
    assert!(
        !writer
            .accepts_signed_path(2, None, PathArrival::Pushed)
            .await
    );
    assert!(!writer.accepts_signed_path(2, None, PathArrival::Put).await);
    assert!(
        writer
            .accepts_signed_path(2, Some(key()), PathArrival::Pushed)
            .await
    );
    assert!(
        writer
            .accepts_signed_path(3, None, PathArrival::Pulled)
            .await
    );
    writer.until_known(id, &earlier).await;
    writer.store_copy("main", 1, noise("earlier", 1000)).await;

    admin.require(&[]).await;
    until("the limit is lifted", || !writer.has_limit()).await;
    assert!(
        writer
            .accepts_signed_path(4, None, PathArrival::Pushed)
            .await
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_by_an_older_administrator_lifts_no_limit_even_for_a_newcomer() {
    let (admin, writer, _) = pair().await;
    admin.require(&[key()]).await;
    admin.configure_as_older(7).await;
    until("the change has arrived", || {
        writer.cache("main").settings.priority == 7
    })
    .await;
    assert!(writer.has_limit());
    let newcomer = TestMember::start().await;
    admin.admit(&newcomer, "*", &["*"]).await;
    assert!(newcomer.has_limit());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_of_an_earlier_version_stays_on_its_node() {
    let (admin, writer, _) = pair().await;
    admin
        .run_blocking(|services| {
            let patch = CachePatch {
                require_signed_by: Some(vec![key().public().to_string()]),
                ..CachePatch::default()
            };
            let local = &services.local;
            local
                .caches
                .patch(&main_cache(), &patch, &local.store)
                .unwrap();
        })
        .await;
    let patch = json!({ "priority": 7 });
    admin
        .node
        .call(Method::PATCH, "caches/main", &patch)
        .await
        .expect(200);
    until("the change has arrived", || {
        writer.cache("main").settings.priority == 7
    })
    .await;
    assert!(admin.has_limit() && !writer.has_limit());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_that_no_record_can_hold_is_refused() {
    let (admin, _writer, _) = pair().await;
    let keys: Vec<String> = (0..64)
        .map(|number| SecretKey::generate(&format!("{number:0120}"), [number; 32]).unwrap())
        .map(|key| key.public().to_string())
        .collect();
    let patch = json!({ "require_signed_by": keys });
    let refusal = admin
        .node
        .call(Method::PATCH, "caches/main", &patch)
        .await
        .expect(400);
    assert!(
        refusal.text().contains("require fewer keys"),
        "{}",
        refusal.text()
    );
    assert!(!admin.has_limit());
    admin.require(&[key()]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_owns_no_cache_changes_only_the_settings_of_its_node() {
    let (admin, writer, _) = pair().await;
    let own = json!({ "skip_signed_by": [], "cache_everything": true });
    writer
        .node
        .call(Method::PATCH, "caches/main", &own)
        .await
        .expect(200);
    assert!(writer.cache("main").settings.cache_everything);
    assert!(!admin.cache("main").settings.cache_everything);
    let shared = json!({ "require_signed_by": [] });
    writer
        .node
        .call(Method::PATCH, "caches/main", &shared)
        .await
        .expect(403);
}
