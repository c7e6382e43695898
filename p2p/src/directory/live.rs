//! Finds the live records of a node's own log, which its next checkpoint restates. A record that is a list is shortened
//! to its live items, unless it is sealed.
//!
//! `Have` and `Release` records add to and remove from the NARs that the node stores. `Promise` and `Withdraw` do the
//! same for the paths that it promises to keep. All four list tags.

use std::collections::{BTreeMap, BTreeSet};

use crate::directory::Directory;
use crate::directory::checkpoint::LiveRecords;
use crate::directory::position::RecordPosition;
use crate::directory::trust::is_unmerged;
use crate::ids::{CacheId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::raw_record::RawRecord;
use crate::record::{NarTag, PathRemovalRecord, PromiseRecord, Record};

/// One pass over a log, which collects its result in `live`. `author` is the directory's number for the log's node.
struct LiveRecordScan<'a> {
    directory: &'a Directory,
    log: &'a dyn LogStore,
    author: u32,
    live: LiveRecords,
    /// The NARs that the author publicly announced as stored, and that are not restated yet.
    stored: BTreeSet<NarTag>,
    /// The NARs that it announced as stored to the readers of each private cache.
    stored_privately: BTreeMap<CacheId, LiveNarTags>,
    promised: BTreeMap<CacheId, LiveNarTags>,
}

/// The tags that the author stores or promises in one cache, during a scan. A sealed record is restated unchanged or
/// not at all, so it may bring back tags that were removed later. Their removal must then be restated too.
#[derive(Default)]
struct LiveNarTags {
    /// The tags that are in force now, ascending. Replaying the checkpoint must yield exactly these.
    all: Vec<NarTag>,
    /// Those of `all` that are not restated yet.
    missing: BTreeSet<NarTag>,
    /// The tags that result from replaying the sealed records that are restated so far.
    restated: BTreeSet<NarTag>,
}

impl LiveNarTags {
    fn new(all: Vec<NarTag>) -> Self {
        Self {
            missing: all.iter().copied().collect(),
            restated: BTreeSet::new(),
            all,
        }
    }

    /// Returns whether a sealed record that adds `tags` must be restated, because one of them is still `missing`.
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

    /// Whether a sealed record that removes `tags` must be restated: a restated record would otherwise bring one back.
    fn remove(&mut self, tags: Vec<NarTag>) -> bool {
        let mut is_needed = false;
        for tag in &tags {
            is_needed |= self.restated.remove(tag);
        }
        if is_needed {
            // A tag that was added again needs its later record restated.
            let is_present = |tag: &NarTag| self.all.binary_search(tag).is_ok();
            self.missing.extend(tags.into_iter().filter(is_present));
        }
        is_needed
    }
}

impl Directory {
    /// Reads the whole log of `node`, which should be this node. Returns its live records, with the certificates apart.
    ///
    /// **Errors**: a segment is unreadable or damaged. A checkpoint without that segment's records would retract them.
    pub fn live_records<L: LogStore>(
        &self,
        node: NodeId,
        log: &L,
    ) -> Result<LiveRecords, LogError> {
        let (Some(author), Some(log_state)) = (self.nodes.number(&node), self.author(node)) else {
            return Ok(LiveRecords::new(node));
        };
        let mut scan = LiveRecordScan {
            directory: self,
            log,
            author,
            live: LiveRecords::new(node),
            stored: self.stored_by(node).into_iter().collect(),
            stored_privately: BTreeMap::new(),
            promised: BTreeMap::new(),
        };
        scan.live.certificates = self.certificates(node).cloned().collect();
        for cache in self.sealed_holders.keys() {
            let tags = self.stored_under(*cache, node);
            scan.stored_privately.insert(*cache, LiveNarTags::new(tags));
        }
        for (cache, promises) in &self.promises {
            let promised = promises.stored_by(author);
            scan.promised.insert(*cache, LiveNarTags::new(promised));
        }
        for seq in self.first_needed_seq(node)..=self.seq(node) {
            let damaged = || LogError::damaged(node, seq);
            let segment = log.segment(node, seq)?.ok_or_else(damaged)?;
            scan.live.log_bytes += segment.bytes().len();
            for (number, entry) in (0..=u16::MAX).zip(segment.entries()) {
                // An unfinished checkpoint leaves duplicates. Only the copy that `segment_of` points to is restated.
                if let Some(position) = RecordPosition::of(&entry.dot(node))
                    && log_state.segment_of(position) == Some(seq)
                    && let Some(encoded) = scan.restate(position, entry.record)?
                {
                    scan.live.add(&segment, number, &entry, encoded);
                }
            }
        }
        Ok(scan.live)
    }

