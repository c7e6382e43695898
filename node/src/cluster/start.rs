//! Starts this node as a member of a cluster: loads its logs and keys, starts the network, and creates the components.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;

use attic_p2p::Multiaddr;
use attic_p2p::buffered_log::MemoryFallbackLog;
use attic_p2p::bulk::BulkStream;
use attic_p2p::membership::gate::MemberGate;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::network::{GossipTopic, NetworkHandle, NetworkInbox, NetworkOptions};
use attic_p2p::private::Keyring;
use attic_p2p::replica::{Replica, ReplicaSetup};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{mpsc, watch};

use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::configs::CacheConfigWriter;
use crate::cluster::context::ClusterContext;
use crate::cluster::directory::events::ClusterEvents;
use crate::cluster::directory::log::LogFiles;
use crate::cluster::directory::log::reserve::DiskReserve;
use crate::cluster::directory::view::DirectoryView;
use crate::cluster::error::ClusterStartError;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::exchange::uploads::UploadRateLimiter;
use crate::cluster::files::{ClusterFiles, Credentials};
use crate::cluster::log_writer::LogWriter;
use crate::cluster::membership::clones::{CloneDetectingGate, CloneWatcher};
use crate::cluster::membership::members::{HandshakeGateBackend, MembershipState};
use crate::cluster::membership::reader_keys::PrivateCacheKeys;
use crate::cluster::network::addresses::{AddressBook, parse_all};
use crate::cluster::network::member_list::{MemberListUpdater, may_be_member, member_list};
use crate::cluster::network::names::agent_string;
use crate::cluster::network::peer_exchange::PeerExchange;
use crate::cluster::network::port;
use crate::cluster::paths::announce::PathAnnouncer;
use crate::cluster::paths::attachments::AttachmentTracker;
use crate::cluster::paths::outbox::Outbox;
use crate::cluster::paths::planner::PathPlanner;
use crate::cluster::paths::promises::PromiseLedger;
use crate::cluster::paths::retention::PathRetention;
use crate::cluster::replica::driver::{
    PENDING_MAX, ReactorQueues, ReplicaDriver, ReplicationCounters,
};
use crate::cluster::replica::member_records::MemberRecords;
use crate::cluster::requests::finder::PathFinder;
use crate::cluster::requests::push_notices::PushNotices;
use crate::cluster::requests::startup_sync::{StartupSync, run_startup_sync};
use crate::cluster::tasks::ClusterTasks;
use crate::config::ClusterConfig;
use crate::local_node::LocalNode;
use crate::sys::clock::unix_now;
use crate::sys::random::random;
use crate::sys::task::blocking;

/// The running base components that [`start`] returns. `service::cluster` builds the rest of a member on them.
pub(crate) struct StartedCluster {
    pub(crate) addresses: Arc<AddressBook>,
    pub(crate) parts: LogWritingComponents,
    pub(crate) context: ClusterContext,
    pub(crate) finder: Arc<PathFinder>,
    pub(crate) exchange: ChunkExchange,
    pub(crate) counters: watch::Receiver<ReplicationCounters>,
    /// The streams that peers open to request chunks.
    pub(crate) streams: mpsc::Receiver<BulkStream>,
    pub(crate) reactor_queues: ReactorQueues,
}

/// The components that write to this node's log or apply the directory. Each depends only on earlier fields.
///
/// `promises` tracks this node's promises, `announcer` publishes paths, `attachments` their build logs and
/// realisations, and `retention` pins and expires them. `planner` decides what to do with each stored path. `configs`
/// publishes the settings of caches, and `applier` makes the local caches follow the directory.
#[derive(Clone)]
pub(crate) struct LogWritingComponents {
    pub(crate) writer: Arc<LogWriter>,
    pub(crate) member_records: Arc<MemberRecords>,
    pub(crate) promises: Arc<PromiseLedger>,
    pub(crate) announcer: Arc<PathAnnouncer>,
    pub(crate) attachments: Arc<AttachmentTracker>,
    pub(crate) retention: Arc<PathRetention>,
    pub(crate) planner: Arc<PathPlanner>,
    pub(crate) configs: Arc<CacheConfigWriter>,
    pub(crate) applier: Arc<DirectoryApplier>,
}

