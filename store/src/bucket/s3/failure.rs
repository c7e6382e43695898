//! Classifies failed S3 requests: whether they may be retried, and whether they may have taken effect. Does no I/O.

use std::error::Error;
use std::io;
use std::iter::successors;
use std::time::Duration;

use aws_credential_types::provider::error::CredentialsError;
use aws_sdk_s3::config::http::HttpResponse;
use aws_sdk_s3::error::{ProvideErrorMetadata, SdkError};

use super::super::{BucketError, BucketOp};
use super::credentials::S3Credentials;
use crate::clock_offset::ClockOffset;

/// The operation, key and bucket of a request, which its errors name.
#[derive(Clone, Copy, Debug)]
pub(super) struct S3ErrorContext<'a> {
    pub(super) operation: BucketOp,
    /// Without the bucket's prefix.
    pub(super) key: &'a str,
    pub(super) bucket: &'a str,
}

#[derive(Debug)]
pub(super) enum AttemptFailure {
    /// Nothing was sent, because the circuit breaker is open.
    BreakerOpen(String),
    /// Nothing was sent: there was no connection.
    NotSent(String),
    /// The request was at least partly sent, and the connection closed.
    Broken(String),
    /// The server has answered that it failed, which does not prove that the request had no effect.
    Failed { status: u16, reason: String },
    /// The request was at least partly sent, and timed out.
    Timeout(String),
    Busy {
        /// The `Retry-After` delay.
        pause: Option<Duration>,
        /// Whether the request is known to have had no effect.
        is_certain: bool,
    },
    /// The body was shorter than its declared length.
    ShortBody(String),
    /// An error that a retry cannot fix.
    Permanent(BucketError),
}

impl From<BucketError> for AttemptFailure {
    fn from(error: BucketError) -> Self {
        Self::Permanent(error)
    }
}

impl AttemptFailure {
    pub(super) fn is_retryable(&self) -> bool {
        !matches!(self, Self::BreakerOpen(_) | Self::Permanent(_))
    }

    /// Whether a renewed access key may help. That includes `Other`, because the response to a HEAD has no body with an
    /// error code, so an expired token appears there as a bare status 400.
    pub(super) fn may_be_access_key_error(&self) -> bool {
        use BucketError::{ClockSkew, Denied, Other};
        matches!(
            self,
            Self::Permanent(Denied { .. } | ClockSkew { .. } | Other { .. })
        )
    }

    /// Whether the server refused the request for now, with no effect.
    pub(super) fn is_throttled(&self) -> bool {
        matches!(self, Self::Busy { .. }) && !self.may_be_applied()
    }

    /// Whether the request may have been applied, or may still be.
    pub(super) fn may_be_applied(&self) -> bool {
        match self {
            Self::Busy { is_certain, .. } => !is_certain,
            _ => matches!(
                self,
                Self::Timeout(_) | Self::Broken(_) | Self::Failed { .. }
            ),
        }
    }

    /// The reason, if this failure indicates an outage and so counts towards opening the circuit breaker.
    pub(super) fn outage_reason(&self) -> Option<&str> {
        match self {
            Self::NotSent(reason)
            | Self::Timeout(reason)
            | Self::Broken(reason)
            | Self::Failed { reason, .. }
            | Self::ShortBody(reason) => Some(reason),
            Self::BreakerOpen(_) | Self::Busy { .. } | Self::Permanent(_) => None,
        }
    }

    /// The retry delay requested by the server.
    pub(super) fn pause(&self) -> Option<Duration> {
        match self {
            Self::Busy { pause, .. } => *pause,
            _ => None,
        }
    }

