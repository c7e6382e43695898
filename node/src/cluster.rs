//! This node's part in its cluster.
//!
//! A [`Mesh`] exists while a running node is in a cluster, and can start and stop at run time. It
//! owns the network and the local replica of the cluster's logs:
//!
//! - the [`runtime`] drives the replica, and the [`view`] reads it;
//! - [`announce`] writes this node's records, and applies those of other members;
//! - [`substitute`] finds paths, and [`downloads`] fetches them;
//! - [`members`] admits peers, and [`peer_exchange`] finds those that are not connected.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::Multiaddr;
use attic_p2p::ids::{ClusterId, NodeId};
use attic_p2p::network::{Network, StartError};
use bytes::Bytes;
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::{Notify, OnceCell, RwLock, Semaphore, mpsc, oneshot, watch};

use crate::bucket::SharedBucket;
use crate::bucket::backlog::Backlog;
use crate::bucket::survey::Known;
use crate::cluster::announce::{Announcer, ShareError};
use crate::cluster::downloads::Landing;
use crate::cluster::files::ClusterFileError;
use crate::cluster::journal::Journal;
use crate::cluster::last_copies::LastCopies;
use crate::cluster::members::Members;
use crate::cluster::names::Names;
use crate::cluster::provenance::Provenance;
use crate::cluster::replicas::Replicas;
use crate::cluster::runtime::{Counters, Found};
use crate::cluster::signings::Signings;
use crate::cluster::substitute::Finder;
use crate::cluster::view::DirectoryView;
use crate::local::Local;
use crate::sys::log::chain;
use crate::sys::task::{Tasks, blocking, spawn};
use crate::transfer::exchange::Exchange;
use crate::transfer::flight::Flights;
use crate::transfer::offer::{Offer, Pace};

pub(crate) mod addresses;
pub(crate) mod announce;
pub(crate) mod audience;
mod blobs;
pub(crate) mod downloads;
pub(crate) mod escrow;
pub(crate) mod farewell;
pub(crate) mod files;
pub(crate) mod join;
pub(crate) mod journal;
pub(crate) mod last_copies;
pub(crate) mod log;
pub(crate) mod meeting;
pub(crate) mod members;
pub(crate) mod names;
mod numbers;
pub(crate) mod outbox;
pub(crate) mod peer_exchange;
pub(crate) mod pins;
pub(crate) mod private;
pub(crate) mod provenance;
pub(crate) mod pull;
pub(crate) mod query;
pub(crate) mod replicas;
pub(crate) mod runtime;
pub(crate) mod signings;
pub(crate) mod slot;
mod start;
pub(crate) mod store_query;
pub(crate) mod substitute;
pub(crate) mod view;
pub(crate) mod vouching;

/// The node's part of its cluster.
pub(crate) struct Mesh {
    pub(crate) local: Arc<Local>,
    pub(crate) me: NodeId,
    pub(crate) cluster: ClusterId,
    pub(crate) name: String,
    pub(crate) members: Arc<Members>,
    pub(crate) names: Names,
    pub(crate) network: Network,
    pub(crate) view: DirectoryView,
    pub(crate) announcer: Arc<Announcer>,
    pub(crate) finder: Arc<Finder>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) last_copies: Arc<LastCopies>,
    pub(crate) flights: Flights,
    pub(crate) provenance: Arc<Provenance>,
    pub(crate) exchange: Exchange,
    offer: Mutex<Option<Offer>>,
    /// Rate limit for outgoing chunks.
    pub(crate) pace: Arc<Pace>,
    /// Per-peer limit on concurrent requests for upstream paths.
    pulls: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    pub(crate) signings: Signings,
    pub(crate) counters: watch::Receiver<Counters>,
    pub(crate) bucket: Option<Arc<SharedBucket>>,
    /// On a keeper, the paths waiting to be made durable.
    pub(crate) backlog: Backlog,
    /// This keeper's journal, once its end has been found.
    pub(crate) journal: OnceCell<tokio::sync::Mutex<Journal>>,
    /// On a keeper, the state of bucket garbage collection.
    pub(crate) collection: tokio::sync::Mutex<Known>,
    /// Passes log segments found in the bucket to the runtime.
    found: mpsc::Sender<Found>,
    /// Notified when a keeper announces records as durable.
    pub(crate) durable_changed: Notify,
    /// Marked when a NAR may have new sources.
    pub(crate) sources_changed: watch::Sender<()>,
    /// Paths to publish locally once their NAR is fetched.
    landing: Mutex<Landing>,
    pub(crate) caches_changed: Notify,
    /// Notified when a peer connects.
    pub(crate) peer_came: Notify,
    /// Notified when a peer connects, so that its name is saved.
    pub(crate) name_due: Notify,
    /// Notified when a peer connects or membership changes.
    pub(crate) peers_changed: Notify,
    addresses: Mutex<BTreeMap<NodeId, Multiaddr>>,
    /// Notified when a node is reached at a new address.
    pub(crate) address_added: Notify,
    tasks: Mutex<Tasks>,
    /// Read-locked by each [`Mesh::blocking`], whose work outlives its cancelled task.
    working: Arc<RwLock<()>>,
}

