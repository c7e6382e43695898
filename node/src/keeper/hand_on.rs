//! Asks other members to promise to keep last copies, so that this node may evict them or leave.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{CacheName, NarHash, StoreError, StorePathHash, TrustedKeys};
use tokio::time::sleep;

use crate::bucket::backlog::Key;
use crate::caches::Cache;
use crate::cluster::Mesh;
use crate::cluster::last_copies::fill_percent;
use crate::cluster::query::{HASHES_MAX, Query, Reply};
use crate::local::Local;
use crate::local::rows::each_shared;
use crate::sys::log::chain;
use crate::transfer::offer::bytes_above;

/// Hands bound paths over to peers when the store fills up. Runs until the mesh stops.
pub(crate) async fn find_keepers(mesh: Arc<Mesh>) {
    let (mut pause, mut looked) = (LOOK_EVERY, Instant::now());
    loop {
        sleep(pause).await;
        if looked.elapsed() >= FORGET_EVERY {
            looked = Instant::now();
            mesh.blocking(forget_bonds).await;
        } else if fill_percent(&mesh.local) < BEGIN_PERCENT {
            pause = LOOK_EVERY;
            continue;
        }
        let questions = mesh.blocking(to_hand_on).await.unwrap_or_else(|error| {
            tracing::error!(
                cause = chain(&error),
                "cannot determine which paths may be evicted"
            );
            Questions::new()
        });
        pause = match ask_all_to_promise(&mesh, questions).await {
            0 => (2 * pause).min(LOOK_SELDOM),
            _ => LOOK_EVERY,
        };
    }
}

/// Requests promises for all bound paths before leaving the cluster. Returns the number left
/// without one.
pub(crate) async fn hand_bonds_over(mesh: &Arc<Mesh>) -> u64 {
    let mut unpromised = 0;
    for _ in 0..ROUNDS_OF_LEAVER {
        let (questions, count) = mesh.blocking(all_bound).await.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "cannot list the promised paths");
            (Questions::new(), 0)
        });
        let is_asking = !questions.is_empty();
        unpromised = count.saturating_sub(ask_all_to_promise(mesh, questions).await);
        if unpromised == 0 || !is_asking {
            break;
        }
    }
    unpromised
}

/// Whether a path must not be evicted from this node. True when in doubt.
pub(crate) fn is_bound(
    local: &Local,
    mesh: Option<&Mesh>,
    cache: &CacheName,
    hash: &StorePathHash,
) -> bool {
    let Some(cache) = local.caches.find(cache.as_str()) else {
        return false;
    };
    // The mesh may be starting, or the cache not be reconciled since this node rejoined.
    let mesh = mesh.filter(|_| cache.settings.left.is_none());
    let must_keep = |id| mesh.is_none_or(|mesh| mesh.must_keep((id, *hash)));
    cache.settings.shared_as.is_some_and(must_keep) && !is_upstream(local, &cache, hash)
}

/// Whether the path could be fetched again: one of the cache's upstreams signed it.
fn is_upstream(local: &Local, cache: &Cache, hash: &StorePathHash) -> bool {
    let Ok(Some(row)) = local.store.path(&cache.name, hash) else {
        return false;
    };
    let all = local.config.upstreams.iter();
    let upstreams = all.filter(|upstream| upstream.serves(&cache.name, cache.settings.public));
    let keys = TrustedKeys::new(upstreams.flat_map(|upstream| upstream.public_keys.clone()));
    let fingerprint = row.info.fingerprint(&cache.settings.store_dir);
    keys.verify(&fingerprint, &row.info.signatures).is_some()
}

/// The paths to ask about, by peer and cache.
pub(super) type Questions = BTreeMap<(NodeId, CacheId), Vec<StorePathHash>>;

