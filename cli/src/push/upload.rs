//! Uploads the batches of a push: reads each NAR once, queries the node, sends the missing chunks, and commits.
//!
//! Knowing a chunk's id must not give access to it, so for the chunks that it does not send, the client gives a
//! possession proof: a keyed hash that shows that it has the bytes.
//!
//! A batch is sent in *rounds*. After a transient failure (a lost session, lost chunks, or a chunk that another batch
//! failed to send), the next round rereads the NARs and sends only the missing chunks. If the node runs out of space,
//! the push stops after committing the fully uploaded paths of all batches in flight.

use std::collections::BTreeMap;
use std::collections::{HashMap, HashSet};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_node_core::api::wire::{
    ChunkProof, IDS_MAX, PossessionHasher, encode_ids, encode_proofs,
};
use attic_node_core::api::{CommitOutcome, CommitPath, CommitRequest};
use attic_store::cache_name::CacheName;
use attic_store::hash::ChunkId;
use attic_store::store_path::StorePath;
use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::JoinSet;

use crate::client::{BytesWritten, Client, ClientError};
use crate::format::chain;
use crate::import::NarSource;
use crate::nix::LocalPath;
use crate::nix::build_log::BuildLogs;
use crate::push::batch::UploadBatch;
use crate::push::encode::EncoderPool;
use crate::push::event::{PushEvent, PushObserver};
use crate::push::meter::{BatchTransfer, ProgressMeter};
use crate::push::objects::{self, NonPathObjectSource};
use crate::push::session::{AssignedChunks, ChunkAction, RenewableSession, UploadSession};
use crate::push::state::PushState;
use crate::push::window::{ChunkWindow, UnreadablePath, WindowChunk, WindowPool, read};

/// A push in progress. In its methods, `todo` lists a batch's unfinished paths, and each entry (`at`) indexes `paths`.
/// `uploads` runs parallel to `todo`, and the `path` of a chunk or of a read error is a position in those two.
pub(super) struct BatchUploader {
    pub(super) client: Client,
    pub(super) sessions: RenewableSession,
    pub(super) paths: Vec<Arc<LocalPath>>,
    pub(super) build_seconds: BTreeMap<StorePath, u32>,
    /// The source of the NARs in an import from another cache. With `None`, they come from the local store.
    pub(super) nars: Option<Arc<dyn NarSource>>,
    pub(super) batches: Vec<UploadBatch>,
    pub(super) body_max: usize,
    pub(super) windows: Arc<WindowPool>,
    pub(super) encoders: EncoderPool,
    pub(super) in_flight: InFlightLimit,
    /// Limits the concurrent requests to the number that the node allows.
    pub(super) requests: Semaphore,
    pub(super) observer: Arc<dyn PushObserver>,
    pub(super) meter: ProgressMeter,
    pub(super) state: PushState,
}

impl BatchUploader {
    /// Sends logs and debug information, and then all batches, `jobs` at a time. Returns the failed paths with reasons.
    ///
    /// Dropping the future cancels all workers; the node keeps uploaded chunks for a while.
    pub(super) async fn run(
        self: &Arc<Self>,
        jobs: usize,
        cache: &CacheName,
        logs: Option<&BuildLogs>,
    ) -> Vec<(StorePath, String)> {
        let observer = &*self.observer;
        let report = self.meter.report(&self.paths, &self.batches, observer);
        tokio::select! {
            biased;
            never = report, if observer.shows_progress() => match never {},
            () = self.send_all(jobs, cache, logs) => {}
        }
        observer.event(&PushEvent::Ended(self.meter.sent()));
        self.state.failures()
    }

    async fn send_all(self: &Arc<Self>, jobs: usize, cache: &CacheName, logs: Option<&BuildLogs>) {
        if self.nars.is_none() {
            let sources = NonPathObjectSource::for_paths(&self.paths, logs);
            objects::send(sources, &self.client, cache, &*self.observer).await;
        }
        let mut workers = JoinSet::new();
        for _ in 0..jobs.min(self.batches.len()) {
            workers.spawn(Arc::clone(self).work());
        }
        workers.join_all().await;
    }

    async fn work(self: Arc<Self>) {
        while let Some(number) = self.state.take_next_batch(self.batches.len()) {
            self.send_batch(&self.batches[number]).await;
            self.state.finish(number);
        }
    }

