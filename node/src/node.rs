//! Starts and stops a node: opens the data directory, binds the listeners, starts the background workers, and rejoins
//! the cluster if the node is a member of one.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::identity::{Identity, IdentityError, has_unix_permissions};
use attic_store::{CacheName, Store, StoreError, StoreOptions};
use futures::future::BoxFuture;
use parking_lot::RwLock;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use thiserror::Error;
use tokio::sync::{oneshot, watch};

use crate::api::{CachePatch, FIRST_CACHE};
use crate::auth::key_files::KeyFileReader;
use crate::auth::token::TokenKeys;
use crate::auth::token_store::{TokenStore, TokenStoreError};
use crate::auth::{AdminToken, Authenticator};
use crate::bucket::s3::BucketSetupError;
use crate::caches::{CacheError, CacheRegistry};
use crate::cluster::error::ClusterStartError;
use crate::config::data_dir::{DataDir, DataDirLock};
use crate::config::{Config, StoreConfig, UnixSocketSetting};
use crate::http::serve::serve;
use crate::http::state::HttpServer;
use crate::http::{HttpEndpoint, SocketKind, tls};
use crate::jobs;
use crate::local_node::LocalNode;
use crate::node::listeners::{ListenAddress, ListenRetrier, ListenerBinding, SocketPath};
use crate::serve_peers::nix_store::NixStoreWatcher;
use crate::service::Services;
use crate::service::members::declared_config::{ConfigApplier, make_declared_caches_private};
use crate::service::members::membership::resume;
use crate::service::prerequisites::{UnmetPrerequisite, unmet_prerequisites};
use crate::service::push::session_reaper::SessionReaper;
use crate::service::status::public_url::PublicUrlWatcher;
use crate::service::status::stalls::LogStallWatcher;
use crate::sys::file::{FileError, FileSecrecy, overwrite_file, remove_file, replace_file};
use crate::sys::log::chain;
use crate::sys::task::{TaskSet, blocking};
use crate::sys::worker::WorkerSet;

pub use self::listeners::ListenError;

mod listeners;
pub mod offline;

/// A running node. Dropping it closes all connections at once; [`Node::shutdown`] is graceful.
pub struct Node {
    services: Arc<Services>,
    data: DataDir,
    tcp: SocketAddr,
    https: Option<SocketAddr>,
    unix: Option<SocketPath>,
    first_start: Option<FirstStartDetails>,
    stop: watch::Sender<bool>,
    servers: TaskSet,
    workers: WorkerSet,
    _tasks: TaskAbortGuard,
    _lock: DataDirLock,
}

/// Aborts the cluster's tasks and the downloads on drop. They would outlive the node.
struct TaskAbortGuard(Arc<Services>);

impl Drop for TaskAbortGuard {
    fn drop(&mut self) {
        if let Some(cluster) = self.0.set_cluster(None) {
            cluster.context.tasks.abort();
        }
        self.0.resolver.downloads.cancel();
    }
}

/// Details to show the user the first time a node serves.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FirstStartDetails {
    /// The cache that was made, now or by a start that ended before it served.
    pub cache: CacheName,
    /// The public half of its key, for `trusted-public-keys`.
    pub public_key: String,
}

