//! Opens push sessions, and tracks the chunks that were sent in them.
//!
//! The node requires proof of possession for chunks not sent in the session, so both sides must agree on which were
//! sent. [`SentChunks`] is the client's record. Chunks of an interrupted request may or may not have arrived; they are
//! marked *unsure* and resent, which restores agreement.

use std::collections::{HashMap, HashSet};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, MutexGuard};

use attic_node_core::api::{PLAN_PATHS_MAX, PlanPath, PlanRequest, PushPlanReply, SessionGrant};
use attic_node_core::config::nix_conf::private_keys;
use attic_store::hash::ChunkId;
use attic_store::store_path::StorePathHash;
use data_encoding::HEXLOWER;
use tokio::sync::{Notify, OnceCell};

use crate::client::{Client, ClientError};

#[derive(Debug)]
pub(super) struct UploadSession {
    /// The session's name in URLs.
    pub(super) id: String,
    /// The node's key for possession proofs.
    pub(super) challenge: [u8; 32],
    /// Whether the node requires a proof for every chunk that it is queried about.
    pub(super) prove_chunks: bool,
    /// The number of sessions that this push has had before this one.
    pub(super) generation: u64,
    pub(super) sent_chunks: Arc<SentChunks>,
    /// Set when an upload finds that the node no longer has the session.
    pub(super) lost: AtomicBool,
}

impl UploadSession {
    pub(super) fn new(grant: &SessionGrant, generation: u64) -> Result<Self, ClientError> {
        let bad = || ClientError::BadResponse("challenge of push session".to_owned(), None);
        let decoded = HEXLOWER.decode(grant.challenge.as_bytes());
        let challenge = decoded.map_err(|_| bad())?;
        Ok(Self {
            id: grant.id.clone(),
            challenge: challenge.try_into().map_err(|_| bad())?,
            prove_chunks: grant.prove_chunks,
            generation,
            sent_chunks: Arc::default(),
            lost: AtomicBool::new(false),
        })
    }
}

/// The sessions of a push: one at a time, replaced when the node has lost it or when its record of
/// sent chunks has grown large.
#[derive(Debug)]
pub(super) struct RenewableSession {
    client: Client,
    /// All paths to send, and `cached`.
    plan: PlanRequest,
    /// The cached paths to which those refer.
    cached: HashSet<StorePathHash>,
    /// The paths that were known to be quarantined when the push began.
    quarantined: HashSet<StorePathHash>,
    current: Mutex<Arc<LazySession>>,
}

/// A session opened lazily by its first user.
#[derive(Debug)]
struct LazySession {
    generation: u64,
    /// `None` once nothing of the plan is missing.
    session: OnceCell<Option<Arc<UploadSession>>>,
}

impl RenewableSession {
    pub(super) fn new(
        client: Client,
        plan: PlanRequest,
        cached: HashSet<StorePathHash>,
        quarantined: Vec<StorePathHash>,
        first: UploadSession,
    ) -> Self {
        let session = OnceCell::new_with(Some(Some(Arc::new(first))));
        let slot = LazySession {
            generation: 0,
            session,
        };
        Self {
            client,
            plan,
            cached,
            quarantined: quarantined.into_iter().collect(),
            current: Mutex::new(Arc::new(slot)),
        }
    }

    /// The session to work in; `None` when the cache already has everything.
    ///
    /// Cancel safe.
    ///
    /// **Errors**: when a new session is needed and cannot be opened. The next call tries again.
    pub(super) async fn current(&self) -> Result<Option<Arc<UploadSession>>, ClientError> {
        match self.open().await? {
            Some(session) if session.sent_chunks.lock().len() >= SENT_CHUNKS_MAX => {
                self.replace(session.generation);
                self.open().await
            }
            session => Ok(session),
        }
    }

    /// Takes `generation` out of use, unless that has happened already.
    pub(super) fn replace(&self, generation: u64) {
        let mut current = self.current.lock().expect("no panic under this lock");
        if current.generation == generation {
            *current = Arc::new(LazySession {
                generation: generation + 1,
                session: OnceCell::new(),
            });
        }
    }

