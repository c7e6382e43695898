//! Replicates locally pushed paths to other nodes.
//!
//! Each path announced here stays queued until its NAR has enough announced holders. Until then,
//! members chosen by rendezvous hashing are asked to fetch it. The queue is in memory and is
//! rebuilt from the announced paths at startup.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::choose;
use attic_p2p::wire::Priority;
use attic_store::StorePathHash;
use tokio::time::{sleep, timeout};

use crate::cluster::Mesh;
use crate::cluster::query::{HASHES_MAX, Query, Reply};
use crate::cluster::replicas::Key;
use crate::keeper::hand_on::hand_bonds_over;
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// Replicates queued paths until the mesh stops.
pub(crate) async fn replicate(mesh: Arc<Mesh>) {
    let wanted = mesh.local.config.mesh.replicas;
    loop {
        let due = mesh.replicas.take_due();
        if due.is_empty() {
            let _ = timeout(LOOK_EVERY, mesh.replicas.news.notified()).await;
            continue;
        }
        let looking = Arc::clone(&mesh);
        let plan = blocking(move || lacking(&looking, due, wanted)).await;
        let mut lacking = Vec::new();
        for ((node, cache), hashes) in plan {
            lacking.extend(hashes.iter().map(|hash| (cache, *hash)));
            if let Some(node) = node {
                let question = Query::Hold { cache, hashes }.encode();
                // The directory shows later whether the copy was made.
                let answer = mesh.network.request(node, question).await;
                let accepted = answer.ok().and_then(|bytes| Reply::decode(&bytes));
                tracing::debug!(%node, ?accepted, "asked for copies");
            }
        }
        lacking.sort();
        lacking.dedup();
        mesh.replicas.put_back(lacking);
    }
}

/// Paths to replicate, by target node and cache. The node is `None` if there is no candidate.
type Plan = BTreeMap<(Option<NodeId>, CacheId), Vec<StorePathHash>>;

/// The result of a handover.
pub(crate) struct HandOver {
    /// NARs that another member now holds.
    pub(crate) handed_off: u64,
    /// NARs with no other announced holder.
    pub(crate) left: u64,
}

struct HandOverPlan {
    lacking: Plan,
    /// Paths that are not announced.
    unsaid: Vec<Key>,
}

impl HandOverPlan {
    /// The distinct paths that have no other holder yet.
    fn left(&self) -> Vec<Key> {
        let lacking = self.lacking.iter();
        let lacking =
            lacking.flat_map(|((_, cache), hashes)| hashes.iter().map(|hash| (*cache, *hash)));
        let left: BTreeSet<Key> = lacking.chain(self.unsaid.iter().copied()).collect();
        left.into_iter().collect()
    }
}

fn lacking(mesh: &Mesh, due: Vec<Key>, wanted: usize) -> Plan {
    let mut plan = Plan::new();
    let connected: Vec<NodeId> = mesh
        .network
        .peers()
        .into_iter()
        .map(|peer| peer.node)
        .collect();
    for (cache, hash) in due {
        let Some(record) = mesh.view.path(cache, &hash) else {
            // Removed or not yet announced. Announcing the path queues it again.
            continue;
        };
        let holders = mesh.view.holders(&record.info.nar_hash);
        let missing = wanted.saturating_sub(1 + holders.len());
        if missing == 0 {
            continue;
        }
        let may = |node: &NodeId| !holders.contains(node) && mesh.view.may_read(*node, cache);
        let candidates = connected.iter().copied().filter(may);
        let chosen = choose(record.info.nar_hash.as_bytes(), candidates, missing);
        if chosen.is_empty() {
            plan.entry((None, cache)).or_default().push(hash);
        }
        for node in chosen {
            plan.entry((Some(node), cache)).or_default().push(hash);
        }
    }
    plan
}

/// Replicates the NARs that only this node holds, within a time limit. Returns how many found
/// another holder and how many did not.
pub(crate) async fn hand_over(mesh: &Arc<Mesh>) -> HandOver {
    let looking = Arc::clone(mesh);
    let sole = blocking(move || looking.announcer.sole_holdings());
    let sole = sole.await.unwrap_or_else(|error| {
        tracing::error!(
            cause = chain(&error),
            "cannot list the paths that only this node holds"
        );
        Vec::new()
    });
    let mut left = sole.clone();
    let started = Instant::now();
    while !left.is_empty() && started.elapsed() < HAND_OVER_MAX {
        let (looking, due) = (Arc::clone(mesh), left);
        let plan = blocking(move || plan_hand_over(&looking, due)).await;
        left = plan.left();
        for ((node, cache), hashes) in plan.lacking {
            let Some(node) = node else {
                continue;
            };
            for hashes in hashes.chunks(HASHES_MAX) {
                let hashes = hashes.to_vec();
                let question = Query::Hold { cache, hashes }.encode();
                // The next round checks the outcome.
                let _ = mesh.network.request(node, question).await;
            }
        }
        let nothing_moves = left.len() == plan.unsaid.len() && mesh.announcer.noted() == 0;
        if nothing_moves || mesh.network.peers().is_empty() {
            break;
        }
        sleep(HAND_OVER_PAUSE).await;
    }
    let unpromised = hand_bonds_over(mesh).await;
    if unpromised > 0 {
        tracing::warn!(
            paths = unpromised,
            "no member promised to keep paths that are not durable"
        );
    }
    HandOver {
        handed_off: (sole.len() - left.len()) as u64,
        left: left.len() as u64,
    }
}

/// Assigns the `due` paths to peers. Unannounced paths cannot be assigned.
fn plan_hand_over(mesh: &Mesh, due: Vec<Key>) -> HandOverPlan {
    let is_announced = |(cache, hash): &Key| mesh.view.path(*cache, hash).is_some();
    let (said, unsaid) = due.into_iter().partition(is_announced);
    // Two holders: this one, which leaves, and another.
    let lacking = lacking(mesh, said, 2);
    HandOverPlan { lacking, unsaid }
}

/// Begins to hold paths that another node pushed; returns how many.
pub(crate) async fn fetch_copies(
    mesh: &Arc<Mesh>,
    cache: CacheId,
    hashes: &[StorePathHash],
) -> u32 {
    let Some(local) = mesh.local.caches.find_shared(&cache) else {
        return 0;
    };
    let mut accepted = 0;
    for hash in hashes {
        let here = mesh.local.store.path(&local.name, hash);
        if matches!(here, Ok(Some(_))) {
            accepted += 1;
            continue;
        }
        let Some(record) = mesh.finder.path(cache, *hash).await else {
            continue;
        };
        if !mesh.has_room_for(&record).await {
            continue;
        }
        let Ok(flight) = mesh.fetch(record, Priority::Background) else {
            break;
        };
        accepted += 1;
        // Ends with the flight. Background flights are bounded.
        tokio::spawn(async move {
            if let Err(error) = flight.landed().await {
                tracing::debug!(%error, "a copy was not made");
            }
        });
    }
    accepted
}

/// How long a node that leaves waits for others to take over.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);
const HAND_OVER_PAUSE: Duration = Duration::from_millis(250);
/// Poll interval of the queue.
const LOOK_EVERY: Duration = Duration::from_secs(1);
