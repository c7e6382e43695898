//! Finds the paths of which this node has the only copy, or that no server has.

use attic_p2p::copies::{CacheMembers, RemoteCopyStatus};
use attic_store::{PathInfo, StorePathHash};

use crate::api::path_filter::UpstreamKeys;
use crate::caches::SharedCache;
use crate::caches::contents::{CachedPath, closure};
use crate::cluster::context::ClusterContext;
use crate::cluster::network::path_version::PathVersion;
use crate::cluster::paths::promises::shortage::UncopiedPushes;
use crate::cluster::provenance::is_upstream;

/// Checks how well the paths of one cache are replicated, for `status`, pushes and leaving. The methods block.
pub(crate) struct SoleCopyFinder<'a> {
    context: &'a ClusterContext,
    pub(crate) cache: SharedCache,
    pub(crate) members: CacheMembers,
    upstream_keys: UpstreamKeys,
    skips_job_builds: bool,
}

/// The first matching paths of a list, with the sizes of their NARs.
#[derive(Default)]
pub(crate) struct PathSample {
    pub(crate) paths: Vec<(PathVersion, u64)>,
    /// An estimate of how many further paths match.
    pub(crate) omitted: u64,
}

impl SoleCopyFinder<'_> {
    pub(crate) fn new(context: &ClusterContext, cache: SharedCache) -> SoleCopyFinder<'_> {
        SoleCopyFinder {
            context,
            members: context.cache_members(cache.id),
            upstream_keys: UpstreamKeys::all_for_cache(&cache.view()),
            skips_job_builds: false,
            cache,
        }
    }

    /// Like `new`, but the samples leave out the builds that this node has only taken over from a CI job.
    pub(crate) fn for_own_builds(
        context: &ClusterContext,
        cache: SharedCache,
    ) -> SoleCopyFinder<'_> {
        SoleCopyFinder {
            skips_job_builds: true,
            ..SoleCopyFinder::new(context, cache)
        }
    }

    /// Returns whether the paths should have a copy on another member.
    pub(crate) fn is_replicated(&self) -> bool {
        self.members.target_copies() > 1
    }

    /// Returns where the other copies of a path are. A path in the S3 bucket is `WithTeam`: safe without this node.
    pub(crate) fn copy_status(&self, hash: StorePathHash) -> RemoteCopyStatus {
        let view = &self.context.view;
        let promised = self.members.copy_status(&view.directory(), hash);
        if promised != RemoteCopyStatus::WithTeam && view.is_durable(self.cache.id, hash) {
            return RemoteCopyStatus::WithTeam;
        }
        promised
    }

    /// Returns whether neither another member nor the bucket keeps a path.
    pub(crate) fn is_only_here(&self, hash: StorePathHash) -> bool {
        self.copy_status(hash) == RemoteCopyStatus::OnlyHere
    }

    /// Returns whether an upstream cache has signed the path, by the node's or the cache's settings, and so has a copy.
    pub(crate) fn is_upstream(&self, info: &PathInfo) -> bool {
        let store_dir = &self.cache.settings.store_dir;
        is_upstream(&self.context.local, &self.cache, info)
            || self.upstream_keys.key_name(info, store_dir).is_some()
    }

    pub(crate) fn stored_info(&self, hash: &StorePathHash) -> Option<PathInfo> {
        let store = &self.context.local.store;
        Some(store.path(&self.cache.name, hash).ok()??.info)
    }

    fn known_path(&self, hash: &StorePathHash) -> Option<CachedPath> {
        let contents = self.context.contents(&self.cache);
        contents.unverified_path(hash).ok()?
    }

    fn known_info(&self, hash: &StorePathHash) -> Option<PathInfo> {
        self.known_path(hash).map(CachedPath::into_info)
    }

    /// Returns whether only CI jobs other than this node have pushed the path.
    fn is_job_build(&self, hash: &StorePathHash) -> bool {
        let pushers = match self.known_path(hash) {
            Some(CachedPath::Stored(row)) => row.pushers,
            Some(CachedPath::Announced(record)) => record.pushers,
            None => return false,
        };
        !pushers.is_empty()
            && !pushers.contains(self.context.me.as_bytes())
            && pushers.iter().all(|pusher| pusher.is_job)
    }

    /// Returns the sorted closure of `roots`, as far as the cache knows their references.
    pub(crate) fn closure(&self, roots: &[StorePathHash]) -> Vec<StorePathHash> {
        let find = |hash: &StorePathHash| Ok::<_, !>(self.known_info(hash));
        let Ok(reached) = closure(roots.iter().copied(), find);
        reached.into_iter().collect()
    }

    /// Returns the stored paths among these that are only here.
    pub(crate) fn sample_only_here(&self, hashes: &[StorePathHash]) -> PathSample {
        self.sample(hashes, RemoteCopyStatus::OnlyHere, Self::stored_info)
    }

    /// Returns the paths among these that other members keep, but no server.
    pub(crate) fn sample_not_on_server(&self, hashes: &[StorePathHash]) -> PathSample {
        if self.members.servers().is_empty() {
            return PathSample::default();
        }
        self.sample(hashes, RemoteCopyStatus::NotOnServer, Self::known_info)
    }

    /// Samples this node's pushes that are only here, or on no server. `only_here` has the candidates for the first
    /// kind, from a scan that began when this node's log ended at `log_end`.
    pub(crate) fn sample_uncopied_pushes(
        &self,
        only_here: &[StorePathHash],
        log_end: u64,
    ) -> UncopiedPushes {
        let only_here = self.sample_only_here(only_here);
        let servers = self.members.servers().to_vec();
        // The scan skips a path with enough copies, even if none is on a server, so all of this node's pushes (those
        // after position 0 of its log) are examined here.
        let mut pushes = Vec::new();
        if !servers.is_empty() {
            let directory = self.context.view.directory();
            pushes.extend(directory.published_since(self.cache.id, self.context.me, 0));
        }
        pushes.dedup();
        // Copied paths are filtered out first. They gather at the start of the list, and would lower the estimate.
        pushes.retain(|hash| self.copy_status(*hash) == RemoteCopyStatus::NotOnServer);
        let not_on_server = self.sample_not_on_server(&pushes);
        let sampled = only_here.paths.iter().chain(&not_on_server.paths);
        UncopiedPushes {
            listed: sampled.map(|(version, _)| version.hash).collect(),
            unlisted: only_here.omitted,
            unlisted_not_on_server: not_on_server.omitted,
            servers,
            log_end,
        }
    }

    /// Samples the paths with this `status`, except those that an upstream has or `find` does not find. When the sample
    /// is full, the rest is estimated from the share of paths that have matched so far.
    fn sample(
        &self,
        hashes: &[StorePathHash],
        status: RemoteCopyStatus,
        find: impl Fn(&Self, &StorePathHash) -> Option<PathInfo>,
    ) -> PathSample {
        let mut sample = PathSample::default();
        for (seen, hash) in hashes.iter().enumerate() {
            if sample.paths.len() == SAMPLE_LEN {
                sample.omitted = ((hashes.len() - seen) * SAMPLE_LEN).div_ceil(seen) as u64;
                break;
            }
            if self.copy_status(*hash) == status
                && let Some(info) = find(self, hash)
                && !self.is_upstream(&info)
                && !(self.skips_job_builds && self.is_job_build(hash))
            {
                sample.paths.push((PathVersion::of(&info), info.nar_size));
            }
        }
        sample
    }
}

/// Samples are bounded, because each path costs a read of the index while a user waits for `status`.
pub(crate) const SAMPLE_LEN: usize = if cfg!(test) { 32 } else { 2048 };
