//! Signs a cache's existing paths after this node receives a new key.
//!
//! A scan first signs the paths in this node's store. Then it signs the paths in the directory, by logging notes. An
//! owner of the cache writes notes for all paths, and any other member for those that it has announced.
//!
//! This node's *former* keys (`held_keys`) are those with which it signed before. It may have gone on using one that
//! the cluster had already retired, as during a network partition. Nobody trusts those paths until they are resigned.
//!
//! `settings.signing` marks the pending work, so it resumes after a restart. Without that marker, no paths are read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_store::{CacheName, PathInfo, PublicKey, StorePathHash, TrustedKeys};

use crate::caches::publish::SIGN_PAGE;
use crate::caches::signatures::{is_signed, is_signed_by, sign, without_signatures};
use crate::caches::{Cache, SharedCache};
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::member::Member;
use crate::cluster::replica::change_error::LogChangeError;
use crate::jobs::context::JobContext;
use crate::jobs::keys::notes::write_notes;
use crate::sys::clock::{until_next_idle_poll, until_next_second};
use crate::sys::worker::Worker;

/// The worker that signs paths with a cache's new key, one page at a time. It keeps one unfinished scan for each cache.
pub(crate) struct PathResigner {
    pub(crate) jobs: Arc<JobContext>,
    pub(crate) scans: BTreeMap<CacheName, ResignScan>,
}

pub(crate) struct ResignScan {
    key: PublicKey,
    stage: ResignStage,
    after: Option<StorePathHash>,
    /// Whether the scan must be repeated: it has skipped a path that was pushed here, but is not in the log yet.
    again: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum ResignStage {
    StoredPaths,
    ClusterPaths,
    Done,
}

impl ResignScan {
    pub(crate) fn new(key: PublicKey) -> Self {
        Self {
            key,
            stage: ResignStage::StoredPaths,
            after: None,
            again: false,
        }
    }
}

impl Worker for PathResigner {
    type Error = LogChangeError;

    fn name(&self) -> &'static str {
        "resigner"
    }

    async fn step(&mut self) -> Result<Duration, LogChangeError> {
        let mut scans = std::mem::take(&mut self.scans);
        let Some(member) = self.jobs.cluster.get() else {
            return Ok(until_next_idle_poll());
        };
        let mut pause = until_next_second();
        // This node's log identifies the paths pushed here, and is known to be complete only once it is writable.
        if !member.context.view.is_writable() {
            return Ok(pause);
        }
        for cache in self.jobs.local.caches.shared() {
            let Some(key) = due_key(&cache) else { continue };
            let name = cache.name.clone();
            let known = scans.remove(&name).filter(|scan| scan.key == key);
            let mut scan = known.unwrap_or(ResignScan::new(key));
            let next = member.blocking(move |member| -> Result<_, LogChangeError> {
                if scan.stage == ResignStage::StoredPaths {
                    sign_page(member, &cache, &mut scan)?;
                } else {
                    write_notes_page(member, &cache, &mut scan)?;
                }
                if scan.stage == ResignStage::Done && !scan.again {
                    let caches = &member.context.local.caches;
                    caches.finish_resigning(&cache.name, &scan.key)?;
                    let key = scan.key.name();
                    tracing::info!(cache = %cache.name, key, "finished re-signing paths");
                }
                Ok(scan)
            });
            let scan = next.await?;
            // A finished scan is dropped. With `again`, the marker is still set, so the next step starts a new one.
            if scan.stage != ResignStage::Done {
                pause = PAGE_PAUSE;
                self.scans.insert(name, scan);
            }
        }
        Ok(pause)
    }
}

/// Returns the key to sign with, if the cache needs a scan.
fn due_key(cache: &Cache) -> Option<PublicKey> {
    let settings = &cache.settings;
    // After rejoining (`left` is set), the cache must first drop the paths that were removed while this node was away.
    let is_due = settings.left.is_none() && settings.signing.is_some();
    if !is_due {
        return None;
    }
    let key = cache.secret.as_ref()?.public();
    // If the local key is not current, a newer one is in transit.
    (settings.public_key.as_ref() == Some(&key)).then_some(key)
}

