//! Queries the directory about keepers and durable paths.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use attic_p2p::collector::RecordLiveness;
use attic_p2p::ids::{CacheId, NodeId, RecordId};
use attic_p2p::log::LogStore;
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{MemberAbilities, Record};
use attic_store::StorePathHash;

use crate::directory::view::{DirectoryView, PAGE_LEN, PathKey, ok_or_log};

impl DirectoryView {
    /// Returns the keepers that have not left, possibly including this node.
    pub(crate) fn keepers(&self) -> Vec<NodeId> {
        let directory = self.directory();
        let members = directory.current_members().map(|member| member.node);
        members
            .filter(|node| directory.is_active_keeper(*node))
            .collect()
    }

    /// Returns the other keepers, without those that say that they have no bucket.
    pub(crate) fn other_keepers_with_bucket(&self) -> Vec<NodeId> {
        let mut keepers = self.keepers();
        let directory = self.directory();
        keepers.retain(|node| {
            *node != self.me && !directory.has_ability(*node, MemberAbilities::NO_BUCKET)
        });
        keepers
    }

    /// Returns whether a node was a keeper, and has left, been revoked or lost that role.
    pub(crate) fn is_former_keeper(&self, node: NodeId) -> bool {
        let directory = self.directory();
        directory.was_ever_keeper(node)
            && !(directory.is_current(node) && directory.is_active_keeper(node))
    }

    pub(crate) fn former_keepers(&self) -> Vec<NodeId> {
        let mut nodes: Vec<_> = self
            .directory()
            .members()
            .map(|member| member.node)
            .collect();
        nodes.retain(|node| *node != self.me && self.is_former_keeper(*node));
        nodes
    }

    /// Returns the former keepers whose journals this node has not read to the end. These may have log records that no
    /// member has received.
    pub(crate) fn unread_journals(&self) -> Vec<NodeId> {
        let mut keepers = self.former_keepers();
        if let Some(bucket) = &self.bucket {
            let finished = bucket.finished_journals.lock();
            keepers.retain(|keeper| !finished.contains(keeper));
        }
        keepers
    }

    /// Returns whether `node` was a keeper, and not revoked yet, when it wrote a journal entry at `written_at`.
    pub(crate) fn was_keeper_at(&self, node: NodeId, written_at: UnixTime) -> bool {
        let directory = self.directory();
        directory.was_ever_keeper(node)
            && directory.revoked_at(node).is_none_or(|at| written_at < at)
    }

    /// Returns whether paths were made durable, but no keeper has a bucket any more.
    pub(crate) fn lacks_keeper(&self) -> bool {
        let is_keeper = self.bucket.is_some() && self.acts_as_keeper(self.me);
        let has_durable_records = self.directory().has_durable_records();
        has_durable_records && !is_keeper && self.other_keepers_with_bucket().is_empty()
    }

    pub(crate) fn has_bucket(&self) -> bool {
        self.bucket.is_some() || !self.other_keepers_with_bucket().is_empty()
    }

    /// Returns whether a node currently has the task of writing the bucket.
    pub(crate) fn acts_as_keeper(&self, node: NodeId) -> bool {
        self.directory().is_active_keeper(node)
    }

