//! The parts of a node that run only in a cluster.
//!
//! A [`Mesh`] exists while a running node is in a cluster, and can start and stop at run time. It
//! owns the network, the local replica of the cluster's logs, and these tasks:
//!
//! - the [`runtime`] drives the replica;
//! - the reactor (this module) handles runtime events: it applies remote records ([`announce`]),
//!   answers peer queries and passes streams to the [`offer`];
//! - periodic tasks renew certificates, save addresses, retry pending announcements, copy paths to
//!   other nodes ([`replicate`](mod@replicate)) and find unconnected members ([`peer_exchange`]).

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::directory::{Change, Unseal};
use attic_p2p::fetch::Tier;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::membership::gate::MemberGate;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::network::{
    Direction, Network, NetworkOptions, PeerInfo, StartError, Status as NetworkStatus, Topic,
};
use attic_p2p::placement::rank;
use attic_p2p::record::{PathRecord, Record};
use attic_p2p::replica::{Replica, Setup as ReplicaSetup};
use attic_p2p::signed::Signed;
use attic_p2p::wire::{Object, Priority};
use attic_store::{NarHash, PathInfo};
use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use thiserror::Error;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, Semaphore, mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::app::App;
use crate::caches::Cache;
use crate::config::MeshConfig;
use crate::mesh::announce::{Announcer, Parts as AnnouncerParts, ShareError};
use crate::mesh::audience::Audience;
use crate::mesh::bucket::SharedBucket;
use crate::mesh::bucket::collect::{Collection, server_time};
use crate::mesh::bucket::learn::tend;
use crate::mesh::bucket::scrub::scrub;
use crate::mesh::bucket::source::BUCKET;
use crate::mesh::bucket::write_behind::{Backlog, write_behind};
use crate::mesh::exchange::{BanCause, Exchange};
use crate::mesh::files::{Charter, ClusterFileError, ClusterFiles};
use crate::mesh::flight::{FlightError, Flights, Follower, Sources, Wanted};
use crate::mesh::last_copies::{LastCopies, find_keepers};
use crate::mesh::log::LogFiles;
use crate::mesh::meeting::{Meeting, meet};
use crate::mesh::members::{Door, Members};
use crate::mesh::names::{Names, agent};
use crate::mesh::offer::{Offer, OfferParts, Pace};
use crate::mesh::outbox::Outbox;
use crate::mesh::peer_exchange::{exchange_peers, peers_for};
use crate::mesh::private::{Parts as PrivateParts, PrivateKeys};
use crate::mesh::provenance::Provenance;
use crate::mesh::query::{Query, Reply};
use crate::mesh::renewal::renew;
use crate::mesh::replicate::{Replicas, replicate};
use crate::mesh::runtime::{Counters, Found, News, Runtime, Setup};
use crate::mesh::signing::Signings;
use crate::mesh::substitute::{Finder, Parts as FinderParts};
use crate::mesh::view::DirectoryView;
use crate::metrics::MESH_NUMBERS;
use crate::publish::PublishError;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;
use crate::sys::random::random;
use crate::sys::task::blocking;

pub(crate) mod announce;
pub(crate) mod audience;
pub(crate) mod bucket;
pub(crate) mod escrow;
pub(crate) mod exchange;
pub(crate) mod farewell;
pub(crate) mod files;
pub(crate) mod flight;
pub(crate) mod join;
pub(crate) mod last_copies;
pub(crate) mod link;
pub(crate) mod log;
pub(crate) mod meeting;
pub(crate) mod members;
pub(crate) mod names;
pub(crate) mod offer;
pub(crate) mod outbox;
pub(crate) mod peer_exchange;
pub(crate) mod pins;
pub(crate) mod private;
pub(crate) mod provenance;
pub(crate) mod pull;
pub(crate) mod pushed_by;
pub(crate) mod query;
pub(crate) mod renewal;
pub(crate) mod replicate;
pub(crate) mod runtime;
pub(crate) mod signing;
pub(crate) mod substitute;
pub(crate) mod view;
pub(crate) mod vouching;

#[cfg(test)]
pub(crate) use self::members::founder;

/// The node's part of its cluster.
pub(crate) struct Mesh {
    pub(crate) me: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) name: String,
    pub(crate) members: Arc<Members>,
    pub(crate) names: Names,
    pub(crate) network: Network,
    meeting: Meeting,
    pub(crate) view: DirectoryView,
    pub(crate) announcer: Arc<Announcer>,
    pub(crate) finder: Arc<Finder>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) last_copies: Arc<LastCopies>,
    pub(crate) flights: Flights,
    pub(crate) provenance: Arc<Provenance>,
    pub(crate) exchange: Exchange,
    pub(crate) offer: tokio::sync::Mutex<Option<Offer>>,
    /// Rate limit for outgoing chunks.
    pace: Arc<Pace>,
    /// Per-peer limit on concurrent requests for upstream paths.
    pulls: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    /// Paths that nodes sign for each other.
    signings: Signings,
    pub(crate) counters: watch::Receiver<Counters>,
    /// The cluster's bucket, if configured.
    pub(crate) bucket: Option<Arc<SharedBucket>>,
    /// On a keeper, the paths waiting to be made durable.
    pub(crate) backlog: Backlog,
    /// On a keeper, the state of bucket garbage collection.
    pub(crate) collection: Collection,
    /// Passes log segments found in the bucket to the runtime.
    found: mpsc::Sender<Found>,
    /// Notified when a keeper announces records as durable.
    pub(crate) durable_changed: Notify,
    /// Marked when a NAR may have new sources.
    sources_changed: watch::Sender<()>,
    /// Paths to publish locally once their NAR is fetched.
    landing: Mutex<Landing>,
    /// Notified when caches appear or change.
    pub(crate) caches_changed: Notify,
    /// Notified when a peer connects.
    peer_came: Notify,
    /// Notified when a peer connects, so that its name is saved.
    name_due: Notify,
    /// Notified when a peer connects or membership changes.
    peers_changed: Notify,
    addresses: Mutex<BTreeMap<NodeId, Multiaddr>>,
    /// Notified when a node is reached at a new address.
    address_learnt: Notify,
    tasks: Mutex<JoinSet<()>>,
}

