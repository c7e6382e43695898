//! The object store interface and its two implementations.
//!
//! [`Bucket`] is the subset of S3 that durable storage needs: write-once objects, range reads, listing and deletion. It
//! uses no conditional writes, multipart uploads or versions. [`s3`] talks to a real server, and `memory` is a test
//! double with fault injection. Both must pass `conformance`.
//!
//! Objects are written once: keys are never reused, so an upload whose response was lost is not retried, and a delayed
//! upload overwrites nothing.

use std::fmt;
use std::future::Future;
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use thiserror::Error;
use tokio::time::sleep;

use crate::backoff::Backoff;

pub mod check;
#[cfg(feature = "testing")]
pub mod conformance;
#[cfg(feature = "testing")]
pub mod memory;
pub mod pack;
pub mod s3;

pub type BucketFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, BucketError>> + Send + 'a>>;

/// Is called with the length of each part of an object that arrives. It must be quick.
pub type ReadObserver = Arc<dyn Fn(usize) + Send + Sync>;

/// Objects under one prefix of one bucket.
///
/// **Keys** are relative to that prefix and must satisfy [`is_key`]. An invalid key fails with
/// [`BucketError::Key`] without a request.
///
/// **Order**: concurrent requests take effect in any order. A completed request is visible to all
/// later requests, provided the server is consistent ([`check`]).
///
/// **Cancellation**: dropping a read has no effect. A dropped write has an unknown outcome, as with
/// [`BucketError::Unclear`].
pub trait Bucket: Send + Sync {
    /// Writes an object. Retries only after a refusal.
    ///
    /// **Errors**: [`Unclear`](BucketError::Unclear) if the object may have been written, or may
    /// still be: the key must not be reused. [`Unreachable`](BucketError::Unreachable) if nothing
    /// was sent. Any other error means the write was rejected.
    fn put<'a>(&'a self, key: &'a str, body: Bytes) -> BucketFuture<'a, ()>;

    /// Reads exactly this range of an object, with retries. An empty range sends no request.
    ///
    /// **Errors**: [`Truncated`](BucketError::Truncated) when the object ends before the range does.
    fn get_range<'a>(&'a self, key: &'a str, range: Range<u64>) -> BucketFuture<'a, Bytes>;

    /// Reads a whole object of at most `len_max` bytes, with retries.
    ///
    /// **Errors**: [`TooLong`](BucketError::TooLong) if the object is longer; the body is not read.
    fn get<'a>(&'a self, key: &'a str, len_max: u64) -> BucketFuture<'a, Bytes>;

    /// Fetches an object's length in bytes, with retries. `None` if the object does not exist.
    ///
    /// May also return `None` if the bucket does not exist.
    fn head<'a>(&'a self, key: &'a str) -> BucketFuture<'a, Option<u64>>;

    /// Lists one page of objects whose keys start with `prefix` and sort after `after`, in
    /// ascending byte order, with retries.
    ///
    /// `prefix` need not end at a slash, and may be empty. `after` may be any string, because a
    /// page can end with a key written by another program.
    fn list<'a>(&'a self, prefix: &'a str, after: Option<&'a str>) -> BucketFuture<'a, ListPage>;

    /// Deletes an object, with retries. Succeeds if the object does not exist.
    ///
    /// **Errors**: [`Unclear`](BucketError::Unclear) if the object may have been deleted, or may still be.
    fn delete<'a>(&'a self, key: &'a str) -> BucketFuture<'a, ()>;

    /// A second client, for a [`check`] from several connections. It has the same access key, connections of its own,
    /// and listing pages of `page_len` objects. `None` if the bucket has no connections.
    fn new_client(&self, _page_len: u16) -> Option<Arc<dyn Bucket>> {
        None
    }

    /// Has later reads report their progress to `observer`, instead of any earlier one. A bucket without connections
    /// never calls it.
    fn observe_reads(&self, _observer: ReadObserver) {}

    /// Request counters since startup.
    fn counters(&self) -> BucketCounters;

    fn health(&self) -> BucketHealth;
}

/// Visits, in order, every object whose key starts with `prefix` and sorts after `after`.
///
/// **Errors**: any bucket error. Some objects may already have been visited.
pub async fn for_each_object(
    bucket: &dyn Bucket,
    prefix: &str,
    mut after: Option<String>,
    mut visit: impl FnMut(ListedObject),
) -> Result<(), BucketError> {
    loop {
        let page = bucket.list(prefix, after.as_deref()).await?;
        let last = page.objects.last().map(|object| object.key.clone());
        page.objects.into_iter().for_each(&mut visit);
        if page.is_last || last.is_none() {
            return Ok(());
        }
        after = last;
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListPage {
    /// Objects by ascending key.
    pub objects: Vec<ListedObject>,
    /// Whether this is the last page. If not, this page is non-empty and the next one starts after its last key.
    pub is_last: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedObject {
    /// The key, relative to the bucket's prefix. Keys from other programs may violate [`is_key`].
    pub key: String,
    /// Its length in bytes.
    pub len: u64,
    /// When it was written, by the server's clock, to the second.
    pub modified: SystemTime,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum BucketOp {
    Put,
    Get,
    /// Reads an object's length.
    Head,
    List,
    Delete,
}

impl BucketOp {
    fn is_write(self) -> bool {
        matches!(self, Self::Put | Self::Delete)
    }

    /// Checks the key of a request, or the prefix of a listing.
    fn check_key(self, key: &str) -> Result<(), BucketError> {
        if is_key(key) || (self == Self::List && is_key_prefix(key)) {
            Ok(())
        } else {
            Err(BucketError::Key { key: key.into() })
        }
    }
}

impl fmt::Display for BucketOp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Put => "put",
            Self::Get => "get",
            Self::Head => "head",
            Self::List => "list",
            Self::Delete => "delete",
        })
    }
}

