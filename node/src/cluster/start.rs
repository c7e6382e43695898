//! Builds a mesh from the files of a member.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;

use attic_p2p::Multiaddr;
use attic_p2p::identity::Identity;
use attic_p2p::membership::gate::MemberGate;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::network::{Inbox, Network, NetworkOptions, Topic};
use attic_p2p::private::Keyring;
use attic_p2p::record::Record;
use attic_p2p::replica::{Replica, Setup};
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, mpsc, watch};

use crate::bucket::SharedBucket;
use crate::bucket::backlog::Backlog;
use crate::cluster::addresses::parse_all;
use crate::cluster::announce::Announcer;
use crate::cluster::audience::Audience;
use crate::cluster::downloads::{ClusterSources, land};
use crate::cluster::files::{Charter, ClusterFiles, NAMES};
use crate::cluster::log::LogFiles;
use crate::cluster::meeting::{Meeting, meet};
use crate::cluster::members::{Door, Members};
use crate::cluster::names::{Names, agent};
use crate::cluster::peer_exchange::exchange_peers;
use crate::cluster::private::PrivateKeys;
use crate::cluster::provenance::Provenance;
use crate::cluster::runtime::{Counters, News, Runtime};
use crate::cluster::signings::Signings;
use crate::cluster::substitute::Finder;
use crate::cluster::view::DirectoryView;
use crate::cluster::{Mesh, MeshError};
use crate::local::Local;
use crate::sys::random::random;
use crate::sys::task::blocking;
use crate::transfer::exchange::Exchange;
use crate::transfer::flight::{self, Flights};
use crate::transfer::offer::{Offer, OfferParts, Pace};

impl Mesh {
    /// Starts the mesh. For a node that has just joined, `newcomer` holds member addresses, and
    /// caches whose name is taken locally wait for [`Announcer::settle`].
    ///
    /// **Errors**: [`MeshError`]; nothing is left running.
    pub(crate) async fn start(
        local: &Arc<Local>,
        identity: &Identity,
        files: ClusterFiles,
        charter: Charter,
        newcomer: Option<Vec<Multiaddr>>,
    ) -> Result<(Arc<Mesh>, mpsc::Receiver<News>), MeshError> {
        let (me, cluster) = (identity.node_id(), charter.genesis.cluster_id());
        let name = charter.genesis.name.to_string();
        let (records, to_append) = mpsc::channel(RECORDS_MAX);
        let loading = {
            let (local, identity) = (Arc::clone(local), identity.clone());
            blocking(move || -> Result<_, MeshError> {
                let announcer = load(Arc::clone(&local), &identity, &files, charter, records)?;
                let open =
                    |(remote, name)| SharedBucket::open(remote, name, cluster, &files.bucket());
                let bucket = local.open_bucket(&format!("{cluster}/")).map(open);
                let bucket = bucket.transpose()?.map(Arc::new);
                Ok((announcer, bucket, files.peers(), files.list(NAMES)))
            })
        };
        let (announcer, bucket, remembered, names) = loading.await?;
        if newcomer.is_none() {
            announcer.settle();
        }
        let (config, view) = (&local.config.cluster, announcer.view.clone());

        let topic = Topic::new(format!("attic-node/{cluster}/log"));
        let options = NetworkOptions {
            listen: config.listen.map(listen_addresses).unwrap_or_default(),
            peers: [parse_all(&config.bootstrap), newcomer.unwrap_or_default()].concat(),
            remembered,
            mdns: config.mdns,
            external: parse_all(&config.announce),
            relay_server: config.relay_server,
            relay_client: config.relay_client,
            relays: parse_all(&config.relays),
            hole_punching: config.hole_punching,
            autonat: config.autonat,
            topics: vec![topic.clone()],
            agent: agent(config.name.as_deref()),
            seed: u64::from_le_bytes(random()),
        };
        let gate = Arc::new(MemberGate::new(Door(Arc::clone(&announcer.members))));
        let (network, Inbox { events, streams }) = Network::start(options, gate, identity.clone())?;
        let (met, has_met) = watch::channel(false);
        let finder = Arc::new(Finder {
            view: view.clone(),
            network: network.clone(),
            meeting: Meeting(has_met),
            audience: Audience {
                local: Arc::clone(local),
                view: view.clone(),
            },
            deadline: config.deadline,
            bucket: bucket.clone(),
            state: Arc::default(),
        });

        let exchange = Exchange::new(network.clone(), me, cluster);
        if let Some(bucket) = &bucket {
            exchange.add_bucket(Arc::clone(bucket));
        }
        let pace = Arc::new(Pace::new(config.upload_rate_max.and_then(NonZeroU64::new)));
        let provenance = Arc::new(Provenance::new(Arc::clone(local), view.clone()));
        let (sources_changed, changes) = watch::channel(());
        let sources = Arc::new(ClusterSources {
            local: Arc::clone(local),
            finder: Arc::clone(&finder),
            provenance: Arc::clone(&provenance),
            changes,
        });
        let (gains, gained) = flight::gains();
        let flights = Flights::new(local.store.clone(), exchange.clone(), sources, gains);
        let offer = Offer::start(OfferParts {
            cluster,
            store: local.store.clone(),
            flights: flights.clone(),
            exchange: exchange.clone(),
            permission: provenance.clone(),
            pace: Arc::clone(&pace),
            gained,
            streams,
        });

        let (found, to_fold) = mpsc::channel(1);
        let (news, for_reactor) = mpsc::channel(NEWS_MAX);
        let (counted, counters) = watch::channel(Counters::default());
        let mesh = Arc::new(Mesh {
            local: Arc::clone(local),
            me,
            cluster,
            name,
            members: Arc::clone(&announcer.members),
            replicas: Arc::clone(&announcer.replicas),
            last_copies: Arc::clone(&announcer.last_copies),
            announcer: Arc::new(announcer),
            names: Names::read(&names),
            offer: Some(offer).into(),
            network,
            view,
            finder,
            flights,
            provenance,
            exchange,
            pace,
            bucket,
            found,
            counters,
            sources_changed,
            pulls: Mutex::default(),
            signings: Signings::default(),
            backlog: Backlog::default(),
            journal: OnceCell::new(),
            collection: Default::default(),
            landing: Mutex::default(),
            addresses: Mutex::default(),
            tasks: Mutex::default(),
            working: Arc::default(),
            durable_changed: Notify::new(),
            caches_changed: Notify::new(),
            peer_came: Notify::new(),
            name_due: Notify::new(),
            peers_changed: Notify::new(),
            address_added: Notify::new(),
        });
        mesh.spawn(Runtime::new(&mesh, topic, counted).run(events, to_append, to_fold, news));
        mesh.spawn(meet(mesh.network.clone(), mesh.view.clone(), met));
        mesh.spawn(land(Arc::clone(&mesh)));
        mesh.spawn(exchange_peers(Arc::clone(&mesh)));
        Ok((mesh, for_reactor))
    }
}

