//! Tests the S3 client against a socket with scripted raw responses.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use attic_store::bucket::s3::{S3Bucket, S3Credentials, S3Options, S3OptionsError, S3RetryPolicy};
use attic_store::bucket::{Bucket, BucketError};
use bytes::Bytes;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinHandle;
use tokio::time::timeout;

use crate::bucket::assert_fails;

/// A scripted reaction to a request.
#[derive(Clone, Debug)]
enum ScriptedResponse {
    /// Sends these bytes and closes the connection.
    Bytes(Vec<u8>),
    /// Closes the connection.
    Close,
    /// Sends nothing and keeps the connection open.
    Silence,
    /// Sends these bytes and no more, and keeps the connection.
    Stall(Vec<u8>),
}

/// A server that sends its replies in order, then repeats the last one.
struct ScriptedServer {
    address: String,
    seen: Arc<Mutex<Vec<String>>>,
    server: JoinHandle<()>,
}

impl ScriptedServer {
    async fn new(replies: Vec<ScriptedResponse>) -> ScriptedServer {
        let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("bind");
        let address = listener.local_addr().expect("bound").to_string();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let server = tokio::spawn(serve(listener, replies, Arc::clone(&seen)));
        ScriptedServer {
            address,
            seen,
            server,
        }
    }

    fn bucket(&self) -> S3Bucket {
        bucket_at(&self.address, S3RetryPolicy::default().attempt_time_max)
    }

    /// First lines of the requests so far.
    fn seen(&self) -> Vec<String> {
        self.seen.lock().expect("no panic").clone()
    }
}

impl Drop for ScriptedServer {
    fn drop(&mut self) {
        self.server.abort();
    }
}

async fn serve(
    listener: TcpListener,
    replies: Vec<ScriptedResponse>,
    seen: Arc<Mutex<Vec<String>>>,
) {
    let mut kept = Vec::new();
    loop {
        let (mut stream, _) = listener.accept().await.expect("accept");
        let Some(line) = read_request(&mut stream).await else {
            continue;
        };
        let number = {
            let mut seen = seen.lock().expect("no panic");
            seen.push(line);
            seen.len() - 1
        };
        match &replies[number.min(replies.len() - 1)] {
            ScriptedResponse::Bytes(bytes) => {
                // The client may already have disconnected.
                let _ = stream.write_all(bytes).await;
                let _ = stream.shutdown().await;
            }
            ScriptedResponse::Close => {}
            ScriptedResponse::Silence => kept.push(stream),
            ScriptedResponse::Stall(bytes) => {
                let _ = stream.write_all(bytes).await;
                kept.push(stream);
            }
        }
    }
}

