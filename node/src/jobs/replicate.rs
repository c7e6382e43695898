//! Replicates locally pushed paths to other nodes.
//!
//! Members chosen by rendezvous hashing are asked to fetch a path until its NAR has enough announced
//! holders. New paths come from a [queue](crate::cluster::replicas). All others are found by a sweep
//! through the directory, so the work survives a restart and makes up for a member that has left.
//! A member answers when it has begun the copies, which paces the sweep.

use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::directory::ScanPage;
use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::placement::choose;
use attic_store::StorePathHash;
use futures::future::join_all;
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};

use crate::cluster::announce::Announcer;
use crate::cluster::events::ClusterEvent;
use crate::cluster::flush::flush;
use crate::cluster::peers::Peers;
use crate::cluster::query::{HASHES_MAX, Query, Reply};
use crate::cluster::view::PathKey;
use crate::download::spec::Purpose;
use crate::jobs::handover::{Requests, hand_over_all};
use crate::source::cluster_path::ClusterPaths;
use crate::sys::log::chain;
use crate::sys::task::{blocking, spawn};

/// Has other members copy paths of this node.
#[derive(Clone)]
pub(crate) struct Replicator {
    pub(crate) announcer: Arc<Announcer>,
    peers: Peers,
    /// Members that are leaving, and so neither take copies nor count as holders.
    leaving: Vec<NodeId>,
}

impl Replicator {
    pub(crate) fn new(announcer: Arc<Announcer>, peers: Peers) -> Replicator {
        Replicator {
            announcer,
            peers,
            leaving: Vec::new(),
        }
    }

    fn staying(&self) -> Vec<NodeId> {
        let mut members = self.peers.connected();
        members.retain(|node| !self.leaving.contains(node));
        members
    }

    pub(crate) async fn run(self) {
        let replicas = &self.announcer.replicas;
        let goal = Goal::Copies(self.announcer.local.config.cluster.replicas);
        let mut peers_changed = self.peers.events.subscribe(ClusterEvent::PeersChanged);
        let mut clients = Clients::default();
        let (mut sweep, mut count_at, mut pause) = (Sweep::new(), Instant::now(), RETRY_MIN);
        loop {
            let due = replicas.take_due();
            if !due.is_empty() {
                self.request_copies(due, goal).await;
                count_at = count_at.min(Instant::now() + pause);
            }
            if Instant::now() >= count_at {
                let begun = Instant::now();
                let lacking = self.announcer.blocking(count_lacking).await;
                replicas.set_lacking(lacking);
                pause = RETRY_MIN.max(begun.elapsed() * 30);
                count_at = Instant::now() + if lacking > 0 { pause } else { COUNT_EVERY };
                if lacking > 0 && sweep.is_empty() {
                    sweep.extend(self.announcer.shared().iter().map(|(id, _)| (*id, None)));
                }
            }
            if !sweep.is_empty() {
                self.sweep_page(&mut sweep, goal, &mut clients).await;
                continue;
            }
            tokio::select! {
                () = sleep_until(replicas.next_due().unwrap_or(count_at).min(count_at)) => {}
                () = replicas.added.notified() => count_at = count_at.min(Instant::now() + pause),
                () = peers_changed.next() => count_at = count_at.min(Instant::now() + PEERS_SETTLE),
            }
        }
    }

    /// Requests copies for one page. Leaves the cache for the next sweep if no member takes any.
    async fn sweep_page(&self, sweep: &mut Sweep, goal: Goal, clients: &mut Clients) {
        let Some((id, after)) = sweep.pop_front() else {
            return;
        };
        let page = self
            .announcer
            .blocking(move |it| stored_and_lacking(it, id, after))
            .await;
        let mut left = &page.paths[..];
        while !left.is_empty() {
            let has_clients = clients.are_active(self.announcer.local.metrics.client_requests());
            let (batch, rest) = left.split_at(left.len().min(if has_clients {
                YIELDING_LEN
            } else {
                HASHES_MAX
            }));
            left = rest;
            let batch = batch.iter().map(|hash| (id, *hash)).collect();
            let requested = self.request_copies(batch, goal).await;
            if !requested.is_accepted && !requested.lacking.is_empty() {
                return;
            }
            if !requested.is_all_accepted {
                sleep(BUSY_PAUSE).await;
            } else if has_clients {
                sleep(YIELDING_PAUSE).await;
            }
        }
        sweep.extend(page.next.map(|next| (id, Some(next))));
    }