/// Loads the logs, the keys and the membership. Blocks on the disk.
fn load(
    local: Arc<Local>,
    identity: &Identity,
    files: &ClusterFiles,
    charter: Charter,
    records: mpsc::Sender<Vec<Record>>,
) -> Result<Announcer, MeshError> {
    let log = LogFiles::open(&files.log(), identity.node_id()).map_err(MeshError::Log)?;
    let mut keyring = Keyring::new(charter.genesis.cluster_id());
    for (cache, key) in files.epoch_keys()? {
        keyring.insert(cache, key);
    }
    let keyring = Arc::new(keyring);
    let replica = Replica::new(Setup {
        identity: identity.clone(),
        genesis: charter.genesis.clone(),
        certificate: charter.certificate.clone(),
        unseal: keyring.clone(),
        log,
        log_len_max: local.config.cluster.log_max,
        seed: u64::from_le_bytes(random()),
    });
    let replica = replica.map_err(|error| MeshError::Log(error.source))?;
    let members = Arc::new(Members::of_member(identity, files.clone(), charter)?);
    members.take_revocations(replica.directory());
    // Peers would refuse an issuer whose certificate expired while it was offline.
    members.renew_own()?;
    let view = DirectoryView::new(replica, identity.node_id());
    let keys = PrivateKeys {
        opening_key: OpeningKey::of(identity),
        view: view.clone(),
        members: Arc::clone(&members),
        keyring: Mutex::new(keyring),
        given: Mutex::default(),
    };
    Announcer::open(local, view, members, keys, records).map_err(MeshError::Log)
}

/// One socket per family: dual-stack behaviour differs between systems.
fn listen_addresses(address: SocketAddr) -> Vec<Multiaddr> {
    let has_ipv6 = cfg!(target_os = "macos") || Path::new("/proc/net/if_inet6").exists();
    let at = |ip: IpAddr| format!("{}/tcp/{}", Multiaddr::from(ip), address.port());
    let any_ipv4 = at(Ipv4Addr::UNSPECIFIED.into());
    match address.ip() {
        ip if !ip.is_unspecified() => parse_all(&[at(ip)]),
        ip if ip.is_ipv6() && has_ipv6 => parse_all(&[any_ipv4, at(ip)]),
        _ => parse_all(&[any_ipv4]),
    }
}

/// Maximum record batches queued for the replica.
const RECORDS_MAX: usize = 64;
/// Maximum events queued for the reactor.
const NEWS_MAX: usize = 256;