    /// Ends the last session, which releases its chunks on the node.
    pub(super) async fn end(&self) -> Result<(), ClientError> {
        match self.slot().session.get() {
            Some(Some(session)) => self.client.end_session(&session.id).await,
            Some(None) | None => Ok(()),
        }
    }

    async fn open(&self) -> Result<Option<Arc<UploadSession>>, ClientError> {
        let slot = self.slot();
        let open = || async {
            let reply = request_session(&self.client, &self.plan).await?;
            // The node takes a plan as consent to bring quarantined paths back. The user has not seen a quarantine that
            // is newer than the push, so that ends the push.
            let was_known = |hash: &StorePathHash| self.quarantined.contains(hash);
            if !reply.quarantined.iter().all(was_known) {
                return Err(ClientError::Quarantined);
            }
            if reply.missing.iter().any(|hash| self.cached.contains(hash)) {
                return Err(ClientError::ReferenceDropped);
            }
            let Some(grant) = reply.session else {
                return Ok(None);
            };
            Ok(Some(Arc::new(UploadSession::new(&grant, slot.generation)?)))
        };
        slot.session.get_or_try_init(open).await.cloned()
    }

    fn slot(&self) -> Arc<LazySession> {
        Arc::clone(&self.current.lock().expect("no panic under this lock"))
    }
}

/// Queries the node about the paths of `plan`, without having it free space for them or keep a session.
pub(crate) async fn request_dry_run(
    client: &Client,
    mut plan: PlanRequest,
) -> Result<PushPlanReply, ClientError> {
    plan.dry_run = true;
    let reply = request_session(client, &plan).await?;
    if let Some(session) = &reply.session {
        // If this fails, the session expires on its own.
        let _ = client.end_session(&session.id).await;
    }
    Ok(reply)
}

/// Queries the node about all paths of `plan`, in as many requests as that takes. The requests share one session, and
/// their replies are merged: lists of paths are joined, and the free space (`room`) is the smallest reported.
pub(super) async fn request_session(
    client: &Client,
    plan: &PlanRequest,
) -> Result<PushPlanReply, ClientError> {
    let mut parts = plan.paths.chunks(PLAN_PATHS_MAX);
    let part = |paths: &[PlanPath], session: Option<&SessionGrant>| PlanRequest {
        paths: paths.to_vec(),
        session: session.map(|grant| grant.id.clone()),
        recheck: plan.recheck,
        dry_run: plan.dry_run,
        references: paths
            .iter()
            .map(|path| path.hash)
            .filter(|hash| plan.references.contains(hash))
            .collect(),
        ..PlanRequest::new(plan.cache.clone(), Vec::new())
    };
    let first = part(parts.next().unwrap_or_default(), None);
    let mut reply = client.plan_push(&first).await?;
    for paths in parts {
        let next = part(paths, reply.session.as_ref());
        let more = client.plan_push(&next).await?;
        reply.session = more.session.or(reply.session);
        reply.missing.extend(more.missing);
        reply.removed.extend(more.removed);
        reply.quarantined.extend(more.quarantined);
        reply.quarantined_at.extend(more.quarantined_at);
        reply.quarantined_contents.extend(more.quarantined_contents);
        reply
            .quarantined_by_pusher
            .extend(more.quarantined_by_pusher);
        reply.published.extend(more.published);
        reply.untold.extend(more.untold);
        reply.in_cluster.extend(more.in_cluster);
        reply.only_here.extend(more.only_here);
        reply.not_on_server.extend(more.not_on_server);
        reply.room = reply.room.into_iter().chain(more.room).min();
        reply.full_because = more.full_because.or(reply.full_because);
        // Each reply adds to the quota the space of the paths that its own part replaces, so the largest value is used.
        reply.quota_left = reply.quota_left.max(more.quota_left);
    }
    // The node cannot know that this machine uses the private caches of another team.
    if !reply.is_private && !reply.check_private {
        reply.check_private = !private_keys::read().is_empty();
    }
    Ok(reply)
}