impl LogWritingComponents {
    fn new(
        context: &ClusterContext,
        writer: LogWriter,
        outbox: Outbox,
        is_temporary: bool,
    ) -> Self {
        let ClusterContext { local, view, .. } = context;
        let members = Arc::clone(&writer.keys.members);
        let writer = Arc::new(writer);
        let member_records = MemberRecords::new(
            writer.clone(),
            members.clone(),
            view.clone(),
            local.clone(),
            is_temporary,
        );
        let promises = PromiseLedger::new(context.clone(), writer.clone(), is_temporary);
        let promises = Arc::new(promises);
        let announcer = PathAnnouncer::new(outbox, members.clone(), promises.clone());
        let announcer = Arc::new(announcer);
        let retention = PathRetention::new(local.clone(), view.clone(), announcer.clone());
        let retention = Arc::new(retention);
        let configs = CacheConfigWriter::new(
            local.clone(),
            view.clone(),
            members,
            announcer.clone(),
            retention.clone(),
        );
        let configs = Arc::new(configs);
        let attachments = Arc::new(AttachmentTracker::new(promises.clone()));
        let planner = PathPlanner::new(announcer.clone(), attachments.clone(), retention.clone());
        let planner = Arc::new(planner);
        Self {
            applier: Arc::new(DirectoryApplier::new(configs.clone(), planner.clone())),
            member_records: Arc::new(member_records),
            writer,
            promises,
            announcer,
            attachments,
            retention,
            planner,
            configs,
        }
    }
}

pub(crate) enum StartReason {
    Founded,
    /// The node has never caught up with the logs, and has these addresses from its ticket. It does not adopt the
    /// cluster's caches until [`DirectoryApplier::start_adopting`].
    Joining(Vec<Multiaddr>),
    /// The node has restored all logs from the S3 bucket. As with `Joining`, it adopts no caches yet.
    Rebuilt,
    /// The node was a member before this process started.
    Resumed,
}

/// Loads the member's state, starts the network, creates the components, and spawns the replica and its helpers.
pub(crate) async fn start(
    local: &Arc<LocalNode>,
    credentials: Credentials,
    reason: StartReason,
    tasks: &ClusterTasks,
) -> Result<StartedCluster, ClusterStartError> {
    let identity = local.identity();
    let cluster = credentials.genesis.cluster_id();
    // The writer sends the replica's driver new records for this node's log, and segments that come from the bucket.
    let (records, to_append) = mpsc::channel(RECORDS_MAX);
    let (segments, to_apply) = mpsc::channel(1);
    let local_for_load = Arc::clone(local);
    let loaded = blocking(move || {
        let (keys, outbox) = load(&local_for_load, credentials)?;
        let list = member_list(&keys.view);
        let addresses = Arc::new(AddressBook::new(&keys.members.files.peers()));
        addresses.retain(|node| may_be_member(&keys.view, &list, node));
        Ok::<_, ClusterStartError>((list, addresses, keys, outbox))
    });
    let (list, addresses, keys, outbox) = loaded.await?;
    let is_newcomer = matches!(reason, StartReason::Joining(_) | StartReason::Rebuilt);
    let is_resumed = matches!(reason, StartReason::Resumed);
    let local_for_port = Arc::clone(local);
    // A new member picks another port if the default is taken. A resumed one that has used the default keeps it.
    let choose = if is_resumed {
        port::resume_listen_address
    } else {
        port::choose_listen_address
    };
    let listen = blocking(move || choose(&local_for_port)).await?;

    let config = &local.config.cluster;
    let topic = GossipTopic::new(format!("attic-node/{cluster}/log"));
    let is_temporary = keys.members.files.is_temporary();
    let mut options = network_options(config, &topic, is_temporary);
    options.listen = listen.map(listen_addresses).unwrap_or_default();
    // A founder may write its log at once. A joiner waits for a peer, which may have an earlier log of this node.
    match reason {
        StartReason::Founded => keys.view.replica().start_first_log(),
        StartReason::Joining(members) => {
            keys.view.replica().start_as_newcomer();
            options.from_ticket = members;
        }
        StartReason::Rebuilt | StartReason::Resumed => {}
    }
    options.remembered = addresses.remembered();
    options.members = Arc::new(list);
    // The handshake admits only members, and detects a clone of this node.
    let gate = Arc::new(CloneDetectingGate {
        inner: MemberGate::new(HandshakeGateBackend(Arc::clone(&keys.members))),
        clones: Arc::clone(&keys.members.clones),
    });
    let (network, NetworkInbox { events, streams }) =
        NetworkHandle::start(options, gate, identity)?;
    tasks.start_worker(CloneWatcher::new(&keys.members.clones, &network));
    let context = ClusterContext {
        me: keys.view.me,
        network: network.clone(),
        view: keys.view.clone(),
        events: ClusterEvents::default(),
        sightings: Arc::default(),
        local: Arc::clone(local),
    };
    let writer = LogWriter::new(keys, records, segments);
    let parts = LogWritingComponents::new(&context, writer, outbox, is_temporary);
    if !is_newcomer {
        parts.applier.start_adopting();
    }
    let uploads = UploadRateLimiter::new(config.upload_rate_max.and_then(NonZeroU64::new));
    let view = context.view.clone();
    let is_wireless = move |node| view.is_wireless(node);
    let exchange = ChunkExchange::new(network.clone(), context.me, cluster, uploads, is_wireless);

    // The reactor has two queues, so that peers' read-only queries can overtake events that wait for the disk.
    let (event_sender, in_order) = mpsc::channel(REACTOR_EVENTS_MAX);
    let (read_sender, reads) = mpsc::channel(PENDING_MAX);
    let (counted, counters) = watch::channel(ReplicationCounters::default());
    let driver = ReplicaDriver::new(&context, exchange.clone(), topic, counted, read_sender);
    tasks.spawn_once("log", driver.run(events, to_append, to_apply, event_sender));
    let (synced, has_synced) = watch::channel(false);
    tasks.spawn(run_startup_sync(context.clone(), synced));
    tasks.start_worker(PeerExchange::new(&context));
    tasks.start_worker(MemberListUpdater::new(&context, &addresses));
    let finder = Arc::new(PathFinder {
        notices: Arc::new(PushNotices::new(context.clone())),
        context: context.clone(),
        sync: StartupSync(has_synced),
        deadline: config.deadline,
        state: Arc::default(),
    });
    Ok(StartedCluster {
        addresses,
        parts,
        context,
        finder,
        exchange,
        counters,
        streams,
        reactor_queues: ReactorQueues { in_order, reads },
    })
}

