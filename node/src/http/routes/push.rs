//! The HTTP API of `attic-node push`, which uploads only the chunks that the node is missing.
//!
//! A push consists of a plan, which finds the missing paths and opens a session, then chunk queries, chunk uploads, and
//! commits, which assemble and publish paths. Every body is bounded and every request is idempotent, so a client can
//! retry. A client without the admin token must prove that it has a chunk to learn whether the node has it too, as the
//! chunk may belong to a cache that it cannot read. A session's lease keeps its chunks from garbage collection.

use std::sync::Arc;
use std::time::Instant;

use attic_store::{CacheName, StorePath, StorePathHash};
use axum::extract::{FromRequestParts, Path, Query, RawPathParams, Request};
use axum::{Extension, Json};
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;

use crate::api::failure::Failure;
use crate::api::own_builds::{ReplicationQuery, UnreplicatedBuilds};
use crate::api::sharing::PRIVATE_KEYS_MAX;
use crate::api::wire::{
    CHUNK_PROOF_LEN, IDS_MAX, encode_bitmap, parse_commit, parse_ids, parse_proofs,
};
use crate::api::{
    COMMIT_PATHS_MAX, ChunksReply, CommitReply, ErrorKind, PLAN_PATHS_MAX, PlanRequest,
    PrivatePathsQuery, PrivatePathsReport, PushPlanReply, UsedPathsRequest,
};
use crate::auth::Caller;
use crate::http::request::{ApiResult, AppState};
use crate::http::state::HttpServer;
use crate::service::caches::manage::find_cache;
use crate::service::push::chunks::{self, ChunkQuery, must_prove, store_chunks};
use crate::service::push::commit::commit_paths;
use crate::service::push::own_builds::find_awaited;
use crate::service::push::plan::plan_push;
use crate::service::push::private::find_private;
use crate::service::push::servers::SERVER_WAIT;
use crate::service::push::sessions::Session;
use crate::service::push::{Push, acquire, uses};
use crate::service::status::diagnosis::is_outsider;
use crate::sys::pipe::BodyReader;
use crate::sys::task::blocking;

/// A request in a session, from a caller that still has push rights on its cache.
pub(super) struct AuthorizedSession {
    caller: Caller,
    id: String,
    session: Arc<Session>,
}

impl FromRequestParts<Arc<HttpServer>> for AuthorizedSession {
    type Rejection = Failure;

    async fn from_request_parts(
        head: &mut Parts,
        server: &Arc<HttpServer>,
    ) -> Result<Self, Failure> {
        let caller = Extension::<Caller>::from_request_parts(head, server).await;
        let Extension(caller) = caller.map_err(Failure::internal)?;
        let parameters = RawPathParams::from_request_parts(head, server).await;
        let parameters = parameters.map_err(Failure::bad_request)?;
        let id = parameters
            .iter()
            .find(|(name, _)| *name == "session")
            .map_or("", |(_, id)| id)
            .to_owned();
        let session = server.services.pushes.sessions.find(&id, Instant::now())?;
        check_push_right(server, &caller, &session.cache)?;
        Ok(Self {
            caller,
            id,
            session,
        })
    }
}

/// Checks push rights on the cache `name`, whether or not it exists.
fn check_push_right(server: &HttpServer, caller: &Caller, name: &CacheName) -> Result<(), Failure> {
    if server.services.rights(caller, name.as_str()).push {
        return Ok(());
    }
    let message = match caller {
        Caller::Token(token) if server.services.may_be_revoked(token) => "the token was revoked",
        _ => "the token does not allow pushing to this cache",
    };
    Err(Failure::new(ErrorKind::Forbidden, message))
}