    async fn send_batch(self: &Arc<Self>, batch: &UploadBatch) {
        let mut todo = batch.paths.clone();
        let mut rounds = 0;
        while !todo.is_empty() {
            let failure = match self.run_round(batch, &mut todo).await {
                // If paths are left after a successful round, the commit has found chunks of them missing.
                Ok(()) => "the node keeps losing chunks".to_owned(),
                Err(AttemptError::Unreadable(UnreadablePath { path, source })) => {
                    self.fail(todo.remove(path), &chain(&source));
                    continue;
                }
                Err(AttemptError::SessionLost) => SESSION_LOST.to_owned(),
                Err(AttemptError::SharedChunkLost) => {
                    "chunks sent for another path did not arrive".to_owned()
                }
                Err(AttemptError::Stopped(reason)) => {
                    for at in todo.drain(..) {
                        self.fail(at, &reason);
                    }
                    return;
                }
                Err(AttemptError::Client(error)) => {
                    if let ClientError::ReferenceDropped = error {
                        self.state.request_new_plan();
                    }
                    match scope_of(&error) {
                        ErrorScope::Round => {}
                        ErrorScope::Batch => rounds = ROUNDS_MAX,
                        ErrorScope::Push if is_full(&error) => {
                            self.state.stop_as_full(chain(&error))
                        }
                        ErrorScope::Push => self.state.stop(chain(&error)),
                    }
                    chain(&error)
                }
            };
            rounds += 1;
            let stopped = self.state.stop_reason();
            if rounds >= ROUNDS_MAX || stopped.is_some() {
                // Prefer the reason the push stopped over its effect on this batch.
                let reason = stopped.unwrap_or(failure);
                for at in todo.drain(..) {
                    self.fail(at, &reason);
                }
            }
        }
    }

    /// Makes one attempt, removing from `todo` the paths that succeed or fail permanently.
    async fn run_round(
        self: &Arc<Self>,
        batch: &UploadBatch,
        todo: &mut Vec<usize>,
    ) -> Result<(), AttemptError> {
        if let Some(reason) = self.state.stop_reason() {
            return Err(AttemptError::Stopped(reason));
        }
        let Some(session) = self.sessions.current().await? else {
            // The cache has all paths: an earlier round whose response was lost has committed them, or another client.
            for at in todo.drain(..) {
                self.succeed(at, 0, Duration::ZERO);
            }
            return Ok(());
        };
        let result = self.run_round_in(&session, batch, todo).await;
        if matches!(result, Err(AttemptError::SessionLost)) {
            self.sessions.replace(session.generation);
        }
        result
    }

    async fn run_round_in(
        self: &Arc<Self>,
        session: &Arc<UploadSession>,
        batch: &UploadBatch,
        todo: &mut Vec<usize>,
    ) -> Result<(), AttemptError> {
        let mut uploads = todo.iter().map(|_| PathUpload::new()).collect();
        self.leave_out_dangling(todo, &mut uploads);
        let transferred = self.transfer(session, todo, &mut uploads).await;
        if let Err(failure) = transferred {
            self.keep_complete_paths(failure, session, todo, &mut uploads)
                .await?;
        }
        // The batches with these paths' references must be committed first. Some references may have failed there.
        self.state.wait_for(&batch.after).await;
        self.leave_out_dangling(todo, &mut uploads);
        if uploads.is_empty() {
            return Ok(());
        }
        let outcomes = self.commit(session, todo, &uploads).await?;
        let sent = mem::take(todo);
        for ((at, upload), outcome) in sent.into_iter().zip(&uploads).zip(outcomes) {
            match outcome {
                CommitOutcome::Ok { untold, .. } => {
                    self.succeed(at, upload.sent_bytes, upload.took);
                    // The path has too many references to be announced to the cluster, so only this node serves it.
                    if untold {
                        let path = &self.paths[at].info.path;
                        self.observer.event(&PushEvent::Unannounced(path));
                    }
                }
                CommitOutcome::MissingChunks { missing } => {
                    let chunk = |&index: &u32| upload.chunks.get(index as usize);
                    let lost = missing.iter().filter_map(chunk);
                    session.sent_chunks.mark_missing(lost);
                    todo.push(at);
                }
                CommitOutcome::Rejected {
                    message,
                    needs_new_plan,
                } => {
                    if needs_new_plan {
                        self.state.request_new_plan();
                    }
                    // On a full node, paths are committed in case all their chunks have fit. This one's have not.
                    let reason = match self.state.stop_reason() {
                        Some(no_space) if self.state.is_node_full() => no_space,
                        _ => message,
                    };
                    self.fail(at, &reason);
                }
            }
        }
        Ok(())
    }

