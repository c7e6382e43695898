//! Push sessions, which protect a client's uploaded chunks until its paths are published.
//!
//! A session's lease protects the chunks that it queried or sent from garbage collection. Knowing a chunk's id must not
//! give access to it. So for every chunk that it did not upload, the client must prove possession by a hash keyed with
//! the session's random `challenge`. Non-admins must do so even to ask whether it is here.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use attic_store::{CacheName, ChunkId, Lease, StorePathHash};
use data_encoding::HEXLOWER;
use parking_lot::Mutex;
use thiserror::Error;

use crate::api::failure::Failure;
use crate::api::{ErrorKind, LISTED_MAX};
use crate::auth::Caller;
use crate::auth::token::TokenIssuer;
use crate::service::push::sessions::commits::{CommittedPath, SessionCommits};
use crate::service::push::sessions::publishing_hints::PublishingHints;
use crate::sys::random::random;

pub(crate) mod commits;
mod publishing_hints;

/// The open sessions. At the limit, abandoned sessions are ended; if that is not enough, new ones are refused.
///
/// A client may hold no more sessions or memory than it leaves free, and so at most half. Its tokens share that limit,
/// so it cannot starve other clients. Memory is counted in chunk ids, and a client is its tokens' issuer and subject.
pub(crate) struct PushSessionTable {
    max: usize,
    idle: Duration,
    open: Mutex<OpenSessions>,
    /// The number of chunk ids in all sessions.
    ids: Arc<AtomicUsize>,
}

/// The part of the table that its lock protects: the sessions by id, and each client's usage.
#[derive(Default)]
struct OpenSessions {
    sessions: BTreeMap<String, Arc<Session>>,
    /// Per-client usage, alive while the client has a session open or in use.
    usage_by_client: BTreeMap<ClientIdentity, Weak<ClientUsage>>,
}

/// A token's issuer and subject; `None` for the admin.
type ClientIdentity = Option<(TokenIssuer, Option<String>)>;

struct ClientUsage {
    /// The number of chunk ids in this client's sessions.
    ids: AtomicUsize,
    /// The number of chunk ids in the sessions of all clients.
    all: Arc<AtomicUsize>,
}

/// One client's push.
pub(crate) struct Session {
    pub(crate) cache: CacheName,
    pub(crate) lease: Lease,
    pub(crate) challenge: [u8; 32],
    usage: Arc<ClientUsage>,
    uploads: Mutex<ProvenChunks>,
    lists: Mutex<ChunkLists>,
    pub(crate) hints: Mutex<PublishingHints>,
    pub(crate) commits: SessionCommits,
    used_at: Mutex<Instant>,
    /// Whether the store was too full for this session. It may commit stored chunks, but is the first to be ended.
    is_out_of_space: AtomicBool,
}

/// The chunk ids of paths that are yet to be committed. A client sends long lists ahead, in several requests.
#[derive(Default)]
struct ChunkLists {
    by_path: BTreeMap<StorePathHash, Vec<ChunkId>>,
    /// The number of ids in all lists.
    len: usize,
}

/// The chunks that a session has uploaded or proven to have, by the first 16 bytes of their ids.
///
/// Half an id suffices: finding a second chunk with the same half is as hard as breaking the hash.
#[derive(Default)]
struct ProvenChunks {
    /// Uploaded chunks and the lengths of their frames.
    frames: HashMap<[u8; 16], u32>,
    /// Chunks proven in a `missing` request, by which the client finds out what it has to upload.
    proven: HashSet<[u8; 16]>,
}

impl PushSessionTable {
    /// At most `max` sessions, each ending when unused for `idle`.
    pub(crate) fn new(max: usize, idle: Duration) -> Self {
        Self {
            max,
            idle,
            open: Mutex::default(),
            ids: Arc::default(),
        }
    }

    /// Opens a session with a random, unguessable id.
    pub(crate) fn open(
        &self,
        caller: &Caller,
        cache: CacheName,
        lease: Lease,
        now: Instant,
    ) -> Result<(String, Arc<Session>), SessionError> {
        let mut open = self.open.lock();
        let usage = open.usage_of(caller, &self.ids);
        let has_capacity = |open: &OpenSessions| {
            // One reference is local; each session holds another.
            let own_sessions = Arc::strong_count(&usage) - 1;
            own_sessions.max(1) <= self.max.saturating_sub(open.sessions.len())
        };
        if !has_capacity(&open) {
            open.end_idle(|_| self.idle.min(ABANDONED_AFTER), now);
        }
        if !has_capacity(&open) {
            return Err(SessionError::Busy(open.sessions.len()));
        }
        let id = HEXLOWER.encode(&random::<16>());
        let session = Arc::new(Session {
            cache,
            lease,
            challenge: random(),
            usage,
            uploads: Mutex::default(),
            lists: Mutex::default(),
            hints: Mutex::default(),
            commits: SessionCommits::default(),
            used_at: Mutex::new(now),
            is_out_of_space: AtomicBool::new(false),
        });
        open.sessions.insert(id.clone(), Arc::clone(&session));
        Ok((id, session))
    }

