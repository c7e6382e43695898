//! One upstream: the requests for its narinfos and its `nix-cache-info`, and its health.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicI32, Ordering};
use std::time::{Duration, Instant};

use attic_store::{CacheName, NarInfo, NixCacheInfo, StoreDir, TrustedKeys};
use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::{sleep, timeout};
use url::Url;

use crate::api::UpstreamStatus;
use crate::caches::CacheRegistry;
use crate::config::UpstreamConfig;
use crate::config::value::url_priority;
use crate::fetch::source::upstream::health::UpstreamHealth;
use crate::fetch::source::upstream::narinfo::NarinfoQuery;
use crate::metrics::UpstreamMetrics;
use crate::sys::clock::unix_now;
use crate::sys::http_client::{DownloadClient, FetchError, FetchFailureKind, RetryState};
use crate::sys::log::chain;

/// Sends the requests to one upstream, and records their results in its health, its metrics and the log.
pub(super) struct UpstreamServer {
    pub(super) config: UpstreamConfig,
    /// The HTTP URL below which the upstream's files are.
    pub(super) root: Url,
    pub(super) keys: TrustedKeys,
    pub(super) client: DownloadClient,
    /// The priority as configured, or else as the upstream advertises it. Lower values are queried first.
    pub(super) priority: AtomicI32,
    pub(super) health: Mutex<UpstreamHealth>,
    pub(super) metrics: UpstreamMetrics,
    pub(super) has_logged_untrusted: AtomicBool,
}

impl UpstreamServer {
    pub(super) fn new(
        mut config: UpstreamConfig,
        client: DownloadClient,
        metrics: UpstreamMetrics,
    ) -> Self {
        config.priority = config.priority.or_else(|| url_priority(&config.url));
        let (root, login) = config.root_and_login();
        Self {
            client: client.with_login(login),
            root,
            keys: TrustedKeys::new(config.public_keys.clone()),
            priority: AtomicI32::new(config.priority.unwrap_or(PRIORITY_UNKNOWN)),
            health: Mutex::default(),
            has_logged_untrusted: AtomicBool::new(false),
            config,
            metrics,
        }
    }

    pub(super) fn needs_priority(&self) -> bool {
        self.config.priority.is_none()
    }

