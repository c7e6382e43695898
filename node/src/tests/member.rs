//! A complete in-process cluster member on loopback, with access to its internals, for the tests of this crate.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::KeepReply;
use attic_p2p::fetch::SourceTier;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::Record;
use attic_p2p::request_queue::SlotWaitPolicy;
use attic_store::record::PathRow;
use attic_store::{PathInfo, StorePathHash};
use bytes::Bytes;
use hyper::{Method, Request, Response};
use serde_json::{Value, json};
use tokio::sync::OwnedSemaphorePermit;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};

use crate::auth::Caller;
use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::nar_file::NarFileName;
use crate::caches::publish::{PathArrival, PushAndUseTimes};
use crate::caches::{Cache, SharedCache};
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::{KeepPathsRequest, PeerQuery};
use crate::directory::events::{ClusterEvent, ClusterEvents, EventSubscription};
use crate::fetch::download::spec::DownloadPurpose;
use crate::fetch::download::table::COPIES_MAX;
use crate::fetch::source::chunks::holders::HolderLookup;
use crate::http::body::Body;
use crate::http::state::HttpServer;
use crate::http::{nar, narinfo};
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::sys::clock::unix_now;
use crate::testing::InProcessNode;
use crate::tests::world::{TestFetcher, import, path_info, until, wait_for_sources};

pub(super) struct TestMember {
    pub(super) services: Arc<Services>,
    pub(super) node: InProcessNode,
}

impl TestMember {
    pub(super) async fn start() -> Self {
        Self::with(&[]).await
    }

    /// Starts a member with extra settings.
    pub(super) async fn with(flags: &[(&'static str, &str)]) -> Self {
        Self::from_node(InProcessNode::start(CONFIG, flags).await)
    }

    /// The same node after a restart.
    pub(super) async fn restart(self) -> Self {
        Self::boot(self.stop().await).await
    }

    pub(super) async fn stop(self) -> InProcessNode {
        let Self { services, mut node } = self;
        // They hold the store.
        drop(services);
        node.stop().await;
        node
    }

    pub(super) async fn boot(mut node: InProcessNode) -> Self {
        node.boot().await;
        Self::from_node(node)
    }

    fn from_node(node: InProcessNode) -> Self {
        let services = Arc::clone(node.running().services());
        Self { services, node }
    }

    /// Posts to the admin API and expects success.
    pub(super) async fn post(&self, route: &str, body: Value) -> Value {
        self.try_post(route, body).await.unwrap()
    }

    /// Like `post`, but returns a failure instead of panicking.
    pub(super) async fn try_post(&self, route: &str, body: Value) -> Result<Value, String> {
        let relative = route.trim_start_matches('/');
        let call = self.node.api(Method::POST, relative).json(&body);
        let reply = call.header("content-type", "application/json").send().await;
        if reply.status.is_success() {
            Ok(reply.json())
        } else {
            Err(format!("{route}: {} {}", reply.status, reply.text()))
        }
    }

    /// Lets `other` join, and waits for its first log record: until then, its queries are refused.
    pub(super) async fn admit(&self, other: &Self, read: &str, write: &[&str]) {
        let terms = json!({
            "role": "member", "read": [read], "write": write, "expires_seconds": 600, "uses": 1,
        });
        let ticket = self.post("/cluster/invites", terms).await;
        other.post("/cluster/join", ticket).await;
        let is_known = || {
            self.cluster()
                .context
                .view
                .member(other.cluster().context.me)
                .is_some()
        };
        until("the new member is known", is_known).await;
    }

    pub(super) fn id(&self) -> NodeId {
        self.cluster().context.me
    }

    pub(super) fn cluster(&self) -> Arc<Cluster> {
        self.services.cluster.get().unwrap()
    }

    pub(super) fn cache(&self, name: &str) -> Arc<Cache> {
        self.services.local.caches.find(name).unwrap()
    }

    pub(super) fn cache_id(&self, name: &str) -> CacheId {
        self.cache(name).settings.shared_as.unwrap()
    }

    pub(super) fn shared(&self, id: &CacheId) -> Option<SharedCache> {
        self.services.local.caches.find_shared(id)
    }

    pub(super) fn row(&self, cache: &str, hash: &StorePathHash) -> Option<PathRow> {
        let cache = cache.parse().unwrap();
        self.services.local.store.path(&cache, hash).unwrap()
    }

    pub(super) async fn until_known(&self, cache: CacheId, hash: &StorePathHash) {
        let is_known = || self.cluster().context.view.path(cache, hash).is_some();
        until("the path is known", is_known).await;
    }

    pub(super) async fn until_signer(&self, id: CacheId) {
        let has_key = || self.shared(&id).is_some_and(|cache| cache.secret.is_some());
        until("the cache's key has arrived", has_key).await;
    }

    pub(super) async fn run_blocking<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Services) -> T + Send + 'static,
    ) -> T {
        let services = self.services.clone();
        spawn_blocking(move || work(&services)).await.unwrap()
    }