pub(super) async fn open_push(
    server: AppState,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> ApiResult<PushPlanReply> {
    let plan: PlanRequest = server.read_json_within(request, body_max(&server)).await?;
    check_count("plan", plan.paths.len())?;
    check_push_right(&server, &caller, &plan.cache)?;
    let cache = find_cache(&server.services, &plan.cache)?;
    let push = Push::new(&server.services, caller, cache);
    Ok(Json(plan_push(push, plan, &server.commits).await?))
}

/// Tells which paths are private, so that a push to a public cache can omit them.
pub(super) async fn private_paths(
    server: AppState,
    caller: Extension<Caller>,
    request: Request,
) -> ApiResult<PrivatePathsReport> {
    let query: PrivatePathsQuery = server.read_json_within(request, body_max(&server)).await?;
    check_count("query", query.paths.len())?;
    if query.private_keys.len() > PRIVATE_KEYS_MAX {
        return Err(Failure::bad_request(format!(
            "a query has at most {PRIVATE_KEYS_MAX} private keys"
        )));
    }
    check_push_right(&server, &caller, &query.cache)?;
    let Extension(caller) = caller;
    Ok(Json(find_private(&server.services, caller, query).await))
}

/// Lists the pushed paths that would still be lost with this machine, and whether the servers are copying them. Users
/// from outside the team see no member names.
pub(super) async fn copies(
    server: AppState,
    caller: Extension<Caller>,
    request: Request,
) -> ApiResult<UnreplicatedBuilds> {
    let query: ReplicationQuery = server.read_json_within(request, body_max(&server)).await?;
    check_count("query", query.paths.as_ref().map_or(0, Vec::len))?;
    check_push_right(&server, &caller, &query.cache)?;
    let cache = find_cache(&server.services, &query.cache)?;
    let hides_members = is_outsider(&caller, &cache);
    let findings = blocking(move || find_awaited(&server.services, &cache, query.paths.as_deref()));
    let mut builds = findings.await?.query_servers(SERVER_WAIT).await;
    if hides_members {
        builds.hide_names();
    }
    Ok(Json(builds))
}

/// Records that the client has used paths as inputs of a build, which delays their expiry.
pub(super) async fn record_uses(
    server: AppState,
    caller: Extension<Caller>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let uses: UsedPathsRequest = server.read_json_within(request, body_max(&server)).await?;
    check_count("list", uses.paths.len())?;
    check_push_right(&server, &caller, &uses.cache)?;
    blocking(move || uses::record_uses(&server.services, &caller, &uses.paths)).await?;
    Ok(StatusCode::NO_CONTENT)
}

fn check_count(request: &str, paths: usize) -> Result<(), Failure> {
    if paths > PLAN_PATHS_MAX {
        let message = format!("a {request} of more than {PLAN_PATHS_MAX} paths");
        return Err(Failure::new(ErrorKind::TooLarge, message));
    }
    Ok(())
}

pub(super) async fn end_session(
    server: AppState,
    in_session: AuthorizedSession,
) -> Result<StatusCode, Failure> {
    server.services.pushes.sessions.close(&in_session.id)?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
pub(super) struct MissingChunksQuery {
    path: Option<StorePath>,
}

/// Replies with one bit for each chunk that the client names, which is set if the client has to upload that chunk.
pub(super) async fn missing_chunks(
    server: AppState,
    in_session: AuthorizedSession,
    Query(MissingChunksQuery { path }): Query<MissingChunksQuery>,
    request: Request,
) -> Result<Vec<u8>, Failure> {
    let AuthorizedSession {
        caller, session, ..
    } = in_session;
    let (query, _permit) = if must_prove(&caller) {
        let len_max = (IDS_MAX * CHUNK_PROOF_LEN) as u64;
        let proofs = parse_proofs(&server.read_bytes(request, len_max).await?)?;
        (
            ChunkQuery::Proofs(proofs),
            Some(acquire(&server.proofs).await),
        )
    } else {
        let ids = parse_ids(&server.read_bytes(request, (IDS_MAX * 32) as u64).await?)?;
        (ChunkQuery::Ids(ids), None)
    };
    let services = Arc::clone(&server.services);
    let missing = blocking(move || {
        chunks::missing_chunks(&services, &caller, &session, path.as_ref(), &query)
    });
    Ok(encode_bitmap(&missing.await?))
}

/// The offset of one part of a path's chunk list, which is uploaded ahead of the commit.
#[derive(Deserialize)]
pub(super) struct ChunkListQuery {
    from: usize,
}

pub(super) async fn put_chunk_list(
    server: AppState,
    AuthorizedSession { session, .. }: AuthorizedSession,
    Path((_, path)): Path<(String, String)>,
    Query(part): Query<ChunkListQuery>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let path: StorePathHash = path.parse().map_err(Failure::bad_request)?;
    let body = server.read_bytes(request, body_max(&server)).await?;
    session.set_chunk_list(path, part.from, &parse_ids(&body)?)?;
    Ok(StatusCode::NO_CONTENT)
}

fn body_max(server: &HttpServer) -> u64 {
    server.local.config.push.body_max
}

pub(super) async fn put_chunks(
    server: AppState,
    in_session: AuthorizedSession,
    request: Request,
) -> ApiResult<ChunksReply> {
    let (head, body) = request.into_parts();
    let body = server.limit_body(&head, body, body_max(&server))?;
    let _permit = acquire(&server.uploads).await;
    let services = Arc::clone(&server.services);
    let session = Arc::clone(&in_session.session);
    let work = move |body: &mut BodyReader| store_chunks(&services, &session, body);
    let chunks = body.ingest(work).await??;
    Ok(Json(ChunksReply { chunks }))
}

pub(super) async fn commit(
    server: AppState,
    in_session: AuthorizedSession,
    request: Request,
) -> ApiResult<CommitReply> {
    let session = in_session.session;
    let body = server.read_bytes(request, body_max(&server)).await?;
    let (commit, chunk_lists) = parse_commit(&body)?;
    drop(body);
    if commit.paths.len() > COMMIT_PATHS_MAX {
        let message = format!("a commit of more than {COMMIT_PATHS_MAX} paths");
        return Err(Failure::new(ErrorKind::TooLarge, message));
    }
    let cache = find_cache(&server.services, &session.cache)?;
    let push = Push::new(&server.services, in_session.caller, cache);
    let results = commit_paths(push, session, commit.paths, chunk_lists, &server.commits).await?;
    Ok(Json(CommitReply { results }))
}
