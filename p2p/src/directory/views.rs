//! The result types of queries to the directory.

use std::collections::BTreeSet;

use attic_store::{CacheName, StorePathHash};

use crate::ids::{CacheId, NodeId, RecordId};
use crate::membership::time::UnixTime;
use crate::record::{CacheConfig, PathRecord, Pin, RemovalReason};

/// A member that may run a program before 0.9.0. Although it is refused, it may have the bucket's key, and would then
/// restore dropped logs and serve removed paths.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutdatedMember(pub NodeId);

/// The latest decision on whether a cache is a team cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TeamMark {
    pub version: u32,
    pub is_set: bool,
}

/// Whose a ticket is, and who has used it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TicketHistory {
    pub person: Option<String>,
    /// When the ticket expires. This is known only if it names a person.
    pub not_after: Option<UnixTime>,
    pub nodes: BTreeSet<NodeId>,
    pub is_used_by_jobs: bool,
}

/// How far one member is responsible for having pushed a path, from the least to the most.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum PushResponsibility {
    /// Only other members have pushed the path.
    None,
    /// The member has pushed it, and another has pushed the same NAR.
    Shared,
    /// No record names a pusher.
    Unknown,
    /// Only the member itself claims that another has pushed the path.
    Unconfirmed,
    /// The member has pushed a NAR that nobody else has.
    Sole,
}

/// Whether a path record still counts, and so needs its data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RecordLiveness {
    /// Live, and a member has verified that its data is in the bucket.
    Durable,
    /// Live, and not declared durable yet.
    Live,
    /// Removed or replaced so recently that a download of its data may still be running.
    Lingering,
    /// Unknown: its log is not applied that far, or it is encrypted and this node has no key.
    Unknown,
    /// Removed, replaced or invalid, and its author's log is applied past it.
    Dead,
}

impl RecordLiveness {
    /// Whether the record's data is certainly no longer needed.
    pub fn is_dead(self) -> bool {
        self == Self::Dead
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CacheView<'a> {
    pub id: CacheId,
    /// Unique among live caches. If several were created with one name, the lowest id gets it and
    /// the others are [`fallback_names`].
    pub name: CacheName,
    pub config: &'a CacheConfig,
}

/// A pin that a writer of the cache has set, and none has removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PinView<'a> {
    /// The pin's record, needed to remove it.
    pub dot: RecordId,
    pub pin: &'a Pin,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PathRetentionInfo {
    pub hash: StorePathHash,
    /// The path's live records, trusted or not. A removal must name all of them.
    pub dots: Vec<RecordId>,
    /// The latest reported push or read.
    pub used_at: UnixTime,
    /// The references from all of these records.
    pub references: Vec<StorePathHash>,
}

/// A record that must be removed because the push that it repeats was removed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RenewalOfRemovedPush {
    /// The renewing record.
    pub dot: RecordId,
    pub reason: RemovalReason,
}

/// The cluster's status of a path that a member stores.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PathStatus {
    /// The cache has the path with the stored NAR, published by this record.
    Alive(Box<PathRecord>),
    /// The path has a record whose key or certificate may not have arrived yet.
    Unverified,
    /// The cache has another version of the path, with a different NAR.
    Replaced(RecordId, Box<PathRecord>),
    /// The path was removed on request since its push.
    Removed,
    /// The path has expired, as far as one member knew.
    Expired,
    /// No log mentions the push: it was never announced, or has expired long ago.
    Unrecorded,
}

/// Fallback names for a cache whose `name` is taken: `<name>-<8 hex digits of its id>`, then with
/// 16 and 32 digits. `name` is truncated to fit. All nodes derive the same names.
pub fn fallback_names(name: &CacheName, id: CacheId) -> impl Iterator<Item = CacheName> + use<> {
    let name = name.clone();
    let digits = id.to_string();
    SUFFIX_LENS.into_iter().filter_map(move |count| {
        let kept = CacheName::LEN_MAX - count - 1;
        let stem = &name.as_str()[..name.as_str().len().min(kept)];
        format!("{stem}-{}", &digits[..count]).parse().ok()
    })
}

/// Lengths of the id suffix in fallback names.
const SUFFIX_LENS: [usize; 3] = [8, 16, 32];
