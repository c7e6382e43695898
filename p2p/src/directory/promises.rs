//! Indexes and looks up promises and heartbeats.

use std::collections::BTreeMap;

use attic_store::StorePathHash;

use crate::directory::Directory;
use crate::directory::changes::DirectoryChange;
use crate::ids::{CacheId, NodeId, RecordId};
use crate::record::{
    LogPosition, MemberAbilities, MemberContact, MemberPresence, NarTag, PromiseRecord, VersionTag,
};

impl Directory {
    pub fn has_promised(&self, node: NodeId, cache: CacheId, version: VersionTag) -> bool {
        self.promisers(cache, version).any(|other| other == node)
    }

    /// The nodes that promise to keep a path version, including any that can no longer be relied on for a copy.
    pub fn promisers(&self, cache: CacheId, version: VersionTag) -> impl Iterator<Item = NodeId> {
        let of_cache = self.promises.get(&cache).into_iter();
        let numbers = of_cache.flat_map(move |promises| promises.get(version.0));
        numbers.map(|number| self.nodes.name(number))
    }

    /// The path versions that `node` promises to keep, ascending. Scans all promises of the cache.
    pub fn promised_by(&self, node: NodeId, cache: CacheId) -> Vec<VersionTag> {
        let (Some(number), Some(promises)) = (self.nodes.number(&node), self.promises.get(&cache))
        else {
            return Vec::new();
        };
        let tags = promises.stored_by(number);
        tags.into_iter().map(VersionTag).collect()
    }

    /// The latest heartbeat of a member. `None` in a new member's first moment, and for a log of 0.2.0 or older.
    pub fn presence(&self, node: NodeId) -> Option<MemberPresence> {
        self.author(node)?.derived.presence
    }

    pub fn has_ability(&self, node: NodeId, ability: MemberAbilities) -> bool {
        self.presence(node)
            .is_some_and(|presence| presence.abilities.contains(ability))
    }

    /// The addresses that a member has last published.
    pub fn contact(&self, node: NodeId) -> Option<&MemberContact> {
        self.author(node)?.derived.contact.as_deref()
    }

    /// The NARs of a path's published records. Signatures are not checked.
    pub fn versions(&self, cache: CacheId, hash: StorePathHash) -> Vec<NarTag> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Vec::new();
        };
        let mut nars = Vec::new();
        for row in self.path_rows(number, hash) {
            if self.is_published(row, &config.genesis.name) && !nars.contains(&row.tag) {
                nars.push(row.tag);
            }
        }
        nars
    }

    /// The published records of one version of a path.
    pub fn dots_of_version(
        &self,
        cache: CacheId,
        hash: StorePathHash,
        nar: NarTag,
    ) -> Vec<RecordId> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Vec::new();
        };
        self.path_rows(number, hash)
            .filter(|row| row.tag == nar && self.is_published(row, &config.genesis.name))
            .map(|row| self.dot(row.author, row.position))
            .collect()
    }

    /// The log positions that cover the live records and tombstones of these paths. A member sends them when it
    /// requests that another take over its promise: see [`may_take_over`](Self::may_take_over).
    pub fn frontiers(&self, cache: CacheId, hashes: &[StorePathHash]) -> Vec<LogPosition> {
        let mut ends = BTreeMap::new();
        for dot in hashes.iter().flat_map(|hash| self.live_dots(cache, *hash)) {
            let end = ends.entry(dot.node).or_insert(0);
            *end = dot.seq.max(*end);
        }
        // A tombstone may mark a version as faulty. A successor that has not seen it would replace its own version with
        // the faulty one, so the whole known log of the tombstone's author is required.
        let tombstones = |hash: &StorePathHash| self.valid_tombstones(cache, *hash);
        for tombstone in hashes.iter().flat_map(tombstones) {
            let node = self.nodes.name(tombstone.by);
            ends.insert(node, self.seq(node));
        }
        ends.into_iter()
            .map(|(node, seq)| LogPosition { node, seq })
            .collect()
    }

    /// Whether this node knows enough to confirm a handover by a member with these `frontiers`.
    ///
    /// A node that has not seen the latest push would evict the path as unknown, or delete it for an earlier removal.
    pub fn may_take_over(
        &self,
        (cache, hash): (CacheId, StorePathHash),
        nar: NarTag,
        frontiers: &[LogPosition],
    ) -> bool {
        self.versions(cache, hash).contains(&nar)
            && frontiers
                .iter()
                .all(|frontier| self.has_folded(frontier.node, frontier.seq))
    }

    /// Visits about `limit` published records after the path `after`. Returns the cursor for the next call, or `None`
    /// at the end. Signatures are not checked.
    pub fn scan_paths(
        &self,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
        mut visit: impl FnMut(StorePathHash, NarTag),
    ) -> Option<StorePathHash> {
        let mut last = None;
        for (count, row) in self.published(cache, after).enumerate() {
            let hash = row.store_path_hash();
            if count >= limit && last != Some(hash) {
                return last;
            }
            visit(hash, row.tag);
            last = Some(hash);
        }
        None
    }

    /// The paths that `node` has published after segment `seq` of its log. Scans the cache.
    pub fn published_since(
        &self,
        cache: CacheId,
        node: NodeId,
        seq: u64,
    ) -> impl Iterator<Item = StorePathHash> {
        let author = self.nodes.number(&node);
        self.live_cache(cache)
            .into_iter()
            .flat_map(move |(number, config)| {
                self.rows_after(number, None).filter(move |row| {
                    Some(row.author) == author
                        && u64::from(row.position.seq) > seq
                        && self.is_published(row, &config.genesis.name)
                })
            })
            .map(|row| row.store_path_hash())
    }

    /// Applies promises, or their withdrawal, by the node with the number `author`. `None` if the record is ignored.
    pub(super) fn fold_promises(
        &mut self,
        author: u32,
        promises: &PromiseRecord,
        is_promised: bool,
    ) -> Option<()> {
        self.intern_cache(author, promises.cache)?;
        let of_cache = self.promises.entry(promises.cache).or_default();
        for version in &promises.versions {
            if of_cache.set(version.0, author, is_promised) && !is_promised {
                self.changes
                    .add(DirectoryChange::PromiseWithdrawn(promises.cache));
            }
        }
        Some(())
    }

    pub(super) fn fold_presence(&mut self, author: u32, presence: MemberPresence) -> Option<()> {
        let last = self.derived(author)?.presence.replace(presence);
        // A heartbeat that only advances the time is not reported as a change.
        if !last.is_some_and(|last| last.matches_except_time(&presence)) {
            self.changes
                .add(DirectoryChange::Member(self.nodes.name(author)));
        }
        Some(())
    }
}
