//! Retires expired signing keys.

use std::sync::Arc;
use std::time::Duration;

use attic_store::PublicKey;
use thiserror::Error;

use crate::caches::{Cache, CacheError};
use crate::cluster::announce::ShareError;
use crate::keeper::Upkeep;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Drops expired cache keys and their signatures.
pub(crate) struct KeyRetirer {
    upkeep: Arc<Upkeep>,
}

impl KeyRetirer {
    pub(crate) fn new(upkeep: Arc<Upkeep>) -> KeyRetirer {
        KeyRetirer { upkeep }
    }
}

impl Worker for KeyRetirer {
    const NAME: &'static str = "key retirer";
    type Error = RetireError;

    async fn step(&mut self) -> Result<Duration, RetireError> {
        let upkeep = Arc::clone(&self.upkeep);
        blocking(move || retire_due(&upkeep)).await?;
        Ok(LOOK_INTERVAL)
    }
}

fn retire_due(upkeep: &Upkeep) -> Result<(), RetireError> {
    // Retiring is irreversible, so do not act on a suspect clock.
    if upkeep.local.store.clock_jumped_within(JUMP_DOUBTED_FOR) {
        return Ok(());
    }
    let now = unix_now();
    for cache in upkeep.local.caches.snapshot().values() {
        let due = cache
            .settings
            .retiring
            .iter()
            .filter(|old| old.until <= now);
        let due: Vec<PublicKey> = due.map(|old| old.key.clone()).collect();
        if !due.is_empty() {
            retire(upkeep, cache, &due, now)?;
        }
    }
    Ok(())
}

/// Drops signatures first, so after an interruption the keys are still known and due.
fn retire(upkeep: &Upkeep, cache: &Cache, due: &[PublicKey], now: u64) -> Result<(), RetireError> {
    let dropped = upkeep.local.publisher.drop_signatures(cache, due);
    dropped.map_err(CacheError::Store)?;
    let (cache, gone) = upkeep.local.caches.retire_keys(&cache.name, now)?;
    if let Some(mesh) = upkeep.mesh.get() {
        mesh.announcer.reconfigure(&cache, false)?;
        mesh.announcer.announce_again(&cache)?;
    }
    for key in gone {
        tracing::info!(cache = %cache.name, key = key.name(), "an old key was retired");
    }
    Ok(())
}

/// An old key could not be fully retired.
#[derive(Debug, Error)]
pub(crate) enum RetireError {
    /// On this node.
    #[error(transparent)]
    Cache(#[from] CacheError),
    /// In the cluster.
    #[error(transparent)]
    Share(#[from] ShareError),
}

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// How long the clock is distrusted after a jump.
const JUMP_DOUBTED_FOR: Duration = Duration::from_secs(60 * 60);
