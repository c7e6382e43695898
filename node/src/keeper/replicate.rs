//! Replicates locally pushed paths to other nodes.
//!
//! Each path announced here stays queued until its NAR has enough announced holders. Until then,
//! members chosen by rendezvous hashing are asked to fetch it. The queue is in memory and is
//! rebuilt from the announced paths at startup.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::choose;
use attic_p2p::wire::Priority;
use attic_store::StorePathHash;
use futures::future::join_all;
use tokio::time::{sleep, timeout};

use crate::bucket::backlog::Key;
use crate::cluster::Mesh;
use crate::cluster::query::{HASHES_MAX, Query, Reply};
use crate::keeper::hand_on::{Questions, hand_bonds_over};
use crate::sys::log::chain;
use crate::sys::task::{blocking, spawn};

/// Replicates queued paths until the mesh stops.
pub(crate) async fn replicate(mesh: Arc<Mesh>) {
    let wanted = mesh.local.config.cluster.replicas;
    loop {
        let due = mesh.replicas.take_due();
        if due.is_empty() {
            let _ = timeout(LOOK_EVERY, mesh.replicas.news.notified()).await;
            continue;
        }
        let lacking = request_copies(&mesh, due, Wanted::Copies(wanted))
            .await
            .lacking;
        mesh.replicas.put_back(lacking);
    }
}

/// When a path needs no more copies.
#[derive(Clone, Copy)]
enum Wanted {
    /// This many members hold it, this node included.
    Copies(usize),
    /// A connected member holds it. One that is away may never come back.
    ConnectedHolder,
}

/// The outcome of asking for copies. The directory shows later whether they were made.
struct Requested {
    /// The paths that have too few holders.
    lacking: Vec<Key>,
    /// Whether a peer is fetching any of them.
    is_accepted: bool,
}

/// Asks peers to fetch the paths that have too few holders. If a peer takes none of its
/// share, because it is full, asleep or of an older version, the next in rank is asked.
async fn request_copies(mesh: &Arc<Mesh>, mut due: Vec<Key>, wanted: Wanted) -> Requested {
    let mut declined = BTreeSet::new();
    loop {
        let without = declined.clone();
        let planning = mesh.blocking(move |mesh| plan(mesh, due, wanted, &without));
        let (plan, lacking) = planning.await;
        let ask = |(to, hashes)| async move { (to, ask_to_hold(mesh, to, hashes).await) };
        let mut answers = join_all(plan.into_iter().map(ask)).await;
        let is_accepted = !answers.is_empty();
        answers.retain(|(_, accepted)| *accepted == 0);
        if answers.is_empty() {
            return Requested {
                lacking,
                is_accepted,
            };
        }
        declined.extend(answers.into_iter().map(|(to, _)| to));
        due = lacking;
    }
}

/// Returns how many of the paths the peer has or fetches.
async fn ask_to_hold(
    mesh: &Mesh,
    (node, cache): (NodeId, CacheId),
    hashes: Vec<StorePathHash>,
) -> u32 {
    let mut total = 0;
    for hashes in hashes.chunks(HASHES_MAX) {
        let hashes = hashes.to_vec();
        let query = Query::Hold { cache, hashes };
        let Some(Reply::Hold { accepted }) = query.send(&mesh.network, node).await else {
            break;
        };
        tracing::debug!(%node, accepted, "asked for copies");
        total = accepted.saturating_add(total);
    }
    total
}

pub(crate) struct HandOver {
    /// NARs that another member now holds.
    pub(crate) handed_off: u64,
    /// NARs that no connected member holds.
    pub(crate) left: u64,
}

fn plan(
    mesh: &Mesh,
    due: Vec<Key>,
    wanted: Wanted,
    declined: &BTreeSet<(NodeId, CacheId)>,
) -> (Questions, Vec<Key>) {
    let (mut plan, mut lacking) = (Questions::new(), BTreeSet::new());
    let connected = mesh.finder.connected();
    for (cache, hash) in due {
        let Some(record) = mesh.view.path(cache, &hash) else {
            // The path was removed, unless its record is still waiting for the log.
            if mesh.announcer.is_noted_by_itself(cache, &hash) {
                lacking.insert((cache, hash));
            }
            continue;
        };
        let holders = mesh.view.holders(&record.info.nar_hash);
        let missing = match wanted {
            Wanted::Copies(count) => count.saturating_sub(1 + holders.len()),
            Wanted::ConnectedHolder => {
                usize::from(!holders.iter().any(|node| connected.contains(node)))
            }
        };
        if missing == 0 {
            continue;
        }
        let may = |node: &NodeId| {
            !holders.contains(node)
                && !declined.contains(&(*node, cache))
                && mesh.view.may_read(*node, cache)
        };
        let candidates = connected.iter().copied().filter(may);
        lacking.insert((cache, hash));
        for node in choose(record.info.nar_hash.as_bytes(), candidates, missing) {
            plan.entry((node, cache)).or_default().push(hash);
        }
    }
    (plan, lacking.into_iter().collect())
}

