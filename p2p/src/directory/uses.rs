//! Last-use times of paths, for garbage collection.
//!
//! The latest touch by any author counts. Touches are not verified, so a member can keep any path
//! that it may read from expiring, but cannot make a path expire early.

use std::collections::BTreeSet;

use attic_store::StorePathHash;

use crate::directory::author::Spot;
use crate::directory::fold::Seal;
use crate::directory::{Directory, Removal};
use crate::ids::{CacheId, Dot, NodeId};
use crate::log::{Log, LogError};
use crate::membership::time::UnixTime;
use crate::record::{DelReason, PathTag, Record, Touch};

/// The latest hour in which `author` reported a read of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TouchRow {
    pub(super) cache: u16,
    pub(super) tag: PathTag,
    pub(super) author: u16,
    pub(super) hour: u32,
}

/// A path of a cache and the data that determines its retention.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathUse {
    /// Its hash part.
    pub hash: StorePathHash,
    /// The path's live records, trusted or not. A removal must name all of them.
    pub dots: Vec<Dot>,
    /// The latest reported push or read.
    pub used_at: UnixTime,
    /// The references from all of these records.
    pub references: Vec<StorePathHash>,
}

/// A record that must be removed because the records it renews were removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outlived {
    /// The renewing record.
    pub dot: Dot,
    /// Why the renewed records were removed.
    pub reason: DelReason,
    /// The nodes that removed them.
    pub removed_by: BTreeSet<NodeId>,
}