/// Paths whose NARs are in flight.
type Landing = BTreeMap<Object, Vec<Arc<PathRecord>>>;

/// Holds the current mesh, if any.
#[derive(Default)]
pub(crate) struct MeshSlot {
    mesh: RwLock<Option<Arc<Mesh>>>,
    /// True while the node is serving but has not yet determined whether it is in a cluster.
    is_awaited: watch::Sender<bool>,
}

impl MeshSlot {
    /// The mesh, while the node is in a cluster.
    pub(crate) fn get(&self) -> Option<Arc<Mesh>> {
        self.mesh.read().clone()
    }

    /// Like `get`, but during startup waits until membership is known.
    pub(crate) async fn started(&self) -> Option<Arc<Mesh>> {
        let mut is_awaited = self.is_awaited.subscribe();
        // The sender lives as long as `self`.
        let _ = is_awaited.wait_for(|is_awaited| !is_awaited).await;
        self.get()
    }

    /// Makes `started` wait until [`MeshSlot::set`] is called.
    pub(crate) fn await_start(&self) {
        self.is_awaited.send_replace(true);
    }

    /// Whether the node is in no cluster, or has met its other members.
    pub(crate) fn is_ready(&self) -> bool {
        let has_met = |mesh: Arc<Mesh>| mesh.meeting.is_over();
        !*self.is_awaited.borrow() && self.get().is_none_or(has_met)
    }

    /// Replaces the mesh and returns the previous one.
    pub(crate) fn set(&self, mesh: Option<Arc<Mesh>>) -> Option<Arc<Mesh>> {
        let mut slot = self.mesh.write();
        let before = std::mem::replace(&mut *slot, mesh);
        drop(slot);
        self.is_awaited.send_replace(false);
        before
    }
}