    /// Uploads the chunks of `todo` that are missing on the node.
    async fn transfer(
        self: &Arc<Self>,
        session: &Arc<UploadSession>,
        todo: &[usize],
        uploads: &mut [PathUpload],
    ) -> Result<(), AttemptError> {
        let mut sending = JoinSet::new();
        let transferred = self.send_chunks(&mut sending, session, todo, uploads).await;
        match transferred {
            Err(AttemptError::SessionLost) => Err(cause_of_loss(sending).await),
            Err(AttemptError::Client(error)) if is_full(&error) => {
                self.state.stop_as_full(chain(&error));
                // Requests in flight may still fit.
                sending.join_all().await;
                Err(AttemptError::Client(error))
            }
            transferred => transferred,
        }
    }

    /// Implements `transfer`. For each window, it queries the node and spawns a task that sends the missing chunks. On
    /// failure, the requests in flight remain in `sending`.
    async fn send_chunks(
        self: &Arc<Self>,
        sending: &mut JoinSet<Result<(), AttemptError>>,
        session: &Arc<UploadSession>,
        todo: &[usize],
        uploads: &mut [PathUpload],
    ) -> Result<(), AttemptError> {
        let paths: Vec<_> = todo.iter().map(|&at| Arc::clone(&self.paths[at])).collect();
        for &at in todo {
            self.meter.restart(at);
        }
        let nars = self.nars.clone();
        let observer = Arc::clone(&self.observer);
        let mut windows = read(paths, nars, observer, self.windows.clone());
        let mut already_sent = HashSet::new();
        while let Some(window) = windows.recv().await {
            let window = Arc::new(window.map_err(AttemptError::Unreadable)?);
            // The hint names the window's middle path, in which the node looks for the chunks in its own Nix store. A
            // local node gets no hint, since sending it the bytes costs less than that search.
            let middle = if self.client.endpoint().is_loopback() {
                None
            } else {
                window.chunks.get(window.chunks.len() / 2)
            };
            let hint = middle.map(|chunk| &self.paths[todo[chunk.path]].info.path);
            let (actions, assignment) = self.decide(session, hint, &window).await?;
            self.add_window(session, todo, &window, &actions, uploads, &mut already_sent);
            if sending.len() == SENDING_MAX {
                join(sending).await?;
            }
            if actions.contains(&ChunkAction::Send) {
                let mut to_send = Vec::new();
                let mut chunks = Vec::new();
                for (chunk, action) in window.chunks.iter().zip(&actions) {
                    if *action == ChunkAction::Send {
                        to_send.push(chunk.clone());
                        chunks.push((todo[chunk.path], chunk.len()));
                    }
                }
                let upload = Arc::clone(self);
                let session = Arc::clone(session);
                sending.spawn(upload.send(session, window, to_send, chunks, assignment));
            }
        }
        while !sending.is_empty() {
            join(sending).await?;
        }
        for upload in uploads.iter_mut() {
            upload.took = upload.begun.elapsed();
        }
        if session.sent_chunks.wait_until_received(&already_sent).await {
            Ok(())
        } else {
            Err(AttemptError::SharedChunkLost)
        }
    }

