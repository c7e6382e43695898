//! In-process peers on loopback for transfer tests. Networks and stores are real; membership and directory are fakes.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use attic_p2p::bulk::BulkStream;
use attic_p2p::fetch::SourceTier;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, ClusterId, ManifestId, NodeId};
use attic_p2p::link_speed::TransferSample;
use attic_p2p::network::{NetworkEvent, NetworkHandle, NetworkOptions};
use attic_p2p::request_queue::SlotWaitPolicy;
use attic_p2p::transport::gate::{AdmissionGate, GateResponse, RefusalReason};
use attic_p2p::wire::{ChunkedNarId, DeltaBaseName};
pub(super) use attic_store::seed::noise;
use attic_store::{
    ChunkId, Lease, NarHash, PathInfo, Store, StoreOptions, StorePath, StorePathHash,
};
use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval, sleep, timeout};
use tokio_util::task::AbortOnDropHandle;

use crate::caches::announced_nar::AnnouncedNar;
use crate::caches::samples::nar_of_file;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::exchange::uploads::UploadRateLimiter;
use crate::cluster::provenance::{PeerAccessControl, PeerChunkAccess};
use crate::cluster::requests::delta_bases::DeltaBaseOpener;
use crate::cluster::tasks::ClusterTasks;
use crate::directory::events::{ClusterEvent, ClusterEvents, EventSubscription};
use crate::fetch::download::Downloads;
use crate::fetch::download::chunk_map::ChunkMap;
use crate::fetch::download::error::DownloadError;
use crate::fetch::download::handle::DownloadHandle;
use crate::fetch::download::reader::DownloadReader;
use crate::fetch::download::remote::{NarTransfer, RemoteNar};
use crate::fetch::download::spec::{DownloadPurpose, DownloadSpec, NarEncoding};
use crate::fetch::download::table::DownloadStats;
use crate::fetch::source::chunks::ChunkFetcher;
use crate::fetch::source::chunks::holders::HolderLookup;
use crate::fetch::source::deltas::DeltaDecoder;
use crate::local_node::delta_base::{BaseError, DeltaBase};
use crate::metrics::Origin;
use crate::serve_peers::chunks::{ChunkServerHandle, ChunkServerParts};
use crate::serve_peers::deltas::DeltaEncoder;
use crate::service::Services;

pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

/// A node that fetches and provides chunks.
pub(super) struct TestPeer {
    pub(super) node: NodeId,
    pub(super) network: NetworkHandle,
    pub(super) store: Store,
    pub(super) exchange: ChunkExchange,
    pub(super) fetcher: TestFetcher,
    pub(super) holders: Arc<ListedHolders>,
    pub(super) access: Arc<AccessSwitch>,
    provider: ChunkServerHandle,
    _server: ClusterTasks,
    _tasks: JoinSet<()>,
    _dir: TempDir,
}

/// How a peer handles incoming streams.
pub(super) enum ServingMode {
    Honestly,
    /// Rate limit in bytes per second.
    Slowly(u64),
    /// A custom handler.
    By(StreamHandlerFn),
}

type StreamHandlerFn = fn(BulkStream, Store) -> BoxFuture<'static, ()>;

