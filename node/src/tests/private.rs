//! Requests from a member without read access. Uses full nodes on loopback.

use std::fs::File;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::Tier;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::Record;
use attic_store::record::PathRow;
use attic_store::{PathInfo, StorePathHash};
use bytes::Bytes;
use http_body_util::BodyExt;
use hyper::header::{AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE};
use hyper::{Request, Response};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::task::spawn_blocking;
use tokio::time::Instant;
use tower::ServiceExt;

use crate::caches::Cache;
use crate::caches::nar_file::NarFile;
use crate::caches::publish::Arrival;
use crate::cluster::events::{ClusterEvent, Events, Subscription};
use crate::cluster::query::{Query, Reply};
use crate::config::{Config, Sources as ConfigSources};
use crate::download::spec::Purpose;
use crate::exchange::announced::AnnouncedNar;
use crate::http::body::Body;
use crate::http::state::Server;
use crate::http::{admin, nar, narinfo};
use crate::node::Node;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::source::chunks::holders::Holders;
use crate::tests::world::{Fetcher, available, import, noise, path_info, soon, until};

pub(super) struct Member {
    pub(super) services: Arc<Services>,
    pub(super) token: String,
    pub(super) node: Node,
    dir: TempDir,
    flags: Vec<(&'static str, &'static str)>,
}

impl Member {
    pub(super) async fn start() -> Member {
        Member::start_in(tempfile::tempdir().unwrap(), &[]).await
    }

    /// Starts a member with extra settings.
    pub(super) async fn with(flags: &[(&'static str, &'static str)]) -> Member {
        Member::start_in(tempfile::tempdir().unwrap(), flags).await
    }

    /// The same node after a restart.
    pub(super) async fn restart(self) -> Member {
        drop(self.services);
        self.node.shutdown().await.unwrap();
        // Blocking work of an aborted task may hold the store a moment longer.
        let lock = self.dir.path().join("data/store/lock");
        let is_free = || File::open(&lock).unwrap().try_lock().is_ok();
        until("the store is released", is_free).await;
        Member::start_in(self.dir, &self.flags).await
    }

    async fn start_in(dir: TempDir, more: &[(&'static str, &'static str)]) -> Member {
        let data_dir = dir.path().join("data");
        let flags = [
            ("http.listen", "127.0.0.1:0"),
            ("mesh.listen", "127.0.0.1:0"),
            ("mesh.mdns", "false"),
            ("mesh.replicas", "1"),
            ("data-dir", data_dir.to_str().unwrap()),
        ];
        let flags = flags.iter().chain(more);
        let flags = flags.map(|(key, value)| (*key, (*value).to_owned()));
        let config = Config::load(&ConfigSources::only(flags.collect())).unwrap();
        let node = Node::start(config).await.unwrap();
        let token = std::fs::read_to_string(data_dir.join("admin-token")).unwrap();
        Member {
            services: Arc::clone(node.services()),
            token: token.trim().to_owned(),
            node,
            dir,
            flags: more.to_vec(),
        }
    }

    /// Posts to the admin API and expects success.
    pub(super) async fn post(&self, route: &str, body: Value) -> Value {
        self.try_post(route, body).await.unwrap()
    }

    /// Posts to the admin API.
    pub(super) async fn try_post(&self, route: &str, body: Value) -> Result<Value, String> {
        let server = Server::new(&self.services);
        let routes = admin::routes(&server).with_state(server);
        let body = body.to_string();
        let request = Request::post(route)
            .header(AUTHORIZATION, format!("Bearer {}", self.token))
            .header(CONTENT_LENGTH, body.len())
            .header(CONTENT_TYPE, "application/json")
            .body(axum::body::Body::from(body));
        let response = routes.oneshot(request.unwrap()).await.unwrap();
        let status = response.status();
        let body = response.into_body().collect().await.unwrap().to_bytes();
        let text = String::from_utf8_lossy(&body);
        if status.is_success() {
            Ok(serde_json::from_slice(&body).unwrap())
        } else {
            Err(format!("{route}: {status} {text}"))
        }
    }

