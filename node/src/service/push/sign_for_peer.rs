//! The signer's side of remote signing: signs and publishes a path that was pushed to a member without the cache's key.
//! That member (`from`) repeats its request while the reply is `Working`, and tries another signer after `NotHere`. Its
//! code is in [`super::signing`].

use std::slice::from_ref;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use attic_p2p::control::REQUEST_DEADLINE;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::record::PathRecord;
use attic_store::narinfo::Compression;
use attic_store::{ImportError, Lease, PathInfo};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::api::ErrorKind;
use crate::api::failure::Failure;
use crate::auth::Caller;
use crate::auth::token::TokenError;
use crate::caches::Cache;
use crate::caches::audience::{Audience, UnknownAudienceCause, decide_audience};
use crate::caches::publish::PathArrival;
use crate::caches::signatures::check_required;
use crate::cluster::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::network::query::{NarPullRequest, PeerQuery, SignReply, SignRequest};
use crate::cluster::network::request::FetchPathToSign;
use crate::cluster::requests::pull::NarPullParams;
use crate::service::Services;
use crate::service::access::member_rights;
use crate::service::cluster::Cluster;
use crate::service::push::signing::{CONCURRENT_PATHS_MAX, TOO_LONG, WRONG_TOKEN};
use crate::sys::decode::decompress;
use crate::sys::pipe::BodyReader;
use crate::sys::task::spawn;

/// Signs and publishes a peer's path, if the forwarded token or else the peer's own right allows it.
pub(crate) async fn sign_for(
    cluster: &Arc<Cluster>,
    services: &Arc<Services>,
    from: NodeId,
    request: SignRequest,
) -> SignReply {
    let Some(mut task) = signing_task(cluster, services, from, request) else {
        return SignReply::Working;
    };
    let done = task.wait_for(|reply| *reply != SignReply::Working);
    let reply = match timeout(WAIT_MAX, done).await {
        Ok(Ok(reply)) => reply.clone(),
        _ => SignReply::Working,
    };
    if let SignReply::Signed(_) = reply {
        // The lookups of watching members skip this node unless it has told them of a push.
        cluster.member.notices.notify_watchers().await;
    }
    reply
}

/// Finds or starts the task for a request, whose hash identifies its repetitions. `None` if `from` has too many tasks.
fn signing_task(
    cluster: &Arc<Cluster>,
    services: &Arc<Services>,
    from: NodeId,
    request: SignRequest,
) -> Option<watch::Receiver<SignReply>> {
    let encoded = PeerQuery::Sign(request.clone()).encode();
    let key = (from, *blake3::hash(&encoded).as_bytes());
    let mut tasks = cluster.member.signings.tasks();
    if let Some(task) = tasks.get(&key) {
        return Some(task.clone());
    }
    if tasks.keys().filter(|(node, _)| *node == from).count() >= TASKS_MAX {
        return None;
    }
    let (done, task) = watch::channel(SignReply::Working);
    tasks.insert(key, task.clone());
    drop(tasks);
    let services = Arc::clone(services);
    let running = Arc::clone(cluster);
    cluster.context.tasks.spawn(async move {
        let working = Arc::clone(&running);
        let work = move || sign(&working, &services, from, &request).unwrap_or_else(|reply| reply);
        running.member.signings.run(key, done, work).await;
    });
    Some(task)
}