impl Directory {
    /// Up to `limit` published, unremoved paths after `after`, in order. Signatures are not
    /// checked.
    ///
    /// **Errors**: the log cannot be read or lacks an indexed record, so a path's references are
    /// unknown.
    pub fn uses<L: Log>(
        &self,
        log: &L,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Result<Vec<PathUse>, LogError> {
        let hashes = self.paths(cache, after, limit).into_iter();
        let each = hashes.filter_map(|hash| self.path_use(log, cache, hash).transpose());
        each.collect()
    }

    /// One path, as in [`Directory::uses`]. `None` if it has no live record.
    ///
    /// **Errors**: the log cannot be read or lacks an indexed record.
    pub fn path_use<L: Log>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Option<PathUse>, LogError> {
        let dots = self.dots(cache, hash);
        if dots.is_empty() {
            return Ok(None);
        }
        let mut path = PathUse {
            hash,
            dots,
            used_at: self.touched_at(cache, hash),
            references: Vec::new(),
        };
        for dot in &path.dots {
            let Some(Record::Path(record)) = self.record(log, *dot)? else {
                return Err(LogError {
                    node: dot.node,
                    seq: dot.seq,
                    source: std::io::ErrorKind::InvalidData.into(),
                });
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
        let of_path = self.touches_of(cache, PathTag::of(&hash));
        let last = of_path.map(|row| row.hour).max();
        UnixTime(last.map_or(0, |hour| (u64::from(hour) + 1) * HOUR))
    }

    /// Why a path is no longer in a cache. For each record, the most severe authorised reason
    /// counts. Across records the mildest counts, since the author of a more severe removal did not
    /// mean or know the other record. `None` if the path is present or no removed record of it
    /// remains.
    pub fn why_removed(&self, cache: CacheId, hash: StorePathHash) -> Option<DelReason> {
        let (number, config) = self.living(cache)?;
        let name = &config.genesis.name;
        let mut why = None;
        for row in self.rows_of(number, hash) {
            if self.is_said(row, name) {
                return None;
            }
            let removals = self.removals_of(row.author, row.spot, name);
            let gravest = removals.map(|removal| removal.reason).max();
            why = why.into_iter().chain(gravest).min();
        }
        why
    }

    /// A path's records that [renew](crate::record::PathRecord::renews) only validly removed
    /// records. Their authors had not received the removals yet.
    ///
    /// **Errors**: the log cannot be read.
    pub fn outlived<L: Log>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Vec<Outlived>, LogError> {
        let living = self.living(cache).filter(|_| self.removals.len() > 0);
        let Some((number, config)) = living else {
            return Ok(Vec::new());
        };
        let name = &config.genesis.name;
        let mut outlived = Vec::new();
        for row in self
            .rows_of(number, hash)
            .filter(|row| self.is_said(row, name))
        {
            let record = self.read_spot(row.author, row.spot, log)?;
            let Some(Record::Path(path)) = record else {
                continue;
            };
            let mut found = Outlived {
                dot: self.dot(row.author, row.spot),
                reason: DelReason::Quarantine,
                removed_by: BTreeSet::new(),
            };
            let all = path.renews.iter().all(|dot| {
                let place = self.nodes.number(&dot.node).zip(Spot::of(dot));
                let removals = place.into_iter();
                let removals =
                    removals.flat_map(|(author, spot)| self.removals_of(author, spot, name));
                let mut gravest = None;
                for removal in removals {
                    gravest = gravest.max(Some(removal.reason));
                    found.removed_by.insert(self.nodes.name(removal.by));
                }
                found.reason = gravest.map_or(found.reason, |reason| reason.min(found.reason));
                gravest.is_some()
            });
            if all && !path.renews.is_empty() {
                outlived.push(found);
            }
        }
        Ok(outlived)
    }

    /// Whether a pin of this name and path was set once, and was withdrawn.
    pub fn was_unpinned(&self, cache: CacheId, name: &str, path: &StorePathHash) -> bool {
        let Some(config) = self.cache(cache) else {
            return false;
        };
        let pins = self
            .pins
            .iter()
            .filter(|(_, pin)| pin.cache == cache && pin.name == name && pin.path.hash() == path);
        let mut pins = pins.map(|((author, spot), _)| (*author, *spot));
        pins.any(|(author, spot)| self.is_removed(author, spot, &config.genesis.name))
    }

    pub(super) fn fold_touch(&mut self, (author, seal): (u16, Seal), touch: &Touch) {
        let Some(cache) = self.cache_number(author, touch.cache) else {
            self.ignored += 1;
            return;
        };
        for tag in &touch.paths {
            let row = TouchRow {
                cache,
                tag: *tag,
                author,
                hour: touch.hour,
            };
            match self.last_touch(cache, *tag, author) {
                Some(last) if last.hour >= row.hour => continue,
                Some(last) => drop(self.touches.remove(&last)),
                None if !self.has_room_to_touch(author, seal) => {
                    self.ignored += 1;
                    continue;
                }
                None => {}
            }
            self.touches.insert(row);
        }
    }

    /// Sealed touches have a separate quota, since not every node can read them.
    fn has_room_to_touch(&mut self, author: u16, seal: Seal) -> bool {
        let Some(author) = self.authors.get_mut(&author) else {
            return false;
        };
        let touched = match seal {
            None => &mut author.touched,
            Some(_) => &mut author.sealed_touched,
        };
        let has_room = *touched < TOUCHED_MAX;
        *touched += u32::from(has_room);
        has_room
    }

    /// Whether a touch is too old, by its author's clock, to retain any path.
    pub(super) fn is_forgotten(&self, author: u16, touch: &Touch) -> bool {
        let period = self.cache(touch.cache).and_then(|config| config.retention);
        let now = self.authors.get(&author).map(|author| author.hlc / 1000);
        let (Some(period), Some(now)) = (period, now) else {
            return false;
        };
        let read_at = u64::from(touch.hour).saturating_mul(HOUR);
        let counts = period.saturating_mul(2).saturating_add(FORGOTTEN_AFTER);
        read_at.saturating_add(counts) < now
    }

    /// Whether the record is its author's latest touch of any path.
    pub(super) fn is_last_touch(&self, author: u16, touch: &Touch) -> bool {
        touch
            .paths
            .iter()
            .any(|tag| self.is_last_touch_of(author, touch, *tag))
    }

    /// The paths for which the record is its author's latest touch.
    pub(super) fn last_touches(&self, author: u16, touch: &Touch) -> Vec<PathTag> {
        let last = |tag: &&PathTag| self.is_last_touch_of(author, touch, **tag);
        touch.paths.iter().filter(last).copied().collect()
    }

    fn is_last_touch_of(&self, author: u16, touch: &Touch, tag: PathTag) -> bool {
        let cache = self.cache_numbers.number(&touch.cache);
        let last = cache.and_then(|cache| self.last_touch(cache, tag, author));
        last.is_some_and(|last| last.hour == touch.hour)
    }

    fn last_touch(&self, cache: u16, tag: PathTag, author: u16) -> Option<TouchRow> {
        let mut of_path = self.touches_of(cache, tag);
        of_path.find(|row| row.author == author).copied()
    }

    fn touches_of(&self, cache: u16, tag: PathTag) -> impl Iterator<Item = &TouchRow> {
        let first = TouchRow {
            cache,
            tag,
            author: 0,
            hour: 0,
        };
        let from = self.touches.from(&first);
        from.take_while(move |row| (row.cache, row.tag) == (cache, tag))
    }

    /// The valid removals of a record: by its author or by a writer of the cache `name`.
    pub(super) fn removals_of<'a>(
        &'a self,
        author: u16,
        spot: super::Spot,
        name: &'a attic_store::CacheName,
    ) -> impl Iterator<Item = &'a Removal> {
        let first = Removal::first_of((author, spot));
        let of_spot = self.removals.from(&first);
        let of_spot = of_spot.take_while(move |other| (other.author, other.spot) == (author, spot));
        of_spot.filter(move |removal| {
            removal.by == author || self.may_write(self.nodes.name(removal.by), name)
        })
    }
}

/// Maximum touched paths per author. Every node ignores the same excess.
const TOUCHED_MAX: u32 = 1 << 20;
const HOUR: u64 = 60 * 60;
/// Touches are restated for twice the retention period plus this margin, which covers clock skew
/// and propagation delay.
const FORGOTTEN_AFTER: u64 = 7 * 24 * HOUR;