/// The chunks of one session that have been sent, are being sent, or may have been.
#[derive(Debug, Default)]
pub(super) struct SentChunks {
    chunks: Mutex<HashMap<ChunkId, ChunkState>>,
    changed: Notify,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChunkState {
    InFlight,
    /// The node has it from this session.
    Received,
    /// The node may have it from this session.
    Unsure,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChunkAction {
    /// Send the chunk; no other task is sending it.
    Send,
    /// Another occurrence was sent or is in flight.
    AlreadySent,
    /// The node has the chunk from elsewhere; prove possession.
    Prove,
}

impl SentChunks {
    /// The distinct `ids` that are not recorded, which must be checked with the node.
    pub(super) fn unknown<'a>(&self, ids: impl Iterator<Item = &'a ChunkId>) -> Vec<ChunkId> {
        let chunks = self.lock();
        let mut seen = HashSet::new();
        ids.filter(|id| !chunks.contains_key(id) && seen.insert(**id))
            .copied()
            .collect()
    }

    /// Assigns each of `ids` an action, in order. `missing` has the chunks that the node does not have. The caller must
    /// send the assigned chunks.
    pub(super) fn decide<'a>(
        self: &Arc<Self>,
        ids: impl Iterator<Item = &'a ChunkId>,
        missing: &HashSet<ChunkId>,
    ) -> (Vec<ChunkAction>, AssignedChunks) {
        let mut chunks = self.lock();
        let mut assignment = AssignedChunks {
            ids: Vec::new(),
            sent_chunks: Arc::clone(self),
        };
        let decide = |id: &ChunkId| match chunks.get(id) {
            Some(ChunkState::InFlight | ChunkState::Received) => ChunkAction::AlreadySent,
            None if !missing.contains(id) => ChunkAction::Prove,
            None | Some(ChunkState::Unsure) => {
                chunks.insert(*id, ChunkState::InFlight);
                assignment.ids.push(*id);
                ChunkAction::Send
            }
        };
        let actions = ids.map(decide).collect();
        drop(chunks);
        (actions, assignment)
    }

    /// Marks chunks that the node reported missing, so they are resent.
    pub(super) fn mark_missing<'a>(&self, ids: impl Iterator<Item = &'a ChunkId>) {
        let mut chunks = self.lock();
        for id in ids {
            let state = chunks.entry(*id).or_insert(ChunkState::Unsure);
            if *state == ChunkState::Received {
                *state = ChunkState::Unsure;
            }
        }
    }

    /// Waits for `ids` in flight and returns whether all arrived.
    ///
    /// Cancel safe. Always finishes, because assignments are released on drop.
    pub(super) async fn wait_until_received(&self, ids: &HashSet<ChunkId>) -> bool {
        loop {
            let changed = self.changed.notified();
            let (in_flight, unsure) = self.outstanding(ids);
            if unsure || !in_flight {
                return !unsure;
            }
            changed.await;
        }
    }

    /// Waits until none of `ids` is in flight, regardless of outcome. Cancel safe.
    pub(super) async fn wait_until_idle(&self, ids: &HashSet<ChunkId>) {
        loop {
            let changed = self.changed.notified();
            let (in_flight, _) = self.outstanding(ids);
            if !in_flight {
                return;
            }
            changed.await;
        }
    }

    /// Returns whether any of `ids` is in flight, and whether any is unsure.
    fn outstanding(&self, ids: &HashSet<ChunkId>) -> (bool, bool) {
        let chunks = self.lock();
        let any = |state| ids.iter().any(|id| chunks.get(id) == Some(&state));
        (any(ChunkState::InFlight), any(ChunkState::Unsure))
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<ChunkId, ChunkState>> {
        self.chunks.lock().expect("no panic under this lock")
    }
}

