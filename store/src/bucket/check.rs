//! Tests the consistency guarantees of an S3 server.
//!
//! Garbage collection of a bucket requires read-after-write consistency on every connection: a
//! written object is readable and listed, and a deleted object is neither. [`check`] writes, lists
//! and deletes under `check/<random>/` from concurrent clients and reports which guarantees held.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;

use super::{Bucket, BucketError, retry_under_new_key};
use crate::clock_offset::ClockOffset;
use crate::lock::Mutex;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsistencyReport {
    /// One result per guarantee, in the order of [`ConsistencyGuarantee::ALL`].
    pub steps: Vec<GuaranteeResult>,
    /// A failed write that ended its round, if any.
    pub write_error: Option<BucketError>,
    /// The cleanup error, if any. Objects may then remain under `check/`.
    pub cleanup_error: Option<String>,
    /// Whether old versions are kept, so that a deletion frees no space.
    pub keeps_versions: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuaranteeResult {
    pub guarantee: ConsistencyGuarantee,
    pub tries: u32,
    /// Whether it held.
    pub status: CheckStatus,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CheckStatus {
    Holds,
    /// The guarantee was violated at least once.
    Violated {
        /// The first violation.
        reason: String,
    },
    /// No violation was seen, but some requests failed or none were made.
    Unknown {
        /// The first failure.
        reason: String,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConsistencyGuarantee {
    /// A written object is readable, whole and in ranges.
    PutThenGet,
    /// HEAD returns a written object's length.
    PutThenHead,
    /// A written object is listed.
    PutThenList,
    /// Pages are in key order and omit nothing.
    Paging,
    /// A deleted object cannot be read.
    DeleteThenGet,
    /// HEAD does not find a deleted object.
    DeleteThenHead,
    /// A deleted object is not listed.
    DeleteThenList,
    /// The server's clock is within an hour of this machine's.
    Clock,
}

impl ConsistencyGuarantee {
    pub const ALL: [ConsistencyGuarantee; 8] = [
        ConsistencyGuarantee::PutThenGet,
        ConsistencyGuarantee::PutThenHead,
        ConsistencyGuarantee::PutThenList,
        ConsistencyGuarantee::Paging,
        ConsistencyGuarantee::DeleteThenGet,
        ConsistencyGuarantee::DeleteThenHead,
        ConsistencyGuarantee::DeleteThenList,
        ConsistencyGuarantee::Clock,
    ];
}

impl fmt::Display for ConsistencyGuarantee {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::PutThenGet => "put, then get",
            Self::PutThenHead => "put, then head",
            Self::PutThenList => "put, then list",
            Self::Paging => "pages of a listing",
            Self::DeleteThenGet => "delete, then get",
            Self::DeleteThenHead => "delete, then head",
            Self::DeleteThenList => "delete, then list",
            Self::Clock => "clock",
        })
    }
}

impl fmt::Display for CheckStatus {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Holds => f.write_str("holds"),
            Self::Violated { reason } => write!(f, "VIOLATED: {reason}"),
            Self::Unknown { reason } => write!(f, "unknown: {reason}"),
        }
    }
}

impl ConsistencyReport {
    /// Whether every guarantee always held.
    pub fn is_consistent(&self) -> bool {
        let mut steps = self.steps.iter();
        steps.all(|step| step.status == CheckStatus::Holds)
    }
}

/// Tests every guarantee in `rounds` concurrent rounds, each from all `clients`, then deletes the test objects.
///
/// All clients must use the same bucket. Pass several, at least one per server address, to cover
/// several connections. Paging is only tested with pages of at most four objects.
///
/// **Cancellation**: leaves objects under `check/`, which do no harm.
pub async fn check(clients: &[Arc<dyn Bucket>], rounds: u32) -> ConsistencyReport {
    let name = getrandom::u64().expect("the system's random source works");
    let folder = format!("check/{name:016x}");
    let untried = ConsistencyGuarantee::ALL.map(|guarantee| GuaranteeResult {
        guarantee,
        tries: 0,
        status: unknown("it could not be tried"),
    });
    let findings = GuaranteeResultCollector(Mutex::new(untried));
    let mut write_error = None;
    let mut cleanup_error = None;
    if let Some(first) = clients.first() {
        let rounds =
            (0..rounds as usize).map(|round| try_round(clients, round, &folder, &findings));
        write_error = join_all(rounds).await.into_iter().find_map(Result::err);
        cleanup_error = delete_folder(first.as_ref(), &folder).await.err();
    }
    for client in clients {
        findings.add(ConsistencyGuarantee::Clock, check_clock(client.as_ref()));
    }
    let steps = findings.0.lock().to_vec();
    ConsistencyReport {
        steps,
        write_error,
        cleanup_error: cleanup_error.map(|error| error.to_string()),
        keeps_versions: clients.iter().any(|client| client.health().keeps_versions),
    }
}

