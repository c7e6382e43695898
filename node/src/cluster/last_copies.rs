//! Prevents the eviction of a path's last copy.
//!
//! The node that received a push keeps the path until the bucket has it, another node promises to
//! keep it, or its signature shows that an upstream has it. A copy fetched for a client or for
//! `mesh.replicas` may be evicted. [`eviction`](crate::cluster::eviction) applies the rules of [`attic_p2p::handover`] to the
//! store, the logs and the peers:
//!
//! - Only holders with write access are asked, since they could remove the path anyway.
//! - A node promises only complete paths, and only while its store is not nearly full. Promises are
//!   persisted and bind until the path is durable, known to be removed, or evicted after another
//!   node's promise.
//! - A promise is void if its node is no longer a member or an announced holder.
//! - A departing node requests promises for every path that it is bound to keep.
//!
//! The job that requests promises is [`handover`](crate::jobs::handover).

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::atomic::AtomicUsize;

use attic_p2p::handover::Handover;
use attic_p2p::ids::{CacheId, NodeId};
use attic_store::StorePathHash;
use parking_lot::Mutex;

use crate::cluster::outbox::Outbox;
use crate::cluster::view::PathKey;

/// This node's promises and the paths it is handing over.
pub(crate) struct LastCopies {
    state: Mutex<State>,
    /// Request round, used to rotate through holders.
    pub(crate) round: AtomicUsize,
}

struct State {
    promised: Outbox,
    /// Paths being handed over.
    leaving: BTreeMap<PathKey, Handover>,
    /// Promises given since the last sweep for obsolete ones began.
    renewed: BTreeSet<PathKey>,
}

impl State {
    fn handover(&self, key: &PathKey) -> Handover {
        let leaving = self.leaving.get(key).copied();
        leaving.unwrap_or_else(|| Handover::restored(self.promised.contains(key.0, &key.1)))
    }
}

impl LastCopies {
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

    pub(super) fn handover(&self, key: &PathKey) -> Handover {
        self.state.lock().handover(key)
    }

    /// How many promises bind this node.
    pub(crate) fn promised(&self) -> usize {
        self.state.lock().promised.len()
    }

    /// Cancels the handover of paths that are being pushed here.
    pub(crate) fn cancel_handover(&self, cache: CacheId, hashes: &[StorePathHash]) {
        self.change(hashes.iter().map(|hash| (cache, *hash)), Handover::cancel);
    }

