//! The routes that issue, list, inspect and revoke access tokens (admin only), and that exchange and derive them.
//! Revocations are announced to the whole cluster.

use axum::extract::Request;
use axum::response::Response;
use axum::{Extension, Json};
use hyper::StatusCode;

use crate::api::caveats::WithCaveats;
use crate::api::failure::Failure;
use crate::api::token::{
    DerivedTokenReply, TokenCreateReply, TokenExchangeRequest, TokenInspectRequest, TokenReport,
    TokenView,
};
use crate::auth::Caller;
use crate::http::request::{ApiResult, AppState, CreatedResult, caveats_only};
use crate::service::tokens;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

pub(super) async fn tokens(server: AppState) -> Json<Vec<TokenView>> {
    Json(server.services.tokens.list(unix_now()))
}

pub(super) async fn create_token(
    server: AppState,
    request: Request,
) -> CreatedResult<WithCaveats<TokenCreateReply>> {
    let requested = server.read_json(request).await?;
    let created = blocking(move || tokens::create(&server.services, requested));
    Ok((StatusCode::CREATED, Json(created.await?)))
}

pub(super) async fn exchange_token(
    server: AppState,
    request: Request,
) -> ApiResult<TokenCreateReply> {
    let TokenExchangeRequest { token } = server.read_json_within(request, EXCHANGE_LEN_MAX).await?;
    Ok(Json(tokens::exchange(&server.services, &token).await?))
}

pub(super) async fn pull_only_token(
    server: AppState,
    caller: Extension<Caller>,
) -> ApiResult<DerivedTokenReply> {
    let token = tokens::pull_only(&server.services, &caller)?;
    Ok(Json(DerivedTokenReply { token }))
}

pub(super) async fn inspect_token(server: AppState, request: Request) -> ApiResult<TokenReport> {
    let TokenInspectRequest { token } = server.read_json(request).await?;
    Ok(Json(tokens::inspect(&server.services, token.trim())))
}

pub(super) async fn revoke_tokens(server: AppState, request: Request) -> Result<Response, Failure> {
    let target = server.read_json(request).await?;
    let caveats = tokens::revoke(&server.services, target).await?;
    Ok(caveats_only(caveats))
}

const EXCHANGE_LEN_MAX: u64 = 64 << 10;
