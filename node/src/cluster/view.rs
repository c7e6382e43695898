//! Queries on the local replica of the cluster's directory.
//!
//! Every call may wait for the disk: bodies of records are read back from the logs.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use attic_p2p::collector::Life;
use attic_p2p::directory::{Change, Directory, Outlived, PathUse};
use attic_p2p::ids::{CacheId, Dot, NodeId};
use attic_p2p::log::{Log, LogError};
use attic_p2p::membership::certificate::Certificate;
use attic_p2p::membership::scopes::{Pattern, Scopes};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::private::Keyring;
use attic_p2p::record::{CacheConfig, DelReason, Grant, NarTag, PathRecord, Pin, Record, Right};
use attic_p2p::replica::Lag;
use attic_p2p::signed::Signed;
use attic_p2p::wire::Object;
use attic_store::{CacheName, NarHash, StorePathHash};

use crate::api::token::TokenId;
use crate::cluster::runtime::{SharedReplica, lock};
use crate::sys::log::chain;

/// A handle for querying the directory.
#[derive(Clone)]
pub(crate) struct DirectoryView {
    replica: SharedReplica,
    me: NodeId,
}

impl DirectoryView {
    pub(crate) fn new(replica: SharedReplica, me: NodeId) -> DirectoryView {
        DirectoryView { replica, me }
    }

    /// Runs `work` with the directory.
    pub(crate) fn with_directory<T>(&self, work: impl FnOnce(&Directory) -> T) -> T {
        work(lock(&self.replica).directory())
    }

    /// Looks up a path by hash part. An unreadable log yields `None`.
    pub(crate) fn path(&self, cache: CacheId, hash: &StorePathHash) -> Option<PathRecord> {
        let replica = lock(&self.replica);
        let found = replica.directory().path(replica.log(), cache, *hash);
        logged(found).map(|(_, record)| record)
    }

