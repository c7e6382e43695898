//! Tests that nothing a tenant does with the manual's token changes the team's trusted keys, pushes or responses,
//! compared with a run without her.
//!
//! She uses the server. The server and a laptop share their builds, which a reader fetches.

use std::sync::Arc;

use attic_store::seed::TestRng;
use attic_store::{PathInfo, SecretKey, StorePathHash};
use hyper::Method;
use serde_json::{Value, json};

use super::VAULT;
use super::builder::{FakeNixStore, LONG_DEADLINE};
use crate::api::{CacheView, PrivatePathsReport};
use crate::caches::publish::PathArrival;
use crate::service::push::Push;
use crate::sys::random::random;
use crate::testing::TestResponse;
use crate::tests::member::TestMember;
use crate::tests::world::{import, path_info, until};

#[derive(Clone, Copy, Debug)]
enum TenantAction {
    /// She pushes the team's paths, or other contents under their names.
    Push {
        is_forged: bool,
    },
    /// Through attic's API, with the name of a key that the team has.
    NewKey(&'static str),
    Removal,
    LiftMark,
    Destroy,
    Restart,
    /// An administrator of an older version changes her cache.
    OlderChange,
}

struct TeamFixture {
    server: TestMember,
    laptop: TestMember,
    reader: TestMember,
    stores: [FakeNixStore; 2],
    /// Shared builds, which the builder's own key has signed.
    open: PathInfo,
    /// The same, and in the team's private cache.
    secret: PathInfo,
    token: String,
    builds: u8,
}

impl TeamFixture {
    async fn new() -> Self {
        let stores = [FakeNixStore::new(), FakeNixStore::new()];
        let server = stores[0].start().await;
        let laptop = stores[1].start().await;
        let reader = TestMember::with(&[LONG_DEADLINE]).await;
        server.admit(&laptop, "*", &["main"]).await;
        server.admit(&reader, "*", &[]).await;
        let build = |number| {
            let hash = StorePathHash::from_bytes([number; 20]);
            let [info, _] = stores.each_ref().map(|store| {
                let mut info = store.build(hash, hash.as_bytes());
                store.sign(&mut info, &key_named(BUILDER_KEY, 1));
                info
            });
            info
        };
        let rights =
            json!({ "r": 1, "w": 1, "d": 1, "pin": 1, "cc": 1, "cd": 1, "cr": 1, "cq": 1 });
        let team = Self {
            open: build(201),
            secret: build(202),
            token: token(&server, "alice", json!({ "alice-*": rights })).await,
            builds: 0,
            server,
            laptop,
            reader,
            stores,
        };
        let vault = json!({ "name": VAULT, "settings": { "public": false } });
        team.server.post("/caches", vault).await;
        team.push(VAULT, &team.secret, team.server.node.token(), false)
            .await;
        team.until_spread().await;
        team
    }

    async fn as_tenant(&self, method: Method, target: &str, body: Value) -> TestResponse {
        let call = self.server.node.request(method, target);
        call.token(&self.token).json(&body).send().await
    }

    async fn create(&self, name: &str, public: bool, key: &SecretKey) {
        let create = json!({
            "name": name, "settings": { "public": public }, "key": { "secret_key": key.to_text() },
        });
        let created = self.as_tenant(Method::POST, "/_node/v1/caches", create);
        assert!(created.await.expect(201).json::<CacheView>().tenant);
    }

    async fn push(&self, cache: &str, info: &PathInfo, token: &str, is_forged: bool) {
        let services = Arc::clone(&self.server.services);
        let caller = services.authenticator.identify(token.as_bytes());
        let cache = self.server.cache(cache);
        let hash = *info.path.hash();
        let publishing = self.server.run_blocking(move |_| {
            let lease = services.local.store.lease();
            let contents: &[u8] = if is_forged {
                b"forged"
            } else {
                hash.as_bytes()
            };
            let nar = import(&services.local.store, &lease, contents);
            let info = path_info(hash, nar.nar, nar.nar_size);
            Push::new(&services, caller, cache).publish(vec![info], PathArrival::Pushed)
        });
        publishing.await.results().await.remove(0).unwrap();
    }