/// Reads a whole request and returns its first line.
async fn read_request(stream: &mut TcpStream) -> Option<String> {
    let mut read = Vec::new();
    let head_len = loop {
        if stream.read_buf(&mut read).await.ok()? == 0 {
            return None;
        }
        if let Some(end) = read.windows(4).position(|four| four == b"\r\n\r\n") {
            break end + 4;
        }
    };
    let head = String::from_utf8_lossy(&read[..head_len]).into_owned();
    let lengths = head.lines().filter_map(|line| line.split_once(':'));
    let mut lengths = lengths.filter(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let body_len: usize = match lengths.next() {
        Some((_, value)) => value.trim().parse().ok()?,
        None => 0,
    };
    while read.len() < head_len + body_len {
        if stream.read_buf(&mut read).await.ok()? == 0 {
            return None;
        }
    }
    head.lines().next().map(str::to_owned)
}

fn options() -> S3Options {
    #[expect(deprecated, reason = "the program uses ring too")]
    let tls = ClientConfig::builder();
    S3Options {
        endpoint: Some("http://127.0.0.1:1".to_owned()),
        region: None,
        bucket: "attic".to_owned(),
        prefix: "cluster/".to_owned(),
        path_style: None,
        credentials: S3Credentials::new("the-key-id", "the-secret"),
        tls: tls
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth(),
        page_len: None,
        policy: S3RetryPolicy::default(),
    }
}

/// A client with minimal backoff.
fn bucket_at(address: &str, attempt_time_max: Duration) -> S3Bucket {
    let policy = S3RetryPolicy {
        tries_max: 3,
        pause_first: Duration::from_millis(1),
        pause_max: Duration::from_millis(5),
        attempt_time_max,
        ..S3RetryPolicy::default()
    };
    let options = S3Options {
        endpoint: Some(format!("http://{address}")),
        policy,
        ..options()
    };
    S3Bucket::new(options).expect("right options")
}

fn reply(status: &str, headers: &str, body: &str) -> ScriptedResponse {
    let len = body.len();
    let head = format!("HTTP/1.1 {status}\r\nContent-Length: {len}\r\nConnection: close\r\n");
    ScriptedResponse::Bytes(format!("{head}{headers}\r\n{body}").into_bytes())
}

fn error(status: &str, code: &str) -> ScriptedResponse {
    let body = format!("<Error><Code>{code}</Code><Message>the message</Message></Error>");
    reply(status, "", &body)
}

/// `body` as the part of an object that begins at `first`.
fn part(first: u64, body: &str, total: &str) -> ScriptedResponse {
    let last = first + body.len() as u64 - 1;
    partial(&format!("bytes {first}-{last}/{total}"), body)
}

fn partial(range: &str, body: &str) -> ScriptedResponse {
    let header = format!("Content-Range: {range}\r\n");
    reply("206 Partial Content", &header, body)
}

fn raw(text: &str) -> ScriptedResponse {
    ScriptedResponse::Bytes(text.as_bytes().to_vec())
}

fn listing(is_truncated: bool, keys: &[&str]) -> ScriptedResponse {
    let truncated = format!("<IsTruncated>{is_truncated}</IsTruncated>");
    listing_with(&truncated, keys)
}

/// A page without keys that is not the last one.
fn listing_without_keys(continuation: &str) -> ScriptedResponse {
    let next = format!("<NextContinuationToken>{continuation}</NextContinuationToken>");
    listing_with(&format!("<IsTruncated>true</IsTruncated>{next}"), &[])
}

fn listing_with(fields: &str, keys: &[&str]) -> ScriptedResponse {
    let objects: String = keys
        .iter()
        .map(|key| {
            format!(
                "<Contents><Key>{key}</Key><LastModified>2026-01-02T03:04:05.000Z</LastModified>\
                 <Size>7</Size></Contents>"
            )
        })
        .collect();
    let body = format!("<ListBucketResult><Name>attic</Name>{fields}{objects}</ListBucketResult>");
    reply("200 OK", "", &body)
}

/// Reads bytes 2..6 and returns the result and the request count.
async fn range_read(replies: Vec<ScriptedResponse>) -> (Result<Bytes, BucketError>, usize) {
    let script = ScriptedServer::new(replies).await;
    let got = script.bucket().get_range("k", 2..6).await;
    (got, script.seen().len())
}

#[tokio::test]
async fn a_range_is_exactly_what_was_requested_or_an_error() {
    let truncated = |len| {
        let key = "k".to_owned();
        Err(BucketError::Truncated {
            key,
            len,
            wanted: 6,
        })
    };
    let (got, _) = range_read(vec![part(2, "cdef", "9")]).await;
    assert_eq!(got, Ok(Bytes::from_static(b"cdef")));
    let (got, _) = range_read(vec![part(2, "cdef", "*")]).await;
    assert_eq!(got, Ok(Bytes::from_static(b"cdef")));
    let (got, _) = range_read(vec![part(2, "cd", "4")]).await;
    assert_eq!(got, truncated(4));
    let beyond = reply(
        "416 Range Not Satisfiable",
        "Content-Range: bytes */1\r\n",
        "",
    );
    assert_eq!(range_read(vec![beyond]).await.0, truncated(1));
    let beyond = reply("416 Range Not Satisfiable", "", "");
    assert_eq!(range_read(vec![beyond]).await.0, truncated(2));

    let lies = [
        // The wrong range, or a short range of an object that is long enough.
        part(3, "defg", "9"),
        part(2, "cd", "9"),
        part(2, "cdefg", "9"),
        // The whole object instead of a part.
        reply("200 OK", "", "abcdefghi"),
        reply("200 OK", "", "cdef"),
        // A length that does not fit the range.
        partial("bytes 2-5/9", "cdefg"),
        partial("bytes 2-5/9", "cde"),
        partial("everything", "cdef"),
        partial("bytes 5-2/9", "cdef"),
    ];
    for lie in lies {
        let (got, requests) = range_read(vec![lie.clone()]).await;
        assert!(
            matches!(got, Err(BucketError::InvalidResponse { .. })),
            "{got:?} for {lie:?}"
        );
        assert_eq!(requests, 1);
    }
}

#[tokio::test]
async fn a_truncated_body_is_retried_and_then_an_error() {
    let cut = raw(
        "HTTP/1.1 206 Partial Content\r\nContent-Length: 4\r\nContent-Range: bytes 2-5/9\r\n\r\ncd",
    );
    let (got, requests) = range_read(vec![cut.clone(), part(2, "cdef", "9")]).await;
    assert_eq!((got, requests), (Ok(Bytes::from_static(b"cdef")), 2));
    let (got, requests) = range_read(vec![cut]).await;
    let error = got.expect_err("never whole");
    assert!(
        matches!(error, BucketError::InvalidResponse { .. }),
        "{error:?}"
    );
    let text = error.to_string();
    assert!(text.contains("announced 4 bytes and sent 2"), "{text}");
    assert_eq!(requests, 3);
}

#[tokio::test]
async fn no_more_of_an_object_is_read_than_was_requested() {
    // The server declares more bytes than fit in memory, and sends none.
    let huge = raw("HTTP/1.1 200 OK\r\nContent-Length: 1000000000000000\r\n\r\n");
    let script = ScriptedServer::new(vec![huge]).await;
    let got = script.bucket().get("k", 1 << 20).await;
    let expected = BucketError::TooLong {
        key: "k".to_owned(),
        len: 1_000_000_000_000_000,
        len_max: 1 << 20,
    };
    assert_eq!(got, Err(expected));

    let unknown =
        raw("HTTP/1.1 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n5\r\nhello\r\n0\r\n\r\n");
    let script = ScriptedServer::new(vec![unknown]).await;
    assert_fails!(script.bucket().get("k", 1 << 20).await, InvalidResponse);
}

#[tokio::test]
async fn a_write_that_may_have_been_applied_is_not_retried() {
    let unclear = [
        ScriptedResponse::Close,
        error("500 Internal Server Error", "InternalError"),
        error("503 Service Unavailable", "ServiceUnavailable"),
        reply("502 Bad Gateway", "", "<html>no"),
        raw("HTTP/1.1 200 OK\r\nContent-Le"),
        raw("this is not HTTP\r\n\r\n"),
    ];
    for lost in unclear {
        let script = ScriptedServer::new(vec![lost.clone(), reply("200 OK", "", "")]).await;
        let got = script.bucket().put("k", Bytes::from_static(b"body")).await;
        assert!(
            matches!(got, Err(BucketError::Unclear { .. })),
            "{got:?} for {lost:?}"
        );
        assert_eq!(
            script.seen(),
            ["PUT /attic/cluster/k?x-id=PutObject HTTP/1.1"]
        );
    }
}

#[tokio::test]
async fn a_throttled_write_is_retried() {
    let put = async |replies| {
        let script = ScriptedServer::new(replies).await;
        let bucket = script.bucket();
        let got = bucket.put("k", Bytes::from_static(b"body")).await;
        let counted = bucket.counters().put;
        assert_eq!(script.seen().len() as u64, counted.requests);
        (got, (counted.requests, counted.throttled, counted.retries))
    };
    let slow = || error("503 Slow Down", "SlowDown");
    let many = reply("429 Too Many", "", "");
    let done = || reply("200 OK", "", "");
    assert_eq!(put(vec![slow(), many, done()]).await, (Ok(()), (3, 2, 2)));
    let (got, counted) = put(vec![slow()]).await;
    assert_fails!(got, Busy);
    assert_eq!(counted, (3, 3, 2));
    let (got, counted) = put(vec![slow(), ScriptedResponse::Close, done()]).await;
    assert_fails!(got, Unclear);
    assert_eq!(counted, (2, 1, 1));
}

#[tokio::test]
async fn a_write_that_times_out_has_an_unknown_outcome() {
    let script = ScriptedServer::new(vec![ScriptedResponse::Silence]).await;
    let bucket = bucket_at(&script.address, Duration::from_millis(50));
    let got = bucket.put("k", Bytes::from_static(b"body")).await;
    assert_fails!(got, Unclear);
    assert_fails!(bucket.get("k", 10).await, Unreachable);
}

/// Regression: a stalled body got the timeout of a whole transfer over a slow link.
#[tokio::test]
async fn a_stalled_response_is_noticed_soon() {
    let begun = b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\nabc".to_vec();
    let script = ScriptedServer::new(vec![ScriptedResponse::Stall(begun)]).await;
    let bucket = bucket_at(&script.address, Duration::from_millis(50));
    let got = timeout(Duration::from_secs(60), bucket.get("k", 1 << 30)).await;
    assert_fails!(got.expect("not after hours"), Unreachable);
}

#[tokio::test]
async fn reads_and_deletions_are_retried() {
    let slow = || error("503 Slow Down", "SlowDown");
    let (got, requests) =
        range_read(vec![slow(), ScriptedResponse::Close, part(2, "cdef", "9")]).await;
    assert_eq!((got, requests), (Ok(Bytes::from_static(b"cdef")), 3));
    let (got, requests) = range_read(vec![slow()]).await;
    assert_fails!(got, Busy);
    assert_eq!(requests, 3);
    let (got, requests) = range_read(vec![error("500 Oops", "InternalError")]).await;
    assert_fails!(got, Unreachable);
    assert_eq!(requests, 3);

    let script = ScriptedServer::new(vec![
        ScriptedResponse::Close,
        reply("204 No Content", "", ""),
    ])
    .await;
    assert_eq!(script.bucket().delete("k").await, Ok(()));
    // The first attempt may still be applied, although the retries were refused.
    let script = ScriptedServer::new(vec![ScriptedResponse::Close, slow()]).await;
    assert_fails!(script.bucket().delete("k").await, Unclear);
    let script = ScriptedServer::new(vec![error("404 Not Found", "NoSuchKey")]).await;
    assert_eq!(script.bucket().delete("k").await, Ok(()));
    let script = ScriptedServer::new(vec![error("404 Not Found", "NoSuchBucket")]).await;
    assert_fails!(script.bucket().delete("k").await, NoBucket);
}

/// Deleted objects still take space in a versioned bucket.
#[tokio::test]
async fn a_deletion_shows_whether_old_versions_are_kept() {
    let keeps_versions = async |headers: &str| {
        let script = ScriptedServer::new(vec![reply("204 No Content", headers, "")]).await;
        let bucket = script.bucket();
        bucket.delete("k").await.expect("deleted");
        bucket.health().keeps_versions
    };
    // Garage; S3 and Backblaze with versioning; S3 where it is suspended.
    assert!(!keeps_versions("").await);
    assert!(keeps_versions("x-amz-delete-marker: true\r\nx-amz-version-id: 4_z61\r\n").await);
    assert!(!keeps_versions("x-amz-delete-marker: true\r\nx-amz-version-id: null\r\n").await);
}

#[tokio::test]
async fn breaker_opens_after_five_connection_failures() {
    // A closed port.
    let listener = TcpListener::bind(("127.0.0.1", 0)).await.expect("bind");
    let address = listener.local_addr().expect("bound");
    drop(listener);
    let bucket = bucket_at(
        &address.to_string(),
        S3RetryPolicy::default().attempt_time_max,
    );
    assert_fails!(bucket.put("k", Bytes::new()).await, Unreachable);
    assert_eq!(
        bucket.head("k").await.map_err(|error| error.is_transient()),
        Err(true)
    );
    assert_eq!(bucket.health().breaker_open_until, None);
    assert_fails!(bucket.head("k").await, Unreachable);
    let health = bucket.health();
    assert!(health.breaker_open_until.is_some() && health.failing_since.is_some());
    let text = health.last_error.expect("it failed");
    assert!(
        text.contains(&format!("attic at http://{address}")),
        "{text}"
    );
    assert!(text.contains("refused"), "{text}");
    let before = bucket.counters();
    for _ in 0..10 {
        assert_fails!(bucket.put("k", Bytes::new()).await, Unreachable);
    }
    assert_eq!(bucket.counters().put.requests, before.put.requests);
}

#[tokio::test]
async fn listing_order_is_validated() {
    let of = |keys: &'static [&'static str]| listing(false, keys);
    let script = ScriptedServer::new(vec![of(&["cluster/a", "cluster/b/c"])]).await;
    let page = script.bucket().list("", None).await.expect("listed");
    let keys: Vec<&str> = page
        .objects
        .iter()
        .map(|object| object.key.as_str())
        .collect();
    assert_eq!((keys, page.is_last), (vec!["a", "b/c"], true));
    assert_eq!(page.objects[0].len, 7);
    assert_eq!(
        script.seen(),
        ["GET /attic/?list-type=2&prefix=cluster%2F HTTP/1.1"],
    );
    let lies = [
        of(&["cluster/b", "cluster/a"]),
        of(&["cluster/b", "cluster/b"]),
        of(&["cluster/0"]),
        of(&["cluster/1"]),
        of(&["other/a"]),
        listing(true, &[]),
    ];
    for lie in lies {
        let script = ScriptedServer::new(vec![lie.clone()]).await;
        let got = script.bucket().list("", Some("1")).await;
        assert!(
            matches!(got, Err(BucketError::InvalidResponse { .. })),
            "{got:?} for {lie:?}"
        );
    }
}