impl Mesh {
    /// Starts the mesh. For a node that has just joined, `newcomer` holds member addresses, and
    /// caches whose name is taken locally wait for [`Announcer::settle`].
    ///
    /// **Errors**: [`MeshError`]; nothing is left running.
    pub(crate) async fn start(
        app: &Arc<App>,
        identity: &Identity,
        files: ClusterFiles,
        charter: Charter,
        newcomer: Option<Vec<Multiaddr>>,
    ) -> Result<Arc<Mesh>, MeshError> {
        let is_settled = newcomer.is_none();
        let known = newcomer.unwrap_or_default();
        let (genesis, certificate) = (charter.genesis.clone(), charter.certificate.clone());
        let cluster = genesis.cluster_id();
        let name = genesis.name.to_string();
        let me = identity.node_id();
        let setup = {
            let (identity, files, app) = (identity.clone(), files.clone(), Arc::clone(app));
            let log_len_max = app.config.mesh.log_max;
            move || -> Result<_, MeshError> {
                let log = LogFiles::open(&files.log(), me).map_err(MeshError::Log)?;
                let keyring = Arc::new(private::load(&files, cluster)?);
                let replica = Replica::new(ReplicaSetup {
                    identity,
                    genesis,
                    certificate,
                    unseal: Arc::clone(&keyring) as Arc<dyn Unseal>,
                    log,
                    log_len_max,
                    seed: u64::from_le_bytes(random()),
                });
                let replica = replica.map_err(|error| MeshError::Log(error.source))?;
                let end = replica.directory().seq(me);
                let outbox = Outbox::open(&files.outbox(), end).map_err(MeshError::Log)?;
                let last_copies = LastCopies::open(&files.promised()).map_err(MeshError::Log)?;
                let remembered = files.peers();
                let names = Names::read(&files.names());
                let bucket = bucket::configured(&app, cluster, &files.bucket())?;
                let kept = (outbox, last_copies, remembered, names);
                Ok((replica, keyring, kept, bucket))
            }
        };
        let (replica, keyring, kept, bucket) = blocking(setup).await?;
        let (outbox, last_copies, remembered, names) = kept;
        let members = Arc::new(Members::of_member(identity, files.clone(), charter)?);
        members.take_revocations(replica.directory());
        // Peers would refuse an issuer whose certificate expired while it was offline.
        let renewing = Arc::clone(&members);
        blocking(move || renewing.renew_own()).await?;
        let topic = Topic::new(format!("attic-node/{cluster}/log"));
        let options = network_options(&app.config.mesh, &topic, known, remembered)?;
        let gate = Arc::new(MemberGate::new(Door(Arc::clone(&members))));
        let (network, events) = Network::start(options, gate, identity.clone())?;
        let replica = Arc::new(Mutex::new(replica));
        let view = DirectoryView::new(Arc::clone(&replica), me);
        let (records, said) = mpsc::channel(RECORDS_MAX);
        let (found, finds) = mpsc::channel(1);
        let (news, told) = mpsc::channel(NEWS_MAX);
        let (counted, counters) = watch::channel(Counters::default());
        let replicas = Arc::new(Replicas::default());
        let last_copies = Arc::new(last_copies);
        let keys = PrivateKeys::new(PrivateParts {
            me,
            opening_key: OpeningKey::of(identity),
            files: files.clone(),
            view: view.clone(),
            members: Arc::clone(&members),
            keyring,
        });
        let announcer = Announcer::new(AnnouncerParts {
            me,
            files,
            opening_key: OpeningKey::of(identity),
            view: view.clone(),
            members: Arc::clone(&members),
            keys,
            replicas: Arc::clone(&replicas),
            last_copies: Arc::clone(&last_copies),
            records,
            outbox,
            is_settled,
            default_retention: app.config.gc.default_retention_period,
        });
        let (met, meeting) = Meeting::new();
        let finder = Arc::new(Finder::new(FinderParts {
            view: view.clone(),
            network: network.clone(),
            meeting: meeting.clone(),
            audience: Audience::new(Arc::downgrade(app), view.clone()),
            deadline: app.config.mesh.deadline,
            bucket: bucket.clone(),
        }));
        let (sources_changed, changes) = watch::channel(());
        let exchange = Exchange::new(network.clone(), me, cluster);
        if let Some(bucket) = &bucket {
            exchange.add_bucket(Arc::clone(bucket));
        }
        let upload_rate_max = app.config.mesh.upload_rate_max;
        let pace = Arc::new(Pace::new(upload_rate_max.and_then(NonZeroU64::new)));
        let (gains, gained) = flight::gains();
        let provenance = Provenance::new(me, Arc::downgrade(app), view.clone());
        let provenance = Arc::new(provenance);
        let sources = Arc::new(ClusterSources {
            finder: Arc::clone(&finder),
            view: view.clone(),
            provenance: Arc::clone(&provenance),
            bucket: bucket.clone(),
            changes,
        });
        let flights = Flights::new(app.store.clone(), exchange.clone(), sources, gains);
        let mesh = Arc::new(Mesh {
            me,
            cluster,
            name,
            members,
            names,
            finder,
            flights: flights.clone(),
            provenance: Arc::clone(&provenance),
            exchange: exchange.clone(),
            offer: tokio::sync::Mutex::new(None),
            pace: Arc::clone(&pace),
            pulls: Mutex::default(),
            signings: Signings::default(),
            bucket: bucket.clone(),
            backlog: Backlog::default(),
            collection: Collection::default(),
            found,
            durable_changed: Notify::new(),
            sources_changed,
            landing: Mutex::default(),
            network: network.clone(),
            meeting,
            view,
            announcer: Arc::new(announcer),
            replicas,
            last_copies,
            counters,
            caches_changed: Notify::new(),
            peer_came: Notify::new(),
            name_due: Notify::new(),
            peers_changed: Notify::new(),
            addresses: Mutex::default(),
            address_learnt: Notify::new(),
            tasks: Mutex::default(),
        });
        *mesh.offer.lock().await = Some(Offer::start(OfferParts {
            cluster,
            store: app.store.clone(),
            flights,
            exchange: exchange.clone(),
            permission: provenance,
            pace,
            gained,
        }));
        let runtime = Runtime::new(Setup {
            replica,
            network,
            exchange,
            topic,
            events,
            records: said,
            found: finds,
            news,
            counters: counted,
        });
        let mut tasks = mesh.tasks.lock();
        tasks.spawn(runtime.run());
        tasks.spawn(react(Arc::clone(app), Arc::clone(&mesh), told));
        tasks.spawn(meet(Arc::clone(&mesh), met));
        tasks.spawn(keep(Arc::clone(app), Arc::clone(&mesh)));
        tasks.spawn(keep_names(Arc::clone(app), Arc::clone(&mesh)));
        tasks.spawn(land(Arc::clone(app), Arc::clone(&mesh)));
        tasks.spawn(renew(Arc::clone(&mesh)));
        tasks.spawn(exchange_peers(Arc::clone(&mesh)));
        tasks.spawn(replicate(Arc::clone(app), Arc::clone(&mesh)));
        tasks.spawn(find_keepers(Arc::clone(app), Arc::clone(&mesh)));
        if let Some(bucket) = bucket {
            tasks.spawn(tend(Arc::clone(&mesh), Arc::clone(&bucket)));
            let (writing, scrubbing) = (Arc::clone(&mesh), Arc::clone(&mesh));
            tasks.spawn(write_behind(Arc::clone(app), writing, Arc::clone(&bucket)));
            tasks.spawn(scrub(Arc::clone(app), scrubbing, bucket));
        }
        drop(tasks);
        Ok(mesh)
    }

    /// Folds log segments from the bucket into the replica, as far as they fit.
    pub(crate) async fn take_found(&self, segments: Vec<Bytes>) {
        let (folded, done) = oneshot::channel();
        // The channels close only when the mesh stops.
        if self.found.send(Found { segments, folded }).await.is_ok() {
            let _ = done.await;
        }
    }

    /// Stops all tasks and waits for them.
    pub(crate) async fn stop(&self) {
        self.flights.shutdown().await;
        if let Some(offer) = self.offer.lock().await.take() {
            offer.shutdown().await;
        }
        self.exchange.shutdown().await;
        self.network.shutdown().await;
        let mut tasks = {
            let mut tasks = self.tasks.lock();
            std::mem::take(&mut *tasks)
        };
        tasks.shutdown().await;
    }