    /// Waits until the others have all that the server has written, and have followed it.
    async fn until_spread(&self) {
        let cluster = self.server.cluster();
        let log = Arc::clone(&cluster.context.log);
        self.server
            .run_blocking(move |_| log.barrier().wait().unwrap())
            .await;
        let end = cluster.context.view.log_end();
        for member in [&self.laptop, &self.reader] {
            until("the log has spread", || {
                !member
                    .cluster()
                    .context
                    .view
                    .is_missing(self.server.id(), end)
                    && caches(member) == caches(&self.server)
            })
            .await;
        }
    }

    async fn after(mut self, event: TenantAction) -> Self {
        if let TenantAction::Restart = event {
            self.laptop = self.laptop.restart().await;
        }
        for (cache, public) in [("alice-app", true), ("alice-own", false)] {
            if self.server.services.local.caches.find(cache).is_none() {
                let key = SecretKey::generate(BUILDER_KEY, random()).unwrap();
                self.create(cache, public, &key).await;
            }
            self.apply_action(event, cache).await;
        }
        self.until_spread().await;
        self
    }

    async fn apply_action(&self, event: TenantAction, cache: &str) {
        let route = format!("/_node/v1/caches/{cache}");
        match event {
            TenantAction::Push { is_forged } => {
                for info in [&self.open, &self.secret] {
                    self.push(cache, info, &self.token, is_forged).await;
                }
            }
            TenantAction::NewKey(name) => {
                let key = SecretKey::generate(name, random()).unwrap();
                let body = json!({ "keypair": { "Keypair": key.to_text() } });
                let route = format!("/_api/v1/cache-config/{cache}");
                self.as_tenant(Method::PATCH, &route, body)
                    .await
                    .expect(200);
            }
            TenantAction::Removal => {
                let body = json!({ "paths": [self.open.path.hash()] });
                let route = format!("{route}/remove");
                self.as_tenant(Method::POST, &route, body).await.expect(200);
            }
            TenantAction::LiftMark => {
                let lift = json!({ "tenant": false });
                let create = json!({ "name": "alice-new", "settings": lift });
                self.as_tenant(Method::PATCH, &route, lift)
                    .await
                    .expect(403);
                let created = self.as_tenant(Method::POST, "/_node/v1/caches", create);
                created.await.expect(403);
            }
            TenantAction::Destroy => {
                let destroyed = self.as_tenant(Method::DELETE, &route, json!({}));
                destroyed.await.expect(200);
            }
            TenantAction::OlderChange => {
                let id = self.server.cache_id(cache);
                let cluster = self.server.cluster();
                let change = move |_: &_| {
                    let applier = &cluster.member.applier;
                    applier.change_cache(id, None, |config| config.tenant = None)
                };
                self.server.run_blocking(change).await.unwrap();
            }
            TenantAction::Restart => {}
        }
    }

    /// Waits until the reader has the present offers of both stores.
    async fn until_offered(&mut self) {
        // A scan that is under way may find the first build, but the second needs a new scan.
        for store in self.stores.iter().cycle().take(4) {
            self.builds += 1;
            store.await_offer_at(&self.reader, self.builds).await;
        }
    }

