//! Pushed paths become durable and can be fetched after all nodes are lost. Uses
//! full nodes on loopback and an in-memory bucket with fault injection.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use attic_p2p::directory::DirectoryChange;
use attic_p2p::fetch::NO_SOURCE_AFTER;
use attic_p2p::ids::{CacheId, RecordId};
use attic_p2p::journal::{
    Condemnations, JOURNALS, JournalEntry, PackReference, condemnations_key, parse_entry_key,
};
use attic_p2p::link::Reachability;
use attic_p2p::record::{PathRemovalRecord, Record, RemovalReason};
use attic_p2p::signed::Signed;
use attic_store::bucket::memory::{InjectedFault, MemoryBucket};
use attic_store::bucket::pack::PACKS;
use attic_store::bucket::{Bucket, BucketCounters, BucketFuture, BucketHealth, BucketOp, ListPage};
use attic_store::{PackId, StorePathHash};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{sleep, timeout};

use crate::caches::announced_nar::AnnouncedNar;
use crate::cluster::paths::retention::pins::{PinError, members_needing_pin};
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::spec::DownloadPurpose;
use crate::fetch::resolve::ClientLocation;
use crate::fetch::source::RemotePath;
use crate::metrics::Origin;
use crate::service::cluster::Cluster;
use crate::service::reactor::apply_changes;
use crate::tests::member::TestMember;
use crate::tests::world::{TestFetcher, noise, until, wait_for_sources};

mod delegated;
mod emptied;
mod former;
mod lost_packs;
mod news;
mod outage;
mod requests;
mod rotated;
mod slow;
mod throttled;
mod unordered;
mod unreadable;

/// A member that shares a bucket.
pub(super) struct TestKeeper {
    pub(super) member: TestMember,
    bucket: Arc<MemoryBucket>,
}

impl TestKeeper {
    async fn start(bucket: MemoryBucket) -> Self {
        Self::with(bucket, &[]).await
    }

