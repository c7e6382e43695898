//! The cluster's state, folded from the logs of all members: the caches, their paths and the holders of each NAR.
//!
//! It depends only on the logs, not on arrival order, time or the folding node (see [`Directory::digest`]).
//!
//! - A path record is *published* if a writer of the cache wrote it and it is not removed.
//! - A removal names the dots of a path's records, so a concurrent push survives and a replay cannot restore a removed
//!   path.
//! - A user's removal, unlike an expiry, also leaves a *tombstone* with its time. It cancels records that republish an
//!   earlier push, whose dots the removal could not know ([`Directory::removed_since`]).
//! - Each log is folded in order, without gaps. A segment that names records of another log waits for them
//!   ([`SegmentRejection::Waiting`]). Checkpoints that name each other take effect together.
//! - Trust is checked at query time, against the certificates and keys valid then. A certificate counts only in its own
//!   node's log.
//! - A *void* segment does not count. A fork ([`ForkProof`]) voids a whole log, and a revocation voids it past the
//!   segment that it states, the *cut*.
//! - A CI job is *forgotten*, and its log dropped, once an administrator has copied the live records to its own log.
//! - Sealed records are folded by nodes with the keys ([`crate::private`]). Their state is kept separate, so digests
//!   and public holders are the same with and without keys.
//!
//! **Memory**: paths are only indexed, at a measured 70 to 125 bytes for a path with ten holders. A path's references
//! add 16 bytes, plus 4 for each of them. The records are read back from the [`LogStore`].

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_store::StorePathHash;

use crate::directory::author::AuthorLog;
use crate::directory::changes::ChangeList;
use crate::directory::forgotten_jobs::ForgottenJobs;
use crate::directory::holders::HolderIndex;
use crate::directory::position::RecordPosition;
use crate::directory::sorted_set::SortedSet;
use crate::directory::statements::{PermanentStatements, VersionedStatements};
use crate::ids::{CacheId, ClusterId, NodeId, RecordId};
use crate::interner::Interner;
use crate::log::{LogError, LogStore};
use crate::membership::admin_note::{AdminNote, NoteSubject};
use crate::membership::certificate::Certificate;
use crate::membership::genesis::ClusterGenesis;
use crate::membership::revocation::{Revocation, RevocationSubject};
use crate::membership::rights::MemberRights;
use crate::membership::time::UnixTime;
use crate::record::{
    CacheConfig, CacheRight, KeyGrant, NarTag, PathTag, Pin, RemovalMarks, RemovalReason,
    SealedRecord,
};
use crate::segment::ForkProof;
use crate::signed::Signed;

pub use crate::directory::author::LogTip;
pub(crate) use crate::directory::author::{NODES_MAX, log_dependencies};
pub use crate::directory::changes::{DirectoryChange, FoldResult};
pub use crate::directory::checkpoint::{LiveRecord, LiveRecords};
pub use crate::directory::rejection::SegmentRejection;
pub use crate::directory::repeats::RecordsToRepeat;

pub use crate::directory::views::{
    CacheView, OutdatedMember, PathRetentionInfo, PathStatus, PinView, PushResponsibility,
    RecordLiveness, RenewalOfRemovedPush, TeamMark, TicketHistory, fallback_names,
};

mod admin_notes;
mod attachments;
mod author; // How far one log is folded, and its checkpoint.
mod changes;
mod check; // Whether a segment may be folded.
mod checkpoint;
mod digest;
mod ended_jobs; // When the log of a CI job may be dropped.
mod fold;
mod forgotten_jobs;
mod holders;
mod last_use;
mod live; // Which records a checkpoint restates.
mod path_parts;
mod position;
mod private_caches;
mod promises;
mod pushers;
mod query;
mod rejection;
mod removals; // Whether a path is still in its cache.
mod repeats; // The records of ended CI jobs that an administrator must repeat.
pub mod returns; // Which removed paths come back.
mod scans;
mod signature_notes;
mod sorted_set;
mod statements;
mod tokens;
mod trust; // Whose records count.
mod views; // The result types of queries.

