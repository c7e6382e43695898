//! The maintenance operations of the admin API: garbage collection, verification, and waiting for the bucket.

use std::sync::Arc;
use std::time::Instant;

use attic_store::{CollectionOptions, NarHash, VerifyOptions, VerifyProgress};
use futures::{StreamExt, stream};

use crate::api::ErrorKind;
use crate::api::bucket::{
    AwaitUploadReply, AwaitUploadRequest, BucketGcReply, BucketGcRequest, DURABLE_PATHS_MAX,
};
use crate::api::failure::Failure;
use crate::api::report::verify_reply;
use crate::api::{GcReply, GcRequest, VerifyReply};
use crate::fetch::download::spec::DownloadPurpose;
use crate::fetch::resolve::NarQuery;
use crate::jobs::bucket::check::no_bucket;
use crate::jobs::bucket::wait::wait_until_durable;
use crate::jobs::gc::collect;
use crate::service::Services;
use crate::service::errors::no_such_cache;

/// Collects garbage in the store, and also in the bucket if this node is a keeper.
pub(crate) async fn gc(services: &Arc<Services>, request: GcRequest) -> Result<GcReply, Failure> {
    let dry_run = request.dry_run;
    let full = request.full;
    let force = request.force;
    let options = CollectionOptions { dry_run, full };
    // Finished downloads are stored first, so that a path that was just served counts as used.
    services.store_downloads().await;
    // Members take turns to expire the cluster's paths. `false` makes this node do it even if it is not its turn.
    let (mut reply, expired) = collect::run_collection(&services.jobs, options, false).await?;
    // `status` previews the next collection without `full`. A dry run gives that preview, and a real run outdates it.
    if !(dry_run && full) {
        services
            .status
            .gc_preview
            .set(dry_run.then(|| reply.clone()));
    }
    let cluster = services.cluster.get();
    if let Some(keeper) = cluster.as_ref().and_then(|cluster| cluster.keeper()) {
        let outcome = if dry_run {
            keeper.collector.dry_run(force, expired).await
        } else {
            keeper
                .collector
                .collect(BucketGcRequest { dry_run, force })
                .await
        };
        match outcome {
            Ok(bucket) => reply.bucket = Some(bucket),
            Err(failure) => reply.bucket_failed = Some(failure.to_string()),
        }
    } else {
        reply.bucket_is_keepers = cluster.is_some_and(|cluster| cluster.context.bucket.is_some());
    }
    Ok(reply)
}

/// Verifies the store. With `repair`, it fetches damaged NARs from the cluster, and verifies again for the report.
pub(crate) async fn verify(services: &Arc<Services>, repair: bool) -> Result<VerifyReply, Failure> {
    let start = Instant::now();
    services.store_downloads().await;
    let verify = move |services: &Arc<Services>| {
        let local = &services.local;
        let options = VerifyOptions { repair };
        let step = services
            .membership
            .progress
            .begin("Checking packs and NARs");
        let mut progress = |at: VerifyProgress| step.set_progress(at.done, at.total);
        local.store.verify(&options, &mut progress)
    };
    let mut report = services.blocking(verify).await?;
    let damaged: Vec<NarHash> = if repair {
        report.damaged_nars.iter().map(|nar| nar.nar_hash).collect()
    } else {
        Vec::new()
    };
    let fetched = repair_all(services, damaged).await;
    if fetched > 0 {
        let healed = report.healed_nars + fetched;
        report = services.blocking(verify).await?;
        report.healed_nars += healed;
    }
    Ok(verify_reply(&report, start.elapsed()))
}

/// Downloads the damaged chunks of `nars` again, trying each cache in turn. Returns the number of NARs repaired.
async fn repair_all(services: &Services, nars: Vec<NarHash>) -> u64 {
    let caches = &services.local.caches.snapshot();
    let resolver = &services.resolver;
    let repairs = stream::iter(nars).map(|nar| async move {
        for cache in caches.values() {
            let query = NarQuery::frames(cache, nar);
            let repaired = resolver.repair(&query, DownloadPurpose::Copy).await;
            if repaired.is_some() {
                return 1;
            }
        }
        0
    });
    let repaired: Vec<u64> = repairs.buffer_unordered(REPAIRS_MAX).collect().await;
    repaired.iter().sum()
}

/// Collects garbage in the bucket. If this node has none, the error names the keepers that have one.
pub(crate) async fn collect_bucket(
    services: &Services,
    request: BucketGcRequest,
) -> Result<BucketGcReply, Failure> {
    let cluster = services.require_cluster()?;
    if let Some(jobs) = &cluster.bucket_jobs {
        return jobs.collector.collect(request).await;
    }
    let keepers = cluster.context.view.other_keepers_with_bucket();
    if keepers.is_empty() {
        return Err(no_bucket());
    }
    let message = format!(
        "only a keeper with `[s3]` collects the bucket: run this on {}",
        cluster.names_of(keepers).join(" or ")
    );
    Err(Failure::new(ErrorKind::BucketElsewhere, message))
}

/// Waits until paths are durable or the time is up, and returns those that are not.
pub(crate) async fn wait_for_bucket(
    services: &Services,
    request: AwaitUploadRequest,
) -> Result<AwaitUploadReply, Failure> {
    if request.paths.len() > DURABLE_PATHS_MAX {
        let message = format!("more than {DURABLE_PATHS_MAX} paths");
        return Err(Failure::bad_request(message));
    }
    let cluster = services.require_cluster()?;
    let cache = services.local.caches.find(request.cache.as_str());
    let cache = cache.ok_or_else(no_such_cache)?;
    wait_until_durable(&cluster.member, cluster.backlog(), &cache, request).await
}

/// At most this many NARs are repaired at a time.
const REPAIRS_MAX: usize = 4;