/// Chunks that one task must send. Dropping this without [`AssignedChunks::mark_received`] marks them unsure.
#[derive(Debug)]
pub(super) struct AssignedChunks {
    ids: Vec<ChunkId>,
    sent_chunks: Arc<SentChunks>,
}

impl AssignedChunks {
    pub(super) fn mark_received(mut self) {
        self.set_state(ChunkState::Received);
    }

    fn set_state(&mut self, state: ChunkState) {
        if self.ids.is_empty() {
            return;
        }
        let updates = self.ids.drain(..).map(|id| (id, state));
        self.sent_chunks.lock().extend(updates);
        self.sent_chunks.changed.notify_waiters();
    }
}

impl Drop for AssignedChunks {
    fn drop(&mut self) {
        self.set_state(ChunkState::Unsure);
    }
}

/// A fresh session is opened after this many chunks, which are some 32 GiB of NARs and take 16 MiB to track. That
/// happens only between batches of paths, so a single large NAR may exceed the limit.
const SENT_CHUNKS_MAX: usize = 1 << 18;

#[cfg(test)]
mod tests {
    use super::*;

    fn empty_and_two_ids() -> (Arc<SentChunks>, ChunkId, ChunkId) {
        (Arc::default(), ChunkId::of(&[0]), ChunkId::of(&[1]))
    }

    fn decide(
        sent_chunks: &Arc<SentChunks>,
        ids: &[ChunkId],
        missing: &[ChunkId],
    ) -> (Vec<ChunkAction>, AssignedChunks) {
        sent_chunks.decide(ids.iter(), &missing.iter().copied().collect())
    }

    #[test]
    fn a_chunk_is_assigned_once_and_then_counts_as_sent() {
        let (sent_chunks, a, b) = empty_and_two_ids();
        let (actions, assignment) = decide(&sent_chunks, &[a, b, a], &[a]);
        assert_eq!(
            actions,
            [
                ChunkAction::Send,
                ChunkAction::Prove,
                ChunkAction::AlreadySent
            ]
        );
        assert_eq!(
            decide(&sent_chunks, &[a], &[a]).0,
            [ChunkAction::AlreadySent]
        );
        assert_eq!(sent_chunks.unknown([a, b, b].iter()), [b]);
        assignment.mark_received();
        assert_eq!(
            decide(&sent_chunks, &[a], &[a]).0,
            [ChunkAction::AlreadySent]
        );
    }

    /// An interrupted request may have been executed, so including its chunks in a proof could be wrong.
    #[test]
    fn chunks_of_a_dropped_assignment_are_resent() {
        let (sent_chunks, a, _) = empty_and_two_ids();
        drop(decide(&sent_chunks, &[a], &[a]).1);
        assert!(sent_chunks.unknown([a].iter()).is_empty());
        assert_eq!(decide(&sent_chunks, &[a], &[]).0, [ChunkAction::Send]);
    }

    #[test]
    fn chunks_lost_by_the_node_are_resent() {
        let (sent_chunks, a, b) = empty_and_two_ids();
        decide(&sent_chunks, &[a], &[a]).1.mark_received();
        sent_chunks.mark_missing([a, b].iter());
        assert_eq!(
            decide(&sent_chunks, &[a, b], &[]).0,
            [ChunkAction::Send, ChunkAction::Send]
        );
    }

    #[tokio::test]
    async fn waiting_for_a_chunk_reports_whether_its_sender_succeeded() {
        let (sent_chunks, a, b) = empty_and_two_ids();
        for (id, arrives) in [(a, true), (b, false)] {
            let (_, assignment) = decide(&sent_chunks, &[id], &[id]);
            let waiting = {
                let sent_chunks = Arc::clone(&sent_chunks);
                tokio::spawn(
                    async move { sent_chunks.wait_until_received(&HashSet::from([id])).await },
                )
            };
            tokio::task::yield_now().await;
            assert!(!waiting.is_finished());
            if arrives {
                assignment.mark_received();
            } else {
                drop(assignment);
            }
            assert_eq!(waiting.await.unwrap(), arrives);
        }
    }
}
