//! The routes that issue, list, inspect and revoke access tokens (admin only), and that exchange and derive them.
//! Revocations are announced to the whole cluster.

use std::sync::Arc;

use axum::extract::Request;
use axum::response::Response;
use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use hyper::StatusCode;

use crate::api::ErrorKind;
use crate::api::caveats::WithCaveats;
use crate::api::failure::Failure;
use crate::api::token::{
    CacheRights, DerivedTokenReply, TokenCreateReply, TokenCreateRequest, TokenExchangeRequest,
    TokenId, TokenInspectRequest, TokenReport, TokenView,
};
use crate::auth::Caller;
use crate::auth::token::{derive_pull_only, issue};
use crate::http::request::{ApiResult, AppState, CreatedResult, caveats_only};
use crate::http::state::HttpServer;
use crate::service::errors::try_blocking;
use crate::service::tokens;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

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
    let requested: TokenCreateRequest = server.read_json(request).await?;
    let subject = requested.subject.trim().to_owned();
    if !(1..=SUBJECT_LEN_MAX).contains(&subject.len()) || subject.contains(char::is_control) {
        let message =
            format!("a subject has 1 to {SUBJECT_LEN_MAX} bytes, and no control characters");
        return Err(Failure::bad_request(message));
    }
    let created = try_blocking(move || {
        let now = unix_now();
        let until = now.saturating_add(requested.validity_seconds.min(VALIDITY_MAX));
        // If the subject's tokens were just revoked, the issue time is moved past that, so that the new one is valid.
        let from = server.services.issue_time(&subject, now);
        let reply = create_token(&server, subject, requested.caches, (from, until))?;
        server.services.tokens.issue(reply.view.clone(), now)?;
        let caveats = tokens::issue_caveats(&server.services, &reply.view.caches);
        Ok(WithCaveats { reply, caveats })
    });
    Ok((StatusCode::CREATED, Json(created.await?)))
}

fn create_token(
    server: &HttpServer,
    subject: String,
    caches: CacheRights,
    (issued_at, expires_at): (u64, u64),
) -> Result<TokenCreateReply, Failure> {
    let identity = server.local.identity();
    let token =
        issue(&identity, &subject, &caches, (issued_at, expires_at)).map_err(Failure::internal)?;
    let view = TokenView {
        id: TokenId::of(&token),
        subject,
        issued_at,
        expires_at,
        caches,
        revoked_at: None,
    };
    Ok(TokenCreateReply { token, view })
}

/// Exchanges an identity provider's token for a short-lived one of this node. A refusal does not disclose its reason.
async fn exchange(server: AppState, request: Request) -> ApiResult<TokenCreateReply> {
    let TokenExchangeRequest { token } = server.read_json_within(request, EXCHANGE_LEN_MAX).await?;
    let refused = |cause: &str| {
        tracing::info!(cause, "a token of an identity provider was refused");
        let message = "the token grants no rights on this node";
        Failure::new(ErrorKind::Unauthorized, message)
    };
    let verified = server.services.oidc_providers.verify(token.trim()).await;
    let verified = verified.map_err(|error| refused(&chain(&error)))?;
    if verified.subject.len() > SUBJECT_LEN_MAX {
        return Err(refused("its subject is too long"));
    }
    let now = unix_now();
    // Inherit the issue time, so any later revocation of the subject covers this token.
    let times = (verified.issued_at.min(now), now + EXCHANGED_VALIDITY);
    let created = create_token(&server, verified.subject, verified.caches, times)?;
    let TokenView { id, subject, .. } = &created.view;
    tracing::info!(%id, subject, "a token of an identity provider was exchanged");
    Ok(Json(created))
}

/// Derives a token that may only pull from the caller's caches. Each `serial` gives a different one, so the loop skips
/// those that were revoked. If the parent is revoked too, trying more cannot help.
async fn pull_only(server: AppState, caller: Extension<Caller>) -> ApiResult<DerivedTokenReply> {
    let Caller::Token(parent) = &*caller else {
        let message = "no token is derived from the admin token: create one";
        return Err(Failure::bad_request(message));
    };
    let services = &server.services;
    let identity = server.local.identity();
    for serial in 0..=u8::MAX {
        let token = derive_pull_only(&identity, parent, serial).map_err(Failure::internal)?;
        if let Caller::Token(derived) = services.authenticator.identify(token.as_bytes())
            && (!services.may_be_revoked(&derived) || services.may_be_revoked(parent))
        {
            return Ok(Json(DerivedTokenReply { token }));
        }
    }
    let message = "all tokens that can be derived from this one were revoked";
    Err(Failure::new(ErrorKind::WrongToken, message))
}

async fn inspect(server: AppState, request: Request) -> ApiResult<TokenReport> {
    let TokenInspectRequest { token } = server.read_json(request).await?;
    let text = token.trim();
    let mut report = TokenReport {
        id: TokenId::of(text),
        refused_because: None,
        subject: None,
        expires_at: None,
        caches: Default::default(),
    };
    let caller = server.services.authenticator.identify(text.as_bytes());
    match server.services.reject_foreign_issuer(caller) {
        Caller::Admin => report.subject = Some("admin of this node".to_owned()),
        Caller::Token(token) => {
            report.refused_because = server.services.revocation_reason(&token).map(str::to_owned);
            report.subject = token.subject;
            report.expires_at = token.expires_at;
            report.caches = token.caches;
        }
        Caller::Invalid(error) => report.refused_because = Some(error.to_string()),
        Caller::Anonymous => {}
    }
    Ok(Json(report))
}

async fn revoke(server: AppState, request: Request) -> Result<Response, Failure> {
    let target = server.read_json(request).await?;
    let caveats = tokens::revoke(&server.services, target).await?;
    Ok(caveats_only(caveats))
}

/// Providers put organisation, repository and branch names in subjects.
const SUBJECT_LEN_MAX: usize = 512;
const EXCHANGE_LEN_MAX: u64 = 64 << 10;
/// An exchanged token is valid for an hour, in seconds.
const EXCHANGED_VALIDITY: u64 = 60 * 60;
/// A longer requested validity is cut to a hundred years, in seconds.
const VALIDITY_MAX: u64 = 100 * 365 * 24 * 60 * 60;
