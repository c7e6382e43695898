//! Tests that a new version of a NAR arrives as deltas over a slow link, and that bad deltas only cost time.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::provider::DeltaOffer;
use attic_p2p::wire::{ChunkRange, DeltaBaseName, DeltaBaseOffer, RequestPriority};
use attic_store::delta::BaseRegion;
use attic_store::{CollectionOptions, StorePathHash};
use bytes::Bytes;
use futures::future::join_all;
use http_body_util::BodyExt;
use prometheus_client::metrics::counter::Counter;
use serde_json::json;
use tokio::sync::mpsc;

use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::samples::nar_of_file;
use crate::cluster::exchange::BanCause;
use crate::cluster::exchange::request_stream::{DataRequest, ReplyData};
use crate::cluster::requests::delta_bases::DeltaBaseOpener;
use crate::fetch::source::deltas::DeltaDecoder;
use crate::local_node::delta_base::DeltaBase;
use crate::serve_peers::deltas::DeltaEncoder;
use crate::tests::member::TestMember;
use crate::tests::world::{ServingMode, TestPeer, noise, numbered_hash, slow_down, until};
use crate::tests::{adversaries, client_and_holders};

const LEN: usize = 3 << 20;

/// Versions differ in every chunk, as programs do whose addresses have moved.
pub(super) fn version(number: u8, len: usize) -> Vec<u8> {
    let mut contents = noise("program", len);
    for byte in contents.iter_mut().step_by(10_000) {
        *byte = number;
    }
    contents
}

/// A client on a slow link that has version 1, and a peer with version 2.
struct DeltaFixture {
    client: TestPeer,
    holder: TestPeer,
    announced: AnnouncedNar,
    saved: Counter,
}

impl DeltaFixture {
    async fn new(serving: ServingMode, len: usize) -> Self {
        let (client, mut holders, announced) =
            client_and_holders(&version(2, len), vec![serving]).await;
        let holder = holders.remove(0);
        slow_down(&client.exchange, holder.node);
        Self {
            client,
            holder,
            announced,
            saved: Counter::default(),
        }
    }

    /// The client takes `contents` for the base that is named `old`.
    fn set_base(&self, old: &AnnouncedNar, contents: &[u8]) {
        let mut base = open(&self.client, &self.client.import(contents));
        base.name.nar = old.nar;
        let decoder = DeltaDecoder::new(base, vec![self.holder.node], self.saved.clone());
        *self.client.holders.base.lock() = Some(decoder);
    }

    /// Returns the bytes that travelled.
    async fn fetch(&self) -> u64 {
        let fetched = self.client.fetch(&self.announced).await.unwrap();
        assert!(fetched == self.holder.frames(&self.announced));
        let bans = BanCause::ALL.map(|cause| self.client.exchange.ban_count(cause));
        assert_eq!(bans, [0; 4]);
        self.client.received()
    }
}

fn name(nar: &AnnouncedNar) -> DeltaBaseName {
    DeltaBaseName {
        path: numbered_hash(1),
        nar: nar.nar,
    }
}

fn open(peer: &TestPeer, nar: &AnnouncedNar) -> DeltaBase {
    DeltaBaseOpener::open(&peer.store, peer.node, nar.cache, name(nar)).unwrap()
}

