//! Looks up caches, paths, holders, pins and grants. A path has at most one row per author.

use std::collections::{BTreeMap, BTreeSet};

use attic_store::{CacheName, NarHash, PublicKey, StorePathHash};

use crate::directory::fold::OpenedRecord;
use crate::directory::position::RecordPosition;
use crate::directory::views::{CacheView, PinView, RecordLiveness, fallback_names};
use crate::directory::{Directory, NarRow, PathRow};
use crate::ids::{CacheId, NodeId, RecordId};
use crate::log::{LogError, LogStore};
use crate::record::{CacheConfig, CacheRight, KeyGrant, NarTag, PathRecord, Record};
use crate::signed::Signed;

impl Directory {
    /// The name of the cache, even a destroyed one, from which `key` was removed.
    pub fn cache_that_dropped_key(&self, key: &PublicKey) -> Option<&CacheName> {
        let mut configs = self.caches.subjects().filter_map(|id| self.cache(*id));
        let config = configs.find(|config| config.has_dropped_key(key))?;
        Some(&config.genesis.name)
    }

    /// All live caches, sorted by name: those neither destroyed by their owner nor revoked by an administrator.
    pub fn caches(&self) -> Vec<CacheView<'_>> {
        let mut views = BTreeMap::new();
        // Several caches may be created with the same name. The lowest id keeps it; others get a suffix.
        for &id in self.caches.subjects() {
            let Some((_, config)) = self.live_cache(id) else {
                continue;
            };
            let founded = &config.genesis.name;
            let mut names = std::iter::once(founded.clone()).chain(fallback_names(founded, id));
            if let Some(name) = names.find(|name| !views.contains_key(name)) {
                views.insert(name.clone(), CacheView { id, name, config });
            }
        }
        views.into_values().collect()
    }

    /// The live cache that `caches` lists under this name, which includes any suffix.
    pub fn cache_by_name(&self, name: &CacheName) -> Option<CacheView<'_>> {
        self.caches().into_iter().find(|view| view.name == *name)
    }

    /// Looks up a path by hash part. Its record must be by a writer of the cache, not removed, and signed with a key of
    /// the cache, either in itself or in a later note. The lowest dot wins, so all nodes agree.
    pub fn path<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
    ) -> Result<Option<(RecordId, PathRecord)>, LogError> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(None);
        };
        let rows: Vec<PathRow> = self.path_rows(number, hash).copied().collect();
        self.first_trusted_record(log, config, rows, |_| true)
    }

    /// Looks up one version of a path, with the same checks as [`Directory::path`].
    pub fn version<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        hash: StorePathHash,
        nar: NarTag,
    ) -> Result<Option<(RecordId, PathRecord)>, LogError> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(None);
        };
        let rows = self.path_rows(number, hash).filter(|row| row.tag == nar);
        self.first_trusted_record(log, config, rows.copied().collect(), |_| true)
    }

    /// Looks up a path by NAR, with the same checks as [`Directory::path`].
    pub fn path_by_nar<L: LogStore>(
        &self,
        log: &L,
        cache: CacheId,
        nar: &NarHash,
    ) -> Result<Option<(RecordId, PathRecord)>, LogError> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Ok(None);
        };
        let links = self.nar_rows(number, NarTag::of(nar));
        let rows = links.flat_map(|link| self.rows_linked_by(*link)).copied();
        self.first_trusted_record(log, config, rows.collect(), |path| {
            path.info.nar_hash == *nar
        })
    }

    /// Whether several paths of the cache have this NAR.
    pub fn is_shared_nar(&self, cache: CacheId, nar: NarTag) -> bool {
        let number = self.cache_numbers.number(&cache);
        number.is_some_and(|number| self.nar_rows(number, nar).nth(1).is_some())
    }

    fn nar_rows(&self, cache: u16, tag: NarTag) -> impl Iterator<Item = &NarRow> {
        self.by_nar
            .with_prefix((tag, cache), |row| (row.tag, row.cache))
    }

    /// Up to `limit` hash parts of published, unremoved paths after `after`, in order. Signatures
    /// are not checked: use [`Directory::path`].
    pub fn paths(
        &self,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Vec<StorePathHash> {
        let rows = self.published(cache, after);
        let mut last = None;
        let hashes = rows.map(PathRow::store_path_hash);
        let distinct = hashes.filter(|hash| last.replace(*hash) != Some(*hash));
        distinct.take(limit).collect()
    }

    /// The published rows of a cache in order, from the path after `after`.
    pub(super) fn published(
        &self,
        cache: CacheId,
        after: Option<StorePathHash>,
    ) -> impl Iterator<Item = &PathRow> {
        let live = self.live_cache(cache).into_iter();
        live.flat_map(move |(number, config)| {
            let rows = self.rows_after(number, after);
            rows.filter(|row| self.is_published(row, &config.genesis.name))
        })
    }

    pub(super) fn rows_after(
        &self,
        cache: u16,
        after: Option<StorePathHash>,
    ) -> impl Iterator<Item = &PathRow> {
        // Rows store the hash with its bytes reversed, so that they sort like the hashes themselves.
        let start = after.map_or([0; 20], |hash| super::reversed(hash.as_bytes()));
        let from = self.paths.range_from(&PathRow::lower_bound(cache, start));
        let of_cache = from.take_while(move |row| row.cache == cache);
        of_cache.filter(move |row| Some(row.store_path_hash()) != after)
    }

    /// The members that announced that they store the complete NAR, in no order. Excludes revoked and departed ones.
    pub fn holders(&self, tag: NarTag) -> Vec<NodeId> {
        let all = std::iter::once(&self.holders).chain(self.sealed_holders.values());
        let named: BTreeSet<u32> = all.flat_map(|holders| holders.get(tag)).collect();
        let nodes = named.into_iter().map(|number| self.nodes.name(number));
        nodes.filter(|node| self.is_current(*node)).collect()
    }

    /// The NARs that `node` announced in unsealed records, ascending. Scans all NARs.
    pub fn stored_by(&self, node: NodeId) -> Vec<NarTag> {
        let number = self.nodes.number(&node);
        number.map_or(Vec::new(), |number| self.holders.stored_by(number))
    }

    /// The NARs that `node` announced to the readers of a private cache, ascending. Scans all the cache's NARs.
    pub fn stored_under(&self, cache: CacheId, node: NodeId) -> Vec<NarTag> {
        match (self.sealed_holders.get(&cache), self.nodes.number(&node)) {
            (Some(holders), Some(number)) => holders.stored_by(number),
            _ => Vec::new(),
        }
    }

    /// The dots of a path's unremoved records, whatever their author or signature. A removal must name all of them.
    pub fn live_dots(&self, cache: CacheId, hash: StorePathHash) -> Vec<RecordId> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Vec::new();
        };
        let rows = self.path_rows(number, hash);
        let live =
            rows.filter(|row| !self.is_removed(row.author, row.position, &config.genesis.name));
        live.map(|row| self.dot(row.author, row.position)).collect()
    }

    /// Whether a keeper declared the record's data to be in the bucket.
    pub fn is_durable(&self, dot: RecordId) -> bool {
        let location = self.locate(&dot);
        location.is_some_and(|(author, position)| self.is_durable_at(author, position))
    }

    /// Like [`is_durable`](Self::is_durable), but the keeper may have been revoked since.
    pub fn was_declared_durable(&self, dot: RecordId) -> bool {
        self.locate(&dot).is_some_and(|(author, position)| {
            self.declarers(author, position)
                .any(|node| self.was_ever_keeper(node))
        })
    }

    /// Whether any log declares a record durable.
    pub fn has_durable_records(&self) -> bool {
        self.durable.len() > 0
    }

    /// Up to `limit` hash parts after `after`, in order, each with its live records that are not
    /// durable. Signatures are not checked.
    pub fn non_durable_paths(
        &self,
        cache: CacheId,
        after: Option<StorePathHash>,
        limit: usize,
    ) -> Vec<(StorePathHash, Vec<RecordId>)> {
        let Some((number, config)) = self.live_cache(cache) else {
            return Vec::new();
        };
        let name = &config.genesis.name;
        let rows = self.rows_after(number, after).filter(|row| {
            !self.is_durable_at(row.author, row.position) && self.is_published(row, name)
        });
        let mut found: Vec<(StorePathHash, Vec<RecordId>)> = Vec::new();
        for row in rows {
            let hash = row.store_path_hash();
            let dot = self.dot(row.author, row.position);
            let is_full = found.len() >= limit;
            match found.last_mut().filter(|(last, _)| *last == hash) {
                Some((_, dots)) => dots.push(dot),
                None if is_full => break,
                None => found.push((hash, vec![dot])),
            }
        }
        found
    }

    fn is_durable_at(&self, author: u32, position: RecordPosition) -> bool {
        self.declarers(author, position)
            .any(|node| self.is_keeper(node))
    }

    /// The nodes that have declared a record durable, whether or not they may.
    fn declarers(&self, author: u32, position: RecordPosition) -> impl Iterator<Item = NodeId> {
        self.durable
            .with_prefix((author, position), |row| (row.author, row.position))
            .map(|durable| self.nodes.name(durable.by))
    }

    /// The segment in which `node` last published a path, removed or not. `None` if the path is not in its log.
    pub fn announced_at(&self, node: NodeId, cache: CacheId, hash: StorePathHash) -> Option<u64> {
        let author = self.nodes.number(&node)?;
        let cache = self.cache_numbers.number(&cache)?;
        let mut rows = self.path_rows(cache, hash);
        let row = rows.find(|row| row.author == author)?;
        Some(u64::from(row.position.seq))
    }

    /// The valid pins of a cache, sorted by dot.
    pub fn pins(&self, cache: CacheId) -> Vec<PinView<'_>> {
        self.valid_pins(cache, self.pin_keys(cache, "").map(|(_, key)| key))
    }

    /// The valid revisions of one pin, sorted by dot.
    pub fn pins_named(&self, cache: CacheId, name: &str) -> Vec<PinView<'_>> {
        let named = self
            .pin_keys(cache, name)
            .take_while(|(other, _)| *other == name);
        self.valid_pins(cache, named.map(|(_, key)| key))
    }

    /// The name, author and log position of each pin of a cache, in the order of their names, from `first` on.
    fn pin_keys(
        &self,
        cache: CacheId,
        first: &str,
    ) -> impl Iterator<Item = (&str, (u32, RecordPosition))> {
        self.pin_names
            .range((cache, first.to_owned())..)
            .take_while(move |((other, _), _)| *other == cache)
            .flat_map(|((_, name), keys)| keys.iter().map(|key| (name.as_str(), *key)))
    }

    fn valid_pins(
        &self,
        cache: CacheId,
        keys: impl Iterator<Item = (u32, RecordPosition)>,
    ) -> Vec<PinView<'_>> {
        let Some(config) = self.cache(cache) else {
            return Vec::new();
        };
        let name = &config.genesis.name;
        let mut views = Vec::new();
        for (&(author, position), pin) in keys.filter_map(|key| self.pins.get_key_value(&key)) {
            let dot = self.dot(author, position);
            if self.was_ever_writer(dot.node, name) && !self.is_removed(author, position, name) {
                views.push(PinView { dot, pin });
            }
        }
        views.sort_by_key(|view| view.dot);
        views
    }

    /// The grants to `node` that the cache's owner signed, highest epoch first.
    pub fn grants(
        &self,
        cache: CacheId,
        node: NodeId,
        right: CacheRight,
    ) -> Vec<&Signed<KeyGrant>> {
        let found = self.signed_grants((cache, node, right));
        found.map(|(grant, _)| grant).collect()
    }

    /// The escrows of a cache, each with the last epoch of the read key that it makes readable, highest first.
    pub fn escrows(&self, cache: CacheId) -> Vec<(RecordId, u32)> {
        let found = self.signed_grants((cache, self.genesis.cluster_key, CacheRight::Own));
        let escrows = found.map(|(grant, dot)| (*dot, grant.value().epoch));
        escrows.collect()
    }

    fn signed_grants(
        &self,
        subject: (CacheId, NodeId, CacheRight),
    ) -> impl Iterator<Item = &(Signed<KeyGrant>, RecordId)> {
        let owner = self.cache(subject.0).map(|config| config.genesis.owner);
        let versions = self.grants.of(&subject).map(|carried| &carried.value);
        versions.filter(move |(grant, _)| owner.is_some_and(|owner| grant.verify(&owner).is_ok()))
    }

    /// The epochs and recipients of the grants of a right, highest epoch first. Signatures are not
    /// checked: use [`Directory::grants`].
    pub fn grantees(&self, cache: CacheId, right: CacheRight) -> Vec<(u32, NodeId)> {
        let mut grantees: Vec<_> = self
            .grants
            .iter()
            .map(|(_, _, carried)| carried.value.0.value())
            .filter(|grant| (grant.cache, grant.right) == (cache, right))
            .map(|grant| (grant.epoch, grant.node))
            .collect();
        grantees.sort_unstable_by(|one, other| other.cmp(one));
        grantees
    }

    /// Unverified grants of a right to `node`, highest epoch first within each cache. They include
    /// those of private caches that cannot be read yet: see [`open_read_grant`] and [`open_escrow`].
    ///
    /// [`open_read_grant`]: crate::private::open_read_grant
    /// [`open_escrow`]: crate::private::open_escrow
    pub fn grants_to(
        &self,
        node: NodeId,
        expected: CacheRight,
    ) -> impl Iterator<Item = &Signed<KeyGrant>> {
        let subjects = self.grants.subjects();
        let of_node = subjects.filter(move |(_, to, right)| (*to, *right) == (node, expected));
        of_node.flat_map(|subject| self.grants.of(subject).map(|carried| &carried.value.0))
    }

    /// Whether a path record still needs its data. A dead record's data may be deleted, so any doubt gives `Unknown`.
    pub fn liveness<L: LogStore>(
        &self,
        log: &L,
        dot: RecordId,
    ) -> Result<RecordLiveness, LogError> {
        if self.cut(dot.node).is_some_and(|last| last < dot.seq) {
            return Ok(RecordLiveness::Dead);
        }
        let (Some((author, position)), Some(known)) = (self.locate(&dot), self.author(dot.node))
        else {
            return Ok(RecordLiveness::Unknown);
        };
        // The record has not been folded here yet, or its author has forked.
        if dot.seq > known.head.seq || self.has_forked(dot.node) {
            return Ok(RecordLiveness::Unknown);
        }
        // A record that no segment contains any more was dropped by a checkpoint.
        let Some(seq) = known.segment_of(position) else {
            return Ok(RecordLiveness::Dead);
        };
        // A damaged record may still be live.
        let Some(segment) = log.segment(dot.node, seq)? else {
            return Ok(RecordLiveness::Unknown);
        };
        let Some(raw) = segment.record(&dot) else {
            // A checkpoint replaced the segment and dropped the record.
            return Ok(RecordLiveness::Dead);
        };
        // An unreadable record may still be live.
        let Some(Record::Path(path)) = self.decode_record(author, &raw).record else {
            return Ok(RecordLiveness::Unknown);
        };
        if self.cache(path.cache).is_none() {
            return Ok(RecordLiveness::Unknown);
        }
        let Some((number, config)) = self.live_cache(path.cache) else {
            return Ok(RecordLiveness::Dead);
        };
        // Without the author's certificate, which may still arrive, it is unknown whether it may write the cache.
        if self.member(dot.node).is_none() && !self.is_revoked(dot.node) {
            return Ok(RecordLiveness::Unknown);
        }
        let hash = *path.info.path.hash();
        let mut rows = self.path_rows(number, hash);
        let row = rows.find(|row| (row.author, row.position) == (author, position));
        let is_published = row.is_some_and(|row| self.is_published(row, &config.genesis.name));
        Ok(match (is_published, self.is_durable_at(author, position)) {
            (true, true) => RecordLiveness::Durable,
            (true, false) => RecordLiveness::Live,
            (false, _) => RecordLiveness::Dead,
        })
    }

    /// Visits every live path record and whether it is durable. Faster than calling
    /// [`liveness`](Directory::liveness) for each.
    pub fn for_each_live_path(&self, mut visit: impl FnMut(RecordId, bool)) {
        for view in self.caches() {
            for row in self.published(view.id, None) {
                let is_durable = self.is_durable_at(row.author, row.position);
                visit(self.dot(row.author, row.position), is_durable);
            }
        }
    }

    /// The record at `dot`, removed or not, if it is still in its author's log. A path too long for one record is
    /// reassembled from its parts, which are indexed only until its author replaces that record with a newer one.
    pub fn record<L: LogStore>(&self, log: &L, dot: RecordId) -> Result<Option<Record>, LogError> {
        match self.open_dot(&dot, log)?.and_then(|opened| opened.record) {
            Some(Record::Path(path)) => Ok(self.with_parts(log, dot, path)?.map(Record::Path)),
            other => Ok(other),
        }
    }

    /// The number and configuration of a cache that is neither destroyed nor ended.
    pub(super) fn live_cache(&self, cache: CacheId) -> Option<(u16, &CacheConfig)> {
        // A cache without paths has no number; then any number without rows will do.
        let number = self.cache_numbers.number(&cache).unwrap_or(u16::MAX);
        let config = self.cache(cache)?;
        (!config.destroyed && !self.is_ended(cache)).then_some((number, config))
    }

    /// Among `rows`, the record with the lowest dot that passes `accepts` and the checks of [`Directory::path`]. It
    /// skips stale records, which only repeat a removed push, or whose path is quarantined.
    pub(super) fn first_trusted_record<L: LogStore>(
        &self,
        log: &L,
        config: &CacheConfig,
        mut rows: Vec<PathRow>,
        accepts: impl Fn(&PathRecord) -> bool,
    ) -> Result<Option<(RecordId, PathRecord)>, LogError> {
        rows.retain(|row| self.is_published(row, &config.genesis.name));
        rows.sort_by_key(|row| self.dot(row.author, row.position));
        for row in rows {
            let dot = self.dot(row.author, row.position);
            let Some(Record::Path(mut path)) = self.record(log, dot)? else {
                continue;
            };
            if !accepts(&path) || self.stale_reason(log, dot, &path)?.is_some() {
                continue;
            }
            self.apply_notes(log, config, &mut path)?;
            if self.is_signed(&path, config) {
                return Ok(Some((dot, path)));
            }
        }
        Ok(None)
    }

    pub(super) fn is_published(&self, row: &PathRow, name: &CacheName) -> bool {
        self.was_ever_writer(self.nodes.name(row.author), name)
            && !self.is_removed(row.author, row.position, name)
    }

    /// Whether the record was removed by its author or by a writer of the cache `name`.
    pub(super) fn is_removed(
        &self,
        author: u32,
        position: RecordPosition,
        name: &CacheName,
    ) -> bool {
        self.removals_of(author, position, name).next().is_some()
    }

    /// The record at `dot`. `None` if it is no longer in its author's log, or is damaged.
    pub(super) fn open_dot(
        &self,
        dot: &RecordId,
        log: &dyn LogStore,
    ) -> Result<Option<OpenedRecord>, LogError> {
        let locate =
            |(author, position)| Some((author, self.authors.get(&author)?.segment_of(position)?));
        let Some((author, seq)) = self.locate(dot).and_then(locate) else {
            return Ok(None);
        };
        let segment = log.segment(dot.node, seq)?;
        Ok(segment.and_then(|segment| Some(self.decode_record(author, &segment.record(dot)?))))
    }

    /// Completes the path record at `dot` from its parts, if it has any. `None` if a part is damaged.
    fn with_parts(
        &self,
        log: &dyn LogStore,
        dot: RecordId,
        path: PathRecord,
    ) -> Result<Option<PathRecord>, LogError> {
        let locate = |(author, position)| {
            let derived = &self.authors.get(&author)?.derived;
            let (_, parts) = derived.parts.by_head.get(&position)?;
            Some(parts.iter().map(move |part| self.dot(author, *part)))
        };
        let Some(parts) = self.locate(&dot).and_then(locate) else {
            return Ok(Some(path));
        };
        let mut bytes = Vec::new();
        for part in parts {
            match self.open_dot(&part, log)?.and_then(|opened| opened.record) {
                Some(Record::PathPart(part)) => bytes.extend(part.bytes),
                Some(_) | None => return Ok(None),
            }
        }
        Ok(Some(path.join_parts(&bytes).unwrap_or(path)))
    }
}