    /// Has the logs refuse the segments of other members, as on a full disk, or take them again.
    pub(super) fn set_disk_full(&self, is_full: bool) {
        let cluster = self.cluster();
        let mut replica = cluster.context.view.replica();
        replica.log_mut().disk.reserve.free_min = if is_full { u64::MAX } else { 0 };
    }

    /// Keeps copies from starting until the result is dropped.
    pub(super) async fn block_copies(&self) -> OwnedSemaphorePermit {
        let permits = Arc::clone(&self.cluster().sources.paths.copy_permits);
        permits.acquire_many_owned(COPIES_MAX as u32).await.unwrap()
    }

    /// Whether `status` says that this worker fails.
    pub(super) fn is_failing(&self, worker: &str) -> bool {
        self.cluster()
            .context
            .tasks
            .failures
            .list()
            .contains_key(worker)
    }

    /// Asks this member to keep a path, until it has decided.
    pub(super) async fn final_keep_reply(
        &self,
        requester: &Self,
        cache: CacheId,
        hash: StorePathHash,
    ) -> KeepReply {
        self.until_known(cache, &hash).await;
        let cluster = self.cluster();
        let request = KeepPathsRequest {
            cache,
            versions: vec![PathVersion::of(
                &cluster.context.view.path(cache, &hash).unwrap().info,
            )],
            is_handover: false,
            frontiers: Vec::new(),
        };
        let polling = async {
            loop {
                match cluster
                    .promiser
                    .handle_request(requester.id(), request.clone())
                    .await[0]
                {
                    KeepReply::Working => sleep(Duration::from_millis(20)).await,
                    reply => return reply,
                }
            }
        };
        let reply = timeout(Duration::from_secs(60), polling).await;
        reply.expect("the member decides")
    }

    pub(super) async fn append(&self, records: Vec<Record>) {
        let cluster = self.cluster();
        self.run_blocking(move |_| cluster.context.log.append(records).detach())
            .await;
    }

    /// Requests a narinfo from `main`.
    pub(super) async fn get_narinfo(&self, hash: StorePathHash) -> Response<Body> {
        let server = HttpServer::new(&self.services);
        let head = Request::new(()).into_parts().0;
        narinfo::get(&server, self.cache("main"), hash, &head).await
    }

    pub(super) async fn get_nar(&self, cache: &str, announced: &AnnouncedNar) -> Response<Body> {
        let server = HttpServer::new(&self.services);
        let head = Request::new(()).into_parts().0;
        let file = NarFileName::canonical(&announced.nar);
        let path = None;
        nar::get(&server, self.cache(cache), file, path, &head).await
    }

    /// Stores a known path as if fetched from a peer, without announcing it.
    pub(super) async fn store_copy(&self, cache: &str, number: u8, contents: Vec<u8>) {
        let cluster = self.cluster();
        let id = self.cache_id(cache);
        self.publish_by(cache, number, contents, move |services, cache, info| {
            let record = cluster.context.view.path(id, info.path.hash()).unwrap();
            assert!(
                services
                    .local
                    .publisher
                    .keep(
                        cache,
                        record.info,
                        (
                            PushAndUseTimes {
                                pushed_at: 0,
                                used_at: unix_now()
                            },
                            None
                        ),
                        |_| true
                    )
                    .unwrap()
            );
        })
        .await;
    }

    /// Publishes a file. Returns its path hash and fetch parameters.
    pub(super) async fn publish(
        &self,
        cache: &str,
        number: u8,
        contents: Vec<u8>,
    ) -> (StorePathHash, AnnouncedNar) {
        self.publish_by(cache, number, contents, |services, cache, info| {
            let publisher = &services.local.publisher;
            let push = services.own_push(&Caller::Admin);
            let outcomes = publisher.publish(cache, vec![info], PathArrival::Put, Some(&push));
            assert!(outcomes.iter().all(Result::is_ok), "{outcomes:?}");
        })
        .await
    }

