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
use super::builder::{Builder, PATIENT};
use super::outsider::{Group, Outsider};
use crate::api::PrivatePathsReport;
use crate::auth::Caller;
use crate::caches::publish::Arrival;
use crate::caches::publish_error::PublishError;
use crate::service::Services;
use crate::testing::InProcessNode;
use crate::tests::member::Member;
use crate::tests::world::{import, until};

#[derive(Clone, Copy, Debug)]
enum Event {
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

struct Office {
    /// The error is the stopped node.
    admin: Result<Member, InProcessNode>,
    server: Member,
    laptop: Member,
    outsider: Outsider,
    laptop_store: Builder,
    server_store: Builder,
    /// For jobs. It reads all caches, and writes `main`.
    ticket: Value,
    kept: Group,
    removed: Group,
    expired: Group,
    /// Signed by the private cache, and never pushed.
    signed: Group,
    /// In the server's own cache. Only the server's store has them.
    local: Group,
    builds: u8,
}

impl Office {
    async fn new(seed: &mut TestRng) -> Office {
        Office::after_events(&[], seed).await
    }

    /// The events happen before the paths become private.
    async fn after_events(events: &[Event], seed: &mut TestRng) -> Office {
        let admin = Member::with(&[PATIENT]).await;
        let server_store = Builder::new();
        let laptop_store = Builder::new();
        let server = server_store.start().await;
        let laptop = laptop_store.start().await;
        let outsider = Outsider(Member::with(&[PATIENT]).await);
        admin.admit(&server, "*", &["main"]).await;
        admin.admit(&laptop, "*", &["main"]).await;
        admin.admit(&outsider.0, "main", &[]).await;
        let key = SecretKey::generate(VAULT_KEY, [1; 32]).unwrap();
        let vault = json!({ "name": VAULT, "settings": { "public": false }, "key": { "secret_key": key.to_text() } });
        admin.post("/caches", vault).await;
        let own = json!({ "name": "own", "settings": { "public": false, "shared": false } });
        server.post("/caches", own).await;

        let mut group = |stores: &[&Builder]| -> Group {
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
        let mut office = Office {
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

    fn insiders(&self) -> Vec<&Member> {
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
                let is_met = |other: &&Member| {
                    other.id() == member.id() || cluster.context.is_connected(&other.id())
                };
                members.iter().all(is_met) && cluster.view.is_writable()
            };
            until("all members are connected", is_ready).await;
        }
    }

    /// Waits until the other members have all that the administrator has written.
    async fn until_spread(&self, admin: &Member) {
        admin
            .work(|services| {
                services
                    .cluster
                    .get()
                    .unwrap()
                    .owners
                    .writer
                    .barrier()
                    .wait()
                    .unwrap()
            })
            .await;
        let end = admin.cluster().view.log_end();
        for member in [&self.server, &self.laptop, &self.outsider.0] {
            until("the log has spread", || {
                !member.cluster().view.is_missing(admin.id(), end)
            })
            .await;
        }
    }

    async fn with_admin_on(mut self) -> Office {
        if let Err(stopped) = self.admin {
            self.admin = Ok(Member::boot(stopped).await);
            self.renew_ticket().await;
        }
        self
    }

    async fn after(self, event: Event) -> Office {
        let mut office = self.with_admin_on().await;
        match event {
            Event::AdminOff => {
                let admin = office.admin.ok().unwrap();
                office.admin = Err(admin.stop().await);
            }
            Event::Restart => {
                office.server = office.server.restart().await;
                office.until_connected().await;
                office.laptop = office.laptop.restart().await;
                office.renew_ticket().await;
            }
            Event::LocalCacheEnds => {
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
            Event::DisksFill => {
                office.server.set_disk_full(true);
                office.laptop.set_disk_full(true);
            }
            _ => office.administer(event).await,
        }
        office
    }

    async fn administer(&self, event: Event) {
        let admin = self.admin.as_ref().ok().unwrap();
        let vault = admin.services.local.caches.find(VAULT);
        match (event, vault) {
            (Event::RightLost, _) => {
                let route = format!("peers/{}/rights", self.laptop.id());
                let rights = json!({ "read": ["main"] });
                admin
                    .node
                    .call(Method::PATCH, &route, &rights)
                    .await
                    .expect(200);
            }
            (Event::Removal, Some(_)) => {
                let removal = json!({ "paths": hashes(&self.removed) });
                admin
                    .post(&format!("/caches/{VAULT}/remove"), removal)
                    .await;
            }
            (Event::Rebuild, Some(_)) => {
                let removal = json!({ "paths": hashes(&self.kept), "quarantine": true });
                admin
                    .post(&format!("/caches/{VAULT}/remove"), removal)
                    .await;
                for info in &self.kept {
                    push(admin, VAULT, info).await.unwrap();
                }
            }
            (Event::Expiry, Some(_)) => {
                let cluster = admin.cluster();
                let id = admin.cache_id(VAULT);
                let records = hashes(&self.expired).map(|hash| cluster.view.dots(id, &hash));
                let announcer = Arc::clone(&cluster.owners.announcer);
                let expire = move |_: &Services| {
                    announcer
                        .remove_records(&records.concat(), RemovalReason::Expired)
                        .detach()
                };
                admin.work(expire).await;
            }
            (Event::KeyEnds, Some(_)) => {
                admin
                    .post(&format!("/caches/{VAULT}/key/rotate"), json!({}))
                    .await;
                let retire = json!({ "key": VAULT_KEY, "force": true });
                admin
                    .post(&format!("/caches/{VAULT}/key/retire"), retire)
                    .await;
            }
            (Event::CacheDestroyed, Some(_)) => {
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
    fn pushed(&self) -> [&Group; 3] {
        [&self.kept, &self.removed, &self.expired]
    }

    async fn check(&mut self) {
        self.check_offers(true).await;
        for member in self.insiders() {
            look_up(member, &self.pushed()).await;
            for group in self.pushed().into_iter().chain([&self.signed]) {
                assert_eq!(ask_private(member, group).await.private, hashes(group));
            }
        }
        look_up(&self.server, &[&self.local]).await;
        assert_eq!(
            ask_private(&self.server, &self.local).await.private,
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
            self.outsider.check_answers(member, &groups).await;
        }
    }

    fn build_public(&mut self) -> Group {
        std::array::from_fn(|_| {
            self.builds += 1;
            let hash = StorePathHash::from_bytes([self.builds; 20]);
            self.laptop_store.build(hash, b"open");
            self.server_store.build(hash, b"open")
        })
    }

    /// A CI job joins, on a machine whose Nix store has the private paths.
    async fn check_job(&self) {
        let job = Member::with(&[PATIENT]).await;
        let join = json!({ "ticket": self.ticket["ticket"], "temporary": true, "cache": "main" });
        job.post("/cluster/join", join).await;
        let is_met = |member: &Member| {
            job.cluster().context.is_connected(&member.id())
                && member.cluster().view.is_temporary(job.id())
        };
        let members = [self.insiders(), vec![&self.outsider.0]].concat();
        until("the job has met all", || {
            members.iter().copied().all(is_met)
        })
        .await;

        for group in self.pushed().into_iter().chain([&self.signed]) {
            assert_eq!(ask_private(&job, group).await.private, hashes(group));
        }
        let mut fresh = self.kept.clone();
        for info in &mut fresh {
            info.path = format!("{}-fresh", "1".repeat(32)).parse().unwrap();
        }
        assert_eq!(
            ask_private(&job, &fresh).await,
            PrivatePathsReport::default()
        );
        if self.admin.is_err() {
            look_up(&job, &self.pushed()).await;
            // A job of an older version would not have asked.
            let refusal = push(&job, "main", &self.kept[0]).await.unwrap_err();
            assert!(refusal.to_string().contains("private cache"), "{refusal}");
        }
        job.post("/cluster/leave", json!({})).await;
        job.stop().await;
    }
}

fn contents(hash: &StorePathHash) -> Vec<u8> {
    blake3::hash(hash.as_bytes()).as_bytes().to_vec()
}

fn hashes(group: &Group) -> [StorePathHash; 4] {
    group.each_ref().map(|info| *info.path.hash())
}

async fn push(to: &Member, cache: &str, info: &PathInfo) -> Result<(), PublishError> {
    let services = Arc::clone(&to.services);
    let cache = to.cache(cache);
    let info = info.clone();
    let publishing = to.work(move |_| {
        let lease = services.local.store.lease();
        import(&services.local.store, &lease, &contents(info.path.hash()));
        services.publish(&Caller::Admin, &cache, vec![info], Arrival::Pushed)
    });
    publishing.await.results().await.remove(0)
}

/// Nix and `doctor` ask the public cache for private paths.
async fn look_up(member: &Member, groups: &[&Group]) {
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
async fn ask_private(member: &Member, group: &Group) -> PrivatePathsReport {
    let query = json!({ "cache": "main", "paths": group, "report_unknown": true });
    member.node.post("push/private", &query).await
}

async fn nothing_leaks(events: &[Event], seed: &mut TestRng) {
    let mut office = Office::new(seed).await;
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
        Event::Removal,
        Event::Expiry,
        Event::KeyEnds,
        Event::LocalCacheEnds,
        Event::RightLost,
        Event::CacheDestroyed,
        Event::Restart,
        Event::AdminOff,
    ];
    nothing_leaks(&events, &mut TestRng::new(1)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn private_paths_stay_private_in_any_order_of_events() {
    let mut seed = TestRng::for_test("secrecy");
    let mut events = vec![
        Event::AdminOff,
        Event::AdminOff,
        Event::Removal,
        Event::Expiry,
        Event::KeyEnds,
        Event::CacheDestroyed,
        Event::RightLost,
        Event::Restart,
        Event::LocalCacheEnds,
        Event::DisksFill,
        Event::Rebuild,
    ];
    events.sort_by_cached_key(|_| seed.bits());
    nothing_leaks(&events, &mut seed).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_become_private_on_members_whose_disks_are_full() {
    let mut office = Office::after_events(&[Event::DisksFill], &mut TestRng::new(4)).await;
    office.check().await;
    for event in [Event::Rebuild, Event::Restart] {
        office = office.after(event).await;
        office.check().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_cannot_tell_while_only_members_without_the_right_are_on() {
    let mut office = Office::new(&mut TestRng::new(2)).await;
    office = office.after(Event::AdminOff).await;
    let job = Member::with(&[PATIENT]).await;
    let join = json!({ "ticket": office.ticket["ticket"], "temporary": true, "cache": "main" });
    job.post("/cluster/join", join).await;
    office.server.stop().await;
    office.laptop.stop().await;
    let report = ask_private(&job, &office.kept).await;
    assert_eq!(report.unknown, hashes(&office.kept));
    office.outsider.check_received(&[&office.kept]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_joins_after_a_cache_is_destroyed_keeps_its_paths_private() {
    let mut office = Office::new(&mut TestRng::new(3)).await;
    office = office.after(Event::Removal).await;
    office = office.after(Event::CacheDestroyed).await;
    let newcomer = Member::with(&[PATIENT]).await;
    let admin = office.admin.as_ref().ok().unwrap();
    admin.admit(&newcomer, "*", &["main"]).await;
    let has_keys = || !newcomer.services.local.privacy.now().keys.is_empty();
    until("the newcomer has read the cache's records", has_keys).await;
    for group in [&office.kept, &office.removed, &office.signed] {
        assert_eq!(ask_private(&newcomer, group).await.private, hashes(group));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_signature_counts_as_soon_as_the_caches_records_are_unsealed() {
    let mut office = Office::new(&mut TestRng::new(5)).await;
    office = office.after(Event::CacheDestroyed).await;
    let keyring = Arc::clone(&office.server.cluster().owners.writer.keys.keyring.read());
    // Without a grant, no step follows that would write the history.
    let reader = &office.outsider.0;
    reader.cluster().view.replica().set_keys(keyring).unwrap();
    let report = ask_private(reader, &office.signed).await;
    assert_eq!(report.private, hashes(&office.signed));
}

const VAULT_KEY: &str = "geheimschluessel-1";
