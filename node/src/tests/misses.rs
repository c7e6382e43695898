//! Tests which misses make Nix wait. Uses full nodes on loopback.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::fetch::NO_SOURCE_AFTER;
use attic_p2p::ids::NodeId;
use attic_p2p::link::{LinkTable, PeerLink};
use attic_p2p::progress::QUOTA_BYTES;
use attic_store::{Store, StoreOptions, StorePathHash};
use futures::future::BoxFuture;
use hyper::Request;
use serde_json::json;
use tokio::task::yield_now;
use tokio::time::{Instant, timeout};

use crate::api::diagnosis::MissReason;
use crate::cluster::network::query::PeerQuery;
use crate::cluster::network::request::WatchPushes;
use crate::fetch::download::active::Download;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadPurpose, DownloadSpec};
use crate::fetch::download::{CLIENT_WAIT_MAX, Downloads};
use crate::fetch::resolve::{ClientLocation, Miss};
use crate::fetch::source::chunks::ChunkFetcher;
use crate::http::state::HttpServer;
use crate::http::{SocketKind, narinfo};
use crate::tests::member::TestMember;
use crate::tests::world::{import, noise, numbered_hash, until};

/// Keeps a path on the member that has published it.
const NO_COPIES: [(&str, &str); 2] = [("mesh.replicas", "1"), ("mesh.copies", "own")];

async fn miss(member: &TestMember, hash: StorePathHash) -> Option<Miss> {
    let cache = member.cache("main");
    let resolver = &member.services.resolver;
    let lookup = resolver.resolve_path(&cache, hash, ClientLocation::Local);
    lookup.await.err()
}

/// Publishes a path on `holder`, and waits until `laptop` finds it there.
async fn publish_for(holder: &TestMember, laptop: &TestMember) -> StorePathHash {
    let (hash, announced) = holder.publish("main", 1, noise("tool", 10_000)).await;
    laptop.until_known(announced.cache, &hash).await;
    until("the holder is known", || {
        !laptop
            .cluster()
            .member
            .finder
            .holders(&announced.nar)
            .is_empty()
    })
    .await;
    assert_eq!(miss(laptop, hash).await, None);
    hash
}

