//! Re-signs a cache's existing paths after this node receives a new key.
//!
//! The cache's owner creates the new key and signs its own paths. Other nodes do the same once they
//! receive the key. Until then, paths they pushed during a partition that outlasted the old key are
//! untrusted.
//!
//! Pending work is marked in the cache's settings, so it resumes after a restart. Without a marker
//! nothing is read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::CacheId;
use attic_store::{CacheName, PathInfo, PublicKey, StorePathHash, TrustedKeys};
use thiserror::Error;

use crate::caches::announce::GROUP;
use crate::caches::publish::SIGN_PAGE;
use crate::caches::publish_error::PublishError;
use crate::caches::signatures::{is_signed, sign, without_signatures};
use crate::caches::{Cache, CacheError};
use crate::cluster::announce::Announcer;
use crate::jobs::state::Jobs;
use crate::sys::clock::{until_next_idle_poll, until_next_second};
use crate::sys::worker::Worker;

/// The re-signing worker, with its unfinished scans.
pub(super) struct Resigner {
    pub(super) jobs: Arc<Jobs>,
    pub(super) scans: BTreeMap<CacheName, Scan>,
}

/// Progress of a scan over one cache.
pub(crate) struct Scan {
    /// The key being applied.
    key: PublicKey,
    after: Option<StorePathHash>,
    /// Whether another pass is needed: a path may have been pushed here, but is not in the log yet.
    again: bool,
}

impl Scan {
    pub(crate) fn new(key: PublicKey) -> Scan {
        let (after, again) = (None, false);
        Scan { key, after, again }
    }
}

impl Worker for Resigner {
    const NAME: &'static str = "resigner";
    type Error = ResignError;

    /// Scans one page of each cache.
    async fn step(&mut self) -> Result<Duration, ResignError> {
        let mut scans = std::mem::take(&mut self.scans);
        let mut rest = until_next_second();
        // This node's log is needed to identify the paths pushed here.
        let Some(announcer) = self
            .jobs
            .announcer()
            .filter(|announcer| announcer.view.is_writable())
        else {
            let is_alone = self.jobs.announcer().is_none();
            return Ok(if is_alone {
                until_next_idle_poll()
            } else {
                rest
            });
        };
        for (id, cache) in announcer.shared() {
            let Some(key) = due_key(&cache) else { continue };
            let name = cache.name.clone();
            let known = scans.remove(&name).filter(|scan| scan.key == key);
            let mut scan = known.unwrap_or(Scan::new(key));
            let next = announcer.blocking(move |announcer| -> Result<_, ResignError> {
                sign_page(announcer, id, &cache, &mut scan)?;
                if scan.after.is_none() && !scan.again {
                    announcer.local.caches.signed_with(&cache.name, &scan.key)?;
                    let key = scan.key.name();
                    tracing::info!(cache = %cache.name, key, "finished re-signing paths");
                }
                Ok(scan.after.and(Some(scan)))
            });
            if let Some(scan) = next.await? {
                rest = PAGE_PAUSE;
                self.scans.insert(name, scan);
            }
        }
        Ok(rest)
    }
}

/// The key to sign with, if the cache needs a scan.
fn due_key(cache: &Cache) -> Option<PublicKey> {
    let settings = &cache.settings;
    // A re-shared cache must first drop the paths removed while this node was away.
    let is_due = settings.left.is_none() && settings.signing.is_some();
    let key = cache.secret.as_ref().filter(|_| is_due)?.public();
    // If the local key is not current, a newer one is in transit.
    (settings.public_key.as_ref() == Some(&key)).then_some(key)
}

#[derive(Debug, Error)]
pub(crate) enum ResignError {
    #[error(transparent)]
    Publish(#[from] PublishError),
    #[error(transparent)]
    Cache(#[from] CacheError),
}

/// Re-signs the eligible paths of the next page, and renews the records of those pushed here.
///
/// A path is eligible if another valid key signed it, or if it was pushed here and signed only
/// with one of the `held` keys. That signature is then dropped, as the cluster no longer trusts
/// it. Paths that others pushed with a retired key are left alone: they may be why it was
/// retired. Retrying after an error is safe.
pub(crate) fn sign_page(
    announcer: &Announcer,
    id: CacheId,
    cache: &Cache,
    scan: &mut Scan,
) -> Result<(), PublishError> {
    let signing = cache.settings.signing.iter();
    let held = &TrustedKeys::new(signing.flat_map(|signing| signing.held_keys.clone()));
    let rows = announcer
        .local
        .store
        .paths(&cache.name, scan.after, SIGN_PAGE)?;
    scan.after = rows.last().map(|row| *row.info.path.hash());
    let (store_dir, publisher) = (&cache.settings.store_dir, &announcer.local.publisher);
    let current = TrustedKeys::new([scan.key.clone()]);
    let is_by = |keys: &TrustedKeys, info: &PathInfo| {
        let fingerprint = info.fingerprint(store_dir);
        keys.verify(&fingerprint, &info.signatures).is_some()
    };
    let (mut others, mut own) = (Vec::new(), BTreeMap::new());
    for row in rows.into_iter().filter(|row| !is_by(&current, &row.info)) {
        let hash = *row.info.path.hash();
        let is_trusted = is_signed(cache, &row.info);
        if !is_trusted && !is_by(held, &row.info) {
            continue;
        }
        let Some(announced) = announcer.view.announced_here(id, &hash) else {
            if is_trusted {
                others.push(hash)
            } else {
                scan.again |= announcer.is_noted_by_itself(id, &hash)
            }
            continue;
        };
        // The row's contents may differ from the version pushed here.
        let announced = announced.info.fingerprint(store_dir);
        if is_trusted || row.info.fingerprint(store_dir) == announced {
            own.insert(hash, announced);
        }
    }
    let sign_other = |cache: &Cache, info: &mut PathInfo| {
        if is_signed(cache, info) {
            sign(cache, info);
        }
    };
    let sign_own = |cache: &Cache, info: &mut PathInfo| {
        let fingerprint = info.fingerprint(store_dir);
        let is_announced = own.get(info.path.hash()) == Some(&fingerprint);
        if is_signed(cache, info) || (is_announced && is_by(held, info)) {
            let mut retired = held.keys().to_vec();
            retired.retain(|key| !cache.own_keys.keys().contains(key));
            *info = without_signatures(cache, info, &retired);
            sign(cache, info);
        }
    };
    let work = || -> Result<(), PublishError> {
        publisher.change_page(cache, &others, sign_other)?;
        let own: Vec<StorePathHash> = own.keys().copied().collect();
        if !announcer.is_accepted(id) {
            return Ok(());
        }
        let unwritten = |error| PublishError::Outbox(Arc::new(error));
        announcer.note_renewal(id, &own).map_err(unwritten)?;
        for group in own.chunks(GROUP) {
            publisher.change_page(cache, group, sign_own)?;
            let _locks = cache.lifecycle.paths.lock(group);
            announcer.renew(cache, id, group).map_err(unwritten)?;
        }
        Ok(())
    };
    cache.lifecycle.while_alive(work).unwrap_or(Ok(()))
}

/// Pause between pages, to let pushes proceed.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