fn network_options(
    config: &ClusterConfig,
    topic: &GossipTopic,
    is_temporary: bool,
) -> NetworkOptions {
    NetworkOptions {
        peers: parse_all(&config.bootstrap),
        mdns: config.mdns,
        external: parse_all(&config.announce),
        relay_server: config.relay_server.unwrap_or(true) && !is_temporary,
        relay_client: config.relay_client,
        relays: parse_all(&config.relays),
        hole_punching: config.hole_punching,
        autonat: config.autonat,
        congestion_control: config.congestion_control.as_deref().map(Arc::from),
        topics: vec![topic.clone()],
        agent: agent_string(config.name.as_deref()),
        seed: u64::from_le_bytes(random()),
        ..NetworkOptions::default()
    }
}

/// Loads the logs, the membership, the keys of private caches, and the outbox. The returned `PrivateCacheKeys` also
/// carries the first two, as `view` and `members`. Blocks on the disk.
fn load(
    local: &LocalNode,
    credentials: Credentials,
) -> Result<(PrivateCacheKeys, Outbox), ClusterStartError> {
    let identity = &local.identity();
    let files = ClusterFiles::new(&local.data);
    let mut log =
        LogFiles::open(&files.log_dir(), identity.node_id()).map_err(ClusterStartError::Log)?;
    log.reserve = DiskReserve::for_store(&local.store);
    let mut keyring = Keyring::new(credentials.genesis.cluster_id());
    for (cache, key) in files.epoch_keys()? {
        keyring.insert(cache, key);
    }
    let keyring = Arc::new(keyring);
    let replica = Replica::new(ReplicaSetup {
        identity: identity.clone(),
        genesis: credentials.genesis.clone(),
        certificate: credentials.certificate.clone(),
        unseal: keyring.clone(),
        log: MemoryFallbackLog::new(log, identity.node_id()),
        log_len_max: local.config.cluster.log_max,
        seed: u64::from_le_bytes(random()),
    });
    let replica = replica.map_err(|error| ClusterStartError::Log(error.source))?;
    let members = MembershipState::of_member(identity, files.clone(), credentials)?;
    let members = Arc::new(members);
    members.apply_directory(replica.directory());
    // Peers would refuse an administrator whose certificate expired while it was offline.
    members.renew_own_if_due()?;
    let view = DirectoryView::new(replica, identity.node_id());
    // The cluster forgets old removals. A node that was away that long must not announce its old paths again.
    if view.may_have_missed_removals() {
        files.record_absence(unix_now())?;
    }
    let keys = PrivateCacheKeys {
        opening_key: OpeningKey::from_identity(identity),
        view: view.clone(),
        members: Arc::clone(&members),
        keyring: RwLock::new(keyring),
        given: Mutex::default(),
        unsaved: Mutex::default(),
    };
    let outbox = Outbox::open(&files.path("outbox"));
    Ok((keys, outbox.map_err(ClusterStartError::Log)?))
}

/// Converts `address` to multiaddrs, one for each IP version, because dual-stack sockets differ between systems.
pub(crate) fn listen_addresses(address: SocketAddr) -> Vec<Multiaddr> {
    let has_ipv6 = cfg!(target_os = "macos") || Path::new("/proc/net/if_inet6").exists();
    let at = |ip: IpAddr| format!("{}/tcp/{}", Multiaddr::from(ip), address.port());
    let any_ipv4 = at(Ipv4Addr::UNSPECIFIED.into());
    match address.ip() {
        ip if !ip.is_unspecified() => parse_all(&[at(ip)]),
        ip if ip.is_ipv6() && has_ipv6 => parse_all(&[any_ipv4, at(ip)]),
        _ => parse_all(&[any_ipv4]),
    }
}

/// The maximum number of record batches that are queued for the replica.
const RECORDS_MAX: usize = 64;
const REACTOR_EVENTS_MAX: usize = 256;
