//! Retires signing keys: drops them and their signatures.
//!
//! In a cluster the cache's owners do that, and the other members follow the log.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::ids::CacheId;
use attic_store::PublicKey;

use crate::caches::{Cache, CacheError};
use crate::cluster::announce::ShareError;
use crate::jobs::fetch_all::fetch_all;
use crate::jobs::state::{Jobs, JobsCluster};
use crate::local::Local;
use crate::sys::clock::{unix_now, until_next_idle_poll, until_next_second};
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Retires keys when they expire.
pub(super) struct KeyRetirer(pub(super) Arc<Jobs>);

impl Worker for KeyRetirer {
    const NAME: &'static str = "key retirer";
    type Error = ShareError;

    async fn step(&mut self) -> Result<Duration, ShareError> {
        let (jobs, now) = (&self.0, unix_now());
        let caches = jobs.local.caches.snapshot();
        for cache in caches.values() {
            let due = cache.settings.keys_due(now);
            // Retiring is irreversible, so do not act on a suspect clock.
            if due.is_empty() || jobs.local.store.clock_jumped_within(JUMP_DISTRUSTED_FOR) {
                continue;
            }
            match retire(jobs, cache, due, IfUnreachable::Lose).await {
                Ok(0) | Err(ShareError::NotOwner | ShareError::NoKey) => {}
                Ok(paths) => {
                    tracing::warn!(cache = %cache.name, paths, "paths that no connected member has were not signed again")
                }
                Err(error) => return Err(error),
            }
        }
        let mut ends = caches.values().flat_map(|cache| &cache.settings.retiring);
        Ok(if ends.any(|old| (now..now + 60).contains(&old.until)) {
            until_next_second()
        } else {
            until_next_idle_poll()
        })
    }
}

/// What to do if paths that only the old keys have signed cannot be fetched.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum IfUnreachable {
    KeepKeys,
    /// Such a path comes back with the member that pushed it.
    Lose,
}

/// Ends old keys of a cache now. Returns the number of paths that could not be signed again.
pub(crate) async fn retire(
    jobs: &Jobs,
    cache: &Arc<Cache>,
    keys: Vec<PublicKey>,
    unreachable: IfUnreachable,
) -> Result<u64, ShareError> {
    let Some(id) = cache.settings.shared_as else {
        let (local, cache) = (Arc::clone(&jobs.local), Arc::clone(cache));
        blocking(move || retire_local(&local, &cache, &keys)).await?;
        return Ok(0);
    };
    let cluster = jobs.cluster.get().ok_or(ShareError::NoKey)?;
    let lost = sign_again(&cluster, (id, cache), keys.clone()).await?;
    if lost > 0 && unreachable == IfUnreachable::KeepKeys {
        return Ok(lost);
    }
    let cache = Arc::clone(cache);
    let retired = cluster.announcer.blocking(move |announcer| {
        // First, so that old paths lose these signatures before clients see that the keys are gone.
        announcer.local.publisher.drop_signatures(&cache, &keys)?;
        announcer.change_cache(id, None, |config| {
            keys.iter().for_each(|key| config.drop_key(key))
        })?;
        log_retired(&cache, &keys);
        let cache = announcer.local.caches.find_shared(&id);
        cache.map_or(Ok(()), |cache| announcer.announce_again(&cache))
    });
    retired.await.map(|()| lost)
}

/// Signs the paths that only `keys` have signed. They are fetched first, because a record by this
/// node tells others that it has had the bytes. Returns how many are left.
async fn sign_again(
    cluster: &JobsCluster,
    (id, cache): (CacheId, &Arc<Cache>),
    keys: Vec<PublicKey>,
) -> Result<u64, ShareError> {
    let (announcer, looking, signing) = (&cluster.announcer, Arc::clone(cache), Arc::clone(cache));
    let uncovered = announcer.blocking(move |announcer| {
        if !announcer.owns(&id)? || !announcer.is_accepted(id) {
            Err(ShareError::NotOwner)
        } else if looking.secret.as_ref().map(|secret| secret.public()) != looking.public_key() {
            Err(ShareError::NoKey)
        } else {
            Ok(announcer.signed_only_by(id, &looking, &keys))
        }
    });
    let uncovered = uncovered.await?;
    let count = uncovered.len();
    let stored = fetch_all(&cluster.paths, (id, cache), uncovered).await;
    let left = (count - stored.len()) as u64;
    announcer
        .blocking(move |it| it.sign_again(id, &signing, &stored))
        .await?;
    Ok(left)
}

/// Ends old keys of a cache that no cluster has. A restart resumes the work. Blocks.
pub(crate) fn retire_local(
    local: &Local,
    cache: &Cache,
    keys: &[PublicKey],
) -> Result<(), CacheError> {
    // A crash may have interrupted the rotation.
    local.publisher.sign_all(cache)?;
    let now = unix_now();
    let cache = local.caches.end_keys(&cache.name, keys, now)?;
    // First, so that old paths lose these signatures before clients see that the keys are gone.
    local.publisher.drop_signatures(&cache, keys)?;
    let (cache, _) = local.caches.retire_keys(&cache.name, now)?;
    // The keys went on signing new paths during the first scan.
    local.publisher.drop_signatures(&cache, keys)?;
    local.caches.forget_retired(&cache.name, keys)?;
    log_retired(&cache, keys);
    Ok(())
}

fn log_retired(cache: &Cache, keys: &[PublicKey]) {
    for key in keys {
        tracing::info!(cache = %cache.name, key = key.name(), "an old key was retired");
    }
}

/// How long the clock is distrusted after a jump.
const JUMP_DISTRUSTED_FOR: Duration = Duration::from_secs(60 * 60);
