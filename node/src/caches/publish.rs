//! Publishes store paths: checks each path, signs it, commits it to the store, and announces it to the cluster.
//!
//! This is the last step of every push, and all of it blocks. A path is published only if its NAR is stored with
//! exactly the claimed hash and size. Existing signatures are preserved. A signature under a known key's name must
//! verify, because signing next to a forgery would endorse it.
//!
//! Paths of a shared cache enter the outbox before their commit, so that a crash cannot leave them unannounced. A local
//! cache announces nothing.

use std::collections::BTreeSet;
use std::sync::Arc;

use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::RemovalReason;
use attic_store::pusher::FirstPushers;
use attic_store::record::PathRow;
use attic_store::{NarHash, PathInfo, PublicKey, Store, StoreError, StorePathHash};

use crate::api::advice::{add_right, allow_writing};
use crate::caches::announce::{ANNOUNCE_BATCH_LEN, AnnounceCause, ClusterPublishingSlot};
use crate::caches::contents::CacheContents;
use crate::caches::narinfo_memory::NarinfoMemoryCache;
use crate::caches::publish_error::PublishError;
use crate::caches::push::PushAttribution;
use crate::caches::quota::QuotaReservation;
use crate::caches::removals::RemovalLists;
use crate::caches::rows::for_each_page;
use crate::caches::signatures::{
    check_required, check_signatures, is_signed, sign, sign_verified, sort_signatures,
    without_signatures,
};
use crate::caches::{Cache, CacheRegistry, content_path};
use crate::sys::clock::unix_now;

/// Publishes paths into caches, and changes their signatures. Pushes, downloads and key changes all go through it.
#[derive(Clone)]
pub(crate) struct Publisher {
    pub(crate) store: Store,
    pub(crate) caches: Arc<CacheRegistry>,
    pub(crate) narinfos: Arc<NarinfoMemoryCache>,
    pub(crate) removals: Arc<RemovalLists>,
    pub(crate) cluster: ClusterPublishingSlot,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PathArrival {
    /// By a narinfo `PUT`. Never replaces different contents, and only merges signatures into
    /// identical contents. It fails if the size cap has just evicted a reference that no other member has.
    Put,
    /// From an upstream, on demand. Like [`PathArrival::Put`], but references are fetched only when requested.
    Pulled,
    /// From a member's Nix store, on demand. It is treated like [`PathArrival::Pulled`], but does not count as a push,
    /// so it never brings back a path that was removed from the cache.
    Offered,
    /// As part of a batch, in a push session or from the cluster. It replaces different contents.
    Pushed,
}

/// The times of a path's push and of its last use, in seconds since 1970.
#[derive(Clone, Copy)]
pub(crate) struct PushAndUseTimes {
    pub(crate) pushed_at: u64,
    pub(crate) used_at: u64,
}

impl Publisher {
    pub(crate) fn contents<'a>(&'a self, cache: &'a Cache) -> CacheContents<'a> {
        CacheContents::new(&self.store, &self.removals, self.cluster.view(), cache)
    }

