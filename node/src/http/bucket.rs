//! The admin routes for the cluster's S3 bucket. They show its status, adopt it (allow filling a bucket that has no
//! objects of the cluster), check the server's consistency, collect its garbage, wait until paths are durable, and
//! rebuild a cluster from it after the loss of all nodes.

use std::sync::Arc;

use axum::extract::Request;
use axum::routing::{get, post};
use axum::{Json, Router};

use crate::api::bucket::{AwaitUploadReply, BucketCheckReport, BucketGcReply, BucketView};
use crate::api::cluster::RestoreFromBucketReply;
use crate::http::request::{ApiResult, AppState};
use crate::http::state::HttpServer;
use crate::jobs::bucket::check::no_bucket;
use crate::service::caches::maintenance::{collect_bucket, wait_for_bucket};
use crate::service::members::adopt_bucket::adopt_bucket;
use crate::service::members::recovery;
use crate::service::status::overview::bucket_view;

pub(crate) fn routes() -> Router<Arc<HttpServer>> {
    Router::new()
        .route("/bucket", get(show))
        .route("/bucket/adopt", post(adopt))
        .route("/bucket/check", post(run_check))
        .route("/bucket/collect", post(run_collect))
        .route("/bucket/durable", post(durable))
        .route("/cluster/rebuild", post(rebuild))
}

async fn show(server: AppState) -> ApiResult<BucketView> {
    let view = bucket_view(&server.services).await;
    Ok(Json(view.ok_or_else(no_bucket)?))
}

async fn adopt(server: AppState) -> ApiResult<BucketView> {
    adopt_bucket(&server.services).await?;
    show(server).await
}

async fn run_check(server: AppState) -> ApiResult<BucketCheckReport> {
    Ok(Json(server.services.bucket_checker.run().await?))
}

async fn run_collect(server: AppState, request: Request) -> ApiResult<BucketGcReply> {
    let reply = collect_bucket(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}

async fn durable(server: AppState, request: Request) -> ApiResult<AwaitUploadReply> {
    let reply = wait_for_bucket(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}

async fn rebuild(server: AppState, request: Request) -> ApiResult<RestoreFromBucketReply> {
    let reply = recovery::rebuild(&server.services, server.read_json(request).await?);
    Ok(Json(reply.await?))
}
