//! Says what a cache contains: the store's rows and, if the cache is shared, the directory's records.
//!
//! A row takes precedence over a record of the same path. Everything here only reads, and blocks on the disk.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use attic_p2p::ids::CacheId;
use attic_p2p::log::LogError;
use attic_p2p::record::{NarTag, PathRecord, RemovalReason};
use attic_store::liveness::PathUseGraph;
use attic_store::pusher::FirstPushers;
use attic_store::record::PathRow;
use attic_store::{NarHash, PathInfo, Store, StoreError, StorePathHash};

use crate::api::failure::Failure;
use crate::caches::Cache;
use crate::caches::removals::RemovalLists;
use crate::caches::rows::for_each_row;
use crate::directory::view::DirectoryView;

pub(crate) mod referrers;

/// The paths of one cache, wherever they are stored. An operation gets it once, from `LocalNode::contents`, or from
/// `ClusterContext::contents` inside a cluster's component.
pub(crate) struct CacheContents<'a> {
    store: &'a Store,
    cache: &'a Cache,
    /// `None` for a local cache, and for a shared one while its cluster starts or stops.
    shared: Option<(CacheId, DirectoryView)>,
    removals: &'a RemovalLists,
    /// The cache's entries in `removals`, which are read at the first use.
    listed_removals: OnceCell<BTreeMap<StorePathHash, RemovalReason>>,
}

pub(crate) enum CachedPath {
    Stored(PathRow),
    /// Only other members or the bucket can serve it.
    Announced(PathRecord),
}

/// Consecutive paths in the order of their hashes, each with its row if this node stores it.
pub(crate) struct ContentsPage {
    pub(crate) paths: BTreeMap<StorePathHash, Option<PathRow>>,
    /// The hash after which the next page begins, unless this is the last one.
    pub(crate) next: Option<StorePathHash>,
}

impl<'a> CacheContents<'a> {
    pub(crate) fn new(
        store: &'a Store,
        removals: &'a RemovalLists,
        view: Option<DirectoryView>,
        cache: &'a Cache,
    ) -> Self {
        Self {
            store,
            cache,
            shared: view.and_then(|view| Some((cache.settings.shared_as?, view))),
            removals,
            listed_removals: OnceCell::new(),
        }
    }

    /// The part of the cache that this node stores.
    pub(crate) fn stored_part(&self) -> Self {
        Self::new(self.store, self.removals, None, self.cache)
    }

    /// Looks a path up. A row that is damaged or withheld does not count.
    pub(crate) fn path(&self, hash: &StorePathHash) -> Result<Option<CachedPath>, StoreError> {
        let row = self.store.path(&self.cache.name, hash)?;
        Ok(CachedPath::of(row, || self.record(hash)))
    }

    pub(crate) fn info(&self, hash: &StorePathHash) -> Result<Option<PathInfo>, StoreError> {
        Ok(self.path(hash)?.map(CachedPath::into_info))
    }

    /// Like `path`, but any row counts, as it must for a removal.
    pub(crate) fn listed_path(
        &self,
        hash: &StorePathHash,
    ) -> Result<Option<CachedPath>, StoreError> {
        let row = self.store.listed_path(&self.cache.name, hash)?;
        Ok(CachedPath::of(row, || self.record(hash)))
    }

    /// Like `path`, but without the costly check of a record's signature. The result must not be served.
    pub(crate) fn unverified_path(
        &self,
        hash: &StorePathHash,
    ) -> Result<Option<CachedPath>, StoreError> {
        let row = self.store.path(&self.cache.name, hash)?;
        Ok(self.load_unverified(hash, row))
    }

    /// Whether any member has the path. This reads no record. A withheld row does not count, as its path was removed.
    pub(crate) fn has(&self, hash: &StorePathHash) -> Result<bool, StoreError> {
        if let Some((id, view)) = &self.shared
            && !view.directory().versions(*id, *hash).is_empty()
        {
            return Ok(true);
        }
        let name = &self.cache.name;
        Ok(self.store.listed_path(name, hash)?.is_some() && !self.store.is_withheld(name, hash))
    }

    /// Whether any member has the path with this NAR, even if the cache serves another version.
    pub(crate) fn has_version(&self, info: &PathInfo) -> Result<bool, StoreError> {
        let hash = info.path.hash();
        let row = self.store.listed_path(&self.cache.name, hash)?;
        if row.is_some_and(|row| row.info.nar_hash == info.nar_hash) {
            return Ok(true);
        }
        let Some((id, view)) = &self.shared else {
            return Ok(false);
        };
        let record = view.version(*id, hash, NarTag::of(&info.nar_hash));
        Ok(record.is_some_and(|record| record.info.nar_hash == info.nar_hash))
    }

