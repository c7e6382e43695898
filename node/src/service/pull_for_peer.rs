//! Sends a peer a NAR that this node fetches from an upstream, or wants the peer to sign.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, RESPONSE_LEN_MAX};
use attic_p2p::ids::NodeId;
use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::frame_len_max;
use attic_store::{ChunkId, NarHash, Store, StoreError};
use tokio::time::{Instant, timeout_at};

use crate::cluster::Mesh;
use crate::cluster::query::{Pull, Pulled, PulledChunk};
use crate::service::Services;
use crate::sys::log::chain;
use crate::sys::task::blocking;
use crate::upstream::{Follower, PullError};

/// Answers a pull with chunks that are stored or arrive within [`PATIENCE`]. Starts the
/// upstream fetch if needed.
pub(crate) async fn pulled(
    mesh: &Mesh,
    services: &Arc<Services>,
    from: NodeId,
    pull: Pull,
) -> Pulled {
    let deadline = Instant::now() + PATIENCE;
    let Some(pulled) = chunks_for(mesh, services, from, pull, deadline).await else {
        return Pulled::Nothing;
    };
    let bytes = pulled.bytes();
    mesh.pace.wait(bytes).await;
    mesh.exchange.traffic().sent(from, bytes);
    pulled
}

async fn chunks_for(
    mesh: &Mesh,
    services: &Arc<Services>,
    from: NodeId,
    pull: Pull,
    deadline: Instant,
) -> Option<Pulled> {
    let room = mesh.pace.per_second().min(CHUNKS_LEN_MAX as u64);
    if mesh.signings.is_lent(from, &pull.nar) {
        let store = services.local.store.clone();
        let whole = move || whole(&store, &pull.nar, pull.from, room);
        return logged(blocking(whole).await)??.map(Pulled::Chunks);
    }
    let may_read = mesh.view.may_read(from, pull.cache);
    let cache = services
        .local
        .caches
        .find_shared(&pull.cache)
        .filter(|_| may_read)?;
    let known = services.upstreams.nar(&cache, &pull.nar);
    let known = known.filter(|found| *found.info.path.hash() == pull.hash);
    // Knowing a NAR's hash grants no access: an upstream of the cache must have the NAR.
    let found = match known {
        Some(found) => found,
        None => {
            let found = services
                .upstreams
                .path_with_nar(&cache, pull.hash, &pull.nar);
            match timeout_at(deadline, found).await {
                Ok(found) => found?,
                Err(_) => return Some(Pulled::Chunks(Vec::new())),
            }
        }
    };
    let flight = match services.upstreams.join(&pull.nar) {
        Some(flight) => flight,
        None => {
            let (store, nar) = (services.local.store.clone(), pull.nar);
            let whole = move || whole(&store, &nar, pull.from, room);
            match logged(blocking(whole).await)? {
                Some(chunks) => return chunks.map(Pulled::Chunks),
                None if services.upstreams.has_room_for(&found).await => {
                    services.upstreams.fetch(&cache, found).ok()?
                }
                None => return None,
            }
        }
    };
    landed(&services.local.store, &flight, pull.from, room, deadline).await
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
        Ok(()) => flight.landed_from(from).ok()?,
        Err(PullError::Late) => Vec::new(),
        Err(_) => return None,
    };
    let (count, store) = (landed.len(), store.clone());
    let read = move || frames(&store, landed.into_iter(), room);
    let chunks = logged(blocking(read).await)??;
    let is_coming = count > 0 || flight.received() > received;
    Some(
        match is_coming && chunks.len() == count && flight.has_clients() {
            true => Pulled::AllSoFar(chunks),
            false => Pulled::Chunks(chunks),
        },
    )
}

fn logged<T>(outcome: Result<T, StoreError>) -> Option<T> {
    let log = |error: &StoreError| tracing::error!(cause = chain(error), "read NAR for a peer");
    outcome.inspect_err(log).ok()
}

/// Reads chunks of a stored NAR. `None` if it is not stored, `Some(None)` if no chunk starts at
/// `from` or a chunk is lost. Blocks.
fn whole(
    store: &Store,
    nar: &NarHash,
    from: u64,
    room: u64,
) -> Result<Option<Option<Vec<PulledChunk>>>, StoreError> {
    let Some(reader) = store.open_nar(nar)? else {
        return Ok(None);
    };
    let mut begin = 0;
    let after = reader.manifest().chunks().iter().skip_while(|entry| {
        let is_before = begin < from;
        begin += if is_before {
            u64::from(entry.raw_len)
        } else {
            0
        };
        is_before
    });
    let after = after.map(|entry| (entry.id, entry.raw_len));
    let after: Vec<_> = after.take(CHUNKS_MAX).collect();
    match begin == from {
        true => Ok(Some(frames(store, after.into_iter(), room)?)),
        false => Ok(Some(None)),
    }
}

/// Reads as many consecutive frames as fit in `room`, but at least one. `None` if a chunk is lost.
/// Blocks.
fn frames(
    store: &Store,
    chunks: impl Iterator<Item = (ChunkId, u32)>,
    mut room: u64,
) -> Result<Option<Vec<PulledChunk>>, StoreError> {
    let mut read = Vec::new();
    for (chunk, raw_len) in chunks.take(CHUNKS_MAX) {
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