    /// Returns whether the bucket has a path: a keeper has said so, and this node has no reason to doubt it. This is
    /// not certain enough to justify deleting a local copy.
    pub(crate) fn is_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let bucket = self.bucket.as_ref();
        // After a sign that the bucket has lost data, the local index of its contents must be refreshed first.
        self.may_be_durable(cache, hash)
            && bucket.is_none_or(|bucket| bucket.losses.is_index_current())
    }

    /// Works like `is_durable`, but is also true while this node is still checking a suspected loss in the bucket.
    pub(crate) fn may_be_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        self.was_made_durable(cache, hash)
            && self.has_bucket()
            && !self.is_missing_in_bucket(cache, hash)
    }

    /// Returns whether the index of the bucket lacks the path. It is consulted only while a loss is suspected.
    fn is_missing_in_bucket(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let Some(bucket) = &self.bucket else {
            return false;
        };
        bucket.losses.is_suspected()
            && self
                .path(cache, &hash)
                .is_some_and(|record| !bucket.has(&record.manifest))
    }

    /// Returns whether this node's record for a path is durable or, if it has none, any record is. If the path has
    /// several versions, only the one that is served counts.
    pub(crate) fn was_made_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let mut dots = self.dots(cache, &hash);
        let has_several_versions =
            dots.len() > 1 && self.directory().versions(cache, hash).len() > 1;
        if has_several_versions && let Some(served) = self.path(cache, &hash) {
            dots.retain(|dot| {
                self.path_at(*dot)
                    .is_some_and(|path| path.manifest == served.manifest)
            });
        }
        let directory = self.directory();
        let is_durable = |dot: &RecordId| directory.is_durable(*dot);
        match dots.iter().find(|dot| dot.node == self.me) {
            Some(own) => is_durable(own),
            None => dots.iter().any(is_durable),
        }
    }

    /// Returns whether another member or the bucket has a path of the cache.
    pub(crate) fn is_kept_elsewhere(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.path(cache, hash).is_some_and(|record| {
            !self.holders(&record.info.nar_hash).is_empty() || self.is_durable(cache, *hash)
        })
    }

    /// Finds the latest live record that a keeper declared durable in this part of its log, to spot-check the bucket.
    pub(crate) fn find_durable_record(
        &self,
        keeper: NodeId,
        segments: RangeInclusive<u64>,
    ) -> Option<RecordId> {
        segments
            .rev()
            .filter_map(|seq| ok_or_log(self.replica().log().segment(keeper, seq)))
            .flat_map(|segment| {
                segment
                    .entries()
                    .map(|entry| entry.record.decode())
                    .collect::<Vec<_>>()
            })
            .flat_map(|record| match record {
                Record::Durable(dots) => dots,
                _ => Vec::new(),
            })
            .find(|dot| {
                self.liveness(*dot) == RecordLiveness::Durable && self.path_at(*dot).is_some()
            })
    }

    /// Returns the paths that a keeper has made durable. This scans all paths.
    pub(crate) fn paths_made_durable(&self) -> impl Iterator<Item = PathKey> {
        self.caches()
            .into_iter()
            .flat_map(|(cache, ..)| self.hashes(cache).map(move |hash| (cache, hash)))
            .filter(|(cache, hash)| self.was_made_durable(*cache, *hash))
    }

    /// Returns the paths that were made durable but are missing from the bucket. This scans all paths.
    pub(crate) fn paths_missing_in_bucket(&self) -> impl Iterator<Item = PathKey> {
        self.paths_made_durable()
            .filter(|(cache, hash)| self.is_missing_in_bucket(*cache, *hash))
    }

    /// Visits all paths that have non-durable records, with those records. This scans the entire directory.
    pub(crate) fn for_each_not_durable(&self, mut visit: impl FnMut(PathKey, &[RecordId])) {
        for (cache, ..) in self.caches() {
            let page_after = |after| self.directory().non_durable_paths(cache, after, PAGE_LEN);
            let mut page = page_after(None);
            while let Some(&(last, _)) = page.last() {
                for (hash, dots) in page {
                    visit((cache, hash), &dots);
                }
                page = page_after(Some(last));
            }
        }
    }

    /// Returns the records of a path that are not durable.
    pub(crate) fn dots_not_durable(&self, cache: CacheId, hash: StorePathHash) -> Vec<RecordId> {
        let directory = self.directory();
        let mut dots = directory.live_dots(cache, hash);
        dots.retain(|dot| !directory.is_durable(*dot));
        dots
    }

    /// Counts the paths that have no durable record: those of `author`, or of all nodes. This scans the directory.
    pub(crate) fn count_not_durable(&self, author: Option<NodeId>) -> u64 {
        let mut count = 0;
        self.for_each_not_durable(|(cache, hash), not_durable| {
            let is_counted =
                author.is_none_or(|node| not_durable.iter().any(|dot| dot.node == node));
            count += u64::from(is_counted && self.dots(cache, &hash).len() == not_durable.len());
        });
        count
    }

    /// Returns whether a non-durable record has the same manifest, as after re-signing, and so needs this one's data.
    pub(crate) fn is_reannounced(&self, dot: RecordId) -> bool {
        let Some(path) = self.path_at(dot) else {
            return false;
        };
        let mut others = self
            .dots_not_durable(path.cache, *path.info.path.hash())
            .into_iter()
            .filter_map(|other| self.path_at(other));
        others.any(|other| other.manifest == path.manifest)
    }

    /// Returns the liveness of a path record, or `Unknown` if its log cannot be read.
    pub(crate) fn liveness(&self, dot: RecordId) -> RecordLiveness {
        let liveness = self.read(|directory, log| directory.liveness(log, dot));
        ok_or_log(liveness.map(Some)).unwrap_or(RecordLiveness::Unknown)
    }

    /// Returns all live path records and whether each is durable.
    pub(crate) fn live_records(&self) -> HashMap<RecordId, bool> {
        let mut live_records = HashMap::new();
        self.directory().for_each_live_path(|dot, is_durable| {
            live_records.insert(dot, is_durable);
        });
        live_records
    }
}
