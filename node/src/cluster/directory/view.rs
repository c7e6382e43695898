//! Queries on the local replica of the cluster's directory.
//!
//! A query may read the bodies of records back from the logs, but it never waits for a sync: nobody
//! holds the replica's lock during one.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ops::{Deref, RangeInclusive};
use std::sync::{Arc, OnceLock};

use attic_p2p::buffered_log::BufferedLog;
use attic_p2p::collector::Liveness;
use attic_p2p::copies::Knowledge;
use attic_p2p::directory::{Directory, Involvement, PathUse, StaleRenewal, Standing};
use attic_p2p::ids::{CacheId, Dot, NodeId};
use attic_p2p::log::{Log, LogError};
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::scopes::{Pattern, Scopes};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    Abilities, CacheConfig, CopyPolicy, DelReason, NarTag, PathRecord, Pin, Record, Right,
    Tombstones,
};
use attic_p2p::replica::{Lag, Replica};
use attic_p2p::wire::Object;
use attic_store::pusher::Pushers;
use attic_store::{CacheName, NarHash, StorePathHash};
use parking_lot::{MappedMutexGuard, Mutex, MutexGuard};

use crate::api::token::TokenId;
use crate::bucket::SharedBucket;
use crate::cluster::directory::log::LogFiles;
use crate::sys::clock::unix_now;
use crate::sys::log::chain;

/// A handle for querying the directory.
#[derive(Clone)]
pub(crate) struct DirectoryView {
    replica: Arc<Mutex<Replica<Logs>>>,
    /// Held while the logs are synced.
    syncing: Arc<Mutex<()>>,
    /// Set on a member that has one.
    pub(crate) bucket: Arc<OnceLock<Arc<SharedBucket>>>,
    pub(crate) me: NodeId,
}

/// The logs on disk, and the segments that a full disk has left in memory.
pub(crate) type Logs = BufferedLog<LogFiles>;

/// The locked directory. The lock is not reentrant: use no [`DirectoryView`] while this lives.
pub(crate) struct Locked<'a>(MutexGuard<'a, Replica<Logs>>);

impl Deref for Locked<'_> {
    type Target = Directory;

    fn deref(&self) -> &Directory {
        self.0.directory()
    }
}

impl DirectoryView {
    pub(crate) fn new(replica: Replica<Logs>, me: NodeId) -> DirectoryView {
        let replica = Arc::new(Mutex::new(replica));
        DirectoryView {
            replica,
            syncing: Arc::default(),
            bucket: Arc::default(),
            me,
        }
    }

