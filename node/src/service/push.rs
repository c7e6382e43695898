//! Plans a push, and stores its chunks.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufRead, Read};
use std::sync::Arc;
use std::time::Instant;

use attic_store::chunker::CHUNK_LEN_MAX;
use attic_store::frame::frame_len_max;
use attic_store::{ImportError, Store, StoreError, StorePathHash};
use data_encoding::HEXLOWER;

use crate::api::failure::Failure;
use crate::api::wire::{CHUNK_HEADER_LEN, ChunkHeader, ChunkProof};
use crate::api::{PlanPath, PushPlan, SessionGrant};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::service::Services;
use crate::service::sessions::Session;
use crate::sys::clock::unix_now;
use crate::sys::pipe::BodyReader;

/// The paths of a plan that the cache lacks, or holds with another NAR.
pub(crate) fn absent_paths(
    services: &Services,
    plan: &PushPlan,
    recheck: bool,
) -> Result<Vec<StorePathHash>, StoreError> {
    let mut absent = Vec::new();
    for PlanPath { hash, nar_hash, .. } in &plan.paths {
        let row = services.local.store.path(&plan.cache, hash)?;
        if row.is_none_or(|row| row.info.nar_hash != *nar_hash) {
            absent.push(*hash);
        } else if recheck && !services.local.store.recheck(nar_hash)? {
            services.local.narinfos.clear();
            absent.push(*hash);
        }
    }
    Ok(absent)
}

/// Leases and touches the paths already present, so this push cannot evict them or their
/// references.
pub(crate) fn hold_present(
    services: &Services,
    plan: &PushPlan,
    absent: &[StorePathHash],
    session: &Session,
) {
    let absent: BTreeSet<_> = absent.iter().collect();
    let paths = plan.paths.iter();
    let present: Vec<_> = paths.filter(|path| !absent.contains(&path.hash)).collect();
    let nars = present.iter().map(|path| path.nar_hash);
    services.local.store.hold(&session.lease, nars);
    let now = unix_now();
    for path in present {
        services.local.store.touch(&plan.cache, &path.hash, now);
    }
}

/// Re-announces the paths already present, unless this is a dry run. Returns the paths now absent.
pub(crate) fn reannounce_present(
    services: &Services,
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
            services.local.store.touch(&cache.name, hash, now);
        }
        services.local.publisher.reannounce(cache, &present)?;
    }
    Ok(absent_paths(services, plan, false)?)
}

/// Whether a path of a shared cache cannot be announced.
pub(crate) fn is_unannounceable(services: &Services, cache: &Cache, hash: &StorePathHash) -> bool {
    let shared = cache.settings.shared_as.zip(services.mesh.get());
    shared.is_some_and(|(id, mesh)| mesh.announcer.is_unannounceable(id, hash))
}

/// The largest NAR size that fits after eviction, if a missing path exceeds it. The client checks
/// whether that path fits once compressed.
pub(crate) fn room(
    services: &Services,
    plan: &PushPlan,
    absent: &[StorePathHash],
) -> Result<Option<u64>, StoreError> {
    let absent: BTreeSet<_> = absent.iter().collect();
    let sizes = plan.paths.iter().filter(|path| absent.contains(&path.hash));
    let sizes: BTreeSet<u64> = sizes.filter_map(|path| path.nar_size).collect();
    let Some(largest) = sizes.last() else {
        return Ok(None);
    };
    let room = services.local.store.room_for(*largest)?;
    Ok((room < *largest).then_some(room))
}

/// NAR bytes available to the absent paths under the cache's quota, if any, including the bytes of
/// paths they replace.
pub(crate) fn quota_left(
    services: &Services,
    cache: &Cache,
    absent: &[StorePathHash],
) -> Result<Option<u64>, StoreError> {
    let Some(left) = services.local.publisher.quota_left(cache)? else {
        return Ok(None);
    };
    let replaced = absent
        .iter()
        .map(|hash| services.local.store.nar_bytes_of(&cache.name, hash));
    let replaced = replaced.sum::<Result<u64, StoreError>>()?;
    Ok(Some(left.saturating_add(replaced)))
}

/// The session called `opened`, if it is one of this cache and has not ended; a new one otherwise.
pub(crate) fn grant(
    services: &Services,
    cache: &Cache,
    caller: &Caller,
    opened: Option<&str>,
) -> Result<(Arc<Session>, SessionGrant), Failure> {
    let now = Instant::now();
    let found = opened.and_then(|id| Some((id.to_owned(), services.sessions.find(id, now).ok()?)));
    let found = found.filter(|(_, session)| session.cache == cache.name);
    let open = || {
        services.sessions.open(
            caller,
            cache.name.clone(),
            services.local.store.lease(),
            now,
        )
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

/// Whether the caller must prove it holds a chunk before the node confirms having it. The admin can
/// read everything anyway.
pub(crate) fn must_prove(caller: &Caller) -> bool {
    !matches!(caller, Caller::Admin)
}

/// For each chunk, whether it must be sent because it is missing or unproven. Only the first proof
/// per chunk is checked.
pub(crate) fn missing_or_unproven(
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

/// Stores the records of a body as they come, a batch at a time.
pub(crate) fn store_chunks(
    services: &Services,
    session: &Session,
    body: &mut BodyReader,
) -> Result<u32, Failure> {
    let mut count = 0;
    let mut batch = Batch::default();
    while !body.fill_buf().map_err(broken)?.is_empty() {
        batch.read_record(body)?;
        count += 1;
        if batch.bytes.len() >= BATCH_LEN {
            batch.store(services, session)?;
        }
    }
    batch.store(services, session)?;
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

    fn store(&mut self, services: &Services, session: &Session) -> Result<(), Failure> {
        let mut rest = &self.bytes[..];
        let mut records = Vec::with_capacity(self.headers.len());
        for header in &self.headers {
            let (frame, after) = rest.split_at(header.frame_len as usize);
            records.push((header.id, header.raw_len, frame));
            rest = after;
        }
        match services.local.store.put_frames(&session.lease, &records) {
            // Abandoned and starved sessions may be holding space.
            Err(ImportError::Store(StoreError::NoSpace { .. }))
                if services.sessions.make_way(Instant::now()) > 0 =>
            {
                services.local.store.put_frames(&session.lease, &records)?;
            }
            stored => stored?,
        }
        services
            .local
            .metrics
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
pub(crate) fn starve_if_full(session: &Session, failure: &Failure) {
    if failure.is_disk_full() {
        session.starve();
    }
}

/// Frame bytes stored per batch.
const BATCH_LEN: usize = 1 << 20;
