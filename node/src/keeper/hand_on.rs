//! Asks other members to promise to keep last copies, so that this node may evict them or leave.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{CacheName, NarHash, StoreError, StorePathHash, TrustedKeys};
use tokio::time::sleep;

use crate::caches::Cache;
use crate::caches::local::Local;
use crate::caches::rows::each_shared;
use crate::cluster::Mesh;
use crate::cluster::last_copies::{Key, fill_percent};
use crate::cluster::query::{HASHES_MAX, Query, Reply};
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Hands bound paths over to peers when the store fills up. Runs until the mesh stops.
pub(crate) async fn find_keepers(mesh: Arc<Mesh>) {
    let (mut pause, mut looked) = (LOOK_EVERY, Instant::now());
    loop {
        sleep(pause).await;
        let is_due = looked.elapsed() >= FORGET_EVERY;
        if is_due {
            looked = Instant::now();
        }
        if !is_due && fill_percent(&mesh.local) < BEGIN_PERCENT {
            pause = LOOK_EVERY;
            continue;
        }
        let asking = Arc::clone(&mesh);
        let found = blocking(move || {
            if is_due {
                forget_bonds(&asking);
            }
            to_hand_on(&asking)
        });
        let questions = found.await.unwrap_or_else(|error| {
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
        let looking = Arc::clone(mesh);
        let bound = blocking(move || all_bound(&looking));
        let (questions, count) = bound.await.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "cannot list the promised paths");
            (Questions::new(), 0)
        });
        let is_asking = !questions.is_empty();
        let given = ask_all_to_promise(mesh, questions).await;
        unpromised = count.saturating_sub(given);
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
    let Some(id) = cache.settings.shared_as else {
        return false;
    };
    let is_bound = match mesh {
        // The cache has not been reconciled since this node rejoined.
        Some(_) if cache.settings.left.is_some() => true,
        Some(mesh) => mesh.must_keep((id, *hash)),
        // The mesh is starting.
        None => true,
    };
    is_bound && !is_upstream(local, &cache, hash)
}

/// Whether the path could be fetched again: one of the cache's upstreams signed it.
fn is_upstream(local: &Local, cache: &Cache, hash: &StorePathHash) -> bool {
    let Ok(Some(row)) = local.store.path(&cache.name, hash) else {
        return false;
    };
    let upstreams = local
        .config
        .upstreams
        .iter()
        .filter(|upstream| upstream.serves(&cache.name, cache.settings.public));
    let keys =
        TrustedKeys::new(upstreams.flat_map(|upstream| upstream.public_keys.iter().cloned()));
    let fingerprint = row.info.fingerprint(&cache.settings.store_dir);
    keys.verify(&fingerprint, &row.info.signatures).is_some()
}

/// The paths to request promises for, by peer and cache.
type Questions = BTreeMap<(NodeId, CacheId), Vec<StorePathHash>>;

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
    let usage = mesh.local.store.usage();
    let bytes = usage.pack_bytes + usage.derived_bytes;
    let cap = usage.size_cap.unwrap_or(u64::MAX);
    if bytes <= cap / 100 * BEGIN_PERCENT || mesh.is_alone() {
        return Ok(Questions::new());
    }
    let mut questions = Questions::new();
    let candidates = candidates(mesh);
    let wanted = bytes - cap / 100 * END_PERCENT;
    // A path with no candidate stays, and other paths are evicted instead.
    let evictable = mesh.local.store.evictable(wanted, |name, hash, nar| {
        if !is_bound(&mesh.local, Some(mesh), name, hash) {
            return true;
        }
        let Some(id) = shared_as(&mesh.local, name) else {
            return true;
        };
        let keeper = candidates.of(mesh, id, nar);
        if let Some(keeper) = keeper {
            questions.entry((keeper, id)).or_default().push(*hash);
        }
        keeper.is_some()
    });
    evictable.map(|_| questions)
}

/// Returns the requests for bound paths that have a candidate, and the count of all bound
/// paths.
fn all_bound(mesh: &Mesh) -> Result<(Questions, u64), StoreError> {
    let (mut questions, mut count) = (Questions::new(), 0);
    let candidates = candidates(mesh);
    each_shared(&mesh.local, |id, cache, row| {
        let hash = *row.info.path.hash();
        if is_bound(&mesh.local, Some(mesh), &cache.name, &hash) {
            count += 1;
            if let Some(keeper) = candidates.of(mesh, id, &row.info.nar_hash) {
                questions.entry((keeper, id)).or_default().push(hash);
            }
        }
        Ok(())
    })?;
    Ok((questions, count))
}

/// Starts a new round with the connected peers.
fn candidates(mesh: &Mesh) -> Candidates {
    let peers = mesh.network.peers().into_iter();
    Candidates {
        connected: peers.map(|peer| peer.node).collect(),
        round: mesh.last_copies.round.fetch_add(1, Ordering::Relaxed),
    }
}

/// How many promises were given.
async fn ask_all_to_promise(mesh: &Mesh, questions: Questions) -> u64 {
    let mut given = 0;
    for ((node, cache), hashes) in questions {
        for hashes in hashes.chunks(HASHES_MAX) {
            given += ask_to_promise(mesh, node, cache, hashes).await;
        }
    }
    given
}

async fn ask_to_promise(
    mesh: &Mesh,
    node: NodeId,
    cache: CacheId,
    hashes: &[StorePathHash],
) -> u64 {
    let keys: Vec<Key> = hashes.iter().map(|hash| (cache, *hash)).collect();
    mesh.last_copies.ask(&keys);
    let hashes = hashes.to_vec();
    let question = Query::Promise { cache, hashes }.encode();
    let answer = mesh.network.request(node, question).await.ok();
    let given = match answer.and_then(|answer| Reply::decode(&answer)) {
        Some(Reply::Promise(given)) if given.len() == keys.len() => given,
        Some(_) | None => vec![false; keys.len()],
    };
    let count = given.iter().filter(|given| **given).count();
    tracing::debug!(%node, asked = keys.len(), given = count, "asked for promises");
    for (key, given) in keys.into_iter().zip(given) {
        mesh.last_copies.answered(key, given.then_some(node));
    }
    count as u64
}

/// Peers, some of which may be asked for a promise.
struct Candidates {
    connected: BTreeSet<NodeId>,
    round: usize,
}

impl Candidates {
    /// Picks a holder of the NAR whose promise would count, rotating each round.
    fn of(&self, mesh: &Mesh, cache: CacheId, nar: &NarHash) -> Option<NodeId> {
        let mut holders = mesh.view.holders(nar);
        holders.retain(|node| self.connected.contains(node) && mesh.may_keep(*node, cache));
        let turn = self.round.checked_rem(holders.len())?;
        holders.get(turn).copied()
    }
}

fn shared_as(local: &Local, cache: &CacheName) -> Option<CacheId> {
    local.caches.find(cache.as_str())?.settings.shared_as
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
