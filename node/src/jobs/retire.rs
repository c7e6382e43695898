//! Retires expired signing keys.

use std::sync::Arc;
use std::time::Duration;

use attic_store::PublicKey;

use crate::caches::{Cache, CacheError};
use crate::cluster::announce::ShareError;
use crate::jobs::state::Jobs;
use crate::sys::clock::{unix_now, until_next_idle_poll, until_next_second};
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Drops expired cache keys and their signatures.
pub(super) struct KeyRetirer(pub(super) Arc<Jobs>);

impl Worker for KeyRetirer {
    const NAME: &'static str = "key retirer";
    type Error = ShareError;

    async fn step(&mut self) -> Result<Duration, ShareError> {
        let jobs = Arc::clone(&self.0);
        let is_retiring = |cache: &Arc<Cache>| !cache.settings.retiring.is_empty();
        if !jobs.local.caches.snapshot().values().any(is_retiring) {
            return Ok(until_next_idle_poll());
        }
        let is_due = |cache: &Arc<Cache>| !cache.settings.keys_due(unix_now()).is_empty();
        if jobs.local.caches.snapshot().values().any(is_due) {
            blocking(move || retire_due(&jobs)).await?;
        }
        Ok(until_next_second())
    }
}

fn retire_due(jobs: &Jobs) -> Result<(), ShareError> {
    // Retiring is irreversible, so do not act on a suspect clock.
    if jobs.local.store.clock_jumped_within(JUMP_DISTRUSTED_FOR) {
        return Ok(());
    }
    let now = unix_now();
    for cache in jobs.local.caches.snapshot().values() {
        let due = cache.settings.keys_due(now);
        if !due.is_empty() {
            retire(jobs, cache, &due, now)?;
        }
    }
    Ok(())
}

fn retire(jobs: &Jobs, cache: &Cache, due: &[PublicKey], now: u64) -> Result<(), ShareError> {
    let (local, announcer) = (&jobs.local, jobs.announcer());
    let drop_signatures = || local.publisher.drop_signatures(cache, due);
    // First, so that old paths lose these signatures before clients see that the keys are gone.
    drop_signatures().map_err(CacheError::Store)?;
    let (cache, gone) = local.caches.retire_keys(&cache.name, now)?;
    if let Some(announcer) = &announcer {
        announcer.reconfigure(&cache, false)?;
    }
    // The keys went on signing new paths during the first scan.
    drop_signatures().map_err(CacheError::Store)?;
    if let Some(announcer) = &announcer {
        announcer.announce_again(&cache)?;
    }
    local.caches.forget_retired(&cache.name, due)?;
    for key in gone {
        tracing::info!(cache = %cache.name, key = key.name(), "an old key was retired");
    }
    Ok(())
}

/// How long the clock is distrusted after a jump.
const JUMP_DISTRUSTED_FOR: Duration = Duration::from_secs(60 * 60);