    /// The session called `id`, which counts as used now.
    pub(crate) fn find(&self, id: &str, now: Instant) -> Result<Arc<Session>, SessionError> {
        let open = self.open.lock();
        let session = open.sessions.get(id).ok_or(SessionError::Unknown)?;
        session.touch(now);
        Ok(Arc::clone(session))
    }

    /// Ends a session. Requests that use it now keep it alive until they are done.
    pub(crate) fn close(&self, id: &str) -> Result<(), SessionError> {
        let closed = self.open.lock().sessions.remove(id);
        closed.map(drop).ok_or(SessionError::Unknown)
    }

    /// Ends idle sessions, sooner under memory pressure. Returns how many.
    pub(crate) fn expire(&self, now: Instant) -> usize {
        if self.ids.load(Ordering::Relaxed) > IDS_MAX / 4 {
            self.expire_abandoned(now)
        } else {
            self.open.lock().end_idle(|_| self.idle, now)
        }
    }

    /// Ends sessions whose clients seem gone, because space is short; returns how many.
    pub(crate) fn expire_abandoned(&self, now: Instant) -> usize {
        let time_limit = self.idle.min(ABANDONED_AFTER);
        self.open.lock().end_idle(|_| time_limit, now)
    }

    /// Ends the sessions that are abandoned or out of space, to free space for another push. Returns how many.
    pub(crate) fn evict_idle(&self, now: Instant) -> usize {
        let time_limit = |session: &Session| {
            if session.is_out_of_space.load(Ordering::Relaxed) {
                Duration::ZERO
            } else {
                self.idle.min(ABANDONED_AFTER)
            }
        };
        self.open.lock().end_idle(time_limit, now)
    }

    pub(crate) fn len(&self) -> usize {
        self.open.lock().sessions.len()
    }
}

impl OpenSessions {
    /// Finds or creates the caller's usage counter. `all` is the total over all clients.
    fn usage_of(&mut self, caller: &Caller, all: &Arc<AtomicUsize>) -> Arc<ClientUsage> {
        let client = match caller {
            Caller::Token(token) => Some((token.issuer, token.subject.clone())),
            Caller::Admin | Caller::Anonymous | Caller::Invalid(_) => None,
        };
        let by_client = &mut self.usage_by_client;
        by_client.retain(|_, usage| usage.strong_count() > 0);
        if let Some(usage) = by_client.get(&client).and_then(Weak::upgrade) {
            return usage;
        }
        let usage = Arc::new(ClientUsage {
            ids: AtomicUsize::new(0),
            all: Arc::clone(all),
        });
        by_client.insert(client, Arc::downgrade(&usage));
        usage
    }

    /// Ends sessions with no request in flight that were idle for `time_limit`. Returns how many.
    fn end_idle(&mut self, time_limit: impl Fn(&Session) -> Duration, now: Instant) -> usize {
        let before = self.sessions.len();
        // A session that a request is using has a second reference.
        self.sessions.retain(|_, session| {
            Arc::strong_count(session) > 1
                || now.saturating_duration_since(*session.used_at.lock()) < time_limit(session)
        });
        before - self.sessions.len()
    }
}

impl ClientUsage {
    /// Reserves `count` chunk ids, all or none. Fails if this client would then have more than remain free.
    fn reserve(&self, count: usize) -> Result<(), SessionError> {
        let own = self.ids.fetch_add(count, Ordering::Relaxed) + count;
        let all = self.all.fetch_add(count, Ordering::Relaxed) + count;
        if own > IDS_MAX.saturating_sub(all) {
            self.release(count);
            return Err(SessionError::TooManyIds);
        }
        Ok(())
    }

    fn release(&self, count: usize) {
        self.ids.fetch_sub(count, Ordering::Relaxed);
        self.all.fetch_sub(count, Ordering::Relaxed);
    }
}

impl Session {
    /// Records that the client sent a chunk in full.
    pub(crate) fn record_upload(&self, id: &ChunkId, frame_len: u32) -> Result<(), SessionError> {
        let mut uploads = self.uploads.lock();
        if uploads.frames.len() >= UPLOADS_MAX {
            return Err(SessionError::Full);
        }
        if !uploads.frames.contains_key(&id_prefix(id)) {
            self.usage.reserve(1)?;
        }
        uploads.frames.insert(id_prefix(id), frame_len);
        Ok(())
    }

    /// The length of the frame the client sent for a chunk; `None` if it sent none.
    pub(crate) fn uploaded_len(&self, id: &ChunkId) -> Option<u32> {
        self.uploads.lock().frames.get(&id_prefix(id)).copied()
    }

    /// Records a proof of possession. Returns false if a limit is reached; the client must then send the chunk.
    pub(crate) fn record_proof(&self, id: &ChunkId) -> bool {
        let mut uploads = self.uploads.lock();
        if uploads.proven.contains(&id_prefix(id)) {
            return true;
        }
        let has_capacity = uploads.proven.len() < UPLOADS_MAX && self.usage.reserve(1).is_ok();
        if has_capacity {
            uploads.proven.insert(id_prefix(id));
        }
        has_capacity
    }

