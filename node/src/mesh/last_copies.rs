//! Prevents the eviction of a path's last copy.
//!
//! The node that received a push keeps the path until the bucket has it, another node promises to
//! keep it, or its signature shows that an upstream has it. A copy fetched for a client or for
//! `mesh.replicas` may be evicted. This module applies the rules of [`attic_p2p::promise`] to the
//! store, the logs and the peers:
//!
//! - Only holders with write access are asked, since they could remove the path anyway.
//! - A node promises only complete paths, and only while its store is not nearly full. Promises are
//!   persisted and bind until the path is durable, known to be removed, or evicted after another
//!   node's promise.
//! - A promise is void if its node is no longer a member or an announced holder.
//! - A departing node requests promises for every path that it is bound to keep.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_p2p::promise::Bond;
use attic_store::{CacheName, NarHash, StoreError, StorePathHash};
use parking_lot::Mutex;
use tokio::time::sleep;

use crate::app::App;
use crate::caches::Cache;
use crate::mesh::Mesh;
use crate::mesh::announce::each_shared;
use crate::mesh::outbox::Outbox;
use crate::mesh::query::{HASHES_MAX, Query, Reply};
use crate::sys::log::chain;
use crate::sys::task::blocking;

/// A path of a cache.
type Key = (CacheId, StorePathHash);

/// This node's promises and the paths it is handing over.
pub(crate) struct LastCopies {
    state: Mutex<State>,
    /// Request round, used to rotate through holders.
    round: AtomicUsize,
}

struct State {
    promised: Outbox,
    /// Paths being handed over.
    leaving: BTreeMap<Key, Bond>,
    /// Promises given since the last sweep for obsolete ones began.
    renewed: BTreeSet<Key>,
}

impl State {
    fn bond(&self, key: &Key) -> Bond {
        let leaving = self.leaving.get(key).copied();
        leaving.unwrap_or_else(|| Bond::restored(self.promised.contains(key.0, &key.1)))
    }

    /// Stores a bond's handover state. `promised` is not updated.
    fn set(&mut self, key: Key, bond: Bond) {
        match bond.is_leaving() {
            true => drop(self.leaving.insert(key, bond)),
            false => drop(self.leaving.remove(&key)),
        }
    }
}

impl LastCopies {
    /// Loads the saved promises.
    pub(crate) fn open(path: &Path) -> io::Result<LastCopies> {
        let state = State {
            promised: Outbox::open(path, 0)?,
            leaving: BTreeMap::new(),
            renewed: BTreeSet::new(),
        };
        Ok(LastCopies {
            state: Mutex::new(state),
            round: AtomicUsize::new(0),
        })
    }

    fn bond(&self, key: &Key) -> Bond {
        self.state.lock().bond(key)
    }

    /// How many promises bind this node.
    pub(crate) fn promised(&self) -> usize {
        self.state.lock().promised.len()
    }

    /// Cancels the handover of paths that are being pushed here.
    pub(crate) fn stay(&self, cache: CacheId, hashes: &[StorePathHash]) {
        self.change(hashes.iter().map(|hash| (cache, *hash)), Bond::stay);
    }

    /// Promises the paths that are not being handed over, and returns them.
    ///
    /// **Errors**: the file cannot be written; no promise is given.
    fn promise(&self, cache: CacheId, hashes: &[StorePathHash]) -> io::Result<Vec<StorePathHash>> {
        let mut state = self.state.lock();
        let staying = |hash: &&StorePathHash| state.bond(&(cache, **hash)).promise();
        let staying: Vec<StorePathHash> = hashes.iter().filter(staying).copied().collect();
        if state.promised.len() + staying.len() > PROMISED_MAX {
            return Ok(Vec::new());
        }
        state.promised.note(cache, &staying, 0)?;
        let keys = staying.iter().map(|hash| (cache, *hash));
        state.renewed.extend(keys);
        Ok(staying)
    }

    fn ask(&self, keys: &[Key]) {
        self.change(keys.iter().copied(), Bond::ask);
    }

    /// Records which node promised. A path whose handover was cancelled stays bound.
    fn answered(&self, key: Key, keeper: Option<NodeId>) {
        self.change([key], |bond| bond.answered(keeper));
    }

    fn change(&self, keys: impl IntoIterator<Item = Key>, change: impl Fn(&mut Bond)) {
        let mut state = self.state.lock();
        for key in keys {
            let mut bond = state.bond(&key);
            change(&mut bond);
            state.set(key, bond);
        }
    }