/// Request counters since startup, by operation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketCounters {
    pub put: OperationCounters,
    /// Counters for [`Bucket::get`] and [`Bucket::get_range`].
    pub get: OperationCounters,
    pub head: OperationCounters,
    pub list: OperationCounters,
    pub delete: OperationCounters,
}

impl BucketCounters {
    pub(crate) fn for_operation_mut(&mut self, operation: BucketOp) -> &mut OperationCounters {
        match operation {
            BucketOp::Put => &mut self.put,
            BucketOp::Get => &mut self.get,
            BucketOp::Head => &mut self.head,
            BucketOp::List => &mut self.list,
            BucketOp::Delete => &mut self.delete,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct OperationCounters {
    /// Requests sent, including retries.
    pub requests: u64,
    /// Bytes of objects written or read.
    pub bytes: u64,
    pub retries: u64,
    /// Failed operations. A missing object does not count.
    pub failures: u64,
    /// Requests that the server refused because it was busy.
    pub throttled: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BucketHealth {
    pub last_error: Option<String>,
    /// Start of the current run of failures. Reset by a success or an object-specific error.
    pub failing_since: Option<SystemTime>,
    /// Whether a read is among these failures. A full bucket refuses only writes.
    pub reads_fail: bool,
    /// The circuit breaker blocks requests until this time, because recent requests failed.
    pub breaker_open_until: Option<SystemTime>,
    /// The server's clock offset at its last response, in seconds; positive if the server is ahead.
    /// `None` before the first response.
    pub clock_ahead_seconds: Option<i64>,
    /// Speed of the last measurable upload. `None` initially and after a failed upload.
    pub upload_bytes_per_second: Option<u64>,
    /// Whether the bucket keeps old versions: a deletion frees no space there.
    pub keeps_versions: bool,
}

impl BucketHealth {
    /// Records the outcome of an operation. Returns whether it counts as a failure.
    fn record(
        &mut self,
        operation: BucketOp,
        error: Option<&BucketError>,
        now: SystemTime,
    ) -> bool {
        let is_failing = error.is_some_and(|error| !error.is_object_specific());
        self.failing_since = is_failing.then_some(self.failing_since.unwrap_or(now));
        self.reads_fail = is_failing && (self.reads_fail || !operation.is_write());
        let failure = error.filter(|error| !matches!(error, BucketError::NotFound { .. }));
        if let Some(error) = failure {
            self.last_error = Some(error.to_string());
        }
        failure.is_some()
    }
}

/// A bucket operation failed. Messages never contain credentials.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum BucketError {
    #[error("no object {key}")]
    NotFound { key: String },
    /// The object was moved to cold storage, where nothing can be read.
    #[error(
        "object {key} was moved to cold storage; restore it, and remove the life-cycle rule that moves objects of this bucket"
    )]
    Archived { key: String },
    /// The credentials are unknown to the server or lack permission.
    #[error(
        "bucket {bucket} refuses access: {reason}; check the key id, the secret, the region and the rights on the bucket"
    )]
    Denied {
        bucket: String,
        /// The server's error message.
        reason: String,
    },
    /// The bucket is at its quota, or the server's disk is full. Reads still work.
    #[error("bucket {bucket} is full: {reason}; raise its quota, or make room on the server")]
    Full {
        bucket: String,
        /// The server's error message.
        reason: String,
    },
    #[error("bucket {bucket} is in another region ({detail}); set `region` to the bucket's")]
    WrongRegion {
        bucket: String,
        /// The right region if the server has named it in a header, and else the server's error message.
        detail: String,
    },
    #[error(
        "there is no bucket {bucket}; check its name, and that the endpoint does not include it"
    )]
    NoBucket { bucket: String },
    /// The clocks of this machine and of the server are too far apart for signatures.
    #[error(
        "bucket {bucket} refuses signatures by this machine's clock, which is {ahead}; set the clock"
    )]
    ClockSkew {
        bucket: String,
        /// The clock offset, as text.
        ahead: String,
    },
    /// The server throttled every attempt. Nothing was changed.
    #[error("bucket {bucket} is busy")]
    Busy { bucket: String },
    /// The server cannot be reached, or does not answer. Nothing was changed.
    #[error("bucket {bucket} cannot be reached: {reason}")]
    Unreachable { bucket: String, reason: String },
    /// The response to a write or deletion was lost. The request may have been applied, or may still be.
    #[error("the server did not confirm {operation} {key}: {reason}")]
    Unclear {
        operation: BucketOp,
        key: String,
        /// The HTTP status, if the server has answered that it failed.
        status: Option<u16>,
        reason: String,
    },
    #[error("object {key} ends at {len} bytes, wanted {wanted}")]
    Truncated {
        key: String,
        len: u64,
        /// The end of the requested range, in bytes.
        wanted: u64,
    },
    #[error("bucket answers {operation} {key} with a contradiction: {reason}")]
    InvalidResponse {
        operation: BucketOp,
        /// The key or prefix.
        key: String,
        reason: String,
    },
    /// An object exceeds the caller's size limit.
    #[error("object {key} has {len} bytes, more than {len_max}")]
    TooLong {
        key: String,
        /// Its length in bytes.
        len: u64,
        /// The limit in bytes.
        len_max: u64,
    },
    /// The key is not portable across servers.
    #[error("{key:?} is not a valid object key")]
    Key { key: String },
    /// The server refused for a reason that has no variant. Nothing was changed.
    #[error("bucket refuses {operation} {key}: {reason}")]
    Other {
        operation: BucketOp,
        /// The key or prefix.
        key: String,
        /// The server's error message.
        reason: String,
    },
}

