//! Tests the server of the bucket for the guarantees that collection relies on.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::bucket::check::{Verdict, check};
use parking_lot::Mutex;

use crate::api::ErrorKind;
use crate::api::bucket::{BucketCheck, BucketCheckStep};
use crate::api::failure::Failure;
use crate::local::Local;
use crate::sys::log::chain;

pub(crate) struct BucketChecker {
    local: Arc<Local>,
    passed_at: Mutex<Option<Instant>>,
}

impl BucketChecker {
    pub(crate) fn new(local: Arc<Local>) -> BucketChecker {
        let passed_at = Mutex::default();
        BucketChecker { local, passed_at }
    }

    pub(super) fn has_passed_recently(&self) -> bool {
        let passed_at = *self.passed_at.lock();
        passed_at.is_some_and(|at| at.elapsed() < CHECK_HOLDS_FOR)
    }

    pub(crate) async fn run(&self) -> Result<BucketCheck, Failure> {
        let (remote, name) = self.local.bucket.get().cloned().ok_or_else(no_bucket)?;
        let clients: Option<Vec<_>> = (0..CHECK_CLIENTS)
            .map(|_| remote.another_client(CHECK_PAGE_LEN))
            .collect();
        let clients = clients.unwrap_or_else(|| vec![remote]);
        let report = check(&clients, CHECK_ROUNDS).await;
        *self.passed_at.lock() = report.holds().then(Instant::now);
        let steps = report.steps.iter().map(|step| BucketCheckStep {
            guarantee: step.guarantee.to_string(),
            tries: step.tries,
            holds: step.verdict == Verdict::Holds,
            found: step.verdict.to_string(),
        });
        Ok(BucketCheck {
            name,
            holds: report.holds(),
            answered: { report.steps.iter() }
                .all(|step| !matches!(step.verdict, Verdict::Unknown { .. })),
            steps: steps.collect(),
            left_behind: report.left_behind.clone(),
            keeps_versions: report.keeps_versions,
        })
    }
}

pub(crate) fn no_bucket() -> Failure {
    let message = "this node has no bucket configured: set s3.bucket";
    Failure::new(ErrorKind::NoBucket, message)
}

pub(crate) fn unanswered(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(ErrorKind::NobodyReached, chain(error))
}

/// Connections a check uses, if the server keeps them separate.
const CHECK_CLIENTS: usize = 3;
/// Short enough to exercise pagination.
const CHECK_PAGE_LEN: u16 = 4;
const CHECK_ROUNDS: u32 = 5;
/// A check takes hundreds of requests, so collections that follow each other share one.
const CHECK_HOLDS_FOR: Duration = Duration::from_secs(60);
