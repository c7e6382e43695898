//! A bucket on a real server, accessed through the S3 SDK.
//!
//! The SDK's retries, its timeouts (except for connecting) and the checksums that non-AWS servers
//! may not support are disabled. Instead:
//!
//! - a [`Policy`] retries everything but writes, with full-jitter backoff, for a bounded time;
//! - a limiter allows 4 to 64 requests in flight, growing on success and halving when the server is
//!   busy;
//! - a circuit breaker opens after five consecutive failures and admits one probe every 5 s; other
//!   requests fail immediately with [`BucketError::Unreachable`].
//!
//! Lengths, ranges and listing order are validated in each response. No more of a body is buffered
//! than was requested.

mod answer;
mod breaker;
mod clock;
mod credentials;
mod failure;
mod limiter;
mod options;
mod policy;
mod uplink;

use std::error::Error;
use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use aws_sdk_s3::Client;
use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};
use aws_sdk_s3::operation::list_objects_v2::ListObjectsV2Output;
use aws_sdk_s3::primitives::ByteStream;
use bytes::Bytes;
use tokio::time::{sleep, timeout, timeout_at};

use super::{
    Answer, Bucket, BucketError, Counters, Health, Object, Operation, Page, is_key, is_key_prefix,
};
use crate::lock::Mutex;
use answer::{beyond, collect, content_length, held_against};
use breaker::Breaker;
use clock::ServerClock;
use failure::{Asked, Failure, lied};
use limiter::{Limiter, Place};
use options::client;
use uplink::Uplink;

pub use credentials::{Credentials, CredentialsError};
pub use options::{S3Options, S3OptionsError};
pub use policy::Policy;

/// A bucket on an S3-compatible server.
pub struct S3Bucket {
    client: Client,
    bucket: String,
    prefix: String,
    page_len: Option<u16>,
    /// The bucket's name in error messages.
    name: String,
    policy: Policy,
    limiter: Limiter,
    clock: Arc<ServerClock>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    breaker: Breaker,
    uplink: Uplink,
    keeps_versions: bool,
    /// The reason reported while the breaker is open.
    outage: String,
    counters: Counters,
    last_error: Option<String>,
    failing_since: Option<SystemTime>,
}

impl S3Bucket {
    /// Creates a client. Sends no request, so the bucket may not exist.
    ///
    /// Loads the system certificates if the endpoint is `https://`.
    pub fn new(options: S3Options) -> Result<S3Bucket, S3OptionsError> {
        options.check()?;
        let clock = Arc::new(ServerClock::default());
        let name = match &options.endpoint {
            Some(endpoint) => format!("{} at {endpoint}", options.bucket),
            None => options.bucket.clone(),
        };
        Ok(S3Bucket {
            client: client(&options, &clock),
            bucket: options.bucket,
            prefix: options.prefix,
            page_len: options.page_len,
            name,
            policy: options.policy,
            limiter: Limiter::new(),
            clock,
            state: Mutex::default(),
        })
    }

    fn asked<'a>(&'a self, operation: Operation, key: &'a str) -> Asked<'a> {
        Asked {
            operation,
            key,
            bucket: &self.name,
        }
    }

