//! Asks other members to promise to keep last copies, so that this node may evict them or leave.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{CacheName, NarHash, StoreError, StorePathHash, TrustedKeys};
use tokio::time::sleep;

use crate::caches::Cache;
use crate::cluster::announce::Announcer;
use crate::cluster::eviction::{bytes_above, fill_percent, is_alone, may_promise, must_keep};
use crate::cluster::last_copies::LastCopies;
use crate::cluster::peers::Peers;
use crate::cluster::query::{HASHES_MAX, Query, Reply};
use crate::cluster::view::PathKey;
use crate::local::Local;
use crate::local::rows::each_shared;
use crate::sys::clock::until_next_second;
use crate::sys::log::chain;

/// Hands last copies over to peers when the store fills up.
pub(crate) async fn hand_over_when_full(announcer: Arc<Announcer>, peers: Peers) {
    let (mut pause, mut looked) = (LOOK_EVERY, Instant::now());
    loop {
        sleep(pause).await;
        if looked.elapsed() >= FORGET_EVERY {
            looked = Instant::now();
            announcer.blocking(forget_obsolete).await;
        } else if fill_percent(&announcer.local) < BEGIN_PERCENT {
            pause = until_next_second();
            continue;
        }
        let connected = peers.connected();
        let find = move |it: &Announcer| due_for_eviction(it, connected);
        let requests = announcer.blocking(find).await.unwrap_or_else(|error| {
            tracing::error!(
                cause = chain(&error),
                "cannot determine which paths may be evicted"
            );
            Requests::new()
        });
        pause = match request_promises(&announcer.last_copies, &peers, requests).await {
            0 => (2 * pause).clamp(LOOK_EVERY, LOOK_SELDOM),
            _ => LOOK_EVERY,
        };
    }
}

/// Requests promises for all last copies before leaving the cluster. Returns the number left
/// without one.
pub(crate) async fn hand_over_all(announcer: &Arc<Announcer>, peers: &Peers) -> u64 {
    let mut unpromised = 0;
    for _ in 0..LEAVE_ROUNDS {
        let connected = peers.connected();
        let find = move |it: &Announcer| all_last_copies(it, connected);
        let (requests, count) = announcer.blocking(find).await.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "cannot list the promised paths");
            (Requests::new(), 0)
        });
        let is_asking = !requests.is_empty();
        unpromised =
            count.saturating_sub(request_promises(&announcer.last_copies, peers, requests).await);
        if unpromised == 0 || !is_asking {
            break;
        }
    }
    unpromised
}

/// Whether a path must not be evicted from this node. True when in doubt.
pub(crate) fn must_stay(
    local: &Local,
    announcer: Option<&Announcer>,
    cache: &CacheName,
    hash: &StorePathHash,
) -> bool {
    let Some(cache) = local.caches.find(cache.as_str()) else {
        return false;
    };
    // The cluster may be starting, or the cache not be reconciled since this node rejoined.
    let announcer = announcer.filter(|_| cache.settings.left.is_none());
    let is_last = |id| announcer.is_none_or(|announcer| must_keep(announcer, (id, *hash)));
    cache.settings.shared_as.is_some_and(is_last) && !is_upstream(local, &cache, hash)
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
pub(super) type Requests = BTreeMap<(NodeId, CacheId), Vec<StorePathHash>>;

fn forget_obsolete(announcer: &Announcer) {
    let is_gone = |(cache, hash): &PathKey| {
        let local = announcer.local.caches.find_shared(cache);
        local.is_none_or(|local| matches!(announcer.local.store.path(&local.name, hash), Ok(None)))
    };
    let is_over = |key: &PathKey| {
        let (cache, hash) = *key;
        // A missing record is not enough: the end of a log may be missing.
        let was_removed = || announcer.view.removal_reason(cache, &hash).is_some();
        is_gone(key) || announcer.view.is_durable(cache, hash) || was_removed()
    };
    announcer.last_copies.forget(is_over, is_gone);
}

/// Last copies that are due for eviction, each with a holder to ask for a promise.
fn due_for_eviction(announcer: &Announcer, connected: Vec<NodeId>) -> Result<Requests, StoreError> {
    let (store, mut requests) = (&announcer.local.store, Requests::new());
    if bytes_above(store, BEGIN_PERCENT) == 0 || is_alone(announcer) {
        return Ok(requests);
    }
    let assign = new_round(announcer, connected);
    // A path with no candidate stays, and other paths are evicted instead.
    store.evictable(bytes_above(store, END_PERCENT), |name, hash, nar| {
        let id = || {
            announcer
                .local
                .caches
                .find(name.as_str())?
                .settings
                .shared_as
        };
        !must_stay(&announcer.local, Some(announcer), name, hash)
            || id().is_none_or(|id| assign(&mut requests, (id, *hash), nar))
    })?;
    Ok(requests)
}

/// The requests for last copies that have a candidate, and the count of all last copies.
fn all_last_copies(
    announcer: &Announcer,
    connected: Vec<NodeId>,
) -> Result<(Requests, u64), StoreError> {
    let (mut requests, mut count) = (Requests::new(), 0);
    let assign = new_round(announcer, connected);
    each_shared(&announcer.local, |id, cache, row| {
        let hash = *row.info.path.hash();
        if must_stay(&announcer.local, Some(announcer), &cache.name, &hash) {
            count += 1;
            assign(&mut requests, (id, hash), &row.info.nar_hash);
        }
        Ok(())
    })?;
    Ok((requests, count))
}

/// Returns a function that assigns a path to a connected holder whose promise would count, if there
/// is one. The choice rotates with each round.
fn new_round(
    announcer: &Announcer,
    connected: Vec<NodeId>,
) -> impl Fn(&mut Requests, PathKey, &NarHash) -> bool {
    let round = announcer.last_copies.round.fetch_add(1, Ordering::Relaxed);
    move |requests, (cache, hash), nar| {
        let mut holders = announcer.view.holders(nar);
        holders.retain(|node| connected.contains(node) && may_promise(announcer, *node, cache));
        if let Some(holder) = round.checked_rem(holders.len()).map(|turn| holders[turn]) {
            requests.entry((holder, cache)).or_default().push(hash);
        }
        !holders.is_empty()
    }
}

/// Returns how many promises were given.
async fn request_promises(last_copies: &LastCopies, peers: &Peers, requests: Requests) -> u64 {
    let mut total = 0;
    for ((node, cache), hashes) in requests {
        for hashes in hashes.chunks(HASHES_MAX) {
            let keys: Vec<PathKey> = hashes.iter().map(|hash| (cache, *hash)).collect();
            last_copies.requested(&keys);
            let hashes = hashes.to_vec();
            let query = Query::Promise { cache, hashes };
            let given = match query.send(&peers.network, node).await {
                Some(Reply::Promise(given)) if given.len() == keys.len() => given,
                Some(_) | None => vec![false; keys.len()],
            };
            let count = given.iter().filter(|given| **given).count();
            tracing::debug!(%node, asked = keys.len(), given = count, "asked for promises");
            for (key, given) in keys.into_iter().zip(given) {
                last_copies.responded(key, given.then_some(node));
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
const LEAVE_ROUNDS: usize = 4;
/// Store usage, in percent of the cap, at which handover starts, and its target. Eviction starts
/// above both.
const BEGIN_PERCENT: u64 = 70;
const END_PERCENT: u64 = 60;
