//! The cluster's state, *folded* (derived by applying records in order) from the logs of all members.
//!
//! Every node writes a log of signed segments and forwards all other logs. The directory derives from them the caches,
//! their paths and the holders of each NAR. It depends only on the logs, not
//! on arrival order, time or the folding node ([`Directory::digest`] compares two directories).
//!
//! - A record is permanently identified by its [`RecordId`], or *dot*. A removal names the dots of a path's records, so
//!   a concurrent push survives and a replay cannot restore a removed path.
//! - A removal on request also leaves a tombstone, which ends every record that only repeats an earlier push
//!   ([`Directory::removed_since`]).
//! - Each log is folded in order, without gaps. A segment that names records of another log waits for them
//!   ([`Rejection::Waiting`]). Checkpoints (compacted logs) that name each other take effect together.
//! - Trust is checked at query time, against the certificates and keys valid then. A certificate counts only in its own
//!   node's log.
//! - All records of a node that forks its log are ignored. A revocation states how much of the node's log counts.
//! - The log of a CI job is dropped once an administrator has repeated its live records.
//! - Records of private caches are encrypted (*sealed*), and folded by nodes with the keys ([`crate::private`]). Their
//!   state is kept separate, so digests and public holders are the same with and without keys.
//!
//! **Memory**: paths are only indexed, at a measured 70 to 125 bytes for a path with ten holders.
//! References add 16 bytes, and 4 for each. The records are read back from the [`LogStore`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_store::StorePathHash;

use crate::directory::author::Author;
use crate::directory::changes::Changes;
use crate::directory::forgotten::Forgotten;
use crate::directory::holders::Holders;
use crate::directory::interner::Interner;
use crate::directory::position::Position;
use crate::directory::statements::{Permanent, Versions};
use crate::directory::table::Table;
use crate::ids::{CacheId, ClusterId, Dot, NodeId};
use crate::log::{Log, LogError};
use crate::membership::certificate::Certificate;
use crate::membership::genesis::Genesis;
use crate::membership::revocation::{Revocation, Subject};
use crate::membership::rights::MemberRights;
use crate::membership::time::UnixTime;
use crate::record::{CacheConfig, DelReason, Grant, NarTag, PathTag, Pin, Right, SealedRecord};
use crate::segment::ForkProof;
use crate::signed::Signed;

pub use crate::directory::author::LogTip;
pub(crate) use crate::directory::author::{NODES_MAX, needs};
pub use crate::directory::changes::{Change, Folded};
pub use crate::directory::checkpoint::{Live, LiveRecord};
pub use crate::directory::refused::Refused;
pub use crate::directory::repeats::Repeats;

pub use crate::directory::views::{
    CacheView, Involvement, Liveness, PathUse, PinView, StaleRenewal, Standing, fallback_names,
};

mod attachments;
mod author;
mod changes;
mod check;
mod checkpoint;
mod digest;
mod ended_jobs;
mod fold;
mod forgotten;
mod holders;
mod interner;
mod live;
mod notes;
mod parts;
mod position;
mod private_caches;
mod promises;
mod pushers;
mod query;
mod refused;
mod removals;
mod repeats;
mod scans;
mod statements;
mod table;
mod tokens;
mod trust;
mod uses;
mod views;

/// The directory is compared with a peer's in this many parts (shards), split by the first byte of each hash.
pub const SHARDS: usize = 256;
/// The version of the fold rules. Digests are comparable only with equal versions and log tips.
/// Increase it whenever the same logs fold to different rows.
pub const FOLD_VERSION: u64 = 7;

