//! Finds the paths of which this node has the only copy. All of this blocks.

use attic_p2p::copies::CacheMembers;
use attic_store::{PathInfo, StorePathHash};

use crate::api::path_filter::UpstreamKeys;
use crate::caches::SharedCache;
use crate::cluster::directory::provenance::is_upstream;
use crate::cluster::paths::promises::Promises;

/// Looks at the paths of one cache.
pub(crate) struct SoleCopies<'a> {
    promises: &'a Promises,
    pub(crate) cache: SharedCache,
    pub(crate) members: CacheMembers,
    upstream: UpstreamKeys,
}

/// Some of the paths that were asked for, with the sizes of their NARs.
#[derive(Default)]
pub(crate) struct Sample {
    pub(crate) paths: Vec<(StorePathHash, u64)>,
    /// An estimate of how many more there are.
    pub(crate) more: u64,
}

impl SoleCopies<'_> {
    pub(crate) fn new(promises: &Promises, cache: SharedCache) -> SoleCopies<'_> {
        SoleCopies {
            promises,
            members: promises.copy_counter(cache.id).members,
            upstream: UpstreamKeys::all_of(&cache.view()),
            cache,
        }
    }

    /// Whether the paths should have a copy on another member.
    pub(crate) fn wants_copies(&self) -> bool {
        self.members.wanted() > 1
    }

    /// Whether another member has promised a path, or the bucket has it.
    pub(crate) fn is_with_team(&self, hash: StorePathHash) -> bool {
        let view = &self.promises.context.view;
        view.with_directory(|directory| self.members.is_kept_by_another(directory, hash))
            || view.is_durable(self.cache.id, hash)
    }

    pub(crate) fn is_upstream(&self, info: &PathInfo) -> bool {
        let store_dir = &self.cache.settings.store_dir;
        is_upstream(&self.promises.context.local, &self.cache, info)
            || self.upstream.signer(info, store_dir).is_some()
    }

    pub(crate) fn stored(&self, hash: &StorePathHash) -> Option<PathInfo> {
        let store = &self.promises.context.local.store;
        Some(store.path(&self.cache.name, hash).ok()??.info)
    }

    /// The stored paths among these that are neither with the team nor at an upstream.
    pub(crate) fn among(&self, hashes: &[StorePathHash]) -> Sample {
        let mut sample = Sample::default();
        for (seen, hash) in hashes.iter().enumerate() {
            if sample.paths.len() == SAMPLE_LEN {
                sample.more = ((hashes.len() - seen) * SAMPLE_LEN).div_ceil(seen) as u64;
                break;
            }
            if !self.is_with_team(*hash)
                && let Some(info) = self.stored(hash)
                && !self.is_upstream(&info)
            {
                sample.paths.push((*hash, info.nar_size));
            }
        }
        sample
    }
}

/// Each path costs a read of the index, and a person waits for `status`.
pub(crate) const SAMPLE_LEN: usize = if cfg!(test) { 32 } else { 2048 };