    /// Publishes paths with one commit. Results are in the order of `infos`: `Ok` paths are durable and visible,
    /// failed paths changed nothing. If the batch exceeds the quota, no path is published.
    ///
    /// The caller's lease on the NARs must live until this returns, so that they are not collected. `push` is
    /// `None` for a path that the node has fetched.
    pub(crate) fn publish(
        &self,
        cache: &Cache,
        infos: Vec<PathInfo>,
        arrival: PathArrival,
        push: Option<&PushAttribution>,
    ) -> Vec<PublishResult> {
        let hashes: Vec<_> = infos.iter().map(|info| *info.path.hash()).collect();
        let contents = self.contents(cache);
        let mut seen = BTreeSet::new();
        let check = |info: PathInfo| {
            if !seen.insert(*info.path.hash()) {
                return Err(PublishError::Duplicate);
            }
            if matches!(arrival, PathArrival::Put | PathArrival::Pushed) {
                let latest = self.latest(cache).ok_or(PublishError::CacheGone)?;
                check_required(&latest, &info)?;
            }
            // Any reader can cause a download from an upstream, which would lift the quarantine.
            if arrival == PathArrival::Pulled
                && let Ok(Some(RemovalReason::Quarantine)) = contents.removal(info.path.hash())
            {
                let (path, cache) = (info.path, cache.name.clone());
                return Err(PublishError::Quarantined { path, cache });
            }
            let pushed_at = self.push_time(cache, info.path.hash(), arrival);
            // `push.references` are the paths that the pusher has not built, but fetched, and sends because others need
            // them. If such a path has this cache's signature, it was in the cache before.
            let was_in_cache = push.is_some_and(|push| push.references.contains(info.path.hash()))
                && is_signed(cache, &info);
            let mut checked = self.check_and_sign(cache, info, arrival, pushed_at)?;
            checked.needs_write |= self.update_pushers(cache, &mut checked.row, push, was_in_cache);
            Ok(checked)
        };
        // `while_alive` returns `None` for a destroyed cache, and makes a destruction wait.
        let outcome = cache.lifecycle.while_alive(|| {
            let _locks = cache.lifecycle.paths.lock(&hashes);
            let mut batch: PublishBatch = infos.into_iter().map(check).collect();
            // Refused paths replace nothing, so they free no quota.
            let _reservation =
                match self.reserve_quota(cache, to_write(&batch).map(|row| &row.info)) {
                    Ok(reservation) => reservation,
                    Err(error) => {
                        let refused = batch.into_iter().map(|path| path.and(Err(error.clone())));
                        return refused.collect();
                    }
                };
            let written = self.commit_and_announce(cache, &mut batch, arrival);
            let outcomes = batch.into_iter().map(|path| {
                if path?.needs_write {
                    written.clone()
                } else {
                    Ok(())
                }
            });
            outcomes.collect()
        });
        outcome.unwrap_or_else(|| vec![Err(PublishError::CacheGone); hashes.len()])
    }

    pub(crate) fn check_quota(&self, cache: &Cache, infos: &[PathInfo]) -> PublishResult {
        self.reserve_quota(cache, infos).map(drop)
    }

    /// Reserves quota for paths, net of the paths they replace; `None` if no reservation is needed.
    fn reserve_quota<'a, 'b>(
        &self,
        cache: &'a Cache,
        infos: impl IntoIterator<Item = &'b PathInfo>,
    ) -> Result<Option<QuotaReservation<'a>>, PublishError> {
        let Some(quota) = cache.settings.quota else {
            return Ok(None);
        };
        let mut old = 0_u64;
        let mut new = 0_u64;
        for info in infos {
            let before = self.store.nar_bytes_of(&cache.name, info.path.hash())?;
            old = old.saturating_add(before);
            new = new.saturating_add(info.nar_size);
        }
        let bytes = new.saturating_sub(old);
        if bytes == 0 {
            return Ok(None);
        }
        let stored_bytes = || self.store.nar_bytes(&cache.name);
        let reservations = &cache.lifecycle.reservations;
        match reservations.reserve(bytes, quota, stored_bytes)? {
            Some(reservation) => Ok(Some(reservation)),
            None => Err(PublishError::Quota(cache.name.clone(), quota)),
        }
    }

    /// NAR bytes left under the cache's quota, if any.
    pub(crate) fn quota_left(&self, cache: &Cache) -> Result<Option<u64>, StoreError> {
        let Some(quota) = cache.settings.quota else {
            return Ok(None);
        };
        let stored_bytes = self.store.nar_bytes(&cache.name)?;
        Ok(Some(quota.saturating_sub(stored_bytes)))
    }

