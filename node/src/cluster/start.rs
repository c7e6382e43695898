//! Builds a mesh from the files of a member.

use std::num::NonZeroU64;
use std::path::Path;
use std::sync::Arc;

use attic_p2p::Multiaddr;
use attic_p2p::directory::Unseal;
use attic_p2p::identity::Identity;
use attic_p2p::ids::ClusterId;
use attic_p2p::membership::gate::MemberGate;
use attic_p2p::membership::sealing::OpeningKey;
use attic_p2p::network::{Network, NetworkOptions, Topic};
use attic_p2p::replica::{Replica, Setup as ReplicaSetup};
use attic_store::LocatorError;
use parking_lot::Mutex;
use tokio::sync::{Notify, OnceCell, mpsc, watch};

use crate::bucket::SharedBucket;
use crate::bucket::backlog::Backlog;
use crate::bucket::survey::Collection;
use crate::caches::local::Local;
use crate::cluster::announce::{Announcer, Parts as AnnouncerParts};
use crate::cluster::audience::Audience;
use crate::cluster::downloads::{ClusterSources, land};
use crate::cluster::files::{Charter, ClusterFiles};
use crate::cluster::last_copies::LastCopies;
use crate::cluster::log::LogFiles;
use crate::cluster::meeting::{Meeting, meet};
use crate::cluster::members::{Door, Members};
use crate::cluster::names::{Names, agent};
use crate::cluster::outbox::Outbox;
use crate::cluster::peer_exchange::exchange_peers;
use crate::cluster::private::{self, Parts as PrivateParts, PrivateKeys};
use crate::cluster::provenance::Provenance;
use crate::cluster::replicas::Replicas;
use crate::cluster::runtime::{Counters, News, Runtime, Setup};
use crate::cluster::signings::Signings;
use crate::cluster::substitute::{Finder, Parts as FinderParts};
use crate::cluster::view::DirectoryView;
use crate::cluster::{Mesh, MeshError};
use crate::config::MeshConfig;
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
        let is_settled = newcomer.is_none();
        let known = newcomer.unwrap_or_default();
        let (genesis, certificate) = (charter.genesis.clone(), charter.certificate.clone());
        let cluster = genesis.cluster_id();
        let name = genesis.name.to_string();
        let me = identity.node_id();
        let setup = {
            let (identity, files, local) = (identity.clone(), files.clone(), Arc::clone(local));
            let log_len_max = local.config.mesh.log_max;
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
                let bucket = open_bucket(&local, cluster, &files.bucket())?;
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
        let options = network_options(&local.config.mesh, &topic, known, remembered)?;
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
            local: Arc::clone(local),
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
            default_retention: local.config.gc.default_retention_period,
        });
        let (met, meeting) = Meeting::new();
        let finder = Arc::new(Finder::new(FinderParts {
            view: view.clone(),
            network: network.clone(),
            meeting: meeting.clone(),
            audience: Audience::new(Arc::clone(local), view.clone()),
            deadline: local.config.mesh.deadline,
            bucket: bucket.clone(),
        }));
        let (sources_changed, changes) = watch::channel(());
        let exchange = Exchange::new(network.clone(), me, cluster);
        if let Some(bucket) = &bucket {
            exchange.add_bucket(Arc::clone(bucket));
        }
        let upload_rate_max = local.config.mesh.upload_rate_max;
        let pace = Arc::new(Pace::new(upload_rate_max.and_then(NonZeroU64::new)));
        let (gains, gained) = flight::gains();
        let provenance = Provenance::new(me, Arc::clone(local), view.clone());
        let provenance = Arc::new(provenance);
        let sources = Arc::new(ClusterSources {
            local: Arc::clone(local),
            finder: Arc::clone(&finder),
            view: view.clone(),
            provenance: Arc::clone(&provenance),
            bucket: bucket.clone(),
            changes,
        });
        let flights = Flights::new(local.store.clone(), exchange.clone(), sources, gains);
        let mesh = Arc::new(Mesh {
            local: Arc::clone(local),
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
            journal: OnceCell::new(),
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
            address_added: Notify::new(),
            tasks: Mutex::default(),
            applying: Arc::default(),
        });
        *mesh.offer.lock().await = Some(Offer::start(OfferParts {
            cluster,
            store: local.store.clone(),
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
        mesh.spawn(runtime.run());
        mesh.spawn(meet(Arc::clone(&mesh), met));
        mesh.spawn(land(Arc::clone(&mesh)));
        mesh.spawn(exchange_peers(Arc::clone(&mesh)));
        Ok((mesh, told))
    }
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
            if cfg!(target_os = "macos") || Path::new("/proc/net/if_inet6").exists() {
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

/// Opens the cluster's bucket, if one is configured.
///
/// **Errors**: the index cannot be opened.
pub(crate) fn open_bucket(
    local: &Local,
    cluster: ClusterId,
    dir: &Path,
) -> Result<Option<Arc<SharedBucket>>, LocatorError> {
    let Some((remote, name)) = local.open_bucket(&format!("{cluster}/")) else {
        return Ok(None);
    };
    Ok(Some(Arc::new(SharedBucket::open(
        remote, name, cluster, dir,
    )?)))
}

/// Maximum record batches queued for the replica.
const RECORDS_MAX: usize = 64;
/// Maximum events queued for the reactor.
const NEWS_MAX: usize = 256;