impl Node {
    /// Starts a node: it serves when this returns.
    ///
    /// The first start creates the data directory, the node's identity, the admin token and a cache
    /// called `main`. If the future is dropped, the next start completes this setup.
    ///
    /// Boxed, because callers in other crates would otherwise compile the whole node again.
    pub fn start(config: Config) -> BoxFuture<'static, Result<Self, StartError>> {
        Box::pin(Self::start_all(config))
    }

    async fn start_all(config: Config) -> Result<Self, StartError> {
        let open_files = raise_open_files();
        let (config, key_files) = blocking(move || {
            // A missing address, certificate or secret only disables the part that needs it, until it appears.
            for UnmetPrerequisite { problem, .. } in unmet_prerequisites(&config) {
                tracing::warn!(cause = problem.detail, "{}", problem.title);
            }
            let key_files = KeyFileReader::new(&config.auth);
            (config, key_files)
        })
        .await;
        let keys = Arc::clone(&key_files.keys);
        let (lock, services, first_start) = blocking(move || prepare(config, keys)).await?;
        let http = &services.local.config.http;
        let data = services.local.data.clone();
        // The store must consult the cluster before it evicts a path, since this node may have to keep its copy.
        jobs::eviction_guard::install_eviction_guard(&services.jobs);
        if let Some(s3) = services.local.config.s3.clone() {
            let opened = crate::bucket::s3::open(&s3).await?;
            let _ = services.local.bucket.set(opened);
        }
        let tcp = ListenerBinding::open(http.listen).await?;
        let https = match &http.tls {
            Some(config) => Some((
                ListenerBinding::open(config.listen).await?,
                tls::acceptor(config),
            )),
            None => None,
        };
        let unix = open_unix(&http.unix_socket, &data).await?;
        let (stop, stopped) = watch::channel(false);
        let mut node = Self {
            data,
            tcp: tcp.address,
            https: https.as_ref().map(|(binding, _)| binding.address),
            unix: unix.as_ref().map(|binding| binding.address.clone()),
            first_start,
            stop,
            servers: TaskSet::default(),
            workers: WorkerSet::new(stopped, services.worker_failures.clone()),
            _tasks: TaskAbortGuard(Arc::clone(&services)),
            _lock: lock,
            services: Arc::clone(&services),
        };
        let connections_max = http.connections_max.min(connection_limit(open_files));
        // The listeners open before `resume` has loaded the cluster's state. Until then, the lock keeps commands like
        // `join` from mistaking this member for a lone node, and `set_starting` makes requests wait a few seconds.
        let membership = services.membership.change.lock().await;
        services.set_starting();
        let server = HttpServer::new(&services);
        let endpoint = |socket, tls| HttpEndpoint::new(&server, socket, tls);
        let local = Arc::clone(&services.local);
        let address = tcp.address;
        // Local clients send the admin token to the address in this file, so the port must be ours first.
        let publish = move || write_address(&local, address);
        let plain = endpoint(SocketKind::Tcp, None);
        node.serve(tcp, plain, connections_max, publish);
        if let Some((tcp, tls)) = https {
            let secure = endpoint(SocketKind::Tcp, Some(tls));
            node.serve(tcp, secure, connections_max, || {});
        }
        if let Some(unix) = unix {
            let socket = endpoint(SocketKind::Unix, None);
            node.serve(unix, socket, connections_max, || {});
        }
        // On this socket, any local user may see the status and list public caches without a token.
        if let Some(path) = &http.guest_socket {
            match ListenerBinding::open(SocketPath(path.clone())).await {
                Ok(guests) => {
                    node.serve(guests, endpoint(SocketKind::Guest, None), GUESTS_MAX, || {})
                }
                Err(error) => tracing::warn!(cause = chain(&error), "no socket for guests"),
            }
        }
        services.addresses.get_or_init(|| node.addresses());
        let local = &services.local;
        let upstreams = &services.resolver.upstreams;
        jobs::start(&services.jobs, &mut node.workers);
        // These follow `/nix/store`, read the token keys, detect stalled replication, end idle push sessions, and fetch
        // the priorities of the upstream caches.
        node.workers.spawn(NixStoreWatcher::new(Arc::clone(local)));
        node.workers.spawn(key_files);
        node.workers.spawn(LogStallWatcher(Arc::clone(&services)));
        node.workers.spawn(SessionReaper(Arc::clone(&services)));
        node.workers.spawn(upstreams.priority_fetcher());
        resume(&services).await?;
        drop(membership);
        node.workers.spawn(PublicUrlWatcher(Arc::clone(&services)));
        let declared = ConfigApplier(Arc::clone(&services));
        // This creates the caches that the configuration declares, now if possible, so that they exist when the node is
        // ready. A worker does it if the node must first join a cluster with a ticket, or if it fails.
        if local.config.cluster.ticket_file.is_some() || !declared.apply().await {
            node.workers.spawn(declared);
        }
        upstreams.warn_of_unknown_caches(&local.caches);
        node.mark_served();
        services.set_running(true);
        Ok(node)
    }

    #[cfg(test)]
    pub(crate) fn services(&self) -> &Arc<Services> {
        &self.services
    }

    /// The listen addresses: `127.0.0.1:7745`, `unix:/path`.
    pub fn addresses(&self) -> Vec<String> {
        let mut all = vec![self.tcp.to_string()];
        all.extend(self.https.map(|address| format!("https://{address}")));
        all.extend(self.unix.as_ref().map(ToString::to_string));
        all
    }

    pub fn tcp_address(&self) -> SocketAddr {
        self.tcp
    }

    /// The initial cache and key, if this is the first time the node serves.
    pub fn first_start(&self) -> Option<&FirstStartDetails> {
        self.first_start.as_ref()
    }

    /// Stops accepting, finishes requests and work in flight within the configured bounds, has other members copy newly
    /// pushed paths, and flushes everything to disk. Dropping the future midway is like dropping the node.
    ///
    /// **Errors**: state could not be made durable; no acknowledged write is lost.
    pub fn shutdown(self) -> BoxFuture<'static, Result<(), StopError>> {
        Box::pin(self.stop_all())
    }

    async fn stop_all(mut self) -> Result<(), StopError> {
        // The address file goes first: once the port is closed, another process may take it and get admin tokens.
        let address_removed = remove_file(&self.data.address());
        self.services.set_running(false);
        self.services.membership.end_join_waits();
        self.services.resolver.upstreams.close();
        self.services.resolver.downloads.close();
        // Fails only if all receivers have already stopped.
        let _ = self.stop.send(true);
        self.servers.wait().await;
        // NARs that were served but are not stored yet would be lost otherwise.
        self.services.store_downloads().await;
        if let Some(cluster) = self.services.cluster.get() {
            cluster.hand_over_pushes(&self.services.jobs).await;
        }
        if let Some(cluster) = self.services.set_cluster(None) {
            cluster.stop().await;
        }
        self.services.resolver.downloads.shutdown().await;
        self.workers.finish(WORK_WAIT_MAX).await;
        jobs::traffic::save_traffic(Arc::clone(&self.services.local)).await;
        address_removed?;
        if let Some(SocketPath(path)) = &self.unix {
            remove_file(path)?;
        }
        let store = self.services.local.store.clone();
        blocking(move || store.close()).await?;
        Ok(())
    }

    /// Serves at an address, now or as soon as it can be bound. `on_open` runs before the first request.
    fn serve<A: ListenAddress>(
        &mut self,
        binding: ListenerBinding<A>,
        endpoint: HttpEndpoint,
        connections_max: usize,
        on_open: impl FnOnce() + Send + 'static,
    ) {
        let stop = self.stop.subscribe();
        if let Some(listener) = binding.listener {
            on_open();
            self.servers
                .spawn(serve(listener, endpoint, connections_max, stop));
            return;
        }
        let (to_server, opened) = oneshot::channel();
        self.workers
            .spawn(ListenRetrier::new(binding.address, to_server));
        self.servers.spawn(async move {
            if let Ok(listener) = opened.await {
                on_open();
                serve(listener, endpoint, connections_max, stop).await;
            }
        });
    }

    /// Writes the marker file by which later starts know that the first start's details were shown.
    fn mark_served(&self) {
        if self.data.served().exists() {
            return;
        }
        if let Err(error) = replace_file(&self.data.served(), "", FileSecrecy::Public) {
            tracing::warn!(
                cause = chain(&error),
                "write served marker: the next start will be treated as the first"
            );
        }
    }
}

