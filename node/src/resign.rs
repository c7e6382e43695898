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

use attic_store::{CacheName, PublicKey, StorePathHash, TrustedKeys};
use thiserror::Error;

use crate::app::App;
use crate::caches::{Cache, CacheError};
use crate::publish::PublishError;
use crate::sys::task::blocking;
use crate::sys::worker::Worker;

/// The re-signing worker.
pub(crate) struct Resigner {
    app: Arc<App>,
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
    pub(crate) fn new(app: Arc<App>) -> Resigner {
        Resigner {
            app,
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
        for (cache, key) in due(&self.app) {
            let name = cache.name.clone();
            let known = walks.remove(&name).filter(|walk| walk.key == key);
            let walk = known.unwrap_or(Walk {
                key,
                after: None,
                again: false,
            });
            let app = Arc::clone(&self.app);
            let next = blocking(move || proceed(&app, &cache, walk)).await?;
            if let Some(walk) = next {
                rest = PAGE_PAUSE;
                self.walks.insert(name, walk);
            }
        }
        Ok(rest)
    }
}

/// The caches that need a scan, with their keys.
fn due(app: &App) -> Vec<(Arc<Cache>, PublicKey)> {
    // This node's log is needed to identify the paths pushed here.
    if !app.mesh.get().is_some_and(|mesh| mesh.view.is_writable()) {
        return Vec::new();
    }
    let snapshot = app.caches.snapshot();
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
fn proceed(app: &App, cache: &Cache, walk: Walk) -> Result<Option<Walk>, ResignError> {
    let signing = cache.settings.signing.as_ref();
    let held = signing.map_or(&[][..], |signing| &signing.held_keys);
    let held = TrustedKeys::new(held.iter().cloned());
    let page = app.publisher.sign_page(cache, &held, walk.after)?;
    let again = walk.again || page.undecided;
    if page.last.is_some() {
        return Ok(Some(Walk {
            after: page.last,
            again,
            ..walk
        }));
    }
    if !again {
        app.caches.signed_with(&cache.name, &walk.key)?;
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

/// Poll interval for new keys and undecided paths.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between pages, to let pushes proceed.
const PAGE_PAUSE: Duration = Duration::from_millis(10);
