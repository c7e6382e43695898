//! Remembers which paths legacy members keep. A *legacy* member runs an older release that cannot log promises, so this
//! node queries it, and trusts the reply for a while. Replies are not persisted.

use std::collections::BTreeMap;
use std::time::Duration;

use attic_p2p::copies::LAPSE_AFTER;
use attic_p2p::ids::NodeId;
use parking_lot::Mutex;

use crate::cluster::directory::view::PathKey;
use crate::sys::clock::unix_now;

/// The last reply of each legacy member, by path. `jobs/copies/requester.rs` fills it, and `CopyCounter` reads it.
#[derive(Default)]
pub(crate) struct LegacyCopies(Mutex<BTreeMap<PathKey, Vec<LegacyCopy>>>);

struct LegacyCopy {
    node: NodeId,
    is_confirmed: bool,
    /// The Unix time at which the copy was confirmed or requested.
    at: u64,
}

impl LegacyCopies {
    /// Returns the members that have confirmed a copy. The reply of a connected member counts only for `age_max`, since
    /// it may drop the path without telling this node. That of an offline member lasts as long as a promise would.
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
        let mut nodes = Vec::new();
        for copy in copies {
            let ttl = if connected.contains(&copy.node) {
                age_max
            } else {
                LAPSE_AFTER
            };
            if copy.is_confirmed && now.abs_diff(copy.at) < ttl.as_secs() {
                nodes.push(copy.node);
            }
        }
        nodes
    }

    pub(crate) fn record_confirmed(&self, key: PathKey, node: NodeId) {
        self.set(key, node, true);
    }

    /// Records that a member does not keep a path. Returns how long ago it was told to fetch it, if within a day.
    ///
    /// A member whose store is full fetches every path that is requested, and then evicts it again. So each path is
    /// requested from it only once a day.
    pub(crate) fn record_missing(&self, key: PathKey, node: NodeId) -> Option<Duration> {
        let mut all = self.0.lock();
        let copies = all.get_mut(&key)?;
        let copy = copies.iter_mut().find(|copy| copy.node == node)?;
        copy.is_confirmed = false;
        let ago = Duration::from_secs(unix_now().abs_diff(copy.at));
        (ago < REQUEST_AGAIN_AFTER).then_some(ago)
    }

    pub(crate) fn record_fetch_request(&self, key: PathKey, node: NodeId) {
        self.set(key, node, false);
    }

    fn set(&self, key: PathKey, node: NodeId, is_confirmed: bool) {
        let mut all = self.0.lock();
        let copies = all.entry(key).or_default();
        copies.retain(|copy| copy.node != node);
        copies.push(LegacyCopy {
            node,
            is_confirmed,
            at: unix_now(),
        });
    }

    /// Drops all replies for a path. A removal ends a member's promise, even if the path comes back later.
    pub(crate) fn forget(&self, key: PathKey) {
        self.0.lock().remove(&key);
    }
}

/// After this long, the job that restores missing copies queries the member again. That is before the reply expires
/// ([`CONFIRMATION_TTL`]), or else this node's copies would briefly look like last copies, which it may not evict.
pub(super) const RECONFIRM_AFTER: Duration = Duration::from_secs(5 * 60);
pub(super) const CONFIRMATION_TTL: Duration = Duration::from_secs(10 * 60);
const REQUEST_AGAIN_AFTER: Duration = Duration::from_secs(24 * 60 * 60);
