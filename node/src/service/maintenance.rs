//! Collects garbage and verifies the store on request.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_store::{CollectOptions, NarHash, VerifyOptions, VerifyProgress};
use tokio::time::timeout;

use crate::api::bucket::CollectRequest;
use crate::api::failure::{Failure, Kind};
use crate::api::report::verify_reply;
use crate::api::{GcReply, GcRequest, VerifyReply};
use crate::keeper::bucket_run::{collect_bucket, does_collect_bucket, foresee_bucket};
use crate::keeper::collect;
use crate::service::Services;
use crate::service::repair::fetch_all;
use crate::sys::task::{joined, spawn};

/// Collects the store, and on a keeper the bucket.
pub(crate) async fn gc(services: &Arc<Services>, request: GcRequest) -> Result<GcReply, Failure> {
    let (dry_run, full, force) = (request.dry_run, request.full, request.force);
    let options = CollectOptions { dry_run, full };
    let (mut reply, expired) = collect::run(&services.upkeep, options, false).await?;
    if does_collect_bucket(&services.upkeep) {
        let outcome = match dry_run {
            true => foresee_bucket(&services.upkeep, force, expired).await,
            false => collect_bucket(&services.upkeep, CollectRequest { dry_run, force }).await,
        };
        match outcome {
            Ok(bucket) => reply.bucket = Some(bucket),
            Err(failure) => reply.bucket_failed = Some(failure.to_string()),
        }
    } else {
        reply.bucket_is_keepers = services.mesh.get().is_some_and(|it| it.bucket.is_some());
    }
    Ok(reply)
}

/// A dry run on this node's disk. Only one runs at a time, also when its client has given up.
pub(crate) async fn foresee(services: &Arc<Services>) -> Result<GcReply, Failure> {
    let busy = |_| Failure::new(Kind::Busy, "the next collection is still being worked out");
    let last = Arc::clone(&services.foreseeing).lock_owned();
    let mut last = timeout(FORESEEN_WITHIN, last).await.map_err(busy)?;
    if let Some((_, reply)) = last.as_ref().filter(|(until, _)| Instant::now() < *until) {
        return Ok(reply.clone());
    }
    let upkeep = Arc::clone(&services.upkeep);
    let run = spawn(async move {
        let (dry_run, full) = (true, false);
        let (reply, _) = collect::run(&upkeep, CollectOptions { dry_run, full }, false).await?;
        // A slow run is reused, so that watchers take at most a thirtieth of a processor.
        let until = Instant::now() + 30 * Duration::from_millis(reply.millis);
        *last = (reply.millis >= 1000).then(|| (until, reply.clone()));
        Ok(reply)
    });
    joined(run.await)
}

/// Verifies the store. With `repair`, fetches damaged NARs from the cluster.
pub(crate) async fn verify(services: &Arc<Services>, repair: bool) -> Result<VerifyReply, Failure> {
    let start = Instant::now();
    let verify = move |services: &Arc<Services>| {
        let (local, options) = (&services.local, VerifyOptions { repair });
        let step = services.progress.begin("Checking packs and NARs");
        let mut progress = |at: VerifyProgress| step.reached(at.done, at.total);
        let report = local.store.verify(&options, &mut progress);
        report.inspect(|_| local.narinfos.clear())
    };
    let mut report = services.blocking(verify).await?;
    let damaged = report.damaged_nars.iter().map(|nar| nar.nar_hash);
    let damaged: Vec<NarHash> = damaged.filter(|_| repair).collect();
    let fetched = fetch_all(services, damaged).await;
    if fetched > 0 {
        let healed = report.healed_nars + fetched;
        report = services.blocking(verify).await?;
        report.healed_nars += healed;
    }
    Ok(verify_reply(&report, start.elapsed()))
}

const FORESEEN_WITHIN: Duration = Duration::from_secs(10);