    /// Drops obsolete promises and handovers.
    fn forget(&self, is_over: impl Fn(&Key) -> bool, is_gone: impl Fn(&Key) -> bool) {
        let (promised, leaving) = {
            let mut state = self.state.lock();
            state.renewed.clear();
            let leaving: Vec<Key> = state.leaving.keys().copied().collect();
            (state.promised.paths(), leaving)
        };
        let over: Vec<Key> = promised.into_iter().filter(|key| is_over(key)).collect();
        let gone: Vec<Key> = leaving.into_iter().filter(|key| is_gone(key)).collect();
        let mut state = self.state.lock();
        for key in over {
            if state.renewed.contains(&key) {
                continue;
            }
            // On failure the promise only binds longer than needed.
            if let Err(error) = state.promised.cross_out(key.0, &[key.1]) {
                tracing::warn!(%error, "promises cannot be written");
            }
        }
        for key in gone {
            // A request in flight is resolved by its sender.
            if state.bond(&key).keeper().is_some() {
                state.leaving.remove(&key);
            }
        }
    }
}

/// Whether a path must not be evicted from this node. True when in doubt.
pub(crate) fn is_bound(app: &App, cache: &CacheName, hash: &StorePathHash) -> bool {
    let Some(local) = app.caches.find(cache.as_str()) else {
        return false;
    };
    let Some(id) = local.settings.shared_as else {
        return false;
    };
    let is_bound = match app.mesh.get() {
        // The cache has not been reconciled since this node rejoined.
        Some(_) if local.settings.left.is_some() => true,
        Some(mesh) => mesh.is_bound((id, *hash)),
        // The mesh is starting.
        None => true,
    };
    is_bound && !is_upstream(app, &local, hash)
}

/// Whether the path could be fetched again from an upstream.
fn is_upstream(app: &App, cache: &Cache, hash: &StorePathHash) -> bool {
    let row = app.store.path(&cache.name, hash);
    row.is_ok_and(|row| row.is_some_and(|row| app.upstreams.has_signed(cache, &row.info)))
}

impl Mesh {
    fn is_bound(&self, key: Key) -> bool {
        let (cache, hash) = key;
        if self.is_alone() {
            return false;
        }
        let is_own =
            self.announcer.is_noted(cache, &hash) || self.announcer.is_said_by_me(cache, &hash);
        let bond = self.last_copies.bond(&key);
        bond.binds(is_own, |keeper| self.does_keep(keeper, key))
            && !self.view.is_durable(cache, hash)
    }

    /// Whether the promise of a node to keep a path still counts.
    fn does_keep(&self, keeper: NodeId, (cache, hash): Key) -> bool {
        let said = self.view.path(cache, &hash);
        let holds = |nar: &NarHash| self.view.holders(nar).contains(&keeper);
        said.is_some_and(|record| holds(&record.info.nar_hash)) && self.may_keep(keeper, cache)
    }

    /// Whether the promise of a node to keep paths of a cache would count.
    fn may_keep(&self, node: NodeId, cache: CacheId) -> bool {
        let is_in = self.view.left_at(node).is_none() && !self.view.is_out(node);
        is_in && self.view.may_write(node, cache) && self.view.may_read(node, cache)
    }

    /// With no bucket and no other member, the node evicts like a standalone one.
    fn is_alone(&self) -> bool {
        self.bucket.is_none() && self.view.is_only_member(self.me)
    }

    /// Promises to keep paths for a peer. Returns one result per hash.
    pub(crate) fn promise(
        &self,
        app: &App,
        from: NodeId,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> Vec<bool> {
        let promised = self.try_to_promise(app, from, cache, hashes);
        let promised = promised.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "paths cannot be promised");
            Vec::new()
        });
        hashes.iter().map(|hash| promised.contains(hash)).collect()
    }

    fn try_to_promise(
        &self,
        app: &App,
        from: NodeId,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> Result<Vec<StorePathHash>, StoreError> {
        let local = app.caches.find_shared(&cache);
        let may = self.view.may_write(from, cache) && self.may_keep(self.me, cache);
        let Some(local) = local.filter(|_| may && fill_percent(app) < PROMISE_PERCENT) else {
            return Ok(Vec::new());
        };
        // No path may be evicted between the check and the promise.
        app.store.while_nothing_is_evicted(|| {
            let mut whole = Vec::new();
            for hash in hashes {
                let Some(row) = app.store.path(&local.name, hash)? else {
                    continue;
                };
                let nar = row.info.nar_hash;
                let said = self.view.path(cache, hash);
                let is_same = said.is_some_and(|record| record.info.nar_hash == nar);
                if is_same && app.store.nar(&nar)?.is_some() {
                    whole.push(*hash);
                }
            }
            let promised = self.last_copies.promise(cache, &whole);
            Ok(promised.unwrap_or_else(|error| {
                tracing::warn!(%error, "promises cannot be written");
                Vec::new()
            }))
        })
    }
}