    /// Imports a file and has `publish` do the rest.
    pub(super) async fn publish_by(
        &self,
        cache: &str,
        number: u8,
        contents: Vec<u8>,
        publish: impl FnOnce(&Services, &Cache, PathInfo) + Send + 'static,
    ) -> (StorePathHash, AnnouncedNar) {
        let cache = self.cache(cache);
        let hash = StorePathHash::from_bytes([number; 20]);
        let published = self.run_blocking(move |services| {
            let lease = services.local.store.lease();
            let mut announced = import(&services.local.store, &lease, &contents);
            announced.cache = cache.settings.shared_as.unwrap_or(announced.cache);
            let info = path_info(hash, announced.nar, announced.nar_size);
            publish(services, &cache, info);
            announced
        });
        (hash, published.await)
    }

    pub(super) async fn send_query(&self, other: &Self, query: PeerQuery) -> Bytes {
        self.try_send_query(other, &query).await.unwrap()
    }

    /// The bytes of the reply to any query, also one that no honest member sends.
    pub(super) async fn try_send_query(&self, other: &Self, query: &PeerQuery) -> Option<Bytes> {
        let network = &self.cluster().context.network;
        let reply = network.request(other.id(), SlotWaitPolicy::Any, query.encode());
        reply.await.ok()
    }

    /// Whether `other` withholds a NAR. A refusal is silent, so this waits only briefly.
    pub(super) async fn is_refused(&self, other: &Self, announced: &AnnouncedNar) -> bool {
        let shortly = Instant::now() + Duration::from_millis(500);
        !self.can_fetch(other, announced, shortly).await
    }

    /// Tries to fetch a NAR directly from `other`, given all its metadata.
    pub(super) async fn can_fetch(
        &self,
        other: &Self,
        announced: &AnnouncedNar,
        deadline: Instant,
    ) -> bool {
        let cluster = self.cluster();
        let before = cluster.context.exchange.traffic().total().received;
        let local = &self.services.local;
        let holders = Arc::new(SingleHolder(other.cluster().context.me));
        let (fetcher, _progress) = TestFetcher::new(
            &local.store,
            local.data.root(),
            &cluster.context.exchange,
            holders,
        );
        let handle = fetcher.download(announced, DownloadPurpose::Client);
        let fetched = wait_for_sources(&handle, deadline).await.is_ok()
            && handle.until_stored().await.is_ok();
        let received = cluster.context.exchange.traffic().total().received - before;
        assert_eq!(received > 0, fetched, "{received} bytes");
        assert_eq!(handle.chunk_map().is_some(), fetched);
        fetcher.downloads.shutdown().await;
        fetched
    }
}

/// Lists one node as the source of every NAR.
struct SingleHolder(NodeId);

impl HolderLookup for SingleHolder {
    fn holders_of(&self, _: &AnnouncedNar) -> Vec<(NodeId, SourceTier)> {
        vec![(self.0, SourceTier::Lan)]
    }

    fn tier(&self, node: &NodeId) -> Option<SourceTier> {
        (*node == self.0).then_some(SourceTier::Lan)
    }

    fn changes(&self) -> EventSubscription {
        ClusterEvents::default().subscribe(ClusterEvent::HoldersChanged)
    }
}

/// A founder with a private cache, a reader, and an outsider without access.
pub(super) async fn founder_reader_outsider() -> ([TestMember; 3], CacheId) {
    with_writing_outsider(&[]).await
}

/// Like `founder_reader_outsider`, but the outsider may write the named caches.
pub(super) async fn with_writing_outsider(write: &[&str]) -> ([TestMember; 3], CacheId) {
    let [founder, reader, outsider] = [
        TestMember::start().await,
        TestMember::start().await,
        TestMember::start().await,
    ];
    founder.post("/cluster/init", json!({})).await;
    founder.admit(&reader, "*", &[]).await;
    founder.admit(&outsider, "main", write).await;
    let create = json!({ "name": "vault", "settings": { "public": false } });
    let created = founder.post("/caches", create).await;
    assert_eq!(created["shared"], true);
    let id = founder.cache_id("vault");
    until("the reader knows the cache", || {
        reader.shared(&id).is_some()
    })
    .await;
    ([founder, reader, outsider], id)
}

/// A member finds no node of another test, and makes no copies unless a test asks for them.
const CONFIG: &str = "[mesh]\nlisten = \"127.0.0.1:0\"\nmdns = false\nreplicas = 1\n";
