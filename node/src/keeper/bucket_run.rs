//! Checks the bucket, runs a collection of it, and reports the outcome.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::Dot;
use attic_store::bucket::BucketError;
use attic_store::bucket::check::{Verdict, check};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::api::bucket::{BucketCheck, BucketCheckStep, CollectReply, CollectRequest};
use crate::api::failure::{Failure, Kind};
use crate::bucket::s3;
use crate::cluster::slot::mesh_of;
use crate::keeper::Upkeep;
use crate::keeper::bucket_gc::{CollectError, collect};
use crate::keeper::retention::Paths;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Deletes unreferenced data from the bucket and records the result.
pub(crate) async fn collect_bucket(
    upkeep: &Arc<Upkeep>,
    request: CollectRequest,
) -> Result<CollectReply, Failure> {
    let outcome = collect_once(upkeep, request, HashSet::new()).await;
    if request.dry_run {
        return outcome;
    }
    upkeep.collections.note_bucket(outcome.as_ref());
    let gc = &upkeep.local.metrics.gc;
    match &outcome {
        Ok(reply) if reply.stops.is_empty() => gc.bucket_runs.inc(),
        _ => gc.bucket_failures.inc(),
    };
    if let Ok(reply) = &outcome {
        gc.bucket_deleted_packs.inc_by(reply.deleted.count);
        gc.bucket_freed_bytes.inc_by(reply.deleted.bytes);
    }
    outcome
}

/// A dry run of bucket collection, assuming the paths in `without` are gone.
pub(crate) async fn foresee_bucket(
    upkeep: &Arc<Upkeep>,
    force: bool,
    without: Paths,
) -> Result<CollectReply, Failure> {
    let mesh = mesh_of(&upkeep.mesh)?;
    let gone = blocking(move || {
        let dots = without.iter().filter_map(|(cache, path)| {
            let id = mesh.local.caches.find(cache.as_str())?.settings.shared_as?;
            Some(mesh.view.dots(id, path))
        });
        dots.flatten().collect()
    });
    let dry_run = true;
    let request = CollectRequest { dry_run, force };
    collect_once(upkeep, request, gone.await).await
}

/// Whether this node has a bucket to collect.
pub(crate) fn does_collect_bucket(upkeep: &Upkeep) -> bool {
    let mesh = upkeep.mesh.get();
    mesh.is_some_and(|mesh| mesh.is_writing_behind())
}

async fn collect_once(
    upkeep: &Arc<Upkeep>,
    request: CollectRequest,
    gone: HashSet<Dot>,
) -> Result<CollectReply, Failure> {
    let started = Instant::now();
    let mesh = mesh_of(&upkeep.mesh)?;
    let shared = mesh.bucket.clone().ok_or_else(no_bucket)?;
    // Any answer will do.
    let answer = timeout(ANSWER_MAX, shared.ask()).await;
    if matches!(answer, Err(_) | Ok(Err(BucketError::Unreachable { .. }))) {
        let message = format!("{} does not answer", shared.name);
        return Err(Failure::new(Kind::NobodyReached, message));
    }
    // Without the server's guarantees, collection could delete live data.
    let checked_at = *upkeep.bucket_checked_at.lock();
    if !request.dry_run && checked_at.is_none_or(|at| at.elapsed() >= CHECK_HOLDS_FOR) {
        let check = checked(upkeep).await?;
        if let Some(step) = check.steps.iter().find(|step| !step.holds) {
            if !check.answered {
                let message = format!("{} does not always answer: {}", shared.name, step.found);
                return Err(Failure::new(Kind::NobodyReached, message));
            }
            let message = format!(
                "the bucket does not keep a guarantee that collection relies on ({}: {}): see \
                 `s3 check`",
                step.guarantee, step.found
            );
            return Err(Failure::new(Kind::Conflict, message));
        }
    }
    let (done, collected) = oneshot::channel();
    let collecting = Arc::clone(&mesh);
    // The task outlives the request and ends with the mesh.
    mesh.spawn(async move { drop(done.send(collect(&collecting, &shared, request, gone).await)) });
    let collected = collected.await;
    let millis = u64::try_from(started.elapsed().as_millis()).unwrap_or(u64::MAX);
    let conflict = match collected {
        Ok(Ok(reply)) => return Ok(CollectReply { millis, ..reply }),
        Ok(Err(error @ (CollectError::NotReady | CollectError::Behind(_)))) => error.to_string(),
        Ok(Err(error)) => return Err(unanswered(&error)),
        Err(_) => "the node has left the cluster or is stopping".to_owned(),
    };
    Err(Failure::new(Kind::Conflict, conflict))
}

/// Tests the server for the required guarantees.
pub(crate) async fn checked(upkeep: &Upkeep) -> Result<BucketCheck, Failure> {
    let (remote, name) = upkeep.local.open_bucket("").ok_or_else(no_bucket)?;
    let mut clients = vec![remote];
    if let Some(s3) = upkeep.local.config.s3.clone() {
        // Separate connections, with pages short enough to exercise pagination.
        let open = move |_| s3::open_for_check(&s3);
        let opened = blocking(|| (0..CHECK_CLIENTS).map(open).collect::<Result<_, _>>());
        clients = opened.await.map_err(Failure::internal)?;
    }
    let report = check(&clients, CHECK_ROUNDS).await;
    *upkeep.bucket_checked_at.lock() = report.holds().then(Instant::now);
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

pub(crate) fn no_bucket() -> Failure {
    let message = "this node has no bucket configured: set s3.bucket";
    Failure::new(Kind::NoBucket, message)
}

pub(crate) fn unanswered(error: &(dyn std::error::Error + 'static)) -> Failure {
    Failure::new(Kind::NobodyReached, chain(error))
}

/// Connections a check uses, if the server keeps them separate.
const CHECK_CLIENTS: usize = 3;
const CHECK_ROUNDS: u32 = 5;
/// How long a collection waits for the bucket before it begins.
const ANSWER_MAX: Duration = Duration::from_secs(10);
/// A check takes hundreds of requests, so collections that follow each other share one.
const CHECK_HOLDS_FOR: Duration = Duration::from_secs(60);
