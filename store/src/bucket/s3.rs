//! A bucket on a real server, accessed through the S3 SDK.
//!
//! The SDK's retries, its timeouts (except for connecting) and the checksums that non-AWS servers may not support are
//! disabled (`options`). Instead:
//!
//! - an [`S3RetryPolicy`] retries with full-jitter backoff, for a bounded time; a write only if it was throttled, or
//!   refused with an access key that has been renewed since;
//! - a `limiter` allows 4 to 64 requests in flight, growing on success and halving when the server is busy;
//! - a circuit breaker opens after five consecutive failures and admits one probe every 5 s; other requests fail
//!   immediately with [`BucketError::Unreachable`].
//!
//! Lengths, ranges and listing order of responses are validated, and no more is buffered than was requested.

mod aws_settings;
mod clock;
mod connector;
mod credentials;
mod failure;
mod limiter;
mod options;
mod policy;
mod response;
mod signer;
mod uplink;

use std::error::Error;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use aws_sdk_s3::Client;
use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Output;
use bytes::Bytes;
use clock::ServerClock;
use failure::{AttemptFailure, S3ErrorContext, invalid_response};
use limiter::{ConcurrencyLimiter, RequestPermit};
use options::build_client;
use response::{check_range, complete_truncated_error, content_length, declared_len, read_body};
use tokio::time::{sleep, timeout, timeout_at};
use uplink::upload_speed;

use super::{
    Bucket, BucketCounters, BucketError, BucketFuture, BucketHealth, BucketOp, ListPage,
    ListedObject, ReadObserver,
};
use crate::breaker::{BreakerPolicy, CircuitBreaker};
use crate::lock::Mutex;

pub use aws_settings::AccessKeyPart;
pub use credentials::{CredentialsError, S3Credentials};
pub use options::{S3Options, S3OptionsError};
pub use policy::S3RetryPolicy;
pub use signer::S3RequestSigner;

pub struct S3Bucket {
    client: Client,
    options: S3Options,
    /// The bucket's name in error messages.
    name: String,
    limiter: ConcurrencyLimiter,
    clock: ServerClock,
    state: Mutex<S3ClientState>,
    observer: Mutex<ReadObserver>,
}

#[derive(Debug)]
struct S3ClientState {
    breaker: CircuitBreaker,
    /// The reason reported while the breaker is open.
    outage_reason: String,
    counters: BucketCounters,
    health: BucketHealth,
}

impl S3Bucket {
    /// Creates a client. Sends no request, so the bucket may not exist.
    pub fn new(options: S3Options) -> Result<Self, S3OptionsError> {
        options.check()?;
        Ok(Self::from_checked_options(options))
    }

    fn from_checked_options(options: S3Options) -> Self {
        let clock = ServerClock::default();
        let name = match &options.endpoint {
            Some(endpoint) => format!("{} at {endpoint}", options.bucket),
            None => options.bucket.clone(),
        };
        let observer: ReadObserver = Arc::new(|_| {});
        Self {
            observer: Mutex::new(observer),
            client: build_client(&options, &clock),
            options,
            name,
            limiter: ConcurrencyLimiter::new(),
            clock,
            state: Mutex::new(S3ClientState {
                breaker: CircuitBreaker::new(BREAKER),
                outage_reason: String::new(),
                counters: BucketCounters::default(),
                health: BucketHealth::default(),
            }),
        }
    }

