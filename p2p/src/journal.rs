//! The journals and condemnations that keepers store in the bucket, beside the packs.
//!
//! Every key is written only once, and journals and condemnations are below a prefix of their writer:
//!
//! | key | writer | content |
//! |---|---|---|
//! | `pack/<2 hex>/<pack>` | any keeper | chunks and manifests |
//! | `log/<keeper>/<number>-<random>` | that keeper | [`JournalEntry`]: references, and segments of all logs |
//! | `gc/<keeper>/<version>-<random>` | that keeper | [`Condemnations`]; the highest version counts |
//!
//! A *reference* lists the packs that a path record needs, and a *condemnation* names a pack that is about to be
//! deleted. A keeper that uploads stores its reference before reading condemnations, and a keeper that collects garbage
//! condemns before reading references, so at least one of them sees the other. A path is durable ([`Record::Durable`])
//! only after the entry was written, the condemnations were read, and then every pack was seen to exist. Until then a
//! reference may name a deleted pack.
//!
//! Journals also contain the members' logs, so the cluster can be rebuilt from the bucket alone ([`LogRestorer`]).

use std::collections::{BTreeMap, BTreeSet};

use attic_store::PackId;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use thiserror::Error;

use crate::ids::{CacheId, ClusterId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::membership::genesis::ClusterKey;
use crate::private::{EscrowedKey, open_escrow};
use crate::record::{Record, kind};
use crate::segment::{Segment, SegmentKind};
use crate::signed::{Signed, Statement};

/// The key prefix of all journals.
pub const JOURNALS: &str = "log/";
/// The key prefix of all condemnations.
pub const CONDEMNATIONS: &str = "gc/";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JournalEntry {
    pub cluster: ClusterId,
    pub keeper: NodeId,
    /// The packs that records need.
    pub references: Vec<PackReference>,
    /// Segments of any log that the journal did not have yet.
    pub segments: Vec<Vec<u8>>,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct PackReference {
    /// The id of the record that publishes the path.
    pub dot: RecordId,
    /// The packs, with the bytes of each that it needs.
    pub packs: Vec<(PackId, u32)>,
}

impl Statement for JournalEntry {
    const DOMAIN: &'static str = "attic-node journal 1";
    const LEN_MAX: usize = ENTRY_LEN_MAX;
}

/// Longest entry, in bytes, without its signature.
pub const ENTRY_LEN_MAX: usize = 16 << 20;

/// The packs that a keeper is about to delete.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Condemnations {
    /// Packs to delete unless a reference is found.
    pub condemned: BTreeSet<PackId>,
    /// Packs for which no reference was found. Their deletion is irrevocable, even if one appears now.
    pub doomed: BTreeSet<PackId>,
}

impl Condemnations {
    /// Whether a pack is condemned or doomed, and so must not be relied on.
    pub fn contains(&self, pack: &PackId) -> bool {
        self.condemned.contains(pack) || self.doomed.contains(pack)
    }

    pub fn packs(&self) -> impl Iterator<Item = PackId> {
        self.condemned.iter().chain(&self.doomed).copied()
    }
}

impl Statement for Condemnations {
    const DOMAIN: &'static str = "attic-node condemnations 1";
    const LEN_MAX: usize = 64 << 20;
}

pub fn journal_prefix(keeper: &NodeId) -> String {
    format!("{JOURNALS}{keeper}/")
}

/// The key of an entry. `random` must differ each time: an upload whose response was lost may have used the number.
pub fn entry_key(keeper: &NodeId, number: u64, random: u32) -> String {
    format!("{}-{random:08x}", key_before_entry(keeper, number))
}

/// A key that sorts before those of all entries from `number` on, and after those of earlier entries.
pub fn key_before_entry(keeper: &NodeId, number: u64) -> String {
    format!("{JOURNALS}{keeper}/{number:016x}")
}

/// Parses an entry key into keeper and number. `None` for other keys.
pub fn parse_entry_key(key: &str) -> Option<(NodeId, u64)> {
    parse_key(key.strip_prefix(JOURNALS)?)
}

/// The key of a version of a keeper's condemnations. `random` must differ each time: a restarted keeper does not know
/// which versions it has tried, and a late write must not replace another.
pub fn condemnations_key(keeper: &NodeId, version: u64, random: u32) -> String {
    format!("{CONDEMNATIONS}{keeper}/{version:016x}-{random:08x}")
}

/// Parses a condemnation key into keeper and version. `None` for other keys. Versions are below
/// 2^63, so incrementing cannot overflow.
pub(crate) fn parse_condemnations_key(key: &str) -> Option<(NodeId, u64)> {
    let read = parse_key(key.strip_prefix(CONDEMNATIONS)?);
    read.filter(|(_, version)| version >> 63 == 0)
}

/// The keeper and the number of `<keeper>/<number>-<random>`.
fn parse_key(rest: &str) -> Option<(NodeId, u64)> {
    let (keeper, name) = rest.split_once('/')?;
    let (number, random) = name.split_once('-')?;
    let is_digit = |digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f');
    let is_hex = |text: &str, len| text.len() == len && text.bytes().all(is_digit);
    if !is_hex(number, 16) || !is_hex(random, 8) {
        return None;
    }
    Some((keeper.parse().ok()?, u64::from_str_radix(number, 16).ok()?))
}

/// The highest version of one keeper's condemnations.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NewestPacksToDelete<'a> {
    pub version: u64,
    /// Its keys. After a lost response there can be several, and their union counts.
    pub keys: Vec<&'a str>,
}