/// Signs the eligible stored paths of the next page.
///
/// A path is eligible if another valid key has signed it, or if it was pushed here and is signed only with a former key
/// of this node. That signature is then dropped, as the cluster no longer trusts it. Paths that others pushed with a
/// retired key are skipped, because they may be why it was retired. Retrying after an error is safe.
pub(crate) fn sign_page(
    member: &Member,
    cache: &SharedCache,
    scan: &mut ResignScan,
) -> Result<(), LogChangeError> {
    let local = &member.context.local;
    let rows = local.store.paths(&cache.name, scan.after, SIGN_PAGE)?;
    scan.after = rows.last().map(|row| *row.info.path.hash());
    if scan.after.is_none() {
        scan.stage = ResignStage::ClusterPaths;
        // This waits for the queued records, so that the next stage sees all pushes from before the key arrived.
        return Ok(member.context.log.barrier().wait()?);
    }
    let current = TrustedKeys::new([scan.key.clone()]);
    let former = former_keys(cache);
    let mut due = Vec::new();
    let mut own = Vec::new();
    for row in rows
        .into_iter()
        .filter(|row| !is_signed_by(&current, cache, &row.info))
    {
        let hash = *row.info.path.hash();
        if is_signed(cache, &row.info) {
            due.push(hash);
        } else if is_signed_by(&former, cache, &row.info) {
            // Others had that key too, so the path counts as pushed here only if it matches this node's own record.
            let store_dir = &cache.settings.store_dir;
            match member.context.view.own_record(cache.id, &hash) {
                Some(record)
                    if record.info.fingerprint(store_dir) == row.info.fingerprint(store_dir) =>
                {
                    due.push(hash);
                    own.push(row.info);
                }
                Some(_) => {}
                None => {
                    let announcer = &member.announcer;
                    scan.again |= announcer.has_own_outbox_entry(cache.id, &hash);
                }
            }
        }
    }
    // `change_page` reads the paths and the cache's keys again. They may have changed, so the checks are repeated.
    let sign_eligible = |cache: &Cache, info: &mut PathInfo| {
        if own.contains(info) {
            *info = without_signatures(cache, info, former.keys());
            sign(cache, info);
        } else if is_signed(cache, info) {
            sign(cache, info);
        }
    };
    let work = || local.publisher.change_page(cache, &due, sign_eligible);
    cache.lifecycle.while_alive(work).transpose()?;
    Ok(())
}

/// Writes the notes for the next page of the cluster's paths, by the rules of [`sign_page`].
fn write_notes_page(
    member: &Member,
    cache: &SharedCache,
    scan: &mut ResignScan,
) -> Result<(), LogChangeError> {
    let view = &member.context.view;
    let hashes = view.directory().paths(cache.id, scan.after, SIGN_PAGE);
    scan.after = hashes.last().copied();
    if scan.after.is_none() || !member.context.log.may_write(cache.id) {
        scan.stage = ResignStage::Done;
        return Ok(());
    }
    let is_owner = member.configs.is_owner(&cache.id)?;
    let current = TrustedKeys::new([scan.key.clone()]);
    let former = former_keys(cache);
    let mut due = Vec::new();
    for hash in hashes {
        if !is_owner && !member.announcer.is_announced_here(cache.id, &hash) {
            continue;
        }
        let mut versions: Vec<PathInfo> = view
            .versions(cache.id, &hash)
            .into_iter()
            .map(|record| record.info)
            .collect();
        // `versions` lists the path's trusted NARs. It omits this node's record if only a former key has signed that.
        if let Some(own) = view.own_record(cache.id, &hash)
            && versions
                .iter()
                .all(|info| info.nar_hash != own.info.nar_hash)
            && is_signed_by(&former, cache, &own.info)
        {
            versions.push(own.info);
        }
        if !versions
            .iter()
            .all(|info| is_signed_by(&current, cache, info))
        {
            due.extend(versions);
        }
    }
    write_notes(&member.context.log, view, cache, due).wait()?;
    Ok(())
}

fn former_keys(cache: &Cache) -> TrustedKeys {
    let signing = cache.settings.signing.iter();
    TrustedKeys::new(signing.flat_map(|signing| signing.held_keys.clone()))
}

/// This pause between pages lets pushes proceed.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
