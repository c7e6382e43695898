//! Starts this node as a member of a cluster: loads its logs and keys, starts the network, and creates the components.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;

use attic_p2p::Multiaddr;
use attic_p2p::buffered_log::MemoryFallbackLog;
use attic_p2p::bulk::BulkStream;
use attic_p2p::member_list::MemberList;
use attic_p2p::membership::gate::MemberGate;
use attic_p2p::network::{GossipTopic, NetworkHandle, NetworkInbox, NetworkOptions};
use attic_p2p::private::Keyring;
use attic_p2p::replica::{Replica, ReplicaSetup};
use tokio::sync::{mpsc, watch};

use crate::bucket::SharedBucket;
use crate::cluster::context::ClusterContext;
use crate::cluster::error::ClusterStartError;
use crate::cluster::exchange::ChunkExchange;
use crate::cluster::exchange::uploads::UploadRateLimiter;
use crate::cluster::files::{ClusterFiles, Credentials, NAMES};
use crate::cluster::log_writer::LogWriter;
use crate::cluster::member::Member;
use crate::cluster::membership::clones::{CloneDetectingGate, CloneWatcher};
use crate::cluster::membership::members::{HandshakeGateBackend, MembershipState};
use crate::cluster::membership::reader_keys::PrivateCacheKeys;
use crate::cluster::network::addresses::{AddressBook, parse_all};
use crate::cluster::network::member_list::{MemberListUpdater, may_be_member, member_list};
use crate::cluster::network::names::{NodeNames, agent_string};
use crate::cluster::network::peer_exchange::PeerExchange;
use crate::cluster::network::port;
use crate::cluster::network::web::{own_web_address, web_connector};
use crate::cluster::paths::outbox::Outbox;
use crate::cluster::replica::driver::{
    PENDING_MAX, ReactorQueues, ReplicaDriver, ReplicationCounters,
};
use crate::cluster::requests::startup_sync::{StartupSync, run_startup_sync};
use crate::cluster::tasks::ClusterTasks;
use crate::config::ClusterConfig;
use crate::directory::events::ClusterEvents;
use crate::directory::log::LogFiles;
use crate::directory::log::reserve::DiskReserve;
use crate::directory::view::DirectoryView;
use crate::local_node::LocalNode;
use crate::sys::clock::unix_now;
use crate::sys::random::random;
use crate::sys::task::blocking;

pub(crate) enum StartReason {
    Founded,
    /// The node has never caught up with the logs, and has these addresses from its ticket. It does not adopt the
    /// cluster's caches until `DirectoryApplier::start_adopting`.
    Joining(Vec<Multiaddr>),
    /// The node has restored all logs from the S3 bucket. As with `Joining`, it adopts no caches yet.
    Rebuilt,
    /// The node was a member before this process started.
    Resumed,
}

