//! Signs a path that was pushed to a member without the cache's key.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::Record;
use attic_store::{ImportError, Lease, PathInfo};
use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::api::failure::{Failure, Kind};
use crate::auth::Caller;
use crate::auth::token::TokenError;
use crate::caches::publish::Arrival;
use crate::cluster::Mesh;
use crate::cluster::pull::Transfer;
use crate::cluster::query::{Pull, Query, SignReply, SignRequest};
use crate::service::Services;
use crate::service::signing::{AT_ONCE, TOO_LONG};
use crate::sys::decode::{Decoder, Encoding};
use crate::sys::pipe::BodyReader;

/// Signs and publishes a peer's path, if the forwarded token allows it on this node.
pub(crate) async fn sign_for(
    mesh: &Arc<Mesh>,
    services: &Arc<Services>,
    from: NodeId,
    request: SignRequest,
) -> SignReply {
    let Some(mut job) = signing_job(mesh, services, from, request) else {
        return SignReply::Working;
    };
    let done = job.wait_for(|reply| *reply != SignReply::Working);
    match timeout(PATIENCE, done).await {
        Ok(Ok(reply)) => reply.clone(),
        _ => SignReply::Working,
    }
}

/// Finds or starts the job for a request. `None` if the requester has too many jobs.
fn signing_job(
    mesh: &Arc<Mesh>,
    services: &Arc<Services>,
    from: NodeId,
    request: SignRequest,
) -> Option<watch::Receiver<SignReply>> {
    let question = Query::Sign(request.clone()).encode();
    let key = (from, *blake3::hash(&question).as_bytes());
    let mut jobs = mesh.signings.jobs();
    if let Some(job) = jobs.get(&key) {
        return Some(job.clone());
    }
    if jobs.keys().filter(|(node, _)| *node == from).count() >= JOBS_MAX {
        return None;
    }
    let (tell, job) = watch::channel(SignReply::Working);
    jobs.insert(key, job.clone());
    drop(jobs);
    let (services, running) = (Arc::clone(services), Arc::clone(mesh));
    mesh.spawn(async move {
        let working = Arc::clone(&running);
        let work = move || {
            let signed = sign(&working, &services, from, &request);
            signed.map_or_else(|reply| reply, SignReply::Signed)
        };
        running.signings.run(key, tell, work).await;
    });
    Some(job)
}

/// Blocks until the path is published, and returns its encoded record.
///
/// **Errors**: the reply to send instead.
fn sign(
    mesh: &Arc<Mesh>,
    services: &Services,
    from: NodeId,
    request: &SignRequest,
) -> Result<Bytes, SignReply> {
    let id = request.cache;
    let cache = services.local.caches.find_shared(&id);
    let cache = cache.filter(|cache| cache.secret.is_some() && mesh.view.may_read(from, id));
    let cache = cache.ok_or(SignReply::NotHere)?;
    let caller = services.doorkeeper.know(request.token.as_bytes());
    if caller == Caller::Stranger(TokenError::UnknownKey) {
        // Another signer may know the token's key.
        return Err(SignReply::NotHere);
    }
    let is_token = matches!(caller, Caller::Holder(_));
    if !is_token || !services.rights(&caller, cache.name.as_str()).push {
        return Err(refused("the node with the key does not take the token"));
    }
    let info = match Record::decode(&request.path) {
        Ok(Record::Path(record)) if record.cache == id => record.info,
        _ => return Err(refused("the path is malformed")),
    };
    let hash = *info.path.hash();
    let store_dir = &cache.settings.store_dir;
    let known = services
        .local
        .store
        .path(&cache.name, &hash)
        .map_err(refused_by)?;
    let fingerprint = info.fingerprint(store_dir);
    if known.is_some_and(|row| row.info.fingerprint(store_dir) == fingerprint) {
        let said = services.local.publisher.reannounce(&cache, &[hash]);
        said.map_err(refused_by)?;
    } else {
        let quota = services
            .local
            .publisher
            .check_quota(&cache, std::slice::from_ref(&info));
        quota.map_err(refused_by)?;
        let lease = services.local.store.lease();
        take_nar(mesh, services, &lease, from, (id, &info))?;
        let arrival = match request.replaces {
            true => Arrival::Pushed,
            false => Arrival::Put,
        };
        let infos = vec![info];
        services
            .note_pusher(&caller, &cache, &infos)
            .map_err(refused_by)?;
        let published = services.local.publisher.publish(&cache, infos, arrival);
        let published: Result<(), _> = published.into_iter().collect();
        published.map_err(refused_by)?;
    }
    let record = mesh.announcer.path_record(&cache, id, &hash);
    let record = record.map_err(refused_by)?;
    let removed = || SignReply::Failed("it was removed meanwhile".to_owned());
    let record = Record::Path(record.ok_or_else(removed)?).encode();
    // The signature may push the record over the length limit.
    record.map(Bytes::from).map_err(|_| refused(TOO_LONG))
}