impl Mesh {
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
        let offer = self.offer.lock().take();
        if let Some(offer) = offer {
            offer.shutdown().await;
        }
        self.exchange.shutdown().await;
        self.network.shutdown().await;
        let tasks = std::mem::take(&mut *self.tasks.lock());
        tasks.shutdown().await;
    }

    /// Stops, and waits until no change of the cluster can reach the local caches any more.
    pub(crate) async fn stop_and_drain(&self) {
        self.stop().await;
        drop(self.working.write().await);
    }

    /// Spawns a task that is cancelled when the mesh stops.
    pub(crate) fn spawn(&self, work: impl Future<Output = ()> + Send + 'static) {
        self.tasks.lock().spawn(work);
    }

    /// Aborts all tasks without waiting.
    pub(crate) fn abort(&self) {
        self.tasks.lock().abort();
    }

    /// Runs `work` on the blocking pool.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Mesh) -> T + Send + 'static,
    ) -> T {
        let mesh = Arc::clone(self);
        let working = Arc::clone(&self.working).read_owned().await;
        let done = blocking(move || {
            let _working = working;
            work(&mesh)
        });
        done.await
    }

    pub(crate) fn connected_keepers(&self) -> Vec<NodeId> {
        let mut keepers = self.view.keepers();
        keepers.retain(|node| self.finder.is_connected(node));
        keepers
    }

    pub(crate) fn certificate_expires(&self) -> u64 {
        let certificate = self.members.certificate();
        certificate.map_or(0, |signed| signed.value().not_after.0)
    }

    /// Whether this node is responsible for making paths durable.
    pub(crate) fn is_writing_behind(&self) -> bool {
        self.bucket.is_some() && self.view.is_keeper(self.me)
    }

    /// Bans revoked peers and drops the addresses of members that left.
    pub(crate) fn members_changed(&self) {
        for peer in self.network.peers() {
            if self.view.is_revoked(peer.node) {
                let network = self.network.clone();
                spawn(async move { network.ban(peer.node, REVOKED_BAN, "revoked").await });
            }
        }
        for (member, _) in self.view.members_left() {
            self.addresses.lock().remove(&member.node);
        }
        self.members.take_revocations(&self.view.directory());
    }
}

/// Runs `work` on the blocking pool and logs a failure.
pub(crate) async fn apply<F>(mesh: &Arc<Mesh>, work: F)
where
    F: FnOnce(&Mesh) -> Result<(), ShareError> + Send + 'static,
{
    log_failure(mesh.blocking(work).await);
}

pub(crate) fn log_failure<T, E: std::error::Error + 'static>(outcome: Result<T, E>) -> Option<T> {
    if let Err(error) = &outcome {
        let cause = chain(error);
        tracing::error!(cause, "cannot apply a change from the cluster");
    }
    outcome.ok()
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

/// A revoked node is refused by the gate anyway.
pub(crate) const REVOKED_BAN: Duration = Duration::from_secs(3600);