    /// All that the team gets to see of its two paths.
    async fn collect_responses(&mut self) -> Vec<Value> {
        self.until_offered().await;
        let paths = [&self.open, &self.secret];
        let mut responses = Vec::new();
        for member in [&self.server, &self.laptop] {
            // These are the caches whose keys `install` has Nix trust.
            let mut trusted: Vec<CacheView> = member.node.api(Method::GET, "caches").ok().await;
            trusted.retain(|cache| cache.public && !cache.tenant);
            let listed = member.node.api(Method::GET, "nix-store/paths?builds=false");
            let local = &member.services.local;
            let offered = paths.map(|info| {
                let main = member.cache("main");
                let offered = local
                    .nix_store
                    .offered(&local.caches, &main, info.path.hash());
                let is_in_filter = local.nix_store.inventory().may_have(info.path.hash());
                offered.is_some() && is_in_filter
            });
            responses.push(json!({
                "trusted": trusted,
                "held back": held_back(member, member.node.token(), &paths, Value::Null).await,
                "offered without builds": listed.ok::<Value>().await,
                "offered": offered,
            }));
        }
        for info in paths {
            let served = self.reader.get_narinfo(*info.path.hash()).await;
            responses.push(json!(served.status().as_u16()));
        }
        responses
    }

    /// Whether the laptop keeps the open path from `main`, in a push and as a shared build.
    async fn protects_open_path(&self) -> bool {
        let laptop = &self.laptop;
        let held_back_paths =
            held_back(laptop, laptop.node.token(), &[&self.open], Value::Null).await;
        let local = &laptop.services.local;
        let main = laptop.cache("main");
        let offered = local
            .nix_store
            .offered(&local.caches, &main, self.open.path.hash());
        let listed = local.nix_store.list_offered(&local.caches, None).unwrap();
        assert_eq!(held_back_paths.is_empty(), offered.is_some());
        assert!(offered.is_none() || listed.contains(&self.open.path));
        !held_back_paths.is_empty()
    }

