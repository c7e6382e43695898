//! Fetches paths that a client assumes are stored here, but only the cluster or an upstream has.
//!
//! Nix does not upload a NAR if the cache serves its narinfo. `nix store sign` sends only the
//! narinfo, with one more signature; `nix copy --to` sends nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::wire::Priority;
use attic_store::{Lease, NarHash, StorePathHash};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tracing::instrument;

use crate::caches::Cache;
use crate::service::Services;
use crate::sys::log::{TRACED, chain};
use crate::sys::task::spawn;
use crate::transfer::flight::FlightError;
use crate::upstream::{Follower as Pull, Found, PullError};

/// Fetches and leases the NAR of a missing path, if the cluster or an upstream has the path with
/// that NAR.
pub(crate) async fn fetch_nar(
    services: &Arc<Services>,
    cache: &Arc<Cache>,
    path: StorePathHash,
    nar: NarHash,
) -> Option<Lease> {
    let lease = services.local.store.lease();
    let from_members = async {
        let (id, mesh) = services.shared(cache)?;
        let record = mesh.finder.path(id, path).await?;
        if record.info.nar_hash != nar || !mesh.has_room_for(&record).await {
            return None;
        }
        let flight = mesh.fetch(record, Priority::Client).ok()?;
        timeout(PULL_READY_MAX, flight.landed()).await.ok()?.ok()?;
        services.local.store.hold(&lease, [nar]);
        Some(())
    };
    if from_members.await.is_none() {
        let found = services.upstreams.path_with_nar(cache, path, &nar).await?;
        pull_whole(services, cache, &found, &lease).await?;
    }
    Some(lease)
}

/// Fetches a path's NAR from an upstream, which publishes the path.
pub(crate) async fn pull_whole(
    services: &Arc<Services>,
    cache: &Arc<Cache>,
    found: &Arc<Found>,
    lease: &Lease,
) -> Option<()> {
    let mut pull = None;
    if !services.upstreams.adopt(cache, found).await {
        let begun = pull.insert(begin_pull(services, cache, found, 0).await?);
        begun.landed(Instant::now() + PULL_READY_MAX).await.ok()?;
    }
    services.local.store.hold(lease, [found.info.nar_hash]);
    // The download holds the NAR until here.
    drop(pull);
    Some(())
}

/// Paths of upstreams that are fetched in the background.
pub(crate) struct Prefetches {
    /// Running and queued fetches, by cache and path.
    open: Mutex<BTreeSet<(u32, StorePathHash)>>,
    turns: Semaphore,
}

impl Default for Prefetches {
    fn default() -> Prefetches {
        Prefetches {
            open: Mutex::default(),
            turns: Semaphore::new(AT_ONCE),
        }
    }
}

/// Fetches an upstream path in the background after a caller with push rights requested its
/// narinfo: `nix copy --to` then assumes the path is stored. Skipped if the queue is full.
pub(crate) fn prefetch(services: &Arc<Services>, cache: &Arc<Cache>, found: Arc<Found>) {
    let key = (cache.id, *found.info.path.hash());
    let mut open = services.prefetches.open.lock();
    if open.len() >= PREFETCHES_MAX || !open.insert(key) {
        return;
    }
    drop(open);
    let (services, cache) = (Arc::clone(services), Arc::clone(cache));
    spawn(async move {
        let _turn = services.prefetches.turns.acquire().await;
        let pulled = pull_whole(&services, &cache, &found, &services.local.store.lease()).await;
        if pulled.is_none() {
            let path = &found.info.path;
            tracing::info!(%path, cache = %cache.name, "a path that a pusher asked for is not kept");
        }
        services.prefetches.open.lock().remove(&key);
    });
}

/// Starts an upstream fetch and waits for the byte at `position`. After a wrong NAR, retries with
/// another upstream.
#[instrument(target = TRACED, level = "debug", name = "upstream fetch", skip_all)]
pub(crate) async fn begin_pull(
    services: &Arc<Services>,
    cache: &Arc<Cache>,
    found: &Arc<Found>,
    position: u64,
) -> Option<Pull> {
    if !services.upstreams.has_room_for(found).await {
        return None;
    }
    let deadline = Instant::now() + PULL_READY_MAX;
    for _ in 0..PULLS_MAX {
        let pull = services.upstreams.fetch(cache, Arc::clone(found))?;
        let pull = pull.for_client();
        match pull.ready(position, deadline).await {
            Ok(()) => return Some(pull),
            Err(PullError::WrongNar) => {}
            Err(_) => return None,
        }
    }
    None
}

/// Whether a connected peer reportedly holds the NAR.
pub(crate) fn is_held_elsewhere(services: &Services, cache: &Cache, nar: &NarHash) -> bool {
    let mesh = cache.settings.shared_as.and_then(|_| services.mesh.get());
    mesh.is_some_and(|mesh| mesh.finder.is_offered(nar))
}

pub(crate) fn unavailable(services: &Services, nar: &NarHash, error: &FlightError) {
    if let (FlightError::Late | FlightError::Fetch(_), Some(mesh)) = (error, services.mesh.get()) {
        mesh.finder.nothing_came_of(nar);
    }
    tracing::info!(%nar, cause = chain(error), "NAR unavailable from peers");
}

/// Concurrent background downloads, not counting those that clients wait for.
const AT_ONCE: usize = 8;
/// The paths of a few systems.
const PREFETCHES_MAX: usize = 16 << 10;
/// Status line timeout for an upstream NAR. Long, because the requested range may be at its end; a
/// stalled upstream times out much earlier. Nix times out after 300 s.
pub(crate) const PULL_READY_MAX: Duration = Duration::from_secs(240);
/// Most attempts at a NAR whose data is wrong from the first chunk.
const PULLS_MAX: usize = 3;
