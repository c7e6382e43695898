//! Queries the directory about the records that announce paths, and about the holders of their NARs.

use attic_p2p::directory::PathStatus;
use attic_p2p::ids::{CacheId, NodeId, RecordId};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{NarTag, PathRecord, Record};
use attic_p2p::wire::ChunkedNarId;
use attic_store::pusher::FirstPushers;
use attic_store::{NarHash, StorePathHash};

use crate::directory::view::{DirectoryView, PAGE_LEN, PathKey, ok_or_log};

impl DirectoryView {
    /// Looks up a path by hash part. An unreadable log yields `None`.
    pub(crate) fn path(&self, cache: CacheId, hash: &StorePathHash) -> Option<PathRecord> {
        let found = self.read(|directory, log| directory.path(log, cache, *hash));
        ok_or_log(found).map(|(_, record)| record)
    }

    /// Looks up one particular version of a path. An unreadable log yields `None`.
    pub(crate) fn version(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
        nar: NarTag,
    ) -> Option<PathRecord> {
        let found = self.read(|directory, log| directory.version(log, cache, *hash, nar));
        ok_or_log(found).map(|(_, record)| record)
    }

    /// Returns one record for each version of a path, starting with the winning version that all members converge on.
    pub(crate) fn versions(&self, cache: CacheId, hash: &StorePathHash) -> Vec<PathRecord> {
        let Some(winner) = self.path(cache, hash) else {
            return Vec::new();
        };
        let mut nars = self.directory().versions(cache, *hash);
        nars.retain(|nar| *nar != NarTag::of(&winner.info.nar_hash));
        let others = nars
            .into_iter()
            .filter_map(|nar| self.version(cache, hash, nar));
        std::iter::once(winner).chain(others).collect()
    }

    /// Returns a path's live record by a present or former writer of the cache. The path's signature is not checked.
    pub(crate) fn unverified_path(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<PathRecord> {
        let directory = self.directory();
        let name = &directory.cache(cache)?.genesis.name;
        let dots = directory.live_dots(cache, *hash).into_iter();
        let dot = dots
            .filter(|dot| directory.was_ever_writer(dot.node, name))
            .min()?;
        drop(directory);
        self.path_at(dot)
    }

    pub(crate) fn nar_path(&self, cache: CacheId, nar: &NarHash) -> Option<PathRecord> {
        let found = self.read(|directory, log| directory.path_by_nar(log, cache, nar));
        ok_or_log(found).map(|(_, record)| record)
    }

    /// Returns the path record at `dot`, even if removed.
    pub(crate) fn path_at(&self, dot: RecordId) -> Option<PathRecord> {
        match ok_or_log(self.read(|directory, log| directory.record(log, dot)))? {
            Record::Path(path) => Some(path),
            _ => None,
        }
    }

    pub(crate) fn dots(&self, cache: CacheId, hash: &StorePathHash) -> Vec<RecordId> {
        self.directory().live_dots(cache, *hash)
    }

    /// Returns the live records that announce this NAR with this list of chunks, for the path that `nar_path` finds.
    pub(crate) fn dots_of_object(&self, cache: CacheId, object: &ChunkedNarId) -> Vec<RecordId> {
        let Some(path) = self.nar_path(cache, &object.nar) else {
            return Vec::new();
        };
        let mut dots = self.dots(cache, path.info.path.hash());
        dots.retain(|dot| {
            self.path_at(*dot).is_some_and(|path| {
                path.info.nar_hash == object.nar && path.manifest == object.manifest
            })
        });
        dots
    }

    pub(crate) fn is_announced(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        !self.dots(cache, hash).is_empty()
    }

    /// Returns this node's live record for a path. An unreadable log yields `None`.
    pub(crate) fn own_record(&self, id: CacheId, hash: &StorePathHash) -> Option<PathRecord> {
        let record = self.read(|directory, log| {
            let mut dots = directory.live_dots(id, *hash).into_iter();
            ok_or_log(directory.record(log, dots.find(|dot| dot.node == self.me)?))
        });
        match record? {
            Record::Path(path) => Some(path),
            _ => None,
        }
    }

    /// Compares a stored path with the records and removals. An unreadable log yields `Unverified`, so the path stays.
    pub(crate) fn status(&self, key: PathKey, nar: &NarHash, pushed_at: UnixTime) -> PathStatus {
        let status = self.read(|directory, log| directory.status(log, key, nar, pushed_at));
        ok_or_log(status.map(Some)).unwrap_or(PathStatus::Unverified)
    }

    /// Returns the members that first pushed one version of a path.
    pub(crate) fn pushers(&self, key: PathKey, nar: &NarHash) -> FirstPushers {
        let pushers = self.read(|directory, log| directory.pushers(log, key, nar));
        ok_or_log(pushers.map(Some)).unwrap_or_default()
    }

    /// Returns the time of the latest push among a path's records, including removed ones.
    pub(crate) fn last_push(&self, cache: CacheId, hash: &StorePathHash) -> UnixTime {
        let last = self.read(|directory, log| directory.last_push(log, cache, *hash));
        ok_or_log(last.map(Some)).unwrap_or(UnixTime(0))
    }

    /// Returns the timestamp for a push made at `now`. It is later than every known removal of the path.
    pub(crate) fn push_time(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
        now: UnixTime,
    ) -> UnixTime {
        self.directory().push_time(cache, *hash, now)
    }

    /// Returns whether a record from a peer's reply may be served before the logs have it: no known removal covers it.
    pub(crate) fn accepts_reply(&self, record: &PathRecord) -> bool {
        self.directory().may_serve_peer_record(record)
    }

    /// Returns the announced holders of a NAR, excluding this node.
    pub(crate) fn holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = self.directory().holders(NarTag::of(nar));
        holders.retain(|node| *node != self.me);
        holders
    }

    /// Scans the paths of a cache, paged to keep the directory lock short.
    pub(crate) fn hashes(&self, cache: CacheId) -> impl Iterator<Item = StorePathHash> {
        let page = move |after| Some(self.directory().paths(cache, after, PAGE_LEN));
        std::iter::successors(page(None), move |before| page(Some(*before.last()?))).flatten()
    }

    pub(crate) fn count_paths(&self, cache: CacheId) -> u64 {
        self.hashes(cache).count() as u64
    }
}