async fn until_alone(member: &TestMember) {
    until("the other member is gone", || {
        member.cluster().context.connected().is_empty()
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_the_paths_of_a_stopped_holder_are_awaited() {
    let holder = TestMember::with(&NO_COPIES).await;
    let laptop = TestMember::with(&NO_COPIES).await;
    holder.admit(&laptop, "*", &[]).await;
    let hash = publish_for(&holder, &laptop).await;
    holder.stop().await;
    until_alone(&laptop).await;
    let outage = Miss::NotYet(MissReason::HoldersUnreachable);
    assert_eq!(miss(&laptop, hash).await, Some(outage));
    assert_eq!(miss(&laptop, numbered_hash(2)).await, Some(Miss::UNKNOWN));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_publicly_signed_path_is_not_awaited() {
    let holder = TestMember::with(&NO_COPIES).await;
    holder.post("/cluster/init", json!({})).await;
    let key = holder.cache("main").public_key().unwrap().to_string();
    let laptop = TestMember::with(&[NO_COPIES[1], ("nix-store.public-keys", &key)]).await;
    holder.admit(&laptop, "*", &[]).await;
    let hash = publish_for(&holder, &laptop).await;
    holder.stop().await;
    until_alone(&laptop).await;
    let outage = Miss::Public(MissReason::HoldersUnreachable);
    assert_eq!(miss(&laptop, hash).await, Some(outage));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_holder_that_has_left_is_not_awaited() {
    let laptop = TestMember::with(&NO_COPIES).await;
    let holder = TestMember::with(&NO_COPIES).await;
    laptop.admit(&holder, "*", &["main"]).await;
    holder.until_signer(laptop.cache_id("main")).await;
    let hash = publish_for(&holder, &laptop).await;
    let reply = holder
        .post("/cluster/leave", json!({ "force": true }))
        .await;
    assert_eq!(reply["only_here"], 1);
    until_alone(&laptop).await;
    let miss = miss(&laptop, hash).await;
    assert!(matches!(miss, Some(Miss::Absent(_))), "{miss:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lookup_is_repeated_while_the_cluster_starts() {
    let member = TestMember::start().await;
    member.post("/cluster/init", json!({})).await;
    member.services.resolver.cluster.set_starting();
    let starting = Miss::NotYet(MissReason::Starting);
    assert_eq!(miss(&member, numbered_hash(1)).await, Some(starting));
}

/// Returns a holder and a laptop, right after a miss on the laptop that has not queried the holder.
async fn quiet_holder_and_laptop() -> (TestMember, TestMember) {
    let settings = [NO_COPIES[0], NO_COPIES[1], ("mesh.deadline", "20s")];
    let holder = TestMember::with(&settings).await;
    let laptop = TestMember::with(&settings).await;
    holder.admit(&laptop, "*", &[]).await;
    let id = holder.cache_id("main");
    until("the cache is shared", || laptop.shared(&id).is_some()).await;
    let cluster = holder.cluster();
    let count_lookups = || {
        let queries = std::mem::take(&mut *cluster.queries.lock());
        queries
            .iter()
            .filter(|query| matches!(PeerQuery::decode(query), Some(PeerQuery::Paths { .. })))
            .count()
    };
    let until_skipped = async {
        let mut was_queried = false;
        loop {
            assert!(miss(&laptop, numbered_hash(2)).await.is_some());
            match count_lookups() {
                0 if was_queried => return,
                0 => yield_now().await,
                _ => was_queried = true,
            }
        }
    };
    let skipped = timeout(Duration::from_secs(60), until_skipped).await;
    assert!(skipped.is_ok(), "each miss queries the holder");
    (holder, laptop)
}

#[tokio::test(flavor = "multi_thread")]
async fn misses_skip_a_quiet_neighbour_until_its_next_push() {
    let (holder, laptop) = quiet_holder_and_laptop().await;
    let (hash, _) = holder.publish("main", 1, noise("tool", 10_000)).await;
    holder.cluster().member.notices.notify_watchers().await;
    assert_eq!(miss(&laptop, hash).await, None);
}

/// Returns the status of a narinfo, if the node answers it without a task, a timer or a blocking thread.
fn status_from_memory(member: &TestMember, hash: StorePathHash) -> Option<u16> {
    let request = Request::get(format!("/main/{hash}.narinfo")).body(());
    let server = HttpServer::new(&member.services);
    let response = narinfo::from_memory(&server, &request.unwrap(), SocketKind::Unix)?;
    Some(response.status().as_u16())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_miss_comes_from_memory_unless_a_neighbour_may_have_the_path() {
    let (holder, laptop) = quiet_holder_and_laptop().await;
    // This completes the filter of the stored paths.
    laptop.services.local.store.note_miss().unwrap();
    // The watch of a neighbour is a short lease, which only a full lookup renews.
    let until_from_memory = async {
        while status_from_memory(&laptop, numbered_hash(2)) != Some(404) {
            assert!(miss(&laptop, numbered_hash(2)).await.is_some());
            yield_now().await;
        }
    };
    let answered = timeout(Duration::from_secs(60), until_from_memory).await;
    assert!(answered.is_ok(), "no miss comes from memory");

    let (hash, announced) = holder.publish("main", 1, noise("tool", 10_000)).await;
    holder.cluster().member.notices.notify_watchers().await;
    assert_eq!(status_from_memory(&laptop, hash), None);
    laptop.until_known(announced.cache, &hash).await;
    assert_eq!(status_from_memory(&laptop, hash), None);
    assert_eq!(status_from_memory(&holder, hash), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_neighbour_is_not_quiet_after_a_path_has_arrived_without_a_notice() {
    let (holder, laptop) = quiet_holder_and_laptop().await;
    holder.publish("main", 1, noise("tool", 10_000)).await;
    let context = laptop.cluster().context.clone();
    assert_eq!(context.call(holder.id(), WatchPushes).await, Ok(true));
}

/// A NAR of which no byte arrives. Its holder reacts to each probe with `on_probe`.
#[derive(Clone)]
struct WithheldNar {
    spec: DownloadSpec,
    holder: PeerLink,
    on_probe: fn(&PeerLink),
}

impl RemoteNar for WithheldNar {
    fn spec(&self) -> DownloadSpec {
        self.spec
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        Box::new(Self::clone(&self))
    }

    fn links(&self) -> Vec<PeerLink> {
        vec![self.holder.clone()]
    }

    fn probe(&self) {
        (self.on_probe)(&self.holder);
    }
}

impl NarTransfer for WithheldNar {
    fn run<'a>(&'a mut self, _: &'a Arc<Download>) -> BoxFuture<'a, Result<(), DownloadError>> {
        Box::pin(pending())
    }
}

/// Returns the seconds after which a client's download from `holder` fails, or `None` if it lasts three minutes.
async fn seconds_until_failure(holder: &PeerLink, on_probe: fn(&PeerLink)) -> Option<u64> {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
    let announced = import(&store, &store.lease(), b"tool");
    let nar = Arc::new(WithheldNar {
        spec: ChunkFetcher::spec(&announced, (0, numbered_hash(0))),
        holder: holder.clone(),
        on_probe,
    });
    let downloads = Downloads::new(store, dir.path().to_owned());
    let began_at = Instant::now();
    let handle = downloads
        .start_spooled(nar, DownloadPurpose::Client)
        .unwrap();
    let outcome = timeout(Duration::from_mins(3), handle.until_verified()).await;
    let seconds = began_at.elapsed().as_secs();
    downloads.shutdown().await;
    outcome.is_ok().then_some(seconds)
}

#[tokio::test(start_paused = true)]
async fn a_holder_that_responds_without_delivering_costs_one_full_wait() {
    let holder = LinkTable::default().link_to(NodeId::from_bytes([1; 32]));
    for expected in [CLIENT_WAIT_MAX, NO_SOURCE_AFTER] {
        let seconds = seconds_until_failure(&holder, |link| link.record_reply_bytes(10)).await;
        assert_eq!(seconds, Some(expected.as_secs()));
    }
}

#[tokio::test(start_paused = true)]
async fn a_download_waits_for_its_turn_at_a_holder_that_works() {
    let signs: [fn(&PeerLink); 2] = [PeerLink::record_busy, |link| {
        link.record_reply_bytes(QUOTA_BYTES as usize);
    }];
    for sign in signs {
        let holder = LinkTable::default().link_to(NodeId::from_bytes([1; 32]));
        assert_eq!(seconds_until_failure(&holder, sign).await, None);
    }
}
