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

use attic_store::{CacheName, PathInfo, PublicKey, StorePathHash, TrustedKeys};
use thiserror::Error;

use crate::caches::announce::GROUP;
use crate::caches::publish::SIGN_PAGE;
use crate::caches::publish_error::PublishError;
use crate::caches::signatures::{is_signed, sign, without_signatures};
use crate::caches::{Cache, CacheError};
use crate::keeper::Upkeep;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// The re-signing worker.
pub(crate) struct Resigner {
    upkeep: Arc<Upkeep>,
    walks: BTreeMap<CacheName, Walk>,
}

/// Progress of a scan over one cache.
#[derive(Clone)]
struct Walk {
    /// The key being applied.
    key: PublicKey,
    after: Option<StorePathHash>,
    /// Whether another pass is needed.
    again: bool,
}

impl Resigner {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> Resigner {
        Resigner {
            upkeep,
            walks: BTreeMap::new(),
        }
    }
}

impl Worker for Resigner {
    const NAME: &'static str = "resigner";
    type Error = ResignError;

    /// Scans one page of each cache.
    async fn step(&mut self) -> Result<Duration, ResignError> {
        let mut walks = std::mem::take(&mut self.walks);
        let mut rest = LOOK_INTERVAL;
        for (cache, key) in due(&self.upkeep) {
            let name = cache.name.clone();
            let known = walks.remove(&name).filter(|walk| walk.key == key);
            let walk = known.unwrap_or(Walk {
                key,
                after: None,
                again: false,
            });
            let upkeep = Arc::clone(&self.upkeep);
            let next = blocking(move || proceed(&upkeep, &cache, walk)).await?;
            if let Some(walk) = next {
                rest = PAGE_PAUSE;
                self.walks.insert(name, walk);
            }
        }
        Ok(rest)
    }
}

/// The caches that need a scan, with their keys.
fn due(upkeep: &Upkeep) -> Vec<(Arc<Cache>, PublicKey)> {
    // This node's log is needed to identify the paths pushed here.
    if !upkeep
        .mesh
        .get()
        .is_some_and(|mesh| mesh.view.is_writable())
    {
        return Vec::new();
    }
    let snapshot = upkeep.local.caches.snapshot();
    // A re-shared cache must first drop the paths removed while this node was away.
    let waiting = snapshot.values().filter(|cache| {
        let settings = &cache.settings;
        settings.shared_as.is_some() && settings.left.is_none() && settings.signing.is_some()
    });
    let with_key = waiting.filter_map(|cache| {
        let key = cache.secret.as_ref()?.public();
        // If the local key is not current, a newer one is in transit.
        let is_in_force = cache.settings.public_key.as_ref() == Some(&key);
        is_in_force.then(|| (Arc::clone(cache), key))
    });
    with_key.collect()
}

/// Scans the next page and returns the new position; `None` at the end.
fn proceed(upkeep: &Upkeep, cache: &Cache, walk: Walk) -> Result<Option<Walk>, ResignError> {
    let signing = cache.settings.signing.as_ref();
    let held = signing.map_or(&[][..], |signing| &signing.held_keys);
    let held = TrustedKeys::new(held.iter().cloned());
    let page = sign_page(upkeep, cache, &held, walk.after)?;
    let again = walk.again || page.undecided;
    if page.last.is_some() {
        return Ok(Some(Walk {
            after: page.last,
            again,
            ..walk
        }));
    }
    if !again {
        upkeep.local.caches.signed_with(&cache.name, &walk.key)?;
        tracing::info!(cache = %cache.name, key = walk.key.name(), "finished re-signing paths");
    }
    Ok(None)
}

