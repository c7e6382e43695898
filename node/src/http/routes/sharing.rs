//! The admin routes that show and change how this machine shares its Nix store. [`crate::api::sharing`] has the types.

use std::collections::BTreeSet;
use std::fmt::Display;
use std::io;
use std::sync::Arc;

use attic_store::{PublicKey, StorePath, StorePathHash};
use axum::extract::{RawQuery, Request};
use axum::{Extension, Json};
use hyper::StatusCode;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::api::sharing::{PrivateBuildReservation, SharingStatus, UnofferedReference};
use crate::auth::Caller;
use crate::auto_push::queue::reservations::ExecReservations;
use crate::http::request::{ApiResult, AppState};
use crate::service::push::own_builds::find_kept_local;
use crate::service::push::private;
use crate::service::status::overview::redact_sharing;
use crate::sys::task::blocking;

/// Reserves builds for an `attic-node exec`, which runs a command and pushes what that builds to a private cache. Other
/// automatic pushes then skip them.
pub(super) async fn reserve(server: AppState, request: Request) -> Result<StatusCode, Failure> {
    let request: PrivateBuildReservation = server.read_json(request).await?;
    let files = ExecReservations::of_queue(&server.local.data.queue());
    let renewed =
        blocking(move || files.renew(request.exec, &request.derivations, request.is_over));
    renewed.await.map_err(|error| match error.kind() {
        io::ErrorKind::QuotaExceeded => conflict(error),
        _ => Failure::internal(error),
    })?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn remember_private(
    server: AppState,
    caller: Extension<Caller>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let hashes = server.read_json(request).await?;
    blocking(move || private::remember_paths(&server.services, &caller, hashes)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn remember_private_keys(
    server: AppState,
    request: Request,
) -> Result<StatusCode, Failure> {
    let keys: Vec<PublicKey> = server.read_json(request).await?;
    blocking(move || private::remember_keys(&server.services, &keys)).await?;
    Ok(StatusCode::NO_CONTENT)
}

pub(super) async fn stayed_builds(server: AppState) -> Json<BTreeSet<StorePathHash>> {
    Json(blocking(move || find_kept_local(&server.services)).await)
}

pub(super) async fn sharing(server: AppState, caller: Extension<Caller>) -> Json<SharingStatus> {
    let status = server.services.sharing_status();
    Json(if *caller == Caller::Admin {
        status
    } else {
        redact_sharing(status)
    })
}

pub(super) async fn change_sharing(server: AppState, request: Request) -> ApiResult<SharingStatus> {
    let change = server.read_json(request).await?;
    blocking(move || server.services.change_sharing(change).map(Json)).await
}

pub(super) async fn shared_paths(
    server: AppState,
    RawQuery(query): RawQuery,
) -> ApiResult<BTreeSet<StorePath>> {
    let with_builds = query.and_then(|query| query.strip_prefix("builds=")?.parse().ok());
    let local = Arc::clone(&server.local);
    let paths = blocking(move || local.nix_store.list_offered(&local.caches, with_builds));
    paths.await.map(Json).map_err(conflict)
}

/// Lists the references of the newest builds that members cannot fetch, as they are neither offered nor in the cache.
pub(super) async fn missing_references(server: AppState) -> ApiResult<Vec<UnofferedReference>> {
    let local = Arc::clone(&server.local);
    let missing = blocking(move || {
        let nix_store = &local.nix_store;
        nix_store.missing_references(&local.caches, &local.store)
    });
    missing.await.map(Json).map_err(conflict)
}

fn conflict(error: impl Display) -> Failure {
    Failure::new(ErrorKind::Conflict, error)
}