    /// If the node is full, fails the partly read paths so the rest can be committed. The node may
    /// have kept the start of a refused body, so only it knows which paths are complete.
    ///
    /// **Errors**: `failure` itself, if it has another cause.
    async fn keep_complete_paths(
        &self,
        failure: AttemptError,
        session: &UploadSession,
        todo: &mut Vec<usize>,
        uploads: &mut Vec<PathUpload>,
    ) -> Result<(), AttemptError> {
        let no_space = self.state.is_node_full()
            && matches!(
                failure,
                AttemptError::Client(_) | AttemptError::SharedChunkLost
            );
        let reason = match self.state.stop_reason() {
            Some(reason) if no_space => reason,
            _ => return Err(failure),
        };
        let mut kept = Vec::new();
        for (at, mut upload) in mem::take(todo).into_iter().zip(mem::take(uploads)) {
            let chunks = upload.chunks.iter().copied().collect();
            let is_complete = upload.read_bytes == self.paths[at].info.nar_size;
            if is_complete {
                session.sent_chunks.wait_until_idle(&chunks).await;
                upload.took = upload.begun.elapsed();
                kept.push((at, upload));
            } else {
                self.fail(at, &reason);
            }
        }
        (*todo, *uploads) = kept.into_iter().unzip();
        Ok(())
    }

    /// Asks the node about chunks that are new to the session, with a proof for each if it demands that. Returns each
    /// chunk's action, and a claim on those to send, which keeps other batches from sending them too.
    async fn decide(
        &self,
        session: &UploadSession,
        hint: Option<&StorePath>,
        window: &ChunkWindow,
    ) -> Result<(Vec<ChunkAction>, AssignedChunks), AttemptError> {
        let ids = || window.chunks.iter().map(|chunk| &chunk.id);
        let unknown = session.sent_chunks.unknown(ids());
        let mut missing_ids = HashSet::new();
        for unknown in unknown.chunks(IDS_MAX) {
            let _permit = self.permit().await;
            let body = if session.prove_chunks {
                encode_proofs(&prove(session, window, unknown))
            } else {
                encode_ids(unknown)
            };
            let missing = self.client.missing(&session.id, hint, body, unknown.len());
            let pairs = unknown.iter().zip(missing.await?);
            missing_ids.extend(pairs.filter(|(_, missing)| *missing).map(|(id, _)| *id));
        }
        Ok(session.sent_chunks.decide(ids(), &missing_ids))
    }

    /// Writes the window's chunks into the uploads of their paths. Hashing for the proofs takes a
    /// few milliseconds at most, as a window is small.
    fn add_window(
        &self,
        session: &UploadSession,
        todo: &[usize],
        window: &ChunkWindow,
        actions: &[ChunkAction],
        uploads: &mut [PathUpload],
        already_sent: &mut HashSet<ChunkId>,
    ) {
        for (chunk, action) in window.chunks.iter().zip(actions) {
            let upload = &mut uploads[chunk.path];
            if upload.chunks.is_empty() {
                upload.begun = Instant::now();
            }
            upload.chunks.push(chunk.id);
            upload.read_bytes += chunk.len();
            if *action != ChunkAction::Send {
                self.meter.skip(todo[chunk.path], chunk.len());
            }
            match action {
                ChunkAction::Send => upload.sent_bytes += chunk.len(),
                ChunkAction::AlreadySent => {
                    already_sent.insert(chunk.id);
                }
                ChunkAction::Prove => {
                    let new = || PossessionHasher::new(&session.challenge);
                    let proof = upload.proof.get_or_insert_with(new);
                    proof.update(window.plain(chunk));
                }
            }
        }
    }

    /// Encodes and sends the chunks `to_send` of a window. `chunks` has the path and length of each, for the meter.
    async fn send(
        self: Arc<Self>,
        session: Arc<UploadSession>,
        window: Arc<ChunkWindow>,
        to_send: Vec<WindowChunk>,
        chunks: Vec<(usize, u64)>,
        assignment: AssignedChunks,
    ) -> Result<(), AttemptError> {
        let encoded = self.encoders.encode(&window, to_send, self.body_max).await;
        let bodies =
            encoded.map_err(|_| AttemptError::Stopped("the program is stopping".to_owned()))?;
        let written: Vec<_> = bodies.iter().map(|_| BytesWritten::default()).collect();
        let transfer = self.meter.begin(BatchTransfer {
            chunks,
            len: bodies.iter().flatten().map(|part| part.len() as u64).sum(),
            bodies: written.clone(),
        });
        for (body, written) in bodies.into_iter().zip(written) {
            self.put(&session, body, written).await?;
        }
        transfer.finish();
        assignment.mark_received();
        Ok(())
    }

