//! The second step of a push: says which chunks the client has to send, and stores them in its session.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, Read};
use std::time::Instant;

use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::frame_len_max;
use attic_store::{CacheName, ChunkId, ImportError, Store, StoreError, StorePath};

use crate::api::ErrorKind;
use crate::api::advice::allow_writing;
use crate::api::failure::Failure;
use crate::api::wire::{CHUNK_HEADER_LEN, ChunkHeader, ChunkProof};
use crate::auth::Caller;
use crate::service::Services;
use crate::service::push::sessions::Session;
use crate::sys::pipe::BodyReader;

/// The chunks that a client asks about.
pub(crate) enum ChunkQuery {
    Ids(Vec<ChunkId>),
    /// From a caller that [`must_prove`] its chunks.
    Proofs(Vec<ChunkProof>),
}

/// Returns for each chunk whether the client has to upload it. If it names their `path`, missing chunks are first taken
/// from this machine's Nix store. Blocks on the disk.
pub(crate) fn missing_chunks(
    services: &Services,
    caller: &Caller,
    session: &Session,
    path: Option<&StorePath>,
    query: &ChunkQuery,
) -> Result<Vec<bool>, StoreError> {
    let local = &services.local;
    let ids: Vec<ChunkId> = match query {
        ChunkQuery::Ids(ids) => ids.clone(),
        ChunkQuery::Proofs(proofs) => proofs.iter().map(|proof| proof.id).collect(),
    };
    // A client that may not read the cache must not find out what the Nix store offers to its readers.
    if let Some(path) = path
        && let Some(cache) = local.caches.find(session.cache.as_str())
        && services.may_read(caller, &cache)
    {
        local.seed(&cache, path, &session.lease, &ids);
    }
    let missing = match query {
        ChunkQuery::Ids(_) => local.store.missing(&session.lease, &ids)?,
        ChunkQuery::Proofs(proofs) => missing_or_unproven(&local.store, session, proofs)?,
    };
    let metrics = &local.metrics.push;
    metrics.chunks_asked.inc_by(missing.len() as u64);
    let known = missing.iter().filter(|missing| !**missing).count();
    metrics.chunks_known.inc_by(known as u64);
    Ok(missing)
}

/// Whether the caller must prove that it has a chunk before the node confirms having it, which could reveal a private
/// cache's contents. The admin need not, as it can read everything anyway.
pub(crate) fn must_prove(caller: &Caller) -> bool {
    !matches!(caller, Caller::Admin)
}

/// For each chunk, whether it must be sent because it is missing or unproven. Only its first proof is checked.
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
    let mut to_send = BTreeSet::new();
    for (proof, missing) in first.into_values().zip(missing) {
        if missing || !is_proven(store, session, proof)? {
            to_send.insert(proof.id);
        }
    }
    let must_send = proofs.iter().map(|proof| to_send.contains(&proof.id));
    Ok(must_send.collect())
}

/// Whether the session has uploaded a stored chunk or proves possession of it.
fn is_proven(store: &Store, session: &Session, proof: &ChunkProof) -> Result<bool, StoreError> {
    let id = &proof.id;
    if session.has_proven(id) {
        return Ok(true);
    }
    let plain = store.chunk(id)?;
    let is_valid =
        plain.is_some_and(|plain| ChunkProof::new(&session.challenge, *id, &plain) == *proof);
    Ok(is_valid && session.record_proof(id))
}

/// Stores the chunks of a request body, each a header and compressed bytes. Returns their number.
pub(crate) fn store_chunks(
    services: &Services,
    session: &Session,
    body: &mut BodyReader,
) -> Result<u32, Failure> {
    let count = store_batches(services, session, body)
        .map_err(|failure| flag_if_full(services, session, failure))?;
    session.touch(Instant::now());
    services.local.metrics.push.chunks.inc_by(u64::from(count));
    Ok(count)
}