/// Hands bound paths over to peers when the store fills up. Runs until the mesh stops.
pub(crate) async fn find_keepers(app: Arc<App>, mesh: Arc<Mesh>) {
    let (mut pause, mut looked) = (LOOK_EVERY, Instant::now());
    loop {
        sleep(pause).await;
        let is_due = looked.elapsed() >= FORGET_EVERY;
        if is_due {
            looked = Instant::now();
        }
        if !is_due && fill_percent(&app) < BEGIN_PERCENT {
            pause = LOOK_EVERY;
            continue;
        }
        let (looking, asking) = (Arc::clone(&app), Arc::clone(&mesh));
        let found = blocking(move || {
            if is_due {
                asking.forget_bonds(&looking);
            }
            asking.to_hand_on(&looking)
        });
        let questions = found.await.unwrap_or_else(|error| {
            tracing::error!(
                cause = chain(&error),
                "cannot determine which paths may be evicted"
            );
            Questions::new()
        });
        pause = match mesh.ask_all_to_promise(questions).await {
            0 => (2 * pause).min(LOOK_SELDOM),
            _ => LOOK_EVERY,
        };
    }
}

/// The paths to request promises for, by peer and cache.
type Questions = BTreeMap<(NodeId, CacheId), Vec<StorePathHash>>;

/// How full the store is, in percent of its cap.
fn fill_percent(app: &App) -> u64 {
    let usage = app.store.usage();
    let bytes = usage.pack_bytes + usage.derived_bytes;
    usage.size_cap.map_or(0, |cap| bytes / (cap / 100).max(1))
}

impl Mesh {
    fn forget_bonds(&self, app: &App) {
        let is_gone = |(cache, hash): &Key| {
            let local = app.caches.find_shared(cache);
            local.is_none_or(|local| matches!(app.store.path(&local.name, hash), Ok(None)))
        };
        let is_over = |key: &Key| {
            let (cache, hash) = *key;
            // A missing record is not enough: the end of a log may be missing.
            let was_removed = || self.view.why_removed(cache, &hash).is_some();
            is_gone(key) || self.view.is_durable(cache, hash) || was_removed()
        };
        self.last_copies.forget(is_over, is_gone);
    }

    /// Bound paths that are due for eviction, each with a holder to ask for a promise.
    fn to_hand_on(&self, app: &App) -> Result<Questions, StoreError> {
        let usage = app.store.usage();
        let bytes = usage.pack_bytes + usage.derived_bytes;
        let cap = usage.size_cap.unwrap_or(u64::MAX);
        if bytes <= cap / 100 * BEGIN_PERCENT || self.is_alone() {
            return Ok(Questions::new());
        }
        let mut questions = Questions::new();
        let candidates = self.candidates();
        let wanted = bytes - cap / 100 * END_PERCENT;
        // A path with no candidate stays, and other paths are evicted instead.
        let evictable = app.store.evictable(wanted, |name, hash, nar| {
            if !is_bound(app, name, hash) {
                return true;
            }
            let Some(id) = shared_as(app, name) else {
                return true;
            };
            let keeper = candidates.of(self, id, nar);
            if let Some(keeper) = keeper {
                questions.entry((keeper, id)).or_default().push(*hash);
            }
            keeper.is_some()
        });
        evictable.map(|_| questions)
    }

    /// Requests promises for all bound paths before leaving the cluster. Returns the number left
    /// without one.
    pub(crate) async fn hand_bonds_over(self: &Arc<Self>, app: &Arc<App>) -> u64 {
        let mut unpromised = 0;
        for _ in 0..ROUNDS_OF_LEAVER {
            let (looking, asking) = (Arc::clone(self), Arc::clone(app));
            let bound = blocking(move || looking.all_bound(&asking));
            let (questions, count) = bound.await.unwrap_or_else(|error| {
                tracing::error!(cause = chain(&error), "cannot list the promised paths");
                (Questions::new(), 0)
            });
            let is_asking = !questions.is_empty();
            let given = self.ask_all_to_promise(questions).await;
            unpromised = count.saturating_sub(given);
            if unpromised == 0 || !is_asking {
                break;
            }
        }
        unpromised
    }

    /// Returns the requests for bound paths that have a candidate, and the count of all bound
    /// paths.
    fn all_bound(&self, app: &App) -> Result<(Questions, u64), StoreError> {
        let (mut questions, mut count) = (Questions::new(), 0);
        let candidates = self.candidates();
        each_shared(app, |id, cache, row| {
            let hash = *row.info.path.hash();
            if is_bound(app, &cache.name, &hash) {
                count += 1;
                if let Some(keeper) = candidates.of(self, id, &row.info.nar_hash) {
                    questions.entry((keeper, id)).or_default().push(hash);
                }
            }
            Ok(())
        })?;
        Ok((questions, count))
    }