    pub(crate) fn replica(&self) -> MutexGuard<'_, Replica<Logs>> {
        self.replica.lock()
    }

    pub(crate) fn directory(&self) -> Locked<'_> {
        Locked(self.replica())
    }

    pub(crate) fn with_directory<T>(&self, work: impl FnOnce(&Directory) -> T) -> T {
        work(&self.directory())
    }

    /// For queries that read records back from the logs.
    pub(crate) fn read<T>(&self, query: impl FnOnce(&Directory, &Logs) -> T) -> T {
        let replica = self.replica();
        query(replica.directory(), replica.log())
    }

    /// Puts all that the directory knows on disk, without holding up its readers.
    pub(crate) fn sync_logs(&self) -> Result<(), LogError> {
        self.replica().log_mut().write_back()?;
        if self.logs().is_synced() {
            return Ok(());
        }
        let _syncing = self.syncing.lock();
        LogFiles::sync_all(&|| self.logs())
    }

    /// Does the syncs that the replica has left to be done, after those under way.
    pub(crate) fn sync_due(&self) {
        let _syncing = self.syncing.lock();
        if let Err(error) = LogFiles::sync_due(&|| self.logs()) {
            tracing::error!(cause = chain(&error), "sync the logs");
        }
    }

    fn logs(&self) -> MappedMutexGuard<'_, LogFiles> {
        MutexGuard::map(self.replica(), |replica| &mut replica.log_mut().disk)
    }

    /// Looks up a path by hash part. An unreadable log yields `None`.
    pub(crate) fn path(&self, cache: CacheId, hash: &StorePathHash) -> Option<PathRecord> {
        let found = self.read(|directory, log| directory.path(log, cache, *hash));
        logged(found).map(|(_, record)| record)
    }

    /// Like `path`, for one build of it.
    pub(crate) fn build(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
        nar: NarTag,
    ) -> Option<PathRecord> {
        let found = self.read(|directory, log| directory.build(log, cache, *hash, nar));
        logged(found).map(|(_, record)| record)
    }

    /// A record for each build of a path, beginning with the one on which the members settle.
    pub(crate) fn builds(&self, cache: CacheId, hash: &StorePathHash) -> Vec<PathRecord> {
        let Some(winner) = self.path(cache, hash) else {
            return Vec::new();
        };
        let mut nars = self.directory().builds(cache, *hash);
        nars.retain(|nar| *nar != NarTag::of(&winner.info.nar_hash));
        let others = nars
            .into_iter()
            .filter_map(|nar| self.build(cache, hash, nar));
        std::iter::once(winner).chain(others).collect()
    }

    /// A live record of a path, by a writer of the cache, whose signature is not checked.
    pub(crate) fn unverified_path(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<PathRecord> {
        let directory = self.directory();
        let name = &directory.cache(cache)?.genesis.name;
        let dots = directory.dots(cache, *hash).into_iter();
        let dot = dots
            .filter(|dot| directory.records_count(dot.node, name))
            .min()?;
        drop(directory);
        self.path_of(dot)
    }

    /// See [`Directory::standing`]. In doubt the path is unverified, and so stays.
    pub(crate) fn standing(&self, key: PathKey, nar: &NarHash, pushed_at: UnixTime) -> Standing {
        let standing = self.read(|directory, log| directory.standing(log, key, nar, pushed_at));
        logged(standing.map(Some)).unwrap_or(Standing::Unverified)
    }

    /// See [`Directory::pushers`].
    pub(crate) fn pushers(&self, key: PathKey, nar: &NarHash) -> Pushers {
        let pushers = self.read(|directory, log| directory.pushers(log, key, nar));
        logged(pushers.map(Some)).unwrap_or_default()
    }

    /// See [`Directory::involvement`].
    pub(crate) fn involvement(
        &self,
        key: PathKey,
        member: NodeId,
    ) -> Result<(Involvement, u64), LogError> {
        self.read(|directory, log| directory.involvement(log, key, member))
    }

    /// See [`Directory::last_push`].
    pub(crate) fn last_push(&self, cache: CacheId, hash: &StorePathHash) -> UnixTime {
        let last = self.read(|directory, log| directory.last_push(log, cache, *hash));
        logged(last.map(Some)).unwrap_or(UnixTime(0))
    }

    /// See [`Directory::push_time`].
    pub(crate) fn push_time(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
        now: UnixTime,
    ) -> UnixTime {
        self.directory().push_time(cache, *hash, now)
    }

    /// See [`Directory::accepts_answer`].
    pub(crate) fn accepts_answer(&self, record: &PathRecord) -> bool {
        self.directory().accepts_answer(record)
    }

    /// See [`Directory::missing_tombstone`].
    pub(crate) fn missing_tombstone(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<Tombstones> {
        logged(self.read(|directory, log| directory.missing_tombstone(log, cache, *hash)))
    }

    /// Whether this node may lack removals that the cluster has forgotten by now. It then publishes
    /// nothing but pushes.
    pub(crate) fn is_out_of_touch(&self) -> bool {
        let replica = self.replica();
        !replica.has_all_of_a_peer()
            && replica
                .directory()
                .may_have_missed_removals(self.me, UnixTime(unix_now()))
    }

    /// Whether a member runs a version that reads neither notes nor tombstones.
    pub(crate) fn has_older_member(&self) -> bool {
        let directory = self.directory();
        let mut members = directory.current_members().map(|member| member.node);
        members.any(|node| node != self.me && directory.presence(node).is_none())
    }

    /// See [`Directory::retain_unreferenced`].
    pub(crate) fn retain_unreferenced(
        &self,
        cache: CacheId,
        paths: &mut BTreeSet<StorePathHash>,
        ignored: &BTreeSet<StorePathHash>,
    ) -> Result<(), LogError> {
        self.read(|directory, log| directory.retain_unreferenced(log, cache, paths, ignored))
    }

    /// A path of the cluster's cache with this NAR.
    pub(crate) fn nar(&self, cache: CacheId, nar: &NarHash) -> Option<PathRecord> {
        let found = self.read(|directory, log| directory.nar(log, cache, nar));
        logged(found).map(|(_, record)| record)
    }

    /// The records that announce exactly this object for the path found by [`DirectoryView::nar`].
    pub(crate) fn dots_of(&self, cache: CacheId, object: &Object) -> Vec<Dot> {
        let Some(path) = self.nar(cache, &object.nar) else {
            return Vec::new();
        };
        let mut dots = self.dots(cache, path.info.path.hash());
        let has_it =
            |path: PathRecord| (path.info.nar_hash, path.manifest) == (object.nar, object.manifest);
        dots.retain(|dot| self.path_of(*dot).is_some_and(has_it));
        dots
    }

    /// Whether another member or the bucket has a path of the cache.
    pub(crate) fn is_kept_elsewhere(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.path(cache, hash).is_some_and(|record| {
            !self.holders(&record.info.nar_hash).is_empty() || self.is_durable(cache, *hash)
        })
    }

    /// Whether the path has any live record.
    pub(crate) fn is_announced(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        !self.dots(cache, hash).is_empty()
    }

    /// The members that revoked a token or subject, and the revocation times.
    pub(crate) fn token_revokers(&self, mark: &TokenId) -> Vec<(NodeId, UnixTime)> {
        self.directory().token_revokers(mark.as_bytes())
    }

    /// Why a path is not in a cache any more; `None` if it is, or never was.
    pub(crate) fn removal_reason(&self, cache: CacheId, hash: &StorePathHash) -> Option<DelReason> {
        self.directory().removal_reason(cache, *hash)
    }

    /// Visits each announced path of a cache with its last use.
    pub(crate) fn each_use(
        &self,
        cache: CacheId,
        mut look: impl FnMut(PathUse),
    ) -> Result<(), LogError> {
        let mut after = None;
        loop {
            let page = self.read(|directory, log| directory.uses(log, cache, after, USES_PAGE))?;
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.hash);
            page.into_iter().for_each(&mut look);
        }
    }

    /// The last use of a path, if it is announced.
    pub(crate) fn path_use(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Result<Option<PathUse>, LogError> {
        self.read(|directory, log| directory.path_use(log, cache, *hash))
    }

    /// A path's last announced access time.
    pub(crate) fn touched_at(&self, cache: CacheId, hash: &StorePathHash) -> UnixTime {
        self.directory().touched_at(cache, *hash)
    }

    /// The pins of a cache, and the records that set them.
    pub(crate) fn pins(&self, cache: CacheId) -> Vec<(Dot, Pin)> {
        let directory = self.directory();
        let pins = directory.pins(cache).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }

    /// The valid revisions of one pin.
    pub(crate) fn pins_named(&self, cache: CacheId, name: &str) -> Vec<(Dot, Pin)> {
        let directory = self.directory();
        let pins = directory.pins_named(cache, name).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }

    /// How many private caches there are that this node has no key of, or not yet.
    pub(crate) fn unopened_caches(&self) -> u64 {
        self.directory().unopened_caches().len() as u64
    }

    /// Whether this node has caught up with any peer since the cluster started.
    pub(crate) fn has_caught_up(&self) -> bool {
        self.replica().has_caught_up()
    }

    pub(crate) fn knowledge(&self) -> Knowledge {
        if self.replica().is_catching_up() {
            return Knowledge::CatchingUp;
        }
        let is_confirmed = self.has_caught_up() && !self.replica().has_news_from_bucket();
        if self.is_writable() && (is_confirmed || self.is_only_member()) {
            Knowledge::CaughtUp
        } else {
            Knowledge::Unconfirmed
        }
    }

    /// The live records of a path.
    pub(crate) fn dots(&self, cache: CacheId, hash: &StorePathHash) -> Vec<Dot> {
        self.directory().dots(cache, *hash)
    }

    /// This node's live record for a path. An unreadable log yields `None`.
    pub(crate) fn announced_here(&self, id: CacheId, hash: &StorePathHash) -> Option<PathRecord> {
        let record = self.read(|directory, log| {
            let mut dots = directory.dots(id, *hash).into_iter();
            logged(directory.record(log, dots.find(|dot| dot.node == self.me)?))
        });
        match record? {
            Record::Path(path) => Some(path),
            _ => None,
        }
    }

    /// See [`Directory::to_remove`].
    pub(crate) fn to_remove(
        &self,
        key: PathKey,
        now: UnixTime,
    ) -> Result<(BTreeSet<Dot>, UnixTime), LogError> {
        self.read(|directory, log| directory.to_remove(log, key, now))
    }

    /// Renewals of a path that outlived their originals; see [`Directory::stale_renewals`].
    pub(crate) fn stale_renewals(&self, cache: CacheId, hash: &StorePathHash) -> Vec<StaleRenewal> {
        let found = self.read(|directory, log| directory.stale_renewals(log, cache, *hash));
        found.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "the directory cannot be read");
            Vec::new()
        })
    }

    /// Number of the last segment of this node's log.
    pub(crate) fn log_end(&self) -> u64 {
        self.directory().seq(self.me)
    }

    /// The segment in which this node last announced a path, even if it was removed since.
    pub(crate) fn announced_at(&self, cache: CacheId, hash: &StorePathHash) -> Option<u64> {
        self.directory().announced_at(self.me, cache, *hash)
    }

    /// The keepers that have not left, possibly including this node.
    pub(crate) fn keepers(&self) -> Vec<NodeId> {
        let directory = self.directory();
        let members = directory.current_members().map(|member| member.node);
        members
            .filter(|node| directory.acts_as_keeper(*node))
            .collect()
    }

    /// The other keepers, without those that say that they have no bucket.
    pub(crate) fn other_keepers_with_bucket(&self) -> Vec<NodeId> {
        let mut keepers = self.keepers();
        keepers.retain(|node| *node != self.me && !self.has_ability(*node, Abilities::NO_BUCKET));
        keepers
    }

    /// Whether this node or a keeper has a bucket.
    pub(crate) fn has_bucket(&self) -> bool {
        self.bucket.get().is_some() || !self.other_keepers_with_bucket().is_empty()
    }

    /// Whether a node is to write the bucket now.
    pub(crate) fn acts_as_keeper(&self, node: NodeId) -> bool {
        self.directory().acts_as_keeper(node)
    }

    /// Whether the journals and claims of a node count, as those of a former keeper do.
    pub(crate) fn is_keeper(&self, node: NodeId) -> bool {
        self.directory().is_keeper(node)
    }

    /// Paths of a cache that have a non-durable record, ordered by hash part.
    pub(crate) fn not_durable(
        &self,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Vec<(StorePathHash, Vec<Dot>)> {
        self.directory().not_durable(cache, after, limit)
    }

    /// Visits all paths that have non-durable records, with those records. A full scan.
    pub(crate) fn each_not_durable(&self, mut look: impl FnMut(PathKey, &[Dot])) {
        for (cache, ..) in self.caches() {
            let mut page = self.not_durable(cache, None, PAGE);
            while let Some(&(last, _)) = page.last() {
                for (hash, dots) in page {
                    look((cache, hash), &dots);
                }
                page = self.not_durable(cache, Some(last), PAGE);
            }
        }
    }

    /// The records of a path that are not durable.
    pub(crate) fn dots_not_durable(&self, cache: CacheId, hash: StorePathHash) -> Vec<Dot> {
        let directory = self.directory();
        let mut dots = directory.dots(cache, hash);
        dots.retain(|dot| !directory.is_durable(*dot));
        dots
    }

    /// The path record at `dot`, even if removed.
    pub(crate) fn path_of(&self, dot: Dot) -> Option<PathRecord> {
        match logged(self.read(|directory, log| directory.record(log, dot)))? {
            Record::Path(path) => Some(path),
            _ => None,
        }
    }

    /// Whether a record with the same content that is not yet durable supersedes this one, as after
    /// re-signing.
    pub(crate) fn is_reannounced(&self, dot: Dot) -> bool {
        let Some(path) = self.path_of(dot) else {
            return false;
        };
        let mut others = self
            .dots_not_durable(path.cache, *path.info.path.hash())
            .into_iter()
            .filter_map(|other| self.path_of(other));
        others.any(|other| other.manifest == path.manifest)
    }

    /// Whether the local copy of a log ends before `seq`. False for excluded and forgotten nodes.
    pub(crate) fn lacks(&self, node: NodeId, seq: u64) -> bool {
        let end = self.directory().seq(node);
        end < seq && !self.is_excluded(node) && !self.is_forgotten(node)
    }

    /// The liveness of a path record. `Unknown` on error.
    pub(crate) fn liveness(&self, dot: Dot) -> Liveness {
        let life = self.read(|directory, log| directory.liveness(log, dot));
        logged(life.map(Some)).unwrap_or(Liveness::Unknown)
    }

    /// All live path records and whether each is durable.
    pub(crate) fn live_records(&self) -> HashMap<Dot, bool> {
        let mut live_records = HashMap::new();
        self.directory().each_live_path(|dot, is_durable| {
            live_records.insert(dot, is_durable);
        });
        live_records
    }

    /// Whether the bucket has a path: a keeper has said so, and this node has no reason to doubt it.
    /// That is not enough to delete a copy.
    pub(crate) fn is_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        self.may_be_durable(cache, hash)
            && self
                .bucket
                .get()
                .is_none_or(|bucket| bucket.losses.is_listed())
    }

    /// Like `is_durable`, but also while a sign of a loss is being looked into.
    pub(crate) fn may_be_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        self.was_made_durable(cache, hash)
            && self.has_bucket()
            && !self.is_missing_in_bucket(cache, hash)
    }

    fn is_missing_in_bucket(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let Some(bucket) = self.bucket.get() else {
            return false;
        };
        bucket.losses.is_suspected()
            && self
                .path(cache, &hash)
                .is_some_and(|record| !bucket.has(&record.manifest))
    }

    /// A live record that a keeper has made durable in one of these segments of its log, the latest first.
    pub(crate) fn made_durable_in(
        &self,
        keeper: NodeId,
        segments: RangeInclusive<u64>,
    ) -> Option<Dot> {
        segments
            .rev()
            .filter_map(|seq| logged(self.replica().log().segment(keeper, seq)))
            .flat_map(|segment| {
                segment
                    .entries()
                    .map(|entry| entry.record.read())
                    .collect::<Vec<_>>()
            })
            .flat_map(|record| match record {
                Record::Durable(dots) => dots,
                _ => Vec::new(),
            })
            .find(|dot| self.liveness(*dot) == Liveness::Durable && self.path_of(*dot).is_some())
    }

    /// The paths that a keeper has made durable. A full scan.
    pub(crate) fn paths_made_durable(&self) -> impl Iterator<Item = PathKey> {
        self.caches()
            .into_iter()
            .flat_map(|(cache, ..)| self.hashes(cache).map(move |hash| (cache, hash)))
            .filter(|(cache, hash)| self.was_made_durable(*cache, *hash))
    }

    /// The paths that were made durable, and that the bucket lacks. A full scan.
    pub(crate) fn paths_missing_in_bucket(&self) -> impl Iterator<Item = PathKey> {
        self.paths_made_durable()
            .filter(|(cache, hash)| self.is_missing_in_bucket(*cache, *hash))
    }

    /// Whether this node's records for a path are all durable or, if it has none, any record is.
    /// Of several builds only the one that is served counts.
    pub(crate) fn was_made_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let mut dots = self.dots(cache, &hash);
        let has_several_builds = dots.len() > 1 && self.directory().builds(cache, hash).len() > 1;
        if has_several_builds && let Some(served) = self.path(cache, &hash) {
            dots.retain(|dot| {
                self.path_of(*dot)
                    .is_some_and(|path| path.manifest == served.manifest)
            });
        }
        let directory = self.directory();
        let is_durable = |dot: &Dot| directory.is_durable(*dot);
        match dots.iter().find(|dot| dot.node == self.me) {
            Some(own) => is_durable(own),
            None => dots.iter().any(is_durable),
        }
    }

    /// Log segments after the positions in `journaled`, up to about `len_max` bytes.
    pub(crate) fn segments_beyond(
        &self,
        journaled: &BTreeMap<NodeId, u64>,
        len_max: usize,
    ) -> NewSegments {
        let replica = self.replica();
        let log = replica.log();
        let mut beyond = NewSegments {
            segments: Vec::new(),
            journaled: journaled.clone(),
            is_all: true,
        };
        beyond
            .journaled
            .retain(|node, _| !replica.directory().is_forgotten(*node));
        let mut len = 0;
        for node in log.nodes() {
            let Some((first, last)) = log.range(node) else {
                continue;
            };
            let next = journaled.get(&node).map_or(first, |seq| first.max(seq + 1));
            for seq in next..=last {
                if len >= len_max {
                    beyond.is_all = false;
                    return beyond;
                }
                // A corrupt segment is journaled once it has been repaired.
                let Some(bytes) = logged(log.read(node, seq)) else {
                    break;
                };
                len += bytes.len();
                beyond.segments.push(bytes.to_vec());
                beyond.journaled.insert(node, seq);
            }
        }
        beyond
    }

    /// Looks at every path that a cache has.
    pub(crate) fn each_path(&self, cache: CacheId, mut look: impl FnMut(&PathRecord)) {
        let records = self
            .hashes(cache)
            .filter_map(|hash| self.path(cache, &hash));
        records.for_each(|record| look(&record));
    }

    /// Scans the paths of a cache, paged to keep the directory lock short.
    pub(crate) fn hashes(&self, cache: CacheId) -> impl Iterator<Item = StorePathHash> {
        let page = move |after| Some(self.directory().paths(cache, after, PAGE));
        std::iter::successors(page(None), move |before| page(Some(*before.last()?))).flatten()
    }

    /// The announced holders of a NAR, excluding this node.
    pub(crate) fn holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = self.directory().holders(NarTag::of(nar));
        holders.retain(|node| *node != self.me);
        holders
    }

    /// Whether a member's program has an ability.
    pub(crate) fn has_ability(&self, node: NodeId, ability: Abilities) -> bool {
        self.directory().has_ability(node, ability)
    }

    /// Which copies a member takes.
    pub(crate) fn copy_policy(&self, node: NodeId) -> CopyPolicy {
        let presence = self.directory().presence(node);
        presence.map(|presence| presence.policy).unwrap_or_default()
    }

    /// Whether a member has asked to be used only if no other can help.
    pub(crate) fn is_paused(&self, node: NodeId) -> bool {
        self.directory()
            .presence(node)
            .is_some_and(|presence| presence.is_paused)
    }

    pub(crate) fn is_wireless(&self, node: NodeId) -> bool {
        self.directory()
            .presence(node)
            .is_some_and(|presence| presence.is_wireless)
    }

    /// The cluster's caches, each with the name it goes by.
    pub(crate) fn caches(&self) -> Vec<(CacheId, CacheName, CacheConfig)> {
        let directory = self.directory();
        let caches = directory.caches().into_iter();
        caches
            .map(|view| (view.id, view.name, view.config.clone()))
            .collect()
    }

    pub(crate) fn cache(&self, cache: CacheId) -> Option<CacheConfig> {
        self.directory().cache(cache).cloned()
    }

    /// Whether a cache is gone for good: its owner destroyed it, or the cluster key ended it.
    pub(crate) fn is_gone(&self, cache: CacheId) -> bool {
        let directory = self.directory();
        directory.cache(cache).is_some_and(|cache| cache.destroyed) || directory.is_ended(cache)
    }

    /// The living caches that a node made.
    pub(crate) fn made_by(&self, node: NodeId) -> Vec<(CacheId, CacheName)> {
        let directory = self.directory();
        let caches = directory.caches().into_iter();
        let made = caches.filter(|view| directory.creators(view.id).contains(&node));
        made.map(|view| (view.id, view.name)).collect()
    }

    /// A node's certificate with the rights that are in force.
    pub(crate) fn member(&self, node: NodeId) -> Option<Certificate> {
        let directory = self.directory();
        Some(directory.in_force(directory.member(node)?))
    }

    /// The administrators that have neither left nor been revoked.
    pub(crate) fn admins(&self) -> Vec<NodeId> {
        let directory = self.directory();
        let admins = directory.all_rights().filter(|rights| rights.value().admin);
        let nodes = admins.map(|rights| rights.value().node);
        nodes.filter(|node| directory.is_current(*node)).collect()
    }

    /// Whether a member has been given rights that it has not taken up yet.
    pub(crate) fn has_pending_rights(&self, node: NodeId) -> bool {
        let directory = self.directory();
        let Some(rights) = directory.rights(node) else {
            return false;
        };
        directory
            .member(node)
            .is_some_and(|certificate| rights.value().exceed(certificate))
    }

    /// All current members, including this node, with the rights that are in force.
    pub(crate) fn members(&self) -> Vec<Certificate> {
        let directory = self.directory();
        directory
            .members_at(UnixTime(unix_now()))
            .map(|member| directory.in_force(member))
            .collect()
    }

    /// Like `members`, with the jobs that seem killed: one whose clock is wrong needs its keys too.
    pub(crate) fn key_recipients(&self) -> Vec<Certificate> {
        let directory = self.directory();
        directory
            .current_members()
            .map(|member| directory.in_force(member))
            .collect()
    }

    /// Whether there is no current member other than this node.
    pub(crate) fn is_only_member(&self) -> bool {
        self.directory()
            .members_at(UnixTime(unix_now()))
            .all(|member| member.node == self.me)
    }

    /// Former members and their self-reported departure times.
    pub(crate) fn members_left(&self) -> Vec<(Certificate, UnixTime)> {
        let now = UnixTime(unix_now());
        let directory = self.directory();
        let left = directory.members().filter_map(|member| {
            let at = directory.gone_since(member.node, now)?;
            (!directory.is_revoked(member.node)).then(|| (member.clone(), at))
        });
        left.collect()
    }

    /// When a node announced its departure, unless it has published a certificate since.
    pub(crate) fn left_at(&self, node: NodeId) -> Option<UnixTime> {
        self.directory().left_at(node)
    }

    /// Whether a node was given a right to a cache, of this epoch or a later one.
    pub(crate) fn has_grant(&self, cache: CacheId, node: NodeId, right: Right, epoch: u32) -> bool {
        let directory = self.directory();
        let mut grants = directory.grants(cache, node, right).into_iter();
        grants.any(|grant| grant.value().epoch >= epoch)
    }

    /// The signing keys of a cache that were sealed to `node`, the latest first.
    pub(crate) fn keys_for(&self, cache: CacheId, node: NodeId) -> Vec<Vec<u8>> {
        let directory = self.directory();
        let grants = directory.grants(cache, node, Right::Sign).into_iter();
        grants.map(|grant| grant.value().sealed.clone()).collect()
    }

    /// A full scan.
    pub(crate) fn count_paths(&self, cache: CacheId) -> u64 {
        self.hashes(cache).count() as u64
    }

    /// Counts the paths from all nodes that have no durable record. A full scan.
    pub(crate) fn count_not_durable(&self) -> u64 {
        let mut count = 0;
        self.each_not_durable(|(cache, hash), not_durable| {
            count += u64::from(self.dots(cache, &hash).len() == not_durable.len());
        });
        count
    }

    /// The number of this node's own pushes that are not durable.
    pub(crate) fn count_own_not_durable(&self) -> u64 {
        let mut count = 0;
        self.each_not_durable(|(cache, hash), not_durable| {
            let is_own = not_durable.iter().any(|dot| dot.node == self.me);
            count += u64::from(is_own && self.dots(cache, &hash).len() == not_durable.len());
        });
        count
    }

    /// How far apart this node and a connected peer are; `None` until they have compared.
    pub(crate) fn lag(&self, peer: NodeId) -> Option<Lag> {
        self.replica().lag(peer)
    }

    /// Whether the state of this node's own log is known, so that it accepts records.
    pub(crate) fn is_writable(&self) -> bool {
        !self.replica().is_starting()
    }

    /// Whether this node has caught up with a connected peer as of their last comparison.
    pub(crate) fn has_all_of_a_peer(&self) -> bool {
        self.replica().has_all_of_a_peer()
    }

    /// Whether a member is about to vanish, like the node of a CI job.
    pub(crate) fn is_temporary(&self, node: NodeId) -> bool {
        self.directory().is_temporary(node)
    }

    /// Whether a node forked its log.
    pub(crate) fn has_forked(&self, node: NodeId) -> bool {
        self.directory().has_forked(node)
    }

    /// Whether a node was a CI job whose log is dropped.
    pub(crate) fn is_forgotten(&self, node: NodeId) -> bool {
        self.directory().is_forgotten(node)
    }

    /// Whether a node's log exceeds the size limit.
    pub(crate) fn is_too_long(&self, node: NodeId) -> bool {
        self.replica().is_too_long(node)
    }

    pub(crate) fn is_revoked(&self, node: NodeId) -> bool {
        self.directory().is_revoked(node)
    }

    /// Whether a node is revoked or has forked its log.
    pub(crate) fn is_excluded(&self, node: NodeId) -> bool {
        let directory = self.directory();
        directory.is_revoked(node) || directory.has_forked(node)
    }

    pub(crate) fn may_read(&self, node: NodeId, cache: CacheId) -> bool {
        self.may(node, cache, Scopes::may_know)
    }

    /// Like `may_read` for each node, under one lock.
    pub(crate) fn retain_readers(&self, nodes: &mut Vec<NodeId>, cache: CacheId) {
        let directory = self.directory();
        let config = directory.cache(cache);
        nodes.retain(|node| match (directory.scopes(*node), &config) {
            (Some(scopes), Some(config)) => scopes.may_know(&config.genesis.name),
            _ => false,
        });
    }

    /// Whether a member may read every cache.
    pub(crate) fn may_read_any(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| {
            let scopes = &member.scopes;
            let mut patterns = scopes.read().iter().chain(scopes.write());
            patterns.any(|pattern| *pattern == Pattern::any())
        })
    }

    /// Whether a member may sign for every cache, present or future.
    pub(crate) fn may_sign_any(&self, node: NodeId) -> bool {
        let directory = self.directory();
        !directory.is_keyless_in_logs(node)
            && directory
                .scopes(node)
                .is_some_and(|scopes| scopes.write().contains(&Pattern::any()))
    }

    pub(crate) fn may_write(&self, node: NodeId, cache: CacheId) -> bool {
        self.may(node, cache, Scopes::may_write)
    }

    /// Whether a member is entitled to a cache's signing key.
    pub(crate) fn may_sign(&self, node: NodeId, cache: CacheId) -> bool {
        self.may_write(node, cache) && !self.is_keyless_in_logs(node)
    }

    /// Whether a member was invited or set with `--no-key`.
    pub(crate) fn is_keyless_in_logs(&self, node: NodeId) -> bool {
        self.directory().is_keyless_in_logs(node)
    }

    /// Whether a member may write a cache with this name, existing or not.
    pub(crate) fn may_write_name(&self, node: NodeId, name: &CacheName) -> bool {
        let directory = self.directory();
        directory
            .scopes(node)
            .is_some_and(|scopes| scopes.may_write(name))
    }

    /// How many members may read a cache of the cluster.
    pub(crate) fn readers(&self, cache: CacheId) -> u64 {
        let may_read = |member: &&Certificate| self.may_read(member.node, cache);
        self.members().iter().filter(may_read).count() as u64
    }

    fn may(&self, node: NodeId, cache: CacheId, may: fn(&Scopes, &CacheName) -> bool) -> bool {
        let directory = self.directory();
        let (Some(scopes), Some(config)) = (directory.scopes(node), directory.cache(cache)) else {
            return false;
        };
        may(scopes, &config.genesis.name)
    }

    /// Sizes of the state, segments and bytes of the logs.
    pub(crate) fn sizes(&self) -> (attic_p2p::directory::Stats, u64, u64) {
        self.read(|directory, log| {
            (
                directory.stats(),
                log.disk.count(),
                log.disk.total_len_bytes(),
            )
        })
    }
}

/// A path of a cache of the cluster.
pub(crate) type PathKey = (CacheId, StorePathHash);

pub(crate) fn key_of(record: &PathRecord) -> PathKey {
    (record.cache, *record.info.path.hash())
}

fn logged<T>(outcome: Result<Option<T>, LogError>) -> Option<T> {
    outcome.unwrap_or_else(|error| {
        tracing::error!(cause = chain(&error), "a log cannot be read");
        None
    })
}

/// Log segments that are not journaled yet.
pub(crate) struct NewSegments {
    pub(crate) segments: Vec<Vec<u8>>,
    /// The position of each log after these segments.
    pub(crate) journaled: BTreeMap<NodeId, u64>,
    /// Whether no further segments remain.
    pub(crate) is_all: bool,
}

/// Paths read per acquisition of the directory lock.
const USES_PAGE: usize = 256;
/// Hash parts read at a time.
const PAGE: usize = 1 << 12;