/// Accumulates the results of a check, in the order of [`ConsistencyGuarantee::ALL`].
struct GuaranteeResultCollector(Mutex<[GuaranteeResult; 8]>);

impl GuaranteeResultCollector {
    /// Counts a try. The status is the first violation, or else the first failure.
    fn add(&self, guarantee: ConsistencyGuarantee, finding: Result<(), CheckStatus>) {
        let mut steps = self.0.lock();
        let step = &mut steps[guarantee as usize];
        let status = finding.err().unwrap_or(CheckStatus::Holds);
        let replaces = matches!(
            (&step.status, &status),
            (CheckStatus::Holds, _) | (CheckStatus::Unknown { .. }, CheckStatus::Violated { .. })
        );
        if step.tries == 0 || replaces {
            step.status = status;
        }
        step.tries = step.tries.saturating_add(1);
    }
}

impl From<BucketError> for CheckStatus {
    fn from(error: BucketError) -> Self {
        let reason = error.to_string();
        match error {
            // The server did respond, but wrongly, so these errors are violations.
            BucketError::InvalidResponse { .. }
            | BucketError::NotFound { .. }
            | BucketError::TooLong { .. }
            | BucketError::Truncated { .. } => Self::Violated { reason },
            _ => Self::Unknown { reason },
        }
    }
}

fn check_clock(client: &dyn Bucket) -> Result<(), CheckStatus> {
    let ahead = client.health().clock_ahead_seconds;
    let ahead = ahead.ok_or_else(|| unknown("no answer had a date"))?;
    if ahead.unsigned_abs() > CLOCK_SECONDS_MAX {
        let reason = format!(
            "the server's clock is {} this machine's",
            ClockOffset(ahead)
        );
        return Err(CheckStatus::Violated { reason });
    }
    Ok(())
}

/// Writes a few objects through one client and deletes them through another, verifying each step
/// from all clients. Ends at a write that fails.
async fn try_round(
    clients: &[Arc<dyn Bucket>],
    round: usize,
    parent: &str,
    findings: &GuaranteeResultCollector,
) -> Result<(), BucketError> {
    let folder = &format!("{parent}/{round}");
    let client = |number: usize| Arc::clone(&clients[number % clients.len()]);
    let mut present = BTreeSet::new();
    let mut failed = BTreeSet::new();
    for name in NAMES {
        let key = match put_probe(&*client(round), &format!("{folder}/{name}"), &mut failed).await {
            Ok(key) => key,
            Err(error) => {
                findings.add(ConsistencyGuarantee::PutThenGet, Err(error.clone().into()));
                // The round ends here, or each further object would wait for a server that is down or refusing.
                return Err(error);
            }
        };
        present.insert(key.clone());
        check_key(clients, folder, &key, &present, findings).await;
    }
    check_paging(clients, folder, &present, &failed, findings).await;
    for key in present.clone() {
        if let Err(error) = client(round + 1).delete(&key).await {
            findings.add(ConsistencyGuarantee::DeleteThenGet, Err(error.into()));
            return Ok(());
        }
        present.remove(&key);
        check_key(clients, folder, &key, &present, findings).await;
    }
    Ok(())
}

/// Writes a test object whose key begins with `name`, and returns that key. Adds to `failed` the keys of failed
/// attempts, which may or may not exist.
pub async fn put_probe(
    client: &dyn Bucket,
    name: &str,
    failed: &mut BTreeSet<String>,
) -> Result<String, BucketError> {
    let key = retry_under_new_key(|attempt| {
        let key = name.to_owned() + &"0".repeat(attempt as usize);
        failed.insert(key.clone());
        async move { client.put(&key, body_of(&key)).await.map(|()| key) }
    });
    let key = key.await?;
    failed.remove(&key);
    Ok(key)
}

/// Checks from all clients concurrently that `key` exists exactly when it is in `present`.
async fn check_key(
    clients: &[Arc<dyn Bucket>],
    folder: &str,
    key: &str,
    present: &BTreeSet<String>,
    findings: &GuaranteeResultCollector,
) {
    use ConsistencyGuarantee::{
        DeleteThenGet, DeleteThenHead, DeleteThenList, PutThenGet, PutThenHead, PutThenList,
    };
    let is_there = present.contains(key);
    let (get, head, list) = if is_there {
        (PutThenGet, PutThenHead, PutThenList)
    } else {
        (DeleteThenGet, DeleteThenHead, DeleteThenList)
    };
    let prefix = &format!("{folder}/");
    let checks = clients.iter().map(|client| async move {
        tokio::join!(
            check_get(client.as_ref(), key, is_there),
            check_head(client.as_ref(), key, is_there),
            check_list(client.as_ref(), prefix, key, is_there),
        )
    });
    for (by_get, by_head, by_list) in join_all(checks).await {
        findings.add(get, by_get);
        findings.add(head, by_head);
        findings.add(list, by_list);
    }
}