    /// Announces pushed paths that the cache already has again, so that a concurrent removal spares them. This is
    /// durable on return. It skips paths that are removed already, so check only afterwards which paths exist.
    ///
    /// Paths without a valid cache signature are signed again, since they were pushed anew.
    pub(crate) fn reannounce(
        &self,
        cache: &Cache,
        hashes: &[StorePathHash],
        push: &PushAttribution,
    ) -> PublishResult {
        let cluster = self.cluster.for_cache(cache);
        let Some((id, cluster)) = cluster.filter(|(id, cluster)| cluster.is_accepted(*id)) else {
            return Ok(());
        };
        self.check_not_excluded(cache)?;
        let outcome = cache.lifecycle.while_alive(|| {
            let queued = cluster
                .add_to_outbox(id, hashes, AnnounceCause::Pushed)
                .map_err(|error| PublishError::Outbox(Arc::new(error)))?;
            let push_again = |cache: &Cache, row: &mut PathRow| {
                if cache.secret.is_some() && !is_signed(cache, &row.info) {
                    sign(cache, &mut row.info);
                }
                self.update_pushers(cache, row, Some(push), true);
            };
            for page in queued.chunks(SIGN_PAGE) {
                self.change_rows(cache, page, push_again)?;
            }
            for group in queued.chunks(ANNOUNCE_BATCH_LEN) {
                // Ensures a path's records are announced in the order of its rows.
                let _locks = cache.lifecycle.paths.lock(group);
                cluster.announce(id, group, AnnounceCause::Pushed);
            }
            Ok(())
        });
        outcome.unwrap_or(Err(PublishError::CacheGone))
    }

    /// Adds `push` to the row's `pushers`, and returns whether they changed. `was_in_cache` says that the path was in
    /// the cache, or had its signature, before this push.
    fn update_pushers(
        &self,
        cache: &Cache,
        row: &mut PathRow,
        push: Option<&PushAttribution>,
        was_in_cache: bool,
    ) -> bool {
        let before = row.pushers.clone();
        if before.is_empty() && cache.settings.shared_as.is_some() {
            row.pushers = self.contents(cache).recorded_pushers(&row.info);
        }
        let hash = row.info.path.hash();
        let came_from_member = was_in_cache || !row.pushers.is_empty();
        match push {
            // A member that only fetched the path from the cluster does not vouch for it. `stated_by` merely notes that
            // it has reported the earlier pushers. That list is empty if the path came from a member's Nix store.
            Some(push) if push.references.contains(hash) && came_from_member => {
                row.pushers = std::mem::take(&mut row.pushers).stated_by(&push.by.node);
            }
            Some(push) => row.pushers.add_latest(push.pusher_of(hash)),
            None => {}
        }
        row.pushers != before
    }

    /// Stores a copy of a path that a peer has published, without announcing it. The quota applies only on the node
    /// that was pushed to. Another version of the path stays unless `replaces` returns true. `push` is set if the peer
    /// published the path on behalf of this node. Returns true if the path is new here.
    pub(crate) fn keep(
        &self,
        cache: &Cache,
        info: PathInfo,
        (times, push): (PushAndUseTimes, Option<&PushAttribution>),
        replaces: impl Fn(&PathRow) -> bool,
    ) -> Result<bool, PublishError> {
        let mut kept = self.keep_all(cache, vec![(info, times)], push, |old, _| replaces(old));
        kept.pop().expect("each copy has a result")
    }

