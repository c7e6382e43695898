//! Validates S3 responses against their requests and for internal consistency, and reads their bodies.

use std::ops::Range;
use std::time::Duration;

use aws_sdk_s3::operation::get_object::GetObjectOutput;
use aws_sdk_s3::primitives::ByteStream;
use bytes::{Bytes, BytesMut};
use tokio::time::timeout;

use super::super::{BucketError, ReadObserver};
use super::failure::{AttemptFailure, S3ErrorContext, invalid_response, root_cause, timed_out};

/// Completes a `Truncated` error from a 416 response: `wanted` becomes the end of the requested range, and the object's
/// `len` is at most its start.
pub(super) fn complete_truncated_error(
    failure: AttemptFailure,
    range: Option<&Range<u64>>,
) -> AttemptFailure {
    match (failure, range) {
        (AttemptFailure::Permanent(BucketError::Truncated { key, len, .. }), Some(range)) => {
            let len = len.min(range.start);
            let wanted = range.end;
            AttemptFailure::Permanent(BucketError::Truncated { key, len, wanted })
        }
        (failure, _) => failure,
    }
}

/// Checks that the response headers describe exactly `range`.
pub(super) fn check_range(
    target: S3ErrorContext<'_>,
    range: &Range<u64>,
    output: &GetObjectOutput,
) -> Result<(), BucketError> {
    let len = content_length(output.content_length());
    let reason = match output.content_range().map(parse_content_range) {
        // The server sent the whole object, which may equal the requested range.
        None if range.start == 0 && len == Some(range.end) => return Ok(()),
        None => "it sends something else than the range asked for",
        Some(None) => "its Content-Range is invalid",
        Some(Some((sent, total))) if sent != *range => {
            // A range that is cut short by the end of the object is a valid response: the object is too short.
            if sent.start == range.start && sent.end < range.end && total == Some(sent.end) {
                let key = target.key.to_owned();
                let len = sent.end;
                let wanted = range.end;
                return Err(BucketError::Truncated { key, len, wanted });
            }
            "its Content-Range is not the one asked for"
        }
        _ if len.is_none_or(|len| len == range.end - range.start) => return Ok(()),
        _ => "its Content-Length does not fit its Content-Range",
    };
    Err(invalid_response(target, reason))
}

/// Range and total of `bytes 0-3/10`; the total may be `*`.
fn parse_content_range(text: &str) -> Option<(Range<u64>, Option<u64>)> {
    let (range, total) = text.trim().strip_prefix("bytes ")?.split_once('/')?;
    let (first, last) = range.split_once('-')?;
    let (first, last): (u64, u64) = (first.parse().ok()?, last.parse().ok()?);
    let total = match total {
        "*" => None,
        total => Some(total.parse().ok()?),
    };
    let end = last.checked_add(1)?;
    (first < end && total.is_none_or(|total| end <= total)).then_some((first..end, total))
}

/// Reads a body of exactly `len` bytes. Each fragment must arrive within `pause_max`.
pub(super) async fn read_body(
    target: S3ErrorContext<'_>,
    mut body: ByteStream,
    len: u64,
    pause_max: Duration,
    observer: ReadObserver,
) -> Result<Bytes, AttemptFailure> {
    let short_body = |read: usize, reason: &str| {
        AttemptFailure::ShortBody(format!("it announced {len} bytes and sent {read}{reason}"))
    };
    let mut read = BytesMut::new();
    let stalled = |_| timed_out(pause_max);
    while let Some(fragment) = timeout(pause_max, body.next()).await.map_err(stalled)? {
        let fragment = fragment
            .map_err(|error| short_body(read.len(), &format!(": {}", root_cause(&error))))?;
        if (read.len() + fragment.len()) as u64 > len {
            return Err(invalid_response(target, "it sends more than it announced").into());
        }
        observer(fragment.len());
        if read.is_empty() {
            if fragment.len() as u64 == len {
                return Ok(fragment);
            }
            // The body comes in several fragments. The length is only the server's claim, so the reservation is capped.
            read.reserve(usize::try_from(len).unwrap_or(0).min(RESERVE_MAX));
        }
        read.extend_from_slice(&fragment);
    }
    if read.len() as u64 == len {
        Ok(read.freeze())
    } else {
        Err(short_body(read.len(), ""))
    }
}

/// The `Content-Length` of a response, which the SDK reports as signed. A missing or negative one is an error.
pub(super) fn declared_len(
    target: S3ErrorContext<'_>,
    len: Option<i64>,
) -> Result<u64, BucketError> {
    content_length(len)
        .ok_or_else(|| invalid_response(target, "the response has no content length"))
}

pub(super) fn content_length(len: Option<i64>) -> Option<u64> {
    len.and_then(|len| u64::try_from(len).ok())
}

/// Maximum bytes allocated before the data arrives.
const RESERVE_MAX: usize = 16 << 20;
