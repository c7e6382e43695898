//! The first step of a push: compares the client's *plan*, its list of paths, with the cache, and opens a session.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::chunker::CHUNKER_VERSION;
use attic_store::{Store, StoreError, StorePathHash};
use data_encoding::HEXLOWER;
use tokio::sync::Semaphore;

use crate::api::failure::Failure;
use crate::api::quarantine::QuarantinedContents;
use crate::api::{PlanPath, PlanRequest, PushPlanReply, SessionGrant};
use crate::auth::Caller;
use crate::caches::Cache;
use crate::caches::removals::QuarantineTimes;
use crate::cluster::requests::countersign::reach_signer;
use crate::service::Services;
use crate::service::cluster::Cluster;
use crate::service::push::blocker::PushBlocker;
use crate::service::push::chunks::{must_prove, why_full};
use crate::service::push::own_builds::find_unreplicated;
use crate::service::push::quarantine::QuarantineCheck;
use crate::service::push::sessions::Session;
use crate::service::push::{Push, acquire, private};
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;

/// Finds the missing paths of a plan, and grants a session if there are any. The paths that are present count as pushed
/// again, which delays their expiry. [`PushPlanReply`] documents the rest of the reply.
pub(crate) async fn plan_push(
    push: Push,
    plan: PlanRequest,
    commits: &Semaphore,
) -> Result<PushPlanReply, Failure> {
    // Finished downloads are stored first, so that the client does not send those paths again.
    let paths = plan.paths.iter().map(|path| path.hash).collect();
    push.services.store_downloads_of(paths).await;
    // Without the cache's key, this node needs a member to sign. In a large cluster it has to dial one first.
    if let Some(id) = push.cache.settings.shared_as
        && let Some(cluster) = push.services.cluster.get()
        && cluster.context.network.is_dialing_on_demand()
        && cluster.context.is_keyless_writer(id)
    {
        reach_signer(&cluster.context, id).await;
    }
    // A recheck hashes the stored NARs to find corrupt ones, so it shares the limit of commits, which do the same.
    let _permit = if plan.recheck {
        Some(acquire(commits).await)
    } else {
        None
    };
    blocking(move || compare_with_cache(&push, &plan)).await
}

