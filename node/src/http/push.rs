//! The chunk-level push API.
//!
//! A push consists of a plan (the only request if nothing is missing), chunk queries, chunk
//! uploads, and commits. Every body is bounded and every request is idempotent, so a client can
//! retry after a lost response.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use attic_store::chunker::ChunkerParams;
use attic_store::{CacheName, ChunkId, StorePath, StorePathHash};
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Query, RawPathParams, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, post, put};
use axum::{Extension, Json, Router};
use bytes::Bytes;
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;

use crate::api::failure::{Failure, Kind};
use crate::api::wire::{CHUNK_PROOF_LEN, IDS_MAX, bitmap, parse_commit, parse_ids, parse_proofs};
use crate::api::{
    COMMIT_PATHS_MAX, ChunksReply, CommitReply, PLAN_PATHS_MAX, PushPlan, PushSession, SessionGrant,
};
use crate::auth::Caller;
use crate::http::ingest::{Limits, check_announced, ingest, read_small};
use crate::http::request::{caller, json_body};
use crate::http::state::Server;
use crate::service::caches::find_cache;
use crate::service::commit::{assemble_all, conclude};
use crate::service::errors::try_blocking;
use crate::service::push::{
    absent_paths, grant, hold_present, is_unannounceable, missing_or_unproven, must_prove,
    quota_left, reannounce_present, room, starve_if_full, store_chunks,
};
use crate::service::sessions::Session;
use crate::sys::pipe::BodyReader;

/// The routes, below the API prefix. They need the admin token or push rights on the cache.
pub(crate) fn routes(server: &Arc<Server>) -> Router<Arc<Server>> {
    Router::new()
        .route("/push", post(plan))
        .route("/push/{session}", delete(close))
        .route("/push/{session}/missing", post(missing))
        .route("/push/{session}/chunks", put(chunks))
        .route("/push/{session}/list/{path}", put(list))
        .route("/push/{session}/commit", post(commit))
        .layer(from_fn_with_state(Arc::clone(server), admit))
}

/// Refuses unauthenticated callers. A token's rights are checked later, once the cache is known.
async fn admit(State(server): State<Arc<Server>>, mut request: Request, next: Next) -> Response {
    let caller = caller(&server, request.headers());
    if !matches!(caller, Caller::Holder(_))
        && let Err(failure) = server.services.admitted(&caller)
    {
        return failure.into_response();
    }
    request.extensions_mut().insert(caller);
    next.run(request).await
}

/// A request in a session, from a caller that still has push rights on its cache.
struct Pushing {
    caller: Caller,
    id: String,
    session: Arc<Session>,
}

impl FromRequestParts<Arc<Server>> for Pushing {
    type Rejection = Failure;

    async fn from_request_parts(
        head: &mut Parts,
        server: &Arc<Server>,
    ) -> Result<Pushing, Failure> {
        let Extension(caller) = Extension::<Caller>::from_request_parts(head, server)
            .await
            .map_err(Failure::internal)?;
        let parameters = RawPathParams::from_request_parts(head, server).await;
        let parameters = parameters.map_err(Failure::bad_request)?;
        let id = parameters.iter().find(|(name, _)| *name == "session");
        let id = id.map_or("", |(_, id)| id).to_owned();
        let session = server.services.sessions.find(&id, Instant::now())?;
        check(server, &caller, &session.cache)?;
        Ok(Pushing {
            caller,
            id,
            session,
        })
    }
}

/// Checks push rights on the cache `name`, whether or not it exists.
///
/// **Errors**: 403.
fn check(server: &Server, caller: &Caller, name: &CacheName) -> Result<(), Failure> {
    if server.services.rights(caller, name.as_str()).push {
        return Ok(());
    }
    let message = match caller {
        Caller::Holder(token) if server.services.seems_revoked(token) => "the token was revoked",
        _ => "the token does not allow pushing to this cache",
    };
    Err(Failure::new(Kind::Forbidden, message))
}

