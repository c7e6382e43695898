//! Finds the base for a NAR from members' Nix stores.
//!
//! The candidates are the older versions that `find_candidates` offers to any download, and the paths that a member has
//! sent earlier and that are still in this machine's Nix store. Naming such a path to its sender reveals nothing new,
//! so this works even if this machine does not share its store. The node forgets these paths at a restart.

use std::sync::Arc;
use std::time::{Duration, Instant};

use attic_p2p::ids::{CacheId, NodeId};
use attic_store::{FAMILY_NAR_LEN_MIN, PathInfo};
use parking_lot::Mutex;

use crate::cluster::context::ClusterContext;
use crate::cluster::requests::delta_bases::{BaseCandidate, choose_base, find_candidates};
use crate::fetch::source::deltas::DeltaDecoder;
use crate::fetch::source::nix_stores::member::MemberStore;
use crate::sys::expiring_map::{ExpiringMap, expiring_map};
use crate::sys::task::blocking;

/// Remembers which member has sent which path, and chooses the base for each transfer of a NAR.
pub(super) struct DeltaBaseFinder {
    context: ClusterContext,
    /// The fetched paths by cache and family, from new to old.
    fetched: Mutex<ExpiringMap<(CacheId, u64), Vec<BaseCandidate>>>,
}

impl DeltaBaseFinder {
    pub(super) fn new(context: ClusterContext) -> Self {
        Self {
            context,
            fetched: Mutex::new(expiring_map(REMEMBERED_FOR, FAMILIES_MAX)),
        }
    }

    /// Records that `senders` have sent a path, unless it is too short for deltas. Bulky fields are emptied.
    pub(super) fn remember(&self, cache: CacheId, info: &PathInfo, senders: Vec<NodeId>) {
        if info.nar_size < FAMILY_NAR_LEN_MIN {
            return;
        }
        let fetched = BaseCandidate {
            info: PathInfo {
                references: Default::default(),
                signatures: Vec::new(),
                other_lines: Default::default(),
                ..info.clone()
            },
            is_in_nix_store: true,
            members: senders,
        };
        let mut family = self.fetched_before(cache, info);
        family.insert(0, fetched);
        family.truncate(FAMILY_LEN_MAX);
        let key = (cache, info.path.family());
        self.fetched.lock().insert(key, family, 1, Instant::now());
    }

    /// Opens a base. Returns `None` unless a member on a slow link has an older version that this machine has too.
    pub(super) async fn open(
        self: &Arc<Self>,
        cache: CacheId,
        info: &PathInfo,
        members: &[Arc<MemberStore>],
    ) -> Option<DeltaDecoder> {
        let mut members = members.to_vec();
        members.retain(|member| member.link.is_slow());
        if members.is_empty() {
            return None;
        }
        let bases = Arc::clone(self);
        let info = info.clone();
        let chosen = blocking(move || bases.choose(cache, &info, &members)).await?;
        DeltaDecoder::open(&self.context.local, chosen).await
    }

    /// Chooses a base that one of `members` has too, in its cache or (probably) in its Nix store. This blocks.
    fn choose(
        &self,
        cache: CacheId,
        info: &PathInfo,
        members: &[Arc<MemberStore>],
    ) -> Option<BaseCandidate> {
        let nodes = members.iter().map(|member| member.link.node).collect();
        let mut candidates = find_candidates(&self.context, cache, &info.path, nodes);
        let nix_store = &self.context.local.nix_store;
        let fetched = self.fetched_before(cache, info).into_iter();
        candidates.extend(fetched.filter(|fetched| nix_store.is_valid(&fetched.info.path)));
        let has_base = |node, base: &PathInfo| {
            let Some(member) = members.iter().find(|member| member.link.node == node) else {
                return false;
            };
            member.is_in_filter(cache, base.path.hash())
                || self.context.view.holders(&base.nar_hash).contains(&node)
        };
        // A NAR from a Nix store has no list of chunks, so the count of common chunks is 0, and the nearest size wins.
        choose_base(candidates, info.nar_size, has_base, |_| 0)
    }

    /// Returns the other paths of the same family that were fetched earlier.
    fn fetched_before(&self, cache: CacheId, info: &PathInfo) -> Vec<BaseCandidate> {
        let fetched = self.fetched.lock();
        let family = fetched.find(&(cache, info.path.family()), Instant::now());
        let mut others = family.cloned().unwrap_or_default();
        others.retain(|other| other.info.path != info.path);
        others
    }
}

/// A package may be updated rarely, so the memory is bounded by the two counts below rather than by time.
const REMEMBERED_FOR: Duration = Duration::from_hours(365 * 24);
const FAMILIES_MAX: usize = 8 << 10;
const FAMILY_LEN_MAX: usize = 3;
