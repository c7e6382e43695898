//! The routes that list, set, roll back and remove pins.

use std::sync::Arc;

use axum::extract::{Path, Request};
use axum::response::Response;
use axum::{Extension, Json};

use crate::api::PinView;
use crate::api::caveats::WithCaveats;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::http::request::{ApiResult, AppState, caveats_only};
use crate::service::caches::pinning::{self, pin_caveats};
use crate::sys::task::blocking;

pub(super) async fn pins(
    server: AppState,
    Extension(caller): Extension<Caller>,
    name: Path<String>,
) -> ApiResult<Vec<PinView>> {
    let cache = server.cache(&name)?;
    let pins = blocking(move || pinning::list_pins(&server.services, &caller, &cache));
    Ok(Json(pins.await?))
}

pub(super) async fn put_pin(
    server: AppState,
    Path((name, pin)): Path<(String, String)>,
    request: Request,
) -> ApiResult<WithCaveats<PinView>> {
    let put = server.read_json(request).await?;
    server.services.store_downloads().await;
    let cache = server.cache(&name)?;
    let reply = pinning::pin(&server.services, Arc::clone(&cache), pin, put).await?;
    let caveats = pin_caveats(&server.services, &cache).await;
    Ok(Json(WithCaveats { reply, caveats }))
}

pub(super) async fn roll_back_pin(
    server: AppState,
    Extension(caller): Extension<Caller>,
    Path((name, pin)): Path<(String, String)>,
) -> ApiResult<WithCaveats<PinView>> {
    let cache = server.cache(&name)?;
    let reply = pinning::roll_back(&server.services, &caller, Arc::clone(&cache), pin).await?;
    let caveats = pin_caveats(&server.services, &cache).await;
    Ok(Json(WithCaveats { reply, caveats }))
}

pub(super) async fn unpin(
    server: AppState,
    Path((name, pin)): Path<(String, String)>,
) -> Result<Response, Failure> {
    let cache = server.cache(&name)?;
    pinning::unpin(&server.services, Arc::clone(&cache), pin).await?;
    Ok(caveats_only(pin_caveats(&server.services, &cache).await))
}