    /// Works like [`Self::keep`] for many paths, with one commit. Results are in the order of `copies`, and a path that
    /// fails its checks does not affect the others. `replaces` gets the stored version and the new one.
    pub(crate) fn keep_all(
        &self,
        cache: &Cache,
        copies: Vec<(PathInfo, PushAndUseTimes)>,
        push: Option<&PushAttribution>,
        mut replaces: impl FnMut(&PathRow, &PathInfo) -> bool,
    ) -> Vec<Result<bool, PublishError>> {
        let hashes: Vec<_> = copies.iter().map(|(info, _)| *info.path.hash()).collect();
        let outcome = cache.lifecycle.while_alive(|| {
            let _locks = cache.lifecycle.paths.lock(&hashes);
            let mut seen = BTreeSet::new();
            let mut rows = Vec::new();
            let check = |(info, times): (PathInfo, PushAndUseTimes)| {
                if !seen.insert(*info.path.hash()) {
                    return Err(PublishError::Duplicate);
                }
                let old = self.store.path(&cache.name, info.path.hash())?;
                if let Some(old) = &old
                    && old.info.nar_hash != info.nar_hash
                    && !replaces(old, &info)
                {
                    return Ok(false);
                }
                let CheckedRow {
                    mut row,
                    needs_write,
                } = self.check_and_sign(cache, info, PathArrival::Pushed, times.pushed_at)?;
                let has_new_pushers = self.update_pushers(cache, &mut row, push, false);
                // The store counts `published_at` as a use, so the copy takes over the path's time of last use.
                row.published_at = times.used_at;
                if let Some(old) = old {
                    row.published_at = row.published_at.max(old.published_at);
                    row.pushed_at = row.pushed_at.max(old.pushed_at);
                }
                if needs_write || has_new_pushers {
                    rows.push(row);
                }
                Ok(needs_write)
            };
            let mut kept: Vec<Result<bool, PublishError>> = copies.into_iter().map(check).collect();
            if !rows.is_empty()
                && let Err(error) = self.commit(cache, rows, PathArrival::Pushed)
            {
                kept.fill(Err(error));
            }
            kept
        });
        outcome.unwrap_or_else(|| vec![Err(PublishError::CacheGone); hashes.len()])
    }

    /// Replaces the signatures of a stored copy with those in the cluster's record. Any others were dropped, or came
    /// from an older record. A signature by the cache's newest key stays, as the record may not have it yet.
    ///
    /// Does nothing if the contents differ, or if no valid cache signature would remain.
    pub(crate) fn adopt_signatures(
        &self,
        cache: &Cache,
        announced: &PathInfo,
    ) -> Result<(), StoreError> {
        let store_dir = &cache.settings.store_dir;
        let fingerprint = announced.fingerprint(store_dir);
        let adopt = |cache: &Cache, info: &mut PathInfo| {
            let mut adopted = info.clone();
            adopted.signatures.retain(|signature| {
                let newest = cache.public_key();
                newest.is_some_and(|key| key.verify(fingerprint.as_ref(), signature))
            });
            adopted.signatures.extend_from_slice(&announced.signatures);
            sign(cache, &mut adopted);
            let adopted = sort_signatures(adopted);
            let is_same = info.fingerprint(store_dir).as_ref() == fingerprint.as_ref();
            if is_same && is_signed(cache, &adopted) && check_signatures(cache, &adopted).is_ok() {
                *info = adopted;
            }
        };
        let change = || self.change_page(cache, &[*announced.path.hash()], adopt);
        let changed = cache.lifecycle.while_alive(change);
        changed.unwrap_or(Ok(0)).map(drop)
    }

    /// Adds the cache's signature to all its paths, a page at a time. Returns how many it signed.
    ///
    /// **Errors**: store errors; earlier pages stay signed, and retrying is safe.
    pub(crate) fn sign_all(&self, cache: &Cache) -> Result<u64, StoreError> {
        if cache.secret.is_none() {
            return Ok(0);
        }
        self.change_all(cache, &sign)
    }

    fn change_all(
        &self,
        cache: &Cache,
        change: &dyn Fn(&Cache, &mut PathInfo),
    ) -> Result<u64, StoreError> {
        // A path that is being signed with earlier keys must be stored before the pages are read.
        cache.lifecycle.paths.wait_for_release();
        let mut changed = 0;
        for_each_page(&self.store, cache, |page| {
            let hashes: Vec<_> = page.iter().map(|row| *row.info.path.hash()).collect();
            let change_page = || self.change_page(cache, &hashes, change);
            changed += cache.lifecycle.while_alive(change_page).unwrap_or(Ok(0))?;
            Ok::<_, StoreError>(())
        })?;
        Ok(changed)
    }