    /// Spawns a task that is cancelled when the mesh stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        let mut tasks = self.tasks.lock();
        while tasks.try_join_next().is_some() {}
        tasks.spawn(work);
    }

    /// Aborts all tasks without waiting.
    pub(crate) fn abort(&self) {
        let mut tasks = self.tasks.lock();
        tasks.abort_all();
    }

    /// Metric values, in the order of [`MESH_NUMBERS`].
    pub(crate) fn numbers(&self) -> [u64; MESH_NUMBERS.len()] {
        let (stats, segments, bytes) = self.view.sizes();
        let counters = *self.counters.borrow();
        let status = self.network.status();
        let flights = self.flights.stats();
        let offer = self.offer.try_lock().ok();
        let offer = offer.and_then(|offer| offer.as_ref().map(Offer::stats));
        let offer = offer.unwrap_or_default();
        let lags = status
            .peers
            .iter()
            .filter_map(|peer| self.view.lag(peer.node));
        let lag = lags.map(|lag| lag.behind).max().unwrap_or(0);
        let repairs = self.view.repairs();
        [
            status.peers.len() as u64,
            stats.logs as u64,
            stats.paths as u64,
            segments,
            bytes,
            self.view.too_long(),
            counters.gossip_sent,
            counters.gossip_received,
            counters.gossip_rejected,
            lag,
            self.announcer.noted() as u64,
            self.replicas.waiting() as u64,
            counters.sync_sent_bytes,
            counters.sync_received_bytes,
            counters.misbehaved,
            counters.rejected_records,
            self.exchange.bans(BanCause::WrongBytes),
            self.exchange.bans(BanCause::Protocol),
            self.exchange.bans(BanCause::Records),
            self.exchange.bans(BanCause::Flood),
            self.kept_out(&status),
            status.counters.gossip_limited,
            status.counters.gossip_dropped,
            status.counters.gossip_unsent,
            status.counters.requests_limited,
            status.counters.requests_dropped,
            status.counters.bulk_dropped,
            status.counters.inbound_failed,
            status.counters.restarts,
            self.exchange.traffic().all().received,
            self.exchange.traffic().all().sent,
            offer.refused,
            flights.flying as u64,
            flights.landed,
            flights.failed,
            flights.hedged,
            repairs.damaged as u64,
            repairs.mended,
            repairs.healed,
            status.counters.dials_failed,
            status.counters.confirmed,
            status.counters.circuits_carried,
            status.counters.punched,
            self.last_copies.promised() as u64,
        ]
    }

    /// Number of members banned for misbehaviour. Revoked nodes are not counted.
    pub(crate) fn kept_out(&self, status: &NetworkStatus) -> u64 {
        let bans = status.bans.iter();
        bans.filter(|ban| !self.view.is_revoked(ban.node)).count() as u64
    }

    /// This node's addresses, best first: configured, listening, then relayed.
    pub(crate) fn addresses(&self, config: &MeshConfig) -> Vec<Multiaddr> {
        let announced = config.announce.iter().filter_map(|text| text.parse().ok());
        let announced: Vec<Multiaddr> = announced.collect();
        // The network's list includes the announced addresses.
        let mut others = self.network.listen_addresses();
        others.retain(|address| !announced.contains(address));
        reachable(announced.into_iter().chain(others).collect())
    }

    /// This node's best address, then a direct and a relayed address of each peer. Any of these
    /// nodes can admit the holder of an open ticket.
    pub(crate) fn addresses_of_all(&self, config: &MeshConfig) -> Vec<(NodeId, Multiaddr)> {
        let own = self.addresses(config).into_iter().take(1);
        let own = own.map(|address| (self.me, address));
        let peers = self.network.peers();
        let others = peers.iter().flat_map(|peer| {
            let addresses = addresses_of(peer);
            let direct = addresses.iter().find(|address| !is_circuit(address));
            let circuit = addresses.iter().find(|address| is_circuit(address));
            let both = [direct, circuit].into_iter().flatten();
            both.map(|address| (peer.node, address.clone()))
                .collect::<Vec<_>>()
        });
        own.chain(others).collect()
    }

    fn remember(&self, node: NodeId, address: Multiaddr) {
        let mut addresses = self.addresses.lock();
        let has_room = addresses.len() < ADDRESSES_MAX || addresses.contains_key(&node);
        if has_room && addresses.insert(node, address.clone()) != Some(address) {
            self.address_learnt.notify_one();
        }
    }

    /// The address at which `node` was last reached since startup.
    pub(crate) fn address_of(&self, node: &NodeId) -> Option<String> {
        let addresses = self.addresses.lock();
        addresses.get(node).map(ToString::to_string)
    }

    pub(crate) fn certificate_expires(&self) -> u64 {
        let certificate = self.members.certificate();
        certificate.map_or(0, |signed| signed.value().not_after.0)
    }

    fn remembered(&self) -> Vec<Multiaddr> {
        let addresses = self.addresses.lock();
        let named = addresses.iter().filter_map(|(node, address)| {
            let peer = node.peer_id()?;
            format!("{address}/p2p/{peer}").parse().ok()
        });
        named.collect()
    }
}

/// Addresses at which others can reach a peer, the best first.
fn addresses_of(peer: &PeerInfo) -> Vec<Multiaddr> {
    // The first address is the connection's, which cannot be dialed if it is inbound.
    let not_dialed = usize::from(peer.direction == Direction::Inbound);
    reachable(peer.addresses.iter().skip(not_dialed).cloned().collect())
}

/// Sorts addresses in dial order and deduplicates them. Drops loopback and link-local addresses if
/// wider ones exist.
fn reachable(mut addresses: Vec<Multiaddr>) -> Vec<Multiaddr> {
    addresses.sort_by_key(Reach::of);
    addresses.dedup();
    let widest = addresses.first().map_or(Reach::Routed, Reach::of);
    addresses.retain(|address| Reach::of(address) == widest);
    addresses
}

/// The scope of an address, widest first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Reach {
    Routed,
    Link,
    Host,
}

impl Reach {
    pub(crate) fn of(address: &Multiaddr) -> Reach {
        let text = address.to_string();
        match text.as_str() {
            local if local.starts_with("/ip4/127.") || local.starts_with("/ip6/::1/") => {
                Reach::Host
            }
            link if link.starts_with("/ip6/fe80:") || link.starts_with("/ip4/169.254.") => {
                Reach::Link
            }
            _ => Reach::Routed,
        }
    }
}

/// Whether an address leads through a relay.
fn is_circuit(address: &Multiaddr) -> bool {
    address.to_string().contains("/p2p-circuit")
}