    /// Whether a record that cannot be shortened is live: in general, if nothing has superseded or removed it.
    fn is_live_record(&self, author: u32, position: RecordPosition, record: &Record) -> bool {
        let is_removed = |position, cache| {
            let config = self.cache(cache);
            config.is_some_and(|config| self.is_removed(author, position, &config.genesis.name))
        };
        match record {
            Record::Path(path) => self.cache_numbers.number(&path.cache).is_none_or(|cache| {
                let mut rows = self.path_rows(cache, *path.info.path.hash());
                rows.any(|row| row.author == author && row.position == position)
                    && !is_removed(position, path.cache)
            }),
            // This is a piece of a path record that was too long, and it is live as long as that record is.
            Record::PathPart(_) => {
                let author = self.authors.get(&author);
                author.is_some_and(|author| author.derived.parts.is_live(position, is_removed))
            }
            // Keep a cache's newest configuration, and any concurrent change that is not merged into it yet.
            Record::Cache(signed) => {
                let newest = self.caches.of(&signed.value().genesis.cache_id()).next();
                newest.is_some_and(|newest| {
                    newest.value == *signed || is_unmerged(signed.value(), newest.value.value())
                })
            }
            Record::Rights(signed) => self.rights(signed.value().node) == Some(signed),
            Record::AdminNote(signed) => {
                self.admin_note(signed.value().fact.subject()) == Some(signed)
            }
            Record::Grant(signed) if self.is_forgotten(signed.value().node) => false,
            Record::Grant(signed) => {
                // Keep only the newest grant. One for an unknown cache cannot be verified, and stays.
                let grant = signed.value();
                let verified = self.grants(grant.cache, grant.node, grant.right);
                verified.first().is_none_or(|newest| *newest == signed)
            }
            Record::Pin(pin) => !is_removed(position, pin.cache),
            Record::Touch(touch) => !self.live_touches(author, touch).is_empty(),
            Record::Attachment(attachment) => self.is_live_attachment(author, position, attachment),
            Record::Left(_) => self.left_at(self.nodes.name(author)).is_some(),
            // Certificates (`Member`) are added separately. The other two undo items that the checkpoint omits anyway.
            Record::Member(_) | Record::Release(_) | Record::Withdraw(_) => false,
            Record::Contact(contact) => self.contact(self.nodes.name(author)) == Some(contact),
            Record::Presence(presence) => self.presence(self.nodes.name(author)) == Some(*presence),
            // These stay for ever, or `restate` keeps their live items.
            Record::Revoke(_)
            | Record::Have(_)
            | Record::Unpin(_)
            | Record::Remove(_)
            | Record::Sealed(_)
            | Record::Fork(_)
            | Record::DependsOn(_)
            | Record::Durable(_)
            | Record::RevokedTokens(_)
            | Record::Tombstones(_)
            | Record::Notes(_)
            | Record::Promise(_)
            | Record::Forget(_)
            | Record::Unknown { .. } => true,
        }
    }
}