    /// Removes signatures by the `old` keys from every path that has another valid cache signature.
    /// Returns the number of paths changed.
    ///
    /// **Errors**: store errors; retrying is safe.
    pub(crate) fn drop_signatures(
        &self,
        cache: &Cache,
        old: &[PublicKey],
    ) -> Result<u64, StoreError> {
        self.change_all(cache, &|cache, info| {
            let rest = without_signatures(cache, info, old);
            if is_signed(cache, &rest) {
                *info = rest;
            }
        })
    }

    /// Applies `change` to paths of a cache with one commit; returns how many it changed. `change` gets
    /// the [latest](Self::latest) version of the cache.
    pub(crate) fn change_page(
        &self,
        cache: &Cache,
        hashes: &[StorePathHash],
        change: impl Fn(&Cache, &mut PathInfo),
    ) -> Result<u64, StoreError> {
        self.change_rows(cache, hashes, |cache, row| change(cache, &mut row.info))
    }

    fn change_rows(
        &self,
        cache: &Cache,
        hashes: &[StorePathHash],
        change: impl Fn(&Cache, &mut PathRow),
    ) -> Result<u64, StoreError> {
        let _locks = cache.lifecycle.paths.lock(hashes);
        let Some(cache) = &self.latest(cache) else {
            return Ok(0);
        };
        let mut rows = Vec::new();
        for hash in hashes {
            // Read again under the lock: it may have changed or gone since the page was read.
            let Some(mut row) = self.store.path(&cache.name, hash)? else {
                continue;
            };
            let before = row.clone();
            change(cache, &mut row);
            if row != before {
                rows.push(row);
            }
        }
        let count = rows.len() as u64;
        self.store.publish(rows)?;
        for hash in hashes {
            self.narinfos.invalidate(&(cache.serial, *hash));
        }
        Ok(count)
    }

    /// Returns the cache with its present keys, or `None` if it was destroyed. Call this while the paths are locked:
    /// then either the write uses the keys of a concurrent rotation, or the re-signing after that rotation sees it.
    fn latest(&self, cache: &Cache) -> Option<Arc<Cache>> {
        let found = self.caches.find(cache.name.as_str());
        found.filter(|latest| latest.serial == cache.serial)
    }

