//! The chunk-level push API.
//!
//! A push consists of a plan (the only request if nothing is missing), chunk queries, chunk
//! uploads, and commits. Every body is bounded and every request is idempotent, so a client can
//! retry after a lost response.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, Read};
use std::sync::Arc;
use std::time::Instant;

use attic_store::chunker::{CHUNK_LEN_MAX, ChunkerParams};
use attic_store::frame::frame_len_max;
use attic_store::{CacheName, ImportError, Store, StoreError, StorePathHash};
use axum::body::Body;
use axum::extract::{FromRequestParts, Path, Query, RawPathParams, Request, State};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{delete, post, put};
use axum::{Extension, Json, Router};
use bytes::Bytes;
use data_encoding::HEXLOWER;
use hyper::StatusCode;
use hyper::http::request::Parts;
use serde::Deserialize;

use crate::api::wire::{
    CHUNK_HEADER_LEN, CHUNK_PROOF_LEN, ChunkHeader, ChunkProof, IDS_MAX, bitmap, parse_ids,
    parse_proofs,
};
use crate::api::{ChunksReply, PLAN_PATHS_MAX, PlanPath, PushPlan, PushSession, SessionGrant};
use crate::app::App;
use crate::auth::Caller;
use crate::caches::Cache;
use crate::http::admin::{find_cache, json_body, try_blocking};
use crate::http::caller;
use crate::http::error::{Failure, Kind};
use crate::http::ingest::{Limits, check_announced, ingest, read_small};
use crate::push::Session;
use crate::sys::clock::unix_now;
use crate::sys::pipe::BodyReader;

mod commit;

/// The routes, below the API prefix. They need the admin token or push rights on the cache.
pub(crate) fn routes(app: &Arc<App>) -> Router<Arc<App>> {
    Router::new()
        .route("/push", post(plan))
        .route("/push/{session}", delete(close))
        .route("/push/{session}/missing", post(missing))
        .route("/push/{session}/chunks", put(chunks))
        .route("/push/{session}/list/{path}", put(list))
        .route("/push/{session}/commit", post(commit::commit))
        .layer(from_fn_with_state(Arc::clone(app), admit))
}

/// Refuses unauthenticated callers. A token's rights are checked later, once the cache is known.
async fn admit(State(app): State<Arc<App>>, mut request: Request, next: Next) -> Response {
    let caller = caller(&app, request.headers());
    if !matches!(caller, Caller::Holder(_))
        && let Err(failure) = app.admitted(&caller)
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

impl FromRequestParts<Arc<App>> for Pushing {
    type Rejection = Failure;

    async fn from_request_parts(head: &mut Parts, app: &Arc<App>) -> Result<Pushing, Failure> {
        let Extension(caller) = Extension::<Caller>::from_request_parts(head, app)
            .await
            .map_err(Failure::internal)?;
        let parameters = RawPathParams::from_request_parts(head, app).await;
        let parameters = parameters.map_err(Failure::bad_request)?;
        let id = parameters.iter().find(|(name, _)| *name == "session");
        let id = id.map_or("", |(_, id)| id).to_owned();
        let session = app.sessions.find(&id, Instant::now())?;
        check(app, &caller, &session.cache)?;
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
fn check(app: &App, caller: &Caller, name: &CacheName) -> Result<(), Failure> {
    if app.rights(caller, name.as_str()).push {
        return Ok(());
    }
    let message = match caller {
        Caller::Holder(token) if app.seems_revoked(token) => "the token was revoked",
        _ => "the token does not allow pushing to this cache",
    };
    Err(Failure::new(Kind::Forbidden, message))
}

async fn plan(
    State(app): State<Arc<App>>,
    Extension(caller): Extension<Caller>,
    request: Request,
) -> Result<Json<PushSession>, Failure> {
    let plan: PushPlan = json_body(&app, request, app.config.push.body_max).await?;
    if plan.paths.len() > PLAN_PATHS_MAX {
        let message = format!("a plan of more than {PLAN_PATHS_MAX} paths");
        return Err(Failure::new(Kind::TooLarge, message));
    }
    check(&app, &caller, &plan.cache)?;
    let cache = find_cache(&app, &plan.cache)?;
    let opened = plan.session.clone();
    // A recheck costs as much as a commit.
    let _permit = match plan.recheck {
        true => Some(app.commits.acquire().await.expect("it stays open")),
        false => None,
    };
    let (for_lookup, of, by) = (Arc::clone(&app), Arc::clone(&cache), caller.clone());
    let planned: Vec<_> = plan.paths.iter().map(|path| path.hash).collect();
    let look_up = move || {
        let app = for_lookup;
        let mut absent = absent_paths(&app, &plan, plan.recheck)?;
        let room = room(&app, &plan, &absent)?;
        let quota_left = quota_left(&app, &of, &absent)?;
        let space = (room, quota_left);
        if absent.is_empty() {
            absent = say_present(&app, &of, &plan, &absent)?;
        }
        if absent.is_empty() {
            return Ok((absent, space, None));
        }
        let (session, grant) = grant(&app, &of, &by, opened.as_deref())?;
        if absent.len() < plan.paths.len() {
            hold_present(&app, &plan, &absent, &session);
            // Also finds paths evicted before the hold.
            absent = say_present(&app, &of, &plan, &absent)?;
        }
        Ok((absent, space, Some(grant)))
    };
    let (missing, (room, quota_left), session) = try_blocking(look_up).await?;
    let absent: BTreeSet<_> = missing.iter().collect();
    let present = planned.into_iter().filter(|hash| !absent.contains(hash));
    let untold = present
        .filter(|hash| is_untold(&app, &cache, hash))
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
        body_max: app.config.push.body_max,
        requests_max: u32::try_from(app.config.push.uploads_max).unwrap_or(u32::MAX),
        nar_size_max: app.config.store.nar_size_max,
        room,
        quota_left,
    }))
}

