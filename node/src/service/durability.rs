//! Waits until pushed paths are in the bucket.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_store::StorePathHash;
use tokio::time::timeout;

use crate::api::bucket::{DURABLE_PATHS_MAX, DurableReply, DurableRequest};
use crate::api::failure::{Failure, Kind};
use crate::cluster::Mesh;
use crate::cluster::slot::mesh_of;
use crate::service::Services;
use crate::service::errors::no_such_cache;
use crate::sys::task::blocking;

/// Waits until the paths are durable or the time is up, and returns those that are not.
pub(crate) async fn wait(
    services: &Arc<Services>,
    request: DurableRequest,
) -> Result<DurableReply, Failure> {
    let (cache, mut left) = (request.cache, request.paths);
    if left.len() > DURABLE_PATHS_MAX {
        let message = format!("more than {DURABLE_PATHS_MAX} paths");
        return Err(Failure::bad_request(message));
    }
    let mesh = mesh_of(&services.mesh)?;
    let local = services.local.caches.find(cache.as_str());
    let local = local.ok_or_else(no_such_cache)?;
    let id = local.settings.shared_as.ok_or_else(|| {
        let why = "the bucket only stores shared caches";
        let message = format!("cache {cache} is not the cluster's: {why}");
        Failure::new(Kind::Conflict, message)
    })?;
    let asked = Arc::clone(&mesh);
    if !blocking(move || may_write_behind(&asked)).await {
        let message = "nothing becomes durable: no node of this cluster has an [s3] table in its configuration";
        return Err(Failure::new(Kind::Conflict, message));
    }
    let is_private = !local.settings.public;
    if is_private && !is_in_escrow(&mesh, id).await {
        let message = format!(
            "nothing becomes durable: `cluster rebuild` could not open the private cache {cache}, whose keys the \
             node that made it has not sealed to the cluster's key; it does so when it runs this version"
        );
        return Err(Failure::new(Kind::Conflict, message));
    }
    let deadline = Instant::now() + Duration::from_secs(request.timeout_seconds).min(WAIT_MAX);
    loop {
        let changed = mesh.durable_changed.notified();
        let looking = Arc::clone(&mesh);
        let looked = blocking(move || {
            let opens = !is_private || looking.announcer.is_escrow_durable(id);
            left.retain(|hash| !opens || !is_path_durable(&looking, id, *hash));
            (left, opens)
        });
        let (waiting, opens) = looked.await;
        left = waiting;
        let now = Instant::now();
        if left.is_empty() || now >= deadline {
            let trouble = match mesh.backlog.progress().trouble {
                None if !opens => Some(NO_KEYS.to_owned()),
                None if !reaches_keeper(&mesh) => Some(NO_KEEPER.to_owned()),
                trouble => trouble,
            };
            return Ok(DurableReply { left, trouble });
        }
        let _ = timeout((deadline - now).min(LOOK_EVERY), changed).await;
    }
}

/// Whether a private cache is in escrow. Waits briefly in case it was just created.
async fn is_in_escrow(mesh: &Arc<Mesh>, cache: CacheId) -> bool {
    let deadline = Instant::now() + ESCROW_PATIENCE;
    loop {
        let changed = mesh.caches_changed.notified();
        let looking = Arc::clone(mesh);
        if blocking(move || looking.announcer.is_in_escrow(cache)).await {
            return true;
        }
        let rest = deadline.saturating_duration_since(Instant::now());
        if rest.is_zero() {
            return false;
        }
        let _ = timeout(rest, changed).await;
    }
}

/// Whether this node writes to the bucket, or is connected to one that may.
fn reaches_keeper(mesh: &Mesh) -> bool {
    let keepers = mesh.view.keepers();
    let mut peers = mesh.network.peers().into_iter();
    mesh.is_writing_behind() || peers.any(|peer| keepers.contains(&peer.node))
}

/// Whether any node might write to a bucket. For peers, only the role is known.
fn may_write_behind(mesh: &Mesh) -> bool {
    let mut keepers = mesh.view.keepers().into_iter();
    mesh.bucket.is_some() || keepers.any(|node| node != mesh.me)
}

/// Whether a path is durable and has no newer announcement pending.
fn is_path_durable(mesh: &Mesh, cache: CacheId, hash: StorePathHash) -> bool {
    !mesh.announcer.is_noted(cache, &hash) && mesh.view.is_durable(cache, hash)
}

/// Longest wait per request; clients repeat the request to wait longer.
const WAIT_MAX: Duration = Duration::from_secs(60);
const LOOK_EVERY: Duration = Duration::from_secs(1);
const NO_KEEPER: &str = "no keeper of the bucket is connected";
const NO_KEYS: &str = "no keeper has confirmed that the bucket has the keys of this private cache";
/// How long to wait for a cache's escrow record to appear in the log.
const ESCROW_PATIENCE: Duration = Duration::from_secs(3);