    /// Converts the last attempt's failure to the caller's error. If any attempt at a write `may_be_applied`, the error
    /// is `Unclear`, which tells the caller that the write may have happened.
    pub(super) fn error(self, target: S3ErrorContext<'_>, may_be_applied: bool) -> BucketError {
        let is_unclear = target.operation.is_write() && may_be_applied;
        let bucket = target.bucket.to_owned();
        let status = match &self {
            Self::Failed { status, .. } => Some(*status),
            _ => None,
        };
        let reason = match self {
            Self::Permanent(error) => return error,
            Self::ShortBody(reason) => return invalid_response(target, &reason),
            Self::Busy { .. } if !is_unclear => return BucketError::Busy { bucket },
            Self::Busy { .. } => "the server is busy".to_owned(),
            Self::BreakerOpen(reason)
            | Self::NotSent(reason)
            | Self::Timeout(reason)
            | Self::Broken(reason)
            | Self::Failed { reason, .. } => reason,
        };
        if is_unclear {
            return BucketError::Unclear {
                operation: target.operation,
                key: target.key.to_owned(),
                status,
                reason,
            };
        }
        BucketError::Unreachable { bucket, reason }
    }
}

/// Classifies an SDK error. `ahead` is the seconds by which the server's clock is ahead of this machine's, if known.
pub(super) fn classify_sdk_error<E>(
    target: S3ErrorContext<'_>,
    ahead: Option<i64>,
    credentials: &S3Credentials,
    error: SdkError<E, HttpResponse>,
) -> AttemptFailure
where
    E: Error + ProvideErrorMetadata + 'static,
{
    if let Some(cause) = causes(&error).find_map(|cause| cause.downcast_ref()) {
        return missing_key_failure(target, cause);
    }
    match &error {
        SdkError::ConstructionFailure(_) => other(target, root_cause(&error)).into(),
        SdkError::TimeoutError(_) => AttemptFailure::Timeout("timed out".to_owned()),
        SdkError::DispatchFailure(failure) if failure.is_timeout() => {
            // The connect timeout is the only one that the HTTP client has.
            AttemptFailure::NotSent("connect timed out".to_owned())
        }
        SdkError::DispatchFailure(_) if was_refused(&error) => {
            AttemptFailure::NotSent(root_cause(&error))
        }
        SdkError::DispatchFailure(_) => AttemptFailure::Broken(root_cause(&error)),
        SdkError::ResponseError(response) if response.raw().status().is_success() => {
            AttemptFailure::Broken(root_cause(&error))
        }
        _ => match error.raw_response() {
            Some(response) => {
                let response = ErrorResponse::from_response(response, &error, credentials);
                classify(target, ahead, &response)
            }
            None => AttemptFailure::Broken(root_cause(&error)),
        },
    }
}

/// Classifies a failure to get an access key. A key server may work on retry, but a wrong configuration will not.
fn missing_key_failure(target: S3ErrorContext<'_>, error: &CredentialsError) -> AttemptFailure {
    let reason = format!("no credentials for S3: {}", root_cause(error));
    if let CredentialsError::InvalidConfiguration(_) = error {
        let bucket = target.bucket.to_owned();
        return BucketError::Unreachable { bucket, reason }.into();
    }
    AttemptFailure::NotSent(reason)
}

#[derive(Clone, Debug, Default)]
struct ErrorResponse {
    status: u16,
    code: String,
    message: String,
    retry_after: Option<Duration>,
    content_range: Option<String>,
    bucket_region: Option<String>,
}

impl ErrorResponse {
    fn from_response<E: ProvideErrorMetadata>(
        response: &HttpResponse,
        error: &E,
        credentials: &S3Credentials,
    ) -> Self {
        let header = |name| response.headers().get(name).map(str::to_owned);
        let seconds = header("retry-after").and_then(|text| text.trim().parse().ok());
        Self {
            status: response.status().as_u16(),
            code: sanitized(error.code().unwrap_or_default()),
            message: sanitized(&credentials.redact(error.message().unwrap_or_default())),
            retry_after: seconds.map(Duration::from_secs),
            content_range: header("content-range"),
            bucket_region: header("x-amz-bucket-region").as_deref().map(sanitized),
        }
    }