/// Whether a path of a shared cache cannot be announced.
fn is_untold(app: &App, cache: &Cache, hash: &StorePathHash) -> bool {
    let shared = cache.settings.shared_as.zip(app.mesh.get());
    shared.is_some_and(|(id, mesh)| mesh.announcer.is_untold(id, hash))
}

/// The paths of a plan that the cache lacks, or holds with another NAR.
fn absent_paths(
    app: &App,
    plan: &PushPlan,
    recheck: bool,
) -> Result<Vec<StorePathHash>, StoreError> {
    let mut absent = Vec::new();
    for PlanPath { hash, nar_hash, .. } in &plan.paths {
        let row = app.store.path(&plan.cache, hash)?;
        if row.is_none_or(|row| row.info.nar_hash != *nar_hash) {
            absent.push(*hash);
        } else if recheck && !app.store.recheck(nar_hash)? {
            app.narinfos.clear();
            absent.push(*hash);
        }
    }
    Ok(absent)
}

/// Leases and touches the paths already present, so this push cannot evict them or their
/// references.
fn hold_present(app: &App, plan: &PushPlan, absent: &[StorePathHash], session: &Session) {
    let absent: BTreeSet<_> = absent.iter().collect();
    let paths = plan.paths.iter();
    let present: Vec<_> = paths.filter(|path| !absent.contains(&path.hash)).collect();
    let nars = present.iter().map(|path| path.nar_hash);
    app.store.hold(&session.lease, nars);
    let now = unix_now();
    for path in present {
        app.store.touch(&plan.cache, &path.hash, now);
    }
}

/// Re-announces the paths already present, unless this is a dry run. Returns the paths now absent.
fn say_present(
    app: &App,
    cache: &Cache,
    plan: &PushPlan,
    absent: &[StorePathHash],
) -> Result<Vec<StorePathHash>, Failure> {
    if !plan.dry_run {
        let absent: BTreeSet<_> = absent.iter().collect();
        let hashes = plan.paths.iter().map(|path| path.hash);
        let present: Vec<_> = hashes.filter(|hash| !absent.contains(hash)).collect();
        // Touch first: the announcement carries the time of last use.
        let now = unix_now();
        for hash in &present {
            app.store.touch(&cache.name, hash, now);
        }
        app.publisher.say_again(cache, &present)?;
    }
    Ok(absent_paths(app, plan, false)?)
}

/// The largest NAR size that fits after eviction, if a missing path exceeds it. The client checks
/// whether that path fits once compressed.
fn room(app: &App, plan: &PushPlan, absent: &[StorePathHash]) -> Result<Option<u64>, StoreError> {
    let absent: BTreeSet<_> = absent.iter().collect();
    let sizes = plan.paths.iter().filter(|path| absent.contains(&path.hash));
    let sizes: BTreeSet<u64> = sizes.filter_map(|path| path.nar_size).collect();
    let Some(largest) = sizes.last() else {
        return Ok(None);
    };
    let room = app.store.room_for(*largest)?;
    Ok((room < *largest).then_some(room))
}