fn forget_bonds(mesh: &Mesh) {
    let is_gone = |(cache, hash): &Key| {
        let local = mesh.local.caches.find_shared(cache);
        local.is_none_or(|local| matches!(mesh.local.store.path(&local.name, hash), Ok(None)))
    };
    let is_over = |key: &Key| {
        let (cache, hash) = *key;
        // A missing record is not enough: the end of a log may be missing.
        let was_removed = || mesh.view.why_removed(cache, &hash).is_some();
        is_gone(key) || mesh.view.is_durable(cache, hash) || was_removed()
    };
    mesh.last_copies.forget(is_over, is_gone);
}

/// Bound paths that are due for eviction, each with a holder to ask for a promise.
fn to_hand_on(mesh: &Mesh) -> Result<Questions, StoreError> {
    let (store, mut questions) = (&mesh.local.store, Questions::new());
    if bytes_above(store, BEGIN_PERCENT) == 0 || mesh.is_alone() {
        return Ok(questions);
    }
    let assign = new_round(mesh);
    // A path with no candidate stays, and other paths are evicted instead.
    store.evictable(bytes_above(store, END_PERCENT), |name, hash, nar| {
        let id = || mesh.local.caches.find(name.as_str())?.settings.shared_as;
        !is_bound(&mesh.local, Some(mesh), name, hash)
            || id().is_none_or(|id| assign(&mut questions, (id, *hash), nar))
    })?;
    Ok(questions)
}

/// The requests for bound paths that have a candidate, and the count of all bound paths.
fn all_bound(mesh: &Mesh) -> Result<(Questions, u64), StoreError> {
    let (mut questions, mut count) = (Questions::new(), 0);
    let assign = new_round(mesh);
    each_shared(&mesh.local, |id, cache, row| {
        let hash = *row.info.path.hash();
        if is_bound(&mesh.local, Some(mesh), &cache.name, &hash) {
            count += 1;
            assign(&mut questions, (id, hash), &row.info.nar_hash);
        }
        Ok(())
    })?;
    Ok((questions, count))
}

/// Returns a function that assigns a path to a connected holder whose promise would count, if there
/// is one. The choice rotates with each round.
fn new_round(mesh: &Mesh) -> impl Fn(&mut Questions, Key, &NarHash) -> bool {
    let connected = mesh.finder.connected();
    let round = mesh.last_copies.round.fetch_add(1, Ordering::Relaxed);
    move |questions, (cache, hash), nar| {
        let mut holders = mesh.view.holders(nar);
        holders.retain(|node| connected.contains(node) && mesh.may_keep(*node, cache));
        if let Some(keeper) = round.checked_rem(holders.len()).map(|turn| holders[turn]) {
            questions.entry((keeper, cache)).or_default().push(hash);
        }
        !holders.is_empty()
    }
}

/// Returns how many promises were given.
async fn ask_all_to_promise(mesh: &Mesh, questions: Questions) -> u64 {
    let mut total = 0;
    for ((node, cache), hashes) in questions {
        for hashes in hashes.chunks(HASHES_MAX) {
            let keys: Vec<Key> = hashes.iter().map(|hash| (cache, *hash)).collect();
            mesh.last_copies.ask(&keys);
            let hashes = hashes.to_vec();
            let query = Query::Promise { cache, hashes };
            let given = match query.send(&mesh.network, node).await {
                Some(Reply::Promise(given)) if given.len() == keys.len() => given,
                Some(_) | None => vec![false; keys.len()],
            };
            let count = given.iter().filter(|given| **given).count();
            tracing::debug!(%node, asked = keys.len(), given = count, "asked for promises");
            for (key, given) in keys.into_iter().zip(given) {
                mesh.last_copies.answered(key, given.then_some(node));
            }
            total += count as u64;
        }
    }
    total
}

const LOOK_EVERY: Duration = Duration::from_secs(1);
/// Maximum check interval while no promises are obtained.
const LOOK_SELDOM: Duration = Duration::from_secs(8);
const FORGET_EVERY: Duration = Duration::from_secs(10);
/// Request rounds of a departing node.
const ROUNDS_OF_LEAVER: usize = 4;
/// Store usage, in percent of the cap, at which handover starts, and its target. Eviction starts
/// above both.
const BEGIN_PERCENT: u64 = 70;
const END_PERCENT: u64 = 60;
