//! Sends a peer a NAR that this node fetches from an upstream, or wants the peer to sign.

use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, RESPONSE_LEN_MAX};
use attic_p2p::ids::NodeId;
use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::frame_len_max;
use attic_store::{ChunkId, Store, StoreError};
use tokio::time::{Instant, timeout_at};

use crate::cluster::Mesh;
use crate::cluster::query::{Pull, Pulled, PulledChunk};
use crate::service::Services;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::upstream::{Follower, PullError};

/// Answers a pull with chunks that are stored or arrive within [`PATIENCE`]. Starts the
/// upstream fetch if needed.
pub(crate) async fn pulled(mesh: &Mesh, services: &Services, from: NodeId, pull: Pull) -> Pulled {
    let Some(pulled) = chunks_for(mesh, services, from, pull).await else {
        return Pulled::Nothing;
    };
    let bytes = pulled.bytes();
    mesh.pace.wait(bytes).await;
    mesh.exchange.traffic().sent(from, bytes);
    pulled
}

async fn chunks_for(mesh: &Mesh, services: &Services, from: NodeId, pull: Pull) -> Option<Pulled> {
    let (local, upstreams) = (&services.local, &services.upstreams);
    let deadline = Instant::now() + PATIENCE;
    let room = mesh.pace.per_second().min(CHUNKS_LEN_MAX as u64);
    let store = local.store.clone();
    let stored = move || logged(whole(&store, pull, room));
    if mesh.signings.is_lent(from, &pull.nar) {
        return blocking(stored).await??.map(Pulled::Chunks);
    }
    let may_read = mesh.view.may_read(from, pull.cache);
    let cache = local.caches.find_shared(&pull.cache).filter(|_| may_read)?;
    // Knowing a NAR's hash grants no access: an upstream of the cache must have the NAR.
    let found = match upstreams.nar(&cache, &pull.nar) {
        Some(found) if *found.info.path.hash() == pull.hash => found,
        _ => {
            let found = upstreams.path_with_nar(&cache, pull.hash, &pull.nar);
            match timeout_at(deadline, found).await {
                Ok(found) => found?,
                Err(_) => return Some(Pulled::Chunks(Vec::new())),
            }
        }
    };
    let flight = match upstreams.join(&pull.nar) {
        Some(flight) => flight,
        None => match blocking(stored).await? {
            Some(chunks) => return chunks.map(Pulled::Chunks),
            None if upstreams.has_room_for(&found).await => upstreams.fetch(&cache, found)?,
            None => return None,
        },
    };
    landed(&local.store, &flight, pull.from, room, deadline).await
}

/// The chunks of a NAR in flight that arrive by `deadline`. `None` on failure.
async fn landed(
    store: &Store,
    flight: &Follower,
    from: u64,
    room: u64,
    deadline: Instant,
) -> Option<Pulled> {
    let received = flight.received();
    let landed = match flight.ready(from, deadline).await {
        Ok(()) => flight.landed_from(from)?,
        Err(PullError::Late) => Vec::new(),
        Err(_) => return None,
    };
    let (count, store) = (landed.len(), store.clone());
    let chunks = logged(blocking(move || frames(&store, &landed, room)).await)??;
    let is_coming = count > 0 || flight.received() > received;
    match is_coming && chunks.len() == count && flight.has_clients() {
        true => Some(Pulled::AllSoFar(chunks)),
        false => Some(Pulled::Chunks(chunks)),
    }
}

fn logged<T>(outcome: Result<T, StoreError>) -> Option<T> {
    let log = |error: &StoreError| tracing::error!(cause = chain(error), "read NAR for a peer");
    outcome.inspect_err(log).ok()
}

/// `None` if a chunk is lost, or none starts at the requested offset.
type Chunks = Option<Vec<PulledChunk>>;

/// Reads chunks of a NAR; `None` if it is not stored. Blocks.
fn whole(store: &Store, pull: Pull, room: u64) -> Result<Option<Chunks>, StoreError> {
    let Some(reader) = store.open_nar(&pull.nar)? else {
        return Ok(None);
    };
    let (mut entries, mut begin) = (reader.manifest().chunks().iter(), 0);
    while begin < pull.from
        && let Some(skipped) = entries.next()
    {
        begin += u64::from(skipped.raw_len);
    }
    let after = Vec::from_iter(entries.take(CHUNKS_MAX).map(|it| (it.id, it.raw_len)));
    match begin == pull.from {
        true => frames(store, &after, room).map(Some),
        false => Ok(Some(None)),
    }
}

/// Reads as many consecutive frames as fit in `room`, but at least one. Blocks.
fn frames(store: &Store, chunks: &[(ChunkId, u32)], mut room: u64) -> Result<Chunks, StoreError> {
    let mut read = Vec::new();
    for &(chunk, raw_len) in chunks.iter().take(CHUNKS_MAX) {
        let Some(frame) = store.frame(&chunk)? else {
            return Ok(None);
        };
        let left = room.checked_sub(frame.len() as u64);
        if left.is_none() && !read.is_empty() {
            break;
        }
        room = left.unwrap_or(0);
        read.push(PulledChunk { raw_len, frame });
    }
    Ok(Some(read))
}

/// How long a reply waits for chunks.
const PATIENCE: Duration = Duration::from_secs(2);
/// Maximum frame bytes and frames per reply. Any single frame fits.
const CHUNKS_LEN_MAX: usize = frame_len_max(CHUNK_LEN_MAX);
const CHUNKS_MAX: usize = 512;

const _: () = assert!(PATIENCE.as_secs() * 2 < REQUEST_DEADLINE.as_secs());

const _: () = assert!(CHUNKS_LEN_MAX + 16 * CHUNKS_MAX <= RESPONSE_LEN_MAX);