/// In-memory indexes of the records of all logs. The rows number nodes as `u32` and caches as `u16`.
///
/// Every row names the log that it came from, so one log can be taken out and folded again. Only
/// forks, revocations and the lists of ended CI jobs outlast their log.
///
/// Only `fold.rs` and `fold/` change the directory, through the `fold_…` methods in the file of each kind of record.
/// Each change ends in `finish_fold`, which reports it. All other methods only read, except `refold`, which replaces
/// the entire directory.
pub struct Directory {
    genesis: Genesis,
    cluster: ClusterId,
    unseal: Arc<dyn Unseal>,
    nodes: Interner<NodeId, u32>,
    cache_numbers: Interner<CacheId, u16>,
    authors: BTreeMap<u32, Author>,
    paths: Table<PathRow>,
    by_nar: Table<NarRow>,
    holders: Holders,
    /// Holders of private caches' NARs, from sealed records.
    sealed_holders: BTreeMap<CacheId, Holders>,
    /// For each cache, the members that promise to keep each path version.
    promises: BTreeMap<CacheId, Holders>,
    removals: Table<Removal>,
    tombstones: Table<Tombstone>,
    /// The path versions that each quarantine's tombstone names. Older programs omit them, so the digest does too.
    quarantined_builds: BTreeMap<Tombstone, Vec<NarTag>>,
    notes: Table<NoteRow>,
    /// The names of retired signing keys, by cache and author. They come from notes, the records that re-sign paths.
    ended_keys: BTreeMap<(u16, u32), BTreeSet<String>>,
    attachments: Table<AttachmentRow>,
    /// The `key`, `hash` and `author` of each attachment.
    attached_keys: Table<([u8; 8], [u8; 20], u32)>,
    durable: Table<Durable>,
    touches: Table<TouchRow>,
    /// Keyed by token mark and revoking author.
    revoked_tokens: BTreeMap<([u8; 16], u32), UnixTime>,
    members: Versions<NodeId, Signed<Certificate>>,
    /// The nodes that have not left. They are few compared with a month of CI jobs.
    staying: BTreeSet<NodeId>,
    rights: Versions<NodeId, Signed<MemberRights>>,
    caches: Versions<CacheId, Signed<CacheConfig>>,
    /// Each grant with the dot of its record.
    grants: Versions<(CacheId, NodeId, Right), (Signed<Grant>, Dot)>,
    pins: BTreeMap<(u32, Position), Pin>,
    /// The keys of `pins`, by cache and name.
    pin_names: BTreeMap<(CacheId, String), BTreeSet<(u32, Position)>>,
    forks: Permanent<NodeId, ForkProof>,
    revocations: Permanent<(Subject, [u8; 32]), Signed<Revocation>>,
    forgotten: Forgotten,
    /// Set when a new revocation or fork may require truncating or removing a log.
    has_new_cut: bool,
    /// The authors whose checkpoint may be waiting for other logs.
    pending: BTreeSet<u32>,
    /// Nodes whose checkpoint took effect since the last `finish_fold`.
    enacted: BTreeSet<NodeId>,
    /// The changes since the last `finish_fold`.
    changes: Changes,
    ignored: u64,
    /// Nodes with stored segments that cannot be folded yet, because an earlier segment is damaged
    /// or another log must be folded first.
    unfolded: BTreeSet<NodeId>,
}

/// Decrypts records of private caches.
pub trait Unseal: Send + Sync {
    /// Decrypts a record of `author` to its wire form. `None` without the key.
    fn unseal(&self, author: NodeId, sealed: &SealedRecord) -> Option<Vec<u8>>;
}

/// An unsealer without keys, which decrypts nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoKeys;

impl Unseal for NoKeys {
    fn unseal(&self, _author: NodeId, _sealed: &SealedRecord) -> Option<Vec<u8>> {
        None
    }
}

/// Sizes, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Stats {
    /// Logs that count.
    pub logs: usize,
    /// Path records that are not superseded; removed ones included until their author compacts.
    pub paths: usize,
    /// NARs with at least one holder.
    pub held_nars: usize,
    /// Removals that are kept.
    pub removals: usize,
    /// Statements that a record's data is in the bucket.
    pub durable: usize,
    /// Last-read times reported by nodes.
    pub touches: usize,
    /// Caches that were ever named.
    pub caches: usize,
    /// Nodes that have forked their log.
    pub forked: usize,
    /// Records that are stored but not folded: unknown, damaged, over a limit, or sealed with a missing key.
    pub ignored: u64,
}