fn network_options(
    config: &MeshConfig,
    topic: &Topic,
    known: Vec<Multiaddr>,
    remembered: Vec<Multiaddr>,
) -> Result<NetworkOptions, MeshError> {
    let configured = config.bootstrap.iter();
    let configured = configured.filter_map(|text| text.parse::<Multiaddr>().ok());
    let mut listen = Vec::new();
    if let Some(address) = config.listen {
        // One socket per family: dual-stack behaviour differs between systems.
        if address.ip().is_unspecified() {
            listen.push(multiaddr(&format!("/ip4/0.0.0.0/tcp/{}", address.port()))?);
        }
        if address.is_ipv6() && address.ip().is_unspecified() {
            if std::path::Path::new("/proc/net/if_inet6").exists() {
                listen.push(multiaddr(&format!("/ip6/::/tcp/{}", address.port()))?);
            }
        } else if !address.ip().is_unspecified() {
            let family = if address.is_ipv6() { "ip6" } else { "ip4" };
            let text = format!("/{family}/{}/tcp/{}", address.ip(), address.port());
            listen.push(multiaddr(&text)?);
        }
    }
    Ok(NetworkOptions {
        listen,
        peers: configured.chain(known).collect(),
        remembered,
        mdns: config.mdns,
        external: (config.announce.iter())
            .filter_map(|text| text.parse().ok())
            .collect(),
        relay_server: config.relay_server,
        relay_client: config.relay_client,
        relays: (config.relays.iter())
            .filter_map(|text| text.parse().ok())
            .collect(),
        hole_punching: config.hole_punching,
        autonat: config.autonat,
        topics: vec![topic.clone()],
        agent: agent(config.name.as_deref()),
        seed: u64::from_le_bytes(random()),
        ..NetworkOptions::default()
    })
}

fn multiaddr(text: &str) -> Result<Multiaddr, MeshError> {
    text.parse()
        .map_err(|_| MeshError::Address(text.to_owned()))
}

/// Handles runtime events until the channel closes.
async fn react(app: Arc<App>, mesh: Arc<Mesh>, mut news: mpsc::Receiver<News>) {
    while let Some(next) = news.recv().await {
        match next {
            News::Changed(changes) => changed(&app, &mesh, changes).await,
            News::PeerUp(node) => {
                tracing::info!(%node, "connected");
                mesh.sources_changed.send_replace(());
                mesh.peer_came.notify_one();
                mesh.name_due.notify_one();
                mesh.peers_changed.notify_one();
                apply(&app, &mesh, |app, mesh| mesh.announcer.grant_to_all(app)).await;
            }
            News::PeerDown(node) => {
                tracing::info!(%node, "disconnected");
                mesh.sources_changed.send_replace(());
            }
            News::Reached(node, address) => mesh.remember(node, address),
            News::Asked { from, query, reply } => {
                let (app, mesh) = (Arc::clone(&app), Arc::clone(&mesh));
                // Bounded by the limit on peers' requests in flight.
                tokio::spawn(async move { answer(&app, &mesh, from, query, reply).await });
            }
            News::Bulk(stream) => {
                if let Some(offer) = &*mesh.offer.lock().await {
                    offer.accept(stream).await;
                }
            }
            News::Writable => {
                apply(&app, &mesh, |app, mesh| {
                    mesh.announcer.introduce();
                    mesh.announcer.say_revoked_tokens(&app.tokens);
                    mesh.announcer.take_reader_keys()?;
                    mesh.announcer.found_again(app)?;
                    mesh.announcer.adopt_caches(app)?;
                    // An older version did not issue all grants.
                    log_failure(mesh.announcer.grant_to_all(app));
                    mesh.announcer.finish_coming_back(app)?;
                    mesh.announcer.announce_noted(app)?;
                    mesh.announcer.follow_all_pins(app)?;
                    app.period_changed.notify_one();
                    Ok(mesh.announcer.tell_holdings(app)?)
                })
                .await;
            }
        }
    }
}

/// Applies directory changes locally. Caches and pins come first because they determine which paths
/// are needed. A failed step is logged and the rest still run.
async fn changed(app: &Arc<App>, mesh: &Arc<Mesh>, changes: Vec<Change>) {
    apply(app, mesh, move |app, mesh| {
        let announcer = &mesh.announcer;
        let is_any = |wanted: fn(&Change) -> bool| changes.iter().any(wanted);
        let mut everything = is_any(|change| matches!(change, Change::Everything));
        let caches = is_any(|change| matches!(change, Change::Cache(_) | Change::Grant(_)));
        let members = is_any(|change| matches!(change, Change::Member(_)));
        let holders = is_any(|change| matches!(change, Change::Holders(_)));
        if holders || everything {
            mesh.sources_changed.send_replace(());
        }
        if members || everything {
            mesh.members_changed();
            mesh.peers_changed.notify_one();
        }
        // A cache created during a join may appear in the log after the new member.
        if members || everything || is_any(|change| matches!(change, Change::Cache(_))) {
            log_failure(announcer.grant_to_all(app));
        }
        if caches || members || everything {
            everything |= log_failure(announcer.take_reader_keys()).unwrap_or(false);
            if everything {
                mesh.sources_changed.send_replace(());
            }
            log_failure(announcer.adopt_caches(app));
            log_failure(announcer.take_keys(app));
            announcer.forget_unused();
            app.narinfos.clear();
            app.period_changed.notify_one();
        }
        let pins = changes.iter().filter_map(|change| match change {
            Change::Pins(cache) => Some(*cache),
            _ => None,
        });
        for cache in pins.collect::<BTreeSet<_>>() {
            log_failure(announcer.follow_pins(app, cache));
        }
        if everything || caches {
            log_failure(announcer.follow_all_pins(app));
        }
        for change in changes {
            match change {
                Change::Path { cache, hash } => {
                    mesh.finder.forget(cache, &hash);
                    announcer.path_changed(app, cache, &hash);
                    if mesh.is_writing_behind() {
                        let dots = mesh.view.dots_not_durable(cache, hash);
                        if !dots.is_empty() {
                            mesh.want_durable((cache, hash), &dots);
                        }
                    }
                }
                Change::Durable(node) => {
                    mesh.durable_changed.notify_waiters();
                    if let Some(bucket) = mesh.bucket.as_ref().filter(|_| node != mesh.me) {
                        bucket.news.notify_one();
                    }
                }
                Change::Cache(cache) => {
                    log_failure(announcer.judge(app, cache));
                }
                Change::Grant(_)
                | Change::Member(_)
                | Change::Holders(_)
                | Change::Pins(_)
                | Change::Everything => {}
            }
        }
        log_failure(announcer.finish_coming_back(app));
        if everything {
            log_failure(announcer.prune_all(app));
            mesh.backlog.rescan();
            mesh.durable_changed.notify_waiters();
        }
        mesh.caches_changed.notify_waiters();
        Ok::<_, ShareError>(())
    })
    .await;
}