    /// Whether the bucket is full. S3 defines no error for that, so servers differ. Garage says it only in its message.
    fn is_full(&self) -> bool {
        self.status == 507
            || self.code.ends_with("QuotaExceeded")
            || self.message.contains("quota is reached")
    }

    /// Returns the right region or the server's message, if the server has refused the request's region. Amazon sends
    /// the region's header with other errors too. Garage sends none, and only calls the signature's scope unexpected.
    fn region_refusal(&self) -> Option<String> {
        if self.status != 301 && self.code != "AuthorizationHeaderMalformed" {
            return None;
        }
        let is_in_message = self.message.contains("region") || self.message.contains("scope");
        let region = self.bucket_region.clone();
        region.or_else(|| is_in_message.then(|| self.reason()))
    }

    fn reason(&self) -> String {
        match (self.code.as_str(), self.message.as_str()) {
            ("", "") => format!("status {}", self.status),
            ("", text) | (text, "") => format!("status {}, {text}", self.status),
            (code, message) => format!("status {}, {code}: {message}", self.status),
        }
    }
}

fn classify(
    target: S3ErrorContext<'_>,
    ahead: Option<i64>,
    response: &ErrorResponse,
) -> AttemptFailure {
    let bucket = target.bucket.to_owned();
    let key = target.key.to_owned();
    // For a put or a listing, a 404 cannot mean that the object is missing.
    let is_object = !matches!(target.operation, BucketOp::Put | BucketOp::List);
    let is_one_of = |codes: &[&str]| codes.contains(&response.code.as_str());
    let pause = response.retry_after;
    let is_certain = response.status == 429 || is_one_of(&THROTTLING_CODES);
    // A 503 with `Retry-After` asks for a pause too, but does not prove that the request had no effect.
    if is_certain || (response.status == 503 && pause.is_some()) {
        return AttemptFailure::Busy { pause, is_certain };
    }
    if target.operation == BucketOp::Put && response.is_full() {
        let reason = response.reason();
        return BucketError::Full { bucket, reason }.into();
    }
    if response.status >= 500 || response.status == 408 || response.code == "RequestTimeout" {
        return AttemptFailure::Failed {
            status: response.status,
            reason: response.reason(),
        };
    }
    if let Some(detail) = response.region_refusal() {
        return BucketError::WrongRegion { bucket, detail }.into();
    }
    let is_skewed = ahead.is_some_and(|ahead| ahead.unsigned_abs() > SKEW_SECONDS_MAX);
    let is_denied = matches!(response.status, 401 | 403) || is_one_of(&DENIAL_CODES);
    AttemptFailure::Permanent(match response.status {
        _ if response.code == "NoSuchBucket" => BucketError::NoBucket { bucket },
        _ if response.code == "InvalidObjectState" => BucketError::Archived { key },
        _ if response.code == "RequestTimeTooSkewed" || (is_denied && is_skewed) => {
            let ahead = describe_skew(ahead);
            BucketError::ClockSkew { bucket, ahead }
        }
        _ if is_denied => {
            let reason = response.reason();
            BucketError::Denied { bucket, reason }
        }
        404 if is_object => BucketError::NotFound { key },
        // If the endpoint ends in the bucket's name, the server takes a listing for the request of an object.
        404 if target.operation == BucketOp::List => BucketError::NoBucket { bucket },
        416 => truncated(target, response.content_range.as_deref()),
        _ => other(target, response.reason()),
    })
}

/// The error for a range that starts past the end of the object. `response::complete_truncated_error` later sets
/// `wanted` to the end of the requested range, and limits `len`, which is `u64::MAX` if the server did not state it.
fn truncated(target: S3ErrorContext<'_>, content_range: Option<&str>) -> BucketError {
    let total = content_range.and_then(|text| text.trim().strip_prefix("bytes */")?.parse().ok());
    BucketError::Truncated {
        key: target.key.to_owned(),
        len: total.unwrap_or(u64::MAX),
        wanted: 0,
    }
}