/// The directory is compared with a peer's in this many *shards*, split by the first byte of each hash.
pub const SHARDS: usize = 256;
/// The version of the fold rules. Digests are comparable only with equal versions and log tips.
/// Increase it whenever the same logs fold to different rows.
pub const FOLD_VERSION: u64 = 7;

/// In-memory indexes of the records of all logs. Their rows number nodes as `u32` and caches as `u16`, and shorten the
/// hashes of NARs and paths to tags of 8 bytes.
///
/// Every row names the log that it came from, so one log can be taken out and folded again. Proofs of forks,
/// revocations and the lists of ended CI jobs stay even then, because they must never be undone.
///
/// Only `fold.rs` and `fold/` change the directory, through the `fold_…` methods in the file of each kind of record.
/// Each change ends in `finish_fold`, which reports it. All other methods only read, except `refold`, which replaces
/// the entire directory.
pub struct Directory {
    genesis: ClusterGenesis,
    cluster: ClusterId,
    unseal: Arc<dyn RecordUnsealer>,
    nodes: Interner<NodeId, u32>,
    cache_numbers: Interner<CacheId, u16>,
    authors: BTreeMap<u32, AuthorLog>,
    paths: SortedSet<PathRow>,
    by_nar: SortedSet<NarRow>,
    holders: HolderIndex,
    /// Holders of private caches' NARs, from sealed records.
    sealed_holders: BTreeMap<CacheId, HolderIndex>,
    /// For each cache, the members that promise to keep each path version.
    promises: BTreeMap<CacheId, HolderIndex>,
    removals: SortedSet<RemovalRow>,
    tombstones: SortedSet<Tombstone>,
    /// The NARs that each quarantine bans. The digest leaves it out, as it does on members of 0.10.0.
    quarantined_versions: BTreeMap<Tombstone, Vec<NarTag>>,
    notes: SortedSet<AddedSignaturesRow>,
    /// The names of retired signing keys, by cache and author. They come from notes.
    ended_keys: BTreeMap<(u16, u32), BTreeSet<String>>,
    attachments: SortedSet<AttachmentRow>,
    /// The `key`, `hash` and `author` of each attachment.
    attached_keys: SortedSet<([u8; 8], [u8; 20], u32)>,
    durable: SortedSet<StoredInBucketRow>,
    touches: SortedSet<LastReadRow>,
    /// Revoked client tokens, by the id of the token or of its subject, and by the author that revoked it.
    revoked_tokens: BTreeMap<([u8; 16], u32), UnixTime>,
    members: VersionedStatements<NodeId, Signed<Certificate>>,
    /// The nodes that have not left. This saves scanning `members`, which also has a month of ended CI jobs.
    staying: BTreeSet<NodeId>,
    rights: VersionedStatements<NodeId, Signed<MemberRights>>,
    /// The digest leaves these out, since they decide nothing about paths.
    admin_notes: VersionedStatements<NoteSubject, Signed<AdminNote>>,
    caches: VersionedStatements<CacheId, Signed<CacheConfig>>,
    /// The keys of caches that members were given, each with the dot of its record.
    grants: VersionedStatements<(CacheId, NodeId, CacheRight), (Signed<KeyGrant>, RecordId)>,
    pins: BTreeMap<(u32, RecordPosition), Pin>,
    /// The keys of `pins`, by cache and name.
    pin_names: BTreeMap<(CacheId, String), BTreeSet<(u32, RecordPosition)>>,
    forks: PermanentStatements<NodeId, ForkProof>,
    revocations: PermanentStatements<(RevocationSubject, [u8; 32]), Signed<Revocation>>,
    forgotten: ForgottenJobs,
    /// Set when a new revocation or fork may require taking some or all of a log's records out again.
    has_new_cut: bool,
    /// The authors whose checkpoint may be waiting for other logs.
    pending_checkpoints: BTreeSet<u32>,
    /// Nodes whose checkpoint took effect since the last `finish_fold`.
    checkpointed: BTreeSet<NodeId>,
    /// The changes since the last `finish_fold`.
    changes: ChangeList,
    ignored_records: u64,
    /// Nodes with stored segments that cannot be folded yet, because an earlier segment is damaged
    /// or another log must be folded first.
    unfolded: BTreeSet<NodeId>,
}

