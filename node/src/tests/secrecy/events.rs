//! Tests that a member without read access learns of no private path, and that no automatic push would publish one,
//! after any order of removals, expiries, lost rights and restarts.
//!
//! An administrator, a server and a laptop may read the private cache. The outsider may read only
//! `main`. The private paths are also shared builds on the server and the laptop.

use std::sync::Arc;

use attic_p2p::record::RemovalReason;
use attic_store::seed::TestRng;
use attic_store::{PathInfo, SecretKey, StorePathHash};
use hyper::Method;
use serde_json::{Value, json};

use super::VAULT;
use super::builder::{FakeNixStore, LONG_DEADLINE};
use super::outsider::{PathGroup, UnauthorisedMember};
use crate::api::PrivatePathsReport;
use crate::auth::Caller;
use crate::caches::publish::PathArrival;
use crate::caches::publish_error::PublishError;
use crate::service::Services;
use crate::service::push::Push;
use crate::testing::InProcessNode;
use crate::tests::member::TestMember;
use crate::tests::world::{import, until};

#[derive(Clone, Copy, Debug)]
enum LifecycleEvent {
    AdminOff,
    Removal,
    Expiry,
    KeyEnds,
    CacheDestroyed,
    RightLost,
    Restart,
    /// A path is removed from a cache of the server alone, which is then destroyed.
    LocalCacheEnds,
    /// The server and the laptop cannot write the logs of others, until their next start.
    DisksFill,
    /// Paths are quarantined, and pushed again.
    Rebuild,
}

struct PrivateClusterFixture {
    /// The error is the stopped node.
    admin: Result<TestMember, InProcessNode>,
    server: TestMember,
    laptop: TestMember,
    outsider: UnauthorisedMember,
    laptop_store: FakeNixStore,
    server_store: FakeNixStore,
    /// For jobs. It reads all caches, and writes `main`.
    ticket: Value,
    kept: PathGroup,
    removed: PathGroup,
    expired: PathGroup,
    /// Signed by the private cache, and never pushed.
    signed: PathGroup,
    /// In the server's own cache. Only the server's store has them.
    local: PathGroup,
    builds: u8,
}

impl PrivateClusterFixture {
    async fn new(seed: &mut TestRng) -> Self {
        Self::after_events(&[], seed).await
    }

    /// The events happen before the paths become private.
    async fn after_events(events: &[LifecycleEvent], seed: &mut TestRng) -> Self {
        let admin = TestMember::with(&[LONG_DEADLINE]).await;
        let server_store = FakeNixStore::new();
        let laptop_store = FakeNixStore::new();
        let server = server_store.start().await;
        let laptop = laptop_store.start().await;
        let outsider = UnauthorisedMember(TestMember::with(&[LONG_DEADLINE]).await);
        admin.admit(&server, "*", &["main"]).await;
        admin.admit(&laptop, "*", &["main"]).await;
        admin.admit(&outsider.0, "main", &[]).await;
        let key = SecretKey::generate(VAULT_KEY, [1; 32]).unwrap();
        let vault = json!({ "name": VAULT, "settings": { "public": false }, "key": { "secret_key": key.to_text() } });
        admin.post("/caches", vault).await;
        let own = json!({ "name": "own", "settings": { "public": false, "shared": false } });
        server.post("/caches", own).await;

        let mut group = |stores: &[&FakeNixStore]| -> PathGroup {
            std::array::from_fn(|_| {
                let hash = StorePathHash::from_bytes(seed.bytes(20).try_into().unwrap());
                let mut info = None;
                for store in stores {
                    info = Some(store.build(hash, &contents(&hash)));
                }
                info.unwrap()
            })
        };
        let both = [&laptop_store, &server_store];
        let mut office = Self {
            kept: group(&both),
            removed: group(&both),
            expired: group(&both),
            signed: group(&both),
            local: group(&[&server_store]),
            ticket: Value::Null,
            admin: Ok(admin),
            builds: 0,
            server,
            laptop,
            outsider,
            laptop_store,
            server_store,
        };
        // Until the push they are shared builds like any other, and in the filters.
        office.check_offers(false).await;
        for event in events {
            office = office.after(*event).await;
        }
        office.make_private(&key).await;
        office
    }

    async fn make_private(&mut self, key: &SecretKey) {
        let admin = self.admin.as_ref().ok().unwrap();
        let vault = admin.cache_id(VAULT);
        for info in [&self.kept, &self.removed, &self.expired]
            .into_iter()
            .flatten()
        {
            push(admin, VAULT, info).await.unwrap();
            self.server.until_known(vault, info.path.hash()).await;
            self.laptop.until_known(vault, info.path.hash()).await;
        }
        for info in &self.local {
            push(&self.server, "own", info).await.unwrap();
        }
        for info in &mut self.signed {
            self.laptop_store.sign(&mut info.clone(), key);
            self.server_store.sign(info, key);
        }
        self.renew_ticket().await;
    }