    /// Asks peers to fetch the paths that have too few holders. If a peer takes none of its
    /// share, because it is full, asleep or of an older version, the next in rank is asked.
    async fn request_copies(&self, mut due: Vec<PathKey>, goal: Goal) -> Requested {
        let mut declined = BTreeSet::new();
        loop {
            let (connected, without) = (self.staying(), declined.clone());
            let planning = self
                .announcer
                .blocking(move |it| plan(it, &connected, due, goal, &without));
            let (plan, lacking) = planning.await;
            let asked: usize = plan.values().map(Vec::len).sum();
            let ask = |(to, hashes)| async move { (to, self.request_hold(to, hashes).await) };
            let mut answers = join_all(plan.into_iter().map(ask)).await;
            let is_accepted = !answers.is_empty();
            let accepted: usize = answers.iter().map(|(_, count)| *count as usize).sum();
            answers.retain(|(_, accepted)| *accepted == 0);
            if answers.is_empty() {
                return Requested {
                    lacking,
                    is_accepted,
                    is_all_accepted: accepted >= asked,
                };
            }
            declined.extend(answers.into_iter().map(|(to, _)| to));
            due = lacking;
        }
    }

    /// Returns how many of the paths the peer has or fetches.
    async fn request_hold(
        &self,
        (node, cache): (NodeId, CacheId),
        hashes: Vec<StorePathHash>,
    ) -> u32 {
        let mut total = 0;
        for hashes in hashes.chunks(HASHES_MAX) {
            let hashes = hashes.to_vec();
            let query = Query::Hold { cache, hashes };
            let Some(Reply::Hold { accepted }) = query.send(&self.peers.network, node).await else {
                break;
            };
            tracing::debug!(%node, accepted, "asked for copies");
            total = accepted.saturating_add(total);
        }
        total
    }

    /// Replicates the NARs that no staying member holds, within a time limit.
    ///
    /// Members that leave together would count on each other, so they are asked before and after. One
    /// that begins to leave later knows of its copies by then, and hands them on.
    pub(crate) async fn hand_over(mut self) -> HandOver {
        let (started, mut outcome) = (Instant::now(), HandOver::default());
        self.leaving = self.find_leaving().await;
        loop {
            let counted_on = self.staying();
            let round = self.hand_over_once(started).await;
            (outcome.handed_off, outcome.left) =
                (outcome.handed_off.max(round.handed_off), round.left);
            self.leaving = self.find_leaving().await;
            let staying = self.staying();
            if counted_on.iter().all(|node| staying.contains(node)) {
                break;
            }
        }
        let unpromised = hand_over_all(&self.announcer, &self.peers).await;
        if unpromised > 0 {
            tracing::warn!(
                paths = unpromised,
                "no member promised to keep paths that are not durable"
            );
        }

        outcome
    }

    async fn find_leaving(&self) -> Vec<NodeId> {
        let ask = |node| async move {
            let reply = timeout(ANSWER_MAX, Query::IsLeaving.send(&self.peers.network, node)).await;
            (reply == Ok(Some(Reply::IsLeaving(true))) || self.peers.view.left_at(node).is_some())
                .then_some(node)
        };
        let replies = join_all(self.peers.connected().into_iter().map(ask)).await;
        replies.into_iter().flatten().collect()
    }

    async fn hand_over_once(&self, started: Instant) -> HandOver {
        let connected = self.staying();
        let sole = self
            .announcer
            .blocking(move |it| it.sole_holdings(&connected));
        let sole = sole.await.unwrap_or_else(|error| {
            tracing::error!(
                cause = chain(&error),
                "cannot list the paths that only this node holds"
            );
            Vec::new()
        });
        let mut left = sole.clone();
        while !left.is_empty() && started.elapsed() < HAND_OVER_MAX {
            // Read before the directory: a path that is announced in between leaves the outbox.
            let is_all_announced = self.announcer.noted() == 0;
            let view = self.announcer.view.clone();
            let is_announced = move |(cache, hash): &PathKey| view.path(*cache, hash).is_some();
            let (announced, unannounced) =
                blocking(|| left.into_iter().partition(is_announced)).await;
            left = self
                .request_copies(announced, Goal::ConnectedHolder)
                .await
                .lacking;
            let nothing_moves = left.is_empty() && is_all_announced;
            left.extend(unannounced);
            if nothing_moves || self.staying().is_empty() {
                break;
            }
            sleep(HAND_OVER_PAUSE).await;
        }
        HandOver {
            handed_off: (sole.len() - left.len()) as u64,
            left: left.len() as u64,
        }
    }