fn write_address(local: &LocalNode, address: SocketAddr) {
    let path = local.data.address();
    let text = format!("{address}\n");
    let replaced = local.write_with_reserve(|| replace_file(&path, &text, FileSecrecy::Public));
    // On a full disk, replacing may fail even with the store's emergency space. Overwriting in place needs no space.
    if let Err(error) = replaced
        && overwrite_file(&path, &text).is_err()
    {
        tracing::warn!(
            cause = chain(&error),
            "write address file: local clients need an explicit endpoint"
        );
    }
}

/// Opens everything that needs no network.
fn prepare(
    config: Config,
    keys: Arc<RwLock<TokenKeys>>,
) -> Result<(DataDirLock, Arc<Services>, Option<FirstStartDetails>), StartError> {
    let data = DataDir::new(&config.data_dir);
    data.create()?;
    let lock = data.lock()?;
    if !has_unix_permissions(&data.admin_token()) {
        tracing::warn!(
            folder = %data.root().display(),
            "this file system keeps no permissions: anyone who can read the folder can read the \
             node's keys"
        );
    }
    let is_new = !data.identity().exists();
    let authenticator = Authenticator {
        admin: AdminToken::load_or_create(&data.admin_token())?,
        keys,
    };
    let tokens = TokenStore::open(data.tokens())?;
    let caches = CacheRegistry::load(data.clone())?;
    let store = Store::open(&data.store(), store_options(&config.store))?;
    // An interrupted first start, or the operator, may have made a cache already.
    if is_new && caches.snapshot().is_empty() {
        let name: CacheName = FIRST_CACHE.parse().expect("the name is well-formed");
        caches.create(&name, &CachePatch::default(), None)?;
    }
    let first_cache = caches.find(FIRST_CACHE).filter(|_| !data.served().exists());
    let first_start = first_cache.map(|cache| FirstStartDetails {
        cache: cache.name.clone(),
        public_key: cache.view().public_key,
    });
    // Created last, so its presence means that first-start setup is complete.
    let identity = Identity::load_or_create(&data.identity())?;

    let services = Services::new(config, identity, store, caches, authenticator, tokens);
    // Caches that are declared private must be so before the first request.
    make_declared_caches_private(&services.local)?;
    Ok((lock, Arc::new(services), first_start))
}