/// Replicates the NARs that no connected member holds, within a time limit.
pub(crate) async fn hand_over(mesh: &Arc<Mesh>) -> HandOver {
    let sole = mesh.blocking(|mesh| mesh.announcer.sole_holdings(&mesh.finder.connected()));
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
        // Read before the directory: a path that is announced in between leaves the outbox.
        let is_all_announced = mesh.announcer.noted() == 0;
        let view = mesh.view.clone();
        let is_announced = move |(cache, hash): &Key| view.path(*cache, hash).is_some();
        let (announced, unannounced) = blocking(|| left.into_iter().partition(is_announced)).await;
        left = request_copies(mesh, announced, Wanted::ConnectedHolder)
            .await
            .lacking;
        let nothing_moves = left.is_empty() && is_all_announced;
        left.extend(unannounced);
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

/// Before a stop: sends pending announcements, has peers copy the pushes that are nowhere else yet,
/// and finishes the bucket's journal. Warns of the paths that are left.
pub(crate) async fn hand_over_pushes(mesh: &Arc<Mesh>) {
    let _ = timeout(STOP_MAX, async {
        mesh.flush().await;
        copy_sole_pushes(mesh).await;
    })
    .await;
    if mesh.is_writing_behind() {
        mesh.backlog.finish().await;
    }
    let paths = mesh.blocking(sole_pushes).await.len();
    if paths > 0 {
        tracing::warn!(
            paths,
            "pushed paths are stored only on this node: other members cannot fetch them until it is back"
        );
    }
}

/// Returns when the copies are made, or no peer takes the rest.
async fn copy_sole_pushes(mesh: &Arc<Mesh>) {
    let find = || mesh.blocking(sole_pushes);
    while !mesh.network.peers().is_empty()
        && request_copies(mesh, find().await, Wanted::Copies(2))
            .await
            .is_accepted
    {
        sleep(STOP_PAUSE).await;
    }
}

/// The paths pushed here that should have a copy, and have none on a peer or in the bucket.
fn sole_pushes(mesh: &Mesh) -> Vec<Key> {
    if mesh.local.config.cluster.replicas < 2 || mesh.view.is_only_member() {
        return Vec::new();
    }
    let mut pending = mesh.replicas.pending();
    pending.extend(mesh.announcer.noted_paths());
    // The local row is much quicker to read than a record, whose signature is checked.
    let is_sole = |&(cache, hash): &Key| {
        let local = mesh.local.caches.find_shared(&cache);
        let row = local.and_then(|local| mesh.local.store.path(&local.name, &hash).ok()?);
        row.is_some_and(|row| mesh.view.holders(&row.info.nar_hash).is_empty())
            && !mesh.view.is_durable(cache, hash)
    };
    pending.into_iter().filter(is_sole).collect()
}

/// Begins to hold paths that another node pushed; returns how many.
pub(crate) async fn fetch_copies(mesh: &Arc<Mesh>, id: CacheId, hashes: &[StorePathHash]) -> u32 {
    let Some(local) = mesh.local.caches.find_shared(&id) else {
        return 0;
    };
    let mut accepted = 0;
    for hash in hashes {
        if let Ok(Some(_)) = mesh.local.store.path(&local.name, hash) {
            accepted += 1;
        } else if let Some(record) = mesh.finder.path(id, *hash).await
            && mesh.has_room_for(&record).await
        {
            let Ok(flight) = mesh.fetch(record, Priority::Background) else {
                break;
            };
            accepted += 1;
            // Ends with the flight. Background flights are bounded.
            spawn(async move {
                if let Err(error) = flight.landed().await {
                    tracing::debug!(%error, "a copy was not made");
                }
            });
        }
    }
    accepted
}

/// How long a node that leaves waits for others to take over.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);
const HAND_OVER_PAUSE: Duration = Duration::from_millis(250);
/// How long a node that stops waits for copies. By default, launchd kills a service after 20 s.
const STOP_MAX: Duration = Duration::from_secs(10);
const STOP_PAUSE: Duration = Duration::from_millis(100);
/// Poll interval of the queue.
const LOOK_EVERY: Duration = Duration::from_secs(1);