    /// Promises the paths that are not being handed over, and returns them.
    ///
    /// **Errors**: the file cannot be written; no promise is given.
    pub(super) fn promise(
        &self,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> io::Result<Vec<StorePathHash>> {
        let mut state = self.state.lock();
        let staying = |hash: &&StorePathHash| state.handover(&(cache, **hash)).promise();
        let staying: Vec<StorePathHash> = hashes.iter().filter(staying).copied().collect();
        if state.promised.len() + staying.len() > PROMISED_MAX {
            return Ok(Vec::new());
        }
        state.promised.note(cache, &staying, 0)?;
        let keys = staying.iter().map(|hash| (cache, *hash));
        state.renewed.extend(keys);
        Ok(staying)
    }

    pub(crate) fn requested(&self, keys: &[PathKey]) {
        self.change(keys.iter().copied(), Handover::request);
    }

    /// Records which node promised. A path whose handover was cancelled stays bound.
    pub(crate) fn responded(&self, key: PathKey, holder: Option<NodeId>) {
        self.change([key], |handover| handover.responded(holder));
    }

    fn change(&self, keys: impl IntoIterator<Item = PathKey>, change: impl Fn(&mut Handover)) {
        let mut state = self.state.lock();
        for key in keys {
            let mut handover = state.handover(&key);
            change(&mut handover);
            if handover.is_leaving() {
                state.leaving.insert(key, handover)
            } else {
                state.leaving.remove(&key)
            };
        }
    }

    /// Drops obsolete promises and handovers.
    pub(crate) fn forget(
        &self,
        is_over: impl Fn(&PathKey) -> bool,
        is_gone: impl Fn(&PathKey) -> bool,
    ) {
        let (promised, leaving) = {
            let mut state = self.state.lock();
            state.renewed.clear();
            let leaving: Vec<PathKey> = state.leaving.keys().copied().collect();
            (state.promised.paths(), leaving)
        };
        let over: Vec<PathKey> = promised.into_iter().filter(|key| is_over(key)).collect();
        let gone: Vec<PathKey> = leaving.into_iter().filter(|key| is_gone(key)).collect();
        let mut state = self.state.lock();
        for key in over {
            // On failure the promise only binds longer than needed.
            if !state.renewed.contains(&key)
                && let Err(error) = state.promised.clear(key.0, &[key.1])
            {
                tracing::warn!(%error, "promises cannot be written");
            }
        }
        for key in gone {
            // A request in flight is resolved by its sender.
            if state.handover(&key).successor().is_some() {
                state.leaving.remove(&key);
            }
        }
    }
}

const PROMISED_MAX: usize = 1 << 20;

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: u8) -> PathKey {
        let hash = StorePathHash::from_bytes([number; 20]);
        (CacheId::from_bytes([1; 16]), hash)
    }

    fn open(dir: &tempfile::TempDir) -> LastCopies {
        LastCopies::open(&dir.path().join("promised")).unwrap()
    }

    fn promise(copies: &LastCopies, key: PathKey) -> bool {
        copies.promise(key.0, &[key.1]).unwrap() == [key.1]
    }

    /// Whether this node promised the path, and which node took it over.
    fn handover(copies: &LastCopies, key: PathKey) -> (bool, Option<NodeId>) {
        let handover = copies.handover(&key);
        (handover.is_promised(), handover.successor())
    }

    #[test]
    fn a_path_being_handed_over_is_not_promised() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        let holder = NodeId::from_bytes([7; 32]);
        copies.requested(&[key(1)]);
        assert!(!promise(&copies, key(1)));
        copies.responded(key(1), None);
        assert_eq!(handover(&copies, key(1)), (false, None));
        assert!(promise(&copies, key(1)));
        assert_eq!(handover(&copies, key(1)), (true, None));
        // Hand the path over.
        copies.requested(&[key(1)]);
        assert_eq!(
            handover(&copies, key(1)),
            (true, None),
            "bound while it asks"
        );
        copies.responded(key(1), Some(holder));
        assert_eq!(handover(&copies, key(1)), (true, Some(holder)));
        assert!(!promise(&copies, key(1)));
        // The holder does not keep it after all.
        copies.requested(&[key(1)]);
        assert_eq!(handover(&copies, key(1)), (true, None));
        copies.responded(key(1), None);
        assert_eq!(handover(&copies, key(1)), (true, None));
    }

    #[test]
    fn an_answer_that_comes_too_late_frees_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        copies.requested(&[key(1)]);
        copies.cancel_handover(key(1).0, &[key(1).1]);
        assert!(promise(&copies, key(1)), "another may rely on it now");
        copies.responded(key(1), Some(NodeId::from_bytes([7; 32])));
        assert_eq!(handover(&copies, key(1)), (true, None));
    }

    #[test]
    fn promises_outlive_a_restart_and_marks_do_not() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        assert!(promise(&copies, key(1)));
        copies.requested(&[key(2)]);
        copies.responded(key(2), Some(NodeId::from_bytes([7; 32])));
        let copies = open(&dir);
        assert_eq!(handover(&copies, key(1)), (true, None));
        assert_eq!(handover(&copies, key(2)), (false, None));
        copies.forget(|key| *key == self::key(1), |_| true);
        assert_eq!(open(&dir).promised(), 0);
    }

    #[test]
    fn a_promise_renewed_during_a_sweep_stays() {
        let dir = tempfile::tempdir().unwrap();
        let copies = open(&dir);
        assert!(promise(&copies, key(1)));
        let is_over = |key: &PathKey| {
            assert!(promise(&copies, *key));
            true
        };
        copies.forget(is_over, |_| true);
        assert_eq!(copies.promised(), 1);
        copies.forget(|_| true, |_| true);
        assert_eq!(copies.promised(), 0);
    }
}
