//! The routes that list, explain and remove the paths of a cache.
//!
//! A NAR that was just fetched may still be in a temporary file, so handlers call `store_downloads` to see it stored.

use attic_store::{StorePath, StorePathHash};
use axum::extract::{Path, Query, Request};
use axum::{Extension, Json};
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;

use crate::api::caveats::WithCaveats;
use crate::api::diagnosis::PathDiagnosis;
use crate::api::failure::Failure;
use crate::api::inspect::{LifetimesByPath, PathReport, SearchResults};
use crate::api::pushers::{KnownNode, MemberPushes, SameNamePath};
use crate::api::{
    AtticNarCompressions, ErrorKind, PATHS_PAGE_MAX, PageProjection, PathPage, PathsByPusherReply,
    PathsByPusherRequest, REMOVE_MAX, RemotePathMode, RemoveReply, RemoveRequest,
};
use crate::auth::Caller;
use crate::http::client::client_location;
use crate::http::request::{ApiResult, AppState};
use crate::service::caches::attic_nars::record_compressions;
use crate::service::caches::listing::PathLister;
use crate::service::caches::{browse, lifetime, pushed_by, pushers, remove};
use crate::service::status::diagnosis::{diagnose, find_unreplicated, is_outsider};
use crate::sys::task::blocking;

#[derive(Deserialize)]
pub(super) struct PageQuery {
    after: Option<StorePathHash>,
    limit: Option<usize>,
    /// Whether the paths that only other members store are counted or listed.
    elsewhere: Option<RemotePathMode>,
    only: Option<PageProjection>,
    /// Hashes with commas between them. These paths are listed instead of a page, with `closure` also their closures.
    of: Option<String>,
    #[serde(default)]
    closure: bool,
}

pub(super) async fn path_page(
    server: AppState,
    name: Path<String>,
    page: Query<PageQuery>,
) -> ApiResult<PathPage> {
    let cache = server.cache(&name)?;
    let mut named = Vec::new();
    if let Some(list) = &page.of {
        for text in list.split(',') {
            named.push(
                text.parse::<StorePathHash>()
                    .map_err(Failure::bad_request)?,
            );
        }
    }
    server.services.store_downloads().await;
    let limit = page.limit.unwrap_or(usize::MAX).clamp(1, PATHS_PAGE_MAX);
    let page = blocking(move || {
        let listing = PathLister::new(&server.services, &cache);
        if named.is_empty() {
            listing.page(page.after, limit, page.elsewhere, page.only)
        } else {
            listing.named(named, page.closure)
        }
    });
    Ok(Json(page.await?))
}

pub(super) async fn path_report(
    server: AppState,
    caller: Extension<Caller>,
    Path((name, hash)): Path<(String, StorePathHash)>,
) -> ApiResult<PathReport> {
    let cache = server.cache(&name)?;
    blocking(move || browse::describe_path(&server.services, &caller, &cache, hash).map(Json)).await
}

