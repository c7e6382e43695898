//! External binary caches, such as cache.nixos.org, as a source of paths.
//!
//! The node's caches keep the paths that they fetch from an upstream. The NARs of a public cache are not kept. If other
//! members have a path that such a cache has signed, they race against it.
//!
//! **Trust**: a [`narinfo`] must be signed by a key that is configured for its upstream, and is served with its
//! original signatures. A [`transfer`] serves the upstream's bytes as they arrive. Bytes from a [`delegate`] are
//! withheld until the NAR is verified.
//!
//! **Limits**: a [`lookup`] takes at most `pull-through.deadline`, and a failing [`server`] is paused ([`health`]). At
//! most `pull-through.downloads-max` NARs are read at once ([`permits`]), with [`failover`] between upstreams. Narinfos
//! offer the uncompressed NAR, because the hash of the node's own zstd file is unknown until the NAR is stored.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_p2p::link::Reachability;
use attic_store::{NarHash, PublicKey, StorePathHash};
use bytes::Bytes;
use tokio::sync::Semaphore;
use tokio_util::sync::DropGuard;
use url::Url;

use crate::api::UpstreamStatus;
use crate::caches::{Cache, CacheRegistry};
use crate::cluster::slot::ClusterSlot;
use crate::config::UpstreamConfig;
use crate::fetch::source::miss::Miss;
use crate::fetch::source::upstream::delegate::DelegateFinder;
use crate::fetch::source::upstream::lookup::NarinfoLookups;
use crate::fetch::source::upstream::narinfo::FoundNarinfo;
use crate::fetch::source::upstream::permits::DownloadPermits;
use crate::fetch::source::upstream::server::{UpstreamServer, fetch_priorities};
use crate::fetch::source::upstream::transfer::{DelegationPolicy, UpstreamContext, UpstreamNar};
use crate::fetch::source::{LookupFuture, NarQuery, PathSource, RemotePath};
use crate::local_node::LocalNode;
use crate::metrics::{Origin, UpstreamMetrics};
use crate::sys::worker::{UNTIL_WOKEN, Worker};

pub(crate) mod delegate;
mod failover;
mod health;
mod lookup;
mod narinfo;
mod permits;
mod server;
pub(super) mod transfer;

/// Finds paths at all upstreams for the resolver, or at one public cache for a race. Dropping it stops its lookups.
pub(crate) struct UpstreamSource {
    lookups: Arc<NarinfoLookups>,
    context: Arc<UpstreamContext>,
    /// Limits the memory of the blobs (build logs and realisations) in flight, with one permit for each byte.
    blob_memory: Semaphore,
    _stop: DropGuard,
}

impl PathSource for UpstreamSource {
    fn may_know(&self, cache: &Cache, _: &StorePathHash) -> bool {
        self.has_any_for(cache)
    }

    fn find_path<'a>(&'a self, cache: &'a Arc<Cache>, hash: StorePathHash) -> LookupFuture<'a> {
        Box::pin(async move {
            let narinfo = self.lookups.find_path(cache, hash).await?;
            Ok(self.remote_path(cache, narinfo, DelegationPolicy::Allowed))
        })
    }

    fn find_nar<'a>(&'a self, query: &'a NarQuery) -> LookupFuture<'a> {
        Box::pin(async move {
            match self.lookups.cached_nar(&query.cache, &query.nar) {
                Some(narinfo) => {
                    Ok(self.remote_path(&query.cache, narinfo, DelegationPolicy::Allowed))
                }
                None => self.path_with_nar(query).await,
            }
        })
    }
}

/// A background worker that fetches the upstreams' priorities. A failure shows in that upstream's status, not here.
pub(crate) struct UpstreamPriorityFetcher(Arc<NarinfoLookups>);

impl Worker for UpstreamPriorityFetcher {
    type Error = !;

    fn name(&self) -> &'static str {
        "fetcher of the upstreams' priorities"
    }

    async fn step(&mut self) -> Result<Duration, !> {
        let fetch = fetch_priorities(&self.0.upstreams);
        let pause = self.0.stop.run_until_cancelled(fetch).await;
        Ok(pause.unwrap_or(UNTIL_WOKEN))
    }
}

