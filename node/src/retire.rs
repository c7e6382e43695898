//! Retires expired signing keys.

use std::sync::Arc;
use std::time::Duration;

use attic_store::PublicKey;
use thiserror::Error;

use crate::app::App;
use crate::caches::{Cache, CacheError};
use crate::mesh::announce::ShareError;
use crate::sys::clock::unix_now;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// Drops expired cache keys and their signatures.
pub(crate) struct KeyRetirer {
    app: Arc<App>,
}

impl KeyRetirer {
    pub(crate) fn new(app: Arc<App>) -> KeyRetirer {
        KeyRetirer { app }
    }
}

impl Worker for KeyRetirer {
    const NAME: &'static str = "key retirer";
    type Error = RetireError;

    async fn step(&mut self) -> Result<Duration, RetireError> {
        let app = Arc::clone(&self.app);
        blocking(move || retire_due(&app)).await?;
        Ok(LOOK_INTERVAL)
    }
}

fn retire_due(app: &App) -> Result<(), RetireError> {
    // Retiring is irreversible, so do not act on a suspect clock.
    if app.store.clock_jumped_within(JUMP_DOUBTED_FOR) {
        return Ok(());
    }
    let now = unix_now();
    for cache in app.caches.snapshot().values() {
        let due = cache
            .settings
            .retiring
            .iter()
            .filter(|old| old.until <= now);
        let due: Vec<PublicKey> = due.map(|old| old.key.clone()).collect();
        if !due.is_empty() {
            retire(app, cache, &due, now)?;
        }
    }
    Ok(())
}

/// Drops signatures first, so after an interruption the keys are still known and due.
fn retire(app: &App, cache: &Cache, due: &[PublicKey], now: u64) -> Result<(), RetireError> {
    let dropped = app.publisher.drop_signatures(cache, due);
    dropped.map_err(CacheError::Store)?;
    let (cache, gone) = app.caches.retire_keys(&cache.name, now)?;
    if let Some(mesh) = app.mesh.get() {
        mesh.announcer.reconfigure(app, &cache, false)?;
        mesh.announcer.announce_again(app, &cache)?;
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
