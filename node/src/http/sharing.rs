//! The routes of [`crate::api::sharing`].

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_store::StorePath;
use axum::extract::{Request, State};
use axum::routing::get;
use axum::{Json, Router};

use crate::api::failure::{Failure, Kind};
use crate::api::sharing::SharingStatus;
use crate::http::request::{JSON_LEN_MAX, json_body};
use crate::http::state::Server;
use crate::sys::task::blocking;

pub(super) fn routes() -> Router<Arc<Server>> {
    Router::new()
        .route("/nix-store", get(show).post(change))
        .route("/nix-store/paths", get(paths))
}

async fn show(State(server): State<Arc<Server>>) -> Json<SharingStatus> {
    Json(server.services.sharing_status())
}

async fn change(
    State(server): State<Arc<Server>>,
    request: Request,
) -> Result<Json<SharingStatus>, Failure> {
    let change = json_body(&server, request, JSON_LEN_MAX).await?;
    blocking(move || {
        server.local.nix_store.switch.change(change)?;
        server.local.nix_store.refresh(&server.local.caches);
        server.services.sharing.changed.notify_one();
        Ok(Json(server.services.sharing_status()))
    })
    .await
}

async fn paths(State(server): State<Arc<Server>>) -> Result<Json<BTreeSet<StorePath>>, Failure> {
    let paths = blocking(move || server.local.nix_store.list(&server.local.caches)).await;
    paths
        .map(Json)
        .map_err(|error| Failure::new(Kind::Conflict, error))
}