    pub(super) fn health(&self) -> MutexGuard<'_, UpstreamHealth> {
        self.health.lock()
    }

    pub(super) fn try_admit(&self) -> bool {
        self.health().try_admit(Instant::now())
    }

    /// Records a good response, and logs the end of an outage.
    pub(super) fn record_success(&self, update: impl FnOnce(&mut UpstreamHealth)) {
        let mut health = self.health();
        let failing_since = if health.is_healthy() {
            None
        } else {
            health.failing_since
        };
        update(&mut health);
        let is_healthy = health.is_healthy();
        drop(health);
        if is_healthy && let Some(since) = failing_since {
            let url = &self.config.url;
            let seconds = since.elapsed().as_secs();
            tracing::warn!(%url, seconds, "upstream answers again");
        }
    }

    pub(super) fn record_fetch_error(&self, error: &FetchError) {
        self.record_failure(error.kind(), chain(error));
        self.health().is_refused = error.is_refusal();
    }

    pub(super) fn record_failure(&self, kind: FetchFailureKind, cause: String) {
        self.metrics.errors.inc();
        let mut health = self.health();
        let was_paused = health.is_paused();
        health.record_failure(Instant::now(), kind, cause.clone());
        let is_new_pause = !was_paused && health.is_paused();
        drop(health);
        if is_new_pause {
            let url = &self.config.url;
            tracing::warn!(%url, cause, "upstream is paused");
        }
    }

    /// Records a response that does not look like a binary cache's.
    pub(super) fn record_invalid_response(&self, fault: &str) {
        self.metrics.errors.inc();
        let mut health = self.health();
        let was_healthy = health.is_healthy();
        health.record_invalid_response(Instant::now(), fault.to_owned());
        drop(health);
        if was_healthy {
            let url = &self.config.url;
            tracing::warn!(%url, fault, "upstream does not answer as a binary cache");
        }
    }

    /// Records an error without affecting the health.
    pub(super) fn record_anomaly(&self, fault: &str) {
        self.metrics.errors.inc();
        tracing::info!(url = %self.config.url, fault, "unexpected upstream behaviour");
    }

    /// Records a path that none of the upstream's keys has signed. This is logged once, since a wrong key affects all.
    pub(super) fn record_untrusted(&self, fault: &str) {
        self.metrics.errors.inc();
        if !self.has_logged_untrusted.swap(true, Ordering::Relaxed) {
            let url = &self.config.url;
            tracing::warn!(%url, fault, "upstream narinfo has no trusted signature: see its public-keys");
        }
    }

    /// Returns whether the node uses the upstream without credentials, and for a cache that is public now.
    pub(super) fn is_public(&self, caches: &CacheRegistry) -> bool {
        let named = &self.config.caches;
        let mut known = named.iter().filter_map(|name| caches.find(name.as_str()));
        !self.config.is_private() && (named.is_empty() || known.any(|cache| cache.settings.public))
    }

    /// Returns the caches that are configured for this upstream but do not exist.
    pub(super) fn unknown_caches(&self, caches: &CacheRegistry) -> Vec<CacheName> {
        let named = self.config.caches.iter();
        let unknown = named.filter(|name| caches.find(name.as_str()).is_none());
        unknown.cloned().collect()
    }

    pub(super) fn status(&self, caches: &CacheRegistry) -> UpstreamStatus {
        let health = self.health();
        let unix = |at: Instant| unix_now().saturating_sub(at.elapsed().as_secs());
        let millis = |latency: Duration| u64::try_from(latency.as_millis()).unwrap_or(u64::MAX);
        // A cache is refused if it is public and the upstream needs a login, unless `allow-public` is set.
        let refused = self.config.caches.iter().filter(|name| {
            let cache = caches.find(name.as_str());
            cache.is_some_and(|cache| !self.config.serves(name, cache.settings.public))
        });
        UpstreamStatus {
            url: self.config.url.to_string(),
            priority: self.priority.load(Ordering::Relaxed),
            healthy: health.is_healthy(),
            failing_since: health.failing_since.map(unix),
            last_error: health.last_error.clone(),
            refuses_node: health.is_refused,
            latency_ms: health.latency.map(millis),
            narinfo_hits: self.metrics.hits.get(),
            received_bytes: self.metrics.bytes.get(),
            errors: self.metrics.errors.get(),
            unknown_caches: self.unknown_caches(caches),
            refused_caches: refused.cloned().collect(),
        }
    }

    /// Returns the text of a narinfo, if the upstream has it, and the duration of the last attempt. Returns `None`
    /// after a failure, which it records. An upstream that failed before gets one attempt, so it delays Nix only once.
    pub(super) async fn fetch_narinfo(
        &self,
        url: &Url,
        query: &NarinfoQuery,
        time_limit: Duration,
    ) -> Option<(Option<Bytes>, Duration)> {
        let was_failing = self.health().is_failing();
        let mut retries = RetryState::within(RETRY_TIME_MAX);
        loop {
            let begun = Instant::now();
            let text = self.fetch_once(url, time_limit).await;
            let took = begun.elapsed();
            let error = match text {
                Ok(text) => return Some((Some(text), took)),
                Err(error) => error,
            };
            if self.may_be_refusal(&error) && self.is_all_forbidden(time_limit).await {
                self.record_invalid_response(&format!("{error} for nix-cache-info"));
                self.health().is_refused = true;
                return None;
            }
            if error.is_not_found() {
                return Some((None, took));
            }
            // A response that came after the time limit is not retried, because the client has stopped waiting.
            let may_retry = error.is_overload() && !was_failing && took <= time_limit;
            let pause = match retries.pause_after(&error) {
                Some(pause) if may_retry => pause,
                _ => {
                    self.record_fetch_error(&error);
                    return None;
                }
            };
            self.record_anomaly(&format!("a lookup is tried again: {}", chain(&error)));
            query.postpone(Instant::now() + pause); // Keeps the clients waiting for the retry.
            sleep(pause).await;
        }
    }

    /// Sends one request. After `time_limit` it records a timeout, but still waits for the response.
    async fn fetch_once(&self, url: &Url, time_limit: Duration) -> Result<Bytes, FetchError> {
        let mut reply = pin!(self.client.fetch_required(url, NarInfo::LEN_MAX));
        if let Ok(text) = timeout(time_limit, &mut reply).await {
            return text;
        }
        self.record_fetch_error(&FetchError::Timeout(time_limit));
        reply.await
    }

    /// Returns whether the status may mean a refused login. S3 responds 403 to that, and an attic-node 404.
    fn may_be_refusal(&self, error: &FetchError) -> bool {
        match error.status() {
            Some(403) => true,
            Some(404) => self.config.is_private(),
            _ => false,
        }
    }

    /// Returns whether the upstream refuses even `nix-cache-info`. If not, its 403 or 404 means a missing file.
    async fn is_all_forbidden(&self, time_limit: Duration) -> bool {
        if self.health().try_admit_access_check(Instant::now()) {
            let info = timeout(time_limit, self.fetch_cache_info()).await;
            let is_forbidden = matches!(info, Ok(Err(error)) if self.may_be_refusal(&error));
            self.health().is_all_forbidden = is_forbidden;
        }
        self.health().is_all_forbidden
    }

    /// Fetches a build log or a realisation. Most caches have none, so a failure does not count against the upstream.
    pub(super) async fn blob(&self, key: &str, len_max: usize) -> Option<Bytes> {
        if !self.health().is_healthy() {
            return None;
        }
        let mut url = self.root.clone();
        url.path_segments_mut()
            .ok()?
            .pop_if_empty()
            .extend(key.split('/'));
        match self.client.fetch(&url, len_max).await {
            Ok(blob) => blob,
            Err(error) => {
                tracing::debug!(%url, cause = chain(&error), "get object from an upstream");
                None
            }
        }
    }

    async fn fetch_cache_info(&self) -> Result<Bytes, FetchError> {
        let url = self.root.join("nix-cache-info");
        let url = url.expect("a name can be joined to an http URL");
        self.client
            .fetch_required(&url, NixCacheInfo::LEN_MAX)
            .await
    }

    /// Fetches the advertised priority. This also reveals a wrong URL or login before any client needs the upstream.
    async fn fetch_priority(&self) -> Option<i32> {
        let text = self.fetch_cache_info().await;
        if let Err(error) = &text
            && (error.status() == Some(401) || self.may_be_refusal(error))
        {
            self.record_invalid_response(&format!("{error} for nix-cache-info"));
            self.health().is_refused = true;
        }
        let text = text.ok()?;
        if text.trim_ascii_start().starts_with(b"<") {
            self.record_invalid_response("nix-cache-info is a web page");
            return None;
        }
        let info = NixCacheInfo::parse(&text, &StoreDir::default()).ok()?;
        // The parser has a default for a missing line, but `PRIORITY_UNKNOWN` is to apply then.
        let mut lines = text.split(|byte| *byte == b'\n');
        let is_named = lines.any(|line| line.starts_with(b"Priority:"));
        Some(if is_named {
            info.priority
        } else {
            PRIORITY_UNKNOWN
        })
    }
}

/// Fetches the priorities that are not configured. Returns the time until the next attempt.
pub(super) async fn fetch_priorities(upstreams: &[UpstreamServer]) -> Duration {
    let mut pause = PRIORITIES_EVERY;
    for upstream in upstreams.iter().filter(|up| up.needs_priority()) {
        match upstream.fetch_priority().await {
            Some(priority) => upstream.priority.store(priority, Ordering::Relaxed),
            None => pause = PRIORITIES_AGAIN,
        }
    }
    pause
}

/// The priority of an upstream that has not advertised one.
const PRIORITY_UNKNOWN: i32 = 40;
/// This is about the time for which Nix itself retries.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5);
const PRIORITIES_EVERY: Duration = Duration::from_hours(24);
const PRIORITIES_AGAIN: Duration = Duration::from_secs(60);