impl Directory {
    /// Creates an empty directory.
    pub fn new(genesis: Genesis, unseal: Arc<dyn Unseal>) -> Directory {
        Directory {
            cluster: genesis.cluster_id(),
            genesis,
            unseal,
            nodes: Interner::new(NODES_MAX),
            cache_numbers: Interner::new(1 << 16),
            authors: BTreeMap::new(),
            paths: Table::default(),
            by_nar: Table::default(),
            holders: Holders::default(),
            sealed_holders: BTreeMap::new(),
            promises: BTreeMap::new(),
            removals: Table::default(),
            tombstones: Table::default(),
            quarantined_builds: BTreeMap::new(),
            notes: Table::default(),
            ended_keys: BTreeMap::new(),
            attachments: Table::default(),
            attached_keys: Table::default(),
            durable: Table::default(),
            touches: Table::default(),
            revoked_tokens: BTreeMap::new(),
            members: Versions::default(),
            staying: BTreeSet::new(),
            rights: Versions::default(),
            caches: Versions::default(),
            grants: Versions::default(),
            pins: BTreeMap::new(),
            pin_names: BTreeMap::new(),
            forks: Permanent::default(),
            revocations: Permanent::default(),
            forgotten: Forgotten::default(),
            has_new_cut: false,
            pending: BTreeSet::new(),
            enacted: BTreeSet::new(),
            changes: Changes::default(),
            ignored: 0,
            unfolded: BTreeSet::new(),
        }
    }

    /// Folds everything that `log` has.
    ///
    /// Signatures are not checked again, since segments are verified on arrival. Folding a log
    /// stops at an unreadable segment and resumes once that segment is received from a peer.
    pub fn load<L: Log>(
        genesis: Genesis,
        unseal: Arc<dyn Unseal>,
        log: &mut L,
    ) -> Result<Directory, LogError> {
        let mut directory = Directory::new(genesis, unseal);
        directory.reload(log)?;
        Ok(directory)
    }

    /// Rebuilds the directory from the stored logs with the current keys. Keeps the fork proofs, revocations and lists
    /// of ended jobs that no log has. Returns false and changes nothing if the rebuild does not reach the current tips,
    /// which must never move back.
    ///
    /// **Errors**: the log cannot be read. The directory is unchanged.
    pub(crate) fn refold<L: Log>(&mut self, log: &mut L) -> Result<bool, LogError> {
        let unseal = Arc::clone(&self.unseal);
        let mut fresh = Directory::load(self.genesis.clone(), unseal, log)?;
        fresh.inherit(self, log)?;
        let is_whole = fresh.tips() == self.tips();
        if is_whole {
            *self = fresh;
        }
        Ok(is_whole)
    }

    /// The cluster.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// How far the log of `node` is folded; 0 if not at all.
    pub fn seq(&self, node: NodeId) -> u64 {
        self.author(node).map_or(0, |author| author.head.seq)
    }

    /// The segment with which the log of `node` ends.
    pub fn tip(&self, node: NodeId) -> LogTip {
        let head = self.author(node).map(|author| author.head);
        head.unwrap_or_else(|| LogTip::before_first(node, &self.cluster))
    }

    /// The number of the next segment of `node` to fetch.
    ///
    /// This is ahead of the folded log while a checkpoint is arriving without its predecessors or waiting for other
    /// logs.
    pub fn next_wanted(&self, node: NodeId) -> u64 {
        self.author(node)
            .map_or(1, |author| author.received().seq + 1)
    }

    /// The first segment that a peer needs to fold the log of `node`.
    pub fn first_needed(&self, node: NodeId) -> u64 {
        let base = self.author(node).and_then(|author| author.base.as_ref());
        base.map_or(1, |run| run.start)
    }

    /// The tips of all logs, sorted by node. Omits empty and forked logs.
    pub fn tips(&self) -> Vec<LogTip> {
        let known = self.authors.keys().map(|number| self.nodes.name(*number));
        let mut tips: Vec<LogTip> = known
            .filter(|node| !self.forks.contains(node))
            .map(|node| self.tip(node))
            .filter(|tip| tip.seq > 0)
            .collect();
        tips.sort_by_key(|tip| tip.node);
        tips
    }

