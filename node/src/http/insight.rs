//! The routes of [`crate::api::insight`].

use std::sync::Arc;

use attic_store::{StorePath, StorePathHash};
use axum::extract::{Path, Query, State};
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use serde::Deserialize;

use crate::api::GcReply;
use crate::api::failure::Failure;
use crate::api::insight::{About, Matches, PathReport, Progress, RecentPush};
use crate::auth::Caller;
use crate::http::request::parse_name;
use crate::http::state::Server;
use crate::service::caches::find_cache;
use crate::service::{about, browse, maintenance};
use crate::sys::task::blocking;

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/about", get(about))
        .route("/caches/{name}/sample", post(sample))
        .route("/caches/{name}/search", get(search))
        .route("/caches/{name}/paths/{hash}", get(report))
        .route("/pushes", get(pushes))
        .route("/gc/next", get(next_collection))
        .route("/progress", get(progress))
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Parameters {
    clock: bool,
    q: String,
}

async fn about(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    Query(parameters): Query<Parameters>,
) -> Result<Json<About>, Failure> {
    about::about(&server.services, &caller, parameters.clock)
        .await
        .map(Json)
}

async fn sample(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
) -> Result<Json<StorePath>, Failure> {
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    Ok(Json(server.services.samples.make(&cache)))
}

async fn search(
    State(server): State<Arc<Server>>,
    Path(name): Path<String>,
    Query(parameters): Query<Parameters>,
) -> Result<Json<Matches>, Failure> {
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    Ok(Json(
        blocking(move || browse::search(&server.services, &cache, &parameters.q)).await?,
    ))
}

async fn report(
    State(server): State<Arc<Server>>,
    Path((name, hash)): Path<(String, StorePathHash)>,
) -> Result<Json<PathReport>, Failure> {
    let cache = find_cache(&server.services, &parse_name(&name)?)?;
    blocking(move || browse::report(&server.services, &cache, hash))
        .await
        .map(Json)
}

async fn pushes(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
) -> Json<Vec<RecentPush>> {
    Json(blocking(move || browse::recent_pushes(&server.services, &caller)).await)
}

async fn next_collection(State(server): State<Arc<Server>>) -> Result<Json<GcReply>, Failure> {
    maintenance::foresee(Arc::clone(&server.services))
        .await
        .map(Json)
}

async fn progress(State(server): State<Arc<Server>>) -> Json<Progress> {
    Json(server.services.progress.now())
}