/// Regression: objects after many deleted keys were treated as missing.
#[tokio::test]
async fn a_page_without_keys_is_not_the_end_of_a_listing() {
    let replies = vec![
        listing_without_keys("one"),
        listing_without_keys("two"),
        listing(false, &["cluster/b"]),
    ];
    let script = ScriptedServer::new(replies).await;
    // A key that only another program would write.
    let page = script.bucket().list("", Some("a b")).await.expect("listed");
    assert_eq!((page.objects[0].key.as_str(), page.is_last), ("b", true));
    let requested = |continuation: &str| {
        format!(
            "GET /attic/?list-type=2&prefix=cluster%2F{continuation}&start-after=cluster%2Fa%20b HTTP/1.1"
        )
    };
    let continued = ["", "&continuation-token=one", "&continuation-token=two"];
    assert_eq!(script.seen(), continued.map(requested));
}

#[tokio::test]
async fn a_failed_write_says_nothing_about_reads() {
    for status in ["400 Bad Request", "403 Forbidden", "500 Error", "507 Full"] {
        let script = ScriptedServer::new(vec![error(status, "Unheard")]).await;
        let bucket = script.bucket();
        bucket.put("k", Bytes::new()).await.expect_err("refused");
        assert!(!bucket.health().reads_fail, "{status}");
        bucket.get("k", 10).await.expect_err("refused");
        assert!(bucket.health().reads_fail, "{status}");
    }
}