impl Mesh {
    /// The reason the cluster ignores this node's records, if it is known to.
    pub(crate) fn why_out(&self) -> Option<&'static str> {
        match () {
            () if self.view.is_quarantined(self.me) => Some(FORKED),
            () if self.members.own_revocation().is_some() => Some(REVOKED),
            () => None,
        }
    }

    /// Whether this node is responsible for making paths durable.
    pub(crate) fn is_writing_behind(&self) -> bool {
        self.bucket.is_some() && self.view.is_keeper(self.me)
    }

    /// Bans revoked peers and drops the addresses of members that left.
    fn members_changed(&self) {
        for peer in self.network.peers() {
            if self.view.is_revoked(peer.node) {
                let network = self.network.clone();
                let node = peer.node;
                tokio::spawn(async move {
                    network.ban(node, REVOKED_BAN, "revoked").await;
                });
            }
        }
        for (member, _) in self.view.members_left() {
            let mut addresses = self.addresses.lock();
            addresses.remove(&member.node);
        }
        self.view
            .with_directory(|directory| self.members.take_revocations(directory));
    }
}

/// Runs `work` on the blocking pool and logs a failure.
async fn apply<F>(app: &Arc<App>, mesh: &Arc<Mesh>, work: F)
where
    F: FnOnce(&App, &Mesh) -> Result<(), ShareError> + Send + 'static,
{
    let (app, mesh) = (Arc::clone(app), Arc::clone(mesh));
    let runtime = tokio::runtime::Handle::current();
    let done = blocking(move || {
        let _entered = runtime.enter();
        work(&app, &mesh)
    });
    log_failure(done.await);
}

fn log_failure<T, E: std::error::Error + 'static>(outcome: Result<T, E>) -> Option<T> {
    outcome
        .inspect_err(|error| {
            let cause = chain(error);
            tracing::error!(cause, "cannot apply a change from the cluster");
        })
        .ok()
}

async fn answer(
    app: &Arc<App>,
    mesh: &Arc<Mesh>,
    from: NodeId,
    query: Query,
    reply: oneshot::Sender<Bytes>,
) {
    if let Query::Hold { cache, hashes } = &query {
        let accepted = match mesh.view.may_write(from, *cache) {
            true => mesh.hold(app, *cache, hashes).await,
            false => 0,
        };
        let _ = reply.send(Reply::Hold { accepted }.encode());
        return;
    }
    if let Query::PushedBy(question) = query {
        if let Some(told) = mesh.tell_pushed(app, from, question).await {
            let _ = reply.send(told.encode());
        }
        return;
    }
    if let Query::Pull(pull) = query {
        let pulled = mesh.pulled(app, from, pull).await;
        let _ = reply.send(Reply::Pull(pulled).encode());
        return;
    }
    if let Query::Sign(request) = query {
        let signed = mesh.sign_for(app, from, request).await;
        let _ = reply.send(Reply::Sign(signed).encode());
        return;
    }
    let (app, mesh) = (Arc::clone(app), Arc::clone(mesh));
    let answered = blocking(move || match query {
        Query::Paths { cache, hashes } => {
            let may = mesh.view.may_read(from, cache);
            let found = hashes.iter().map(|hash| {
                let local = app.caches.find_shared(&cache).filter(|_| may)?;
                let record = mesh
                    .announcer
                    .path_record(&app.store, &local, cache, hash)
                    .ok()??;
                Record::Path(record).encode().ok().map(Bytes::from)
            });
            Some(Reply::Paths(found.collect()))
        }
        Query::Renew { certificate } => {
            let shown = Signed::decode(&certificate).ok();
            let next = shown.and_then(|shown| mesh.members.renew(from, &shown));
            Some(Reply::Renew(next.map(|next| next.encode().into())))
        }
        Query::Peers => {
            let peers = peers_for(from, &mesh.network.peers(), peer_exchange::lot());
            Some(Reply::Peers(peers))
        }
        Query::Promise { cache, hashes } => {
            let given = mesh.promise(&app, from, cache, &hashes);
            Some(Reply::Promise(given))
        }
        Query::Clock => Some(Reply::Clock(unix_now())),
        Query::Vouch { cache, hashes } => {
            Some(Reply::Paths(mesh.vouch(&app, from, cache, &hashes)))
        }
        Query::Damaged(packs) => {
            let shared = mesh.bucket.as_ref().filter(|_| mesh.is_writing_behind())?;
            shared.hear_suspicion(packs).then_some(Reply::Damaged)
        }
        // Answered above or by the replica.
        Query::Hold { .. }
        | Query::PushedBy(_)
        | Query::Pull(_)
        | Query::Sign(_)
        | Query::Sync(_) => None,
    });
    if let Some(answer) = answered.await {
        // The requester may be gone.
        let _ = reply.send(answer.encode());
    }
}

