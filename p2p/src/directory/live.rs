//! Finds the records of a node's own log that still have an effect. A checkpoint keeps only these.
//! To *restate* a record is to copy it into the checkpoint. A *sealed* record is encrypted, for a private cache.

use std::collections::{BTreeMap, BTreeSet};

use crate::directory::Directory;
use crate::directory::checkpoint::Live;
use crate::directory::position::Position;
use crate::directory::trust::is_unmerged;
use crate::ids::{CacheId, Dot, NodeId};
use crate::log::{Log, LogError};
use crate::raw_record::RawRecord;
use crate::record::{Del, NarTag, Promises, Record};

/// State of a scan through a log.
struct Walk<'a> {
    directory: &'a Directory,
    log: &'a dyn Log,
    author: u32,
    live: Live,
    /// The NARs that the author publicly announced as stored, and that are not restated yet.
    held: BTreeSet<NarTag>,
    sealed: BTreeMap<CacheId, TagSet>,
    promised: BTreeMap<CacheId, TagSet>,
}

/// The stored or promised NARs of one cache, during a scan. A sealed record is restated unchanged or not at all.
#[derive(Default)]
struct TagSet {
    /// The present members of the set, ascending.
    all: Vec<NarTag>,
    /// Members that are not restated yet.
    missing: BTreeSet<NarTag>,
    /// The set after the sealed records that are restated so far.
    restated: BTreeSet<NarTag>,
}

impl TagSet {
    fn new(all: Vec<NarTag>) -> TagSet {
        TagSet {
            missing: all.iter().copied().collect(),
            restated: BTreeSet::new(),
            all,
        }
    }

    /// Whether a sealed record that adds `tags` must be restated.
    fn add(&mut self, tags: Vec<NarTag>) -> bool {
        let mut is_needed = false;
        for tag in &tags {
            is_needed |= self.missing.remove(tag);
        }
        if is_needed {
            self.restated.extend(tags);
        }
        is_needed
    }

    /// Whether a sealed record that removes `tags` must be restated.
    fn remove(&mut self, tags: Vec<NarTag>) -> bool {
        let mut is_needed = false;
        for tag in &tags {
            is_needed |= self.restated.remove(tag);
        }
        if is_needed {
            // A tag that was added again needs its later record restated.
            self.missing.extend(
                tags.into_iter()
                    .filter(|tag| self.all.binary_search(tag).is_ok()),
            );
        }
        is_needed
    }
}

impl Directory {
    /// The live records of `node`, which should be this node. Omits its certificate, which must come first in a
    /// checkpoint.
    ///
    /// Reads the whole log, a segment at a time.
    ///
    /// **Errors**: the log cannot be read or a segment is damaged. A checkpoint without that
    /// segment's records would retract them.
    pub fn live_records<L: Log>(&self, node: NodeId, log: &L) -> Result<Live, LogError> {
        let (Some(number), Some(author)) = (self.nodes.number(&node), self.author(node)) else {
            return Ok(Live::new(node));
        };
        let mut walk = Walk {
            directory: self,
            log,
            author: number,
            live: Live::new(node),
            held: self.held_by(node).into_iter().collect(),
            sealed: BTreeMap::new(),
            promised: BTreeMap::new(),
        };
        walk.live.certificates = self.certificates(node).cloned().collect();
        for cache in self.sealed_holders.keys() {
            walk.sealed
                .insert(*cache, TagSet::new(self.held_by_under(*cache, node)));
        }
        for (cache, promises) in &self.promises {
            walk.promised
                .insert(*cache, TagSet::new(promises.held_by(number)));
        }
        for seq in self.first_needed(node)..=self.seq(node) {
            let segment = log
                .segment(node, seq)?
                .ok_or_else(|| LogError::damaged(node, seq))?;
            walk.live.log_bytes += segment.bytes().len();
            for (number, entry) in (0..=u16::MAX).zip(segment.entries()) {
                // Ignore parts of an unfinished checkpoint.
                if let Some(position) = Position::of(&entry.dot(node))
                    && author.segment_of(position) == Some(seq)
                    && let Some(encoded) = walk.restate(position, entry.record)?
                {
                    walk.live.add(&segment, number, &entry, encoded);
                }
            }
        }
        Ok(walk.live)
    }

