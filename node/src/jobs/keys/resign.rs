//! Signs a cache's existing paths after this node receives a new key.
//!
//! A scan first signs the stored paths, and then adds [notes](crate::jobs::keys::notes) to the cluster's paths. An
//! owner of the cache does so for all paths, and any other writer for those that were pushed to it. Until then, paths
//! that it announced during a network partition that outlasted the old key are untrusted.
//!
//! Pending work is marked in the cache's settings, so it resumes after a restart. Without a marker, no paths are read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::record::PathRecord;
use attic_store::{CacheName, PathInfo, PublicKey, StorePathHash, TrustedKeys};

use crate::caches::publish::SIGN_PAGE;
use crate::caches::signatures::{is_signed, sign, without_signatures};
use crate::caches::{Cache, SharedCache};
use crate::cluster::replica::change_error::ShareError;
use crate::cluster::replica::writer::{HasLogWriter, PendingCommit};
use crate::jobs::keys::notes::write_notes;
use crate::jobs::state::{Jobs, JobsCluster};
use crate::sys::clock::{until_next_idle_poll, until_next_second};
use crate::sys::worker::Worker;

/// The worker that signs paths with a cache's new key, one page at a time. It keeps one unfinished scan for each cache.
pub(crate) struct Resigner {
    pub(crate) jobs: Arc<Jobs>,
    pub(crate) scans: BTreeMap<CacheName, Scan>,
}

/// The progress of a scan over the paths of one cache.
pub(crate) struct Scan {
    /// The key with which the paths are signed.
    key: PublicKey,
    stage: Stage,
    after: Option<StorePathHash>,
    /// Whether a path was skipped because it may have been pushed here, but is not in the log yet.
    again: bool,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Stage {
    Rows,
    Notes,
    Done,
}

impl Scan {
    pub(crate) fn new(key: PublicKey) -> Scan {
        Scan {
            key,
            stage: Stage::Rows,
            after: None,
            again: false,
        }
    }
}

impl Worker for Resigner {
    type Error = ShareError;

    fn name(&self) -> &'static str {
        "resigner"
    }

    /// Scans one page of each cache.
    async fn step(&mut self) -> Result<Duration, ShareError> {
        let mut scans = std::mem::take(&mut self.scans);
        let Some(cluster) = self.jobs.cluster.get() else {
            return Ok(until_next_idle_poll());
        };
        let mut rest = until_next_second();
        // This node's log is needed to identify the paths pushed here.
        if !cluster.context.view.is_writable() {
            return Ok(rest);
        }
        for cache in self.jobs.local.caches.shared() {
            let Some(key) = due_key(&cache) else { continue };
            let name = cache.name.clone();
            let known = scans.remove(&name).filter(|scan| scan.key == key);
            let mut scan = known.unwrap_or(Scan::new(key));
            let parts = Arc::clone(&cluster);
            let next = cluster
                .owners
                .writer
                .blocking(move |_| -> Result<_, ShareError> {
                    if scan.stage == Stage::Rows {
                        sign_page(&parts, &cache, &mut scan)?;
                    } else {
                        note_page(&parts, &cache, &mut scan)?;
                    }
                    if scan.stage == Stage::Done && !scan.again {
                        parts.context.local.caches.finish(&cache.name, &scan.key)?;
                        let key = scan.key.name();
                        tracing::info!(cache = %cache.name, key, "finished re-signing paths");
                    }
                    Ok(scan)
                });
            let scan = next.await?;
            if scan.stage != Stage::Done {
                rest = PAGE_PAUSE;
                self.scans.insert(name, scan);
            }
        }
        Ok(rest)
    }
}