#[tokio::test]
async fn cold_storage_is_distinguished_from_denial() {
    let script = ScriptedServer::new(vec![error("403 Forbidden", "InvalidObjectState")]).await;
    let bucket = script.bucket();
    let got = bucket.get("k", 10).await.expect_err("it is archived");
    assert!(matches!(got, BucketError::Archived { .. }), "{got:?}");
    assert_eq!(bucket.health().failing_since, None);
}

#[tokio::test]
async fn denials_give_the_cause_without_leaking_the_secret() {
    let script = ScriptedServer::new(vec![error("403 Forbidden", "SignatureDoesNotMatch")]).await;
    let bucket = script.bucket();
    let got = bucket.get("k", 10).await.expect_err("refused");
    let text = format!("{got} {got:?} {bucket:?} {:?}", bucket.health());
    assert!(matches!(got, BucketError::Denied { .. }), "{text}");
    assert!(
        text.contains("SignatureDoesNotMatch: the message"),
        "{text}"
    );
    assert!(!text.contains("the-secret"), "{text}");
    assert_eq!(got.to_string().lines().count(), 1);
    assert_eq!(script.seen().len(), 1);

    // A denial from a server with a skewed clock.
    let body = "<Error><Code>AccessDenied</Code></Error>";
    let date = "Date: Thu, 01 Jan 2015 00:00:00 GMT\r\n";
    let script = ScriptedServer::new(vec![reply("403 Forbidden", date, body)]).await;
    let bucket = script.bucket();
    assert_fails!(bucket.get("k", 10).await, ClockSkew);
    let ahead = bucket
        .health()
        .clock_ahead_seconds
        .expect("the response has a date");
    assert!(ahead < -86_400 * 365, "{ahead}");
}

