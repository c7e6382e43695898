//! The routes that list, create, change and destroy caches, and replace their keys.

use std::sync::Arc;

use attic_store::{CacheName, SecretKey};
use axum::extract::{Path, Request};
use axum::{Extension, Json};
use hyper::{HeaderMap, StatusCode};

use crate::api::caveats::WithCaveats;
use crate::api::failure::Failure;
use crate::api::rights::Rights;
use crate::api::{
    CacheCreateRequest, CachePatch, CacheView, ErrorKind, KeyImport, KeyRotate, ONLY_ADMIN,
};
use crate::auth::Caller;
use crate::caches::CacheError;
use crate::http::ingest::has_body;
use crate::http::request::{ApiResult, AppState, CreatedResult, parse_name};
use crate::http::state::HttpServer;
use crate::service::caches::manage::{self, change_caveats, replace_key, tenant_mark_refusal};
use crate::service::caches::team;
use crate::sys::task::blocking;

pub(super) async fn caches(server: AppState, caller: Extension<Caller>) -> Json<Vec<CacheView>> {
    let caches = server.local.caches.snapshot();
    let mut views = Vec::new();
    for cache in caches.values() {
        let rights = server.services.rights(&caller, cache.name.as_str());
        if rights.has_any() {
            views.push(server.local.caches.view_with_ended_keys(cache));
        }
    }
    Json(views)
}

pub(super) async fn create_cache(
    server: AppState,
    caller: Extension<Caller>,
    request: Request,
) -> CreatedResult<WithCaveats<CacheView>> {
    let new: CacheCreateRequest = server.read_json(request).await?;
    let name = new.name;
    let settings = new.settings;
    if !server.services.rights(&caller, name.as_str()).create {
        server.services.require_admin_token(&caller)?;
    }
    // The right to create covers the initial settings.
    check_settings(&Rights::ALL, &caller, &settings)?;
    let secret = new.key.as_ref().map(parse_secret).transpose()?;
    let services = Arc::clone(&server.services);
    let view =
        blocking(move || manage::create_cache(&services, &caller, &name, settings, secret)).await?;
    let mut reply = changed(&server, view, "they do not have the cache").await;
    if reply.reply.team {
        let trust = team::caveats(&server.services, &reply.reply);
        reply.caveats.extend(trust);
    }
    Ok((StatusCode::CREATED, reply))
}

/// The response to a change that concerns all members if the cache is shared.
async fn changed(
    server: &HttpServer,
    reply: CacheView,
    effect: &str,
) -> Json<WithCaveats<CacheView>> {
    let caveats = change_caveats(&server.services, reply.shared, effect).await;
    Json(WithCaveats { reply, caveats })
}

pub(super) async fn cache(
    server: AppState,
    name: Path<String>,
    headers: HeaderMap,
) -> ApiResult<CacheView> {
    let cache = server.cache(&name)?;
    Ok(Json(CacheView {
        needs_token: server.is_guarded(&cache, &headers),
        ..cache.view()
    }))
}

pub(super) async fn patch_cache(
    server: AppState,
    name: Path<String>,
    caller: Extension<Caller>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let patch: CachePatch = server.read_json(request).await?;
    check_settings(&server.services.rights(&caller, &name), &caller, &patch)?;
    // A token that is limited to some names may not change whether a cache is a tenant's.
    if patch.tenant.is_some() && !caller.may_create_any_name() {
        return Err(tenant_mark_refusal());
    }
    let name = parse_name(&name)?;
    let services = Arc::clone(&server.services);
    let applied = patch.clone();
    let patched = blocking(move || manage::patch_cache(&services, &name, &applied));
    let reply = patched.await?.view();
    let caveats = manage::patch_caveats(&server.services, &reply, &patch).await;
    Ok(Json(WithCaveats { reply, caveats }))
}

/// Refuses settings that the caller's token may not change. Only the admin may change quota, sharing and the team mark.
fn check_settings(rights: &Rights, caller: &Caller, patch: &CachePatch) -> Result<(), Failure> {
    if *caller == Caller::Admin {
        return Ok(());
    }
    if patch.quota.is_some() || patch.shared.is_some() || patch.team.is_some() {
        return Err(Failure::new(ErrorKind::Forbidden, ONLY_ADMIN));
    }
    let retention_part = CachePatch {
        retention_period: patch.retention_period,
        keep_references: patch.keep_references,
        ..CachePatch::default()
    };
    let is_refused = (retention_part != CachePatch::default() && !rights.configure_retention)
        || (*patch != retention_part && !rights.configure);
    if is_refused {
        let message = "the token does not allow changing this setting";
        return Err(Failure::new(ErrorKind::Forbidden, message));
    }
    Ok(())
}

pub(super) async fn destroy_cache(
    server: AppState,
    name: Path<String>,
) -> ApiResult<WithCaveats<CacheView>> {
    let name = parse_name(&name)?;
    let services = Arc::clone(&server.services);
    let cache = blocking(move || manage::destroy_cache(&services, &name)).await?;
    let effect = "they serve the cache, and accept pushes that will be discarded,";
    Ok(changed(&server, cache.view(), effect).await)
}

pub(super) async fn import_key(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let key: KeyImport = server.read_json(request).await?;
    let name = parse_name(&name)?;
    let secret = Some(parse_secret(&key)?);
    switch_key(&server, name, secret, key.keep_old_seconds).await
}

pub(super) async fn rotate_key(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let rotate: KeyRotate = if has_body(request.headers()) {
        server.read_json(request).await?
    } else {
        KeyRotate::default()
    };
    let keep_old = rotate.keep_old_seconds.unwrap_or(KEEP_OLD_KEY_SECONDS);
    switch_key(&server, parse_name(&name)?, None, Some(keep_old)).await
}

/// Replaces a cache's signing key, with a generated one if `secret` is `None`. If this node writes the S3 bucket, it
/// waits until the change is saved there, so that rebuilding the cluster from the bucket cannot undo it.
async fn switch_key(
    server: &HttpServer,
    name: CacheName,
    secret: Option<SecretKey>,
    keep_old_seconds: Option<u64>,
) -> ApiResult<WithCaveats<CacheView>> {
    let services = Arc::clone(&server.services);
    let cache = blocking(move || replace_key(&services, &name, secret, keep_old_seconds)).await?;
    manage::wait_for_key_journal(&server.services).await;
    Ok(changed(
        server,
        cache.view(),
        "they sign with the old key, and do not know the new one",
    )
    .await)
}

pub(super) async fn retire_key(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<WithCaveats<CacheView>> {
    let key = server.read_json(request).await?;
    let name = parse_name(&name)?;
    let cache = manage::retire_key(&server.services, &name, key).await?;
    Ok(changed(&server, cache.view(), "they trust the key").await)
}

fn parse_secret(key: &KeyImport) -> Result<SecretKey, Failure> {
    Ok(key.secret_key.trim().parse().map_err(CacheError::Key)?)
}

/// Nix remembers a narinfo with its signatures for 30 days (`narinfo-cache-positive-ttl`).
const KEEP_OLD_KEY_SECONDS: u64 = 30 * 24 * 60 * 60;