    async fn with(bucket: MemoryBucket, flags: &[(&'static str, &str)]) -> Self {
        let bucket = Arc::new(bucket);
        let member = with_bucket(TestMember::with(flags).await, bucket.clone());
        Self { member, bucket }
    }

    /// The only node of a cluster, which has the cache `main`.
    pub(super) async fn start_founder(bucket: MemoryBucket) -> Self {
        let keeper = Self::start(bucket).await;
        keeper.member.post("/cluster/init", json!({})).await;
        keeper
    }

    /// A founder with one durable path of about `len` bytes.
    async fn with_path(len: usize) -> (Self, StorePathHash, AnnouncedNar) {
        let keeper = Self::start_founder(MemoryBucket::new()).await;
        let (path, announced) = keeper.push_durable(1, noise("one", len)).await;
        (keeper, path, announced)
    }

    pub(super) fn lose_all_nodes(self) -> LostCluster {
        let key = self.cluster_key();
        let bucket = self.bucket.new_shared_client();
        LostCluster { key, bucket }
    }

    fn object_of(&self, pack: &PackId) -> String {
        format!("{}/{}", self.member.cluster().id, pack.object_key())
    }

    /// Writes a condemnation in this keeper's name.
    fn condemn(&self, condemned: BTreeSet<PackId>) {
        let cluster = self.member.cluster();
        let doomed = BTreeSet::new();
        let identity = self.member.services.local.identity();
        let signed = Signed::new(Condemnations { condemned, doomed }, &identity);
        let key = format!(
            "{}/{}",
            cluster.id,
            condemnations_key(&cluster.context.me, 1, 0)
        );
        self.bucket.insert_object(&key, signed.encode().into());
    }

    /// Makes a private cache with something in it.
    async fn create_private_cache(&self) -> AnnouncedNar {
        let create = json!({ "name": "vault", "settings": { "public": false } });
        let created = self.member.post("/caches", create).await;
        assert_eq!(created["shared"], true);
        let secret = noise("secret", 300_000);
        self.member.publish("vault", 9, secret).await.1
    }

    /// Admits another keeper on the same bucket and waits until both see each other.
    async fn admit_keeper(&self) -> Self {
        let keepers = self.member.cluster().context.view.keepers().len() + 1;
        let other = Self::start(self.bucket.new_shared_client()).await;
        let terms = json!({
            "role": "keeper", "read": ["*"], "write": ["*"], "expires_seconds": 600, "uses": 1,
        });
        let ticket = self.member.post("/cluster/invites", terms).await;
        other.member.post("/cluster/join", ticket).await;
        let cache = self.cache();
        let one = self.member.cluster();
        let two = other.member.cluster();
        until("both know that they are keepers, and the cache", || {
            let knows = |cluster: &Cluster| cluster.context.view.keepers().len() == keepers;
            knows(&one) && knows(&two) && two.context.view.cache(cache).is_some()
        })
        .await;
        other
    }

    /// Simulates a partition by banning `other`.
    async fn partition_from(&self, other: &Self) {
        let one = self.member.cluster();
        let two = other.member.cluster();
        let long = Duration::from_mins(10);
        one.context
            .network
            .ban(two.context.me, long, "a partition")
            .await;
        until("they are parted", || {
            !one.context.is_connected(&two.context.me) && !two.context.is_connected(&one.context.me)
        })
        .await;
    }

    /// Lets the bucket pass the check before a deletion, which also tests paginated listing.
    fn allow_collection(&self) {
        self.bucket.set_clock(SystemTime::now());
        self.bucket.set_page_len(4);
    }

    /// Runs a forced bucket collection once this keeper has loaded its journal.
    async fn collect(&self, dry_run: bool) -> Value {
        self.collect_as(json!({ "dry_run": dry_run, "force": true }))
            .await
    }

    async fn collect_as(&self, request: Value) -> Value {
        self.allow_collection();
        let collecting = async {
            loop {
                let collected = self.member.try_post("/bucket/collect", request.clone());
                match collected.await {
                    Err(refused) if refused.contains("not known yet") => {
                        sleep(Duration::from_millis(10)).await;
                    }
                    collected => return collected.unwrap(),
                }
            }
        };
        let collected = timeout(Duration::from_mins(2), collecting).await;
        collected.expect("the journal is known soon")
    }

    /// Waits for a pack that replaces the only one. The repair may delete the old pack at once.
    async fn until_rewritten(&self, damaged: &PackId) {
        let has_other = || self.packs().iter().any(|pack| pack != damaged);
        until("it was rewritten", has_other).await;
    }

    /// Collects until a pack is gone.
    async fn until_gone(&self, pack: &PackId) {
        for _ in 0..5 {
            if !self.packs().contains(pack) {
                return;
            }
            self.collect(false).await;
        }
        panic!("pack {pack} is still there");
    }

    /// Announces the removal of a path.
    async fn remove(&self, path: &StorePathHash) {
        let dots = self.dots(path);
        let reason = RemovalReason::Removed;
        let removal = Record::Remove(PathRemovalRecord { dots, reason });
        self.member.append(vec![removal]).await;
        until("it is removed", || self.dots(path).is_empty()).await;
    }

    fn cache(&self) -> CacheId {
        self.member.cache_id("main")
    }

    async fn push(&self, number: u8, contents: Vec<u8>) -> (StorePathHash, AnnouncedNar) {
        self.member.publish("main", number, contents).await
    }

    /// Whether a path is durable, or why it cannot become durable.
    pub(super) async fn is_durable(
        &self,
        cache: &str,
        path: StorePathHash,
        seconds: u64,
    ) -> Result<bool, String> {
        let request = json!({ "cache": cache, "paths": [path], "timeout_seconds": seconds });
        let reply = self.member.try_post("/bucket/durable", request).await?;
        Ok(reply["left"].as_array().unwrap().is_empty())
    }

    async fn push_durable(&self, number: u8, contents: Vec<u8>) -> (StorePathHash, AnnouncedNar) {
        let pushed = self.push(number, contents).await;
        self.until_durable(pushed.0).await;
        pushed
    }

    async fn until_durable(&self, path: StorePathHash) {
        self.until_durable_in("main", path).await;
    }

    pub(super) async fn until_durable_in(&self, cache: &str, path: StorePathHash) {
        for _ in 0..6 {
            if self.is_durable(cache, path, 10).await.unwrap() {
                return;
            }
        }
        panic!(
            "not durable: {:?}",
            self.member.cluster().backlog().unwrap().progress()
        );
    }

    fn dots(&self, path: &StorePathHash) -> Vec<RecordId> {
        self.member.cluster().context.view.dots(self.cache(), path)
    }

    /// The text of the cluster's key.
    fn cluster_key(&self) -> String {
        let dir = self.member.services.local.data.cluster();
        std::fs::read_to_string(dir.join("cluster.key")).unwrap()
    }

    /// This cluster's objects in the bucket.
    pub(super) fn objects(&self) -> BTreeMap<String, Vec<u8>> {
        let prefix = format!("{}/", self.member.cluster().id);
        let objects = self.bucket.objects().into_iter();
        objects
            .filter_map(|(key, body)| Some((key.strip_prefix(&prefix)?.to_owned(), body.to_vec())))
            .collect()
    }

    fn packs(&self) -> BTreeSet<PackId> {
        let objects = self.objects();
        let packs = objects.keys().filter(|key| key.starts_with(PACKS));
        packs
            .map(|key| PackId::from_object_key(key).unwrap())
            .collect()
    }

    /// The last reference to each record, in the order of the journal.
    fn references(&self) -> BTreeMap<RecordId, BTreeSet<PackId>> {
        let cluster = self.member.cluster().id;
        let mut references = BTreeMap::new();
        for (key, body) in self.objects() {
            if !key.starts_with(JOURNALS) {
                continue;
            }
            let (keeper, _) = parse_entry_key(&key).unwrap();
            let signed = Signed::<JournalEntry>::decode(&body).unwrap();
            for PackReference { dot, packs } in &signed.check(&cluster, &keeper).unwrap().references
            {
                references.insert(*dot, packs.iter().map(|(pack, _)| *pack).collect());
            }
        }
        references
    }

    /// Every pack is needed by a durable record, and every durable record's packs are there.
    fn check_nothing_lost_or_leaked(&self, paths: &[StorePathHash]) {
        let references = self.references();
        let packs = self.packs();
        let mut needed = BTreeSet::new();
        for path in paths {
            for dot in self.dots(path) {
                let of_dot = references
                    .get(&dot)
                    .expect("a reference to a durable record");
                needed.extend(of_dot.iter().copied());
            }
        }
        assert_eq!(needed, packs);
    }
}

/// A cluster whose nodes are lost.
pub(super) struct LostCluster {
    key: String,
    bucket: MemoryBucket,
}

impl LostCluster {
    pub(super) async fn rebuild(&self) -> (TestKeeper, Value) {
        let keeper = TestKeeper::start(self.bucket.new_shared_client()).await;
        let request = json!({ "cluster_key": self.key });
        let reply = keeper.member.post("/cluster/rebuild", request).await;
        (keeper, reply)
    }
}

/// Downloads and stores a NAR.
pub(super) async fn fetch(
    member: &TestMember,
    announced: &AnnouncedNar,
) -> Result<(), DownloadError> {
    let handle = TestFetcher::of(&member.services).download(announced, DownloadPurpose::Client);
    handle.until_stored().await?;
    assert!(member.services.local.store.nar(&announced.nar)?.is_some());
    Ok(())
}

/// Looks a path of the cache `main` up as a narinfo request does.
async fn find(member: &TestMember, path: StorePathHash) -> Option<RemotePath> {
    let resolver = &member.services.resolver;
    let cache = member.cache("main");
    resolver
        .resolve_path(&cache, path, ClientLocation::Local)
        .await
        .ok()
}

/// Damages one byte of an object.
fn corrupt_object(bucket: &MemoryBucket, object: &str, at: usize) {
    let mut bytes = bucket.objects()[object].to_vec();
    bytes[at] ^= 1;
    bucket.insert_object(object, bytes.into());
}

async fn member_with(bucket: Arc<dyn Bucket>) -> TestMember {
    with_bucket(TestMember::start().await, bucket)
}

fn with_bucket(member: TestMember, bucket: Arc<dyn Bucket>) -> TestMember {
    let slot = &member.services.local.bucket;
    assert!(slot.set((bucket, "memory/".to_owned())).is_ok());
    member
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cluster_is_rebuilt_from_its_bucket_alone() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let shared = noise("shared", 2_000_000);
    let mut pushed = Vec::new();
    for number in 1..=3 {
        let own = noise(&format!("own {number}"), 300_000);
        pushed.push(keeper.push(number, [&shared[..], &own].concat()).await);
    }
    for (path, _) in &pushed {
        keeper.until_durable(*path).await;
    }
    let paths: Vec<_> = pushed.iter().map(|(path, _)| *path).collect();
    keeper.check_nothing_lost_or_leaked(&paths);
    let stored: usize = keeper.objects().values().map(Vec::len).sum();
    assert!(
        stored < 3_500_000,
        "{stored} bytes: shared chunks are stored once"
    );

    let (rebuilt, reply) = keeper.lose_all_nodes().rebuild().await;
    let cache = &reply["caches"][0];
    assert_eq!(
        (&cache["name"], &cache["paths"], &cache["lost"]),
        (&json!("main"), &json!(3), &json!(0))
    );
    for (path, announced) in &pushed {
        let found = find(&rebuilt.member, *path).await;
        assert_eq!(
            found.map(|record| record.info.nar_hash),
            Some(announced.nar)
        );
        fetch(&rebuilt.member, announced).await.unwrap();
    }
    // The recovered records are already durable, so nothing is rewritten.
    let counters = |keeper: &TestKeeper| keeper.bucket.counters().put.bytes;
    assert!(counters(&rebuilt) < 100_000, "{}", counters(&rebuilt));
}

/// A copy is begun at the push, and its only peer may be gone before the bucket has the NAR.
#[tokio::test(flavor = "multi_thread")]
async fn a_download_uses_packs_that_appear_after_it_began() {
    let (writer, _, mut announced) = TestKeeper::with_path(300_000).await;
    let reader = TestKeeper::start_founder(MemoryBucket::new()).await;
    let cluster = reader.member.cluster();
    announced.cache = reader.cache();

    let handle =
        TestFetcher::of(&reader.member.services).download(&announced, DownloadPurpose::Client);
    let deadline = tokio::time::Instant::now() + Duration::from_millis(200);
    let outcome = wait_for_sources(&handle, deadline).await;
    assert!(matches!(outcome, Err(DownloadError::Timeout)));

    let objects = writer.bucket.objects();
    for pack in writer.packs() {
        let body = objects[&writer.object_of(&pack)].clone();
        reader.bucket.insert_object(&reader.object_of(&pack), body);
    }
    cluster
        .context
        .bucket
        .as_ref()
        .unwrap()
        .index_all_packs()
        .await
        .unwrap();
    handle.until_stored().await.unwrap();
}

/// A path pushed by a member with partial read access is fetched from the bucket only if a keeper
/// vouches for it. The keeper's latest records are lost with it, including the private cache's key.
#[tokio::test(flavor = "multi_thread")]
async fn a_push_beside_a_private_cache_is_rebuilt_for_any_owner() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    keeper.create_private_cache().await;
    let pusher = TestMember::start().await;
    keeper.member.admit(&pusher, "main", &["main"]).await;
    pusher.until_signer(keeper.cache()).await;
    let (path, announced) = pusher.publish("main", 1, noise("one", 300_000)).await;
    keeper.until_durable(path).await;
    let remains = keeper.lose_all_nodes();
    drop(pusher);
    let (rebuilt, _) = remains.rebuild().await;
    fetch(&rebuilt.member, &announced).await.unwrap();
}

/// Other members would trust the keeper and fetch the path from the bucket.
#[tokio::test(flavor = "multi_thread")]
async fn a_forged_path_is_not_marked_durable() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let secret = keeper.create_private_cache().await;
    let outsider = TestMember::start().await;
    keeper.member.admit(&outsider, "main", &["den"]).await;
    let den = outsider.create_public_cache("den", &[&keeper.member]).await;
    let forged = outsider.forge("den", 7, &secret).await;
    let (own, _) = outsider.publish("den", 2, noise("own", 100_000)).await;
    let cluster = keeper.member.cluster();
    until("the other one is durable", || {
        cluster.context.view.is_durable(den, own)
    })
    .await;
    assert!(cluster.context.view.path(den, &forged).is_some());
    assert!(!cluster.context.view.is_durable(den, forged));
}

