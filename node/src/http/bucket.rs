//! The bucket's admin API: status, waiting for durability, checks, and cluster rebuild.

use std::sync::Arc;

use axum::extract::{Request, State};
use axum::routing::{get, post};
use axum::{Json, Router};

use crate::api::bucket::{BucketCheck, BucketView, CollectReply, DurableReply};
use crate::api::cluster::RebuildReply;
use crate::api::failure::Failure;
use crate::http::request::{JSON_LEN_MAX, json_body};
use crate::http::state::Server;
use crate::keeper::bucket_run::{checked, collect_bucket, no_bucket};
use crate::service::overview::current;
use crate::service::{durability, recovery};

pub(crate) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/bucket", get(show))
        .route("/bucket/check", post(run_check))
        .route("/bucket/collect", post(run_collect))
        .route("/bucket/durable", post(durable))
        .route("/cluster/rebuild", post(rebuild))
}

async fn show(State(server): State<Arc<Server>>) -> Result<Json<BucketView>, Failure> {
    current(&server.services)
        .await
        .map(Json)
        .ok_or_else(no_bucket)
}

async fn run_check(State(server): State<Arc<Server>>) -> Result<Json<BucketCheck>, Failure> {
    Ok(Json(checked(&server.services.upkeep).await?))
}

async fn run_collect(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<CollectReply>, Failure> {
    let request = json_body(&server, request, JSON_LEN_MAX).await?;
    Ok(Json(
        collect_bucket(&server.services.upkeep, request).await?,
    ))
}

async fn durable(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<DurableReply>, Failure> {
    let request = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = durability::wait(Arc::clone(&server.services), request);
    Ok(Json(reply.await?))
}

async fn rebuild(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<RebuildReply>, Failure> {
    let request = json_body(&server, request, JSON_LEN_MAX).await?;
    let reply = recovery::rebuild(Arc::clone(&server.services), request);
    Ok(Json(reply.await?))
}