    /// Before a stop: sends pending announcements, and has peers copy the pushes that are nowhere else
    /// yet.
    pub(crate) async fn hand_over_pushes(&self) {
        let _ = timeout(STOP_MAX, async {
            flush(&self.announcer, &self.peers).await;
            self.copy_sole_pushes().await;
        })
        .await;
    }

    /// Warns of the pushed paths that are neither on a peer nor in the bucket.
    pub(crate) async fn warn_of_sole_pushes(&self) {
        let mut paths = self.announcer.blocking(sole_pushes).await.len() as u64;
        if paths >= SOLE_MAX as u64 {
            paths = paths.max(self.announcer.replicas.lacking().paths);
        }
        if paths > 0 {
            tracing::warn!(
                paths,
                "pushed paths are stored only on this node: other members cannot fetch them until it is back"
            );
        }
    }

    /// Returns when the copies are made, or no peer takes the rest.
    async fn copy_sole_pushes(&self) {
        let find = || self.announcer.blocking(sole_pushes);
        while !self.peers.network.peers().is_empty()
            && self
                .request_copies(find().await, Goal::Copies(2))
                .await
                .is_accepted
        {
            sleep(STOP_PAUSE).await;
        }
    }
}

/// The caches that a sweep has not finished, each with the path after which it goes on.
type Sweep = VecDeque<(CacheId, Option<StorePathHash>)>;

/// Tells from the count of their requests whether clients use the node.
#[derive(Default)]
struct Clients {
    requests: u64,
    active_until: Option<Instant>,
}

impl Clients {
    fn are_active(&mut self, requests: u64) -> bool {
        if std::mem::replace(&mut self.requests, requests) != requests {
            self.active_until = Some(Instant::now() + Duration::from_secs(1));
        }
        self.active_until
            .is_some_and(|until| Instant::now() < until)
    }
}

/// When a path needs no more copies.
#[derive(Clone, Copy)]
enum Goal {
    /// This many members hold it, this node included.
    Copies(usize),
    /// A connected member holds it. One that is away may never come back.
    ConnectedHolder,
}

/// The outcome of asking for copies. The directory shows later whether they were made.
struct Requested {
    /// The paths that have too few holders.
    lacking: Vec<PathKey>,
    /// Whether a peer is fetching any of them.
    is_accepted: bool,
    is_all_accepted: bool,
}

#[derive(Default)]
pub(crate) struct HandOver {
    /// NARs that another member now holds.
    pub(crate) handed_off: u64,
    /// NARs that no connected member holds.
    pub(crate) left: u64,
}

fn plan(
    announcer: &Announcer,
    connected: &[NodeId],
    due: Vec<PathKey>,
    goal: Goal,
    declined: &BTreeSet<(NodeId, CacheId)>,
) -> (Requests, Vec<PathKey>) {
    let (mut plan, mut lacking) = (Requests::new(), BTreeSet::new());

    for (cache, hash) in due {
        let Some(record) = announcer.view.unverified_path(cache, &hash) else {
            // The path was removed, unless its record is still waiting for the log.
            if announcer.is_noted_by_itself(cache, &hash) {
                lacking.insert((cache, hash));
            }
            continue;
        };
        let holders = announcer.view.holders(&record.info.nar_hash);
        let missing = match goal {
            Goal::Copies(count) => count.saturating_sub(1 + holders.len()),
            Goal::ConnectedHolder => {
                usize::from(!holders.iter().any(|node| connected.contains(node)))
            }
        };
        if missing == 0 {
            continue;
        }
        let may = |node: &NodeId| {
            !holders.contains(node)
                && !declined.contains(&(*node, cache))
                && announcer.view.may_read(*node, cache)
        };
        let candidates = connected.iter().copied().filter(may);
        lacking.insert((cache, hash));
        for node in choose(record.info.nar_hash.as_bytes(), candidates, missing) {
            plan.entry((node, cache)).or_default().push(hash);
        }
    }
    (plan, lacking.into_iter().collect())
}

fn count_lacking(announcer: &Announcer) -> u64 {
    let copies = announcer.local.config.cluster.replicas;
    announcer.view.all_lacking_copies(copies).count() as u64
}