/// Re-signing failed.
#[derive(Debug, Error)]
pub(crate) enum ResignError {
    /// A path could not be signed.
    #[error(transparent)]
    Publish(#[from] PublishError),
    /// The progress could not be saved.
    #[error(transparent)]
    Cache(#[from] CacheError),
}

/// Re-signs the eligible paths among up to 512 after `after`, and re-announces those pushed
/// here.
///
/// A path is eligible if another valid key signed it, or if it was pushed here and signed only
/// with one of the `held` keys. That signature is then dropped, as the cluster no longer trusts
/// it. Paths that others pushed with a retired key are left alone: they may be why it was
/// retired.
///
/// **Errors**: store or outbox errors; retrying is safe.
fn sign_page(
    upkeep: &Upkeep,
    cache: &Cache,
    held: &TrustedKeys,
    after: Option<StorePathHash>,
) -> Result<SignedPage, PublishError> {
    let mut signed = SignedPage::default();
    let mesh = cache.settings.shared_as.zip(upkeep.mesh.get());
    let (Some((id, mesh)), Some(secret)) = (mesh, &cache.secret) else {
        return Ok(signed);
    };
    let rows = upkeep.local.store.paths(&cache.name, after, SIGN_PAGE)?;
    signed.last = rows.last().map(|row| *row.info.path.hash());
    let store_dir = &cache.settings.store_dir;
    let current = TrustedKeys::new([secret.public()]);
    let in_force = cache.own_keys.keys();
    let given_up = held.keys().iter().filter(|key| !in_force.contains(key));
    let given_up: Vec<PublicKey> = given_up.cloned().collect();
    let is_by = |keys: &TrustedKeys, info: &PathInfo| {
        let fingerprint = info.fingerprint(store_dir);
        keys.verify(&fingerprint, &info.signatures).is_some()
    };
    let (mut others, mut own) = (Vec::new(), BTreeMap::new());
    for row in rows.into_iter().filter(|row| !is_by(&current, &row.info)) {
        let hash = *row.info.path.hash();
        let is_believed = is_signed(cache, &row.info);
        if !is_believed && !is_by(held, &row.info) {
            continue;
        }
        let Some(said) = mesh.view.announced_here(id, &hash) else {
            match is_believed {
                true => others.push(hash),
                false => signed.undecided |= mesh.announcer.is_noted_by_itself(id, &hash),
            }
            continue;
        };
        // The row's contents may differ from the version pushed here.
        let said = said.info.fingerprint(store_dir);
        if is_believed || row.info.fingerprint(store_dir) == said {
            own.insert(hash, said);
        }
    }
    let sign_other = |info: &mut PathInfo| {
        if is_signed(cache, info) {
            sign(cache, info);
        }
    };
    let sign_own = |info: &mut PathInfo| {
        let fingerprint = info.fingerprint(store_dir);
        let is_announced = own.get(info.path.hash()) == Some(&fingerprint);
        if is_signed(cache, info) || (is_announced && is_by(held, info)) {
            *info = without_signatures(cache, info, &given_up);
            sign(cache, info);
        }
    };
    let work = || -> Result<(), PublishError> {
        upkeep
            .local
            .publisher
            .change_page(cache, &others, sign_other)?;
        let own: Vec<StorePathHash> = own.keys().copied().collect();
        if !mesh.announcer.is_accepted(id) {
            return Ok(());
        }
        let noted = mesh.announcer.note(id, &own);
        noted.map_err(|error| PublishError::Outbox(Arc::new(error)))?;
        for group in own.chunks(GROUP) {
            upkeep.local.publisher.change_page(cache, group, sign_own)?;
            let _locks = cache.life.paths.lock(group);
            mesh.announcer.announce(cache, id, group);
        }
        Ok(())
    };
    cache.life.while_alive(work).unwrap_or(Ok(()))?;
    Ok(signed)
}

/// The result of [`sign_page`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SignedPage {
    /// The page's last path; `None` if it was empty.
    pub(crate) last: Option<StorePathHash>,
    /// Whether a path may have been pushed here, but its record is not in the log yet.
    pub(crate) undecided: bool,
}

/// Poll interval for new keys and undecided paths.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between pages, to let pushes proceed.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