fn compare_with_cache(push: &Push, plan: &PlanRequest) -> Result<PushPlanReply, Failure> {
    let Push {
        services,
        caller,
        cache,
        ..
    } = push;
    let local = &services.local;
    let check = QuarantineCheck::new(services, cache)?;
    let quarantines = check.find_among(&plan.paths)?;
    let job = CiJobSkipCheck::for_cache(services, cache);
    let mut paths = partition_paths(&local.store, job.as_ref(), plan, &quarantines, plan.recheck)?;
    if !plan.dry_run {
        let sizes = paths.absent.iter().filter_map(|path| path.nar_size);
        push.free_space(sizes.fold(0, u64::saturating_add))?;
    }
    let capacity = capacity_if_exceeded(&local.store, &paths.absent)?;
    let quota_left = push.quota_left(&hashes(&paths.absent))?;
    // A present path may be gone before it is renewed, so this sorts the paths again, without rehashing their NARs.
    let renew = |present: &[StorePathHash]| -> Result<PathsByPresence, Failure> {
        if !plan.dry_run {
            push.renew(present, plan.references.clone())?;
        }
        let split = partition_paths(&local.store, job.as_ref(), plan, &quarantines, false)?;
        Ok(split)
    };
    // With nothing to send, that happens at once. Otherwise it waits until a lease protects the present paths.
    if paths.absent.is_empty() {
        paths = renew(&hashes(&paths.present))?;
    }
    let mut granted = None;
    if !paths.absent.is_empty() {
        let (session, grant) = grant_session(services, cache, caller, plan.session.as_deref())?;
        granted = Some(grant);
        session.hints.lock().add(plan, &quarantines);
        if !paths.present.is_empty() {
            // This push must not evict the present paths or their references.
            let nars = paths.present.iter().map(|path| path.nar_hash);
            local.store.retain_nars(&session.lease, nars);
            push.touch(&hashes(&paths.present));
            // This also finds the paths that were evicted before the lease protected them.
            paths = renew(&hashes(&paths.present))?;
        }
        let skipped = paths.present.iter().chain(&paths.with_members);
        session
            .hints
            .lock()
            .add_skipped(skipped.map(|path| path.hash));
    }
    // The paths that a CI job leaves to other members still count as used, so that they do not expire.
    if !plan.dry_run
        && let Some(cluster) = services.cluster.get()
    {
        for path in &paths.with_members {
            cluster.member.retention.record_read(cache, path.hash);
        }
    }
    let mut unannounced = hashes(&paths.present);
    unannounced.retain(|hash| is_unannounceable(services, cache, hash));
    let contents = local.contents(cache);
    let mut removed = Vec::new();
    let mut published = Vec::new();
    let mut in_cluster = Vec::new();
    for PlanPath { hash, nar_hash, .. } in &paths.absent {
        if contents.would_undo_removal(hash, nar_hash)? {
            removed.push(*hash);
        }
        if contents.is_announced(hash, nar_hash) {
            published.push(*hash);
        }
        if plan.dry_run && contents.is_kept_elsewhere(hash) {
            in_cluster.push(*hash);
        }
    }
    let quarantined = quarantines.keys().copied().collect();
    let mut quarantined_contents = BTreeMap::new();
    let mut quarantined_by_pusher = BTreeSet::new();
    for (hash, contents) in check.compare_contents(&plan.paths, &quarantines)? {
        quarantined_contents.insert(hash, contents != QuarantinedContents::Other);
        if contents == QuarantinedContents::Suspect {
            quarantined_by_pusher.insert(hash);
        }
    }
    let mut quarantined_at = quarantines;
    // A time in the future comes from a clock that is ahead, and would make a new build look old.
    quarantined_at.retain(|_, at| *at <= unix_now());
    let view = services.local.caches.view_with_ended_keys(cache);
    let public_keys = local.privacy.public_keys.keys();
    let blocker = PushBlocker::find(services, cache);
    let to_check_for_copies = if plan.dry_run {
        Vec::new()
    } else {
        plan.paths.iter().map(|path| path.hash).collect()
    };
    let unreplicated = find_unreplicated(services, cache, to_check_for_copies);
    Ok(PushPlanReply {
        session: granted,
        missing: hashes(&paths.absent),
        removed,
        quarantined,
        quarantined_at,
        quarantined_contents,
        quarantined_by_pusher,
        published,
        in_cluster,
        untold: unannounced,
        skip_signed_by: view.skip_signed_by,
        upstream_key_names: view.upstream_key_names,
        public_upstream_keys: public_keys.iter().map(ToString::to_string).collect(),
        cache_everything: view.cache_everything,
        store_dir: view.store_dir,
        public_key: view.public_key,
        old_public_keys: view.old_public_keys,
        ended_keys: view.ended_keys,
        chunker_version: CHUNKER_VERSION.into(),
        body_max: local.config.push.body_max,
        requests_max: u32::try_from(local.config.push.uploads_max).unwrap_or(u32::MAX),
        nar_size_max: local.config.store.nar_size_max,
        room: capacity,
        full_because: why_full(services, &cache.name),
        quota_left,
        check_private: private::needs_check(services, caller, cache),
        is_private: !cache.settings.public,
        wait_because: blocker.map(|blocker| blocker.cause().to_owned()),
        lacks_signer: blocker == Some(PushBlocker::NoSigner),
        only_here: unreplicated.only_here,
        not_on_server: unreplicated.not_on_server,
        logs_stay_local: services
            .as_shared(cache)
            .is_some_and(|(shared, cluster)| !cluster.context.log.may_write(shared.id)),
    })
}

/// The paths of a plan, by whether they must be sent. A path is absent too if the cache has it with another NAR, or
/// if it is quarantined, even while it is still stored.
#[derive(Default)]
struct PathsByPresence<'a> {
    present: Vec<&'a PlanPath>,
    /// Paths that a CI job's node does not store, and need not get, because another member or the bucket has them.
    with_members: Vec<&'a PlanPath>,
    absent: Vec<&'a PlanPath>,
}

