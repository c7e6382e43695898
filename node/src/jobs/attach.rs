//! Attaches uploaded build logs and realisations to their store paths, so that they are copied and deleted with the
//! paths. It also announces debug links (`debuginfo/<build id>`, which point into a NAR).
//!
//! Two kinds of uploads stay unattached, and are added to a set that later runs skip: build logs that match no path,
//! and debug links that are announced already.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;
use attic_store::{PathInfo, StoreError, StorePathHash};
use tokio::time::{Instant, sleep_until};

use crate::caches::Cache;
use crate::caches::contents::CacheContents;
use crate::caches::debug_link::DEBUG_LINKS;
use crate::cluster::log_writer::PendingCommit;
use crate::cluster::paths::debug_links;
use crate::cluster::replica::change_error::log_failure;
use crate::jobs::context::JobContext;
use crate::local_node::LocalNode;
use crate::local_node::attachments::{LOGS, REALISATIONS, realised_path};
use crate::sys::task::blocking;
use crate::sys::worker::{CpuShare, Worker};

/// The worker that calls [`attach_uploads`] after each upload, and hourly. It pauses between runs to limit its CPU use.
pub(crate) struct AttachmentLinker {
    pub(crate) jobs: Arc<JobContext>,
    pub(crate) next_run_at: Instant,
}

impl Worker for AttachmentLinker {
    type Error = StoreError;

    fn name(&self) -> &'static str {
        "attacher"
    }

    async fn step(&mut self) -> Result<Duration, StoreError> {
        let begun = Instant::now();
        attach_uploads(&self.jobs).await?;
        self.next_run_at =
            Instant::now() + PAUSE_MIN.max(CpuShare::Unhurried.pause_after(begun.elapsed()));
        Ok(Duration::from_hours(1))
    }

    async fn woken(&mut self) {
        self.jobs.local.unattached_uploads.added.notified().await;
        sleep_until(self.next_run_at).await;
    }
}

/// Attaches all uploads whose paths are known. It runs only if an upload, the node's start or a failure requested it.
pub(crate) async fn attach_uploads(jobs: &Arc<JobContext>) -> Result<(), StoreError> {
    let jobs = Arc::clone(jobs);
    let attached = blocking(move || {
        let unattached = &jobs.local.unattached_uploads;
        // Each entry is a cache's `serial` (its local id) and the upload's key, which is its URL path in that cache.
        let mut to_skip = unattached.orphans.lock();
        if !unattached.take_request() {
            return Ok(());
        }
        for cache in jobs.local.caches.snapshot().values() {
            attach_in_cache(&jobs, cache, &mut to_skip)
                .and_then(|()| announce_debug_links(&jobs, cache, &mut to_skip))
                .inspect_err(|_| unattached.request_search())?;
        }
        Ok(())
    });
    attached.await
}

/// Deletes the attachments of evicted paths. For caches shared with a cluster, it only requests a sweep, which has
/// other members take the attachments over first. This call blocks.
pub(crate) fn detach_evicted(jobs: &JobContext) -> Result<(), StoreError> {
    let store = &jobs.local.store;
    if let Some(member) = jobs.cluster.get() {
        let queue = &member.context.queue;
        queue.request_sweep(SweepDepth::Store);
    }
    let caches = jobs.local.caches.snapshot();
    for cache in caches
        .values()
        .filter(|cache| cache.settings.shared_as.is_none())
    {
        let mut evicted = Vec::new();
        for hash in store.paths_with_attachments(&cache.name)? {
            if store.listed_path(&cache.name, &hash)?.is_none() {
                evicted.push(hash);
            }
        }
        store.detach(&cache.name, &evicted)?;
    }
    Ok(())
}

/// Attaches one cache's uploads, unless it is destroyed meanwhile, and queues them to be announced to the cluster.
fn attach_in_cache(
    jobs: &JobContext,
    cache: &Cache,
    to_skip: &mut BTreeSet<(u32, String)>,
) -> Result<(), StoreError> {
    let local = &*jobs.local;
    let contents = local.contents(cache);
    let mut logs = local.store.unattached_keys(&cache.name, LOGS)?;
    logs.retain(|key| !to_skip.contains(&(cache.serial, key.clone())));
    let mut matched = match_realisations(local, cache)?;
    // An output is usually here, which saves reading the cluster's records.
    matched.extend(match_logs(&contents.stored_part(), &mut logs)?);
    matched.extend(match_logs(&contents, &mut logs)?);
    for batch in matched.chunks(ATTACHMENTS_PER_WRITE) {
        let attach = || local.store.attach(&cache.name, batch);
        cache.lifecycle.while_alive(attach).transpose()?;
    }
    to_skip.extend(logs.into_iter().map(|key| (cache.serial, key)));
    if let Some(member) = jobs.cluster.get()
        && let Some(id) = cache.settings.shared_as
    {
        for (hash, _) in matched {
            member.attachments.record_upload((id, hash));
        }
    }
    Ok(())
}

/// Announces the debug links that are not in `to_skip`, and adds them to it once their records are written.
fn announce_debug_links(
    jobs: &JobContext,
    cache: &Cache,
    to_skip: &mut BTreeSet<(u32, String)>,
) -> Result<(), StoreError> {
    let local = &jobs.local;
    let id = cache.settings.shared_as;
    let shared = id.and_then(|id| local.caches.find_shared(&id));
    let (Some(shared), Some(member)) = (shared, jobs.cluster.get()) else {
        return Ok(());
    };
    let mut commit = PendingCommit::default();
    let mut announced = Vec::new();
    for key in local.store.unattached_keys(&cache.name, DEBUG_LINKS)? {
        let entry = (cache.serial, key);
        if !to_skip.contains(&entry)
            && let Some(appended) = debug_links::announce_link(&member.context, &shared, &entry.1)?
        {
            commit.add(appended);
            announced.push(entry);
        }
    }
    if log_failure(commit.wait()).is_some() {
        to_skip.extend(announced);
    }
    Ok(())
}

/// Pairs of a path and the key of an upload that belongs to it.
type AttachmentLinks = Vec<(StorePathHash, String)>;

fn match_realisations(local: &LocalNode, cache: &Cache) -> Result<AttachmentLinks, StoreError> {
    let contents = local.contents(cache);
    let mut links = Vec::new();
    for prefix in REALISATIONS {
        for key in local.store.unattached_keys(&cache.name, prefix)? {
            if let Some(text) = local.store.blob(&cache.name, &key)?
                && let Some(hash) = realised_path(&text)
                && contents.has(&hash)?
            {
                links.push((hash, key));
            }
        }
    }
    Ok(links)
}

/// Finds the outputs of each build log's derivation. Unmatched logs remain in `logs`.
fn match_logs(
    contents: &CacheContents<'_>,
    logs: &mut BTreeSet<String>,
) -> Result<AttachmentLinks, StoreError> {
    let mut links = Vec::new();
    if logs.is_empty() {
        return Ok(links);
    }
    let has_log = |info: &PathInfo| info.log_key().is_some_and(|key| logs.contains(&key));
    for info in contents.search(None, usize::MAX, Duration::MAX, has_log)? {
        if let Some(key) = info.log_key() {
            logs.remove(&key);
            links.push((*info.path.hash(), key));
        }
    }
    Ok(links)
}

/// The minimum pause between runs, so that one scan covers all uploads of a push.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const ATTACHMENTS_PER_WRITE: usize = 512;