impl UpstreamSource {
    /// Creates the source, without sending a request. `metrics` are in the order of the configured upstreams.
    pub(crate) fn new(local: &LocalNode, metrics: Vec<UpstreamMetrics>) -> Self {
        let upstreams = local.config.upstreams.iter().cloned().zip(metrics);
        let permits = || DownloadPermits::new(local.config.pull_through.downloads_max);
        Self::from_context(UpstreamContext {
            lookups: Arc::new(NarinfoLookups::new(&local.config, upstreams)),
            publisher: local.publisher.clone(),
            delegates: ClusterSlot::default(),
            direct_permits: permits(),
            delegated_permits: permits(),
            keeps_nars: true,
        })
    }

    /// Creates the source that reads a public cache for `cache`. It shares the limits on downloads with `self`.
    pub(super) fn public_cache(
        &self,
        local: &LocalNode,
        cache: &Cache,
        url: Url,
        public_keys: Vec<PublicKey>,
    ) -> Self {
        let config = UpstreamConfig {
            url,
            public_keys,
            priority: None,
            caches: vec![cache.name.clone()],
            netrc_file: None,
            token_file: None,
            access_key_id_file: None,
            secret_access_key_file: None,
            // This option concerns only upstreams with a login.
            allow_public: false,
            connect_timeout: PUBLIC_CONNECT_TIMEOUT,
            timeout: PUBLIC_TIMEOUT,
        };
        let mut lookups =
            NarinfoLookups::new(&local.config, [(config, UpstreamMetrics::default())]);
        // In a race, the client has its narinfo from the members already. A slow response thus delays no lookup, and
        // need not pause the public cache.
        lookups.deadline = PUBLIC_TIMEOUT;
        lookups.closing = self.lookups.closing.clone();
        Self::from_context(UpstreamContext {
            lookups: Arc::new(lookups),
            publisher: local.publisher.clone(),
            delegates: ClusterSlot::default(),
            direct_permits: self.context.direct_permits.clone(),
            delegated_permits: self.context.delegated_permits.clone(),
            keeps_nars: false,
        })
    }

    fn from_context(context: UpstreamContext) -> Self {
        Self {
            lookups: Arc::clone(&context.lookups),
            blob_memory: Semaphore::new(BLOB_MEMORY_MAX),
            _stop: context.lookups.stop.clone().drop_guard(),
            context: Arc::new(context),
        }
    }

    /// Returns the URL if this source is a public cache, or `None` for the configured upstreams.
    pub(crate) fn public_url(&self) -> Option<&Url> {
        if self.context.keeps_nars {
            return None;
        }
        Some(&self.lookups.upstreams.first()?.root)
    }

    pub(super) fn reachability(&self) -> Reachability {
        let upstreams = self.lookups.upstreams.iter();
        let states = upstreams.map(|upstream| upstream.health().reachability(Instant::now()));
        states.min().unwrap_or(Reachability::GivenUp)
    }

    /// Returns why the last request to a public cache has failed, if it has.
    pub(crate) fn public_cache_error(&self) -> Option<String> {
        self.public_url()?;
        let health = self.lookups.upstreams.first()?.health();
        health.failing_since.and(health.last_error.clone())
    }

    pub(crate) fn priority_fetcher(&self) -> UpstreamPriorityFetcher {
        UpstreamPriorityFetcher(Arc::clone(&self.lookups))
    }

    /// Sets the finder of delegates when the node joins a cluster, and clears it when the node leaves.
    pub(crate) fn set_delegates(&self, delegates: Option<Arc<DelegateFinder>>) {
        self.context.delegates.set(delegates);
    }

    /// Finds the path that the query names, if an upstream has it with that NAR.
    pub(crate) async fn path_with_nar(&self, query: &NarQuery) -> Result<RemotePath, Miss> {
        let NarQuery { cache, nar, .. } = query;
        self.find_version(cache, query.named_path()?, nar, DelegationPolicy::Allowed)
            .await
    }