    /// A ticket has the addresses of the members, whose ports change at a restart.
    async fn renew_ticket(&mut self) {
        let terms = json!({
            "role": "member", "read": ["*"], "write": ["main"], "expires_seconds": 3600, "uses": null,
        });
        self.until_connected().await;
        let admin = self.admin.as_ref().ok().unwrap();
        self.ticket = admin.post("/cluster/invites", terms).await;
    }

    fn insiders(&self) -> Vec<&TestMember> {
        [&self.server, &self.laptop]
            .into_iter()
            .chain(self.admin.as_ref())
            .collect()
    }

    async fn until_connected(&self) {
        let members = [self.insiders(), vec![&self.outsider.0]].concat();
        for member in &members {
            let is_ready = || {
                let cluster = member.cluster();
                let is_met = |other: &&TestMember| {
                    other.id() == member.id() || cluster.context.is_connected(&other.id())
                };
                members.iter().all(is_met) && cluster.context.view.is_writable()
            };
            until("all members are connected", is_ready).await;
        }
    }

    /// Waits until the other members have all that the administrator has written.
    async fn until_spread(&self, admin: &TestMember) {
        admin
            .run_blocking(|services| {
                services
                    .cluster
                    .get()
                    .unwrap()
                    .context
                    .log
                    .barrier()
                    .wait()
                    .unwrap()
            })
            .await;
        let end = admin.cluster().context.view.log_end();
        for member in [&self.server, &self.laptop, &self.outsider.0] {
            until("the log has spread", || {
                !member.cluster().context.view.is_missing(admin.id(), end)
            })
            .await;
        }
    }

    async fn with_admin_on(mut self) -> Self {
        if let Err(stopped) = self.admin {
            self.admin = Ok(TestMember::boot(stopped).await);
            self.renew_ticket().await;
        }
        self
    }

    async fn after(self, event: LifecycleEvent) -> Self {
        let mut office = self.with_admin_on().await;
        match event {
            LifecycleEvent::AdminOff => {
                let admin = office.admin.ok().unwrap();
                office.admin = Err(admin.stop().await);
            }
            LifecycleEvent::Restart => {
                office.server = office.server.restart().await;
                office.until_connected().await;
                office.laptop = office.laptop.restart().await;
                office.renew_ticket().await;
            }
            LifecycleEvent::LocalCacheEnds => {
                let removal = json!({ "paths": hashes(&office.local) });
                office.server.post("/caches/own/remove", removal).await;
                office
                    .server
                    .node
                    .api(Method::DELETE, "caches/own")
                    .send()
                    .await
                    .expect(200);
            }
            LifecycleEvent::DisksFill => {
                office.server.set_disk_full(true);
                office.laptop.set_disk_full(true);
            }
            _ => office.administer(event).await,
        }
        office
    }

    async fn administer(&self, event: LifecycleEvent) {
        let admin = self.admin.as_ref().ok().unwrap();
        let vault = admin.services.local.caches.find(VAULT);
        match (event, vault) {
            (LifecycleEvent::RightLost, _) => {
                let route = format!("peers/{}/rights", self.laptop.id());
                let rights = json!({ "read": ["main"] });
                admin
                    .node
                    .call(Method::PATCH, &route, &rights)
                    .await
                    .expect(200);
            }
            (LifecycleEvent::Removal, Some(_)) => {
                let removal = json!({ "paths": hashes(&self.removed) });
                admin
                    .post(&format!("/caches/{VAULT}/remove"), removal)
                    .await;
            }
            (LifecycleEvent::Rebuild, Some(_)) => {
                let removal = json!({ "paths": hashes(&self.kept), "quarantine": true });
                admin
                    .post(&format!("/caches/{VAULT}/remove"), removal)
                    .await;
                for info in &self.kept {
                    push(admin, VAULT, info).await.unwrap();
                }
            }
            (LifecycleEvent::Expiry, Some(_)) => {
                let cluster = admin.cluster();
                let id = admin.cache_id(VAULT);
                let records =
                    hashes(&self.expired).map(|hash| cluster.context.view.dots(id, &hash));
                let announcer = Arc::clone(&cluster.member.announcer);
                let expire = move |_: &Services| {
                    announcer
                        .remove_records(&records.concat(), RemovalReason::Expired)
                        .detach()
                };
                admin.run_blocking(expire).await;
            }
            (LifecycleEvent::KeyEnds, Some(_)) => {
                admin
                    .post(&format!("/caches/{VAULT}/key/rotate"), json!({}))
                    .await;
                let retire = json!({ "key": VAULT_KEY });
                admin
                    .post(&format!("/caches/{VAULT}/key/retire"), retire)
                    .await;
            }
            (LifecycleEvent::CacheDestroyed, Some(_)) => {
                let route = format!("caches/{VAULT}");
                admin
                    .node
                    .api(Method::DELETE, &route)
                    .send()
                    .await
                    .expect(200);
            }
            // The cache is gone already.
            (_, _) => {}
        }
        self.until_spread(admin).await;
    }