impl BucketError {
    /// Whether the error concerns the object rather than the server.
    pub fn is_object_specific(&self) -> bool {
        matches!(
            self,
            Self::NotFound { .. }
                | Self::Archived { .. }
                | Self::Truncated { .. }
                | Self::TooLong { .. }
        )
    }

    /// Whether the server has answered a write with a status from 500 on. After a timeout, a retry would only wait again.
    fn is_server_error(&self) -> bool {
        matches!(
            self,
            Self::Unclear {
                status: Some(500..),
                ..
            }
        )
    }

    /// Whether the error is transient, so a later retry may succeed.
    pub fn is_transient(&self) -> bool {
        matches!(
            self,
            Self::Busy { .. } | Self::Unreachable { .. } | Self::Unclear { .. }
        )
    }
}

/// Repeats a write that the server has failed, as some providers do by design with a small share of requests. `write`
/// gets the number of the attempt, and must use a new key each time, since a failed write may still take effect.
pub async fn retry_under_new_key<T, F>(mut write: impl FnMut(u32) -> F) -> Result<T, BucketError>
where
    F: Future<Output = Result<T, BucketError>>,
{
    let mut attempt = 0;
    loop {
        match write(attempt).await {
            Err(error) if error.is_server_error() && attempt < WRITE_RETRIES_MAX => {
                sleep(WRITE_BACKOFF.pause(attempt)).await;
                attempt += 1;
            }
            outcome => return outcome,
        }
    }
}

const WRITE_RETRIES_MAX: u32 = 3;
/// Server errors come in bursts, which retries without a pause would not outlast.
const WRITE_BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(200),
    max: Duration::from_secs(1),
};

/// Whether `text` is a key that every server accepts unchanged.
///
/// **Shape**: 1 to 512 of the characters `a`–`z`, `A`–`Z`, `0`–`9`, `-`, `.`, `_` and `/`. No
/// slash-separated segment is empty, `.` or `..`.
pub fn is_key(text: &str) -> bool {
    let is_segment = |segment: &str| !matches!(segment, "" | "." | "..");
    is_key_prefix(text) && text.split('/').all(is_segment)
}

pub(crate) fn is_key_prefix(text: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte);
    text.len() <= KEY_LEN_MAX && text.bytes().all(is_plain)
}

/// Half of S3's 1,024-byte limit, leaving the rest for the bucket's prefix.
const KEY_LEN_MAX: usize = 512;

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_write_is_repeated_after_a_server_error_but_not_after_a_timeout() {
        for (status, failures, expected) in [
            (Some(503), 2, Some(2)),
            (Some(500), 9, None),
            (Some(408), 1, None),
            (None, 1, None),
        ] {
            let error = BucketError::Unclear {
                operation: BucketOp::Put,
                key: "check/1".to_owned(),
                status,
                reason: String::new(),
            };
            let written = retry_under_new_key(|attempt| {
                let outcome = (attempt >= failures).then_some(attempt);
                std::future::ready(outcome.ok_or_else(|| error.clone()))
            });
            assert_eq!(written.await.ok(), expected, "{status:?}");
        }
    }

    #[test]
    fn only_portable_keys_are_valid() {
        for good in [
            "a",
            "pack/0f/0f",
            "log/12D3Koo/7-ab",
            "gc/K/1.2_x",
            &"k".repeat(512),
        ] {
            assert!(is_key(good), "{good:?}");
        }
        for bad in [
            "",
            "/",
            "/a",
            "a/",
            "a//b",
            "a/../b",
            ".",
            "a b",
            "ä",
            "a\n",
            "a%",
            &"k".repeat(513),
        ] {
            assert!(!is_key(bad), "{bad:?}");
        }
    }
}