    /// Finds a path with exactly this NAR, if an upstream has it.
    pub(super) async fn find_version(
        &self,
        cache: &Arc<Cache>,
        hash: StorePathHash,
        nar: &NarHash,
        delegation: DelegationPolicy,
    ) -> Result<RemotePath, Miss> {
        let narinfo = match self.lookups.cached_nar(cache, nar) {
            Some(known) if *known.info.path.hash() == hash => known,
            _ => self.lookups.path_with_nar(cache, hash, nar).await?,
        };
        Ok(self.remote_path(cache, narinfo, delegation))
    }

    /// Fetches a small object from the first of the cache's upstreams that has it, by priority.
    pub(crate) async fn blob(&self, cache: &Cache, key: &str, len_max: usize) -> Option<Bytes> {
        let all = &self.lookups.upstreams;
        let indices = self.lookups.upstreams_of(cache);
        let mut upstreams: Vec<&UpstreamServer> = indices.into_iter().map(|at| &all[at]).collect();
        upstreams.sort_by_key(|upstream| upstream.priority.load(Ordering::Relaxed));
        let bytes = u32::try_from(len_max).ok()?;
        let _permit = self.blob_memory.acquire_many(bytes).await;
        for upstream in upstreams {
            if let Some(blob) = upstream.blob(key, len_max).await {
                return Some(blob);
            }
        }
        None
    }

    fn remote_path(
        &self,
        cache: &Arc<Cache>,
        narinfo: Arc<FoundNarinfo>,
        delegation: DelegationPolicy,
    ) -> RemotePath {
        RemotePath {
            info: narinfo.info.clone(),
            origin: Origin::Upstream,
            nar: Arc::new(UpstreamNar::new(&self.context, cache, narinfo, delegation)),
        }
    }

    pub(crate) fn has_any_for(&self, cache: &Cache) -> bool {
        !self.lookups.upstreams_of(cache).is_empty()
    }

    /// Returns the status of each upstream, in configuration order.
    pub(crate) fn status(&self, caches: &CacheRegistry) -> Vec<UpstreamStatus> {
        let upstreams = self.lookups.upstreams.iter();
        upstreams.map(|upstream| upstream.status(caches)).collect()
    }

    /// Logs configured caches that do not exist. They may be created later, or be typos.
    pub(crate) fn warn_of_unknown_caches(&self, caches: &CacheRegistry) {
        for upstream in &self.lookups.upstreams {
            for cache in upstream.unknown_caches(caches) {
                let url = &upstream.config.url;
                tracing::warn!(%url, %cache, "upstream is for a cache that is not there");
            }
        }
    }

    /// Sets the gauges and labels of the upstreams' metrics. Anybody may read those, so a label shows the URL only if
    /// some upstream with that URL needs no login, and serves one of the node's caches that needs none either.
    pub(crate) fn update_metrics(&self, caches: &CacheRegistry) {
        let all = &self.lookups.upstreams;
        for upstream in all {
            let health = upstream.health();
            let metrics = &upstream.metrics;
            let url = &upstream.config.url;
            let is_public = all
                .iter()
                .any(|other| other.config.url == *url && other.is_public(caches));
            let shown_url = is_public.then(|| url.to_string());
            metrics.label.set_public_url(shown_url);
            metrics.unavailable.set(u64::from(!health.is_healthy()));
            let latency = health.latency.unwrap_or_default();
            metrics.latency.set(latency.as_secs_f64());
        }
    }

    /// Begins shutdown: lookups stop waiting.
    pub(crate) fn close(&self) {
        self.lookups.closing.cancel();
    }
}

/// A public cache has the default timeouts of an upstream.
const PUBLIC_CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
const PUBLIC_TIMEOUT: Duration = Duration::from_secs(15);
/// This is enough for one build log and many realisations at the same time.
const BLOB_MEMORY_MAX: usize = 96 << 20;