impl LiveRecordScan<'_> {
    /// The live part of a record, in wire form, or `None`. A restated tag leaves its set, so it is restated only once.
    fn restate(
        &mut self,
        position: RecordPosition,
        raw: RawRecord<'_>,
    ) -> Result<Option<Vec<u8>>, LogError> {
        let directory = self.directory;
        let mut record = raw.decode();
        let items_left = match &mut record {
            Record::DependsOn(frontiers) => {
                // These say how far other logs must be applied before the last checkpoint. The new one inherits them,
                // because a node that starts from it has not seen the last one.
                for frontier in frontiers {
                    let end = directory.checkpoint_that_forgets(frontier.node, self.author);
                    let needed = end.unwrap_or(*frontier);
                    self.live.add_dependency(needed.node, needed.seq);
                }
                return Ok(None);
            }
            Record::Remove(PathRemovalRecord { dots, .. }) | Record::Unpin(dots) => {
                *dots = self.needed_removals(dots)?;
                dots.len()
            }
            Record::Durable(dots) => {
                // Durability matters only while the records exist.
                for dot in std::mem::take(dots) {
                    if self.is_in_its_log(&dot)? {
                        dots.push(dot);
                    }
                }
                dots.len()
            }
            Record::Have(tags) => {
                tags.retain(|tag| self.stored.remove(tag));
                tags.len()
            }
            Record::Promise(promises) => {
                let promised = self.promised.entry(promises.cache).or_default();
                let versions = &mut promises.versions;
                versions.retain(|version| promised.missing.remove(&version.0));
                versions.len()
            }
            Record::Tombstones(tombstones) => {
                usize::from(directory.retain_live_tombstones(self.author, tombstones))
            }
            Record::Notes(notes) => {
                usize::from(directory.retain_live_notes(self.author, position, notes))
            }
            Record::Touch(touch) => {
                touch.paths = directory.live_touches(self.author, touch);
                touch.paths.len()
            }
            Record::Sealed(sealed) => {
                // A record that cannot be read may come from a newer version.
                let inside = directory.decode_record(self.author, &raw).record;
                let is_live =
                    inside.is_none_or(|inside| self.is_live_sealed(sealed.cache, position, inside));
                return Ok(is_live.then(|| raw.encode()));
            }
            indivisible => {
                let is_live = directory.is_live_record(self.author, position, indivisible);
                return Ok(is_live.then(|| raw.encode()));
            }
        };
        if items_left == 0 {
            return Ok(None);
        }
        Ok(record.encode().ok())
    }

    /// Whether the content of a record sealed for `cache` is live.
    fn is_live_sealed(&mut self, cache: CacheId, position: RecordPosition, inside: Record) -> bool {
        let directory = self.directory;
        let stored_tags = self.stored_privately.entry(cache).or_default();
        let promised = self.promised.entry(cache).or_default();
        let tags =
            |promises: PromiseRecord| promises.versions.iter().map(|version| version.0).collect();
        match inside {
            Record::Have(tags) => stored_tags.add(tags),
            Record::Release(tags) => stored_tags.remove(tags),
            Record::Promise(promises) => promised.add(tags(promises)),
            Record::Withdraw(promises) => promised.remove(tags(promises)),
            Record::Tombstones(mut tombstones) => {
                directory.retain_live_tombstones(self.author, &mut tombstones)
            }
            Record::Notes(mut notes) => {
                directory.retain_live_notes(self.author, position, &mut notes)
            }
            other => directory.is_live_record(self.author, position, &other),
        }
    }

    /// Whether the log that `dot` points into still contains that record, even if it cannot be decrypted.
    fn is_in_its_log(&self, dot: &RecordId) -> Result<bool, LogError> {
        Ok(self.directory.open_dot(dot, self.log)?.is_some())
    }

    /// The `dots` whose removal must be restated: their records have not arrived yet, or are still in their logs.
    ///
    /// The other records are gone, with the whole log of an ended CI job or by their author's checkpoint. A member that
    /// has not seen this yet would revive them, so the new checkpoint gets a dependency on what drops them. An author
    /// that has forked has no valid records to remove.
    fn needed_removals(&mut self, dots: &[RecordId]) -> Result<Vec<RecordId>, LogError> {
        let directory = self.directory;
        let mut needed = Vec::new();
        for dot in dots.iter().filter(|dot| !directory.has_forked(dot.node)) {
            let author = directory.author(dot.node);
            if let Some(end) = directory.checkpoint_that_forgets(dot.node, self.author) {
                self.live.add_dependency(end.node, end.seq);
            } else if directory.seq(dot.node) < dot.seq || self.is_in_its_log(dot)? {
                needed.push(*dot);
            } else if let Some(base) = author.and_then(|author| author.base.as_ref()) {
                self.live.add_dependency(dot.node, base.end());
            }
        }
        Ok(needed)
    }
}