impl TestPeer {
    pub(super) async fn start(seed: u8, serving: ServingMode) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let store = Store::open(dir.path(), StoreOptions::default()).unwrap();
        let identity = Identity::from_seed([seed; 32]);
        let node = identity.node_id();
        let options = NetworkOptions {
            listen: vec!["/ip4/127.0.0.1/tcp/0".parse().unwrap()],
            seed: seed.into(),
            ..NetworkOptions::default()
        };
        let (network, inbox) =
            NetworkHandle::start(options, Arc::new(AdmitAllGate), identity).unwrap();
        let rate = match serving {
            ServingMode::Slowly(rate) => NonZeroU64::new(rate),
            ServingMode::Honestly | ServingMode::By(_) => None,
        };
        let exchange = ChunkExchange::new(
            network.clone(),
            node,
            CLUSTER,
            UploadRateLimiter::new(rate),
            |_| false,
        );
        let holders = Arc::new(ListedHolders::default());
        let access = Arc::new(AccessSwitch::default());
        let (fetcher, gained) = TestFetcher::new(&store, dir.path(), &exchange, holders.clone());
        let mut tasks = JoinSet::new();
        tasks.spawn(echo_requests(inbox.events));
        let streams = match serving {
            ServingMode::By(handler) => {
                tasks.spawn(serve_by(handler, inbox.streams, store.clone()));
                mpsc::channel(1).1
            }
            ServingMode::Honestly | ServingMode::Slowly(_) => inbox.streams,
        };
        let server = ClusterTasks::default();
        let provider = ChunkServerHandle::start(
            &server,
            ChunkServerParts {
                cluster: CLUSTER,
                bucket: None,
                store: store.clone(),
                downloads: Arc::clone(&fetcher.downloads),
                exchange: exchange.clone(),
                permission: Arc::clone(&access) as Arc<dyn PeerAccessControl>,
                deltas: DeltaEncoder::new(Arc::new(store.clone())),
                gained,
                streams,
            },
        );
        Self {
            node,
            network,
            store,
            exchange,
            fetcher,
            holders,
            access,
            provider,
            _server: server,
            _tasks: tasks,
            _dir: dir,
        }
    }

    pub(super) async fn connect(&self, other: &Self) {
        let addresses = || other.network.listen_addresses();
        until("the peer listens", || !addresses().is_empty()).await;
        self.network.dial(addresses().remove(0)).await.unwrap();
        self.holders.near.lock().insert(other.node);
        other.holders.near.lock().insert(self.node);
    }

    /// A link is judged by its lowest round trip, and its only ping may have been late. Requests add more samples.
    pub(super) async fn until_link_is_short(&self, other: &Self) {
        let is_short = || {
            let status = self.network.status();
            let lowest = status.peer(&other.node).and_then(|peer| peer.min_rtt);
            lowest.is_some_and(|time| time < Duration::from_millis(10))
        };
        let deadline = generous_deadline();
        let mut ticks = interval(Duration::from_millis(5));
        while !is_short() {
            assert!(Instant::now() < deadline, "no short round trip");
            ticks.tick().await;
            let body = Bytes::from_static(b"echo");
            let request = self.network.request(other.node, SlotWaitPolicy::Any, body);
            request.await.unwrap();
        }
    }

    pub(super) fn import(&self, contents: &[u8]) -> AnnouncedNar {
        import(&self.store, &self.store.lease(), contents)
    }

    /// The `.nar.zst` of a NAR in its store.
    pub(super) fn frames(&self, announced: &AnnouncedNar) -> Vec<u8> {
        let nar = self.store.open_nar(&announced.nar).unwrap().unwrap();
        let mut blocks = nar.frames(0..u64::MAX);
        let mut out = Vec::new();
        while let Some(block) = blocks.next_block().unwrap() {
            out.extend_from_slice(&block);
        }
        out
    }

    pub(super) fn download(&self, announced: &AnnouncedNar) -> DownloadHandle {
        self.fetcher.download(announced, DownloadPurpose::Client)
    }

    pub(super) fn stats(&self) -> DownloadStats {
        self.fetcher.downloads.stats(Origin::Peer)
    }

    /// Reads a whole NAR through a download.
    pub(super) async fn fetch(&self, announced: &AnnouncedNar) -> Result<Vec<u8>, DownloadError> {
        let reader =
            DownloadReader::new(self.download(announced), NarEncoding::Frames, 0..u64::MAX);
        read(reader).await.1
    }

    pub(super) fn received(&self) -> u64 {
        self.exchange.traffic().total().received
    }

    /// Bytes of chunks it sent.
    pub(super) fn sent(&self) -> u64 {
        self.provider.stats().sent
    }
}

/// Downloads announced NARs into a store, and publishes nothing.
pub(super) struct TestFetcher {
    pub(super) downloads: Arc<Downloads>,
    pub(super) chunks: Arc<ChunkFetcher>,
}

impl TestFetcher {
    pub(super) fn new(
        store: &Store,
        spool_dir: &Path,
        exchange: &ChunkExchange,
        holders: Arc<dyn HolderLookup>,
    ) -> (Self, mpsc::Receiver<attic_p2p::provider::ProviderEvent>) {
        let (chunks, progress) = ChunkFetcher::new(exchange.clone(), None, holders);
        let downloads = Downloads::new(store.clone(), spool_dir.to_owned());
        (Self { downloads, chunks }, progress)
    }

    pub(super) fn of(services: &Services) -> Self {
        let cluster = services.require_cluster().unwrap();
        Self {
            downloads: Arc::clone(&services.resolver.downloads),
            chunks: Arc::clone(&cluster.sources.paths.chunks),
        }
    }