async fn check_get(client: &dyn Bucket, key: &str, is_there: bool) -> Result<(), CheckStatus> {
    let expected = body_of(key);
    let len = expected.len() as u64;
    if !is_there {
        return match client.get(key, len).await {
            Err(BucketError::NotFound { .. }) => Ok(()),
            Ok(_) => Err(violation(key, "is read after it was deleted")),
            Err(error) => Err(error.into()),
        };
    }
    let body = client.get(key, len).await?;
    let (first, last) = tokio::join!(
        client.get_range(key, 0..len / 2),
        client.get_range(key, len / 2..len)
    );
    let joined = [first?, last?].concat();
    if body == expected && joined == expected {
        Ok(())
    } else {
        Err(violation(key, "is not read as it was written"))
    }
}

async fn check_head(client: &dyn Bucket, key: &str, is_there: bool) -> Result<(), CheckStatus> {
    let expected = is_there.then(|| body_of(key).len() as u64);
    match client.head(key).await? {
        found if found == expected => Ok(()),
        Some(_) if !is_there => Err(violation(key, "has a length after it was deleted")),
        Some(_) => Err(violation(key, "has another length than was written")),
        None => Err(violation(key, "has no length after it was written")),
    }
}

async fn check_list(
    client: &dyn Bucket,
    folder: &str,
    key: &str,
    is_there: bool,
) -> Result<(), CheckStatus> {
    let keys = keys(client, folder).await?.0;
    match (keys.iter().any(|listed| listed == key), is_there) {
        (true, false) => Err(violation(key, "is listed after it was deleted")),
        (false, true) => Err(violation(key, "is not listed after it was written")),
        _ => Ok(()),
    }
}

async fn check_paging(
    clients: &[Arc<dyn Bucket>],
    folder: &str,
    present: &BTreeSet<String>,
    failed: &BTreeSet<String>,
    findings: &GuaranteeResultCollector,
) {
    let prefix = format!("{folder}/");
    let listings = clients.iter().map(|client| keys(client.as_ref(), &prefix));
    for listing in join_all(listings).await {
        let finding = match listing {
            // A single page says nothing about paging.
            Ok((_, pages)) if pages < 2 => continue,
            Ok((keys, _)) if keys.iter().filter(|key| !failed.contains(*key)).eq(present) => Ok(()),
            Ok((keys, _)) => {
                let reason = format!("listed {keys:?}, expected {present:?}");
                Err(CheckStatus::Violated { reason })
            }
            Err(error) => Err(error.into()),
        };
        findings.add(ConsistencyGuarantee::Paging, finding);
    }
}

/// Returns the keys under `prefix` in listed order, and the page count.
async fn keys(client: &dyn Bucket, prefix: &str) -> Result<(Vec<String>, usize), BucketError> {
    let mut keys: Vec<String> = Vec::new();
    for pages in 1..=PAGES_MAX {
        let page = client.list(prefix, keys.last().map(String::as_str)).await?;
        keys.extend(page.objects.into_iter().map(|object| object.key));
        if page.is_last {
            return Ok((keys, pages));
        }
    }
    Ok((keys, PAGES_MAX))
}

async fn delete_folder(client: &dyn Bucket, folder: &str) -> Result<(), BucketError> {
    let (keys, _) = keys(client, &format!("{folder}/")).await?;
    for key in keys {
        client.delete(&key).await?;
    }
    Ok(())
}

/// The key followed by all 256 byte values, so each object's body is unique.
fn body_of(key: &str) -> Bytes {
    key.bytes().chain(0..=255).collect()
}

fn violation(key: &str, fault: &str) -> CheckStatus {
    let reason = format!("{key} {fault}");
    CheckStatus::Violated { reason }
}

fn unknown(reason: &str) -> CheckStatus {
    let reason = reason.to_owned();
    CheckStatus::Unknown { reason }
}

/// The names of the test objects: unsorted, with characters that sort before, between and after the slash and digits.
///
/// Like the real keys in a bucket, no name begins with that of a folder beside it. The S3 server SeaweedFS lists folder
/// by folder, so it would put `a/b` before `a-b` and fail the check needlessly.
const NAMES: [&str; 7] = ["m", "a-b", "d/b", "z_", "a.b", "B0", "a0"];
/// The largest tolerated clock offset. Retention uses the server's timestamps and is unsafe with a larger one.
const CLOCK_SECONDS_MAX: u64 = 3600;
/// Far more pages than a check needs.
const PAGES_MAX: usize = 1000;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_that_lists_folder_by_folder_has_the_names_in_byte_order() {
        let mut names = NAMES;
        names.sort_by(|a, b| a.split('/').cmp(b.split('/')));
        assert!(names.is_sorted(), "{names:?}");
    }
}
