//! Gathers the inputs of [`plan`](crate::copies::plan()), which decides what a node does about its copy of a path.

use attic_store::pusher::PathPushRecord;
use attic_store::{PathInfo, StorePathHash};

use crate::copies::cache_members::{CacheMembers, PromisedCopies};
use crate::copies::shortfall::ShortfallReasons;
use crate::directory::{Directory, PathStatus};
use crate::ids::{NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::membership::time::UnixTime;
use crate::record::{Attachment, CopyPolicy, NarTag, OriginalPush, PathRecord, Record, VersionTag};

/// Everything that one node knows about one path. The node's `PathInspector` and the simulator fill it in.
#[derive(Clone, Debug)]
pub struct PathPlanInputs {
    /// Whether the directory has the configuration of its cache.
    pub is_cache_known: bool,
    pub may_write: bool,
    /// Whether the directory may still lack records that other members have.
    pub sync_state: LogSyncState,
    pub trigger: PlanTrigger,
    /// Whether the path has a live record.
    pub is_announced: bool,
    /// Whether this node has written a live record.
    pub has_own_record: bool,
    /// The version in this node's store.
    pub stored: Option<StoredPath>,
    /// The announced versions that need another copy.
    pub shortfalls: Vec<ShortfallReasons>,
    pub has_attachments: bool,
    /// The announced attachments that this node does not store.
    pub missing_attachments: Vec<Attachment>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlanTrigger {
    /// The path or its records have just changed, so the two may differ.
    Change,
    /// Work on the path was left for later, and its turn in the node's queue of such work has come.
    Queue,
    /// A sweep has found too few copies of the path.
    Sweep,
    /// This node has just tried to fetch the rival, and has no room for it.
    NoCapacity,
    /// This node had left the cluster, and has joined it again.
    Rejoin,
}

impl PlanTrigger {
    /// Returns how closely the stored path is compared with the directory.
    pub fn depth(self) -> SweepDepth {
        match self {
            Self::Change | Self::Rejoin => SweepDepth::Records,
            Self::Queue | Self::Sweep | Self::NoCapacity => SweepDepth::Store,
        }
    }
}

#[derive(Clone, Debug)]
pub struct StoredPath {
    pub nar: NarTag,
    /// Whether the NAR is undamaged, as far as the node knows.
    pub is_intact: bool,
    /// Whether the node's promise is in its log, or on its way there.
    pub is_promised: bool,
    /// Whether this node keeps only its own pushes (`copies = "own"`), and has only signed this one for another member.
    pub is_unwanted: bool,
    /// Whether other members could keep all its copies, and one that could take over is connected.
    pub has_successors: bool,
    /// How it differs from the directory. This is `None` if the two agree, as they do for nearly all paths.
    pub mismatch: Option<PathMismatch>,
}

/// How a stored path differs from the directory.
///
/// Some inputs are costly to compute, so each variant has only those that its rules use.
#[derive(Clone, Debug)]
pub enum PathMismatch {
    /// Its record has other signatures.
    Signatures(Box<PathInfo>),
    /// Its record cannot be verified yet.
    Unverified,
    /// A record is on its way: this node has yet to write it to its log, or the member that sent the path has.
    AwaitsRecord,
    /// It was removed on request.
    Removed {
        /// Whether it was removed as unneeded, and this node knows of a live path or a pin that needs it.
        is_needed: bool,
    },
    /// A member has let it expire.
    Expired {
        /// Whether this node knows of a pin, or of a use within the retention period.
        is_needed: bool,
    },
    /// No log mentions it.
    Unrecorded {
        /// Whether this node knows of a use within the retention period, or there is no such period.
        is_used: bool,
        is_pinned: bool,
        /// Whether this node was away for so long that a record of the path's removal may have left the logs again.
        is_doubtful: bool,
    },
    /// No log mentions it, and this node has just joined again after less than a year.
    Rejoined {
        origin: RejoinedPathOrigin,
        /// Whether it has a valid signature of the cache, without which its record would not count.
        is_signed: bool,
    },
    Replaced(ReplacedVersion),
}

/// The state of a stored version that has lost to its *rival*, the version of the path that the directory prefers.
#[derive(Clone, Debug)]
pub struct ReplacedVersion {
    /// The position of the rival's record.
    pub dot: RecordId,
    pub record: Box<PathRecord>,
    pub rival: RivalAvailability,
    /// Whether the stored version still has a live record too.
    pub is_announced: bool,
    /// Whether the stored version has a valid signature of the cache.
    pub is_signed: bool,
}

/// How a path came to a node that has left its cluster and joined again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejoinedPathOrigin {
    /// The node had it when it left.
    StoredBefore,
    /// The path was pushed while the node was not a member.
    PushedWhileAway,
}

/// How complete a node's directory is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LogSyncState {
    /// Records are still arriving, and the next may overrule the last.
    CatchingUp,
    /// The node has not compared its logs with another member's since its start.
    Unconfirmed,
    /// The node has everything that another member had, or is the only member.
    CaughtUp,
}