/// Each keeper's highest version in a listing. Other keys are skipped.
pub fn newest_condemnations<'a>(
    keys: impl IntoIterator<Item = &'a str>,
) -> BTreeMap<NodeId, NewestPacksToDelete<'a>> {
    let mut newest: BTreeMap<NodeId, NewestPacksToDelete<'_>> = BTreeMap::new();
    for key in keys {
        let Some((keeper, version)) = parse_condemnations_key(key) else {
            continue;
        };
        let known = newest.entry(keeper).or_default();
        if known.version < version {
            known.version = version;
            known.keys.clear();
        }
        if known.version == version {
            known.keys.push(key);
        }
    }
    newest
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum JournalError {
    #[error("the object is damaged")]
    Damaged,
    /// The object's cluster is wrong, or its writer does not match its key.
    #[error("the object belongs to another writer")]
    Foreign,
}

impl Signed<JournalEntry> {
    /// The entry, if the keeper whose journal it is in wrote it.
    pub fn check(
        &self,
        cluster: &ClusterId,
        keeper: &NodeId,
    ) -> Result<&JournalEntry, JournalError> {
        let entry = self.verify(keeper).map_err(|_| JournalError::Damaged)?;
        if entry.cluster == *cluster && entry.keeper == *keeper {
            Ok(entry)
        } else {
            Err(JournalError::Foreign)
        }
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RestoreStats {
    /// Logs with at least one restored segment.
    pub logs: usize,
    /// Segments that were kept.
    pub segments: usize,
    /// Segments that are damaged, from another cluster, or conflicting.
    pub refused: usize,
    /// Segments dropped because they follow a gap.
    pub after_gap: usize,
}

/// Rebuilds a cluster's logs from segments that are added in any order, and possibly more than once.
#[derive(Debug)]
pub struct LogRestorer {
    cluster: ClusterId,
    logs: BTreeMap<NodeId, BTreeMap<u64, Segment>>,
    refused: usize,
}

impl LogRestorer {
    pub fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            logs: BTreeMap::new(),
            refused: 0,
        }
    }

    /// Verifies and adds a segment. Of two conflicting segments, the first is kept.
    pub fn add(&mut self, bytes: Bytes) {
        let decoded = Segment::decode_verified(bytes).ok();
        let Some(segment) = decoded.filter(|segment| segment.head().cluster == self.cluster) else {
            self.refused += 1;
            return;
        };
        let log = self.logs.entry(segment.head().node).or_default();
        let bytes = segment.bytes().clone();
        let kept = log.entry(segment.head().seq).or_insert(segment);
        self.refused += usize::from(*kept.bytes() != bytes);
    }

    /// Recovers each cache's latest owner key from its escrow. Includes destroyed caches.
    pub fn escrowed_keys(&self, key: &ClusterKey) -> Vec<EscrowedKey> {
        let mut newest: BTreeMap<CacheId, EscrowedKey> = BTreeMap::new();
        let segments = self.logs.values().flat_map(BTreeMap::values);
        let records = segments.flat_map(|segment| segment.entries().map(|entry| entry.record));
        for record in records.filter(|record| record.kind == kind::GRANT) {
            if let Record::Grant(grant) = record.decode()
                && let Some(found) = open_escrow(&grant, key, self.cluster)
                && newest.get(&found.cache).map(|known| known.epoch) < Some(found.epoch)
            {
                newest.insert(found.cache, found);
            }
        }
        newest.into_values().collect()
    }

