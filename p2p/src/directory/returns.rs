//! Decides which removed paths come back.
//!
//! A remover counts references in the logs that it has, and marks the paths that nothing needs as
//! [unneeded](crate::record::RemovalMarks). It may not have heard of a push or a pin. So if a live path or a pin turns
//! out to need such a path, directly or through others like it, the path *returns*: the members that store it announce
//! it again.
//!
//! A return repeats a push of one second after the tombstone. Unlike a new push, it therefore credits nobody, and is
//! ended by a later removal that its author has not seen.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::{NarHash, PathInfo, StorePathHash};

use crate::directory::Directory;
use crate::ids::CacheId;
use crate::log::{LogError, LogStore};
use crate::membership::time::UnixTime;
use crate::record::{Record, RemovalMarks};

/// A path that is alive or was removed as unneeded, and that refers to some of the paths in question.
pub struct Referrer {
    hash: StorePathHash,
    /// Those of the paths in question to which it refers.
    references: Vec<StorePathHash>,
    is_alive: bool,
}

/// A path in this node's store. The logs may not have its record yet, or no longer.
pub struct StoredReferrer {
    pub info: PathInfo,
    pub pushed_at: UnixTime,
    /// Whether its record is on its way to the directory.
    pub awaits_record: bool,
}

/// Returns those of the removed `paths` that a live path or one of `pins` needs.
///
/// `referrers_of` calls [`Directory::referrers`], once for each level. The directory need not stay locked in between.
pub fn find_needed<E>(
    paths: &BTreeSet<StorePathHash>,
    pins: impl IntoIterator<Item = StorePathHash>,
    mut referrers_of: impl FnMut(&BTreeSet<StorePathHash>) -> Result<Vec<Referrer>, E>,
) -> Result<BTreeSet<StorePathHash>, E> {
    // The search goes up through removed paths, and notes the way back down.
    let mut references: BTreeMap<_, Vec<_>> = paths.iter().map(|hash| (*hash, vec![])).collect();
    let mut to_visit: Vec<_> = pins.into_iter().collect();
    let mut frontier = paths.clone();
    while !frontier.is_empty() {
        for referrer in referrers_of(&std::mem::take(&mut frontier))? {
            if referrer.is_alive {
                to_visit.extend(referrer.references);
                continue;
            }
            if !references.contains_key(&referrer.hash) {
                frontier.insert(referrer.hash);
            }
            let below = references.entry(referrer.hash).or_default();
            below.extend(referrer.references);
        }
    }
    let mut needed = BTreeSet::new();
    while let Some(hash) = to_visit.pop() {
        if let Some(below) = references.remove(&hash) {
            needed.insert(hash);
            to_visit.extend(below);
        }
    }
    Ok(&needed & paths)
}

impl Directory {
    /// The time of the push that a return of a stored path repeats. `None` if the path cannot return.
    pub fn return_time<L: LogStore>(
        &self,
        log: &L,
        (cache, hash): (CacheId, StorePathHash),
        nar: &NarHash,
        pushed_at: UnixTime,
    ) -> Result<Option<UnixTime>, LogError> {
        let may_return = self.is_removed_as_unneeded(log, cache, hash, pushed_at)?
            && self.path(log, cache, hash)?.is_none()
            && !self.is_version_quarantined(log, cache, hash, nar)?;
        Ok(may_return.then(|| self.push_time(cache, hash, UnixTime(0))))
    }

    /// The referrers of `paths` among the records, removed ones included, and among the `stored` paths.
    pub fn referrers<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        paths: &BTreeSet<StorePathHash>,
        stored: &[StoredReferrer],
    ) -> Result<Vec<Referrer>, LogError> {
        let mut referrers = Vec::new();
        let mut add = |info: &PathInfo, pushed_at: UnixTime, is_alive: bool| {
            let hash = *info.path.hash();
            let all = info.references.iter().map(|path| *path.hash());
            let references: Vec<_> = all
                .filter(|reference| *reference != hash && paths.contains(reference))
                .collect();
            if !references.is_empty()
                && (is_alive || self.is_removed_as_unneeded(log, cache, hash, pushed_at)?)
            {
                referrers.push(Referrer {
                    hash,
                    references,
                    is_alive,
                });
            }
            Ok(())
        };
        for (author, position) in self.logged_referrer_candidates(cache, paths) {
            let dot = self.dot(author, position);
            if let Some(Record::Path(record)) = self.record(log, dot)? {
                let live = self.live_dots(cache, *record.info.path.hash());
                let is_alive =
                    live.contains(&dot) && self.stale_reason(log, dot, &record)?.is_none();
                add(&record.info, record.pushed_at(), is_alive)?;
            }
        }
        for path in stored {
            add(&path.info, path.pushed_at, path.awaits_record)?;
        }
        Ok(referrers)
    }

    /// The removed paths of a cache, each with the marks of its latest removal.
    pub fn removed_paths(&self, cache: CacheId) -> BTreeMap<StorePathHash, RemovalMarks> {
        let number = self.cache_numbers.number(&cache).into_iter();
        number
            .flat_map(|number| self.tombstones.with_prefix(number, |row| row.cache))
            .map(|row| StorePathHash::from_bytes(row.hash))
            .filter(|hash| self.versions(cache, *hash).is_empty())
            .filter_map(|hash| Some((hash, self.tombstone(cache, hash)?.marks)))
            .collect()
    }

    /// Whether a path has tombstones since its last push, and all of them call it unneeded.
    fn is_removed_as_unneeded<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
        pushed_at: UnixTime,
    ) -> Result<bool, LogError> {
        let last_push = pushed_at.max(self.last_push(log, cache, hash)?);
        let mut since = self
            .valid_tombstones(cache, hash)
            .filter(|tombstone| u64::from(tombstone.at) >= last_push.0)
            .peekable();
        Ok(since.peek().is_some() && since.all(|tombstone| tombstone.marks.is_unneeded))
    }
}