#[tokio::test(flavor = "multi_thread")]
async fn another_key_finds_nothing_and_a_node_in_a_cluster_is_not_rebuilt() {
    let (keeper, _, _) = TestKeeper::with_path(100_000).await;
    let other = TestKeeper::start_founder(MemoryBucket::new()).await;
    let newcomer = TestKeeper::start(keeper.bucket.new_shared_client()).await;
    for (member, key, word) in [
        (&newcomer.member, other.cluster_key(), "404"),
        (&keeper.member, keeper.cluster_key(), "409"),
        (&newcomer.member, "nonsense".to_owned(), "400"),
    ] {
        let refused = member
            .try_post("/cluster/rebuild", json!({ "cluster_key": key }))
            .await;
        assert!(refused.unwrap_err().contains(word), "{word}");
    }
    assert!(newcomer.member.services.cluster.get().is_none());
}

/// Injects each fault into each early write. The paths still become durable and no pack is leaked.
#[tokio::test(flavor = "multi_thread")]
async fn lost_requests_and_responses_lose_and_leak_nothing() {
    let loss = [
        InjectedFault::RequestLost,
        InjectedFault::ResponseLost,
        InjectedFault::Busy,
    ];
    let rounds = loss
        .into_iter()
        .flat_map(|fault| (0..4).map(move |at| (fault, at)));
    let mut running = tokio::task::JoinSet::new();
    for (fault, at) in rounds {
        running.spawn(async move {
            let bucket = MemoryBucket::new();
            for _ in 0..at {
                bucket.inject_faults([None]);
            }
            let keeper = TestKeeper::start_founder(bucket).await;
            keeper.bucket.inject_next_fault(BucketOp::Put, fault);
            keeper.bucket.inject_next_fault(BucketOp::Put, fault);
            let (one, announced) = keeper.push_durable(1, noise("one", 700_000)).await;
            let (two, _) = keeper.push_durable(2, noise("two", 500_000)).await;
            keeper.check_nothing_lost_or_leaked(&[one, two]);
            let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
            let outcome = fetch(&rebuilt.member, &announced).await;
            assert!(outcome.is_ok(), "{fault:?} at {at}: {outcome:?}");
        });
    }
    running.join_all().await;
}