    fn target<'a>(
        &'a self,
        operation: BucketOp,
        key: &'a str,
    ) -> Result<S3ErrorContext<'a>, BucketError> {
        operation.check_key(key)?;
        Ok(S3ErrorContext {
            operation,
            key,
            bucket: &self.name,
        })
    }

    fn full_key(&self, key: &str) -> String {
        format!("{}{key}", self.options.prefix)
    }

    fn classify_error<E>(
        &self,
        target: S3ErrorContext<'_>,
        error: SdkError<E, HttpResponse>,
    ) -> AttemptFailure
    where
        E: Error + ProvideErrorMetadata + 'static,
    {
        let ahead = self.clock.ahead_seconds();
        failure::classify_sdk_error(target, ahead, &self.options.credentials, error)
    }

    /// Sends a request, retrying as the policy allows. `target` names its operation and key, and its `bytes` of data
    /// extend the timeouts. A put is repeated only if it was throttled or its access key was refused. Any other attempt
    /// may still take effect later, and would bring the object back if it had been deleted by then.
    async fn with_retries<T, F>(
        &self,
        target: S3ErrorContext<'_>,
        bytes: u64,
        request: impl Fn() -> F,
    ) -> Result<T, BucketError>
    where
        F: Future<Output = Result<T, AttemptFailure>>,
    {
        let deadline = Instant::now() + self.options.policy.operation_time(bytes);
        let mut may_be_applied = false;
        let mut attempt = 1;
        loop {
            let began = Instant::now();
            let outcome = self.attempt(target.operation, bytes, deadline, request());
            let failure = match outcome.await {
                Ok(value) => {
                    let health = &mut self.state.lock().health;
                    health.record(target.operation, None, SystemTime::now());
                    return Ok(value);
                }
                Err(failure) => failure,
            };
            may_be_applied |= failure.may_be_applied();
            let random = getrandom::u32().expect("the system's random source works");
            let jitter = f64::from(random) / f64::from(u32::MAX);
            let pause = self.options.policy.pause(attempt, jitter, failure.pause());
            let may_repeat = if failure.may_be_access_key_error() {
                self.options.credentials.renew(began).await
            } else if target.operation == BucketOp::Put {
                failure.is_throttled()
            } else {
                failure.is_retryable()
            };
            let is_last = !may_repeat
                || attempt >= self.options.policy.tries_max
                || Instant::now() + pause >= deadline;
            if is_last {
                return Err(self.record_failure(target, failure.error(target, may_be_applied)));
            }
            sleep(pause).await;
            self.state
                .lock()
                .counters
                .for_operation_mut(target.operation)
                .retries += 1;
            attempt += 1;
        }
    }

    /// Makes one attempt, holding a permit of the limiter.
    async fn attempt<T>(
        &self,
        operation: BucketOp,
        bytes: u64,
        deadline: Instant,
        request: impl Future<Output = Result<T, AttemptFailure>>,
    ) -> Result<T, AttemptFailure> {
        // An open breaker fails the request before it waits for a permit. `begin_attempt` checks again afterwards.
        self.refuse_while_open()?;
        let Ok(permit) = timeout_at(deadline.into(), self.limiter.acquire()).await else {
            // Slow requests hold all permits. Nothing was sent, so it is certain that the attempt had no effect.
            let pause = None;
            let is_certain = true;
            return Err(AttemptFailure::Busy { pause, is_certain });
        };
        let began = self.begin_attempt(operation)?;
        let left = deadline.saturating_duration_since(began);
        let speed = match operation {
            BucketOp::Put => self.state.lock().health.upload_bytes_per_second,
            _ => None,
        };
        let time = self.options.policy.attempt_time(bytes, speed).min(left);
        let outcome = timeout(time, request)
            .await
            .unwrap_or_else(|_| Err(failure::timed_out(time)));
        self.record_attempt(operation, began, &permit, outcome.as_ref().err());
        outcome
    }

    fn refuse_while_open(&self) -> Result<(), AttemptFailure> {
        let state = self.state.lock();
        match state.breaker.open_until() {
            Some(until) if Instant::now() < until => {
                Err(AttemptFailure::BreakerOpen(state.outage_reason.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Counts an attempt that is about to be sent, unless the breaker rejects it.
    fn begin_attempt(&self, operation: BucketOp) -> Result<Instant, AttemptFailure> {
        let now = Instant::now();
        let mut state = self.state.lock();
        if !state.breaker.try_admit(now) {
            return Err(AttemptFailure::BreakerOpen(state.outage_reason.clone()));
        }
        state.counters.for_operation_mut(operation).requests += 1;
        Ok(now)
    }

    /// Reports an attempt's outcome to the limiter and the breaker. An error that is no outage also closes the breaker.
    fn record_attempt(
        &self,
        operation: BucketOp,
        began: Instant,
        permit: &RequestPermit<'_>,
        failure: Option<&AttemptFailure>,
    ) {
        let mut state = self.state.lock();
        if let Some(reason) = failure.and_then(AttemptFailure::outage_reason) {
            let now = Instant::now();
            // Every timeout counts. Other failures of concurrent requests count as one, since one outage causes all.
            match failure {
                Some(AttemptFailure::Timeout(_)) => state.breaker.record_failure(now),
                _ => state.breaker.record_concurrent_failure(now, began),
            }
            state.outage_reason = reason.to_owned();
            return;
        }
        state.breaker.close();
        if let Some(AttemptFailure::Busy { .. }) = failure {
            state.counters.for_operation_mut(operation).throttled += 1;
            permit.record_throttled();
        } else {
            permit.record_success();
        }
    }

    fn record_failure(&self, target: S3ErrorContext<'_>, error: BucketError) -> BucketError {
        let mut state = self.state.lock();
        let now = SystemTime::now();
        if state.health.record(target.operation, Some(&error), now) {
            state.counters.for_operation_mut(target.operation).failures += 1;
        }
        error
    }

    /// Uploads an object in one attempt, and returns how long that took.
    async fn put_once(
        &self,
        target: S3ErrorContext<'_>,
        body: Bytes,
    ) -> Result<Duration, AttemptFailure> {
        let began = Instant::now();
        let put = self.client.put_object().bucket(&self.options.bucket);
        let put = put
            .key(self.full_key(target.key))
            .content_type(CONTENT_TYPE);
        let sent = put.body(body.into()).send().await;
        sent.map_err(|error| self.classify_error(target, error))?;
        Ok(began.elapsed())
    }

    /// Reads `range` of an object, or else all of it if it has at most `len_max` bytes.
    async fn read(
        &self,
        target: S3ErrorContext<'_>,
        range: Option<&Range<u64>>,
        len_max: u64,
    ) -> Result<Bytes, AttemptFailure> {
        let header = range.map(|range| format!("bytes={}-{}", range.start, range.end - 1));
        let get = self.client.get_object().bucket(&self.options.bucket);
        let get = get.key(self.full_key(target.key)).set_range(header);
        // The headers must arrive within the timeout of a bodyless request.
        let time = self.options.policy.attempt_time_max;
        let output = timeout(time, get.send())
            .await
            .map_err(|_| failure::timed_out(time))?
            .map_err(|error| complete_truncated_error(self.classify_error(target, error), range))?;
        let len = match range {
            Some(range) => check_range(target, range, &output).map(|()| range.end - range.start)?,
            None => declared_len(target, output.content_length())?,
        };
        if len > len_max {
            let key = target.key.to_owned();
            return Err(BucketError::TooLong { key, len, len_max }.into());
        }
        let observer = Arc::clone(&self.observer.lock());
        let body = read_body(target, output.body, len, time, observer).await?;
        self.state.lock().counters.get.bytes += len;
        Ok(body)
    }

    async fn read_len(&self, target: S3ErrorContext<'_>) -> Result<Option<u64>, AttemptFailure> {
        let head = self.client.head_object().bucket(&self.options.bucket);
        let sent = head.key(self.full_key(target.key)).send().await;
        match sent.map_err(|error| self.classify_error(target, error)) {
            Ok(output) => Ok(Some(declared_len(target, output.content_length())?)),
            Err(AttemptFailure::Permanent(BucketError::NotFound { .. })) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Reads the page after a key, or from the continuation token of an empty page.
    async fn read_page(
        &self,
        target: S3ErrorContext<'_>,
        after: Option<&str>,
        continuation: Option<String>,
    ) -> Result<ListPageOutcome, AttemptFailure> {
        let full_prefix = self.full_key(target.key);
        let list = self.client.list_objects_v2().bucket(&self.options.bucket);
        let output = list
            .prefix(&full_prefix)
            .set_max_keys(self.options.page_len.map(i32::from))
            .set_start_after(after.map(|after| self.full_key(after)))
            .set_continuation_token(continuation)
            .send()
            .await
            .map_err(|error| self.classify_error(target, error))?;
        let listed = self.convert_page(output, &full_prefix, after);
        Ok(listed.map_err(|reason| invalid_response(target, reason))?)
    }

    fn convert_page(
        &self,
        output: ListObjectsV2Output,
        full_prefix: &str,
        after: Option<&str>,
    ) -> Result<ListPageOutcome, &'static str> {
        let mut objects = Vec::with_capacity(output.contents().len());
        for object in output.contents() {
            let key = object
                .key()
                .filter(|key| key.starts_with(full_prefix))
                .ok_or("its listing has a key without the prefix")?;
            let modified = object.last_modified.and_then(|at| at.try_into().ok());
            objects.push(ListedObject {
                key: key[self.options.prefix.len()..].to_owned(),
                len: content_length(object.size()).ok_or("its listing has no length")?,
                modified: modified.ok_or("its listing has no date")?,
            });
        }
        let keys = objects.iter().map(|object| object.key.as_str());
        if !after.into_iter().chain(keys).is_sorted_by(|a, b| a < b) {
            return Err("the listing is out of order or does not start after the requested key");
        }
        let is_last = !output.is_truncated().unwrap_or(false);
        match output.next_continuation_token {
            _ if is_last || !objects.is_empty() => {
                Ok(ListPageOutcome::Page(ListPage { objects, is_last }))
            }
            Some(continuation) => Ok(ListPageOutcome::EmptyPage { continuation }),
            None => Err("an empty page of a truncated listing has no continuation token"),
        }
    }

    async fn delete_once(&self, target: S3ErrorContext<'_>) -> Result<(), AttemptFailure> {
        let delete = self.client.delete_object().bucket(&self.options.bucket);
        let sent = delete.key(self.full_key(target.key)).send().await;
        match sent.map_err(|error| self.classify_error(target, error)) {
            Ok(output) => {
                // A delete marker shows that versions are kept, unless its id is "null": versioning is then suspended.
                let is_marked = output.delete_marker() == Some(true);
                self.state.lock().health.keeps_versions =
                    is_marked && output.version_id() != Some("null");
                Ok(())
            }
            Err(AttemptFailure::Permanent(BucketError::NotFound { .. })) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

enum ListPageOutcome {
    /// Some objects, or the end.
    Page(ListPage),
    /// An empty page that is not the last. Some servers scan a fixed number of keys per page and skip the deleted ones.
    EmptyPage { continuation: String },
}

impl Bucket for S3Bucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()> {
        Box::pin(async move {
            let target = self.target(BucketOp::Put, key)?;
            let len = body.len();
            let request = || self.put_once(target, body.clone());
            let sent = self.with_retries(target, len as u64, request).await;
            let mut state = self.state.lock();
            // A failure discards the last measurement, since the link may have changed.
            let last_speed = state.health.upload_bytes_per_second.take();
            state.health.upload_bytes_per_second = upload_speed(len, sent?).or(last_speed);
            state.counters.put.bytes += len as u64;
            Ok(())
        })
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes> {
        Box::pin(async move {
            let target = self.target(BucketOp::Get, key)?;
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let len = range.end - range.start;
            self.with_retries(target, len, || self.read(target, Some(&range), len))
                .await
        })
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes> {
        Box::pin(async move {
            let target = self.target(BucketOp::Get, key)?;
            self.with_retries(target, len_max, || self.read(target, None, len_max))
                .await
        })
    }

    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>> {
        Box::pin(async move {
            let target = self.target(BucketOp::Head, key)?;
            self.with_retries(target, 0, || self.read_len(target)).await
        })
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage> {
        Box::pin(async move {
            let target = self.target(BucketOp::List, prefix)?;
            let mut next = None;
            for _ in 0..PAGES_WITHOUT_KEYS_MAX {
                let read = || self.read_page(target, after, next.clone());
                match self.with_retries(target, 0, read).await? {
                    ListPageOutcome::Page(page) => return Ok(page),
                    ListPageOutcome::EmptyPage { continuation } => next = Some(continuation),
                }
            }
            let reason = "the listing has too many empty pages";
            Err(self.record_failure(target, invalid_response(target, reason)))
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()> {
        Box::pin(async move {
            let target = self.target(BucketOp::Delete, key)?;
            self.with_retries(target, 0, || self.delete_once(target))
                .await
        })
    }

    fn new_client(&self, page_len: u16) -> Option<Arc<dyn Bucket>> {
        Some(Arc::new(Self::from_checked_options(S3Options {
            page_len: Some(page_len),
            ..self.options.clone()
        })))
    }

    fn observe_reads(&self, observer: ReadObserver) {
        *self.observer.lock() = observer;
    }

    fn counters(&self) -> BucketCounters {
        self.state.lock().counters.clone()
    }

    fn health(&self) -> BucketHealth {
        let state = self.state.lock();
        let on_clock = |until: Instant| SystemTime::now() + until.duration_since(Instant::now());
        BucketHealth {
            breaker_open_until: state.breaker.open_until().map(on_clock),
            clock_ahead_seconds: self.clock.ahead_seconds(),
            ..state.health.clone()
        }
    }
}

impl fmt::Debug for S3Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("S3Bucket")
            .field("name", &self.name)
            .field("prefix", &self.options.prefix)
            .finish_non_exhaustive()
    }
}

const BREAKER: BreakerPolicy = BreakerPolicy {
    failures_max: 5,
    pause_min: Duration::from_secs(5),
    pause_max: Duration::from_secs(5),
};
const CONTENT_TYPE: &str = "application/octet-stream";
/// At 1000 deleted keys per page, this covers ten million keys.
const PAGES_WITHOUT_KEYS_MAX: usize = 10_000;
