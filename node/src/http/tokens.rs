//! The routes that issue, list, inspect and revoke access tokens (admin only), and that exchange and derive them.
//! Revocations are announced to the whole cluster.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use hyper::StatusCode;

use crate::api::caveats::WithCaveats;
use crate::api::failure::Failure;
use crate::api::token::{
    DerivedTokenReply, TokenCreateReply, TokenExchangeRequest, TokenInspectRequest, TokenReport,
    TokenView,
};
use crate::auth::Caller;
use crate::http::request::{ApiResult, AppState, CreatedResult, caveats_only};
use crate::http::state::HttpServer;
use crate::service::tokens;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(crate) fn routes() -> Router<Arc<HttpServer>> {
    Router::new()
        .route("/tokens", get(list).post(create))
        .route("/tokens/inspect", post(inspect))
        .route("/tokens/revoke", post(revoke))
        .route("/tokens/pull-only", post(pull_only))
}

/// Returns the routes that need no token of this node. The exchange takes an identity provider's token instead.
pub(crate) fn unauthenticated_routes() -> Router<Arc<HttpServer>> {
    Router::new().route("/tokens/exchange", post(exchange))
}

async fn list(server: AppState) -> Json<Vec<TokenView>> {
    Json(server.services.tokens.list(unix_now()))
}

async fn create(
    server: AppState,
    request: Request,
) -> CreatedResult<WithCaveats<TokenCreateReply>> {
    let requested = server.read_json(request).await?;
    let created = blocking(move || tokens::create(&server.services, requested));
    Ok((StatusCode::CREATED, Json(created.await?)))
}

async fn exchange(server: AppState, request: Request) -> ApiResult<TokenCreateReply> {
    let TokenExchangeRequest { token } = server.read_json_within(request, EXCHANGE_LEN_MAX).await?;
    Ok(Json(tokens::exchange(&server.services, &token).await?))
}

async fn pull_only(server: AppState, caller: Extension<Caller>) -> ApiResult<DerivedTokenReply> {
    let token = tokens::pull_only(&server.services, &caller)?;
    Ok(Json(DerivedTokenReply { token }))
}

async fn inspect(server: AppState, request: Request) -> ApiResult<TokenReport> {
    let TokenInspectRequest { token } = server.read_json(request).await?;
    Ok(Json(tokens::inspect(&server.services, token.trim())))
}

async fn revoke(server: AppState, request: Request) -> Result<Response, Failure> {
    let target = server.read_json(request).await?;
    let caveats = tokens::revoke(&server.services, target).await?;
    Ok(caveats_only(caveats))
}

const EXCHANGE_LEN_MAX: u64 = 64 << 10;
