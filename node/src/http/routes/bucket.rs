//! The admin routes for the cluster's S3 bucket. They show its status, adopt it (allow filling a bucket that has no
//! objects of the cluster), check the server's consistency, collect its garbage, wait until paths are durable, and
//! rebuild a cluster from it after the loss of all nodes.

use axum::Json;
use axum::extract::Request;

use crate::api::bucket::{AwaitUploadReply, BucketCheckReport, BucketGcReply, BucketView};
use crate::api::cluster::RestoreFromBucketReply;
use crate::http::request::{ApiResult, AppState};
use crate::jobs::bucket::check::no_bucket;
use crate::service::caches::maintenance::{self, wait_for_bucket};
use crate::service::members::{adopt_bucket, recovery};
use crate::service::status::overview::bucket_view;

pub(super) async fn bucket(server: AppState) -> ApiResult<BucketView> {
    let view = bucket_view(&server.services).await;
    Ok(Json(view.ok_or_else(no_bucket)?))
}

pub(super) async fn adopt_bucket(server: AppState) -> ApiResult<BucketView> {
    adopt_bucket::adopt_bucket(&server.services).await?;
    bucket(server).await
}

pub(super) async fn check_bucket(server: AppState) -> ApiResult<BucketCheckReport> {
    Ok(Json(server.services.bucket_checker.run().await?))
}

pub(super) async fn collect_bucket(server: AppState, request: Request) -> ApiResult<BucketGcReply> {
    let reply = maintenance::collect_bucket(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}

pub(super) async fn await_durable(
    server: AppState,
    request: Request,
) -> ApiResult<AwaitUploadReply> {
    let reply = wait_for_bucket(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}

pub(super) async fn rebuild_cluster(
    server: AppState,
    request: Request,
) -> ApiResult<RestoreFromBucketReply> {
    let reply = recovery::rebuild(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}
