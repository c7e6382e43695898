//! The admin routes by which Nix's build hook avoids building what another member is already building.
//! [`crate::api::builds`] has their types. Outside a cluster, the advice is always to build.

use std::sync::Arc;

use axum::extract::Request;
use axum::routing::post;
use axum::{Json, Router};

use crate::api::builds::{BuildAdvice, OfferedOutputs};
use crate::http::request::{ApiResult, AppState};
use crate::http::state::HttpServer;

pub(super) fn routes() -> Router<Arc<HttpServer>> {
    Router::new()
        .route("/builds/advice", post(advice))
        .route("/builds/report", post(report))
}

/// Tells the hook whether to build a derivation, to wait for a member that is building it, or to fetch its outputs.
async fn advice(server: AppState, request: Request) -> ApiResult<BuildAdvice> {
    let request = server.read_json(request).await?;
    Ok(Json(match server.services.cluster.get() {
        Some(cluster) => cluster.builds.advise(request).await,
        None => BuildAdvice::Build,
    }))
}

/// Takes the hook's periodic report, which renews its claims on builds. Returns the awaited builds that have finished.
async fn report(server: AppState, request: Request) -> ApiResult<Vec<OfferedOutputs>> {
    let report = server.read_json(request).await?;
    let cluster = server.services.cluster.get();
    let offers = cluster.map(|cluster| cluster.builds.report(report));
    Ok(Json(offers.unwrap_or_default()))
}