    /// The groups that are private in the whole cluster, and that Nix may know by their hash alone.
    fn pushed(&self) -> [&PathGroup; 3] {
        [&self.kept, &self.removed, &self.expired]
    }

    async fn check(&mut self) {
        self.check_offers(true).await;
        for member in self.insiders() {
            look_up(member, &self.pushed()).await;
            for group in self.pushed().into_iter().chain([&self.signed]) {
                assert_eq!(
                    query_private_paths(member, group).await.private,
                    hashes(group)
                );
            }
        }
        look_up(&self.server, &[&self.local]).await;
        assert_eq!(
            query_private_paths(&self.server, &self.local).await.private,
            hashes(&self.local)
        );
        self.check_job().await;
        self.outsider
            .check_received(&[&self.pushed()[..], &[&self.signed, &self.local]].concat());
    }

    async fn check_offers(&mut self, are_private: bool) {
        // A scan that is under way may find the first builds, but the second need a new scan.
        let first = self.build_public();
        for member in [&self.server, &self.laptop] {
            self.outsider.check_filters(member, &first, &[]).await;
        }
        let newest = self.build_public();
        let mut groups = [&self.pushed()[..], &[&self.signed, &self.local]].concat();
        groups.retain(|_| are_private);
        for member in [&self.server, &self.laptop] {
            self.outsider.check_filters(member, &newest, &groups).await;
            self.outsider.check_replies(member, &groups).await;
        }
    }

    fn build_public(&mut self) -> PathGroup {
        std::array::from_fn(|_| {
            self.builds += 1;
            let hash = StorePathHash::from_bytes([self.builds; 20]);
            self.laptop_store.build(hash, b"open");
            self.server_store.build(hash, b"open")
        })
    }

    /// A CI job joins, on a machine whose Nix store has the private paths.
    async fn check_job(&self) {
        let job = TestMember::with(&[LONG_DEADLINE]).await;
        let join = json!({ "ticket": self.ticket["ticket"], "temporary": true, "cache": "main" });
        job.post("/cluster/join", join).await;
        let is_met = |member: &TestMember| {
            job.cluster().context.is_connected(&member.id())
                && member.cluster().context.view.is_temporary(job.id())
        };
        let members = [self.insiders(), vec![&self.outsider.0]].concat();
        until("the job has met all", || {
            members.iter().copied().all(is_met)
        })
        .await;

        for group in self.pushed().into_iter().chain([&self.signed]) {
            assert_eq!(
                query_private_paths(&job, group).await.private,
                hashes(group)
            );
        }
        let mut fresh = self.kept.clone();
        for info in &mut fresh {
            info.path = format!("{}-fresh", "1".repeat(32)).parse().unwrap();
        }
        assert_eq!(
            query_private_paths(&job, &fresh).await,
            PrivatePathsReport::default()
        );
        if self.admin.is_err() {
            look_up(&job, &self.pushed()).await;
            // The job pushes without having checked the path.
            let refusal = push(&job, "main", &self.kept[0]).await.unwrap_err();
            assert!(refusal.to_string().contains("private cache"), "{refusal}");
        }
        job.post("/cluster/leave", json!({ "force": true })).await;
        job.stop().await;
    }
}

fn contents(hash: &StorePathHash) -> Vec<u8> {
    blake3::hash(hash.as_bytes()).as_bytes().to_vec()
}

fn hashes(group: &PathGroup) -> [StorePathHash; 4] {
    group.each_ref().map(|info| *info.path.hash())
}

async fn push(to: &TestMember, cache: &str, info: &PathInfo) -> Result<(), PublishError> {
    let services = Arc::clone(&to.services);
    let cache = to.cache(cache);
    let info = info.clone();
    let publishing = to.run_blocking(move |_| {
        let lease = services.local.store.lease();
        import(&services.local.store, &lease, &contents(info.path.hash()));
        Push::new(&services, Caller::Admin, cache).publish(vec![info], PathArrival::Pushed)
    });
    publishing.await.results().await.remove(0)
}

