//! The copies on members whose version writes no promises into its log.
//!
//! Such a member is asked instead, and its answer counts for a while. After a restart it is asked
//! again.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::copies::LAPSE_AFTER;
use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

use crate::cluster::directory::view::PathKey;
use crate::sys::clock::unix_now;

#[derive(Default)]
pub(crate) struct OlderCopies(Mutex<BTreeMap<PathKey, Vec<OlderCopy>>>);

struct OlderCopy {
    node: NodeId,
    is_confirmed: bool,
    /// When it was confirmed, or asked for.
    at: u64,
}

impl OlderCopies {
    /// The members that have confirmed a copy. The answer of a connected one counts only for
    /// `age_max`, since it may hand the path over without telling this node.
    pub(super) fn confirmed(
        &self,
        key: PathKey,
        connected: &[NodeId],
        age_max: Duration,
    ) -> Vec<NodeId> {
        let all = self.0.lock();
        let Some(copies) = all.get(&key) else {
            return Vec::new();
        };
        let now = unix_now();
        let counts = |copy: &&OlderCopy| {
            let lasts = if connected.contains(&copy.node) {
                age_max
            } else {
                LAPSE_AFTER
            };
            copy.is_confirmed && now.abs_diff(copy.at) < lasts.as_secs()
        };
        copies.iter().filter(counts).map(|copy| copy.node).collect()
    }

    pub(crate) fn confirm(&self, key: PathKey, node: NodeId) {
        self.set(key, node, true);
    }

    /// Notes that a member does not keep a path. Returns how long ago it was asked to fetch it.
    ///
    /// A full member fetches all that it is asked for, and evicts it again. So it is asked for each
    /// path only once a day.
    pub(crate) fn deny(&self, key: PathKey, node: NodeId) -> Option<Duration> {
        let mut all = self.0.lock();
        let copies = all.get_mut(&key)?;
        let copy = copies.iter_mut().find(|copy| copy.node == node)?;
        copy.is_confirmed = false;
        let ago = Duration::from_secs(unix_now().abs_diff(copy.at));
        (ago < ASK_AGAIN_AFTER).then_some(ago)
    }

    /// Notes that a member has begun to fetch a path.
    pub(crate) fn asked(&self, key: PathKey, node: NodeId) {
        self.set(key, node, false);
    }

    fn set(&self, key: PathKey, node: NodeId, is_confirmed: bool) {
        let mut all = self.0.lock();
        let copies = all.entry(key).or_default();
        copies.retain(|copy| copy.node != node);
        copies.push(OlderCopy {
            node,
            is_confirmed,
            at: unix_now(),
        });
    }

    /// Drops all answers for a path. A removal ends a member's promise, even if the path comes back later.
    pub(crate) fn forget(&self, key: PathKey) {
        self.0.lock().remove(&key);
    }
}

/// A repair asks again before the answer ends. Otherwise fetched copies would look like last
/// ones for a moment, and a full node would hand other paths over each time.
pub(super) const RECONFIRM_AFTER: Duration = Duration::from_secs(5 * 60);
pub(super) const CONFIRMED_FOR: Duration = Duration::from_secs(10 * 60);
const ASK_AGAIN_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