/// Returns the key to sign with, if the cache needs a scan.
fn due_key(cache: &Cache) -> Option<PublicKey> {
    let settings = &cache.settings;
    // A reattached cache must first drop the paths that were removed while this node was away.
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
    cluster: &JobsCluster,
    cache: &SharedCache,
    scan: &mut Scan,
) -> Result<(), ShareError> {
    let local = &cluster.context.local;
    let rows = local.store.paths(&cache.name, scan.after, SIGN_PAGE)?;
    scan.after = rows.last().map(|row| *row.info.path.hash());
    if scan.after.is_none() {
        scan.stage = Stage::Notes;
        // After this barrier, the directory has all pushes that were signed before the key arrived.
        return Ok(cluster.owners.writer.barrier().wait()?);
    }
    let current = TrustedKeys::new([scan.key.clone()]);
    let held = held_keys(cache);
    let mut due = Vec::new();
    let mut own = Vec::new();
    for row in rows
        .into_iter()
        .filter(|row| !is_by(&current, cache, &row.info))
    {
        let hash = *row.info.path.hash();
        if is_signed(cache, &row.info) {
            due.push(hash);
        } else if is_by(&held, cache, &row.info) {
            // The row's contents may differ from the version pushed here.
            let store_dir = &cache.settings.store_dir;
            match cluster.context.view.own_record(cache.id, &hash) {
                Some(record)
                    if record.info.fingerprint(store_dir) == row.info.fingerprint(store_dir) =>
                {
                    due.push(hash);
                    own.push(row.info);
                }
                Some(_) => {}
                None => {
                    scan.again |= cluster
                        .owners
                        .announcer
                        .has_own_outbox_entry(cache.id, &hash)
                }
            }
        }
    }
    let sign_eligible = |cache: &Cache, info: &mut PathInfo| {
        if own.contains(info) {
            *info = without_signatures(cache, info, held.keys());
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
fn note_page(
    cluster: &JobsCluster,
    cache: &SharedCache,
    scan: &mut Scan,
) -> Result<(), ShareError> {
    let view = &cluster.context.view;
    let hashes = view.with_directory(|directory| directory.paths(cache.id, scan.after, SIGN_PAGE));
    scan.after = hashes.last().copied();
    if scan.after.is_none() || !cluster.owners.writer.may_write(cache.id) {
        scan.stage = Stage::Done;
        return Ok(());
    }
    let is_owner = cluster.owners.configs.is_owner(&cache.id)?;
    let current = TrustedKeys::new([scan.key.clone()]);
    let held = held_keys(cache);
    let mut due = Vec::new();
    let mut late = Vec::new();
    for hash in hashes {
        if !is_owner && !cluster.owners.announcer.is_announced_here(cache.id, &hash) {
            continue;
        }
        let mut builds: Vec<PathInfo> = view
            .versions(cache.id, &hash)
            .into_iter()
            .map(|record| record.info)
            .collect();
        if let Some(own) = view.own_record(cache.id, &hash)
            && builds.iter().all(|info| info.nar_hash != own.info.nar_hash)
            && is_by(&held, cache, &own.info)
        {
            if builds.is_empty() {
                late.push(hash);
            }
            builds.push(own.info);
        }
        if !builds.iter().all(|info| is_by(&current, cache, info)) {
            due.extend(builds);
        }
    }
    let writer = &cluster.owners.writer;
    write_notes(writer, view, cache, due).wait()?;
    // Older members read no notes, and got no record of these paths before the key ended.
    if view.has_legacy_member() && !view.may_have_missed_removals() {
        let mut commit = PendingCommit::default();
        for hash in late {
            let renewal =
                view.read(|directory, log| directory.renewal_record(log, cache.id, hash))?;
            if let Some(Ok(records)) = renewal.map(PathRecord::into_records) {
                commit.add(writer.append_for(cache, records));
            }
        }
        commit.wait()?;
    }
    Ok(())
}

fn held_keys(cache: &Cache) -> TrustedKeys {
    let signing = cache.settings.signing.iter();
    TrustedKeys::new(signing.flat_map(|signing| signing.held_keys.clone()))
}

/// Returns whether one of `keys` has signed a path.
pub(crate) fn is_by(keys: &TrustedKeys, cache: &Cache, info: &PathInfo) -> bool {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    keys.verify(&fingerprint, &info.signatures).is_some()
}

/// Pause between pages, to let pushes proceed.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