fn describe_skew(ahead: Option<i64>) -> String {
    match ahead {
        Some(0) | None => "too far from the server's".to_owned(),
        Some(seconds) => format!("{} the server's", ClockOffset(-seconds)),
    }
}

pub(super) fn timed_out(time: Duration) -> AttemptFailure {
    AttemptFailure::Timeout(format!("no answer in {} ms", time.as_millis()))
}

pub(super) fn invalid_response(target: S3ErrorContext<'_>, reason: &str) -> BucketError {
    BucketError::InvalidResponse {
        operation: target.operation,
        key: target.key.to_owned(),
        reason: reason.to_owned(),
    }
}

fn other(target: S3ErrorContext<'_>, reason: String) -> BucketError {
    BucketError::Other {
        operation: target.operation,
        key: target.key.to_owned(),
        reason,
    }
}

/// Whether the connection could not be made, so that nothing was sent.
fn was_refused(error: &(dyn Error + 'static)) -> bool {
    use io::ErrorKind::{ConnectionRefused, HostUnreachable, NetworkUnreachable};
    causes(error)
        .filter_map(|cause| cause.downcast_ref().map(io::Error::kind))
        .any(|kind| [ConnectionRefused, HostUnreachable, NetworkUnreachable].contains(&kind))
}

pub(super) fn root_cause(error: &(dyn Error + 'static)) -> String {
    let text = causes(error).last().map(ToString::to_string);
    sanitized(&text.unwrap_or_default())
}

fn causes<'a>(error: &'a (dyn Error + 'static)) -> impl Iterator<Item = &'a (dyn Error + 'static)> {
    successors(Some(error), |error| (*error).source())
}

/// Sanitizes untrusted text for a log line.
fn sanitized(text: &str) -> String {
    let text: String = text.chars().take(TEXT_LEN_MAX).collect();
    text.replace(char::is_control, " ").trim().to_owned()
}

/// Error codes that mean throttling, regardless of status.
const THROTTLING_CODES: [&str; 7] = [
    "SlowDown",
    "SlowDownRead",
    "SlowDownWrite",
    "Throttling",
    "ThrottlingException",
    "RequestLimitExceeded",
    "TooManyRequests",
];

/// Error codes that mean rejected credentials, even without status 401 or 403.
const DENIAL_CODES: [&str; 6] = [
    "AccessDenied",
    "AuthorizationHeaderMalformed",
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "SignatureDoesNotMatch",
];

/// Above this offset, a denial is attributed to clock skew. Servers allow 15 minutes.
const SKEW_SECONDS_MAX: u64 = 14 * 60;

/// The most characters of a server's text that are kept.
const TEXT_LEN_MAX: usize = 300;

#[cfg(test)]
mod tests {
    use super::*;

    fn target(operation: BucketOp) -> S3ErrorContext<'static> {
        S3ErrorContext {
            operation,
            key: "pack/1",
            bucket: "attic at http://s3",
        }
    }

    /// The caller's error when a single attempt gets this response.
    fn outcome(operation: BucketOp, status: u16, code: &str, retry_after: Option<u64>) -> String {
        let response = ErrorResponse {
            status,
            code: code.to_owned(),
            message: "the message".to_owned(),
            retry_after: retry_after.map(Duration::from_secs),
            ..ErrorResponse::default()
        };
        let failure = classify(target(operation), Some(3), &response);
        let repeats = if failure.is_retryable() {
            "again, "
        } else {
            ""
        };
        let may_be_applied = failure.may_be_applied();
        let error = format!("{:?}", failure.error(target(operation), may_be_applied));
        let name = error.split([' ', '(']).next().unwrap_or_default();
        format!("{repeats}{name}")
    }

    #[test]
    fn the_region_is_blamed_only_if_the_server_refuses_it() {
        for (status, code, is_blamed) in [
            (301, "PermanentRedirect", true),
            (400, "AuthorizationHeaderMalformed", true),
            (403, "AccessDenied", false),
        ] {
            let response = ErrorResponse {
                status,
                code: code.to_owned(),
                bucket_region: Some("eu-central-1".to_owned()),
                ..ErrorResponse::default()
            };
            let target = target(BucketOp::List);
            let error = classify(target, None, &response).error(target, false);
            assert_eq!(error.to_string().contains("eu-central-1"), is_blamed);
        }
    }

    #[test]
    fn error_responses_are_classified() {
        use BucketOp::{Delete, Get, Head, List, Put};
        let rows = [
            (Get, 404, "NoSuchKey", None, "NotFound"),
            (Head, 404, "NotFound", None, "NotFound"),
            (Delete, 404, "", None, "NotFound"),
            (Get, 404, "NoSuchBucket", None, "NoBucket"),
            (List, 404, "NoSuchBucket", None, "NoBucket"),
            (List, 404, "NoSuchKey", None, "NoBucket"),
            (Put, 404, "", None, "Other"),
            (Get, 403, "InvalidObjectState", None, "Archived"),
            (Get, 403, "SignatureDoesNotMatch", None, "Denied"),
            (Head, 403, "", None, "Denied"),
            (List, 401, "Unauthorized", None, "Denied"),
            (List, 400, "AuthorizationHeaderMalformed", None, "Denied"),
            (Put, 403, "RequestTimeTooSkewed", None, "ClockSkew"),
            (Put, 503, "SlowDown", None, "again, Busy"),
            (Get, 503, "SlowDown", Some(1), "again, Busy"),
            (Put, 429, "", None, "again, Busy"),
            (Put, 503, "", Some(1), "again, Unclear"),
            (Get, 503, "", Some(1), "again, Busy"),
            (Put, 503, "ServiceUnavailable", None, "again, Unclear"),
            (Delete, 500, "InternalError", None, "again, Unclear"),
            (Get, 500, "InternalError", None, "again, Unreachable"),
            (Head, 502, "", None, "again, Unreachable"),
            (Put, 400, "RequestTimeout", None, "again, Unclear"),
            (Get, 416, "InvalidRange", None, "Truncated"),
            (Put, 301, "PermanentRedirect", None, "Other"),
            (Put, 507, "", None, "Full"),
            (Put, 403, "QuotaExceeded", None, "Full"),
            (Put, 400, "XMinioAdminBucketQuotaExceeded", None, "Full"),
        ];
        for (operation, status, code, retry_after, expected) in rows {
            let outcome = outcome(operation, status, code, retry_after);
            assert_eq!(outcome, expected, "{operation} {status} {code}");
        }
    }

    #[test]
    fn a_write_that_the_server_has_failed_keeps_the_status() {
        let response = ErrorResponse {
            status: 502,
            ..ErrorResponse::default()
        };
        let target = target(BucketOp::Put);
        let error = classify(target, None, &response).error(target, true);
        assert!(error.is_server_error(), "{error:?}");
    }

    #[test]
    fn denial_with_a_large_clock_offset_is_clock_skew() {
        let response = ErrorResponse {
            status: 403,
            code: "AccessDenied".to_owned(),
            ..ErrorResponse::default()
        };
        let outcome = |ahead| classify(target(BucketOp::Put), ahead, &response);
        let text = |ahead| {
            outcome(ahead)
                .error(target(BucketOp::Put), false)
                .to_string()
        };
        assert!(text(Some(3600)).contains("which is 60 minutes behind the server's"));
        assert!(text(Some(-3600)).contains("which is 60 minutes ahead of the server's"));
        assert!(text(Some(60)).contains("refuses access: status 403, AccessDenied"));
        assert!(text(None).contains("refuses access"));
    }

    #[test]
    fn untrusted_text_is_sanitized() {
        let text = sanitized(&format!("  a\r\nb\u{1b}[31m{}", "x".repeat(1000)));
        assert!(
            text.starts_with("a  b [31m") && text.chars().count() <= TEXT_LEN_MAX,
            "{text}"
        );
    }
}