impl Mesh {
    /// How far the local clock is ahead of the bucket's (on a keeper), or else of the median of a
    /// few peers. `None` if there is no reply.
    pub(crate) async fn clock_ahead(&self) -> Option<Duration> {
        let ahead = |theirs: u64| unix_now().saturating_sub(theirs);
        let bucket = self.bucket.as_ref().filter(|_| self.is_writing_behind());
        if let Some(shared) = bucket
            && let Ok(Ok(server)) = timeout(WITNESS_PATIENCE, server_time(shared)).await
        {
            return Some(Duration::from_secs(ahead(server.0)));
        }
        let ask = |node| async move {
            let answer = self.network.request(node, Query::Clock.encode()).await;
            match Reply::decode(&answer.ok()?)? {
                Reply::Clock(theirs) => Some(ahead(theirs)),
                _ => None,
            }
        };
        let peers = self.network.peers().into_iter().take(WITNESSES_MAX);
        let asked = peers.map(|peer| timeout(WITNESS_PATIENCE, ask(peer.node)));
        let answers = futures::future::join_all(asked).await.into_iter();
        let mut all: Vec<u64> = answers.filter_map(|answer| answer.ok().flatten()).collect();
        all.sort_unstable();
        // Take the lower median: a peer with a slow clock makes this node look ahead.
        let middle = all.get(all.len().checked_sub(1)? / 2);
        middle.copied().map(Duration::from_secs)
    }

    /// Whether the path's NAR fits in the store along with all NARs in flight. False on error.
    pub(crate) async fn has_room_for(&self, record: &PathRecord) -> bool {
        let flights = self.flights.clone();
        let (nar, len) = (record.info.nar_hash, record.file_size);
        let has_room = blocking(move || flights.has_room_for(&nar, len));
        has_room.await.unwrap_or_else(|error| {
            tracing::error!(
                cause = chain(&error),
                "cannot check whether there is room for a NAR"
            );
            false
        })
    }

    /// Starts fetching a path's NAR for a client. If there is no room, the NAR is streamed to the
    /// client without being stored.
    ///
    /// **Errors**: the flight cannot start; nothing is fetched.
    pub(crate) async fn fetch_for_client(
        &self,
        record: Arc<PathRecord>,
    ) -> Result<Follower, FlightError> {
        match self.has_room_for(&record).await {
            true => self.fetch(record, Priority::Client),
            false => self.flights.pass(Wanted::of(&record)).await,
        }
    }

    /// Starts or joins the fetch of a path's NAR. The path is published locally on completion.
    ///
    /// **Errors**: the flight cannot start; nothing is fetched.
    pub(crate) fn fetch(
        &self,
        record: Arc<PathRecord>,
        who: Priority,
    ) -> Result<Follower, FlightError> {
        let wanted = Wanted::of(&record);
        {
            let mut landing = self.landing.lock();
            if landing.len() >= LANDING_MAX {
                // These NARs end up stored without a path; the next request fetches them again.
                landing.clear();
            }
            let records = landing.entry(wanted.object()).or_default();
            if !records.contains(&record) {
                records.push(record);
            }
        }
        self.flights.follow(wanted, who)
    }
}

/// Maximum number of peers asked for the time.
const WITNESSES_MAX: usize = 5;
const WITNESS_PATIENCE: Duration = Duration::from_secs(5);

/// Publishes paths locally as their fetches complete.
async fn land(app: Arc<App>, mesh: Arc<Mesh>) {
    let mut landings = mesh.flights.landings();
    loop {
        let objects = match landings.recv().await {
            Ok(object) => vec![object],
            // Events were missed, so check every pending NAR.
            Err(RecvError::Lagged(_)) => {
                let landing = mesh.landing.lock();
                landing.keys().copied().collect()
            }
            Err(RecvError::Closed) => return,
        };
        for object in objects {
            let (looking, taking) = (Arc::clone(&app), Arc::clone(&mesh));
            for record in blocking(move || taking.take_landed(&looking, &object)).await {
                let Some(cache) = app.caches.find_shared(&record.cache) else {
                    continue;
                };
                // After a key change, the stored path must not lose the signature it was served with.
                let info = mesh.vouched(&cache, &record).await;
                let (app, mesh) = (Arc::clone(&app), Arc::clone(&mesh));
                let kept = blocking(move || mesh.keep_landed(&app, &cache, &record, info));
                if let Err(error) = kept.await {
                    tracing::warn!(cause = chain(&error), "cannot store a fetched path");
                }
            }
        }
    }
}

impl Mesh {
    /// Takes the paths that waited for this NAR, if it has arrived. Blocks on the disk.
    fn take_landed(&self, app: &App, object: &Object) -> Vec<Arc<PathRecord>> {
        // Having the NAR is not enough: it may have been fetched for another cache.
        let has_come = self.provenance.has_come(object);
        if !has_come || !matches!(app.store.nar(&object.nar), Ok(Some(_))) {
            return Vec::new();
        }
        let mut landing = self.landing.lock();
        landing.remove(object).unwrap_or_default()
    }

    /// Publishes a fetched path locally, unless it was removed meanwhile. Blocks on the disk.
    fn keep_landed(
        &self,
        app: &App,
        cache: &Cache,
        record: &PathRecord,
        info: PathInfo,
    ) -> Result<(), PublishError> {
        let hash = record.info.path.hash();
        if !self.view.is_said(record.cache, hash) && !self.finder.has_heard(record) {
            return Ok(());
        }
        if app.publisher.keep(cache, info)? {
            self.announcer
                .hold(cache, record.cache, &record.info.nar_hash);
        }
        // New signatures that arrived during the download found no row to update.
        let newest = self.view.path(record.cache, hash);
        if let Some(newest) =
            newest.filter(|newest| newest.info.signatures != record.info.signatures)
        {
            app.publisher.follow(cache, &newest.info)?;
        }
        Ok(())
    }
}