/// Checks the rights, fetches the NAR and publishes the path, blocking until then. An error is a reply too.
fn sign(
    cluster: &Arc<Cluster>,
    services: &Services,
    from: NodeId,
    request: &SignRequest,
) -> Result<SignReply, SignReply> {
    let id = request.cache;
    let local = &services.local;
    let cache = local.caches.find_shared(&id).ok_or(SignReply::NotHere)?;
    if cache.secret.is_none() || !cluster.context.view.may_read(from, id) {
        return Err(SignReply::NotHere);
    }
    let caller = services.authenticator.identify(request.token.as_bytes());
    if caller == Caller::Invalid(TokenError::UnknownKey) {
        // Another signer may know the token's key.
        return Err(SignReply::NotHere);
    }
    // Without a token, the member requests the signature by its own right to write the cache.
    let may_push = if request.token.as_bytes().is_empty() {
        member_rights(from, &cluster.context, id).push
    } else {
        matches!(caller, Caller::Token(_)) && services.rights(&caller, cache.name.as_str()).push
    };
    if !may_push {
        return Err(refused(WRONG_TOKEN));
    }
    let record = read_path_record(&cluster.context, from, request)?;
    refuse_unseen_quarantine(&cluster.context, &record)?;
    let PathRecord { info, pushers, .. } = record;
    check_required(&cache, &info)?;
    if request.token.as_bytes().is_empty() && cluster.context.view.is_temporary(from) {
        refuse_private(&cluster.context, &cache, from, &info)?;
    }
    let hash = *info.path.hash();
    let mut push = services.push_by_node(from, &caller);
    push.build_seconds
        .extend(pushers.build_seconds().map(|seconds| (hash, seconds)));
    // The request names no pusher if the client has not built the path, and sends it only as a dependency.
    if pushers.is_empty() {
        push.references.insert(hash);
    }
    let store_dir = &cache.settings.store_dir;
    let known = local.store.path(&cache.name, &hash)?;
    let fingerprint = info.fingerprint(store_dir);
    if known.is_some_and(|row| row.info.fingerprint(store_dir) == fingerprint) {
        // The cache has these contents already. Announcing them again protects them from a concurrent removal.
        local.publisher.reannounce(&cache, &[hash], &push)?;
    } else {
        local.publisher.check_quota(&cache, from_ref(&info))?;
        let lease = local.store.lease();
        import_nar(cluster, &lease, from, (id, &info))?;
        // `Pushed` replaces a stored path that has different contents, whereas `Put` never does.
        let arrival = if request.replaces {
            PathArrival::Pushed
        } else {
            PathArrival::Put
        };
        services.record_pusher(&caller, &cache, from_ref(&info))?;
        let publisher = &local.publisher;
        let published = publisher.publish(&cache, vec![info], arrival, Some(&push));
        published.into_iter().collect::<Result<(), _>>()?;
    }
    let record = cluster.member.announcer.path_record(&cache, &hash)?;
    let removed = || SignReply::Failed("it was removed meanwhile".to_owned());
    let record = record.ok_or_else(removed)?.to_message();
    // The signature may push the record over the length limit.
    let record = record.map_err(|_| refused(TOO_LONG))?;
    Ok(SignReply::Signed(record.into()))
}

/// Refuses a path that was quarantined after the last quarantine that the requester has seen, since publishing it would
/// lift the new one.
fn refuse_unseen_quarantine(
    context: &ClusterContext,
    record: &PathRecord,
) -> Result<(), SignReply> {
    let PathVersion { hash, nar } = PathVersion::of(&record.info);
    let (view, cache) = (&context.view, record.cache);
    let quarantine = view.directory().quarantine_of_version(cache, hash, nar);
    if quarantine > record.seen_quarantine {
        let why = "the path was quarantined meanwhile";
        return Err(SignReply::Failed(why.to_owned()));
    }
    Ok(())
}

/// Keeps a CI job from pushing a private cache's path to a public one unnoticed. The job learns only of caches that
/// it may read, or whose signature it presents.
fn refuse_private(
    context: &ClusterContext,
    cache: &Cache,
    job: NodeId,
    info: &PathInfo,
) -> Result<(), SignReply> {
    if !cache.settings.public {
        return Ok(());
    }
    // `&[]` stands for the keys that the job's Nix trusts. They tell which tenants' caches it uses, and only the job
    // knows them.
    let mut inputs = context.local.privacy.for_client(&[], &[]).inputs(info);
    inputs
        .stored_in
        .retain(|private| context.may_read(job, private));
    match decide_audience(inputs) {
        Audience::Everybody | Audience::Unknown(UnknownAudienceCause::MissingReadKey) => Ok(()),
        Audience::ReadersOf(_) => Err(SignReply::Refused(format!(
            "it comes from a private cache, and \"{}\" is public",
            cache.name
        ))),
        Audience::Unknown(
            UnknownAudienceCause::LogsNotRead | UnknownAudienceCause::StoreUnreadable,
        ) => Err(SignReply::Failed(
            "it cannot tell whether the path is private".to_owned(),
        )),
    }
}