pub(super) async fn lifetimes(
    server: AppState,
    caller: Extension<Caller>,
    name: Path<String>,
) -> ApiResult<LifetimesByPath> {
    let cache = server.cache(&name)?;
    blocking(move || lifetime::all_lifetimes(&server.services, &caller, &cache).map(Json)).await
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct SearchQuery {
    /// A store path, its hash, or words in its name.
    q: String,
    /// The page begins behind this hash.
    after: Option<String>,
}

pub(super) async fn search(
    server: AppState,
    caller: Extension<Caller>,
    name: Path<String>,
    query: Query<SearchQuery>,
) -> ApiResult<SearchResults> {
    let cache = server.cache(&name)?;
    let after = query.after.as_deref().filter(|text| !text.is_empty());
    let after = after.map(str::parse).transpose();
    let after = after.map_err(Failure::bad_request)?;
    let matches =
        blocking(move || browse::search(&server.services, &caller, &cache, &query.q, after));
    Ok(Json(matches.await?))
}

#[derive(Deserialize)]
pub(super) struct DiagnosisQuery {
    /// Whether to skip the search for paths of the closure that only this machine has.
    #[serde(default)]
    brief: bool,
}

pub(super) async fn full_diagnosis(
    server: AppState,
    caller: Extension<Caller>,
    Path((name, hash)): Path<(String, StorePathHash)>,
    query: Query<DiagnosisQuery>,
    head: Parts,
) -> ApiResult<PathDiagnosis> {
    let cache = server.cache(&name)?;
    let services = &server.services;
    let mut found = diagnose(
        services,
        &caller,
        cache.clone(),
        hash,
        client_location(&head),
    )
    .await?;
    if !query.brief {
        found.only_here = find_unreplicated(services, &caller, cache, hash, &found).await;
    }
    Ok(Json(found))
}

/// Lists the paths with the same name but another hash. A caller from outside the team is not told who pushed them.
pub(super) async fn same_name_paths(
    server: AppState,
    caller: Extension<Caller>,
    Path((name, path)): Path<(String, StorePath)>,
) -> ApiResult<Vec<SameNamePath>> {
    let cache = server.cache(&name)?;
    let hides_pushers = is_outsider(&caller, &cache);
    let mut found =
        blocking(move || browse::find_same_name(&server.services, &cache, &path)).await?;
    if hides_pushers {
        for other in &mut found {
            other.pushed_by = None;
        }
    }
    Ok(Json(found))
}

/// Creates a tiny random path, which the caller substitutes to test that its Nix uses this cache.
pub(super) async fn create_sample_path(
    server: AppState,
    name: Path<String>,
) -> ApiResult<StorePath> {
    let cache = server.cache(&name)?;
    Ok(Json(server.services.resolver.samples.create(&cache)))
}

pub(super) async fn remove_paths(
    server: AppState,
    name: Path<String>,
    caller: Extension<Caller>,
    request: Request,
) -> ApiResult<WithCaveats<RemoveReply>> {
    let request: RemoveRequest = server.read_json_within(request, REMOVE_LEN_MAX).await?;
    if request.paths.len() > REMOVE_MAX {
        let message = format!("more than {REMOVE_MAX} paths");
        return Err(Failure::new(ErrorKind::TooLarge, message));
    }
    let cache = server.cache(&name)?;
    let reply = remove::remove(&server.services, caller.0, cache, request).await?;
    let caveats = reply.caveats();
    Ok(Json(WithCaveats { reply, caveats }))
}

pub(super) async fn pushed_by_subject(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> ApiResult<PathsByPusherReply> {
    let PathsByPusherRequest { subject } = server.read_json(request).await?;
    let cache = server.cache(&name)?;
    let reply = pushed_by::find_pushed_paths(&server.services, cache, subject);
    Ok(Json(reply.await?))
}

pub(super) async fn known_nodes(server: AppState, name: Path<String>) -> ApiResult<Vec<KnownNode>> {
    let cache = server.cache(&name)?;
    let known = blocking(move || pushers::known_nodes(&server.services, &cache));
    Ok(Json(known.await?))
}

#[derive(Deserialize)]
pub(super) struct SinceQuery {
    #[serde(default)]
    since: u64,
}

pub(super) async fn pushed_by_member(
    server: AppState,
    Path((name, node)): Path<(String, String)>,
    query: Query<SinceQuery>,
) -> ApiResult<MemberPushes> {
    let cache = server.cache(&name)?;
    let node = node.parse().map_err(Failure::bad_request)?;
    let found = pushers::member_pushes(&server.services, cache, node, query.since);
    Ok(Json(found.await?))
}

/// Records the compression in which attic served each imported path.
pub(super) async fn record_attic_nars(
    server: AppState,
    name: Path<String>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let nars: AtticNarCompressions = server.read_json_within(request, NARS_LEN_MAX).await?;
    let cache = server.cache(&name)?;
    blocking(move || record_compressions(&server.local.store, &cache, &nars)).await?;
    Ok(StatusCode::NO_CONTENT)
}

const REMOVE_LEN_MAX: u64 = 4 << 20;

/// This request size is enough for a hundred thousand paths.
const NARS_LEN_MAX: u64 = 8 << 20;