/// Sorts the paths of a plan. With `rehash`, a stored path is present only if its NAR still has the right hash. A
/// client sets `plan.recheck` to replace corrupt copies, so a CI job then relies on no other member's copy either.
fn partition_paths<'a>(
    store: &Store,
    job: Option<&CiJobSkipCheck>,
    plan: &'a PlanRequest,
    quarantines: &QuarantineTimes,
    rehash: bool,
) -> Result<PathsByPresence<'a>, StoreError> {
    let mut paths = PathsByPresence::default();
    for path in &plan.paths {
        let row = store.path(&plan.cache, &path.hash)?;
        let is_stored = row.is_some_and(|row| row.info.nar_hash == path.nar_hash);
        if quarantines.contains_key(&path.hash) {
            paths.absent.push(path);
        } else if is_stored && (!rehash || store.verify_stored_nar(&path.nar_hash)?) {
            paths.present.push(path);
        } else if let Some(job) = job
            && !plan.recheck
            && job.is_fetchable(path)
        {
            paths.with_members.push(path);
        } else {
            paths.absent.push(path);
        }
    }
    Ok(paths)
}

/// Finds the paths that a CI job need not push, because the cluster has them. It exists only on the node of a CI job.
struct CiJobSkipCheck {
    cluster: Arc<Cluster>,
    cache: CacheId,
    /// The cache's servers that are online.
    servers: Vec<NodeId>,
}

impl CiJobSkipCheck {
    fn for_cache(services: &Services, cache: &Cache) -> Option<Self> {
        let (shared, cluster) = services.as_shared(cache)?;
        if !cluster.context.is_ci_job {
            return None;
        }
        let members = cluster.context.cache_members(shared.id);
        let mut servers = members.servers().to_vec();
        servers.retain(|node| members.is_available(*node));
        Some(Self {
            cluster,
            cache: shared.id,
            servers,
        })
    }

    /// Whether a CI job's node could fetch this NAR now, from the bucket or from a member that outlasts the job. A job
    /// that had to build a path because the members that store it are offline still pushes it. If there are `servers`,
    /// no other member counts, because a laptop may close before the servers have their copy.
    fn is_fetchable(&self, path: &PlanPath) -> bool {
        let cluster = &self.cluster;
        let view = &cluster.context.view;
        let Some(record) = view.path(self.cache, &path.hash) else {
            return false;
        };
        if record.info.nar_hash != path.nar_hash {
            return false;
        }
        let mut holders = cluster.member.finder.holders(&path.nar_hash);
        if !self.servers.is_empty() {
            holders.retain(|node| self.servers.contains(node));
        }
        let has_bucket = cluster
            .context
            .bucket
            .as_ref()
            .is_some_and(|bucket| bucket.is_reachable());
        holders.into_iter().any(|node| !view.is_temporary(node))
            || (has_bucket && view.is_durable(self.cache, path.hash))
    }
}

fn hashes(paths: &[&PlanPath]) -> Vec<StorePathHash> {
    paths.iter().map(|path| path.hash).collect()
}

/// Whether a path's record is too long to be announced to the cluster, so that only this node serves it.
pub(crate) fn is_unannounceable(services: &Services, cache: &Cache, hash: &StorePathHash) -> bool {
    let shared = services.as_shared(cache);
    shared.is_some_and(|(shared, cluster)| {
        cluster.member.announcer.is_unannounceable(shared.id, hash)
    })
}

/// The most bytes that eviction could make room for, if a missing NAR is larger. It may still fit once compressed.
fn capacity_if_exceeded(store: &Store, absent: &[&PlanPath]) -> Result<Option<u64>, StoreError> {
    let Some(largest) = absent.iter().filter_map(|path| path.nar_size).max() else {
        return Ok(None);
    };
    let capacity = store.capacity_for(largest)?;
    Ok((capacity < largest).then_some(capacity))
}

/// Continues the session `opened` if it belongs to this cache and has not ended. Otherwise opens a new one.
fn grant_session(
    services: &Services,
    cache: &Cache,
    caller: &Caller,
    opened: Option<&str>,
) -> Result<(Arc<Session>, SessionGrant), Failure> {
    let sessions = &services.pushes.sessions;
    let store = &services.local.store;
    let now = Instant::now();
    let (id, session) = match opened.map(|id| (id, sessions.find(id, now))) {
        Some((id, Ok(session))) if session.cache == cache.name => (id.to_owned(), session),
        _ => sessions.open(caller, cache.name.clone(), store.lease(), now)?,
    };
    let grant = SessionGrant {
        id,
        challenge: HEXLOWER.encode(&session.challenge),
        prove_chunks: must_prove(caller),
        takes_build_times: true,
    };
    Ok((session, grant))
}