    pub(super) fn nar(&self, announced: &AnnouncedNar) -> Arc<dyn RemoteNar> {
        Arc::new(UnpublishedNar(Arc::clone(&self.chunks), announced.clone()))
    }

    pub(super) fn download(
        &self,
        announced: &AnnouncedNar,
        purpose: DownloadPurpose,
    ) -> DownloadHandle {
        self.downloads
            .start_spooled(self.nar(announced), purpose)
            .unwrap()
    }
}

struct UnpublishedNar(Arc<ChunkFetcher>, AnnouncedNar);

impl RemoteNar for UnpublishedNar {
    fn spec(&self) -> DownloadSpec {
        ChunkFetcher::spec(&self.1, (0, numbered_hash(0)))
    }

    fn new_transfer(self: Arc<Self>) -> Box<dyn NarTransfer> {
        self.0.new_transfer(self.1.clone())
    }
}

/// Waits until every chunk of a download has a source.
pub(super) async fn wait_for_sources(
    handle: &DownloadHandle,
    deadline: Instant,
) -> Result<(), DownloadError> {
    let mut changes = handle.changes();
    let is_available = async {
        while !handle.is_available() {
            changes.next().await;
        }
    };
    tokio::select! {
        () = is_available => Ok(()),
        outcome = handle.until_verified() => outcome,
        () = tokio::time::sleep_until(deadline) => Err(DownloadError::Timeout),
    }
}

/// Stores the NAR of a file and returns its fetch parameters, with a made-up cache.
pub(super) fn import(store: &Store, lease: &Lease, contents: &[u8]) -> AnnouncedNar {
    let nar = nar_of_file(contents);
    let imported = store.import(lease, &mut &nar[..]).unwrap();
    let manifest = store.manifest(&imported.nar_hash).unwrap().unwrap();
    AnnouncedNar {
        cache: CacheId::from_bytes([1; 16]),
        nar: imported.nar_hash,
        manifest: ManifestId::of(&manifest.encode()),
        nar_size: imported.nar_size,
        file: (imported.file_hash, imported.file_size),
    }
}

/// An unsigned path without references.
pub(super) fn path_info(hash: StorePathHash, nar_hash: NarHash, nar_size: u64) -> PathInfo {
    PathInfo::new(StorePath::new(hash, "file").unwrap(), nar_hash, nar_size)
}

pub(super) fn numbered_hash(number: u32) -> StorePathHash {
    let mut hash = [0; 20];
    hash[..4].copy_from_slice(&number.to_le_bytes());
    StorePathHash::from_bytes(hash)
}

/// Drains a reader. Returns the bytes read before any error, and the overall result.
pub(super) async fn read(mut reader: DownloadReader) -> (Vec<u8>, Result<Vec<u8>, DownloadError>) {
    let mut out = Vec::new();
    loop {
        match reader.next().await {
            Ok(Some((_, bytes))) => out.extend_from_slice(&bytes),
            Ok(None) => return (out.clone(), Ok(out)),
            Err(error) => return (out, Err(error)),
        }
    }
}

pub(super) fn generous_deadline() -> Instant {
    Instant::now() + Duration::from_secs(30)
}

pub(super) async fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    let waiting = async {
        while !is_so() {
            sleep(Duration::from_millis(2)).await;
        }
    };
    // Records missed by gossip are requested within 30 s. A revocation may take a minute.
    let waited = timeout(Duration::from_secs(60), waiting).await;
    assert!(waited.is_ok(), "{what}");
}

async fn echo_requests(mut events: mpsc::Receiver<NetworkEvent>) {
    while let Some(event) = events.recv().await {
        if let NetworkEvent::Request { bytes, reply, .. } = event {
            let _ = reply.send(bytes);
        }
    }
}

async fn serve_by(handler: StreamHandlerFn, mut streams: mpsc::Receiver<BulkStream>, store: Store) {
    let mut handlers = JoinSet::new();
    while let Some(stream) = streams.recv().await {
        handlers.spawn(handler(stream, store.clone()));
    }
}

struct AdmitAllGate;

impl AdmissionGate for AdmitAllGate {
    fn hello(&self, _: NodeId) -> Vec<u8> {
        Vec::new()
    }

