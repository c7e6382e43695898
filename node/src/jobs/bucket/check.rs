//! Tests whether the bucket's S3 server gives the consistency guarantees that garbage collection relies on: on every
//! connection, a written object is at once readable and listed, and a deleted one is neither. The probing itself is in
//! `attic_store`; this file turns it into API results.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::bucket::BucketError;
use attic_store::bucket::check::{CheckStatus, ConsistencyReport, check};
use parking_lot::Mutex;

use crate::api::ErrorKind;
use crate::api::bucket::{BucketCheckReport, BucketCheckStep};
use crate::api::failure::Failure;
use crate::local_node::LocalNode;
use crate::sys::clock::is_within;
use crate::sys::log::chain;

/// Runs the check for the `s3 check` command and before a collection deletes packs, and remembers the last pass.
pub(crate) struct BucketChecker {
    local: Arc<LocalNode>,
    passed_at: Mutex<Option<Instant>>,
}

impl BucketChecker {
    pub(crate) fn new(local: Arc<LocalNode>) -> Self {
        let passed_at = Mutex::default();
        Self { local, passed_at }
    }

    /// Fails unless the server passes the check, or recently has. Without its guarantees, collection could lose data.
    pub(super) async fn require_passed_check(&self) -> Result<(), Failure> {
        let passed_at = *self.passed_at.lock();
        if is_within(passed_at, CHECK_VALID_FOR) {
            return Ok(());
        }
        let (report, name) = self.run_check().await?;
        if let Some(error) = &report.write_error {
            return Err(collection_failure(error));
        }
        let mut steps = report.steps.iter();
        let Some(step) = steps.find(|step| step.status != CheckStatus::Holds) else {
            return Ok(());
        };
        if !is_conclusive(&report) {
            let message = format!("{name} does not always answer: {}", step.status);
            return Err(Failure::new(ErrorKind::BucketFailed, message));
        }
        let message = format!(
            "the bucket does not keep a guarantee that collection relies on ({}: {}): see `s3 check`",
            step.guarantee, step.status
        );
        Err(Failure::new(ErrorKind::Conflict, message))
    }

    pub(crate) async fn run(&self) -> Result<BucketCheckReport, Failure> {
        let (report, name) = self.run_check().await?;
        let steps = report.steps.iter().map(|step| BucketCheckStep {
            guarantee: step.guarantee.to_string(),
            tries: step.tries,
            holds: step.status == CheckStatus::Holds,
            found: step.status.to_string(),
        });
        Ok(BucketCheckReport {
            name,
            holds: report.is_consistent(),
            answered: is_conclusive(&report),
            steps: steps.collect(),
            left_behind: report.cleanup_error.clone(),
            keeps_versions: report.keeps_versions,
        })
    }

    /// Runs a check over several connections, and remembers whether it has passed. Also returns the bucket's name.
    async fn run_check(&self) -> Result<(ConsistencyReport, String), Failure> {
        let (remote, name) = self.local.bucket.get().cloned().ok_or_else(no_bucket)?;
        let clients: Option<Vec<_>> = (0..CHECK_CLIENTS)
            .map(|_| remote.new_client(CHECK_PAGE_LEN))
            .collect();
        let clients = clients.unwrap_or_else(|| vec![remote]);
        let report = check(&clients, CHECK_ROUNDS).await;
        *self.passed_at.lock() = report.is_consistent().then(Instant::now);
        Ok((report, name))
    }
}

/// Returns whether every step has shown its guarantee to hold or to be broken, rather than failing to find out.
fn is_conclusive(report: &ConsistencyReport) -> bool {
    let mut steps = report.steps.iter();
    steps.all(|step| !matches!(step.status, CheckStatus::Unknown { .. }))
}

pub(super) fn collection_failure(error: &BucketError) -> Failure {
    match error {
        BucketError::Full { .. } => {
            Failure::new(ErrorKind::Conflict, format!("{error}. {AT_QUOTA}"))
        }
        _ => bucket_failure(error),
    }
}

pub(crate) fn no_bucket() -> Failure {
    let message =
        "this node was started with no bucket configured: restart it once s3.bucket is set";
    Failure::new(ErrorKind::NoBucket, message)
}

pub(crate) fn bucket_failure(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(ErrorKind::BucketFailed, chain(error))
}

const AT_QUOTA: &str = "A collection writes before it deletes. To free a bucket at its quota, raise the \
    quota until the waiting paths fit, run this collection now and again after s3.grace, then lower the quota";
/// The number of connections that a check uses, if the bucket supports separate clients.
const CHECK_CLIENTS: usize = 3;
/// The check lists with pages this short, so that it exercises pagination.
const CHECK_PAGE_LEN: u16 = 4;
const CHECK_ROUNDS: u32 = 5;
/// A check takes hundreds of requests, so collections that follow each other share one.
const CHECK_VALID_FOR: Duration = Duration::from_secs(60);