/// Reads a path's NAR from the requester and verifies its hash and size.
fn take_nar(
    mesh: &Arc<Mesh>,
    services: &Services,
    lease: &Lease,
    from: NodeId,
    (cache, info): (CacheId, &PathInfo),
) -> Result<(), SignReply> {
    if info.nar_size > services.local.config.store.nar_size_max {
        return Err(refused(
            "its NAR is larger than the node with the key takes",
        ));
    }
    services
        .local
        .store
        .check_fits(info.nar_size)
        .map_err(refused_by)?;
    let (pieces, body) = BodyReader::channel();
    let pull = Pull {
        cache,
        hash: *info.path.hash(),
        nar: info.nar_hash,
        from: 0,
    };
    let (mesh, nar_size) = (Arc::clone(mesh), info.nar_size);
    let transfer = async move {
        let transfer = Transfer {
            node: from,
            pull,
            nar_size,
            pieces: &pieces,
            received: &AtomicU64::new(0),
            time_max: None,
        };
        if let Err(why) = mesh.transfer(transfer).await {
            tracing::debug!(peer = %from, nar = %pull.nar, why, "the transfer of a NAR to be signed failed");
        }
    };
    tokio::spawn(transfer);
    let plain = Decoder::new(Encoding::Zstd, body);
    let plain = plain.map_err(|error| refused_by(Failure::internal(error)))?;
    // One extra byte is enough for the length check below.
    let mut plain = std::io::Read::take(plain, nar_size.saturating_add(1));
    let imported = services.local.store.import(lease, &mut plain);
    let imported = imported.map_err(|error| match error {
        ImportError::Source(_) => SignReply::Failed("its NAR transfer was incomplete".to_owned()),
        error => refused_by(error),
    })?;
    match (imported.nar_hash, imported.nar_size) == (info.nar_hash, nar_size) {
        true => Ok(()),
        false => Err(refused("its NAR has another hash or size than declared")),
    }
}

fn refused(why: &str) -> SignReply {
    SignReply::Refused(why.to_owned())
}

/// Converts an error to a reply with the detail a client would get. Local faults become `Failed`.
fn refused_by(error: impl Into<Failure>) -> SignReply {
    let failure = error.into();
    // An exceeded quota is permanent, unlike a full disk.
    let is_own = matches!(
        failure.kind(),
        Kind::DiskFull | Kind::CapReached | Kind::Internal
    );
    let why = failure.into_message();
    match is_own {
        true => SignReply::Failed(why),
        false => SignReply::Refused(why),
    }
}

const _: () = assert!(PATIENCE.as_secs() * 2 < REQUEST_DEADLINE.as_secs());

/// How long an answer waits for the work to be done.
const PATIENCE: Duration = Duration::from_secs(2);
/// Paths that are signed for one node at a time.
const JOBS_MAX: usize = 2 * AT_ONCE;