    /// Whether a member has announced the path with this NAR. This reads no record.
    pub(crate) fn is_announced(&self, hash: &StorePathHash, nar: &NarHash) -> bool {
        self.shared.as_ref().is_some_and(|(id, view)| {
            let versions = view.directory().versions(*id, *hash);
            versions.contains(&NarTag::of(nar))
        })
    }

    pub(crate) fn is_kept_elsewhere(&self, hash: &StorePathHash) -> bool {
        let shared = self.shared.as_ref();
        shared.is_some_and(|(id, view)| view.is_kept_elsewhere(*id, hash))
    }

    fn record(&self, hash: &StorePathHash) -> Option<PathRecord> {
        let (id, view) = self.shared.as_ref()?;
        view.path(*id, hash)
    }

    /// Completes an entry of a page. A record's signature is not checked, so the result must not be served.
    pub(crate) fn load_unverified(
        &self,
        hash: &StorePathHash,
        row: Option<PathRow>,
    ) -> Option<CachedPath> {
        CachedPath::of(row, || self.unverified_record(hash))
    }

    fn unverified_record(&self, hash: &StorePathHash) -> Option<PathRecord> {
        let (id, view) = self.shared.as_ref()?;
        view.unverified_path(*id, hash)
    }

    /// Returns the next `limit` paths, which is at least 1.
    pub(crate) fn page(
        &self,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Result<ContentsPage, StoreError> {
        let mut paths = BTreeMap::new();
        if let Some((id, view)) = &self.shared {
            let announced = view.directory().paths(*id, after, limit);
            paths.extend(announced.into_iter().map(|hash| (hash, None)));
        }
        for row in self.store.paths(&self.cache.name, after, limit)? {
            paths.insert(*row.info.path.hash(), Some(row));
        }
        while paths.len() > limit {
            paths.pop_last();
        }
        let next = paths.keys().nth(limit - 1).copied();
        Ok(ContentsPage { paths, next })
    }

    /// Returns the first `limit` matches in the order of their hashes, or those that it has found within `time_max`.
    pub(crate) fn search(
        &self,
        mut after: Option<StorePathHash>,
        limit: usize,
        time_max: Duration,
        is_match: impl Fn(&PathInfo) -> bool,
    ) -> Result<Vec<PathInfo>, StoreError> {
        let started = Instant::now();
        let mut found = Vec::new();
        loop {
            let page = self.page(after, SEARCH_PAGE_LEN)?;
            for (hash, row) in page.paths {
                if found.len() == limit || started.elapsed() > time_max {
                    return Ok(found);
                }
                // Only a record that matches gets the check of its signature.
                let path = CachedPath::of(row, || {
                    let unverified = self.unverified_record(&hash)?;
                    is_match(&unverified.info).then(|| self.record(&hash))?
                });
                found.extend(path.map(CachedPath::into_info).filter(&is_match));
            }
            after = page.next;
            if after.is_none() {
                return Ok(found);
            }
        }
    }

    /// Returns those of `paths` to which another path of the cache refers.
    pub(crate) fn needed_by_others(
        &self,
        paths: &BTreeSet<StorePathHash>,
    ) -> Result<BTreeSet<StorePathHash>, Failure> {
        let mut unreferenced = paths.clone();
        self.store
            .retain_unreferenced(&self.cache.name, &mut unreferenced, paths)?;
        if let Some((id, view)) = &self.shared {
            view.read(|directory, log| {
                directory.retain_unreferenced(log, *id, &mut unreferenced, paths)
            })?;
        }
        Ok(paths - &unreferenced)
    }

    /// Returns the last push or read of a path that a member has announced, or this node has seen, in Unix seconds.
    pub(crate) fn last_use(&self, hash: &StorePathHash) -> Result<u64, Failure> {
        let mut used_at = 0;
        if let Some(row) = self.store.listed_path(&self.cache.name, hash)? {
            used_at = self.store.accessed_at(&row)?;
        }
        if let Some((id, view)) = &self.shared
            && let Some(announced) = view.path_use(*id, hash)?
        {
            used_at = used_at.max(announced.used_at.0);
        }
        Ok(used_at)
    }

    /// Returns the references and the [last use](Self::last_use) of all paths. It leaves out the rows that this node
    /// has not used since `rows_since`.
    pub(crate) fn uses<E>(&self, rows_since: u64) -> Result<PathUseGraph, E>
    where
        E: From<StoreError> + From<LogError>,
    {
        let mut uses = PathUseGraph::default();
        if let Some((id, view)) = &self.shared {
            view.for_each_use(*id, |path| {
                uses.insert(path.hash, path.used_at.0, path.references);
            })?;
        }
        for_each_row(self.store, self.cache, |row| {
            let used_at = self.store.accessed_at(row)?;
            if used_at >= rows_since {
                let references = row.info.references.iter().map(|path| *path.hash());
                uses.insert(*row.info.path.hash(), used_at, references);
            }
            Ok(())
        })?;
        Ok(uses)
    }

    /// Returns the first members that pushed the path with this NAR. The records decide, so that all members agree.
    pub(crate) fn pushers(&self, info: &PathInfo) -> Result<FirstPushers, StoreError> {
        let row = self.store.path(&self.cache.name, info.path.hash())?;
        Ok(match row.filter(|row| row.info.nar_hash == info.nar_hash) {
            Some(row) => self.pushers_of_row(&row),
            None => self.recorded_pushers(info),
        })
    }

    pub(crate) fn pushers_of_row(&self, row: &PathRow) -> FirstPushers {
        // Most paths have only their pusher's record. The row then says the same, and is faster to read.
        let is_complete = self.shared.as_ref().is_none_or(|(id, view)| {
            let dots = view.dots(*id, row.info.path.hash());
            let first = row.pushers.first().map(|pusher| pusher.node);
            matches!(dots[..], [dot] if first == Some(*dot.node.as_bytes()))
        });
        if !is_complete {
            let recorded = self.recorded_pushers(&row.info);
            if !recorded.is_empty() {
                return recorded;
            }
        }
        row.pushers.clone()
    }

    pub(crate) fn recorded_pushers(&self, info: &PathInfo) -> FirstPushers {
        match &self.shared {
            Some((id, view)) => view.pushers((*id, *info.path.hash()), &info.nar_hash),
            None => FirstPushers::default(),
        }
    }

    /// Returns why the cache no longer has a path, or `None` if it has it or never had. A local cache remembers no
    /// expiry.
    pub(crate) fn removal(&self, hash: &StorePathHash) -> Result<Option<RemovalReason>, Failure> {
        if let Some((id, view)) = &self.shared
            && let Some(reason) = view.removal_reason(*id, hash)
        {
            return Ok(Some(reason));
        }
        if self.has(hash)? {
            return Ok(None);
        }
        self.listed_removal(hash)
    }

    /// Whether a push of this NAR would undo a removal. It would even if the path has come back with another NAR,
    /// because this may be the very one that was bad.
    pub(crate) fn would_undo_removal(
        &self,
        hash: &StorePathHash,
        nar: &NarHash,
    ) -> Result<bool, Failure> {
        let is_logged = match &self.shared {
            Some((id, view)) => view.has_tombstone(*id, hash) || view.is_removed(*id, hash),
            None => false,
        };
        if !is_logged && self.listed_removal(hash)?.is_none() {
            return Ok(false);
        }
        let record = self.record(hash);
        Ok(record.is_none_or(|record| record.info.nar_hash != *nar))
    }

    /// Whether a removal keeps the path from being served from a Nix store. It does in case of doubt.
    pub(crate) fn is_barred_from_stores(&self, hash: &StorePathHash) -> bool {
        match &self.shared {
            Some((id, view)) => view.is_barred_from_stores(*id, hash),
            None if self.cache.settings.shared_as.is_some() => true,
            None => !matches!(self.listed_removal(hash), Ok(None)),
        }
    }

    /// Looks for a removal from the time when no cluster shared the cache, even if the path was pushed again since.
    fn listed_removal(&self, hash: &StorePathHash) -> Result<Option<RemovalReason>, Failure> {
        let listed = match self.listed_removals.get() {
            Some(listed) => listed,
            None => {
                let read = self.removals.reasons(&self.cache.name);
                let read = read.map_err(Failure::internal)?;
                self.listed_removals.get_or_init(|| read)
            }
        };
        Ok(listed.get(hash).copied())
    }
}

impl CachedPath {
    fn of(row: Option<PathRow>, record: impl FnOnce() -> Option<PathRecord>) -> Option<Self> {
        match row {
            Some(row) => Some(Self::Stored(row)),
            None => record().map(Self::Announced),
        }
    }

    pub(crate) fn into_info(self) -> PathInfo {
        match self {
            Self::Stored(row) => row.info,
            Self::Announced(record) => record.info,
        }
    }
}

/// Returns `roots` and all that they refer to, directly or not. `find` gets each of these hashes once. A cache need not
/// have all that its paths refer to, so the result also has those for which it returns `None`.
pub(crate) fn closure<E>(
    roots: impl IntoIterator<Item = StorePathHash>,
    mut find: impl FnMut(&StorePathHash) -> Result<Option<PathInfo>, E>,
) -> Result<BTreeSet<StorePathHash>, E> {
    let mut reached: BTreeSet<_> = roots.into_iter().collect();
    let mut to_visit: Vec<_> = reached.iter().copied().collect();
    while let Some(hash) = to_visit.pop() {
        if let Some(info) = find(&hash)? {
            let references = info.references.iter().map(|path| *path.hash());
            to_visit.extend(references.filter(|hash| reached.insert(*hash)));
        }
    }
    Ok(reached)
}

const SEARCH_PAGE_LEN: usize = 1024;