/// Decodes the path's record. A long one is sent as its 32-byte hash, and this blocks to fetch it.
fn read_path_record(
    context: &ClusterContext,
    from: NodeId,
    request: &SignRequest,
) -> Result<PathRecord, SignReply> {
    let record = match request.path[..].try_into() {
        Ok(hash) => {
            let reply = Handle::current().block_on(context.call(from, FetchPathToSign(hash)));
            let lost = || SignReply::Failed("the transfer of its references failed".to_owned());
            Some(reply.ok().flatten().ok_or_else(lost)?)
        }
        Err(_) => PathRecord::from_message(&request.path),
    };
    let record = record.filter(|record| record.cache == request.cache);
    record.ok_or_else(|| refused("the path is malformed"))
}

/// Reads a path's NAR from the requester and verifies its hash and size.
fn import_nar(
    cluster: &Arc<Cluster>,
    lease: &Lease,
    from: NodeId,
    (cache, info): (CacheId, &PathInfo),
) -> Result<(), SignReply> {
    let local = &cluster.context.local;
    if info.nar_size > local.config.store.nar_size_max {
        let why = "its NAR is larger than the node with the key takes";
        return Err(refused(why));
    }
    local.store.check_fits_under_cap(info.nar_size)?;
    let (parts, body) = BodyReader::channel();
    let pull = NarPullRequest {
        cache,
        hash: *info.path.hash(),
        nar: info.nar_hash,
        from: 0,
    };
    let cluster = Arc::clone(cluster);
    let nar_size = info.nar_size;
    spawn(async move {
        let transfer = NarPullParams {
            node: from,
            pull,
            nar_size,
            frames: &parts,
            received: &AtomicU64::new(0),
            time_limit: None,
        };
        if let Err(why) = cluster.context.pull_nar(transfer).await {
            tracing::debug!(peer = %from, nar = %pull.nar, why, "the transfer of a NAR to be signed failed");
        }
    });
    let plain = decompress(Compression::Zstd, body).map_err(Failure::internal)?;
    // One extra byte is enough for the length check below.
    let mut plain = std::io::Read::take(plain, nar_size.saturating_add(1));
    let imported = local.store.import(lease, &mut plain);
    let imported = imported.map_err(|error| match error {
        ImportError::Source(_) => SignReply::Failed("its NAR transfer was incomplete".to_owned()),
        error => error.into(),
    })?;
    if (imported.nar_hash, imported.nar_size) == (info.nar_hash, nar_size) {
        Ok(())
    } else {
        Err(refused("its NAR has another hash or size than declared"))
    }
}

fn refused(why: &str) -> SignReply {
    SignReply::Refused(why.to_owned())
}

/// Converts an error to a reply with the detail a client would get. Local faults become `Failed`.
impl<E: Into<Failure>> From<E> for SignReply {
    fn from(error: E) -> Self {
        let failure: Failure = error.into();
        // An exceeded quota is permanent, unlike a full disk.
        match (failure.kind, failure.into_message()) {
            (ErrorKind::DiskFull | ErrorKind::CapReached | ErrorKind::Internal, why) => {
                Self::Failed(why)
            }
            (_, why) => Self::Refused(why),
        }
    }
}

const _: () = assert!(WAIT_MAX.as_secs() * 2 < REQUEST_DEADLINE.as_secs());

/// How long a reply waits for the signing, before it says that the work is still going on.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The most paths that are signed for one node at a time.
const TASKS_MAX: usize = 2 * CONCURRENT_PATHS_MAX;