fn store_batches(
    services: &Services,
    session: &Session,
    body: &mut BodyReader,
) -> Result<u32, Failure> {
    let mut count = 0;
    let mut batch = ChunkBatch::default();
    while !body.fill_buf().map_err(truncated_body)?.is_empty() {
        batch.read_chunk(body)?;
        count += 1;
        if batch.bytes.len() >= BATCH_LEN {
            batch.store(services, session)?;
        }
    }
    batch.store(services, session)?;
    Ok(count)
}

/// The chunks that were read from a request and are not stored yet.
#[derive(Default)]
struct ChunkBatch {
    headers: Vec<ChunkHeader>,
    /// Their frames, one after the other.
    bytes: Vec<u8>,
}

impl ChunkBatch {
    fn read_chunk(&mut self, body: &mut BodyReader) -> Result<(), Failure> {
        let mut head = [0; CHUNK_HEADER_LEN];
        body.read_exact(&mut head).map_err(truncated_body)?;
        let header = ChunkHeader::from_bytes(&head);
        let raw_len = header.raw_len as usize;
        if raw_len > CHUNK_LEN_MAX || header.frame_len as usize > frame_len_max(raw_len) {
            let message = format!("record of chunk {} is too long", header.id);
            return Err(Failure::bad_request(message));
        }
        let start = self.bytes.len();
        self.bytes.resize(start + header.frame_len as usize, 0);
        body.read_exact(&mut self.bytes[start..])
            .map_err(truncated_body)?;
        self.headers.push(header);
        Ok(())
    }

    fn store(&mut self, services: &Services, session: &Session) -> Result<(), Failure> {
        let mut rest = &self.bytes[..];
        let mut records = Vec::with_capacity(self.headers.len());
        for header in &self.headers {
            let (frame, after) = rest.split_at(header.frame_len as usize);
            records.push((header.id, header.raw_len, frame));
            rest = after;
        }
        match services.local.store.put_frames(&session.lease, &records) {
            // Sessions that are abandoned, or have run out of space, may be keeping chunks that can go.
            Err(ImportError::Store(StoreError::NoSpace { .. }))
                if services.pushes.sessions.evict_idle(Instant::now()) > 0 =>
            {
                services.local.store.put_frames(&session.lease, &records)?;
            }
            stored => stored?,
        }
        let metrics = &services.local.metrics.push;
        metrics.received_bytes.inc_by(self.bytes.len() as u64);
        for header in &self.headers {
            session.record_upload(&header.id, header.frame_len)?;
        }
        self.headers.clear();
        self.bytes.clear();
        Ok(())
    }
}

fn truncated_body(_: io::Error) -> Failure {
    Failure::bad_request("the body ends inside a record")
}

/// Marks a session that ran out of space, so its chunks can be reclaimed for other pushes. Adds to
/// the failure's message why no space could be freed.
pub(super) fn flag_if_full(
    services: &Services,
    session: &Session,
    mut failure: Failure,
) -> Failure {
    if failure.is_disk_full() {
        session.mark_out_of_space();
    }
    if failure.kind == ErrorKind::CapReached
        && let Some(cause) = why_full(services, &session.cache)
    {
        failure.message += &format!("; {cause}");
    }
    failure
}

/// Explains why this node cannot evict its paths, which first needs the bucket or another member to keep them.
pub(super) fn why_full(services: &Services, cache: &CacheName) -> Option<String> {
    let cluster = services.cluster.get()?;
    if cluster.member.bucket_copies.is_bucket_unreachable() {
        return Some(
            "the bucket does not answer, so the paths that it has cannot make room".to_owned(),
        );
    }
    if !cluster.member.capacity.is_missing_writer() {
        return None;
    }
    Some(format!(
        "the members that have room may only read: an administrator changes that with {}",
        allow_writing(cache.as_str())
    ))
}

const BATCH_LEN: usize = 1 << 20;