    /// Writes the segments to `log`, which must have no segments of these nodes. Segments after a gap are kept if they
    /// start with a checkpoint. After an error, the log is partly written.
    pub fn write<L: LogStore>(self, log: &mut L) -> Result<RestoreStats, LogError> {
        let mut restored = RestoreStats {
            refused: self.refused,
            ..RestoreStats::default()
        };
        for (node, segments) in self.logs {
            let run = newest_run(&segments);
            restored.logs += usize::from(!run.is_empty());
            let end = run.last().map_or(0, |last| last.head().seq);
            restored.after_gap += segments.keys().filter(|seq| **seq > end).count();
            for segment in run {
                log.append(node, segment.head().seq, segment.bytes().clone())?;
                restored.segments += 1;
            }
        }
        Ok(restored)
    }
}

/// The newest gapless run that starts at the first segment or at a complete checkpoint.
fn newest_run(segments: &BTreeMap<u64, Segment>) -> Vec<&Segment> {
    let mut best: Vec<&Segment> = Vec::new();
    let mut run: Vec<&Segment> = Vec::new();
    for segment in segments.values() {
        let head = segment.head();
        let follows = run
            .last()
            .is_some_and(|last| last.head().seq + 1 == head.seq && last.id() == head.prev);
        if !follows {
            run.clear();
            if head.seq != 1 && !head.kind.begins_checkpoint() {
                continue;
            }
        }
        run.push(segment);
        // A later run replaces an earlier run only once its checkpoint is complete.
        match run[0].head().kind {
            SegmentKind::Checkpoint { parts, .. } if run.len() < parts as usize => {}
            _ => best.clone_from(&run),
        }
    }
    best
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::Identity;
    use crate::log::MemoryLog;
    use crate::private::put_into_escrow;
    use crate::record::{CacheGenesis, NarTag};
    use crate::segment::{SegmentId, SegmentPosition};

    const CLUSTER: ClusterId = ClusterId::from_bytes([3; 16]);

    fn segments(count: u64, checkpoint_at: Option<u64>) -> Vec<Segment> {
        let author = Identity::from_seed([1; 32]);
        let mut prev = SegmentId::before_first(&CLUSTER);
        let mut made = Vec::new();
        for seq in 1..=count {
            let body = Record::Have(vec![NarTag::from_bytes([seq as u8; 8])]);
            let body = body.encode().unwrap();
            let position = SegmentPosition {
                cluster: CLUSTER,
                seq,
                prev,
                hlc: seq,
            };
            let segment = match checkpoint_at {
                Some(at) if seq == at || seq == at + 1 => {
                    let part = (seq - at) as u32;
                    Segment::checkpoint(&author, position, (part, 2), &[]).unwrap()
                }
                _ => Segment::append(&author, position, &body).unwrap(),
            };
            prev = segment.id();
            made.push(segment);
        }
        made
    }

    fn restored(given: &[Segment]) -> (Option<(u64, u64)>, RestoreStats) {
        let mut restore = LogRestorer::new(CLUSTER);
        for segment in given.iter().rev().chain(given) {
            restore.add(segment.bytes().clone());
        }
        let mut log = MemoryLog::default();
        let restored = restore.write(&mut log).unwrap();
        (log.range(Identity::from_seed([1; 32]).node_id()), restored)
    }

    #[test]
    fn segments_in_any_order_make_a_log() {
        let all = segments(5, None);
        let (range, stats) = restored(&all);
        assert_eq!((range, stats.logs, stats.segments), (Some((1, 5)), 1, 5));
        assert_eq!((stats.refused, stats.after_gap), (0, 0));
        assert_eq!(restored(&all[1..]).0, None, "the first segment is missing");
        let gap = [&all[..2], &all[3..]].concat();
        let (range, cut) = restored(&gap);
        assert_eq!((range, cut.after_gap), (Some((1, 2)), 2));
    }

    #[test]
    fn restore_can_start_at_a_complete_checkpoint() {
        let all = segments(7, Some(4));
        assert_eq!(restored(&all[3..]).0, Some((4, 7)));
        assert_eq!(restored(&all[4..]).0, None, "its first part is missing");
        let cut = [&all[..2], &all[3..4]].concat();
        assert_eq!(restored(&cut).0, Some((1, 2)), "its second part is missing");
    }

    #[test]
    fn damaged_and_foreign_segments_are_refused() {
        let all = segments(3, None);
        let mut restore = LogRestorer::new(ClusterId::from_bytes([4; 16]));
        restore.add(all[0].bytes().clone());
        restore.add(Bytes::from_static(b"nothing"));
        assert_eq!(restore.refused, 2);
        let mut bad = all[0].bytes().to_vec();
        *bad.last_mut().unwrap() ^= 1;
        let mut restore = LogRestorer::new(CLUSTER);
        restore.add(bad.into());
        assert_eq!((restore.refused, restore.logs.len()), (1, 0));
    }

    #[test]
    fn latest_escrow_epoch_is_found() {
        let key = ClusterKey::from_seed([5; 32]);
        let cluster = key.create_genesis("office".parse().unwrap(), [0; 16]);
        let seed = [7; 32];
        let author = Identity::from_seed([1; 32]);
        let genesis = CacheGenesis {
            name: "vault".parse().unwrap(),
            owner: Identity::from_seed(seed).node_id(),
            nonce: [3; 16],
        };
        let mut position = SegmentPosition {
            cluster: cluster.cluster_id(),
            seq: 1,
            prev: SegmentId::before_first(&cluster.cluster_id()),
            hlc: 1,
        };
        let mut restore = LogRestorer::new(cluster.cluster_id());
        for epoch in [1, 3, 2] {
            let grant = put_into_escrow(&seed, &genesis, epoch, &cluster, [epoch as u8; 32]);
            let body = Record::Grant(grant.unwrap()).encode().unwrap();
            let segment = Segment::append(&author, position, &body).unwrap();
            position.seq += 1;
            position.prev = segment.id();
            restore.add(segment.bytes().clone());
        }
        let found = restore.escrowed_keys(&key);
        assert_eq!(found.len(), 1);
        assert_eq!((found[0].cache, found[0].epoch), (genesis.cache_id(), 3));
        let other = ClusterKey::from_seed([6; 32]);
        assert!(restore.escrowed_keys(&other).is_empty());
    }

    #[test]
    fn keys_are_read_as_they_were_made() {
        let keeper = Identity::from_seed([1; 32]).node_id();
        let key = entry_key(&keeper, 77, 5);
        assert_eq!(parse_entry_key(&key), Some((keeper, 77)));
        assert!(key.starts_with(&journal_prefix(&keeper)));
        assert!(
            entry_key(&keeper, 9, 0) < entry_key(&keeper, 16, 0),
            "numbers order keys"
        );
        for bad in [
            "log/x/1-2",
            "log/",
            &key[..key.len() - 1],
            &key.replace('-', "+"),
        ] {
            assert_eq!(parse_entry_key(bad), None, "{bad}");
        }
        let old = condemnations_key(&keeper, 9, 9);
        let new = condemnations_key(&keeper, 10, 1);
        let late = condemnations_key(&keeper, 10, 2);
        assert_eq!(parse_condemnations_key(&old), Some((keeper, 9)));
        assert_eq!(parse_condemnations_key(&old.to_uppercase()), None);
        let last = condemnations_key(&keeper, u64::MAX, 0);
        assert_eq!(parse_condemnations_key(&last), None);
        assert_eq!(parse_condemnations_key(&old[..old.len() - 9]), None);
        let newest = newest_condemnations([new.as_str(), old.as_str(), "gc/other", &late]);
        let keys = vec![new.as_str(), late.as_str()];
        let expected = NewestPacksToDelete { version: 10, keys };
        assert_eq!(newest, BTreeMap::from([(keeper, expected)]));
    }

    #[test]
    fn entry_is_bound_to_its_keeper_and_cluster() {
        let keeper = Identity::from_seed([1; 32]);
        let pack = PackId::from_bytes([7; 16]);
        let dot = RecordId {
            node: keeper.node_id(),
            seq: 3,
            index: 0,
        };
        let entry = JournalEntry {
            cluster: CLUSTER,
            keeper: keeper.node_id(),
            references: vec![PackReference {
                dot,
                packs: vec![(pack, 5)],
            }],
            segments: vec![vec![1, 2, 3]],
        };
        let bytes = Signed::new(entry.clone(), &keeper).encode();
        let read = Signed::<JournalEntry>::decode(&bytes).unwrap();
        assert_eq!(read.check(&CLUSTER, &keeper.node_id()), Ok(&entry));
        let other = Identity::from_seed([2; 32]).node_id();
        assert_eq!(read.check(&CLUSTER, &other), Err(JournalError::Damaged));
        let elsewhere = ClusterId::from_bytes([4; 16]);
        let foreign = read.check(&elsewhere, &keeper.node_id());
        assert_eq!(foreign, Err(JournalError::Foreign));
    }
}