/// Condemned or missing packs are not reused, even if they are indexed.
#[tokio::test(flavor = "multi_thread")]
async fn a_record_is_not_durable_by_packs_that_are_condemned_or_gone() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let shared = noise("shared", 1_000_000);
    keeper.push_durable(1, shared.clone()).await;
    let condemned = keeper.packs();
    assert_eq!(condemned.len(), 1);
    keeper.condemn(condemned.clone());

    let (two, _) = keeper.push_durable(2, [&shared[..], b"two"].concat()).await;
    let relied = |path: &StorePathHash| {
        let references = keeper.references();
        let dots = keeper.dots(path);
        dots.iter()
            .flat_map(|dot| references[dot].clone())
            .collect::<BTreeSet<_>>()
    };
    assert!(relied(&two).is_disjoint(&condemned), "condemned");

    let gone = relied(&two);
    for pack in &gone {
        keeper.bucket.remove_object(&keeper.object_of(pack));
    }
    let (three, _) = keeper
        .push_durable(3, [&shared[..], b"three"].concat())
        .await;
    let relied = relied(&three);
    assert!(relied.is_disjoint(&gone) && relied.is_disjoint(&condemned));
    assert!(relied.is_subset(&keeper.packs()));
}

/// Regression: a keeper made a path durable during a partition and died. The other keeper stopped
/// collecting because the bucket's log was ahead of its own.
#[tokio::test(flavor = "multi_thread")]
async fn a_dead_keepers_records_are_read_from_the_bucket() {
    let one = TestKeeper::start_founder(MemoryBucket::new()).await;
    let two = one.admit_keeper().await;
    two.partition_from(&one).await;
    let cache = one.cache();
    let (path, _) = one.push_durable(1, noise("one", 100_000)).await;
    drop(one);
    let collected = two.collect(true).await;
    assert_eq!(collected["stops"], json!([]), "{collected}");
    assert_eq!(collected["unknown"], 0, "{collected}");
    assert!(
        two.member
            .cluster()
            .context
            .view
            .path(cache, &path)
            .is_some()
    );
}