/// NAR bytes available to the absent paths under the cache's quota, if any, including the bytes of
/// paths they replace.
fn quota_left(
    app: &App,
    cache: &Cache,
    absent: &[StorePathHash],
) -> Result<Option<u64>, StoreError> {
    let Some(left) = app.publisher.quota_left(cache)? else {
        return Ok(None);
    };
    let replaced = absent
        .iter()
        .map(|hash| app.store.nar_bytes_of(&cache.name, hash));
    let replaced = replaced.sum::<Result<u64, StoreError>>()?;
    Ok(Some(left.saturating_add(replaced)))
}

/// The session called `opened`, if it is one of this cache and has not ended; a new one otherwise.
fn grant(
    app: &App,
    cache: &Cache,
    caller: &Caller,
    opened: Option<&str>,
) -> Result<(Arc<Session>, SessionGrant), Failure> {
    let now = Instant::now();
    let found = opened.and_then(|id| Some((id.to_owned(), app.sessions.find(id, now).ok()?)));
    let found = found.filter(|(_, session)| session.cache == cache.name);
    let open = || {
        app.sessions
            .open(caller, cache.name.clone(), app.store.lease(), now)
    };
    let (id, session) = match found {
        Some(found) => found,
        None => open()?,
    };
    let challenge = HEXLOWER.encode(&session.challenge);
    let grant = SessionGrant {
        id,
        challenge,
        prove_chunks: false,
    };
    Ok((session, grant))
}

async fn close(State(app): State<Arc<App>>, pushing: Pushing) -> Result<StatusCode, Failure> {
    app.sessions.close(&pushing.id)?;
    Ok(StatusCode::NO_CONTENT)
}

/// Whether the caller must prove it holds a chunk before the node confirms having it. The admin can
/// read everything anyway.
fn must_prove(caller: &Caller) -> bool {
    !matches!(caller, Caller::Admin)
}

async fn missing(
    State(app): State<Arc<App>>,
    Pushing {
        caller, session, ..
    }: Pushing,
    request: Request,
) -> Result<Vec<u8>, Failure> {
    let missing = if must_prove(&caller) {
        let len_max = (IDS_MAX * CHUNK_PROOF_LEN) as u64;
        let proofs = parse_proofs(&small_body(request, limits(&app, len_max)).await?)?;
        let _permit = app.proofs.acquire().await.expect("it stays open");
        let store = app.store.clone();
        try_blocking(move || Ok(missing_or_unproven(&store, &session, &proofs)?)).await?
    } else {
        let ids = parse_ids(&small_body(request, limits(&app, (IDS_MAX * 32) as u64)).await?)?;
        let store = app.store.clone();
        try_blocking(move || Ok(store.missing(&session.lease, &ids)?)).await?
    };
    app.metrics.push.chunks_asked.inc_by(missing.len() as u64);
    let known = missing.iter().filter(|missing| !**missing).count();
    app.metrics.push.chunks_known.inc_by(known as u64);
    Ok(bitmap(&missing))
}

/// For each chunk, whether it must be sent because it is missing or unproven. Only the first proof
/// per chunk is checked.
fn missing_or_unproven(
    store: &Store,
    session: &Session,
    proofs: &[ChunkProof],
) -> Result<Vec<bool>, StoreError> {
    // Deduplicate: timing many wrong proofs for one chunk would reveal whether it is stored.
    let mut first = BTreeMap::new();
    for proof in proofs {
        first.entry(proof.id).or_insert(proof);
    }
    let ids: Vec<_> = first.keys().copied().collect();
    let missing = store.missing(&session.lease, &ids)?;
    let mut wanted = BTreeSet::new();
    for (proof, missing) in first.into_values().zip(missing) {
        if missing || !is_shown(store, session, proof)? {
            wanted.insert(proof.id);
        }
    }
    Ok(proofs.iter().map(|it| wanted.contains(&it.id)).collect())
}

/// Whether the session has uploaded a stored chunk or proves possession of it.
fn is_shown(store: &Store, session: &Session, proof: &ChunkProof) -> Result<bool, StoreError> {
    let id = &proof.id;
    if session.has_shown(id) {
        return Ok(true);
    }
    let plain = store.chunk(id)?;
    let holds = plain.is_some_and(|it| ChunkProof::new(&session.challenge, *id, &it) == *proof);
    Ok(holds && session.proven(id))
}

/// The offset of this part of a chunk list.
#[derive(Deserialize)]
struct ListQuery {
    from: usize,
}

