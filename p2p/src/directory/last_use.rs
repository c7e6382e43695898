//! Tells from the touch records when each path was last used, so that unused ones can expire.
//!
//! The latest touch by any author counts. Touches are not verified, so a member can keep any path
//! that it may read from expiring, but cannot make a path expire early.

use attic_store::{CacheName, StorePathHash};

use crate::directory::author::EncryptedForCacheId;
use crate::directory::position::RecordPosition;
use crate::directory::views::PathRetentionInfo;
use crate::directory::{Directory, LastReadRow, RemovalRow};
use crate::ids::CacheId;
use crate::log::{LogError, LogStore};
use crate::membership::time::UnixTime;
use crate::record::{PathTag, Pin, Record, TouchRecord};

impl Directory {
    /// The usage of up to `limit` published, unremoved paths after `after`, in order. Signatures are not checked.
    ///
    /// **Errors**: the log cannot be read or an indexed record is missing, so a path's references are unknown.
    pub fn path_usages<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Result<Vec<PathRetentionInfo>, LogError> {
        let hashes = self.paths(cache, after, limit).into_iter();
        let each = hashes.filter_map(|hash| self.path_usage(log, cache, hash).transpose());
        each.collect()
    }

    /// Like [`Directory::path_usages`], with the same errors, for one path. `None` if it has no live record.
    pub fn path_usage<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Option<PathRetentionInfo>, LogError> {
        let dots = self.live_dots(cache, hash);
        if dots.is_empty() {
            return Ok(None);
        }
        let mut path = PathRetentionInfo {
            hash,
            dots,
            used_at: self.touched_at(cache, hash),
            references: Vec::new(),
        };
        for dot in &path.dots {
            let Some(Record::Path(record)) = self.record(log, *dot)? else {
                return Err(LogError::damaged(dot.node, dot.seq));
            };
            path.used_at = path.used_at.max(record.used_at);
            let references = record.info.references.iter();
            path.references.extend(references.map(|path| *path.hash()));
        }
        Ok(Some(path))
    }

    /// The end of the last hour with a reported read of the path, or 0 if there is no report.
    pub fn touched_at(&self, cache: CacheId, hash: StorePathHash) -> UnixTime {
        let Some(cache) = self.cache_numbers.number(&cache) else {
            return UnixTime(0);
        };
        let of_path = self.touch_rows(cache, PathTag::of(&hash));
        let last = of_path.map(|row| row.hour).max();
        UnixTime(last.map_or(0, |hour| (u64::from(hour) + 1) * HOUR))
    }

    /// Whether the logs remember that a pin was withdrawn after it was set, so that it must not be announced again.
    pub fn was_unpinned(&self, pin: &Pin) -> bool {
        let Some(config) = self.cache(pin.cache) else {
            return false;
        };
        self.pins.iter().any(|((author, position), logged)| {
            (logged.cache, &logged.name, &logged.path) == (pin.cache, &pin.name, &pin.path)
                && logged.created_at >= pin.created_at
                && self.is_removed(*author, *position, &config.genesis.name)
        })
    }

    /// Indexes a touch, keeping the latest hour per path and author; `None` means that it is ignored. A new path counts
    /// against its author's quota. Sealed records have a separate quota, as not every node can read and count them.
    pub(super) fn fold_touch(
        &mut self,
        author: u32,
        encrypted_for: EncryptedForCacheId,
        touch: &TouchRecord,
    ) -> Option<()> {
        let cache = self.intern_cache(author, touch.cache)?;
        let hour = touch.hour;
        for &tag in &touch.paths {
            let last = self.last_touch(cache, tag, author);
            let quota = &mut self.derived(author)?.touched;
            match last {
                Some(last) if last.hour >= hour => continue,
                Some(last) => _ = self.touches.remove(&last),
                None if quota.take(encrypted_for, TOUCHED_MAX).is_some() => {}
                None => {
                    self.ignored_records += 1;
                    continue;
                }
            }
            self.touches.insert(LastReadRow {
                cache,
                tag,
                author,
                hour,
            });
        }
        Some(())
    }

    /// Whether a touch is too old to retain any path, as of the latest time in its author's log.
    fn is_too_old(&self, author: u32, touch: &TouchRecord) -> bool {
        let period = self.cache(touch.cache).and_then(|config| config.retention);
        let now = self.authors.get(&author).map(|author| author.hlc / 1000);
        let (Some(period), Some(now)) = (period, now) else {
            return false;
        };
        let read_at = u64::from(touch.hour).saturating_mul(HOUR);
        let kept_for = period.saturating_mul(2).saturating_add(TOUCH_MARGIN);
        read_at.saturating_add(kept_for) < now
    }

    /// The paths of `touch` that a checkpoint must keep: those for which it is its author's latest touch.
    pub(super) fn live_touches(&self, author: u32, touch: &TouchRecord) -> Vec<PathTag> {
        let Some(cache) = self.cache_numbers.number(&touch.cache) else {
            return Vec::new();
        };
        if self.is_too_old(author, touch) {
            return Vec::new();
        }
        let last_hour = |tag: &PathTag| Some(self.last_touch(cache, *tag, author)?.hour);
        let is_last = |tag: &PathTag| last_hour(tag) == Some(touch.hour);
        touch.paths.iter().copied().filter(is_last).collect()
    }

    /// Before the log of an ended CI job is dropped, the administrator `heir` copies its touches into its own log. This
    /// keeps the paths of `touch` that need copying: nobody has read them later, and `heir` has not copied them yet.
    pub(super) fn retain_touches_to_copy(&self, heir: u32, touch: &mut TouchRecord) {
        let Some((cache, _)) = self.live_cache(touch.cache) else {
            touch.paths.clear();
            return;
        };
        touch.paths.retain(|tag| {
            let mut rows = self.touch_rows(cache, *tag);
            !rows.any(|row| row.hour > touch.hour || (row.hour == touch.hour && row.author == heir))
        });
    }

    fn last_touch(&self, cache: u16, tag: PathTag, author: u32) -> Option<LastReadRow> {
        let mut of_path = self.touch_rows(cache, tag);
        of_path.find(|row| row.author == author).copied()
    }

    fn touch_rows(&self, cache: u16, tag: PathTag) -> impl Iterator<Item = &LastReadRow> {
        self.touches
            .with_prefix((cache, tag), |row| (row.cache, row.tag))
    }

    /// The valid removals of a record: those by its author, or by a member with the right to write the cache `name`.
    pub(super) fn removals_of(
        &self,
        author: u32,
        position: RecordPosition,
        name: &CacheName,
    ) -> impl Iterator<Item = &RemovalRow> {
        self.all_removals((author, position))
            .filter(move |removal| {
                removal.by == author || self.was_ever_writer(self.nodes.name(removal.by), name)
            })
    }

    /// The removals, authorised or not, of the record at `location`.
    pub(super) fn all_removals(
        &self,
        location: (u32, RecordPosition),
    ) -> impl Iterator<Item = &RemovalRow> {
        self.removals
            .with_prefix(location, |row| (row.author, row.position))
    }
}

/// Maximum touched paths per author. Every node ignores the same excess.
const TOUCHED_MAX: u32 = 1 << 20;
const HOUR: u64 = 60 * 60;
/// A checkpoint keeps touches for twice the retention period plus these seconds, for clock skew and slow propagation.
const TOUCH_MARGIN: u64 = 7 * 24 * HOUR;
