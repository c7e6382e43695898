//! Requests for an upstream's narinfos and its `nix-cache-info`.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_store::{CacheInfo, NarInfo, StoreDir};
use bytes::Bytes;
use tokio::time::{sleep, timeout};
use url::Url;

use crate::sys::http_client::{FetchError, Retries};
use crate::sys::log::chain;
use crate::upstream::{Inner, PRIORITY_UNKNOWN, Question, Upstream};

impl Upstream {
    /// The text of a narinfo, if the upstream has it, and the time of the last attempt. `None`
    /// after a failure, which is recorded.
    ///
    /// An upstream that failed before gets one attempt, so a dead one delays Nix only once.
    pub(super) async fn narinfo(
        &self,
        url: &Url,
        question: &Question,
        patience: Duration,
    ) -> Option<(Option<Bytes>, Duration)> {
        let was_failing = self.health().is_failing();
        let mut retries = Retries::within(RETRY_TIME_MAX);
        loop {
            let begun = Instant::now();
            let (text, took) = (self.attempt(url, patience).await, begun.elapsed());
            let error = match text {
                Ok(text) => return Some((Some(text), took)),
                Err(error) => error,
            };
            if error.status() == Some(403) && self.forbids_all(patience).await {
                self.strange(FORBIDDEN);
                return None;
            }
            if error.is_not_found() {
                return Some((None, took));
            }
            let may_retry = error.is_overload() && !was_failing && took <= patience;
            let Some(pause) = retries.pause_after(&error).filter(|_| may_retry) else {
                self.failed(&error);
                return None;
            };
            self.odd(&format!("a lookup is tried again: {}", chain(&error)));
            question.postpone(Instant::now() + pause);
            sleep(pause).await;
        }
    }

    /// After `patience`, records a timeout but still waits for the response.
    async fn attempt(&self, url: &Url, patience: Duration) -> Result<Bytes, FetchError> {
        let mut reply = pin!(self.client.required(url, NarInfo::LEN_MAX));
        if let Ok(text) = timeout(patience, &mut reply).await {
            return text;
        }
        self.failed(&FetchError::Timeout(patience));
        reply.await
    }

    /// Tells a private cache from an object store, which answers 403 for missing files only.
    async fn forbids_all(&self, patience: Duration) -> bool {
        if self.health().admits_access_check(Instant::now()) {
            let info = timeout(patience, self.cache_info()).await;
            let is_forbidden = matches!(info, Ok(Err(error)) if error.status() == Some(403));
            self.health().forbids_all = is_forbidden;
        }
        self.health().forbids_all
    }

    async fn cache_info(&self) -> Result<Bytes, FetchError> {
        let url = self.config.url.join("nix-cache-info");
        let url = url.expect("a name can be joined to an http URL");
        self.client.required(&url, CacheInfo::LEN_MAX).await
    }

    async fn fetch_priority(&self) -> Option<i32> {
        let text = self.cache_info().await;
        if let Err(error) = &text
            && matches!(error.status(), Some(401 | 403))
        {
            self.strange(&format!("{error} for nix-cache-info"));
        }
        let text = text.ok()?;
        if text.trim_ascii_start().starts_with(b"<") {
            self.strange("nix-cache-info is a web page");
            return None;
        }
        let info = CacheInfo::parse(&text, &StoreDir::default()).ok()?;
        let mut lines = text.split(|byte| *byte == b'\n');
        let is_named = lines.any(|line| line.starts_with(b"Priority:"));
        Some(if is_named {
            info.priority
        } else {
            PRIORITY_UNKNOWN
        })
    }
}

impl Question {
    /// Makes callers wait for a retry at `retry_at`.
    fn postpone(&self, retry_at: Instant) {
        let mut asked_at = self.asked_at.lock();
        *asked_at = retry_at.max(*asked_at);
    }
}

/// Fetches unconfigured priorities, retrying until successful and then refreshing daily.
pub(super) async fn fetch_priorities(inner: Arc<Inner>) {
    loop {
        let mut rest = PRIORITIES_EVERY;
        for upstream in inner.upstreams.iter().filter(|up| up.needs_priority()) {
            match upstream.fetch_priority().await {
                Some(priority) => upstream.priority.store(priority, Ordering::Relaxed),
                None => rest = PRIORITIES_AGAIN,
            }
        }
        sleep(rest).await;
    }
}

const FORBIDDEN: &str = "answered 403 Forbidden for nix-cache-info";
/// About the time for which Nix itself retries.
const RETRY_TIME_MAX: Duration = Duration::from_secs(5);
const PRIORITIES_EVERY: Duration = Duration::from_secs(24 * 3600);
const PRIORITIES_AGAIN: Duration = Duration::from_secs(60);
