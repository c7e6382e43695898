//! Finds the paths that have no copy left anywhere, for `status`. An offline member still counts as having its copies.
//! All functions here block.

use attic_p2p::copies::LogSyncState;
use attic_p2p::record::VersionTag;
use attic_store::{StorePath, StorePathHash};

use crate::api::cluster::{LostPath, LostPaths};
use crate::caches::SharedCache;
use crate::cluster::context::ClusterContext;
use crate::cluster::member::Member;
use crate::cluster::membership::members::now;
use crate::cluster::paths::promises::shortage::LostPathList;
use crate::cluster::provenance::is_upstream;
use crate::directory::view::PathKey;

/// Scans the directory, and stores the result for [`lost_paths`].
pub(crate) fn count_lost(member: &Member) {
    let context = &member.context;
    let search = SearchState::current(context);
    let mut lost = LostPathList {
        is_certain: true,
        ..LostPathList::default()
    };
    for cache in context.local.caches.shared() {
        for hash in context.view.hashes(cache.id) {
            if path_without_copy(context, &cache, hash).is_none() {
                continue;
            }
            lost.is_certain &= search.is_complete_for(context, (cache.id, hash));
            if lost.listed.len() < LISTED_MAX {
                lost.listed.push((cache.id, hash));
            } else {
                lost.unlisted += 1;
            }
        }
    }
    member.shortage.set_lost(lost);
}

/// Returns the lost paths of the last count, without those that were pushed, found or removed since.
pub(crate) fn lost_paths(member: &Member) -> LostPaths {
    let context = &member.context;
    let counted = member.shortage.lost();
    let mut lost = LostPaths::default();
    if counted.listed.is_empty() {
        return lost;
    }
    let search = SearchState::current(context);
    for (id, hash) in counted.listed {
        if let Some(cache) = context.local.caches.find_shared(&id)
            && let Some(path) = path_without_copy(context, &cache, hash)
        {
            if search.is_complete_for(context, (id, hash)) {
                let cache = cache.name.clone();
                lost.paths.push(LostPath { cache, path });
            } else {
                lost.unchecked += 1;
            }
        }
    }
    lost.count = lost.paths.len() as u64;
    if counted.is_certain && lost.unchecked == 0 {
        lost.count += counted.unlisted;
    } else {
        lost.unchecked += counted.unlisted;
    }
    lost
}

/// How far this node has looked for copies.
enum SearchState {
    /// It is still reading the logs or the bucket, which may show a copy of any path.
    Running,
    /// It has no bucket, so it cannot look for the paths that a former keeper has written there.
    WithoutBucket,
    Complete,
}

impl SearchState {
    fn current(context: &ClusterContext) -> Self {
        let view = &context.view;
        let has_unread_journal = !view.unread_journals().is_empty();
        if view.sync_state() == LogSyncState::CatchingUp {
            return Self::Running;
        }
        match &context.bucket {
            None if has_unread_journal => Self::WithoutBucket,
            Some(bucket)
                if !bucket.is_indexed()
                    || !bucket.losses.is_index_current()
                    || (has_unread_journal && context.is_keeper()) =>
            {
                Self::Running
            }
            None | Some(_) => Self::Complete,
        }
    }

    fn is_complete_for(&self, context: &ClusterContext, (cache, hash): PathKey) -> bool {
        match self {
            Self::Running => false,
            Self::WithoutBucket => {
                let directory = context.view.directory();
                let mut dots = directory.live_dots(cache, hash).into_iter();
                !dots.any(|dot| directory.was_declared_durable(dot))
            }
            Self::Complete => true,
        }
    }
}

/// Returns the path if no member, bucket or upstream cache is known to have it. Its signature is verified last, so
/// that the paths that are not lost cost no such check.
fn path_without_copy(
    context: &ClusterContext,
    cache: &SharedCache,
    hash: StorePathHash,
) -> Option<StorePath> {
    let ClusterContext { local, view, .. } = context;
    if is_on_a_member(context, cache, hash)
        || view.may_be_durable(cache.id, hash)
        || !matches!(local.store.path(&cache.name, &hash), Ok(None))
    {
        return None;
    }
    // The only member of a cluster may evict its own pushes. That is not a loss, unless it relied on a bucket for them.
    if context.is_standalone()
        && view.own_record(cache.id, &hash).is_some()
        && !view.was_made_durable(cache.id, hash)
    {
        return None;
    }
    let record = view.unverified_path(cache.id, &hash)?;
    // The bucket has a revoked keeper's paths before they are durable again.
    let bucket = context.bucket.as_ref();
    let is_in_bucket = bucket.is_some_and(|bucket| bucket.has(&record.manifest));
    if is_in_bucket || is_upstream(local, cache, &record.info) {
        return None;
    }
    Some(view.path(cache.id, &hash)?.info.path)
}

/// Returns whether a member has promised to keep a version of the path, or has announced its NAR.
fn is_on_a_member(context: &ClusterContext, cache: &SharedCache, hash: StorePathHash) -> bool {
    let directory = context.view.directory();
    let is_member =
        |node| directory.is_current(node) && directory.gone_since(node, now()).is_none();
    directory.versions(cache.id, hash).into_iter().any(|nar| {
        let mut promisers = directory.promisers(cache.id, VersionTag::new(&hash, nar));
        promisers.any(is_member) || directory.holders(nar).into_iter().any(is_member)
    })
}

/// This many lost paths are listed by name. Any others are only counted.
const LISTED_MAX: usize = 1000;