/// Loads the member's state, starts the network, creates the components, and spawns the replica and its helpers.
/// Also returns the reactor's events, and the streams that peers open to request chunks.
pub(crate) async fn start(
    local: &Arc<LocalNode>,
    credentials: Credentials,
    reason: StartReason,
) -> Result<(Arc<Member>, ReactorQueues, mpsc::Receiver<BulkStream>), ClusterStartError> {
    let identity = local.identity();
    let cluster = credentials.genesis.cluster_id();
    let local_for_load = Arc::clone(local);
    let stored = blocking(move || load(&local_for_load, credentials)).await?;
    let view = &stored.view;
    let members = &stored.members;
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
    let is_ci_job = members.files.is_temporary();
    let mut options = network_options(config, &topic, is_ci_job);
    options.listen = listen.map(listen_addresses).unwrap_or_default();
    options.external.extend(own_web_address(&local.config));
    options.web = Some(web_connector(&local.config));
    // A founder may write its log at once. A joiner waits for a peer, which may have an earlier log of this node.
    match reason {
        StartReason::Founded => view.replica().start_first_log(),
        StartReason::Joining(members) => {
            view.replica().start_as_newcomer();
            options.from_ticket = members;
        }
        StartReason::Rebuilt | StartReason::Resumed => {}
    }
    options.remembered = stored.addresses.remembered();
    options.members = Arc::new(stored.member_list);
    // The handshake admits only members, and detects a clone of this node.
    let gate = Arc::new(CloneDetectingGate {
        inner: MemberGate::new(HandshakeGateBackend(Arc::clone(members))),
        clones: Arc::clone(&members.clones),
    });
    let (network, NetworkInbox { events, streams }) =
        NetworkHandle::start(options, gate, identity)?;
    let uploads = UploadRateLimiter::new(config.upload_rate_max.and_then(NonZeroU64::new));
    let view_for_exchange = view.clone();
    let is_wireless = move |node| view_for_exchange.is_wireless(node);
    // The writer sends the replica's driver new records for this node's log, and segments that come from the bucket.
    let (records, to_append) = mpsc::channel(RECORDS_MAX);
    let (segments, to_apply) = mpsc::channel(1);
    let keys = Arc::clone(&stored.reader_keys);
    let log = LogWriter::new(view.clone(), Arc::clone(members), keys, records, segments);
    let context = ClusterContext {
        me: view.me,
        exchange: ChunkExchange::new(network.clone(), view.me, cluster, uploads, is_wireless),
        network,
        view: stored.view,
        events: ClusterEvents::default(),
        local: Arc::clone(local),
        log: Arc::new(log),
        members: stored.members,
        reader_keys: stored.reader_keys,
        bucket: stored.bucket,
        queue: Arc::default(),
        tasks: ClusterTasks::default(),
        is_ci_job,
        is_stopping: Arc::default(),
        sightings: Arc::default(),
    };
    let (counted, counters) = watch::channel(ReplicationCounters::default());
    let (synced, has_synced) = watch::channel(false);
    let member = Member::new(
        context.clone(),
        stored.outbox,
        stored.addresses,
        stored.names,
        StartupSync(has_synced),
        counters,
    );
    if !is_newcomer {
        member.applier.start_adopting();
    }

    // The reactor has two queues, so that peers' read-only queries can overtake events that wait for the disk.
    let (event_sender, in_order) = mpsc::channel(REACTOR_EVENTS_MAX);
    let (read_sender, reads) = mpsc::channel(PENDING_MAX);
    let driver = ReplicaDriver::new(&context, topic, counted, read_sender);
    let tasks = &context.tasks;
    tasks.start_worker(CloneWatcher::new(&context.members.clones, &context.network));
    tasks.spawn_once("log", driver.run(events, to_append, to_apply, event_sender));
    tasks.spawn(run_startup_sync(context.clone(), synced));
    tasks.start_worker(PeerExchange::new(&context));
    tasks.start_worker(MemberListUpdater::new(&context, &member.addresses));
    Ok((Arc::new(member), ReactorQueues { in_order, reads }, streams))
}

fn network_options(config: &ClusterConfig, topic: &GossipTopic, is_ci_job: bool) -> NetworkOptions {
    NetworkOptions {
        peers: parse_all(&config.bootstrap),
        mdns: config.mdns,
        external: parse_all(&config.announce),
        relay_server: config.relay_server.unwrap_or(true) && !is_ci_job,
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

/// What a member reads from disk before it starts the network.
struct StoredState {
    view: DirectoryView,
    members: Arc<MembershipState>,
    reader_keys: Arc<PrivateCacheKeys>,
    bucket: Option<Arc<SharedBucket>>,
    outbox: Outbox,
    member_list: MemberList,
    addresses: Arc<AddressBook>,
    names: NodeNames,
}

/// Blocks on the disk.
fn load(local: &LocalNode, credentials: Credentials) -> Result<StoredState, ClusterStartError> {
    let identity = &local.identity();
    let files = ClusterFiles::new(&local.data);
    let cluster = credentials.genesis.cluster_id();
    let endpoint = local.config.s3.as_ref().and_then(|s3| s3.endpoint.as_ref());
    let endpoint = endpoint.map(ToString::to_string).unwrap_or_default();
    let open =
        |(remote, name)| SharedBucket::open(remote, name, &endpoint, cluster, &files.bucket_dir());
    let bucket = local.open_bucket(&format!("{cluster}/")).map(open);
    let bucket = bucket.transpose()?.map(Arc::new);
    let mut log =
        LogFiles::open(&files.log_dir(), identity.node_id()).map_err(ClusterStartError::Log)?;
    log.reserve = DiskReserve::for_store(&local.store);
    let mut keyring = Keyring::new(cluster);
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
    let view = DirectoryView::new(replica, bucket.clone(), identity.node_id());
    // The cluster forgets old removals. A node that was away that long must not announce its old paths again.
    if view.may_have_missed_removals() {
        files.record_absence(unix_now())?;
    }
    let reader_keys = PrivateCacheKeys::new(identity, view.clone(), Arc::clone(&members), keyring);
    let member_list = member_list(&view);
    let addresses = Arc::new(AddressBook::new(&files.peers()));
    addresses.retain(|node| may_be_member(&view, &member_list, node));
    Ok(StoredState {
        reader_keys: Arc::new(reader_keys),
        outbox: Outbox::open(&files.path("outbox")).map_err(ClusterStartError::Log)?,
        names: NodeNames::parse(&files.list(NAMES)),
        view,
        members,
        bucket,
        member_list,
        addresses,
    })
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
