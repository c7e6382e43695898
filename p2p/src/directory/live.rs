//! The live records of a node's own log, which form its next checkpoint.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use crate::directory::Directory;
use crate::directory::author::Spot;
use crate::directory::fold::{Inside, Opened};
use crate::ids::{CacheId, Dot, NodeId};
use crate::log::{Log, LogError};
use crate::record::raw::RawRecord;
use crate::record::{Del, Frontier, Grant, NarTag, Record, Touch};
use crate::segment::Segment;

/// A record to be restated.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LiveRecord {
    /// Number of the record's original segment.
    pub seq: u64,
    /// Position in that segment.
    pub index: u16,
    /// The record in wire form.
    pub encoded: Vec<u8>,
}

/// The live part of a log.
#[derive(Clone, Debug, Default)]
pub struct Live {
    /// The records to restate, in log order.
    pub records: Vec<LiveRecord>,
    /// Bytes of the whole log, including obsolete records.
    pub log_bytes: usize,
    /// Logs that must be folded first, because omitted records referred to them.
    after: BTreeMap<NodeId, u64>,
}

impl Live {
    fn require(&mut self, frontier: Frontier) {
        let seq = self.after.entry(frontier.node).or_default();
        *seq = frontier.seq.max(*seq);
    }

    /// Bytes of the records.
    pub fn record_bytes(&self) -> usize {
        self.records.iter().map(|live| live.encoded.len()).sum()
    }

    /// The checkpoint's dependencies on other logs, as records.
    pub fn context(&self) -> Vec<Record> {
        let frontier = |(node, seq): (&NodeId, &u64)| Frontier {
            node: *node,
            seq: *seq,
        };
        let after: Vec<Frontier> = self.after.iter().map(frontier).collect();
        let chunks = after.chunks(AFTER_PER_RECORD);
        chunks.map(|chunk| Record::After(chunk.to_vec())).collect()
    }
}

/// 36 to 42 bytes each.
const AFTER_PER_RECORD: usize = 256;

/// State of a scan through a log.
struct Walk {
    live: Live,
    /// Publicly held NARs not restated yet.
    held: BTreeSet<NarTag>,
    sealed: BTreeMap<CacheId, SealedHolds>,
}

/// The holds of one private cache. A sealed record is restated unchanged or not at all.
#[derive(Default)]
struct SealedHolds {
    /// Held, and not restated yet.
    held: BTreeSet<NarTag>,
    /// NARs that count as held after the records restated so far.
    restated: BTreeSet<NarTag>,
}

impl Directory {
    /// The live records of `node`, which should be this node. Omits its certificate, which must
    /// come first in a checkpoint.
    ///
    /// Reads the whole log.
    ///
    /// **Errors**: the log cannot be read or a segment is damaged. A checkpoint without that
    /// segment's records would retract them.
    pub fn live_records<L: Log>(&self, node: NodeId, log: &L) -> Result<Live, LogError> {
        let mut walk = Walk {
            live: Live::default(),
            held: self.held_by(node).into_iter().collect(),
            sealed: BTreeMap::new(),
        };
        for cache in self.sealed_holders.keys() {
            let holds = walk.sealed.entry(*cache).or_default();
            holds.held.extend(self.held_by_under(*cache, node));
        }
        let Some(number) = self.nodes.number(&node) else {
            return Ok(walk.live);
        };
        for seq in self.first_needed(node)..=self.seq(node) {
            let bytes = log.read(node, seq)?;
            let Some(Ok(segment)) = bytes.map(Segment::decode) else {
                let source = io::ErrorKind::InvalidData.into();
                return Err(LogError { node, seq, source });
            };
            walk.live.log_bytes += segment.bytes().len();
            for entry in segment.entries() {
                let spot = u32::try_from(entry.seq).ok().map(|seq| Spot {
                    seq,
                    index: entry.index,
                });
                // Ignore parts of an unfinished checkpoint.
                let Some(spot) = spot.filter(|spot| self.is_in(number, *spot, seq)) else {
                    continue;
                };
                self.walk_record(number, spot, entry.record, log, &mut walk)?;
            }
        }
        Ok(walk.live)
    }