pub trait RecordUnsealer: Send + Sync {
    /// Decrypts a record of `author` to its wire form. `None` without the key.
    fn unseal(&self, author: NodeId, sealed: &SealedRecord) -> Option<Vec<u8>>;
}

/// An unsealer without keys, which decrypts nothing.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeylessUnsealer;

impl RecordUnsealer for KeylessUnsealer {
    fn unseal(&self, _author: NodeId, _sealed: &SealedRecord) -> Option<Vec<u8>> {
        None
    }
}

/// Sizes, for metrics.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DirectoryStats {
    /// Logs that count.
    pub logs: usize,
    /// Path records that are not superseded; removed ones included until their author compacts.
    pub paths: usize,
    /// NARs with at least one holder.
    pub stored_nars: usize,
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
    pub fn new(genesis: ClusterGenesis, unseal: Arc<dyn RecordUnsealer>) -> Self {
        Self {
            cluster: genesis.cluster_id(),
            genesis,
            unseal,
            nodes: Interner::new(NODES_MAX),
            cache_numbers: Interner::new(1 << 16),
            authors: BTreeMap::new(),
            paths: SortedSet::default(),
            by_nar: SortedSet::default(),
            holders: HolderIndex::default(),
            sealed_holders: BTreeMap::new(),
            promises: BTreeMap::new(),
            removals: SortedSet::default(),
            tombstones: SortedSet::default(),
            quarantined_versions: BTreeMap::new(),
            notes: SortedSet::default(),
            ended_keys: BTreeMap::new(),
            attachments: SortedSet::default(),
            attached_keys: SortedSet::default(),
            durable: SortedSet::default(),
            touches: SortedSet::default(),
            revoked_tokens: BTreeMap::new(),
            members: VersionedStatements::default(),
            staying: BTreeSet::new(),
            rights: VersionedStatements::default(),
            admin_notes: VersionedStatements::default(),
            caches: VersionedStatements::default(),
            grants: VersionedStatements::default(),
            pins: BTreeMap::new(),
            pin_names: BTreeMap::new(),
            forks: PermanentStatements::default(),
            revocations: PermanentStatements::default(),
            forgotten: ForgottenJobs::default(),
            has_new_cut: false,
            pending_checkpoints: BTreeSet::new(),
            checkpointed: BTreeSet::new(),
            changes: ChangeList::default(),
            ignored_records: 0,
            unfolded: BTreeSet::new(),
        }
    }

    /// Folds everything that `log` has.
    ///
    /// Signatures are not checked again, since segments are verified on arrival. Folding a log
    /// stops at an unreadable segment and resumes once that segment is received from a peer.
    pub fn load<L: LogStore>(
        genesis: ClusterGenesis,
        unseal: Arc<dyn RecordUnsealer>,
        log: &mut L,
    ) -> Result<Self, LogError> {
        let mut directory = Self::new(genesis, unseal);
        directory.reload(log)?;
        Ok(directory)
    }

    /// Rebuilds the directory from the stored logs with the current keys, keeping the fork proofs, revocations and
    /// lists of ended jobs that no log has. Returns false and changes nothing if the rebuild gets less far in some
    /// log, because the folded position of a log must never move back.
    ///
    /// **Errors**: the log cannot be read. The directory is unchanged.
    pub(crate) fn refold<L: LogStore>(&mut self, log: &mut L) -> Result<bool, LogError> {
        let unseal = Arc::clone(&self.unseal);
        let mut fresh = Self::load(self.genesis.clone(), unseal, log)?;
        fresh.inherit(self, log)?;
        let is_complete = fresh.tips() == self.tips();
        if is_complete {
            *self = fresh;
        }
        Ok(is_complete)
    }

    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// How far the log of `node` is folded; 0 if not at all.
    pub fn seq(&self, node: NodeId) -> u64 {
        self.author(node).map_or(0, |author| author.head.seq)
    }

    pub fn tip(&self, node: NodeId) -> LogTip {
        let head = self.author(node).map(|author| author.head);
        head.unwrap_or_else(|| LogTip::before_first(node, &self.cluster))
    }

    /// The number of the next segment of `node` to fetch. It is ahead of the folded log while a checkpoint is received
    /// but not yet folded, because some of its segments are still missing or it waits for other logs.
    pub fn next_missing_seq(&self, node: NodeId) -> u64 {
        self.author(node)
            .map_or(1, |author| author.received().seq + 1)
    }

    /// The first segment that a peer needs to fold the log of `node`: the start of its checkpoint, if it has one.
    pub fn first_needed_seq(&self, node: NodeId) -> u64 {
        let checkpoint = self.author(node).and_then(|author| author.base.as_ref());
        checkpoint.map_or(1, |checkpoint| checkpoint.start)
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
    pub fn stats(&self) -> DirectoryStats {
        let sealed: usize = self.sealed_holders.values().map(HolderIndex::len).sum();
        DirectoryStats {
            logs: self.authors.len(),
            paths: self.paths.len(),
            stored_nars: self.holders.len() + sealed,
            removals: self.removals.len() + self.tombstones.len(),
            durable: self.durable.len(),
            touches: self.touches.len(),
            caches: self.cache_numbers.names.len(),
            forked: self.forks.len(),
            ignored: self.ignored_records,
        }
    }

    fn author(&self, node: NodeId) -> Option<&AuthorLog> {
        self.authors.get(&self.nodes.number(&node)?)
    }

    /// The last segment of the log that counts, if a revocation sets one. 0 for a CI job whose log was dropped.
    fn cut(&self, node: NodeId) -> Option<u64> {
        if self.is_forgotten(node) {
            return Some(0);
        }
        let revocations = self.revocations_of(RevocationSubject::Node(node));
        revocations
            .filter_map(|revocation| revocation.upto_seq)
            .min()
    }

    /// The author's number and the position of a record, if both can exist.
    fn locate(&self, dot: &RecordId) -> Option<(u32, RecordPosition)> {
        Some((self.nodes.number(&dot.node)?, RecordPosition::of(dot)?))
    }

    fn dot(&self, author: u32, position: RecordPosition) -> RecordId {
        RecordId {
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
    /// The hash part of the store path, with the last byte first, which is how [`StorePathHash`] sorts.
    hash: [u8; 20],
    author: u32,
    position: RecordPosition,
    tag: NarTag,
}

impl PathRow {
    fn lower_bound(cache: u16, hash: [u8; 20]) -> Self {
        let position = RecordPosition { seq: 0, index: 0 };
        Self {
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

/// A removal, by node `by`, of the record at `position` of `author`. For a removed pin, `reason` has no meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct RemovalRow {
    author: u32,
    position: RecordPosition,
    by: u32,
    reason: RemovalReason,
}

/// The latest removal, or the latest quarantine, of a path by node `by`. It outlasts the path's records.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Tombstone {
    cache: u16,
    hash: [u8; 20],
    by: u32,
    /// In seconds since 1970.
    at: u32,
    reason: RemovalReason,
    /// The digest leaves them out, as members of 0.10.0 do not read them.
    marks: RemovalMarks,
}

/// Indexes the newest note of `author` for a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AddedSignaturesRow {
    cache: u16,
    hash: [u8; 20],
    author: u32,
    position: RecordPosition,
}

/// Indexes the newest record of `author` for one attachment of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AttachmentRow {
    cache: u16,
    hash: [u8; 20],
    /// The first bytes of the hash of the attachment's key, such as `log/<derivation>`.
    key: [u8; 8],
    author: u32,
    position: RecordPosition,
}

/// A statement, by node `by`, that the data of the record at `position` of `author` is in the bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct StoredInBucketRow {
    author: u32,
    position: RecordPosition,
    by: u32,
}

/// The latest hour in which `author` reported a read of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct LastReadRow {
    cache: u16,
    tag: PathTag,
    author: u32,
    hour: u32,
}