/// A long list of changes collapses, and then hides a keeper's announcement.
#[tokio::test(flavor = "multi_thread")]
async fn the_index_is_refreshed_when_everything_may_have_changed() {
    let one = TestKeeper::start_founder(MemoryBucket::new()).await;
    let two = one.admit_keeper().await;
    two.partition_from(&one).await;
    let bucket = two.member.cluster().context.bucket.clone().unwrap();
    // Two refreshes may still be due from the join.
    for number in 1..=3 {
        let (_, nar) = one.push_durable(number, vec![number; 1000]).await;
        let cluster = two.member.cluster();
        spawn_blocking(move || apply_changes(&cluster, vec![DirectoryChange::Everything]))
            .await
            .unwrap();
        until("the pack is indexed", || bucket.has(&nar.manifest)).await;
    }
}

/// Regression: packs condemned by a keeper that never returned were never deleted.
#[tokio::test(flavor = "multi_thread")]
async fn packs_condemned_by_a_dead_keeper_are_deleted() {
    let (one, path, _) = TestKeeper::with_path(100_000).await;
    let two = one.admit_keeper().await;
    two.condemn(one.packs());
    drop(two);
    one.remove(&path).await;
    let collected = one.collect(false).await;
    assert_eq!(collected["deleted"]["count"], 1, "{collected}");
    assert!(one.packs().is_empty());
}

/// Regression: a bucket-only path could be pinned with no keeper reachable, so a keeper could
/// delete it before receiving the pin.
#[tokio::test(flavor = "multi_thread")]
async fn pinning_a_bucket_only_path_needs_a_reachable_keeper() {
    let (one, path, _) = TestKeeper::with_path(100_000).await;
    let two = one.admit_keeper().await;
    let member = TestMember::start().await;
    one.member.admit(&member, "*", &["*"]).await;
    let id = one.cache();
    let cluster = member.cluster();
    until(
        "the member is connected to both, and knows the path",
        || {
            let is_here = member.shared(&id).is_some();
            let is_known = cluster.context.view.path(id, &path).is_some()
                && cluster.context.view.is_durable(id, path);
            is_here && is_known && cluster.context.network.peers().len() == 2
        },
    )
    .await;
    let recipients = async || {
        let services = Arc::clone(&member.services);
        let cluster = member.cluster();
        let found = spawn_blocking(move || {
            let cache = services.local.caches.find_shared(&id).unwrap();
            members_needing_pin(&cluster.context, &cache, &path)
        });
        found.await.unwrap()
    };
    let keeper = two.member.cluster().context.me;
    drop(one);
    until("only the second keeper is connected", || {
        let peers = cluster.context.network.peers();
        matches!(&peers[..], [peer] if peer.node == keeper)
    })
    .await;
    assert_eq!(recipients().await.unwrap(), BTreeSet::from([keeper]));
    drop(two);
    until("nobody is", || cluster.context.network.peers().is_empty()).await;
    let refused = recipients().await;
    assert!(matches!(refused, Err(PinError::NoKeeper(_))), "{refused:?}");
}

/// A keeper with a copy rewrites a truncated or corrupt pack. The old pack is then deleted.
#[tokio::test(flavor = "multi_thread")]
async fn damaged_packs_are_rewritten_and_deleted() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let shared = keeper.member.cluster().context.bucket.clone().unwrap();
    let (path, _) = keeper.push_durable(1, noise("one", 500_000)).await;
    for is_cut in [true, false] {
        let damaged = keeper.packs();
        assert_eq!(damaged.len(), 1);
        let pack = *damaged.first().unwrap();
        let object = keeper.object_of(&pack);
        if is_cut {
            let bytes = keeper.bucket.objects()[&object].clone();
            keeper
                .bucket
                .insert_object(&object, bytes.slice(..bytes.len() / 2));
            let healed = keeper.collect(false).await;
            assert_eq!(healed["healed"], 1, "{healed}");
        } else {
            // The repair starts automatically.

            corrupt_object(&keeper.bucket, &object, 100_000);
            shared.suspect_pack(pack);
        }
        keeper.until_rewritten(&pack).await;
        keeper.until_gone(&pack).await;
        keeper.check_nothing_lost_or_leaked(&[path]);
        until("nothing is damaged", || shared.damaged_count() == 0).await;
    }
}