    /// A team whose open path a tenant has pushed to her private cache, which has this key.
    async fn with_pushed_path(key: &SecretKey) -> Self {
        let team = Self::new().await;
        team.create("alice-own", false, key).await;
        team.push("alice-own", &team.open, &team.token, false).await;
        team.until_spread().await;
        assert!(!team.protects_open_path().await);
        team
    }
}

fn key_named(name: &str, seed: u8) -> SecretKey {
    SecretKey::generate(name, [seed; 32]).unwrap()
}

fn caches(member: &TestMember) -> Vec<(String, bool)> {
    let caches = member.services.local.caches.snapshot();
    let views = caches.values().map(|cache| cache.view());
    views.map(|view| (view.public_key, view.tenant)).collect()
}

async fn token(member: &TestMember, subject: &str, caches: Value) -> String {
    let create = json!({ "subject": subject, "validity_seconds": 600, "caches": caches });
    let created = member.post("/tokens", create).await;
    created["token"].as_str().unwrap().to_owned()
}

/// The paths that an unattended push to `main` would not send.
async fn held_back(
    member: &TestMember,
    token: &str,
    paths: &[&PathInfo],
    trusted_keys: Value,
) -> Vec<StorePathHash> {
    let query = json!({
        "cache": "main", "paths": paths, "report_unknown": true, "trusted_keys": trusted_keys,
    });
    let call = member.node.request(Method::POST, "/_node/v1/push/private");
    let report: PrivatePathsReport = call.token(token).json(&query).ok().await;
    [report.private, report.unknown].concat()
}

#[tokio::test(flavor = "multi_thread")]
async fn nothing_that_a_tenant_does_changes_the_teams_keys_pushes_or_responses() {
    let mut seed = TestRng::for_test("tenant");
    let mut events = vec![
        TenantAction::Push { is_forged: false },
        TenantAction::Push { is_forged: true },
        TenantAction::NewKey("cache.nixos.org-1"),
        TenantAction::NewKey(BUILDER_KEY),
        TenantAction::Removal,
        TenantAction::LiftMark,
        TenantAction::Destroy,
        TenantAction::Restart,
        TenantAction::OlderChange,
    ];
    events.sort_by_cached_key(|_| seed.bits());
    events.insert(0, TenantAction::Push { is_forged: false });
    let mut team = TeamFixture::new().await;
    let without_her = team.collect_responses().await;
    assert_eq!(
        without_her[1]["held back"],
        json!([team.secret.path.hash()])
    );
    assert_eq!(without_her[2..], [200, 404]);
    for event in events {
        team = team.after(event).await;
        assert_eq!(
            team.collect_responses().await,
            without_her,
            "after {event:?}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_cache_makes_a_path_private_where_nix_uses_it() {
    let key = key_named("alice-own-1", 2);
    let team = TeamFixture::with_pushed_path(&key).await;
    team.stores[1].trust(&key_named("alice-own-1", 3));
    assert!(!team.protects_open_path().await);
    team.stores[1].trust(&key);
    assert!(team.protects_open_path().await);

    // A client elsewhere goes by its own Nix.
    let token = team.laptop.node.token();
    for (keys, count) in [(json!([]), 0), (json!([key.public()]), 1)] {
        let held_back_paths = held_back(&team.laptop, token, &[&team.open], keys).await;
        assert_eq!(held_back_paths.len(), count);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_cache_makes_a_path_private_where_it_has_her_signature() {
    let key = key_named("alice-own-1", 2);
    let mut team = TeamFixture::with_pushed_path(&key).await;
    team.stores[1].sign(&mut team.open, &key);
    assert!(team.protects_open_path().await);
    let local = &team.laptop.services.local;
    let listed = local.nix_store.list_offered(&local.caches, None).unwrap();
    assert!(!listed.contains(&team.open.path));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tenants_cache_makes_a_path_private_where_it_was_pushed_from() {
    let mut team = TeamFixture::with_pushed_path(&key_named("alice-own-1", 2)).await;
    let pushed = json!([team.open.path.hash()]);
    let node = &team.laptop.node;
    let told = node.call(Method::POST, "nix-store/private", &pushed).await;
    told.expect(204);
    team.laptop = team.laptop.restart().await;
    assert!(team.protects_open_path().await);

    // Without a node, the subject of the token stands for the machine.
    for (subject, count) in [("alice", 1), ("ci", 0)] {
        let token = token(&team.server, subject, json!({ "*": { "r": 1, "w": 1 } })).await;
        let held_back_paths = held_back(&team.server, &token, &[&team.open], json!([])).await;
        assert_eq!(held_back_paths.len(), count, "{subject}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_administrator_sets_and_lifts_the_mark_for_all_members() {
    let team = TeamFixture::with_pushed_path(&key_named("alice-own-1", 2)).await;
    for is_tenants in [false, true] {
        let patch = json!({ "tenant": is_tenants });
        let node = &team.server.node;
        let patched = node.call(Method::PATCH, "caches/alice-own", &patch).await;
        patched.expect(200);
        team.until_spread().await;
        assert_eq!(team.protects_open_path().await, !is_tenants);
    }
    team.apply_action(TenantAction::OlderChange, "alice-own")
        .await;
    let newcomer = TestMember::start().await;
    team.server.admit(&newcomer, "*", &[]).await;
    until("the newcomer has all caches", || {
        caches(&newcomer) == caches(&team.server)
    })
    .await;
    assert!(newcomer.cache("alice-own").settings.tenant);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_public_cache_publishes_only_the_contents_that_it_has() {
    let team = TeamFixture::new().await;
    let token = team.server.node.token();
    let other = json!({ "name": "other", "settings": { "public": true } });
    team.server.post("/caches", other).await;
    for (is_forged, count) in [(true, 1), (false, 0)] {
        team.push("other", &team.secret, token, is_forged).await;
        team.until_spread().await;
        for member in [&team.server, &team.laptop] {
            let held_back_paths =
                held_back(member, member.node.token(), &[&team.secret], Value::Null).await;
            assert_eq!(held_back_paths.len(), count);
        }
    }
}

const BUILDER_KEY: &str = "builder-1";