    /// Starts a new round with the connected peers.
    fn candidates(&self) -> Candidates {
        let peers = self.network.peers().into_iter();
        Candidates {
            connected: peers.map(|peer| peer.node).collect(),
            round: self.last_copies.round.fetch_add(1, Ordering::Relaxed),
        }
    }

    /// How many promises were given.
    async fn ask_all_to_promise(&self, questions: Questions) -> u64 {
        let mut given = 0;
        for ((node, cache), hashes) in questions {
            for hashes in hashes.chunks(HASHES_MAX) {
                given += self.ask_to_promise(node, cache, hashes).await;
            }
        }
        given
    }

    async fn ask_to_promise(&self, node: NodeId, cache: CacheId, hashes: &[StorePathHash]) -> u64 {
        let keys: Vec<Key> = hashes.iter().map(|hash| (cache, *hash)).collect();
        self.last_copies.ask(&keys);
        let hashes = hashes.to_vec();
        let question = Query::Promise { cache, hashes }.encode();
        let answer = self.network.request(node, question).await.ok();
        let given = match answer.and_then(|answer| Reply::decode(&answer)) {
            Some(Reply::Promise(given)) if given.len() == keys.len() => given,
            Some(_) | None => vec![false; keys.len()],
        };
        let count = given.iter().filter(|given| **given).count();
        tracing::debug!(%node, asked = keys.len(), given = count, "asked for promises");
        for (key, given) in keys.into_iter().zip(given) {
            self.last_copies.answered(key, given.then_some(node));
        }
        count as u64
    }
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

fn shared_as(app: &App, cache: &CacheName) -> Option<CacheId> {
    app.caches.find(cache.as_str())?.settings.shared_as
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
/// Store usage, in percent, at which a node stops giving promises.
const PROMISE_PERCENT: u64 = 90;
const PROMISED_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> Key {
        let hash = StorePathHash::from_bytes([number; 20]);
        (CacheId::from_bytes([1; 16]), hash)
    }

    fn open(dir: &tempfile::TempDir) -> LastCopies {
        LastCopies::open(&dir.path().join("promised")).unwrap()
    }

    fn promise(copies: &LastCopies, key: Key) -> bool {
        copies.promise(key.0, &[key.1]).unwrap() == [key.1]
    }

    /// Whether this node promised the path, and which node took it over.
    fn bond(copies: &LastCopies, key: Key) -> (bool, Option<NodeId>) {
        let bond = copies.bond(&key);
        (bond.is_promised(), bond.keeper())
    }

    /// Row G7
    #[test]
    fn g7_a_path_being_handed_over_is_not_promised() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        let keeper = NodeId::from_bytes([7; 32]);
        copies.ask(&[key(1)]);
        assert!(!promise(&copies, key(1)));
        copies.answered(key(1), None);
        assert_eq!(bond(&copies, key(1)), (false, None));
        assert!(promise(&copies, key(1)));
        assert_eq!(bond(&copies, key(1)), (true, None));
        // Hand the path over.
        copies.ask(&[key(1)]);
        assert_eq!(bond(&copies, key(1)), (true, None), "bound while it asks");
        copies.answered(key(1), Some(keeper));
        assert_eq!(bond(&copies, key(1)), (true, Some(keeper)));
        assert!(!promise(&copies, key(1)));
        // The keeper does not keep it after all.
        copies.ask(&[key(1)]);
        assert_eq!(bond(&copies, key(1)), (true, None));
        copies.answered(key(1), None);
        assert_eq!(bond(&copies, key(1)), (true, None));
    }

    #[test]
    fn g7_an_answer_that_comes_too_late_frees_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        copies.ask(&[key(1)]);
        copies.stay(key(1).0, &[key(1).1]);
        assert!(promise(&copies, key(1)), "another may rely on it now");
        copies.answered(key(1), Some(NodeId::from_bytes([7; 32])));
        assert_eq!(bond(&copies, key(1)), (true, None));
    }

    #[test]
    fn g7_promises_outlive_a_restart_and_marks_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        assert!(promise(&copies, key(1)));
        copies.ask(&[key(2)]);
        copies.answered(key(2), Some(NodeId::from_bytes([7; 32])));
        let copies = open(&dir);
        assert_eq!(bond(&copies, key(1)), (true, None));
        assert_eq!(bond(&copies, key(2)), (false, None));
        copies.forget(|key| *key == self::key(1), |_| true);
        assert_eq!(open(&dir).promised(), 0);
    }

    #[test]
    fn g7_a_promise_renewed_during_a_sweep_stays() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        assert!(promise(&copies, key(1)));
        let is_over = |key: &Key| {
            assert!(promise(&copies, *key));
            true
        };
        copies.forget(is_over, |_| true);
        assert_eq!(copies.promised(), 1);
        copies.forget(|_| true, |_| true);
        assert_eq!(copies.promised(), 0);
    }
}