#[test]
fn invalid_options_are_refused() {
    let check = |change: fn(&mut S3Options)| {
        let mut options = options();
        change(&mut options);
        S3Bucket::new(options).err()
    };
    let text = || "x".to_owned();
    assert_eq!(check(|_| ()), None);
    assert_eq!(check(|options| options.prefix = String::new()), None);
    for endpoint in [
        "s3.example.org",
        "ftp://s3",
        "http://",
        "http:///a",
        "http://u:p@s3",
        "http://s3?x",
    ] {
        let options = S3Options {
            endpoint: Some(endpoint.to_owned()),
            ..options()
        };
        let expected = S3OptionsError::Endpoint(endpoint.to_owned());
        assert_eq!(S3Bucket::new(options).err(), Some(expected));
    }
    let wrong = check(|options| options.bucket = "x".to_owned());
    assert_eq!(wrong, Some(S3OptionsError::Bucket(text())));
    let wrong = check(|options| options.prefix = "/x".to_owned());
    assert_eq!(wrong, Some(S3OptionsError::Prefix("/x".to_owned())));
    let wrong = check(|options| options.region = Some(String::new()));
    assert_eq!(wrong, Some(S3OptionsError::Region(String::new())));
}

#[tokio::test]
async fn the_bytes_of_a_range_are_reported_before_it_is_complete() {
    let head = "HTTP/1.1 206 Partial Content\r\nContent-Length: 10\r\nContent-Range: bytes 0-9/10";
    let beginning = format!("{head}\r\n\r\nx").into_bytes();
    let server = ScriptedServer::new(vec![ScriptedResponse::Stall(beginning)]).await;
    let bucket = server.bucket();
    let (sender, mut reported) = tokio::sync::mpsc::unbounded_channel();
    bucket.observe_reads(Arc::new(move |len| {
        sender.send(len).expect("the test listens")
    }));
    tokio::select! {
        len = reported.recv() => assert_eq!(len, Some(1)),
        outcome = bucket.get_range("pack", 0..10) => panic!("{outcome:?}"),
    }
}