async fn list(
    State(app): State<Arc<App>>,
    Pushing { session, .. }: Pushing,
    Path((_, path)): Path<(String, String)>,
    Query(part): Query<ListQuery>,
    request: Request,
) -> Result<StatusCode, Failure> {
    let path: StorePathHash = path.parse().map_err(Failure::bad_request)?;
    let body = small_body(request, limits(&app, app.config.push.body_max)).await?;
    session.list(path, part.from, &parse_ids(&body)?)?;
    Ok(StatusCode::NO_CONTENT)
}

async fn small_body(request: Request, limits: Limits) -> Result<Bytes, Failure> {
    let (head, body) = request.into_parts();
    check_announced(&head.headers, limits.len_max)?;
    Ok(read_small(body, limits).await?)
}

fn limits(app: &App, len_max: u64) -> Limits {
    Limits {
        len_max,
        idle: app.config.http.body_idle_timeout,
    }
}

async fn chunks(
    State(app): State<Arc<App>>,
    Pushing { session, .. }: Pushing,
    request: Request,
) -> Result<Json<ChunksReply>, Failure> {
    let limits = limits(&app, app.config.push.body_max);
    let (head, body) = request.into_parts();
    check_announced(&head.headers, limits.len_max)?;
    let _permit = app
        .uploads
        .acquire()
        .await
        .expect("the semaphore stays open");
    let (for_storing, filled) = (Arc::clone(&app), Arc::clone(&session));
    let work = move |body: &mut BodyReader| store_chunks(&for_storing, &filled, body);
    let stored = ingest::<Body, _>(body, limits, work).await?;
    let chunks = stored.inspect_err(|failure| starve_if_full(&session, failure))?;
    app.metrics.push.chunks.inc_by(u64::from(chunks));
    Ok(Json(ChunksReply { chunks }))
}

/// Stores the records of a body as they come, a batch at a time.
fn store_chunks(app: &App, session: &Session, body: &mut BodyReader) -> Result<u32, Failure> {
    let mut count = 0;
    let mut batch = Batch::default();
    while !body.fill_buf().map_err(broken)?.is_empty() {
        batch.read_record(body)?;
        count += 1;
        if batch.bytes.len() >= BATCH_LEN {
            batch.store(app, session)?;
        }
    }
    batch.store(app, session)?;
    session.used(Instant::now());
    Ok(count)
}

/// Records read and not yet stored.
#[derive(Default)]
struct Batch {
    headers: Vec<ChunkHeader>,
    /// Their frames, one after the other.
    bytes: Vec<u8>,
}

impl Batch {
    fn read_record(&mut self, body: &mut BodyReader) -> Result<(), Failure> {
        let mut head = [0; CHUNK_HEADER_LEN];
        body.read_exact(&mut head).map_err(broken)?;
        let header = ChunkHeader::from_bytes(&head);
        let raw_len = header.raw_len as usize;
        if raw_len > CHUNK_LEN_MAX || header.frame_len as usize > frame_len_max(raw_len) {
            return Err(Failure::bad_request(format!(
                "record of chunk {} is too long",
                header.id
            )));
        }
        let start = self.bytes.len();
        self.bytes.resize(start + header.frame_len as usize, 0);
        body.read_exact(&mut self.bytes[start..]).map_err(broken)?;
        self.headers.push(header);
        Ok(())
    }

    fn store(&mut self, app: &App, session: &Session) -> Result<(), Failure> {
        let mut rest = &self.bytes[..];
        let mut records = Vec::with_capacity(self.headers.len());
        for header in &self.headers {
            let (frame, after) = rest.split_at(header.frame_len as usize);
            records.push((header.id, header.raw_len, frame));
            rest = after;
        }
        match app.store.put_frames(&session.lease, &records) {
            // Abandoned and starved sessions may be holding space.
            Err(ImportError::Store(StoreError::NoSpace { .. }))
                if app.sessions.make_way(Instant::now()) > 0 =>
            {
                app.store.put_frames(&session.lease, &records)?;
            }
            stored => stored?,
        }
        app.metrics
            .push
            .received_bytes
            .inc_by(self.bytes.len() as u64);
        for header in &self.headers {
            session.uploaded(&header.id, header.frame_len)?;
        }
        self.headers.clear();
        self.bytes.clear();
        Ok(())
    }
}

fn broken(_: io::Error) -> Failure {
    Failure::bad_request("the body ends inside a record")
}

/// Marks a session that ran out of space, so its chunks can be reclaimed for other pushes.
fn starve_if_full(session: &Session, failure: &Failure) {
    if failure.is_disk_full() {
        session.starve();
    }
}

/// Frame bytes stored per batch.
const BATCH_LEN: usize = 1 << 20;