async fn plan(
    State(server): State<Arc<Server>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PushSession>, Failure> {
    let plan: PushPlan = json_body(&server, request, server.local.config.push.body_max).await?;
    if plan.paths.len() > PLAN_PATHS_MAX {
        let message = format!("a plan of more than {PLAN_PATHS_MAX} paths");
        return Err(Failure::new(Kind::TooLarge, message));
    }
    check(&server, &caller, &plan.cache)?;
    let cache = find_cache(&server.services, &plan.cache)?;
    let opened = plan.session.clone();
    // A recheck costs as much as a commit.
    let _permit = match plan.recheck {
        true => Some(server.commits.acquire().await.expect("it stays open")),
        false => None,
    };
    let (for_lookup, of, by) = (Arc::clone(&server), Arc::clone(&cache), caller.clone());
    let planned: Vec<_> = plan.paths.iter().map(|path| path.hash).collect();
    let look_up = move || {
        let server = for_lookup;
        let mut absent = absent_paths(&server.services, &plan, plan.recheck)?;
        let room = room(&server.services, &plan, &absent)?;
        let quota_left = quota_left(&server.services, &of, &absent)?;
        let space = (room, quota_left);
        if absent.is_empty() {
            absent = reannounce_present(&server.services, &of, &plan, &absent)?;
        }
        if absent.is_empty() {
            return Ok((absent, space, None));
        }
        let (session, grant) = grant(&server.services, &of, &by, opened.as_deref())?;
        if absent.len() < plan.paths.len() {
            hold_present(&server.services, &plan, &absent, &session);
            // Also finds paths evicted before the hold.
            absent = reannounce_present(&server.services, &of, &plan, &absent)?;
        }
        Ok((absent, space, Some(grant)))
    };
    let (missing, (room, quota_left), session) = try_blocking(look_up).await?;
    let absent: BTreeSet<_> = missing.iter().collect();
    let present = planned.into_iter().filter(|hash| !absent.contains(hash));
    let untold = present
        .filter(|hash| is_unannounceable(&server.services, &cache, hash))
        .collect();
    let view = cache.view();
    let prove_chunks = must_prove(&caller);
    Ok(Json(PushSession {
        session: session.map(|grant| SessionGrant {
            prove_chunks,
            ..grant
        }),
        missing,
        untold,
        skip_signed_by: view.skip_signed_by,
        upstream_key_names: view.upstream_key_names,
        cache_everything: view.cache_everything,
        store_dir: view.store_dir,
        public_key: view.public_key,
        chunker_version: ChunkerParams::CURRENT as u32,
        body_max: server.local.config.push.body_max,
        requests_max: u32::try_from(server.local.config.push.uploads_max).unwrap_or(u32::MAX),
        nar_size_max: server.local.config.store.nar_size_max,
        room,
        quota_left,
    }))
}

async fn close(State(server): State<Arc<Server>>, pushing: Pushing) -> Result<StatusCode, Failure> {
    server.services.sessions.close(&pushing.id)?;
    Ok(StatusCode::NO_CONTENT)
}

#[derive(Deserialize)]
struct Hint {
    /// The path that most of the chunks belong to.
    path: Option<StorePath>,
}

async fn missing(
    State(server): State<Arc<Server>>,
    Pushing {
        caller, session, ..
    }: Pushing,
    Query(Hint { path }): Query<Hint>,
    request: Request,
) -> Result<Vec<u8>, Failure> {
    let (local, pushing) = (Arc::clone(&server.local), Arc::clone(&session));
    let cache = local.caches.find(session.cache.as_str());
    // A client that may not read the cache must not find out what the Nix store offers to its readers.
    let cache = cache.filter(|cache| {
        cache.settings.public || server.services.rights(&caller, cache.name.as_str()).pull
    });
    let seed = move |ids: &[ChunkId]| local.seed(&*cache?, &path?, &pushing.lease, ids);
    let missing = if must_prove(&caller) {
        let len_max = (IDS_MAX * CHUNK_PROOF_LEN) as u64;
        let proofs = parse_proofs(&small_body(request, limits(&server, len_max)).await?)?;
        let _permit = server.proofs.acquire().await.expect("it stays open");
        let store = server.local.store.clone();
        try_blocking(move || {
            seed(&Vec::from_iter(proofs.iter().map(|proof| proof.id)));
            Ok(missing_or_unproven(&store, &session, &proofs)?)
        })
        .await?
    } else {
        let ids = parse_ids(&small_body(request, limits(&server, (IDS_MAX * 32) as u64)).await?)?;
        let store = server.local.store.clone();
        try_blocking(move || {
            seed(&ids);
            Ok(store.missing(&session.lease, &ids)?)
        })
        .await?
    };
    server
        .local
        .metrics
        .push
        .chunks_asked
        .inc_by(missing.len() as u64);
    let known = missing.iter().filter(|missing| !**missing).count();
    server.local.metrics.push.chunks_known.inc_by(known as u64);
    Ok(bitmap(&missing))
}

/// The offset of this part of a chunk list.
#[derive(Deserialize)]
struct ListQuery {
    from: usize,
}

async fn list(
    State(server): State<Arc<Server>>,
    Pushing { session, .. }: Pushing,
    Path((_, path)): Path<(String, String)>,
    Query(part): Query<ListQuery>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let path: StorePathHash = path.parse().map_err(Failure::bad_request)?;
    let body = small_body(request, limits(&server, server.local.config.push.body_max)).await?;
    session.list(path, part.from, &parse_ids(&body)?)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn small_body(request: Request, limits: Limits) -> Result<Bytes, Failure> {
    let (head, body) = request.into_parts();
    check_announced(&head.headers, limits.len_max)?;
    Ok(read_small(body, limits).await?)
}

fn limits(server: &Server, len_max: u64) -> Limits {
    Limits {
        len_max,
        idle: server.local.config.http.body_idle_timeout,
    }
}

async fn chunks(
    State(server): State<Arc<Server>>,
    Pushing { session, .. }: Pushing,
    request: Request,
) -> Result<Json<ChunksReply>, Failure> {
    let limits = limits(&server, server.local.config.push.body_max);
    let (head, body) = request.into_parts();
    check_announced(&head.headers, limits.len_max)?;
    let _permit = server
        .uploads
        .acquire()
        .await
        .expect("the semaphore stays open");
    let (for_storing, filled) = (Arc::clone(&server), Arc::clone(&session));
    let work = move |body: &mut BodyReader| store_chunks(&for_storing.services, &filled, body);
    let stored = ingest::<Body, _>(body, limits, work).await?;
    let chunks = stored.inspect_err(|failure| starve_if_full(&session, failure))?;
    server.local.metrics.push.chunks.inc_by(u64::from(chunks));
    Ok(Json(ChunksReply { chunks }))
}

async fn commit(
    State(server): State<Arc<Server>>,
    Pushing {
        caller, session, ..
    }: Pushing,
    request: Request,
) -> Result<Json<CommitReply>, Failure> {
    let body = small_body(request, limits(&server, server.local.config.push.body_max)).await?;
    let (commit, chunk_lists) = parse_commit(&body)?;
    drop(body);
    if commit.paths.len() > COMMIT_PATHS_MAX {
        let message = format!("a commit of more than {COMMIT_PATHS_MAX} paths");
        return Err(Failure::new(Kind::TooLarge, message));
    }
    let cache = find_cache(&server.services, &session.cache)?;
    // Held until the work is done, even if the client disconnects.
    let turn = match commit.paths.first() {
        Some(first) => Some(session.commits.begin(*first.info.path.hash()).await),
        None => None,
    };
    let permit = server
        .commits
        .acquire()
        .await
        .expect("the semaphore stays open");
    let (for_commit, filled, of) = (
        Arc::clone(&server),
        Arc::clone(&session),
        Arc::clone(&cache),
    );
    let assembled = try_blocking(move || {
        let _turn = turn;
        let paths = commit.paths;
        let assembled = assemble_all(
            &for_commit.services,
            &filled,
            (&caller, &of),
            paths,
            &chunk_lists,
        );
        filled.used(Instant::now());
        assembled.inspect_err(|failure| starve_if_full(&filled, failure))
    });
    let (results, sent, publication) = assembled.await?;
    // Signing on a peer can take a long time.
    drop(permit);
    let published = publication.results().await;
    session.used(Instant::now());
    let results = conclude(
        &server.services,
        &session,
        &cache,
        results,
        (sent, published),
    );
    let results = results.inspect_err(|failure| starve_if_full(&session, failure))?;
    Ok(Json(CommitReply { results }))
}