    /// Whether a record that cannot be shortened is live.
    fn is_worth_keeping(&self, author: u32, position: Position, record: &Record) -> bool {
        let is_removed = |position, cache| {
            let config = self.cache(cache);
            config.is_some_and(|config| self.is_removed(author, position, &config.genesis.name))
        };
        match record {
            Record::Path(path) => self.cache_numbers.number(&path.cache).is_none_or(|cache| {
                let mut rows = self.rows_of(cache, *path.info.path.hash());
                rows.any(|row| row.author == author && row.position == position)
                    && !is_removed(position, path.cache)
            }),
            Record::PathPart(_) => {
                let author = self.authors.get(&author);
                author.is_some_and(|author| author.derived.parts.is_live(position, is_removed))
            }
            Record::Cache(signed) => {
                let newest = self.caches.of(&signed.value().genesis.cache_id()).next();
                newest.is_some_and(|newest| {
                    newest.value == *signed || is_unmerged(signed.value(), newest.value.value())
                })
            }
            Record::Rights(signed) => self.rights(signed.value().node) == Some(signed),
            Record::Grant(signed) if self.is_forgotten(signed.value().node) => false,
            Record::Grant(signed) => {
                // Any node can publish a grant, and grants can only be verified for known caches.
                let grant = signed.value();
                let verified = self.grants(grant.cache, grant.node, grant.right);
                verified.first().is_none_or(|newest| *newest == signed)
            }
            Record::Pin(pin) => !is_removed(position, pin.cache),
            Record::Touch(touch) => !self.live_touches(author, touch).is_empty(),
            Record::Attachment(attachment) => self.is_live_attachment(author, position, attachment),
            Record::Left(_) => self.left_at(self.nodes.name(author)).is_some(),
            // A checkpoint begins with its certificates, and omits both a `Have` and its `Release`.
            Record::Member(_) | Record::Release(_) | Record::Withdraw(_) => false,
            Record::Contact(contact) => self.contact(self.nodes.name(author)) == Some(contact),
            Record::Presence(presence) => self.presence(self.nodes.name(author)) == Some(*presence),
            _ => true,
        }
    }
}

impl Walk<'_> {
    /// The live part of a record, in wire form.
    fn restate(
        &mut self,
        position: Position,
        raw: RawRecord<'_>,
    ) -> Result<Option<Vec<u8>>, LogError> {
        let mut record = raw.read();
        let left = match &mut record {
            Record::After(frontiers) => {
                // Dependencies are inherited: a node that starts from this checkpoint has not seen the last one.
                for frontier in frontiers {
                    self.live.require(frontier.node, frontier.seq);
                }
                return Ok(None);
            }
            Record::Del(Del { dots, .. }) | Record::Unpin(dots) => {
                *dots = self.needed_removals(dots)?;
                dots.len()
            }
            Record::Durable(dots) => {
                for dot in std::mem::take(dots) {
                    if self.is_in_its_log(&dot)? {
                        dots.push(dot);
                    }
                }
                dots.len()
            }
            Record::Hold(tags) => {
                tags.retain(|tag| self.held.remove(tag));
                tags.len()
            }
            Record::Promise(promises) => {
                let set = self.promised.entry(promises.cache).or_default();
                promises.builds.retain(|build| set.missing.remove(&build.0));
                promises.builds.len()
            }
            Record::Tombstones(tombstones) => usize::from(
                self.directory
                    .retain_live_tombstones(self.author, tombstones),
            ),
            Record::Notes(notes) => usize::from(self.directory.retain_live_notes(
                self.author,
                position,
                notes,
            )),
            Record::Touch(touch) => {
                touch.paths = self.directory.live_touches(self.author, touch);
                touch.paths.len()
            }
            Record::Sealed(sealed) => {
                // A record that cannot be read may come from a newer version.
                let inside = self.directory.open(self.author, &raw).record;
                let is_live =
                    inside.is_none_or(|inside| self.is_live(sealed.cache, position, inside));
                return Ok(is_live.then(|| raw.encode()));
            }
            whole => {
                let is_live = self
                    .directory
                    .is_worth_keeping(self.author, position, whole);
                return Ok(is_live.then(|| raw.encode()));
            }
        };
        if left == 0 {
            return Ok(None);
        }
        Ok(record.encode().ok())
    }

    /// Whether the content of a record sealed for `cache` is live.
    fn is_live(&mut self, cache: CacheId, position: Position, inside: Record) -> bool {
        let holds = self.sealed.entry(cache).or_default();
        let promised = self.promised.entry(cache).or_default();
        let tags = |promises: Promises| promises.builds.iter().map(|build| build.0).collect();
        match inside {
            Record::Hold(tags) => holds.add(tags),
            Record::Release(tags) => holds.remove(tags),
            Record::Promise(promises) => promised.add(tags(promises)),
            Record::Withdraw(promises) => promised.remove(tags(promises)),
            Record::Tombstones(mut tombstones) => self
                .directory
                .retain_live_tombstones(self.author, &mut tombstones),
            Record::Notes(mut notes) => {
                self.directory
                    .retain_live_notes(self.author, position, &mut notes)
            }
            other => self
                .directory
                .is_worth_keeping(self.author, position, &other),
        }
    }

    /// Whether the author's log still contains the record, even if it cannot be decrypted.
    fn is_in_its_log(&self, dot: &Dot) -> Result<bool, LogError> {
        Ok(self.directory.open_dot(dot, self.log)?.is_some())
    }

    /// The removed records that are still in their authors' logs. The rest were dropped by checkpoints, which become
    /// dependencies instead of the removal.
    fn needed_removals(&mut self, dots: &[Dot]) -> Result<Vec<Dot>, LogError> {
        let directory = self.directory;
        let mut needed = Vec::new();
        for dot in dots.iter().filter(|dot| !directory.has_forked(dot.node)) {
            let author = directory.author(dot.node);
            if let Some(end) = directory.checkpoint_that_forgets(dot.node, self.author) {
                self.live.require(end.node, end.seq);
            } else if directory.seq(dot.node) < dot.seq || self.is_in_its_log(dot)? {
                needed.push(*dot);
            } else if let Some(base) = author.and_then(|author| author.base.as_ref()) {
                self.live.require(dot.node, base.end());
            }
        }
        Ok(needed)
    }
}