    fn respond(&self, _: NodeId, _: &[u8]) -> BoxFuture<'_, GateResponse> {
        let reply = Vec::new();
        let admit = true;
        Box::pin(async move { GateResponse { reply, admit } })
    }

    fn accept(&self, _: NodeId, _: &[u8]) -> Result<(), RefusalReason> {
        Ok(())
    }
}

/// A manually populated directory.
#[derive(Default)]
pub(super) struct ListedHolders {
    nodes: Mutex<BTreeMap<NarHash, Vec<(NodeId, SourceTier)>>>,
    events: ClusterEvents,
    near: Mutex<BTreeSet<NodeId>>,
    /// The base of the next download.
    pub(super) base: Mutex<Option<DeltaDecoder>>,
    /// Forbids reuse of local chunks.
    pub(super) is_strict: AtomicBool,
    pub(super) nix_store_searches: AtomicU32,
}

impl ListedHolders {
    pub(super) fn add(&self, announced: &AnnouncedNar, peer: &TestPeer) {
        let mut nodes = self.nodes.lock();
        let of = nodes.entry(announced.nar).or_default();
        of.push((peer.node, SourceTier::Lan));
        drop(nodes);
        self.events.send(ClusterEvent::HoldersChanged);
    }
}

impl HolderLookup for ListedHolders {
    fn tier(&self, node: &NodeId) -> Option<SourceTier> {
        let near = self.near.lock();
        near.contains(node).then_some(SourceTier::Lan)
    }

    fn holders_of(&self, announced: &AnnouncedNar) -> Vec<(NodeId, SourceTier)> {
        let nodes = self.nodes.lock();
        nodes.get(&announced.nar).cloned().unwrap_or_default()
    }

    fn may_reuse(&self, _: &AnnouncedNar) -> bool {
        !self.is_strict.load(Ordering::Relaxed)
    }

    fn seed(&self, _: &AnnouncedNar, _: &Lease, _: &[ChunkId]) {
        self.nix_store_searches.fetch_add(1, Ordering::Relaxed);
    }

    fn find_delta_base(
        self: Arc<Self>,
        _: AnnouncedNar,
        _: Arc<ChunkMap>,
        _: Vec<NodeId>,
    ) -> BoxFuture<'static, Option<DeltaDecoder>> {
        Box::pin(async move { self.base.lock().take() })
    }

    fn changes(&self) -> EventSubscription {
        self.events.subscribe(ClusterEvent::HoldersChanged)
    }
}

/// Every stored NAR is a base for everybody.
impl DeltaBaseOpener for Store {
    fn open(&self, _: NodeId, _: CacheId, name: DeltaBaseName) -> Result<DeltaBase, BaseError> {
        let row = self.nar(&name.nar).unwrap().ok_or(BaseError::Unusable)?;
        DeltaBase::in_store(self, &path_info(name.path, name.nar, row.nar_size))
    }
}

/// Has a node take the link to a peer for slow, as if it had measured that.
pub(super) fn slow_down(exchange: &ChunkExchange, peer: NodeId) {
    let sample = TransferSample {
        len: 1 << 20,
        is_delta: false,
        requested_at: std::time::Instant::now() - Duration::from_secs(10),
    };
    let link = exchange.links().link_to(peer);
    // As for a new connection, this forgets the earlier samples.
    link.speed(std::time::Instant::now(), Duration::ZERO);
    link.measure(sample);
    assert!(exchange.is_slow(&peer));
}

/// Has the client measure fast arrivals from the holder, until the returned handle is dropped.
pub(super) fn simulate_fast_transfer(
    client: &TestPeer,
    holder: &TestPeer,
) -> AbortOnDropHandle<()> {
    let link = client.network.link(holder.node);
    let measure = move || {
        link.measure(TransferSample {
            len: 1 << 30,
            is_delta: false,
            requested_at: std::time::Instant::now(),
        });
    };
    measure();
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut ticks = interval(Duration::from_millis(10));
        loop {
            ticks.tick().await;
            measure();
        }
    }))
}

/// Permission for all, or for none.
#[derive(Default)]
pub(super) struct AccessSwitch {
    pub(super) closed: AtomicBool,
}

impl PeerAccessControl for AccessSwitch {
    fn access(&self, _: NodeId, _: &ChunkedNarId) -> PeerChunkAccess {
        if self.closed.load(Ordering::Relaxed) {
            PeerChunkAccess::Denied
        } else {
            PeerChunkAccess::Full
        }
    }
}