/// Provides flights with the holders of a NAR.
struct ClusterSources {
    finder: Arc<Finder>,
    view: DirectoryView,
    provenance: Arc<Provenance>,
    bucket: Option<Arc<SharedBucket>>,
    changes: watch::Receiver<()>,
}

impl Sources for ClusterSources {
    fn of(&self, nar: &NarHash) -> Vec<(NodeId, Tier)> {
        let sources = self.finder.sources(nar).into_iter();
        let origin = self.bucket.as_ref().filter(|bucket| bucket.is_reachable());
        sources
            .map(|node| (node, Tier::Lan))
            .chain(origin.map(|_| (BUCKET, Tier::Origin)))
            .collect()
    }

    fn tier(&self, node: &NodeId) -> Option<Tier> {
        if *node == BUCKET {
            return self.bucket.as_ref().map(|_| Tier::Origin);
        }
        self.finder.is_connected(node).then_some(Tier::Lan)
    }

    fn fellows(&self, wanted: &Wanted) -> Vec<(NodeId, Tier)> {
        if self.bucket.is_none() {
            return Vec::new();
        }
        // All nodes use the same ranking. Peers without read access are not asked.
        let fellows = rank(wanted.nar.as_bytes(), self.finder.connected()).into_iter();
        fellows
            .filter(|node| self.view.may_read(*node, wanted.cache))
            .take(FELLOWS_MAX)
            .map(|node| (node, Tier::Lan))
            .collect()
    }

    fn may_reuse(&self, wanted: &Wanted) -> bool {
        self.provenance.may_reuse(wanted)
    }

    fn came(&self, wanted: &Wanted) {
        self.provenance.note(wanted.object());
    }

    fn changes(&self) -> watch::Receiver<()> {
        self.changes.clone()
    }
}

/// Runs periodic maintenance.
async fn keep(app: Arc<App>, mesh: Arc<Mesh>) {
    let mut remembered = Vec::new();
    loop {
        // Persist revocations and new addresses immediately. After a restart, a node that was
        // revoked, or killed before it saved its peers' addresses, may have no peers.
        let news = async {
            tokio::select! {
                () = mesh.members.learnt_news.notified() => {}
                () = mesh.address_learnt.notified() => {}
            }
        };
        let _ = timeout(KEEP_EVERY, news).await;
        let now = mesh.remembered();
        let changed = now != remembered;
        remembered.clone_from(&now);
        apply(&app, &mesh, move |app, mesh| {
            if changed {
                mesh.announcer.files.write_peers(&now)?;
            }
            mesh.members.renew_own()?;
            mesh.announcer.introduce();
            let learnt = mesh.members.take_learnt();
            if !learnt.is_empty() {
                mesh.announcer
                    .say_all(learnt.into_iter().map(Record::Revoke).collect());
            }
            mesh.announcer.finish_coming_back(app)?;
            mesh.announcer.announce_noted(app)
        })
        .await;
    }
}

/// Saves peers' names soon after they connect, as they may be offline when this node restarts.
async fn keep_names(app: Arc<App>, mesh: Arc<Mesh>) {
    loop {
        let _ = timeout(KEEP_EVERY, mesh.name_due.notified()).await;
        for _ in 0..NAME_TRIES {
            // The name arrives shortly after the connection.
            sleep(NAME_PAUSE).await;
            mesh.names.note(&mesh.network.peers());
            if let Some(names) = mesh.names.take_unwritten() {
                apply(&app, &mesh, move |_, mesh| {
                    Ok(mesh.announcer.files.write_names(&names)?)
                })
                .await;
            }
        }
    }
}

/// An error starting the mesh.
#[derive(Debug, Error)]
pub enum MeshError {
    /// A log cannot be read.
    #[error("read the cluster's logs")]
    Log(#[source] std::io::Error),
    /// A file of the cluster cannot be used.
    #[error(transparent)]
    File(#[from] ClusterFileError),
    /// The network does not start.
    #[error(transparent)]
    Network(#[from] StartError),
    /// An address is invalid.
    #[error("{0} is not an address")]
    Address(String),
    /// The local index of the cluster's bucket cannot be opened.
    #[error("open the bucket index")]
    Bucket(#[from] attic_store::LocatorError),
}

impl MeshError {
    /// Whether another program listens at the port of `mesh.listen`.
    pub fn is_port_taken(&self) -> bool {
        matches!(self, MeshError::Network(StartError::Listen { source, .. })
            if source.kind() == std::io::ErrorKind::AddrInUse)
    }
}

/// Maximum record batches queued for the replica.
const RECORDS_MAX: usize = 64;
/// Maximum events queued for the reactor.
const NEWS_MAX: usize = 256;
/// Maximum nodes with a saved address.
const ADDRESSES_MAX: usize = 1024;
/// Maximum peers asked whether they are fetching the same NAR.
const FELLOWS_MAX: usize = 32;
/// Maximum NARs in flight whose paths are tracked.
const LANDING_MAX: usize = 4096;
const KEEP_EVERY: Duration = Duration::from_secs(15);
/// Number and interval of polls for a new peer's name.
const NAME_TRIES: u32 = 10;
const NAME_PAUSE: Duration = Duration::from_millis(200);
/// A revoked node is refused by the gate anyway.
const REVOKED_BAN: Duration = Duration::from_secs(3600);
const FORKED: &str = "the cluster ignores this node because its log has forked (running a copy \
                      of its data directory causes this): leave, and join with a new ticket";
const REVOKED: &str = "this node was revoked, and the cluster ignores it: leave, and join with a \
                       new ticket";

#[cfg(test)]
mod tests;