/// A keeper rewrites a pack that a read-only member finds damaged. A later keeper does not prefer the damaged pack.
#[tokio::test(flavor = "multi_thread")]
async fn a_keeper_repairs_damage_found_by_a_reader() {
    let (keeper, path, announced) = TestKeeper::with_path(500_000).await;
    let reader = TestKeeper::start(keeper.bucket.new_shared_client()).await;
    keeper.member.admit(&reader.member, "*", &[]).await;
    let shared = reader.member.cluster().context.bucket.clone().unwrap();
    until("it knows the bucket", || shared.has(&announced.manifest)).await;
    let location = shared.find(announced.manifest.as_bytes()).unwrap().unwrap();
    let object = keeper.object_of(&location.pack);
    // Give the damaged pack the newest timestamp.
    let later = SystemTime::now() + Duration::from_mins(30);
    keeper.bucket.set_clock(later);
    corrupt_object(
        &keeper.bucket,
        &object,
        location.frame_range().start as usize,
    );

    keeper.allow_collection();
    assert!(
        shared
            .read_manifest(announced.manifest)
            .await
            .unwrap()
            .is_none()
    );
    keeper.until_rewritten(&location.pack).await;
    until("the reader finds it there", || {
        shared.has(&announced.manifest)
    })
    .await;
    assert!(
        shared
            .read_manifest(announced.manifest)
            .await
            .unwrap()
            .is_some()
    );
    let other = keeper.admit_keeper().await;
    other.until_gone(&location.pack).await;
    keeper.check_nothing_lost_or_leaked(&[path]);
}

/// Corruption in transit hides an intact path only briefly and removes nothing.
#[tokio::test(flavor = "multi_thread")]
async fn a_path_recovers_from_transient_corruption() {
    let (keeper, _, announced) = TestKeeper::with_path(700_000).await;
    let pack = *keeper.packs().first().unwrap();
    let object = keeper.object_of(&pack);
    let remains = keeper.lose_all_nodes();
    let intact = remains.bucket.objects()[&object].clone();
    corrupt_object(&remains.bucket, &object, 200_000);
    let (rebuilt, _) = remains.rebuild().await;
    let shared = rebuilt.member.cluster().context.bucket.clone().unwrap();
    until("it is indexed", || shared.has(&announced.manifest)).await;
    tokio::select! {
        outcome = fetch(&rebuilt.member, &announced) => panic!("the fetch has ended: {outcome:?}"),
        () = until("the damage is noticed", || !shared.has(&announced.manifest)) => {}
    }
    remains.bucket.insert_object(&object, intact);
    until("it is there again", || shared.has(&announced.manifest)).await;
    assert_eq!(shared.damaged_count(), 0);
    let fetching = async {
        while fetch(&rebuilt.member, &announced).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    timeout(Duration::from_secs(60), fetching).await.unwrap();

    // A keeper rechecks recorded damage before advising a push or a removal.
    shared.record_damaged_pack(pack);
    let reply = rebuilt.collect(false).await;
    assert_eq!(reply["stops"], json!([]), "{reply}");
}

/// A path with no remaining copy is reported, and blocks collection until it is removed.
#[tokio::test(flavor = "multi_thread")]
async fn permanently_lost_paths_are_reported() {
    let (keeper, path, _) = TestKeeper::with_path(300_000).await;
    let pack = *keeper.packs().first().unwrap();
    let (kept, _) = keeper.push_durable(2, noise("two", 300_000)).await;
    let object = keeper.object_of(&pack);
    let remains = keeper.lose_all_nodes();
    remains.bucket.remove_object(&object);
    let (rebuilt, _) = remains.rebuild().await;
    let reply = rebuilt.collect(false).await;
    let named = format!("no node that answers has a copy of {path}-");
    let stop = reply["stops"][0].as_str().unwrap_or_default();
    assert!(
        stop.contains(&named) && !stop.contains(&kept.to_string()),
        "{reply}"
    );
    rebuilt.remove(&path).await;
    let reply = rebuilt.collect(false).await;
    assert_eq!(reply["stops"], json!([]), "{reply}");
}

/// Pushes and local reads continue during an outage. The backlog is written afterwards.
#[tokio::test(flavor = "multi_thread")]
async fn an_outage_of_the_bucket_queues_and_replays() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    let (before, _) = keeper.push_durable(1, noise("before", 100_000)).await;
    keeper.bucket.set_down(true);
    let mut during = Vec::new();
    for number in 2..=20 {
        let contents = noise(&number.to_string(), 50_000);
        during.push(keeper.push(number, contents).await.0);
    }
    let has_error = || {
        keeper
            .member
            .cluster()
            .backlog()
            .unwrap()
            .progress()
            .error
            .is_some()
    };
    until("the outage is reported", has_error).await;
    assert!(!keeper.is_durable("main", during[0], 0).await.unwrap());
    assert!(keeper.member.row("main", &during[3]).is_some());
    keeper.bucket.set_down(false);
    for path in &during {
        keeper.until_durable(*path).await;
    }
    until("the trouble is over", || !has_error()).await;
    during.push(before);
    keeper.check_nothing_lost_or_leaked(&during);
}