/// Leaves evicted paths out: the directory learns of an eviction only at the next start.
fn stored_and_lacking(
    announcer: &Announcer,
    id: CacheId,
    after: Option<StorePathHash>,
) -> ScanPage {
    let Some(cache) = announcer.local.caches.find_shared(&id) else {
        return ScanPage::default();
    };
    let (store, copies) = (
        &announcer.local.store,
        announcer.local.config.cluster.replicas,
    );
    let mut page = announcer.view.lacking_copies(id, copies, after);
    page.paths
        .retain(|hash| matches!(store.path(&cache.name, hash), Ok(Some(_))));
    page
}

/// The paths pushed here that should have a copy, and have none on a peer or in the bucket. Of a
/// long backlog, only the beginning.
fn sole_pushes(announcer: &Announcer) -> Vec<PathKey> {
    if announcer.local.config.cluster.replicas < 2 || announcer.view.is_only_member() {
        return Vec::new();
    }
    let mut pending = BTreeSet::from_iter(announcer.replicas.queued());
    let lacking = announcer.view.all_lacking_copies(2);
    let lacking = lacking.filter(|(cache, hash)| !announcer.view.is_durable(*cache, *hash));
    pending.extend(lacking.take(SOLE_MAX));
    pending.extend(announcer.noted_paths());
    // The local row is much quicker to read than a record, whose signature is checked.
    let is_sole = |&(cache, hash): &PathKey| {
        let local = announcer.local.caches.find_shared(&cache);
        let row = local.and_then(|local| announcer.local.store.path(&local.name, &hash).ok()?);
        row.is_some_and(|row| announcer.view.holders(&row.info.nar_hash).is_empty())
            && !announcer.view.is_durable(cache, hash)
    };
    pending.into_iter().filter(is_sole).collect()
}

/// Begins to hold paths that another node pushed; returns how many. Waits briefly for earlier copies
/// to make room.
pub(crate) async fn fetch_copies(
    paths: &Arc<ClusterPaths>,
    id: CacheId,
    hashes: &[StorePathHash],
) -> u32 {
    let local = &paths.announcer.local;
    let Some(cache) = local.caches.find_shared(&id) else {
        return 0;
    };
    let (mut accepted, deadline) = (0, Instant::now() + ROOM_WAIT_MAX);
    for hash in hashes {
        if let Ok(Some(_)) = local.store.path(&cache.name, hash) {
            accepted += 1;
        } else if let Some(record) = paths.finder.path(id, *hash).await
            && let nar = paths.nar(&cache, record)
            && paths.downloads.can_keep(&nar.spec()).await
        {
            let permit = Arc::clone(&paths.copies).acquire_owned();
            let Ok(permit) = timeout_at(deadline, permit).await else {
                break;
            };
            let Ok(handle) = paths.downloads.start_spooled(nar, Purpose::Copy) else {
                break;
            };
            accepted += 1;
            spawn(async move {
                // The download logs a failure.
                let _ = handle.stored().await;
                drop(permit);
            });
        }
    }
    accepted
}

/// How long a node that leaves waits for others to take over.
const HAND_OVER_MAX: Duration = Duration::from_secs(30);
const ANSWER_MAX: Duration = Duration::from_secs(3);
const HAND_OVER_PAUSE: Duration = Duration::from_millis(250);
/// How long a node that stops waits for copies. By default, launchd kills a service after 20 s.
const STOP_MAX: Duration = Duration::from_secs(10);
const STOP_PAUSE: Duration = Duration::from_millis(100);
/// Paths that a node that stops looks at.
const SOLE_MAX: usize = 4096;
/// Time allowed for a copy before the request is repeated.
const RETRY_MIN: Duration = Duration::from_secs(10);
/// While nothing lacks copies and nothing changes.
const COUNT_EVERY: Duration = Duration::from_secs(10 * 60);
/// Time for a new member to fetch the logs.
const PEERS_SETTLE: Duration = Duration::from_secs(1);
/// While clients use the node, a sweep asks for so many copies after each pause.
const YIELDING_LEN: usize = 4;
const YIELDING_PAUSE: Duration = Duration::from_millis(30);
/// Members of earlier versions refuse at once what they have no room for.
const BUSY_PAUSE: Duration = Duration::from_millis(250);
/// Well below the time limit of the request.
const ROOM_WAIT_MAX: Duration = Duration::from_secs(2);