    /// Whether the readers of `cache` can already read a stored NAR, through this cache or a public one. Only then may
    /// a push skip the upload; otherwise knowing a hash would be enough to obtain another cache's private NAR.
    pub(crate) fn is_readable(&self, cache: &Cache, nar: &NarHash) -> Result<bool, StoreError> {
        for other in self.caches.snapshot().values() {
            if (other.serial == cache.serial || other.settings.public)
                && self.store.exposes_nar(&other.name, nar)?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the push timestamp for a path that arrives now. It is 0 for an offered path, which nobody has pushed.
    pub(crate) fn push_time(
        &self,
        cache: &Cache,
        hash: &StorePathHash,
        arrival: PathArrival,
    ) -> u64 {
        if arrival == PathArrival::Offered {
            return 0;
        }
        let now = unix_now();
        match self.cluster.for_cache(cache) {
            Some((id, cluster)) => cluster.view().push_time(id, hash, UnixTime(now)).0,
            None => now,
        }
    }

    /// Checks a path against its NAR, merges it with the stored row, and signs it. The caller holds the path's lock.
    fn check_and_sign(
        &self,
        cache: &Cache,
        info: PathInfo,
        arrival: PathArrival,
        pushed_at: u64,
    ) -> Result<CheckedRow, PublishError> {
        let cache = &self.latest(cache).ok_or(PublishError::CacheGone)?;
        let nar = self.store.nar(&info.nar_hash)?;
        if nar.ok_or(PublishError::NarAbsent)?.nar_size != info.nar_size {
            return Err(PublishError::Mismatch("NarSize"));
        }
        let mut info = sort_signatures(info);
        // `other_lines` may hold signatures of other algorithms. Under a known key's name, Nix would call them corrupt.
        let known = cache.known_keys.keys();
        info.other_lines
            .drop_signatures_by(|name| known.iter().any(|key| key.name() == name));
        if !content_path::is_consistent(&info, &cache.settings.store_dir) {
            return Err(PublishError::Mismatch("CA"));
        }
        check_signatures(cache, &info)?;
        let old = self.store.path(&cache.name, info.path.hash())?;
        let mut merged = match &old {
            Some(row) => merge(cache, &row.info, info, arrival)?,
            None => info,
        };
        self.check_not_excluded(cache)?;
        match &cache.secret {
            Some(_) => sign_verified(cache, &mut merged),
            // Without the key, the path must already be signed by a node that has it.
            None if is_signed(cache, &merged) => {}
            None => return Err(self.no_key_error(cache)),
        }
        if merged.signatures.len() > SIGNATURES_MAX {
            return Err(PublishError::TooManySignatures(merged.signatures.len()));
        }
        let pushers = match &old {
            Some(row) if row.info.nar_hash == merged.nar_hash => row.pushers.clone(),
            Some(_) | None => FirstPushers::default(),
        };
        let same = old.filter(|row| row.info == merged);
        let needs_write = same.is_none();
        let mut row = same.unwrap_or_else(|| PathRow {
            cache: cache.name.clone(),
            info: merged,
            published_at: unix_now(),
            pushed_at,
            pushers,
        });
        row.pushed_at = row.pushed_at.max(pushed_at);
        Ok(CheckedRow { row, needs_write })
    }

    /// Refuses writes to a shared cache if the cluster ignores this node altogether, as after its revocation.
    fn check_not_excluded(&self, cache: &Cache) -> PublishResult {
        let why = self
            .cluster
            .for_cache(cache)
            .and_then(|(_, cluster)| cluster.exclusion_reason());
        why.map_or(Ok(()), |why| Err(PublishError::Excluded(why)))
    }

    pub(crate) fn no_key_error(&self, cache: &Cache) -> PublishError {
        let name = &cache.name;
        let command = self.command_to_allow_writing(cache);
        let own = self.cluster.view().and_then(|view| view.member(view.me));
        if own.is_some_and(|own| !own.scopes.may_write(cache.original_name())) {
            return PublishError::NoKey(format!(
                "this node may not write cache {name}: an administrator has to run {command}"
            ));
        }
        PublishError::NoKey(format!(
            "this node does not have the key of cache {name}: if it has left its cluster, join again; otherwise the key \
             has not come yet, or an administrator has to run {command}"
        ))
    }

    /// The command with which an administrator lets this node write `cache` too.
    pub(crate) fn command_to_allow_writing(&self, cache: &Cache) -> String {
        let name = cache.original_name();
        let Some(own) = self.cluster.view().and_then(|view| view.member(view.me)) else {
            return allow_writing(name.as_str());
        };
        let arguments = add_right(own.node, "--write", own.scopes.write(), name.as_str());
        format!("`sudo attic-node {arguments}`")
    }

    fn commit_and_announce(
        &self,
        cache: &Cache,
        batch: &mut PublishBatch,
        arrival: PathArrival,
    ) -> PublishResult {
        let Some((id, cluster)) = self.cluster.for_cache(cache) else {
            return self.commit(cache, to_write(batch).cloned().collect(), arrival);
        };
        // Members accept the records of any node that has ever had the right to write the cache, so that its old paths
        // survive. A node that has lost that right must therefore refuse new paths by itself.
        if cluster.has_lost_right(id) {
            return Err(self.no_key_error(cache));
        }
        // If members accept this node's records, unchanged rows are announced again. They are rewritten too, because a
        // peer's removal may delete them before they are in the outbox.
        let is_accepted = cluster.is_accepted(id);
        for path in batch.iter_mut().flatten() {
            path.needs_write |= is_accepted;
        }
        let hashes: Vec<_> = to_write(batch).map(|row| *row.info.path.hash()).collect();
        let cause = match arrival {
            PathArrival::Offered => AnnounceCause::Repeated,
            PathArrival::Put | PathArrival::Pulled | PathArrival::Pushed => AnnounceCause::Pushed,
        };
        let queued = cluster.add_to_outbox(id, &hashes, cause);
        queued.map_err(|error| PublishError::Outbox(Arc::new(error)))?;
        let committed = self.commit(cache, to_write(batch).cloned().collect(), arrival);
        // This runs even after a failed commit, since it also clears the outbox of paths that are not stored.
        cluster.announce(id, &hashes, cause);
        committed
    }

    /// Writes rows to the store. Paths of a private cache are first recorded as private, so that a crash forgets none.
    fn commit(&self, cache: &Cache, rows: Vec<PathRow>, arrival: PathArrival) -> PublishResult {
        let hashes: Vec<_> = rows.iter().map(|row| *row.info.path.hash()).collect();
        if let Some(latest) = self.latest(cache) {
            self.caches
                .remember_paths(&latest, &hashes)
                .map_err(|error| PublishError::PrivateHistory(Arc::new(error)))?;
        }
        let is_elsewhere = |hash: &StorePathHash| {
            self.cluster.for_cache(cache).is_some_and(|(id, cluster)| {
                let record = cluster.view().path(id, hash);
                record
                    .is_some_and(|record| !cluster.view().holders(&record.info.nar_hash).is_empty())
            })
        };
        let committed = match arrival {
            // The path is unchanged, but its NAR may have come under a new name, which Nix remembers as its URL.
            PathArrival::Put if rows.is_empty() => self.store.sync(),
            _ if rows.is_empty() => Ok(()),
            PathArrival::Put => self.store.publish_with_references(rows, is_elsewhere),
            PathArrival::Pulled | PathArrival::Offered | PathArrival::Pushed => {
                self.store.publish(rows)
            }
        };
        for hash in hashes {
            self.narinfos.invalidate(&(cache.serial, hash));
        }
        committed.map_err(|error| PublishError::Commit(Arc::new(error)))
    }
}

struct CheckedRow {
    row: PathRow,
    needs_write: bool,
}

type PublishBatch = Vec<Result<CheckedRow, PublishError>>;
pub(crate) type PublishResult = Result<(), PublishError>;

fn to_write(batch: &PublishBatch) -> impl Iterator<Item = &PathRow> {
    let passed = batch.iter().flatten();
    passed.filter_map(|path| path.needs_write.then_some(&path.row))
}

fn merge(
    cache: &Cache,
    old: &PathInfo,
    new: PathInfo,
    arrival: PathArrival,
) -> Result<PathInfo, PublishError> {
    let store_dir = &cache.settings.store_dir;
    if old.fingerprint(store_dir) == new.fingerprint(store_dir) {
        let mut merged = old.clone();
        merged.deriver = merged.deriver.or(new.deriver);
        merged.ca = merged.ca.or(new.ca);
        merged.other_lines.merge(&new.other_lines);
        new.signatures
            .into_iter()
            .for_each(|signature| merged.add_signature(signature));
        return Ok(merged);
    }
    match arrival {
        PathArrival::Put | PathArrival::Pulled | PathArrival::Offered => {
            Err(PublishError::ContentsDiffer)
        }
        // The old signatures do not cover the new contents.
        PathArrival::Pushed => Ok(new),
    }
}

/// The number of paths that are re-signed in one commit.
pub(crate) const SIGN_PAGE: usize = 512;
const SIGNATURES_MAX: usize = 64;