/// How available the winning version of a path is, as seen by a node that stores another version.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RivalAvailability {
    /// Whether the cluster's S3 bucket or any member has it, even one that is offline.
    pub is_kept: bool,
    /// Whether it can be fetched now.
    pub is_in_reach: bool,
    /// Whether members have enough copies of it. A copy in the bucket does not count, because it was not checked.
    pub has_enough_copies: bool,
}

/// How thoroughly a sweep, or the plan of one path, compares the node with the directory. Each depth adds to the last.
///
/// A *sweep* is a scan of all paths, which finds those that have to be planned.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SweepDepth {
    /// Compare only the number of copies, which the directory has in memory.
    Copies,
    /// Compare the stored versions and attachments.
    Store,
    /// Compare their signatures too, for which each record is read from its log.
    Records,
}

impl CacheMembers {
    /// Returns the directory's status for a stored path, or `None` if the two agree. Fails if a log cannot be read.
    pub fn compare(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        (info, pushed_at): (&PathInfo, UnixTime),
        depth: SweepDepth,
    ) -> Result<Option<PathStatus>, LogError> {
        let hash = *info.path.hash();
        if self.is_only_version(directory, hash, NarTag::of(&info.nar_hash))
            && (depth < SweepDepth::Records || self.equals_record(directory, log, info)?)
        {
            return Ok(None);
        }
        match directory.status(log, (self.cache, hash), &info.nar_hash, pushed_at)? {
            PathStatus::Alive(_) if depth < SweepDepth::Records => Ok(None),
            PathStatus::Alive(record) if record.info.signatures == info.signatures => Ok(None),
            status => Ok(Some(status)),
        }
    }

    /// Returns whether a sweep has to plan a stored path. One that agrees with the directory needs that only if this
    /// node has promised it but does not want it, and so should hand it over.
    ///
    /// A copy that is neither promised nor in any log may have been fetched just now, ahead of its record. Only the
    /// most thorough sweep (`Records`) reports such a copy.
    pub fn needs_planning(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        (info, pushed_at): (&PathInfo, UnixTime),
        depth: SweepDepth,
    ) -> bool {
        let hash = *info.path.hash();
        let version = VersionTag::new(&hash, NarTag::of(&info.nar_hash));
        let is_promised = directory.has_promised(self.me, self.cache, version);
        match self.compare(directory, log, (info, pushed_at), depth) {
            Ok(None) => is_promised && self.is_unwanted(directory, log, hash),
            Ok(Some(PathStatus::Unrecorded)) => is_promised || depth == SweepDepth::Records,
            Ok(Some(_)) | Err(_) => true,
        }
    }