/// Nix and `doctor` ask the public cache for private paths.
async fn look_up(member: &TestMember, groups: &[&PathGroup]) {
    for [info, ..] in groups {
        let hash = *info.path.hash();
        assert_eq!(member.get_narinfo(hash).await.status(), 404);
        let route = format!("caches/main/diagnosis/{hash}");
        member
            .node
            .api(Method::GET, &route)
            .send()
            .await
            .expect(200);
    }
}

/// As an unattended push to `main` does.
async fn query_private_paths(member: &TestMember, group: &PathGroup) -> PrivatePathsReport {
    let query = json!({ "cache": "main", "paths": group, "report_unknown": true });
    member.node.post("push/private", &query).await
}

async fn assert_nothing_leaks(events: &[LifecycleEvent], seed: &mut TestRng) {
    let mut office = PrivateClusterFixture::new(seed).await;
    office.check().await;
    for event in events {
        println!("{event:?}");
        office = office.after(*event).await;
        office.check().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn private_paths_stay_private_when_all_that_named_them_has_ended() {
    let events = [
        LifecycleEvent::Removal,
        LifecycleEvent::Expiry,
        LifecycleEvent::KeyEnds,
        LifecycleEvent::LocalCacheEnds,
        LifecycleEvent::RightLost,
        LifecycleEvent::CacheDestroyed,
        LifecycleEvent::Restart,
        LifecycleEvent::AdminOff,
    ];
    assert_nothing_leaks(&events, &mut TestRng::new(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn private_paths_stay_private_in_any_order_of_events() {
    let mut seed = TestRng::for_test("secrecy");
    let mut events = vec![
        LifecycleEvent::AdminOff,
        LifecycleEvent::AdminOff,
        LifecycleEvent::Removal,
        LifecycleEvent::Expiry,
        LifecycleEvent::KeyEnds,
        LifecycleEvent::CacheDestroyed,
        LifecycleEvent::RightLost,
        LifecycleEvent::Restart,
        LifecycleEvent::LocalCacheEnds,
        LifecycleEvent::DisksFill,
        LifecycleEvent::Rebuild,
    ];
    events.sort_by_cached_key(|_| seed.bits());
    assert_nothing_leaks(&events, &mut seed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_become_private_on_members_whose_disks_are_full() {
    let mut office =
        PrivateClusterFixture::after_events(&[LifecycleEvent::DisksFill], &mut TestRng::new(4))
            .await;
    office.check().await;
    for event in [LifecycleEvent::Rebuild, LifecycleEvent::Restart] {
        office = office.after(event).await;
        office.check().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_cannot_tell_while_only_members_without_the_right_are_on() {
    let mut office = PrivateClusterFixture::new(&mut TestRng::new(2)).await;
    office = office.after(LifecycleEvent::AdminOff).await;
    let job = TestMember::with(&[LONG_DEADLINE]).await;
    let join = json!({ "ticket": office.ticket["ticket"], "temporary": true, "cache": "main" });
    job.post("/cluster/join", join).await;
    office.server.stop().await;
    office.laptop.stop().await;
    let report = query_private_paths(&job, &office.kept).await;
    assert_eq!(report.unknown, hashes(&office.kept));
    office.outsider.check_received(&[&office.kept]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_after_a_cache_is_destroyed_keeps_its_paths_private() {
    let mut office = PrivateClusterFixture::new(&mut TestRng::new(3)).await;
    office = office.after(LifecycleEvent::Removal).await;
    office = office.after(LifecycleEvent::CacheDestroyed).await;
    let newcomer = TestMember::with(&[LONG_DEADLINE]).await;
    let admin = office.admin.as_ref().ok().unwrap();
    admin.admit(&newcomer, "*", &["main"]).await;
    let has_keys = || !newcomer.services.local.privacy.now().keys.is_empty();
    until("the newcomer has read the cache's records", has_keys).await;
    for group in [&office.kept, &office.removed, &office.signed] {
        assert_eq!(
            query_private_paths(&newcomer, group).await.private,
            hashes(group)
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_signature_counts_as_soon_as_the_caches_records_are_unsealed() {
    let mut office = PrivateClusterFixture::new(&mut TestRng::new(5)).await;
    office = office.after(LifecycleEvent::CacheDestroyed).await;
    let keyring = Arc::clone(&office.server.cluster().context.reader_keys.keyring.read());
    // Without a grant, no step follows that would write the history.
    let reader = &office.outsider.0;
    reader
        .cluster()
        .context
        .view
        .replica()
        .set_keys(keyring)
        .unwrap();
    let report = query_private_paths(reader, &office.signed).await;
    assert_eq!(report.private, hashes(&office.signed));
}

const VAULT_KEY: &str = "geheimschluessel-1";