pub(crate) fn store_options(config: &StoreConfig) -> StoreOptions {
    StoreOptions {
        pack_len_target: config.pack_size,
        size_cap: config.size_cap,
        upload_grace: config.upload_grace,
        nar_size_max: config.nar_size_max,
        threads: config.threads,
        compact_below: config.compact_below,
    }
}

/// Opens the unix socket, if enabled. The default socket may fail without error: exFAT and many
/// network shares do not support sockets.
async fn open_unix(
    configured: &UnixSocketSetting,
    data: &DataDir,
) -> Result<Option<ListenerBinding<SocketPath>>, ListenError> {
    match configured {
        UnixSocketSetting::Off => Ok(None),
        UnixSocketSetting::At(path) => ListenerBinding::open(SocketPath(path.clone()))
            .await
            .map(Some),
        UnixSocketSetting::InDataDir if data.socket().as_os_str().len() > SOCKET_PATH_LEN_MAX => {
            tracing::warn!("no unix socket: the data directory's path is too long for one");
            Ok(None)
        }
        UnixSocketSetting::InDataDir => Ok(ListenerBinding::open(SocketPath(data.socket()))
            .await
            .inspect_err(|error| {
                tracing::warn!(
                    cause = chain(error),
                    "no unix socket: http.unix-socket can name another place for one"
                );
            })
            .ok()),
    }
}

/// Raises the soft open-file limit to the hard limit, as each connection needs a descriptor.
/// Returns the resulting limit; `None` is unlimited.
fn raise_open_files() -> Option<u64> {
    let limit = getrlimit(Resource::Nofile);
    // macOS reports no hard limit, but refuses more than its OPEN_MAX.
    let target = limit.maximum.or(Some(10_240));
    let raised = Rlimit {
        current: target,
        maximum: limit.maximum,
    };
    match setrlimit(Resource::Nofile, raised) {
        Ok(()) => target,
        Err(error) => {
            tracing::warn!(%error, "raise the limit on open files");
            limit.current
        }
    }
}

/// Returns how many connections a listener may have, so that two full ones leave enough descriptors for the store.
fn connection_limit(open_files: Option<u64>) -> usize {
    let files = usize::try_from(open_files.unwrap_or(u64::MAX)).unwrap_or(usize::MAX);
    (files.saturating_sub(RESERVED_DESCRIPTORS) / 2).max(16)
}

#[derive(Debug, Error)]
pub enum StartError {
    /// The data directory or a file in it cannot be used.
    #[error(transparent)]
    File(#[from] FileError),
    /// The node's key cannot be used.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("read which tokens were revoked")]
    Tokens(#[from] TokenStoreError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error("open store")]
    Store(#[from] StoreError),
    #[error(transparent)]
    S3(#[from] BucketSetupError),
    #[error("start the cluster")]
    Cluster(#[from] ClusterStartError),
    #[error(transparent)]
    Listen(#[from] ListenError),
}

/// A node stopped, but not cleanly.
#[derive(Debug, Error)]
pub enum StopError {
    #[error(transparent)]
    File(#[from] FileError),
    /// The store could not be closed; the next start recovers.
    #[error("close store")]
    Store(#[from] StoreError),
}

const GUESTS_MAX: usize = 32;
/// The file descriptors that are reserved for the store's data files, its index and other files.
const RESERVED_DESCRIPTORS: usize = 512;
/// `sun_path` without its NUL.
const SOCKET_PATH_LEN_MAX: usize = if cfg!(target_os = "macos") { 103 } else { 107 };
/// Time that background work gets to finish at shutdown.
const WORK_WAIT_MAX: Duration = Duration::from_secs(60);