    /// Whether the client has sent a chunk or proven possession.
    pub(crate) fn has_proven(&self, id: &ChunkId) -> bool {
        let uploads = self.uploads.lock();
        uploads.frames.contains_key(&id_prefix(id)) || uploads.proven.contains(&id_prefix(id))
    }

    /// Replaces a path's chunk list from index `from`, so retries are harmless. Empty `ids` change
    /// nothing, and neither does an error.
    pub(crate) fn set_chunk_list(
        &self,
        path: StorePathHash,
        from: usize,
        ids: &[ChunkId],
    ) -> Result<(), SessionError> {
        let mut lists = self.lists.lock();
        let ChunkLists { by_path, len } = &mut *lists;
        let known = by_path.get(&path).map_or(0, Vec::len);
        let replaced = known.checked_sub(from).ok_or(SessionError::Gap(known))?;
        if ids.is_empty() {
            return Ok(());
        }
        let listed = *len - replaced + ids.len();
        if listed > LISTED_MAX {
            return Err(SessionError::ListsFull);
        }
        match listed.checked_sub(*len) {
            Some(0) => {}
            Some(more) => self.usage.reserve(more)?,
            None => self.usage.release(*len - listed),
        }
        *len = listed;
        let list = by_path.entry(path).or_default();
        list.truncate(from);
        list.extend_from_slice(ids);
        Ok(())
    }

    /// The first `len` chunks listed for a path; `None` if fewer are.
    pub(crate) fn listed_chunks(&self, path: &StorePathHash, len: usize) -> Option<Vec<ChunkId>> {
        let lists = self.lists.lock();
        lists.by_path.get(path)?.get(..len).map(<[_]>::to_vec)
    }

    fn remove_chunk_list(&self, path: &StorePathHash) {
        let mut lists = self.lists.lock();
        if let Some(list) = lists.by_path.remove(path) {
            lists.len -= list.len();
            self.usage.release(list.len());
        }
    }

    /// Remembers a committed path for retries, and drops its chunk list. At the memory limit, a retry redoes the work.
    pub(crate) fn committed(&self, path: StorePathHash, committed: CommittedPath) {
        self.remove_chunk_list(&path);
        let has_capacity = || self.usage.reserve(IDS_PER_COMMITTED).is_ok();
        self.commits.record(path, committed, has_capacity);
    }

    pub(crate) fn mark_out_of_space(&self) {
        self.is_out_of_space.store(true, Ordering::Relaxed);
    }

    pub(crate) fn touch(&self, now: Instant) {
        *self.used_at.lock() = now;
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        let uploads = self.uploads.get_mut();
        let proven = uploads.frames.len() + uploads.proven.len();
        let listed = self.lists.get_mut().len;
        let committed = IDS_PER_COMMITTED * self.commits.len();
        self.usage.release(proven + listed + committed);
    }
}

fn id_prefix(id: &ChunkId) -> [u8; 16] {
    *id.as_bytes().first_chunk().expect("an id has 32 bytes")
}

/// Idle time after which a session yields to a new one. An active client never pauses this long.
const ABANDONED_AFTER: Duration = Duration::from_secs(60);
/// Most chunks one session may upload, and most it may prove to have: 160 MB of memory for half a terabyte of NAR.
const UPLOADS_MAX: usize = 1 << 22;
/// A committed path takes as much memory as this many chunk ids.
const IDS_PER_COMMITTED: usize = 4;
/// Most chunk ids that all sessions hold, whether sent, proven or listed: a GB of memory at most.
const IDS_MAX: usize = 1 << 24;

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub(crate) enum SessionError {
    #[error("the push session does not exist or has ended")]
    Unknown,
    /// The global or per-client session limit is reached, and all sessions are in use.
    #[error("{0} push sessions are open; try again later")]
    Busy(usize),
    /// The global or per-client limit on chunk ids is reached.
    #[error("the push sessions hold too many chunks; try again later")]
    TooManyIds,
    /// The session's upload limit is reached: commit and open another.
    #[error("the push session holds {UPLOADS_MAX} chunks")]
    Full,
    /// Its lists are full: commit their paths first.
    #[error("the push session holds a list of {LISTED_MAX} chunks")]
    ListsFull,
    /// A part of a list arrived out of order.
    #[error("the list of this path has {0} chunks so far")]
    Gap(usize),
}

impl From<SessionError> for Failure {
    fn from(error: SessionError) -> Self {
        match error {
            SessionError::Unknown => Self::new(ErrorKind::NotFound, error),
            SessionError::Busy(_) | SessionError::TooManyIds => Self::new(ErrorKind::Busy, error),
            SessionError::Full | SessionError::ListsFull => Self::new(ErrorKind::TooLarge, error),
            SessionError::Gap(_) => Self::new(ErrorKind::Conflict, error),
        }
    }
}

#[cfg(test)]
mod tests;