    /// Returns whether this node keeps only its own pushes, and has this path only because it signed and announced it
    /// for a pusher without the cache's key.
    ///
    /// The evidence is a record of a push that this node has written, but that lists only others as pushers. With one
    /// pusher, that is proof. But a record lists at most two, so with two this node may have pushed the path as a
    /// third. That is assumed if both announced the path themselves, since it then had no reason to sign for them.
    pub fn is_unwanted(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        hash: StorePathHash,
    ) -> bool {
        if self.policy(self.me) != CopyPolicy::Own {
            return false;
        }
        let dots = directory.live_dots(self.cache, hash);
        let own = dots.iter().find(|dot| dot.node == self.me);
        let Some(Ok(Some(Record::Path(record)))) = own.map(|dot| directory.record(log, *dot))
        else {
            return false;
        };
        let pushers = &record.pushers;
        let has_signed_for = |pusher: &PathPushRecord| has_needed_signer(pusher, &dots);
        matches!(record.origin, OriginalPush::Push(_))
            && !pushers.contains(self.me.as_bytes())
            && (pushers.iter().count() == 1 || pushers.iter().any(has_signed_for))
    }

    /// Returns whether other members could keep all copies of a version, and one that could take over this node's
    /// promise is connected. If this node may write the cache, that member must have the same right.
    pub fn has_successors(&self, copies: &PromisedCopies) -> bool {
        let others = || self.members.keys().copied().filter(|node| *node != self.me);
        let may_take =
            |node: NodeId| self.is_connected(node) && self.policy(node) != CopyPolicy::Own;
        let possible_holders =
            others().filter(|node| may_take(*node) || copies.promised_by.contains(node));
        possible_holders.count() >= self.target_copies()
            && others().any(|node| may_take(node) && (!self.may_write || self.may_both_write(node)))
    }

    /// Returns the rival's availability.
    pub fn rival(
        &self,
        directory: &Directory,
        hash: StorePathHash,
        nar: NarTag,
    ) -> RivalAvailability {
        let promisers = self.copies(directory, hash, nar).promised_by;
        let copies = promisers.iter().filter(|node| **node != self.me).count();
        let others = self.members.keys().filter(|node| **node != self.me).count();
        let is_in_bucket = self.is_durable(directory, hash, nar);
        let is_in_reach = self.is_in_reach(directory, hash, nar);
        RivalAvailability {
            is_kept: copies > 0 || is_in_bucket || is_in_reach,
            is_in_reach,
            has_enough_copies: copies >= self.replicas.min(others).max(1),
        }
    }

    /// Returns whether the path has no other version, and was never removed on request.
    fn is_only_version(&self, directory: &Directory, hash: StorePathHash, nar: NarTag) -> bool {
        directory.versions(self.cache, hash) == [nar]
            && directory
                .removed_since(self.cache, hash, UnixTime(0))
                .is_none()
    }

    /// Returns whether `info` equals the path's record. That is the usual case, and saves checking a signature. The
    /// answer is false if later records may have added signatures or removed the path (`has_note_or_tombstone`).
    fn equals_record(
        &self,
        directory: &Directory,
        log: &impl LogStore,
        info: &PathInfo,
    ) -> Result<bool, LogError> {
        let hash = *info.path.hash();
        if directory.has_note_or_tombstone(self.cache, hash) {
            return Ok(false);
        }
        let dots = directory.dots_of_version(self.cache, hash, NarTag::of(&info.nar_hash));
        match dots.iter().min() {
            // This node has written the record from the stored path.
            Some(dot) if dot.node == self.me && dots.len() == 1 => Ok(true),
            Some(dot) => {
                let record = directory.record(log, *dot)?;
                Ok(matches!(record, Some(Record::Path(record)) if record.info == *info))
            }
            None => Ok(false),
        }
    }
}

/// Returns whether another member must have signed for this pusher: it was a CI job, or wrote none of `dots`.
fn has_needed_signer(pusher: &PathPushRecord, dots: &[RecordId]) -> bool {
    pusher.is_job || dots.iter().all(|dot| *dot.node.as_bytes() != pusher.node)
}