    /// A path of the cluster's cache with this NAR.
    pub(crate) fn nar(&self, cache: CacheId, nar: &NarHash) -> Option<PathRecord> {
        let replica = lock(&self.replica);
        let found = replica.directory().nar(replica.log(), cache, nar);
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

    /// Whether the path has any live record.
    pub(crate) fn is_announced(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        !lock(&self.replica)
            .directory()
            .dots(cache, *hash)
            .is_empty()
    }

    /// The members that revoked a token or subject, and the revocation times.
    pub(crate) fn token_revokers(&self, mark: &TokenId) -> Vec<(NodeId, UnixTime)> {
        lock(&self.replica)
            .directory()
            .token_revokers(mark.as_bytes())
    }

    /// Why a path is not in a cache any more; `None` if it is, or never was.
    pub(crate) fn why_removed(&self, cache: CacheId, hash: &StorePathHash) -> Option<DelReason> {
        lock(&self.replica).directory().why_removed(cache, *hash)
    }

    /// Visits each announced path of a cache with its last use.
    ///
    /// **Errors**: a log cannot be read.
    pub(crate) fn each_use(
        &self,
        cache: CacheId,
        mut look: impl FnMut(PathUse),
    ) -> Result<(), LogError> {
        let mut after = None;
        loop {
            let page = {
                let replica = lock(&self.replica);
                let log = replica.log();
                replica.directory().uses(log, cache, after, USES_PAGE)?
            };
            let Some(last) = page.last() else {
                return Ok(());
            };
            after = Some(last.hash);
            page.into_iter().for_each(&mut look);
        }
    }

    /// The last use of a path, if it is announced.
    ///
    /// **Errors**: a log cannot be read.
    pub(crate) fn path_use(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Result<Option<PathUse>, LogError> {
        let replica = lock(&self.replica);
        replica.directory().path_use(replica.log(), cache, *hash)
    }

    /// A path's last announced access time.
    pub(crate) fn touched_at(&self, cache: CacheId, hash: &StorePathHash) -> UnixTime {
        lock(&self.replica).directory().touched_at(cache, *hash)
    }

    /// The pins of a cache, and the records that set them.
    pub(crate) fn pins(&self, cache: CacheId) -> Vec<(Dot, Pin)> {
        let replica = lock(&self.replica);
        let pins = replica.directory().pins(cache).into_iter();
        pins.map(|view| (view.dot, view.pin.clone())).collect()
    }

    /// Whether a pin was set once, and withdrawn.
    pub(crate) fn was_unpinned(&self, cache: CacheId, name: &str, path: &StorePathHash) -> bool {
        let replica = lock(&self.replica);
        replica.directory().was_unpinned(cache, name, path)
    }

    /// How many private caches there are that this node has no key of, or not yet.
    pub(crate) fn unopened_caches(&self) -> u64 {
        lock(&self.replica).directory().unopened_caches().len() as u64
    }

    /// Whether this node has caught up with any peer since the mesh started.
    pub(crate) fn has_caught_up(&self) -> bool {
        lock(&self.replica).has_caught_up()
    }

    /// The live records of a path.
    pub(crate) fn dots(&self, cache: CacheId, hash: &StorePathHash) -> Vec<Dot> {
        lock(&self.replica).directory().dots(cache, *hash)
    }

    /// This node's live record for a path. An unreadable log yields `None`.
    pub(crate) fn announced_here(
        &self,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Option<PathRecord> {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let mut dots = directory.dots(cache, *hash).into_iter();
        let dot = dots.find(|dot| dot.node == self.me)?;
        match logged(directory.record(replica.log(), dot))? {
            Record::Path(record) => Some(record),
            _ => None,
        }
    }

    /// The original pushes behind a path's live records, for a signature renewal to name. Empty if
    /// there are too many.
    pub(crate) fn renewed(&self, cache: CacheId, hash: &StorePathHash) -> Vec<Dot> {
        let mut pushes = BTreeSet::new();
        for dot in self.dots(cache, hash) {
            match self.path_of(dot).map(|path| path.renews) {
                Some(renews) if !renews.is_empty() => pushes.extend(renews),
                Some(_) | None => drop(pushes.insert(dot)),
            }
        }
        match pushes.len() <= PathRecord::RENEWS_MAX {
            true => pushes.into_iter().collect(),
            false => Vec::new(),
        }
    }

    /// The records that a removal must name: the live ones and the pushes they renew, which another
    /// node may be renewing concurrently.
    pub(crate) fn to_remove(&self, cache: CacheId, hash: &StorePathHash) -> BTreeSet<Dot> {
        let mut dots: BTreeSet<Dot> = self.dots(cache, hash).into_iter().collect();
        let mut renewed = self.renewed(cache, hash);
        // `renews` is untrusted and may name any record.
        renewed.retain(|dot| {
            let path = (!dots.contains(dot)).then(|| self.path_of(*dot)).flatten();
            path.is_some_and(|path| path.cache == cache && path.info.path.hash() == hash)
        });
        dots.extend(renewed);
        dots
    }

    /// Renewals of a path that outlived their originals; see [`Directory::outlived`].
    pub(crate) fn outlived(&self, cache: CacheId, hash: &StorePathHash) -> Vec<Outlived> {
        let replica = lock(&self.replica);
        let found = replica.directory().outlived(replica.log(), cache, *hash);
        found.unwrap_or_else(|error| {
            tracing::error!(cause = chain(&error), "the directory cannot be read");
            Vec::new()
        })
    }

    /// Number of the last segment of this node's log.
    pub(crate) fn log_end(&self) -> u64 {
        lock(&self.replica).directory().seq(self.me)
    }

    /// The segment in which this node last announced a path, even if it was removed since.
    pub(crate) fn announced_at(&self, cache: CacheId, hash: &StorePathHash) -> Option<u64> {
        let replica = lock(&self.replica);
        replica.directory().announced_at(self.me, cache, *hash)
    }

    /// The keepers that have not left, possibly including this node.
    pub(crate) fn keepers(&self) -> Vec<NodeId> {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let members = directory.members().map(|member| member.node);
        members
            .filter(|node| directory.is_keeper(*node) && directory.left_at(*node).is_none())
            .collect()
    }

    pub(crate) fn is_keeper(&self, node: NodeId) -> bool {
        lock(&self.replica).directory().is_keeper(node)
    }

    /// Paths of a cache that have a non-durable record, ordered by hash part.
    pub(crate) fn not_durable(
        &self,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Vec<(StorePathHash, Vec<Dot>)> {
        let replica = lock(&self.replica);
        replica.directory().not_durable(cache, after, limit)
    }

    /// The records of a path that are not durable.
    pub(crate) fn dots_not_durable(&self, cache: CacheId, hash: StorePathHash) -> Vec<Dot> {
        let replica = lock(&self.replica);
        let mut dots = replica.directory().dots(cache, hash);
        dots.retain(|dot| !replica.directory().is_durable(*dot));
        dots
    }

    /// The path record at `dot`, even if removed.
    pub(crate) fn path_of(&self, dot: Dot) -> Option<PathRecord> {
        let replica = lock(&self.replica);
        match logged(replica.directory().record(replica.log(), dot))? {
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
        let others = self.dots_not_durable(path.cache, *path.info.path.hash());
        let mut others = others.into_iter().filter_map(|other| self.path_of(other));
        others.any(|other| other.manifest == path.manifest)
    }

    /// Finds a node whose log is shorter locally than in `logs`. Ignores revoked and quarantined
    /// nodes.
    pub(crate) fn behind(&self, logs: &BTreeMap<NodeId, u64>) -> Option<NodeId> {
        let replica = lock(&self.replica);
        let mut logs = logs.iter();
        let behind = logs.find(|(node, seq)| lacks(replica.directory(), **node, **seq));
        behind.map(|(node, _)| *node)
    }

    /// Whether the local copy of a log ends before `seq`. False for revoked and quarantined nodes.
    pub(crate) fn lacks(&self, node: NodeId, seq: u64) -> bool {
        lacks(lock(&self.replica).directory(), node, seq)
    }

    /// The liveness of a path record. `Unknown` on error.
    pub(crate) fn life(&self, dot: Dot) -> Life {
        let replica = lock(&self.replica);
        let life = logged(replica.directory().life(replica.log(), dot).map(Some));
        life.unwrap_or(Life::Unknown)
    }

    /// All live path records and whether each is durable.
    pub(crate) fn living(&self) -> HashMap<Dot, bool> {
        let mut living = HashMap::new();
        self.with_directory(|directory| {
            directory.each_living(|dot, is_durable| {
                living.insert(dot, is_durable);
            });
        });
        living
    }

    /// Whether this node's records for a path are all durable or, if it has none, any record is.
    pub(crate) fn is_durable(&self, cache: CacheId, hash: StorePathHash) -> bool {
        let replica = lock(&self.replica);
        let dots = replica.directory().dots(cache, hash);
        let is_durable = |dot: &Dot| replica.directory().is_durable(*dot);
        let mut own = dots.iter().filter(|dot| dot.node == self.me).peekable();
        match own.peek() {
            Some(_) => own.all(is_durable),
            None => dots.iter().any(is_durable),
        }
    }

    /// Log segments after the positions in `carried`, up to about `len_max` bytes.
    pub(crate) fn segments_beyond(
        &self,
        carried: &BTreeMap<NodeId, u64>,
        len_max: usize,
    ) -> Beyond {
        let replica = lock(&self.replica);
        let log = replica.log();
        let mut beyond = Beyond {
            segments: Vec::new(),
            carried: carried.clone(),
            is_all: true,
        };
        let mut len = 0;
        for node in log.nodes() {
            let Some((first, last)) = log.range(node) else {
                continue;
            };
            let next = carried.get(&node).map_or(first, |seq| first.max(seq + 1));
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
                beyond.carried.insert(node, seq);
            }
        }
        beyond
    }

    /// Looks at every path that a cache has.
    pub(crate) fn each_path(&self, cache: CacheId, mut look: impl FnMut(&PathRecord)) {
        let mut after = None;
        loop {
            let page = lock(&self.replica).directory().paths(cache, after, PAGE);
            let Some(last) = page.last() else {
                return;
            };
            after = Some(*last);
            for hash in page {
                if let Some(record) = self.path(cache, &hash) {
                    look(&record);
                }
            }
        }
    }

    /// The announced holders of a NAR, excluding this node.
    pub(crate) fn holders(&self, nar: &NarHash) -> Vec<NodeId> {
        let mut holders = lock(&self.replica).directory().holders(NarTag::of(nar));
        holders.retain(|node| *node != self.me);
        holders
    }

    /// This node's announced holdings, either public or for one private cache.
    pub(crate) fn held_here(&self, private: Option<CacheId>) -> Vec<NarTag> {
        let replica = lock(&self.replica);
        match private {
            None => replica.directory().held_by(self.me),
            Some(cache) => replica.directory().held_by_under(cache, self.me),
        }
    }

    /// The cluster's caches, each with the name it goes by.
    pub(crate) fn caches(&self) -> Vec<(CacheId, CacheName, CacheConfig)> {
        let replica = lock(&self.replica);
        let caches = replica.directory().caches().into_iter();
        caches
            .map(|view| (view.id, view.name, view.config.clone()))
            .collect()
    }

    /// How a cache is set up.
    pub(crate) fn cache(&self, cache: CacheId) -> Option<CacheConfig> {
        lock(&self.replica).directory().cache(cache).cloned()
    }

    /// Whether a cache is gone for good: its owner destroyed it, or the cluster key ended it.
    pub(crate) fn is_gone(&self, cache: CacheId) -> bool {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let destroyed = directory
            .cache(cache)
            .is_some_and(|config| config.destroyed);
        destroyed || directory.is_ended(cache)
    }

    /// The nodes that published a cache's configuration.
    pub(crate) fn makers(&self, cache: CacheId) -> BTreeSet<NodeId> {
        lock(&self.replica).directory().makers(cache)
    }

    /// The living caches that a node made.
    pub(crate) fn made_by(&self, node: NodeId) -> Vec<(CacheId, CacheName)> {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let caches = directory.caches().into_iter();
        let made = caches.filter(|view| directory.makers(view.id).contains(&node));
        made.map(|view| (view.id, view.name)).collect()
    }

    /// A member's certificate.
    pub(crate) fn member(&self, node: NodeId) -> Option<Certificate> {
        lock(&self.replica).directory().member(node).cloned()
    }

    /// All current members, including this node.
    pub(crate) fn members(&self) -> Vec<Certificate> {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let members = directory.members();
        members
            .filter(|member| is_in(directory, member.node))
            .cloned()
            .collect()
    }

    /// Whether there is no current member other than `node`.
    pub(crate) fn is_only_member(&self, node: NodeId) -> bool {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let mut members = directory.members();
        !members.any(|member| member.node != node && is_in(directory, member.node))
    }

    /// Former members and their self-reported departure times.
    pub(crate) fn members_left(&self) -> Vec<(Certificate, UnixTime)> {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let members = directory.members();
        let left = members.filter_map(|member| {
            let at = directory.left_at(member.node)?;
            (!directory.is_revoked(member.node)).then(|| (member.clone(), at))
        });
        left.collect()
    }

    /// When a node announced its departure, unless it has published a certificate since.
    pub(crate) fn left_at(&self, node: NodeId) -> Option<UnixTime> {
        lock(&self.replica).directory().left_at(node)
    }

    /// Whether a node was given a right to a cache, of this epoch or a later one.
    pub(crate) fn has_grant(&self, cache: CacheId, node: NodeId, right: Right, epoch: u32) -> bool {
        let replica = lock(&self.replica);
        let mut grants = replica.directory().grants(cache, node, right).into_iter();
        grants.any(|grant| grant.value().epoch >= epoch)
    }

    /// The newest grants of a right to a cache, one for each node that was given it.
    pub(crate) fn granted(&self, cache: CacheId, right: Right) -> Vec<Signed<Grant>> {
        let replica = lock(&self.replica);
        let granted = replica.directory().granted(cache, right).into_iter();
        granted.cloned().collect()
    }

    /// Unverified read grants addressed to `node`.
    pub(crate) fn read_grants(&self, node: NodeId) -> Vec<Signed<Grant>> {
        let replica = lock(&self.replica);
        replica.directory().read_grants(node).cloned().collect()
    }

    /// The latest signing key of a cache that was sealed to `node`.
    pub(crate) fn key_for(&self, cache: CacheId, node: NodeId) -> Option<Vec<u8>> {
        let replica = lock(&self.replica);
        let grants = replica.directory().grants(cache, node, Right::Sign);
        let grant = grants.into_iter().next()?;
        Some(grant.value().sealed.clone())
    }

    /// Counts a cache's paths with a full scan, paged to keep the directory lock short.
    pub(crate) fn count_paths(&self, cache: CacheId) -> u64 {
        let mut count = 0;
        let mut after = None;
        loop {
            let page = self.with_directory(|directory| directory.paths(cache, after, PAGE));
            count += page.len() as u64;
            match page.last() {
                Some(last) if page.len() == PAGE => after = Some(*last),
                _ => return count,
            }
        }
    }

    /// Counts the paths from all nodes that have no durable record. A full scan, like
    /// [`count_paths`](Self::count_paths).
    pub(crate) fn count_not_durable(&self) -> u64 {
        let mut count = 0;
        for (cache, ..) in self.caches() {
            let mut after = None;
            loop {
                let (last, missing) = self.with_directory(|directory| {
                    let page = directory.not_durable(cache, after, PAGE);
                    let has_none = |(hash, _): &&(StorePathHash, Vec<Dot>)| {
                        let mut dots = directory.dots(cache, *hash).into_iter();
                        !dots.any(|dot| directory.is_durable(dot))
                    };
                    let missing = page.iter().filter(has_none).count();
                    (page.last().map(|(hash, _)| *hash), missing as u64)
                });
                count += missing;
                match last {
                    Some(last) => after = Some(last),
                    None => break,
                }
            }
        }
        count
    }

    /// How far apart this node and a connected peer are; `None` until they have compared.
    pub(crate) fn lag(&self, peer: NodeId) -> Option<Lag> {
        lock(&self.replica).lag(peer)
    }

    /// Whether the state of this node's own log is known, so that it accepts records.
    pub(crate) fn is_writable(&self) -> bool {
        !lock(&self.replica).is_starting()
    }

    /// Whether this node has caught up with a connected peer as of their last comparison.
    pub(crate) fn has_all_of_a_peer(&self) -> bool {
        lock(&self.replica).has_all_of_a_peer()
    }

    /// Whether a node forked its log.
    pub(crate) fn is_quarantined(&self, node: NodeId) -> bool {
        lock(&self.replica).directory().is_quarantined(node)
    }

    /// Whether a node's log exceeds the size limit.
    pub(crate) fn is_too_long(&self, node: NodeId) -> bool {
        lock(&self.replica).is_too_long(node)
    }

    /// Number of logs that exceed the size limit.
    pub(crate) fn too_long(&self) -> u64 {
        lock(&self.replica).too_long() as u64
    }

    /// Unseals records with these keys and returns the possible changes.
    ///
    /// **Errors**: the logs cannot be read; the mesh must be restarted.
    pub(crate) fn set_keys(&self, keyring: Arc<Keyring>) -> Result<Vec<Change>, LogError> {
        lock(&self.replica).set_keys(keyring)
    }

    pub(crate) fn is_revoked(&self, node: NodeId) -> bool {
        lock(&self.replica).directory().is_revoked(node)
    }

    /// Whether a node is revoked or has forked its log.
    pub(crate) fn is_out(&self, node: NodeId) -> bool {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        directory.is_revoked(node) || directory.is_quarantined(node)
    }

    /// Whether a member may read a cache of the cluster.
    pub(crate) fn may_read(&self, node: NodeId, cache: CacheId) -> bool {
        self.with_scopes(node, cache, may_know)
    }

    /// Whether a member may read every cache.
    pub(crate) fn may_read_any(&self, node: NodeId) -> bool {
        self.member(node).is_some_and(|member| {
            let scopes = &member.scopes;
            let mut patterns = scopes.read().iter().chain(scopes.write());
            patterns.any(|pattern| *pattern == Pattern::any())
        })
    }

    /// Whether a member may write a cache of the cluster.
    pub(crate) fn may_write(&self, node: NodeId, cache: CacheId) -> bool {
        self.with_scopes(node, cache, Scopes::may_write)
    }

    /// Whether a member may write a cache with this name, existing or not.
    pub(crate) fn may_write_name(&self, node: NodeId, name: &CacheName) -> bool {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let member = directory.member(node);
        !directory.is_revoked(node) && member.is_some_and(|member| member.scopes.may_write(name))
    }

    /// How many members may read a cache of the cluster.
    pub(crate) fn readers(&self, cache: CacheId) -> u64 {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let Some(config) = directory.cache(cache) else {
            return 0;
        };
        let members = directory.members();
        let readers = members.filter(|member| {
            is_in(directory, member.node) && may_know(&member.scopes, &config.genesis.name)
        });
        readers.count() as u64
    }

    fn with_scopes(
        &self,
        node: NodeId,
        cache: CacheId,
        may: impl FnOnce(&Scopes, &CacheName) -> bool,
    ) -> bool {
        let replica = lock(&self.replica);
        let directory = replica.directory();
        let (Some(member), Some(config)) = (directory.member(node), directory.cache(cache)) else {
            return false;
        };
        !directory.is_revoked(node) && may(&member.scopes, &config.genesis.name)
    }

    /// Counters of log damage and repairs.
    pub(crate) fn repairs(&self) -> attic_p2p::replica::Repairs {
        lock(&self.replica).repairs()
    }

    /// Sizes of the state, segments and bytes of the logs.
    pub(crate) fn sizes(&self) -> (attic_p2p::directory::Stats, u64, u64) {
        let replica = lock(&self.replica);
        let log = replica.log();
        (
            replica.directory().stats(),
            log.count(),
            log.total_len_bytes(),
        )
    }
}

fn lacks(directory: &Directory, node: NodeId, seq: u64) -> bool {
    directory.seq(node) < seq && !directory.is_revoked(node) && !directory.is_quarantined(node)
}

/// Whether a member has neither been revoked nor left.
fn is_in(directory: &Directory, node: NodeId) -> bool {
    !directory.is_revoked(node) && directory.left_at(node).is_none()
}

fn logged<T>(outcome: Result<Option<T>, LogError>) -> Option<T> {
    outcome.unwrap_or_else(|error| {
        tracing::error!(cause = chain(&error), "a log cannot be read");
        None
    })
}

/// Log segments that are not journaled yet.
pub(crate) struct Beyond {
    pub(crate) segments: Vec<Vec<u8>>,
    /// The position of each log after these segments.
    pub(crate) carried: BTreeMap<NodeId, u64>,
    /// Whether no further segments remain.
    pub(crate) is_all: bool,
}

/// Whether scopes allow reading a private cache. Write access implies read access.
pub(crate) fn may_know(scopes: &Scopes, name: &CacheName) -> bool {
    scopes.may_read(name) || scopes.may_write(name)
}

/// Paths read per acquisition of the directory lock.
const USES_PAGE: usize = 256;
/// Hash parts read at a time.
const PAGE: usize = 1 << 12;