    fn is_in(&self, author: u16, spot: Spot, seq: u64) -> bool {
        let author = self.authors.get(&author);
        author.and_then(|author| author.segment_of(spot)) == Some(seq)
    }

    fn walk_record<L: Log>(
        &self,
        author: u16,
        spot: Spot,
        raw: RawRecord<'_>,
        log: &L,
        walk: &mut Walk,
    ) -> Result<(), LogError> {
        let keep = match raw.read() {
            Record::After(frontiers) => {
                // Inherited, since a node that starts from this checkpoint has not seen the
                // previous checkpoint.
                frontiers
                    .into_iter()
                    .for_each(|frontier| walk.live.require(frontier));
                None
            }
            Record::Del(del) => {
                let dots = self.needed_removals(del.dots, log, walk)?;
                let reason = del.reason;
                let kept = Record::Del(Del {
                    dots: dots.clone(),
                    reason,
                });
                (!dots.is_empty()).then_some(kept).and_then(encoded)
            }
            Record::Unpin(dots) => {
                let dots = self.needed_removals(dots, log, walk)?;
                let kept = Record::Unpin(dots.clone());
                (!dots.is_empty()).then_some(kept).and_then(encoded)
            }
            Record::Durable(dots) => {
                // Drop claims about records that their authors have dropped.
                let mut said = Vec::new();
                for dot in dots {
                    if self.is_said_by_its_author(log, dot)? {
                        said.push(dot);
                    }
                }
                let kept = (!said.is_empty()).then_some(Record::Durable(said));
                kept.and_then(encoded)
            }
            Record::Hold(tags) => {
                let tags: Vec<NarTag> = tags
                    .into_iter()
                    .filter(|tag| walk.held.remove(tag))
                    .collect();
                let kept = (!tags.is_empty()).then_some(Record::Hold(tags));
                kept.and_then(encoded)
            }
            // The matching hold was not restated.
            Record::Release(_) => None,
            Record::Touch(touch) => {
                let paths = match self.is_forgotten(author, &touch) {
                    true => Vec::new(),
                    false => self.last_touches(author, &touch),
                };
                let kept = (!paths.is_empty()).then_some(Record::Touch(Touch { paths, ..touch }));
                kept.and_then(encoded)
            }
            Record::Sealed(_) => self.walk_sealed(author, spot, raw, walk),
            record => self
                .is_worth_keeping(author, spot, &record)
                .then(|| raw.encode()),
        };
        if let Some(encoded) = keep {
            walk.live.records.push(LiveRecord {
                seq: u64::from(spot.seq),
                index: spot.index,
                encoded,
            });
        }
        Ok(())
    }

    /// Restates a sealed record unchanged, unless its content is known to be obsolete.
    fn walk_sealed(
        &self,
        author: u16,
        spot: Spot,
        raw: RawRecord<'_>,
        walk: &mut Walk,
    ) -> Option<Vec<u8>> {
        let keep = match self.open(author, &raw) {
            Opened::Sealed(cache, Inside::Record(Record::Hold(tags))) => {
                let holds = walk.sealed.entry(cache).or_default();
                let is_needed = tags.iter().any(|tag| holds.held.contains(tag));
                if is_needed {
                    holds.held.retain(|tag| !tags.contains(tag));
                    holds.restated.extend(tags);
                }
                is_needed
            }
            Opened::Sealed(cache, Inside::Record(Record::Release(tags))) => {
                let holds = walk.sealed.entry(cache).or_default();
                let is_needed = tags.iter().any(|tag| holds.restated.contains(tag));
                if is_needed {
                    holds.restated.retain(|tag| !tags.contains(tag));
                    // A NAR that is held again needs its later hold restated.
                    let is_held = |tag: &NarTag| self.is_held_under(cache, *tag, author);
                    holds.held.extend(tags.into_iter().filter(is_held));
                }
                is_needed
            }
            Opened::Sealed(_, Inside::Record(record)) => {
                self.is_worth_keeping(author, spot, &record)
            }
            // A void record may come from a newer version.
            Opened::Sealed(_, Inside::Shut | Inside::Void) => true,
            Opened::Open(_) | Opened::Unknown => true,
        };
        keep.then(|| raw.encode())
    }

