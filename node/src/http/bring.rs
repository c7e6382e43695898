//! Fetches paths that a client assumes are stored here, but only the cluster or an upstream has.
//!
//! Nix does not upload a NAR if the cache serves its narinfo. `nix store sign` sends only the
//! narinfo, with one more signature; `nix copy --to` sends nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::wire::Priority;
use attic_store::{Lease, NarHash, StorePathHash};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout_at};

use crate::app::App;
use crate::caches::Cache;
use crate::http::nar::{PULL_READY_MAX, begin_pull};
use crate::upstream::Found;

/// Fetches and leases the NAR of a missing path, if the cluster or an upstream has the path with
/// that NAR.
pub(super) async fn bring(
    app: &Arc<App>,
    cache: &Arc<Cache>,
    path: StorePathHash,
    nar: NarHash,
) -> Option<Lease> {
    let lease = app.store.lease();
    if bring_from_peers(app, cache, path, nar, &lease)
        .await
        .is_none()
    {
        let found = app.upstreams.path_with_nar(cache, path, &nar).await?;
        pull_whole(app, cache, &found, &lease).await?;
    }
    Some(lease)
}

async fn bring_from_peers(
    app: &App,
    cache: &Cache,
    path: StorePathHash,
    nar: NarHash,
    lease: &Lease,
) -> Option<()> {
    let (id, mesh) = cache.settings.shared_as.zip(app.mesh.get())?;
    let record = mesh.finder.path(id, path).await;
    let record = record.filter(|record| record.info.nar_hash == nar)?;
    if !mesh.has_room_for(&record).await {
        return None;
    }
    let flight = mesh.fetch(record, Priority::Client).ok()?;
    let landed = timeout_at(Instant::now() + PULL_READY_MAX, flight.landed());
    landed.await.ok()?.ok()?;
    app.store.hold(lease, [nar]);
    Some(())
}

/// Fetches a path's NAR from an upstream, which publishes the path.
pub(super) async fn pull_whole(
    app: &Arc<App>,
    cache: &Arc<Cache>,
    found: &Arc<Found>,
    lease: &Lease,
) -> Option<()> {
    let mut pull = None;
    if !app.upstreams.adopt(cache, found).await {
        let begun = pull.insert(begin_pull(app, cache, found, 0).await?);
        begun.landed(Instant::now() + PULL_READY_MAX).await.ok()?;
    }
    app.store.hold(lease, [found.info.nar_hash]);
    // The download holds the NAR until here.
    drop(pull);
    Some(())
}

/// Paths of upstreams that are fetched in the background.
pub(crate) struct Wishes {
    /// Running and queued fetches, by cache and path.
    open: Mutex<BTreeSet<(u32, StorePathHash)>>,
    turns: Semaphore,
}

impl Default for Wishes {
    fn default() -> Wishes {
        Wishes {
            open: Mutex::default(),
            turns: Semaphore::new(AT_ONCE),
        }
    }
}

/// Fetches an upstream path in the background after a caller with push rights requested its
/// narinfo: `nix copy --to` then assumes the path is stored. Skipped if the queue is full.
pub(super) fn keep(app: &Arc<App>, cache: &Arc<Cache>, found: Arc<Found>) {
    let key = (cache.id, *found.info.path.hash());
    {
        let mut open = app.wishes.open.lock();
        if open.len() >= WISHES_MAX || !open.insert(key) {
            return;
        }
    }
    let (app, cache) = (Arc::clone(app), Arc::clone(cache));
    tokio::spawn(async move {
        let fetch = async {
            let _turn = app.wishes.turns.acquire().await.ok()?;
            pull_whole(&app, &cache, &found, &app.store.lease()).await
        };
        if fetch.await.is_none() {
            let path = &found.info.path;
            tracing::info!(%path, cache = %cache.name, "a path that a pusher asked for is not kept");
        }
        app.wishes.open.lock().remove(&key);
    });
}

/// Concurrent background downloads, not counting those that clients wait for.
const AT_ONCE: usize = 8;
/// The paths of a few systems.
const WISHES_MAX: usize = 16 << 10;