    /// The latest hybrid logical clock in the log of `node`, in milliseconds.
    pub fn hlc(&self, node: NodeId) -> u64 {
        self.author(node).map_or(0, |author| author.hlc)
    }

    /// Sizes, for metrics.
    pub fn stats(&self) -> Stats {
        let sealed: usize = self.sealed_holders.values().map(Holders::len).sum();
        Stats {
            logs: self.authors.len(),
            paths: self.paths.len(),
            held_nars: self.holders.len() + sealed,
            removals: self.removals.len() + self.tombstones.len(),
            durable: self.durable.len(),
            touches: self.touches.len(),
            caches: self.cache_numbers.names.len(),
            forked: self.forks.len(),
            ignored: self.ignored,
        }
    }

    fn author(&self, node: NodeId) -> Option<&Author> {
        self.authors.get(&self.nodes.number(&node)?)
    }

    /// The last segment of `node` that counts, if a revocation sets one. 0 for a CI job whose log was dropped.
    fn cut(&self, node: NodeId) -> Option<u64> {
        if self.is_forgotten(node) {
            return Some(0);
        }
        let revocations = self.revocations_of(Subject::Node(node));
        revocations
            .filter_map(|revocation| revocation.upto_seq)
            .min()
    }

    /// The author's number and the position of a record, if both can exist.
    fn place(&self, dot: &Dot) -> Option<(u32, Position)> {
        Some((self.nodes.number(&dot.node)?, Position::of(dot)?))
    }

    fn dot(&self, author: u32, position: Position) -> Dot {
        Dot {
            node: self.nodes.name(author),
            seq: u64::from(position.seq),
            index: position.index,
        }
    }
}

/// Indexes an author's newest record for a path in a cache.
///
/// **Order**: by cache, hash part, then author, so a lookup is a range scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct PathRow {
    cache: u16,
    /// Last byte first, see [`StorePathHash`].
    hash: [u8; 20],
    author: u32,
    position: Position,
    tag: NarTag,
}

impl PathRow {
    fn first_of(cache: u16, hash: [u8; 20]) -> PathRow {
        let position = Position { seq: 0, index: 0 };
        PathRow {
            cache,
            hash,
            author: 0,
            position,
            tag: NarTag::from_bytes([0; 8]),
        }
    }

    fn nar_row(&self) -> NarRow {
        let [a, b, c, d, ..] = self.hash;
        NarRow {
            tag: self.tag,
            cache: self.cache,
            hash_prefix: [a, b, c, d],
        }
    }

    fn store_path_hash(&self) -> StorePathHash {
        StorePathHash::from_bytes(reversed(&self.hash))
    }
}

fn reversed(hash: &[u8; 20]) -> [u8; 20] {
    let mut reversed = *hash;
    reversed.reverse();
    reversed
}

/// Links a NAR to the paths of a cache that use it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NarRow {
    tag: NarTag,
    cache: u16,
    /// The first bytes of [`PathRow::hash`].
    hash_prefix: [u8; 4],
}

/// A removal, by node `by`, of the record at `position` of `author`. Unpins have no reason of their own.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Removal {
    author: u32,
    position: Position,
    by: u32,
    reason: DelReason,
}

/// The latest removal, or the latest quarantine, of a path by node `by`. It outlasts the path's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Tombstone {
    cache: u16,
    hash: [u8; 20],
    by: u32,
    /// In seconds since 1970.
    at: u32,
    reason: DelReason,
}

/// Indexes the newest note (added signatures) of `author` for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct NoteRow {
    cache: u16,
    hash: [u8; 20],
    author: u32,
    position: Position,
}

/// Indexes the newest record of `author` for one attachment of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AttachmentRow {
    cache: u16,
    hash: [u8; 20],
    /// The first bytes of the key's hash.
    key: [u8; 8],
    author: u32,
    position: Position,
}

/// A statement, by node `by`, that the data of the record at `position` of `author` is in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Durable {
    author: u32,
    position: Position,
    by: u32,
}

/// The latest hour in which `author` reported a read of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct TouchRow {
    cache: u16,
    tag: PathTag,
    author: u32,
    hour: u32,
}