    fn is_held_under(&self, cache: CacheId, tag: NarTag, author: u16) -> bool {
        let holders = self.sealed_holders.get(&cache);
        holders.is_some_and(|holders| holders.of(tag).binary_search(&author).is_ok())
    }

    fn is_worth_keeping(&self, author: u16, spot: Spot, record: &Record) -> bool {
        match record {
            Record::Path(path) => self.is_current(author, spot, path),
            Record::Cache(signed) => {
                let cache = signed.value().genesis.cache_id();
                let newest = self.caches.of(&cache).next();
                newest.is_some_and(|(_, carried)| carried.value == *signed)
            }
            Record::Grant(signed) => {
                let Grant {
                    cache, node, right, ..
                } = *signed.value();
                // Any node can publish a grant, and grants can only be verified for known caches.
                let newest = self.grants(cache, node, right).into_iter().next();
                newest.is_none_or(|newest| newest == signed)
            }
            Record::Pin(pin) => {
                let config = self.cache(pin.cache);
                !config.is_some_and(|config| self.is_removed(author, spot, &config.genesis.name))
            }
            // A sealed touch, which cannot be trimmed.
            Record::Touch(touch) => {
                self.is_last_touch(author, touch) && !self.is_forgotten(author, touch)
            }
            Record::Left(_) => self
                .authors
                .get(&author)
                .is_some_and(|author| author.left.is_some()),
            Record::Revoke(_)
            | Record::Fork(_)
            | Record::RevokedTokens(_)
            | Record::Unknown { .. } => true,
            Record::Member(_)
            | Record::Hold(_)
            | Record::Release(_)
            | Record::Unpin(_)
            | Record::Del(_)
            | Record::Durable(_)
            | Record::Sealed(_)
            | Record::After(_) => false,
        }
    }

    /// Whether this is the author's newest record for the path and is not removed.
    fn is_current(&self, author: u16, spot: Spot, path: &crate::record::PathRecord) -> bool {
        let Some(cache) = self.cache_numbers.number(&path.cache) else {
            return true;
        };
        let mut rows = self.rows_of(cache, *path.info.path.hash());
        let newest = rows.any(|row| row.author == author && row.spot == spot);
        let removed = match self.cache(path.cache) {
            Some(config) => self.is_removed(author, spot, &config.genesis.name),
            None => false,
        };
        newest && !removed
    }

    /// Whether the author's log still contains the record, even if it cannot be decrypted.
    fn is_said_by_its_author<L: Log>(&self, log: &L, dot: Dot) -> Result<bool, LogError> {
        match (self.nodes.number(&dot.node), Spot::of(&dot)) {
            (Some(author), Some(spot)) => Ok(self.open_spot(author, spot, log)?.is_some()),
            (_, _) => Ok(false),
        }
    }

    /// The dots that are still in their authors' logs. The rest were dropped by checkpoints, which
    /// become dependencies in place of the removal.
    fn needed_removals<L: Log>(
        &self,
        dots: Vec<Dot>,
        log: &L,
        walk: &mut Walk,
    ) -> Result<Vec<Dot>, LogError> {
        let mut needed = Vec::new();
        for dot in dots {
            if self.forks.contains(&dot.node) {
                continue;
            }
            if self.seq(dot.node) < dot.seq || self.is_said_by_its_author(log, dot)? {
                needed.push(dot);
                continue;
            }
            let author = self.author(dot.node);
            if let Some(base) = author.and_then(|author| author.base()) {
                walk.live.require(Frontier {
                    node: dot.node,
                    seq: base.end(),
                });
            }
        }
        Ok(needed)
    }
}

fn encoded(record: Record) -> Option<Vec<u8>> {
    record.encode().ok()
}