#[tokio::test(flavor = "multi_thread")]
async fn an_update_beyond_the_credit_window_takes_a_hundredth_of_its_bytes() {
    let len = 40 << 20;
    let update = DeltaFixture::new(ServingMode::Honestly, len).await;
    let old = version(1, len);
    update.set_base(&update.holder.import(&old), &old);
    let received = update.fetch().await;
    assert!(received < len as u64 / 100, "{received}");
    assert!(update.saved.get() + received >= len as u64);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_without_the_base_sends_frames() {
    let update = DeltaFixture::new(ServingMode::Honestly, LEN).await;
    let old = version(1, LEN);
    update.set_base(&update.client.import(&old), &old);
    assert!(update.fetch().await >= LEN as u64);
    assert_eq!(update.saved.get(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_base_costs_only_time() {
    let update = DeltaFixture::new(ServingMode::Honestly, LEN).await;
    let old = version(1, LEN);
    let mut damaged = old.clone();
    damaged[LEN / 2 + 1] ^= 1;
    update.set_base(&update.holder.import(&old), &damaged);
    assert!(update.fetch().await > 32 << 10);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_delta_costs_only_time() {
    let update = DeltaFixture::new(ServingMode::By(adversaries::forge_deltas), LEN).await;
    let old = version(1, LEN);
    update.set_base(&update.holder.import(&old), &old);
    assert!(update.fetch().await > LEN as u64);
    assert_eq!(update.saved.get(), 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_delta_for_a_request_without_a_base_is_a_violation() {
    let update = DeltaFixture::new(ServingMode::By(adversaries::force_deltas), LEN).await;
    let _download = update.client.download(&update.announced);
    until("the ban", || {
        update.client.exchange.ban_count(BanCause::Protocol) == 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_base_that_is_collected_meanwhile_stays_readable() {
    let update = DeltaFixture::new(ServingMode::Honestly, LEN).await;
    let old = version(1, LEN);
    update.set_base(&update.holder.import(&old), &old);
    let everything = CollectionOptions {
        dry_run: false,
        full: true,
    };
    update.client.store.collect(&everything).unwrap();
    assert!(update.fetch().await < LEN as u64 / 10);
}

#[tokio::test]
async fn a_busy_sender_makes_no_further_deltas() {
    let peer = TestPeer::start(1, ServingMode::Honestly).await;
    let contents = version(1, 100_000);
    let base = peer.import(&contents);
    let encoder = DeltaEncoder::new(Arc::new(peer.store.clone()));
    let offer = DeltaOffer {
        peer: peer.node,
        base: name(&base),
        region: BaseRegion {
            offset: 0,
            len: 100_000,
        },
    };
    let plain = Bytes::from(contents);
    let encode = |_| {
        let plain = plain.clone();
        Arc::clone(&encoder).encode(base.cache, offer, 1000, move || Some(plain))
    };
    // All are polled before the first can hand its thread on, and at most two finish meanwhile.
    let deltas = join_all((0..30).map(|_| join_all((0..30).map(encode)))).await;
    let made = deltas
        .iter()
        .flatten()
        .filter(|delta| matches!(delta, Ok(Some(_))));
    assert!((34..450).contains(&made.count()));
}

/// A founder and a member that may read everything, with a private cache beside `main`.
async fn two_readers() -> (TestMember, TestMember) {
    let founder = TestMember::start().await;
    let reader = TestMember::start().await;
    founder.post("/cluster/init", json!({})).await;
    founder.admit(&reader, "*", &[]).await;
    let create = json!({ "name": "vault", "settings": { "public": false } });
    founder.post("/caches", create).await;
    let vault = founder.cache_id("vault");
    until("the private cache", || reader.shared(&vault).is_some()).await;
    (founder, reader)
}

/// The founder publishes a version, and the reader fetches and stores it. Returns the bytes that travelled.
async fn publish_and_fetch(
    founder: &TestMember,
    reader: &TestMember,
    cache: &str,
    number: u8,
) -> u64 {
    let contents = version(number, LEN);
    let (hash, announced) = founder.publish(cache, number, contents.clone()).await;
    reader.until_known(announced.cache, &hash).await;
    let exchange = reader.cluster().context.exchange.clone();
    slow_down(&exchange, founder.cluster().context.me);
    let before = exchange.traffic().total().received;
    let nar = reader
        .get_nar(cache, &announced)
        .await
        .into_body()
        .collect()
        .await;
    let nar = zstd::decode_all(&nar.unwrap().to_bytes()[..]).unwrap();
    assert!(nar == nar_of_file(&contents));
    reader.services.store_downloads().await;
    assert!(reader.row(cache, &hash).is_some());
    exchange.traffic().total().received - before
}

#[tokio::test(flavor = "multi_thread")]
async fn a_receiver_takes_its_base_only_from_the_same_cache_and_counts_the_savings() {
    let (founder, reader) = two_readers().await;
    assert!(publish_and_fetch(&founder, &reader, "vault", 1).await >= LEN as u64);
    assert!(publish_and_fetch(&founder, &reader, "main", 2).await >= LEN as u64);
    assert_eq!(reader.services.local.metrics.delta_saved.get(), 0);
    assert!(publish_and_fetch(&founder, &reader, "vault", 3).await < LEN as u64 / 100);

    let reader = reader.restart().await;
    until("the link", || {
        !reader.cluster().context.connected().is_empty()
    })
    .await;
    assert!(publish_and_fetch(&founder, &reader, "main", 4).await < LEN as u64 / 100);
    let local = &reader.services.local;
    let saved = local.traffic.total(&local.metrics).delta_saved;
    assert!(
        (2 * LEN * 99 / 100..=2 * LEN).contains(&(saved as usize)),
        "{saved}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_sender_takes_its_base_only_from_the_same_cache() {
    let (founder, reader) = two_readers().await;
    let private = founder.publish("vault", 1, version(1, LEN)).await;
    let public = founder.publish("main", 2, version(2, LEN)).await;
    let (_, announced) = founder.publish("main", 3, version(3, LEN)).await;
    let peer = founder.cluster().context.me;
    let is_delta = async |(path, base): (StorePathHash, AnnouncedNar)| {
        first_chunk(
            &reader,
            peer,
            &announced,
            DeltaBaseName {
                path,
                nar: base.nar,
            },
        )
        .await
        .0
    };
    assert!(is_delta(public).await);
    assert!(!is_delta(private.clone()).await);

    let (path, base) = private;
    let open = |member, cache: CacheId| {
        let context = &founder.cluster().context;
        context
            .open(
                member,
                cache,
                DeltaBaseName {
                    path,
                    nar: base.nar,
                },
            )
            .is_ok()
    };
    assert!(open(reader.cluster().context.me, base.cache));
    assert!(!open(NodeId::from_bytes([9; 32]), base.cache));
}

/// Asks a peer for the first chunk of a NAR, against the start of a base. Returns whether the answer
/// is a delta, and its bytes.
pub(super) async fn first_chunk(
    member: &TestMember,
    peer: NodeId,
    announced: &AnnouncedNar,
    name: DeltaBaseName,
) -> (bool, Bytes) {
    let regions = vec![BaseRegion {
        offset: 0,
        len: 290_000,
    }];
    let request = DataRequest::Chunks {
        object: announced.object(),
        ranges: vec![ChunkRange { first: 0, count: 1 }],
        priority: RequestPriority::Client,
        deadline: Duration::from_secs(60),
        base: Some(DeltaBaseOffer { name, regions }),
    };
    let (listener, mut replies) = mpsc::channel(1);
    let _call = member
        .cluster()
        .context
        .exchange
        .send(peer, request, &listener)
        .unwrap();
    let ReplyData::Chunk { bytes: frame, .. } = replies.recv().await.unwrap().body else {
        panic!("the chunk is refused");
    };
    (frame.is_delta, frame.bytes.clone())
}