/// Small paths need few requests and at most 250 bytes of gossip each, in batches of 100.
#[tokio::test(flavor = "multi_thread")]
async fn many_small_paths_take_few_requests() {
    let keeper = TestKeeper::start_founder(MemoryBucket::new()).await;
    keeper.bucket.set_down(true);
    let mut pushed = Vec::new();
    for number in 1..=100 {
        let contents = noise(&number.to_string(), 20_000);
        pushed.push(keeper.push(number, contents).await.0);
    }
    let cluster = keeper.member.cluster();
    let cache = keeper.cache();
    until("all of them are announced", || {
        cluster.context.view.count_paths(cache) == 100
    })
    .await;
    let before = BTreeMap::from([(cluster.context.me, cluster.context.view.log_end())]);
    keeper.bucket.set_down(false);
    for path in &pushed {
        keeper.until_durable(*path).await;
    }
    let counters = keeper.bucket.counters();
    let puts = keeper.objects().len();
    assert!(puts <= 12, "{puts} objects, {counters:?}");
    let since = cluster
        .context
        .view
        .unjournaled_segments(&before, 1 << 20)
        .segments;
    let len: usize = since.iter().map(Vec::len).sum();
    println!("=> {len} bytes announced for 100 paths");
    assert!((100..=100 * 250).contains(&len), "{len}");
}

#[tokio::test(flavor = "multi_thread")]
async fn damaged_bytes_of_the_bucket_are_not_served() {
    let (keeper, _, announced) = TestKeeper::with_path(700_000).await;
    let pack = *keeper.packs().first().unwrap();
    let object = keeper.object_of(&pack);
    let remains = keeper.lose_all_nodes();
    corrupt_object(&remains.bucket, &object, 200_000);
    let (rebuilt, _) = remains.rebuild().await;
    let outcome = fetch(&rebuilt.member, &announced).await;
    assert!(outcome.is_err(), "{outcome:?}");
    let shared = rebuilt.member.cluster().context.bucket.clone().unwrap();
    until("the damage is known", || shared.damaged_count() == 1).await;
}

/// The status line is not sent until the first chunk is verified.
#[tokio::test(flavor = "multi_thread")]
async fn a_nar_that_begins_damaged_in_the_bucket_is_a_404() {
    let (keeper, path, announced) = TestKeeper::with_path(3_000_000).await;
    let manifest = keeper.member.services.local.store.manifest(&announced.nar);
    let first = manifest.unwrap().unwrap().chunks()[0].id;
    let cluster = keeper.member.cluster();
    let location = cluster
        .context
        .bucket
        .as_ref()
        .unwrap()
        .find(first.as_bytes());
    let location = location.unwrap().unwrap();
    let object = keeper.object_of(&location.pack);
    drop(cluster);
    let remains = keeper.lose_all_nodes();
    corrupt_object(
        &remains.bucket,
        &object,
        location.frame_range().start as usize + 10,
    );
    let (rebuilt, _) = remains.rebuild().await;
    let response = rebuilt.member.get_nar("main", &announced).await;
    assert_eq!(response.status(), StatusCode::NOT_FOUND);
    // From now on the narinfo is a 404 too.
    let response = rebuilt.member.get_narinfo(path).await;
    assert_eq!(response.status(), StatusCode::NOT_FOUND);
}

#[tokio::test(flavor = "multi_thread")]
async fn bucket_hits_are_counted_as_s3() {
    let (keeper, path, announced) = TestKeeper::with_path(3_000_000).await;
    let (rebuilt, _) = keeper.lose_all_nodes().rebuild().await;
    let services = &rebuilt.member.services;
    let mut sent = 0;
    for response in [
        rebuilt.member.get_narinfo(path).await,
        rebuilt.member.get_nar("main", &announced).await,
    ] {
        assert_eq!(response.status(), StatusCode::OK);
        let body = response.into_body().collect().await.unwrap();
        sent += body.to_bytes().len() as u64;
    }
    assert!(sent > 3_000_000, "{sent}");
    assert_eq!(services.local.metrics.narinfo_hits(Origin::S3).get(), 1);
    assert_eq!(services.local.metrics.sent(Origin::S3).get(), sent);
}

/// Nodes that fetch a bucket-only NAR concurrently read it about once and exchange chunks.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "must run alone"]
async fn nodes_share_the_reading_of_the_bucket() {
    const NODES: usize = 5;
    let (keeper, path, announced) = TestKeeper::with_path(24_000_000).await;
    let stored = announced.file.1;
    let mut others = Vec::new();
    for _ in 0..NODES {
        let other = TestKeeper::start(keeper.bucket.new_shared_client()).await;
        keeper.member.admit(&other.member, "*", &[]).await;
        others.push(other);
    }
    let cache = keeper.cache();
    for other in &others {
        until("it is connected to all, and knows of the path", || {
            let cluster = other.member.cluster();
            cluster.context.network.peers().len() == NODES
                && cluster.context.view.path(cache, &path).is_some()
        })
        .await;
        let cluster = other.member.cluster();
        until("it knows the bucket", || {
            cluster
                .context
                .bucket
                .as_ref()
                .unwrap()
                .has(&announced.manifest)
        })
        .await;
    }
    drop(keeper);
    for other in &others {
        until("the keeper is gone", || {
            other.member.cluster().context.network.peers().len() == NODES - 1
        })
        .await;
    }
    let mut fetching = tokio::task::JoinSet::new();
    for other in others {
        fetching.spawn(async move {
            let found = find(&other.member, path).await;
            let found = found.expect("it is in the bucket");
            assert!(
                other
                    .member
                    .services
                    .resolver
                    .store_path(found)
                    .await
                    .is_some()
            );
            other
        });
    }
    let others: Vec<TestKeeper> = fetching.join_all().await;
    let read = |keeper: &TestKeeper| keeper.bucket.counters().get.bytes;
    let all: u64 = others.iter().map(read).sum();
    let ratio = all as f64 / stored as f64;
    // The exact share depends on timing, so the simulator checks it.
    assert!(
        ratio < NODES as f64 / 2.0,
        "{ratio}: {:?}",
        others.iter().map(read).collect::<Vec<_>>()
    );
}