    /// Sends a body once the in-flight limit allows, unless the session was lost meanwhile.
    async fn put(
        &self,
        session: &UploadSession,
        body: Vec<Bytes>,
        written: BytesWritten,
    ) -> Result<(), AttemptError> {
        let _reservation = self.in_flight.reserve(&body).await;
        let _permit = self.permit().await;
        if session.lost.load(Ordering::Relaxed) {
            return Err(AttemptError::SessionLost);
        }
        let sent = self.client.put_chunks(&session.id, body, written).await;
        let lost = sent.as_ref().is_err_and(ClientError::is_not_found);
        session.lost.fetch_or(lost, Ordering::Relaxed);
        sent?;
        Ok(())
    }

    /// Asks the node to assemble each path from its chunks and add it to the cache. Returns an outcome for each path.
    async fn commit(
        &self,
        session: &UploadSession,
        todo: &[usize],
        uploads: &[PathUpload],
    ) -> Result<Vec<CommitOutcome>, AttemptError> {
        let mut paths = Vec::new();
        let mut ids = Vec::new();
        for (&at, upload) in todo.iter().zip(uploads) {
            let info = self.paths[at].info.clone();
            // A chunk list that is too long for the commit is uploaded ahead of it.
            let (listed, inline) = match upload.chunks.len() {
                0..=INLINE_MAX => (&[][..], &upload.chunks[..]),
                _ => (&upload.chunks[..], &[][..]),
            };
            if !listed.is_empty() {
                let _permit = self.permit().await;
                let id = &session.id;
                let path = info.path.hash();
                self.client.list(id, path, listed, self.body_max).await?;
            }
            ids.extend_from_slice(inline);
            paths.push(CommitPath {
                build_seconds: self.build_seconds.get(&info.path).copied(),
                info,
                listed: listed.len() as u32,
                chunks: inline.len() as u32,
                proof: upload.proof.as_ref().map(PossessionHasher::finish),
            });
        }
        let request = CommitRequest { paths };
        let nar_bytes = uploads.iter().map(|upload| upload.read_bytes).sum();
        let _permit = self.permit().await;
        let outcomes = self.client.commit(&session.id, &request, &ids, nar_bytes);
        Ok(outcomes.await?)
    }

    /// Fails paths that refer to a failed path. Imports are exempt: a path is worth keeping even if its source is
    /// missing a reference.
    fn leave_out_dangling(&self, todo: &mut Vec<usize>, uploads: &mut Vec<PathUpload>) {
        if self.nars.is_some() {
            return;
        }
        let mut kept = Vec::new();
        for (at, upload) in mem::take(todo).into_iter().zip(mem::take(uploads)) {
            match self.state.first_failed(&self.paths[at].info.references) {
                Some(path) => self.fail(at, &format!("it refers to {path}, which was not pushed")),
                None => kept.push((at, upload)),
            }
        }
        (*todo, *uploads) = kept.into_iter().unzip();
    }

    fn succeed(&self, at: usize, sent_bytes: u64, elapsed: Duration) {
        self.meter.end(at);
        let event = PushEvent::Pushed(&self.paths[at].info, sent_bytes, elapsed);
        self.observer.event(&event);
    }

    fn fail(&self, at: usize, reason: &str) {
        self.meter.end(at);
        let path = &self.paths[at].info.path;
        if self.state.fail(path.clone(), reason.to_owned()) {
            self.observer
                .event(&PushEvent::Failed(&path.to_string(), reason));
        }
    }

    async fn permit(&self) -> SemaphorePermit<'_> {
        let permit = self.requests.acquire().await;
        permit.expect("the semaphore is never closed")
    }
}

/// Limits unacknowledged bytes to the maximum body size, which bounds the data resent if either side crashes.
pub(super) struct InFlightLimit {
    len_max: u32,
    capacity: Semaphore,
}

impl InFlightLimit {
    pub(super) fn new(body_max: u64) -> Self {
        let len_max = u32::try_from(body_max).unwrap_or(u32::MAX);
        Self {
            len_max,
            capacity: Semaphore::new(len_max as usize),
        }
    }

    /// Reserves capacity for `body` until the permit is dropped. An oversized body reserves all of it.
    async fn reserve(&self, body: &[Bytes]) -> SemaphorePermit<'_> {
        let len: usize = body.iter().map(Bytes::len).sum();
        let len = u32::try_from(len).unwrap_or(u32::MAX).min(self.len_max);
        let permit = self.capacity.acquire_many(len).await;
        permit.expect("the semaphore is never closed")
    }
}