    /// Lets `other` join, and waits for its first log record: until then, its queries are refused.
    pub(super) async fn admit(&self, other: &Member, read: &str, write: &[&str]) {
        let terms = json!({
            "role": "member", "read": [read], "write": write, "expires_seconds": 600, "uses": 1,
        });
        let ticket = self.post("/cluster/invites", terms).await;
        other.post("/cluster/join", ticket).await;
        let is_known = || {
            self.cluster()
                .view
                .member(other.cluster().peers.me)
                .is_some()
        };
        until("the new member is known", is_known).await;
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

    pub(super) fn shared(&self, id: &CacheId) -> Option<Arc<Cache>> {
        self.services.local.caches.find_shared(id)
    }

    pub(super) fn row(&self, cache: &str, hash: &StorePathHash) -> Option<PathRow> {
        let cache = cache.parse().unwrap();
        self.services.local.store.path(&cache, hash).unwrap()
    }

    pub(super) async fn until_known(&self, cache: CacheId, hash: &StorePathHash) {
        let is_known = || self.cluster().view.path(cache, hash).is_some();
        until("the path is known", is_known).await;
    }

    pub(super) async fn until_signer(&self, id: CacheId) {
        let has_key = || self.shared(&id).is_some_and(|cache| cache.secret.is_some());
        until("the cache's key has arrived", has_key).await;
    }

    /// Runs `work` on a blocking thread.
    pub(super) async fn work<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Services) -> T + Send + 'static,
    ) -> T {
        let services = self.services.clone();
        spawn_blocking(move || work(&services)).await.unwrap()
    }

    pub(super) async fn append(&self, records: Vec<Record>) {
        let cluster = self.cluster();
        self.work(move |_| cluster.owners.writer.append(records).detach())
            .await;
    }

    /// Requests a narinfo from `main`.
    pub(super) async fn get_narinfo(&self, hash: StorePathHash) -> Response<Body> {
        let (server, head) = (Server::new(&self.services), Request::new(()).into_parts().0);
        narinfo::get(&server, self.cache("main"), hash, &head).await
    }

    pub(super) async fn get_nar(&self, cache: &str, wanted: &AnnouncedNar) -> Response<Body> {
        let (server, head) = (Server::new(&self.services), Request::new(()).into_parts().0);
        let (file, path) = (NarFile::canonical(&wanted.nar), None);
        let wanted = nar::NarTarget { file, path };
        nar::get(&server, self.cache(cache), wanted, &head).await
    }

    /// Stores a known path as if fetched from a peer, without announcing it.
    pub(super) async fn store_copy(&self, cache: &str, number: u8, contents: Vec<u8>) {
        let (cluster, id) = (self.cluster(), self.cache_id(cache));
        self.publish_by(cache, number, contents, move |services, cache, info| {
            let record = cluster.view.path(id, info.path.hash()).unwrap();
            assert!(
                services
                    .local
                    .publisher
                    .keep(cache, record.info, 0)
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
            let outcomes = publisher.publish(cache, vec![info], Arrival::Put);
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
        let published = self.work(move |services| {
            let lease = services.local.store.lease();
            let mut wanted = import(&services.local.store, &lease, &contents);
            wanted.cache = cache.settings.shared_as.unwrap_or(wanted.cache);
            let info = path_info(hash, wanted.nar, wanted.nar_size);
            publish(services, &cache, info);
            wanted
        });
        (hash, published.await)
    }

    pub(super) async fn ask(&self, other: &Member, query: Query) -> Bytes {
        let (cluster, peer) = (self.cluster(), other.cluster().peers.me);
        cluster
            .peers
            .network
            .request(peer, query.encode())
            .await
            .unwrap()
    }

    /// Whether `other` withholds a NAR. A refusal is silent, so this waits only briefly.
    pub(super) async fn is_refused(&self, other: &Member, wanted: &AnnouncedNar) -> bool {
        let shortly = Instant::now() + Duration::from_millis(500);
        !self.can_fetch(other, wanted, shortly).await
    }

    /// Tries to fetch a NAR directly from `other`, given all its metadata.
    async fn can_fetch(&self, other: &Member, wanted: &AnnouncedNar, deadline: Instant) -> bool {
        let cluster = self.cluster();
        let before = cluster.exchange.traffic().all().received;
        let (local, holders) = (
            &self.services.local,
            Arc::new(Only(other.cluster().peers.me)),
        );
        let (fetcher, _progress) =
            Fetcher::new(&local.store, local.data.root(), &cluster.exchange, holders);
        let handle = fetcher.download(wanted, Purpose::Client);
        let fetched = available(&handle, deadline).await.is_ok() && handle.stored().await.is_ok();
        let received = cluster.exchange.traffic().all().received - before;
        assert_eq!(received > 0, fetched, "{received} bytes");
        assert_eq!(handle.chunk_map().is_some(), fetched);
        fetcher.downloads.shutdown().await;
        fetched
    }
}

/// Lists one node as the source of every NAR.
struct Only(NodeId);

impl Holders for Only {
    fn of(&self, _: &AnnouncedNar) -> Vec<(NodeId, Tier)> {
        vec![(self.0, Tier::Lan)]
    }

    fn tier(&self, node: &NodeId) -> Option<Tier> {
        (*node == self.0).then_some(Tier::Lan)
    }

    fn changes(&self) -> Subscription {
        Events::default().subscribe(ClusterEvent::HoldersChanged)
    }
}

/// A founder with a private cache, a reader, and an outsider without access.
pub(super) async fn parted() -> ([Member; 3], CacheId) {
    parted_from(&[]).await
}

/// Like `parted`, but the outsider may write the named caches.
pub(super) async fn parted_from(write: &[&str]) -> ([Member; 3], CacheId) {
    let [founder, reader, outsider] = [
        Member::start().await,
        Member::start().await,
        Member::start().await,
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

#[tokio::test(flavor = "multi_thread")]
async fn private_paths_look_absent_to_outsiders() {
    let ([founder, reader, outsider], cache) = parted().await;
    let (present, _) = founder.publish("vault", 1, noise("secret", 50_000)).await;
    let absent = StorePathHash::from_bytes([9; 20]);
    let paths = |hash| Query::Paths {
        cache,
        hashes: vec![hash],
    };
    let hold = |hash| Query::Hold {
        cache,
        hashes: vec![hash],
    };
    let reply = reader.ask(&founder, paths(present)).await;
    let Some(Reply::Paths(reply)) = Reply::decode(&reply) else {
        panic!("no answer");
    };
    assert!(reply[0].is_some(), "readers are answered");
    for query in [&paths as &dyn Fn(StorePathHash) -> Query, &hold] {
        let of_present = outsider.ask(&founder, query(present)).await;
        let of_absent = outsider.ask(&founder, query(absent)).await;
        assert_eq!(of_present, of_absent);
    }
    let elsewhere = Query::Paths {
        cache: CacheId::from_bytes([9; 16]),
        hashes: vec![absent],
    };
    let of_no_cache = outsider.ask(&founder, elsewhere).await;
    assert_eq!(outsider.ask(&founder, paths(present)).await, of_no_cache);
    let known = outsider.cluster().view.caches();
    assert!(known.iter().all(|(id, ..)| *id != cache));
}

#[tokio::test(flavor = "multi_thread")]
async fn knowing_a_hash_opens_nothing() {
    let ([founder, reader, outsider], _) = parted().await;
    let (_, secret) = founder.publish("vault", 1, noise("secret", 3 << 20)).await;
    let (_, open) = founder.publish("main", 2, noise("open", 3 << 20)).await;
    assert!(outsider.can_fetch(&founder, &open, soon()).await);
    assert!(outsider.is_refused(&founder, &secret).await);
    let as_if_open = AnnouncedNar {
        cache: open.cache,
        ..secret.clone()
    };
    assert!(outsider.is_refused(&founder, &as_if_open).await);
    assert!(reader.can_fetch(&founder, &secret, soon()).await);
    // The reader refuses the outsider too.
    let stored = reader.services.local.store.nar(&secret.nar);
    assert!(stored.unwrap().is_some());
    assert!(outsider.is_refused(&reader, &secret).await);
    // A NAR that is also in a public cache is readable.
    let (_, public) = founder.publish("main", 3, noise("secret", 3 << 20)).await;
    assert_eq!(public, as_if_open);
    assert!(outsider.can_fetch(&founder, &public, soon()).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_path_of_a_private_cache_is_asked_of_readers_only() {
    let ([founder, reader, outsider], vault) = parted().await;
    let (secret, _) = founder.publish("vault", 1, noise("secret", 10_000)).await;
    let own = json!({ "name": "own", "settings": { "public": false, "shared": false } });
    reader.post("/caches", own).await;
    let (at_home, _) = reader.publish("own", 4, noise("at home", 10_000)).await;
    let main = reader.cache_id("main");
    let cluster = reader.cluster();
    until("the reader knows the path", || {
        cluster.view.is_announced(vault, &secret)
    })
    .await;
    let nowhere = StorePathHash::from_bytes([9; 20]);
    let (one, other) = (founder.cluster().peers.me, outsider.cluster().peers.me);
    let peers = cluster.peers.clone();
    let asked = spawn_blocking(move || {
        let of = |cache, hash| peers.audience((cache, hash), vec![one, other]);
        [
            of(main, nowhere),
            of(vault, nowhere),
            of(vault, secret),
            of(main, secret),
            of(main, at_home),
        ]
    });
    let expected = [vec![one, other], vec![one], vec![one], vec![one], vec![]];
    assert_eq!(asked.await.unwrap(), expected);
}