    fn full(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    /// Classifies an SDK error.
    fn failure<E>(&self, asked: Asked<'_>, error: SdkError<E, HttpResponse>) -> Failure
    where
        E: Error + ProvideErrorMetadata + 'static,
    {
        failure::read(asked, self.clock.ahead_seconds(), error)
    }

    /// Sends a request without retries.
    async fn once<T>(
        &self,
        asked: Asked<'_>,
        bytes: u64,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, BucketError> {
        let deadline = Instant::now() + self.policy.operation_time(bytes);
        let outcome = self
            .attempt(asked.operation, bytes, deadline, request)
            .await;
        self.note_outcome(
            asked,
            outcome.map_err(|failure| {
                let may_be_done = failure.may_be_done();
                failure.error(asked, may_be_done)
            }),
        )
    }

    /// Sends a request, retrying as the policy allows.
    async fn repeated<T, F>(
        &self,
        asked: Asked<'_>,
        bytes: u64,
        request: impl Fn() -> F,
    ) -> Result<T, BucketError>
    where
        F: Future<Output = Result<T, Failure>>,
    {
        let deadline = Instant::now() + self.policy.operation_time(bytes);
        let mut may_be_done = false;
        let mut attempt = 1;
        loop {
            let outcome = self
                .attempt(asked.operation, bytes, deadline, request())
                .await;
            let failure = match outcome {
                Ok(value) => return self.note_outcome(asked, Ok(value)),
                Err(failure) => failure,
            };
            may_be_done |= failure.may_be_done();
            let pause = self.policy.pause(attempt, share(), failure.pause());
            let is_last = attempt >= self.policy.tries_max
                || !failure.is_worth_repeating()
                || Instant::now() + pause >= deadline;
            if is_last {
                return self.note_outcome(asked, Err(failure.error(asked, may_be_done)));
            }
            sleep(pause).await;
            self.state.lock().counters.of_mut(asked.operation).retries += 1;
            attempt += 1;
        }
    }

    /// Makes one attempt, holding a limiter slot.
    async fn attempt<T>(
        &self,
        operation: Operation,
        bytes: u64,
        deadline: Instant,
        request: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        self.refuse_while_open()?;
        let Ok(place) = timeout_at(deadline.into(), self.limiter.place()).await else {
            // Slow requests hold all slots.
            let (pause, is_certain) = (None, true);
            return Err(Failure::Busy { pause, is_certain });
        };
        let began = self.begin(operation)?;
        let left = deadline.saturating_duration_since(began);
        let speed = match operation {
            Operation::Put => self.state.lock().uplink.bytes_per_second(),
            _ => None,
        };
        let time = self.policy.attempt_time(bytes, speed).min(left);
        let outcome = timeout(time, request).await;
        let outcome = outcome.unwrap_or_else(|_| Err(failure::too_late(time)));
        self.note(operation, began, &place, outcome.as_ref().err());
        outcome
    }

    fn refuse_while_open(&self) -> Result<(), Failure> {
        let state = self.state.lock();
        match state.breaker.open_until() {
            Some(until) if Instant::now() < until => {
                Err(Failure::BreakerOpen(state.outage.clone()))
            }
            _ => Ok(()),
        }
    }

    /// Counts an attempt that is about to be sent, unless the breaker rejects it.
    fn begin(&self, operation: Operation) -> Result<Instant, Failure> {
        let now = Instant::now();
        let mut state = self.state.lock();
        if !state.breaker.admits(now) {
            return Err(Failure::BreakerOpen(state.outage.clone()));
        }
        state.counters.of_mut(operation).requests += 1;
        Ok(now)
    }

    /// Reports an attempt's outcome to the limiter and the breaker.
    fn note(
        &self,
        operation: Operation,
        began: Instant,
        place: &Place<'_>,
        failure: Option<&Failure>,
    ) {
        let mut state = self.state.lock();
        match failure.and_then(|failure| Some((failure, failure.outage()?))) {
            Some((failure, reason)) => {
                let now = Instant::now();
                // Every timeout counts; other concurrent failures count as one.
                let is_late = matches!(failure, Failure::TooLate(_));
                state.breaker.failed(now, if is_late { now } else { began });
                state.outage = reason.to_owned();
            }
            None => state.breaker.answered(),
        }
        match failure {
            Some(Failure::Busy { .. }) => {
                state.counters.of_mut(operation).throttled += 1;
                place.throttled();
            }
            Some(failure) if failure.outage().is_some() => {}
            _ => place.answered(),
        }
    }

    /// Records an operation's outcome.
    fn note_outcome<T>(
        &self,
        asked: Asked<'_>,
        outcome: Result<T, BucketError>,
    ) -> Result<T, BucketError> {
        let mut state = self.state.lock();
        let error = outcome.as_ref().err();
        match error.filter(|error| !error.is_of_object()) {
            Some(_) => {
                state.failing_since.get_or_insert_with(SystemTime::now);
            }
            None => state.failing_since = None,
        }
        if let Some(error) = error.filter(|error| !matches!(error, BucketError::NotFound { .. })) {
            state.counters.of_mut(asked.operation).failures += 1;
            state.last_error = Some(error.to_string());
        }
        outcome
    }

    fn count_bytes(&self, operation: Operation, len: usize) {
        self.state.lock().counters.of_mut(operation).bytes += len as u64;
    }

    async fn put_once(&self, key: &str, body: Bytes) -> Result<(), BucketError> {
        let asked = self.asked(Operation::Put, key);
        let len = body.len();
        let request = async {
            let began = Instant::now();
            let put = self
                .client
                .put_object()
                .bucket(&self.bucket)
                .key(self.full(key));
            let sent = put
                .content_type(CONTENT_TYPE)
                .body(ByteStream::from(body))
                .send()
                .await;
            let took = began.elapsed();
            sent.map(|_| took)
                .map_err(|error| self.failure(asked, error))
        };
        let sent = self.once(asked, len as u64, request).await;
        let mut state = self.state.lock();
        match &sent {
            Ok(took) => {
                state.uplink.sent(len, *took);
                state.counters.put.bytes += len as u64;
            }
            Err(_) => state.uplink.failed(),
        }
        sent.map(|_| ())
    }

    /// Waits for the response headers, with the timeout of a bodyless request.
    async fn in_time<T>(&self, head: impl Future<Output = T>) -> Result<T, Failure> {
        let time = self.policy.attempt_time_max;
        timeout(time, head)
            .await
            .map_err(|_| failure::too_late(time))
    }

    async fn read_range(&self, key: &str, range: &Range<u64>) -> Result<Bytes, Failure> {
        let asked = self.asked(Operation::Get, key);
        let get = self
            .client
            .get_object()
            .bucket(&self.bucket)
            .key(self.full(key));
        let header = format!("bytes={}-{}", range.start, range.end - 1);
        let sent = self.in_time(get.range(header).send()).await?;
        let output = sent.map_err(|error| beyond(self.failure(asked, error), range))?;
        held_against(asked, range, &output).map_err(Failure::Answered)?;
        let len = range.end - range.start;
        let body = collect(asked, output.body, len, self.policy.attempt_time_max).await?;
        self.count_bytes(Operation::Get, body.len());
        Ok(body)
    }

    async fn read_whole(&self, key: &str, len_max: u64) -> Result<Bytes, Failure> {
        let asked = self.asked(Operation::Get, key);
        let get = self
            .client
            .get_object()
            .bucket(&self.bucket)
            .key(self.full(key));
        let sent = self.in_time(get.send()).await?;
        let output = sent.map_err(|error| self.failure(asked, error))?;
        let len = content_length(output.content_length())
            .ok_or_else(|| Failure::Answered(lied(asked, "the response has no content length")))?;
        if len > len_max {
            let key = key.to_owned();
            return Err(Failure::Answered(BucketError::TooLong {
                key,
                len,
                len_max,
            }));
        }
        let body = collect(asked, output.body, len, self.policy.attempt_time_max).await?;
        self.count_bytes(Operation::Get, body.len());
        Ok(body)
    }

    async fn read_len(&self, key: &str) -> Result<Option<u64>, Failure> {
        let asked = self.asked(Operation::Head, key);
        let head = self
            .client
            .head_object()
            .bucket(&self.bucket)
            .key(self.full(key));
        match head
            .send()
            .await
            .map_err(|error| self.failure(asked, error))
        {
            Ok(output) => match content_length(output.content_length()) {
                Some(len) => Ok(Some(len)),
                None => Err(Failure::Answered(lied(
                    asked,
                    "the response has no content length",
                ))),
            },
            Err(Failure::Answered(BucketError::NotFound { .. })) => Ok(None),
            Err(failure) => Err(failure),
        }
    }

    /// Reads the page after a key, or from the continuation token of an empty page.
    async fn read_page(
        &self,
        prefix: &str,
        after: Option<&str>,
        continuation: Option<String>,
    ) -> Result<Listed, Failure> {
        let asked = self.asked(Operation::List, prefix);
        let full = self.full(prefix);
        let list = self
            .client
            .list_objects_v2()
            .bucket(&self.bucket)
            .prefix(&full);
        let list = list.set_max_keys(self.page_len.map(i32::from));
        let list = list.set_start_after(after.map(|after| self.full(after)));
        let list = list.set_continuation_token(continuation);
        let output = list
            .send()
            .await
            .map_err(|error| self.failure(asked, error))?;
        let page = self
            .page(&output, &full)
            .map_err(|reason| lied(asked, reason));
        let page = page.map_err(Failure::Answered)?;
        let keys = after
            .into_iter()
            .chain(page.objects.iter().map(|object| object.key.as_str()));
        if !keys.is_sorted_by(|a, b| a < b) {
            let reason = "the listing is out of order or does not start after the requested key";
            return Err(Failure::Answered(lied(asked, reason)));
        }
        if !page.objects.is_empty() || page.is_last {
            return Ok(Listed::Page(page));
        }
        let continuation = output.next_continuation_token.ok_or_else(|| {
            let reason = "an empty page of a truncated listing has no continuation token";
            Failure::Answered(lied(asked, reason))
        })?;
        Ok(Listed::Nothing { continuation })
    }

    /// Converts a list response. `full` is the prefix that its keys must have.
    fn page(&self, output: &ListObjectsV2Output, full: &str) -> Result<Page, &'static str> {
        let mut objects = Vec::with_capacity(output.contents().len());
        for object in output.contents() {
            let key = object.key().filter(|key| key.starts_with(full));
            let key = key.and_then(|key| key.strip_prefix(&self.prefix));
            let modified = object
                .last_modified()
                .and_then(|at| SystemTime::try_from(*at).ok());
            objects.push(Object {
                key: key
                    .ok_or("its listing has a key without the prefix")?
                    .to_owned(),
                len: content_length(object.size()).ok_or("its listing has no length")?,
                modified: modified.ok_or("its listing has no date")?,
            });
        }
        let is_last = !output.is_truncated().unwrap_or(false);
        Ok(Page { objects, is_last })
    }

    async fn delete_once(&self, key: &str) -> Result<(), Failure> {
        let asked = self.asked(Operation::Delete, key);
        let delete = self
            .client
            .delete_object()
            .bucket(&self.bucket)
            .key(self.full(key));
        match delete
            .send()
            .await
            .map_err(|error| self.failure(asked, error))
        {
            Ok(output) => {
                // With versioning suspended, the delete marker replaces the deleted object.
                let is_marked = output.delete_marker() == Some(true);
                self.state.lock().keeps_versions = is_marked && output.version_id() != Some("null");
                Ok(())
            }
            Err(Failure::Answered(BucketError::NotFound { .. })) => Ok(()),
            Err(failure) => Err(failure),
        }
    }
}

/// One list response.
enum Listed {
    /// Some objects, or the end.
    Page(Page),
    /// An empty page that is not the last. Some servers scan a fixed number of keys per page and
    /// skip the deleted ones.
    Nothing { continuation: String },
}

impl Bucket for S3Bucket {
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> Answer<'a, ()> {
        Box::pin(async move {
            right_key(key)?;
            self.put_once(key, body).await
        })
    }

    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> Answer<'a, Bytes> {
        Box::pin(async move {
            right_key(key)?;
            if range.is_empty() {
                return Ok(Bytes::new());
            }
            let asked = self.asked(Operation::Get, key);
            let request = || self.read_range(key, &range);
            self.repeated(asked, range.end - range.start, request).await
        })
    }

    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> Answer<'a, Bytes> {
        Box::pin(async move {
            right_key(key)?;
            let asked = self.asked(Operation::Get, key);
            self.repeated(asked, len_max, || self.read_whole(key, len_max))
                .await
        })
    }

    fn head<'a>(&'a self, key: &'a str) -> Answer<'a, Option<u64>> {
        Box::pin(async move {
            right_key(key)?;
            let asked = self.asked(Operation::Head, key);
            self.repeated(asked, 0, || self.read_len(key)).await
        })
    }

    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> Answer<'a, Page> {
        Box::pin(async move {
            if !is_key_prefix(prefix) {
                let key = prefix.to_owned();
                return Err(BucketError::Key { key });
            }
            let asked = self.asked(Operation::List, prefix);
            let mut next = None;
            for _ in 0..PAGES_WITHOUT_KEYS_MAX {
                let read = || self.read_page(prefix, after, next.clone());
                match self.repeated(asked, 0, read).await? {
                    Listed::Page(page) => return Ok(page),
                    Listed::Nothing { continuation } => next = Some(continuation),
                }
            }
            let reason = "the listing has too many empty pages";
            self.note_outcome(asked, Err(lied(asked, reason)))
        })
    }

    fn delete<'a>(&'a self, key: &'a str) -> Answer<'a, ()> {
        Box::pin(async move {
            right_key(key)?;
            let asked = self.asked(Operation::Delete, key);
            self.repeated(asked, 0, || self.delete_once(key)).await
        })
    }

    fn counters(&self) -> Counters {
        self.state.lock().counters.clone()
    }

    fn health(&self) -> Health {
        let state = self.state.lock();
        let now = Instant::now();
        let left = state
            .breaker
            .open_until()
            .map(|until| until.saturating_duration_since(now));
        Health {
            last_error: state.last_error.clone(),
            failing_since: state.failing_since,
            breaker_open_until: left.map(|left| SystemTime::now() + left),
            clock_ahead_seconds: self.clock.ahead_seconds(),
            upload_bytes_per_second: state.uplink.bytes_per_second(),
            keeps_versions: state.keeps_versions,
        }
    }
}

impl fmt::Debug for S3Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut shown = f.debug_struct("S3Bucket");
        shown
            .field("name", &self.name)
            .field("prefix", &self.prefix);
        shown.finish_non_exhaustive()
    }
}

fn right_key(key: &str) -> Result<(), BucketError> {
    match is_key(key) {
        true => Ok(()),
        false => Err(BucketError::Key {
            key: key.to_owned(),
        }),
    }
}

/// A random fraction, for jitter.
fn share() -> f64 {
    let mut bytes = [0; 4];
    getrandom::fill(&mut bytes).expect("the system's random source works");
    f64::from(u32::from_le_bytes(bytes)) / f64::from(u32::MAX)
}

const CONTENT_TYPE: &str = "application/octet-stream";
/// At 1000 deleted keys per page, this covers ten million keys.
const PAGES_WITHOUT_KEYS_MAX: usize = 10_000;