/// Returns a proof for each of the window's chunks `ids`. Hashing them takes a few milliseconds at most.
fn prove(session: &UploadSession, window: &ChunkWindow, ids: &[ChunkId]) -> Vec<ChunkProof> {
    let chunks = window.chunks.iter();
    let plain: HashMap<_, _> = chunks.map(|p| (p.id, window.plain(p))).collect();
    let prove = |id: &ChunkId| ChunkProof::new(&session.challenge, *id, plain[id]);
    ids.iter().map(prove).collect()
}

async fn join(sending: &mut JoinSet<Result<(), AttemptError>>) -> Result<(), AttemptError> {
    match sending.join_next().await {
        Some(sent) => sent.expect("senders do not panic"),
        None => Ok(()),
    }
}

/// Looks for the cause of a lost session among the requests in flight. The node may end the session
/// when it permanently refuses a body; the other requests then only see a missing session.
async fn cause_of_loss(mut sending: JoinSet<Result<(), AttemptError>>) -> AttemptError {
    while let Some(sent) = sending.join_next().await {
        match sent.expect("senders do not panic") {
            Err(AttemptError::Client(error)) if !matches!(scope_of(&error), ErrorScope::Round) => {
                return AttemptError::Client(error);
            }
            Ok(()) | Err(_) => {}
        }
    }
    AttemptError::SessionLost
}

struct PathUpload {
    chunks: Vec<ChunkId>,
    /// One proof over all chunks of the path that the node has from elsewhere. It goes into the commit.
    proof: Option<PossessionHasher>,
    read_bytes: u64,
    /// Plain bytes of the chunks that were sent for it.
    sent_bytes: u64,
    begun: Instant,
    /// Time from the first chunk until the node had all chunks, excluding waits for other paths.
    took: Duration,
}

impl PathUpload {
    fn new() -> Self {
        Self {
            chunks: Vec::new(),
            proof: None,
            read_bytes: 0,
            sent_bytes: 0,
            begun: Instant::now(),
            took: Duration::ZERO,
        }
    }
}

/// Why a round ended early.
enum AttemptError {
    /// A path cannot be read; the others can.
    Unreadable(UnreadablePath),
    /// The node does not know the session.
    SessionLost,
    /// A chunk that another batch was sending did not arrive.
    SharedChunkLost,
    /// The push is over.
    Stopped(String),
    /// A request failed after all retries.
    Client(ClientError),
}

impl From<ClientError> for AttemptError {
    /// A 404 means a lost session, since the requests of an upload name nothing else that could be unknown.
    fn from(error: ClientError) -> Self {
        if error.is_not_found() {
            Self::SessionLost
        } else {
            Self::Client(error)
        }
    }
}

/// How much an error aborts: the round, which is then repeated, the batch, or the entire push.
enum ErrorScope {
    Round,
    Batch,
    Push,
}

/// A lost response, a timeout or an overloaded node may pass. An unreachable or full node (507), or missing rights,
/// affect all paths. Any other refusal concerns the contents of this batch.
fn scope_of(error: &ClientError) -> ErrorScope {
    match error.status() {
        None if error.may_have_run() => ErrorScope::Round,
        None | Some(401 | 403 | 404 | 405 | 507) => ErrorScope::Push,
        Some(408 | 429 | 500..600) => ErrorScope::Round,
        Some(_) => ErrorScope::Batch,
    }
}

fn is_full(error: &ClientError) -> bool {
    error.status() == Some(507)
}

/// The most chunk ids of a path that go into the commit request itself. They take 128 KiB, for about 0.5 GiB of NAR.
const INLINE_MAX: usize = 4096;
/// The most rounds for a batch. Few are needed, since the client already retries each request.
const ROUNDS_MAX: u32 = 5;
/// Windows of one batch that are compressed or sent while the next one is read.
pub(super) const SENDING_MAX: usize = 2;
const SESSION_LOST: &str = "the node keeps losing the session; if a load balancer has several nodes \
    behind this address, it must keep each client on one (with nginx: ip_hash)";