/// With no holder left and a stalled bucket, a lookup ends at the narinfo deadline. The
/// bucket read continues, so a retry hits.
#[tokio::test(flavor = "multi_thread")]
async fn a_slow_bucket_misses_at_the_deadline_and_hits_on_retry() {
    let (keeper, path, announced) = TestKeeper::with_path(100_000).await;
    let bucket = Arc::new(StallingBucket::new(keeper.bucket.new_shared_client()));
    let member = member_with(bucket.clone()).await;
    let cache = keeper.cache();
    keeper.member.admit(&member, "*", &[]).await;
    let cluster = member.cluster();
    member.until_known(cache, &path).await;
    drop(keeper);
    until("the keeper is gone", || {
        cluster.context.network.peers().is_empty()
    })
    .await;

    // The bucket has not answered, so only the deadline can end this.
    let miss = timeout(Duration::from_secs(60), find(&member, path)).await;
    assert!(miss.expect("the lookup ends").is_none());
    bucket.is_responding.send_replace(true);
    let retried = async {
        loop {
            if let Some(found) = find(&member, path).await {
                return found;
            }
        }
    };
    let found = timeout(Duration::from_secs(60), retried).await;
    let found = found.expect("a retry finds it");
    assert_eq!(found.info.nar_hash, announced.nar);
}

/// Regression: a download failed after five seconds, because the bucket counted as reachable until a timeout.
#[tokio::test(flavor = "multi_thread")]
async fn a_download_outlasts_a_silence_of_the_bucket() {
    let (keeper, path, announced) = TestKeeper::with_path(100_000).await;
    let bucket = Arc::new(StallingBucket::new(keeper.bucket.new_shared_client()));
    bucket.is_responding.send_replace(true);
    let member = member_with(bucket.clone()).await;
    keeper.member.admit(&member, "*", &[]).await;
    member.until_known(keeper.cache(), &path).await;
    let cluster = member.cluster();
    let shared = cluster.context.bucket.as_ref().unwrap();
    assert!(shared.has_after_refresh(announced.manifest).await);
    // A keeper that is merely off would be awaited itself.
    let id = keeper.member.id();
    cluster.context.ban_revoked(id).await;
    until("the keeper is given up", || {
        cluster.context.reachability(id) == Reachability::GivenUp
    })
    .await;

    bucket.is_responding.send_replace(false);
    let handle = TestFetcher::of(&member.services).download(&announced, DownloadPurpose::Client);
    let early_end = timeout(NO_SOURCE_AFTER * 3 / 2, handle.until_verified()).await;
    assert!(early_end.is_err(), "{early_end:?}");
    assert_eq!(shared.reachability(), Reachability::Awaited);
    let open_reads = Arc::strong_count(&bucket.range_reads) - 1;
    assert!(open_reads > 1, "a repeated read has replaced the first");
    bucket.is_responding.send_replace(true);
    handle.until_verified().await.unwrap();
}

/// A bucket that stalls until `answers` is set.
struct StallingBucket {
    bucket: MemoryBucket,
    is_responding: watch::Sender<bool>,
    /// Each read of a range holds a clone until it ends.
    range_reads: Arc<()>,
}

impl StallingBucket {
    fn new(bucket: MemoryBucket) -> Self {
        let is_responding = watch::Sender::new(false);
        Self {
            bucket,
            is_responding,
            range_reads: Arc::default(),
        }
    }

    fn delayed<'a, T: Send + 'a>(&'a self, delayed: BucketFuture<'a, T>) -> BucketFuture<'a, T> {
        let mut is_responding = self.is_responding.subscribe();
        Box::pin(async move {
            // The sender lives as long as `self`.
            let _ = is_responding.wait_for(|is_responding| *is_responding).await;
            delayed.await
        })
    }
}

impl Bucket for StallingBucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        self.delayed(self.bucket.put(key, body))
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        Box::pin(async move {
            let _open = Arc::clone(&self.range_reads);
            self.delayed(self.bucket.get_range(key, range)).await
        })
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        self.delayed(self.bucket.get(key, len_max))
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        self.delayed(self.bucket.head(key))
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        self.delayed(self.bucket.list(prefix, after))
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        self.delayed(self.bucket.delete(key))
    }

    fn counters(&self) -> BucketCounters {
        self.bucket.counters()
    }

    fn health(&self) -> BucketHealth {
        self.bucket.health()
    }
}
