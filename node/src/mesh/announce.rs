//! Turns local changes into records, and applies remote records locally.
//!
//! A locally published path is added to the outbox, committed, announced, and cleared from the
//! outbox once the log has it. A local removal names exactly the records known to this node. Remote
//! records create and update caches, delete local rows and grant keys.
//!
//! Pushing an existing path announces it again, even if this node announced it before. A concurrent
//! removal may cover all earlier records, and the new push must survive it. So each push gets its
//! own record, unless that of an earlier push is still unwritten. A record takes 300 to 500 bytes
//! in the log and in gossip, and supersedes this node's previous one, which the next checkpoint
//! drops. A plan is one outbox entry, synced before the response, and its records share segments. A
//! client that pushes faster than the log is written waits. A node without write access announces
//! nothing, since peers would ignore it.
//!
//! Records of a private cache are sealed ([`private`](crate::mesh::private)). Its paths stay in the
//! outbox until the key is available.
//!
//! A local row of a shared cache counts as removed if it has no live record and is not in the
//! outbox. This is checked only when the directory reports a change to the path: a node that lost
//! its logs must not treat its paths as removed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use attic_p2p::directory::told_apart;
use attic_p2p::identity::Identity;
use attic_p2p::ids::{CacheId, Dot, ManifestId, NodeId};
use attic_p2p::membership::revocation::Subject;
use attic_p2p::membership::sealing::{OpeningKey, SealingKey, SecretContext};
use attic_p2p::membership::time::UnixTime;
use attic_p2p::record::{
    CacheConfig, CacheGenesis, Del, DelReason, Grant, Left, NarTag, PathRecord, RECORD_LEN_MAX,
    Record, RevokedToken, Right,
};
use attic_p2p::signed::Signed;
use attic_store::record::PathRow;
use attic_store::{CacheName, NarHash, PublicKey, SecretKey, Store, StoreError, StorePathHash};
use parking_lot::{Condvar, Mutex, MutexGuard};
use thiserror::Error;
use tokio::sync::mpsc;

use crate::app::App;
use crate::auth::book::TokenBook;
use crate::auth::token::TokenId;
use crate::caches::settings::Settings;
use crate::caches::{Cache, CacheError};
use crate::mesh::files::{ClusterFileError, ClusterFiles};
use crate::mesh::last_copies::LastCopies;
use crate::mesh::members::{Members, now};
use crate::mesh::outbox::Outbox;
use crate::mesh::private::{PrivateKeyError, PrivateKeys, may_know};
use crate::mesh::replicate::Replicas;
use crate::mesh::view::DirectoryView;
use crate::publish::Publisher;
use crate::retention::{Needed, Unused};
use crate::sys::log::chain;
use crate::sys::random::random;

/// Announces local changes and applies remote ones. All methods block.
pub(crate) struct Announcer {
    pub(crate) me: NodeId,
    pub(crate) files: ClusterFiles,
    pub(crate) opening_key: OpeningKey,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<Members>,
    pub(crate) keys: PrivateKeys,
    replicas: Arc<Replicas>,
    last_copies: Arc<LastCopies>,
    records: mpsc::Sender<Vec<Record>>,
    outbox: Mutex<Outbox>,
    /// Paths whose records were found too long to announce since startup. They stay in the outbox
    /// so that they are not treated as removed.
    untold: Mutex<BTreeSet<(CacheId, StorePathHash)>>,
    /// Paths that are in the outbox for a signature change rather than a push.
    renewing: Mutex<BTreeSet<(CacheId, StorePathHash)>>,
    /// Caches in which a path changed before the log had their configuration. This happens to a
    /// node's own caches after a crash.
    unjudged: Mutex<BTreeSet<CacheId>>,
    /// Whether this node has announced that it is leaving.
    is_leaving: AtomicBool,
    /// Whether cluster caches whose name is taken locally get another name. Until then, the local
    /// cache may still free the name.
    is_settled: AtomicBool,
    /// Notified when outbox entries are cleared.
    crossed_out: Condvar,
    /// Serializes updates of local caches from the directory, so that a stale update cannot undo a
    /// newer one.
    adopting: Mutex<()>,
    /// The highest version announced for each owned cache since startup. The directory lags, and if
    /// a version were reused the newer record might not win.
    versions: Mutex<BTreeMap<CacheId, u64>>,
    /// Notified when the directory has a new version of a cache.
    version_shown: Condvar,
    /// Retention of unused paths in caches that set no period.
    default_retention: Duration,
    /// Serializes expiry and pinning, so that a path cannot expire while it is being pinned.
    lifetimes: Mutex<()>,
    pub(crate) unused: Mutex<BTreeMap<(CacheId, Needed), Unused>>,
    /// Access times of paths that were evicted before the access was announced.
    pub(crate) evicted: Mutex<BTreeMap<(CacheId, StorePathHash), u64>>,
}

/// An existing local cache before and after an update from the directory.
type Adopted = (CacheId, Arc<Cache>, Arc<Cache>);

/// Inputs for an [`Announcer`].
pub(crate) struct Parts {
    pub(crate) me: NodeId,
    pub(crate) files: ClusterFiles,
    pub(crate) opening_key: OpeningKey,
    pub(crate) view: DirectoryView,
    pub(crate) members: Arc<Members>,
    pub(crate) keys: PrivateKeys,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) last_copies: Arc<LastCopies>,
    /// Channel to the replica.
    pub(crate) records: mpsc::Sender<Vec<Record>>,
    pub(crate) outbox: Outbox,
    /// Whether this node was a member before: see [`Announcer::settle`].
    pub(crate) is_settled: bool,
    /// `gc.default-retention-period`
    pub(crate) default_retention: Duration,
}

impl Announcer {
    pub(crate) fn new(parts: Parts) -> Announcer {
        Announcer {
            me: parts.me,
            files: parts.files,
            opening_key: parts.opening_key,
            view: parts.view,
            members: parts.members,
            keys: parts.keys,
            replicas: parts.replicas,
            last_copies: parts.last_copies,
            records: parts.records,
            outbox: Mutex::new(parts.outbox),
            untold: Mutex::default(),
            renewing: Mutex::default(),
            unjudged: Mutex::default(),
            is_leaving: AtomicBool::new(false),
            is_settled: AtomicBool::new(parts.is_settled),
            crossed_out: Condvar::new(),
            adopting: Mutex::new(()),
            versions: Mutex::default(),
            version_shown: Condvar::new(),
            default_retention: parts.default_retention,
            lifetimes: Mutex::new(()),
            unused: Mutex::default(),
            evicted: Mutex::default(),
        }
    }

    pub(crate) fn lifetimes(&self) -> MutexGuard<'_, ()> {
        self.lifetimes.lock()
    }

    /// Adds paths to the outbox. Call this before committing them or looking them up. Returns the
    /// paths with no announcement in flight.
    ///
    /// **Errors**: the outbox cannot be written; the paths must not be committed.
    pub(crate) fn note(
        &self,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) -> std::io::Result<Vec<StorePathHash>> {
        let end = self.view.log_end();
        self.last_copies.stay(cache, hashes);
        self.outbox.lock().note(cache, hashes, end)
    }

    /// Whether peers accept this node's records for the cache, which takes write access. True if
    /// the cache is unknown.
    pub(crate) fn is_heeded(&self, cache: CacheId) -> bool {
        let config = self.view.cache(cache);
        config.is_none_or(|config| self.may_found(&config.genesis.name))
    }

    /// Number of paths waiting to be announced.
    pub(crate) fn noted(&self) -> usize {
        let noted = self.outbox.lock().len();
        noted.saturating_sub(self.untold.lock().len())
    }

    /// Number of paths found too long to announce so far.
    pub(crate) fn untold_paths(&self) -> u64 {
        self.untold.lock().len() as u64
    }

    /// Whether the path's record is too long to announce.
    pub(crate) fn is_untold(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.untold.lock().contains(&(cache, *hash))
    }

    /// Whether the path is in the outbox, and so possibly unannounced.
    pub(crate) fn is_noted(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.outbox.lock().contains(cache, hash)
    }

    /// Whether all paths and pins of the cache are waiting to be announced.
    pub(crate) fn is_all_noted(&self, cache: CacheId) -> bool {
        self.outbox.lock().caches().contains(&cache)
    }

    /// Queues and announces paths whose signatures changed. A path with an unannounced push is
    /// announced as a push.
    ///
    /// **Errors**: the outbox cannot be written.
    fn renew(
        &self,
        app: &App,
        (cache, id): (&Cache, CacheId),
        hashes: &[StorePathHash],
    ) -> Result<(), ShareError> {
        let (pushed, renewed): (Vec<_>, Vec<_>) = {
            let (outbox, renewing) = (self.outbox.lock(), self.renewing.lock());
            let is_pushed = |hash: &StorePathHash| {
                outbox.noted_at(id, hash).is_some() && !renewing.contains(&(id, *hash))
            };
            hashes.iter().copied().partition(is_pushed)
        };
        self.note(id, hashes).map_err(ShareError::Outbox)?;
        self.announce_as(&app.store, (cache, id), &pushed, Word::Pushed);
        self.renewing
            .lock()
            .extend(renewed.iter().map(|hash| (id, *hash)));
        self.announce_as(&app.store, (cache, id), &renewed, Word::Renewed);
        Ok(())
    }

    /// Clears the renewal mark of paths that have been announced or pushed.
    fn forget_renewing(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let mut renewing = self.renewing.lock();
        for hash in hashes {
            renewing.remove(&(cache, *hash));
        }
    }

    /// Announces outbox paths after their commit.
    pub(crate) fn announce(
        &self,
        store: &Store,
        local: &Cache,
        cache: CacheId,
        hashes: &[StorePathHash],
    ) {
        self.forget_renewing(cache, hashes);
        self.announce_as(store, (local, cache), hashes, Word::Pushed);
    }

    fn announce_as(
        &self,
        store: &Store,
        (local, cache): (&Cache, CacheId),
        hashes: &[StorePathHash],
        word: Word,
    ) {
        if !local.settings.public && !self.keys.has(cache) {
            tracing::debug!(cache = %local.name, "paths wait for the key of their cache");
            return;
        }
        for group in hashes.chunks(GROUP) {
            let (mut records, mut told) = (Vec::new(), Vec::new());
            for hash in group {
                match self.path_record(store, local, cache, hash) {
                    Ok(Some(mut record)) => {
                        if word == Word::Renewed {
                            record.renews = self.view.renewed(cache, hash);
                        }
                        let tag = NarTag::of(&record.info.nar_hash);
                        let path = Record::Path(record);
                        if !self.can_be_told(local, cache, &path) {
                            if self.untold.lock().insert((cache, *hash)) {
                                let cache = &local.name;
                                tracing::warn!(%hash, %cache, "a path has too many references to be announced");
                            }
                            continue;
                        }
                        self.untold.lock().remove(&(cache, *hash));
                        told.push(*hash);
                        records.extend([Record::Hold(vec![tag]), path]);
                    }
                    // Already deleted: nothing to announce.
                    Ok(None) => self.cross_out(cache, &[*hash]),
                    Err(error) => {
                        tracing::error!(cause = chain(&error), "a path cannot be announced yet");
                    }
                }
            }
            self.say_of(local, cache, records);
            self.replicas.add(cache, &told);
        }
    }

    /// Whether the record fits the length limit, after sealing if the cache is private.
    fn can_be_told(&self, local: &Cache, cache: CacheId, record: &Record) -> bool {
        match record.encode() {
            Err(_) => false,
            // Short records always fit once sealed.
            Ok(encoded) if local.settings.public || encoded.len() < RECORD_LEN_MAX / 2 => true,
            Ok(_) => {
                let sealed = self.keys.seal(cache, std::slice::from_ref(record));
                sealed.is_ok_and(|sealed| sealed.iter().all(|record| record.encode().is_ok()))
            }
        }
    }

    /// Builds the record of a path. `None` if the path is not stored locally.
    pub(crate) fn path_record(
        &self,
        store: &Store,
        local: &Cache,
        cache: CacheId,
        hash: &StorePathHash,
    ) -> Result<Option<PathRecord>, StoreError> {
        let Some(row) = store.path(&local.name, hash)? else {
            return Ok(None);
        };
        let Some(nar) = store.nar(&row.info.nar_hash)? else {
            return Ok(None);
        };
        let Some(manifest) = store.manifest(&row.info.nar_hash)? else {
            return Ok(None);
        };
        Ok(Some(PathRecord {
            cache,
            file_hash: nar.file_hash,
            file_size: nar.file_size,
            manifest: ManifestId::of(&manifest.encode()),
            used_at: UnixTime(store.accessed_at(&row)?),
            renews: Vec::new(),
            info: row.info,
        }))
    }

    /// Announces to the cache's readers that this node holds a NAR.
    pub(crate) fn hold(&self, local: &Cache, cache: CacheId, nar: &NarHash) {
        self.say_of(local, cache, vec![Record::Hold(vec![NarTag::of(nar)])]);
    }

    /// Announces the removal of paths. First waits for their pending announcements, which would
    /// otherwise survive the removal.
    pub(crate) fn removed(&self, cache: CacheId, hashes: &[StorePathHash], reason: DelReason) {
        let is_noted = |outbox: &mut Outbox| {
            let mut told = hashes.iter().filter(|hash| !self.is_untold(cache, hash));
            told.any(|hash| outbox.noted_at(cache, hash).is_some())
        };
        self.crossed_out
            .wait_while_for(&mut self.outbox.lock(), is_noted, WRITE_PATIENCE);
        // Announcements that are still pending must not be sent later.
        self.cross_out(cache, hashes);
        let dots: Vec<_> = hashes
            .iter()
            .flat_map(|hash| self.view.to_remove(cache, hash))
            .collect();
        self.say_gone(&dots, reason);
    }

    /// Announces the removal of these path records.
    pub(crate) fn say_gone(&self, dots: &[Dot], reason: DelReason) {
        for dots in dots.chunks(DOTS_MAX) {
            let dots = dots.to_vec();
            self.say(vec![Record::Del(Del { dots, reason })]);
        }
    }

    /// Announces local token revocations that this node has not announced yet.
    pub(crate) fn say_revoked_tokens(&self, tokens: &TokenBook) {
        let is_said = |mark: &TokenId, at: u64| {
            let revokers = self.view.token_revokers(mark);
            let mut revokers = revokers.into_iter();
            revokers.any(|(node, since)| node == self.me && since.0 >= at)
        };
        let unsaid = tokens.revoked().into_iter();
        let unsaid = unsaid.filter(|(mark, at)| !is_said(mark, *at));
        let unsaid = unsaid.map(|(mark, at)| RevokedToken {
            mark: *mark.as_bytes(),
            at: UnixTime(at),
        });
        for tokens in unsaid.collect::<Vec<_>>().chunks(TAGS_MAX) {
            self.say(vec![Record::RevokedTokens(tokens.to_vec())]);
        }
    }

    pub(crate) fn say_all(&self, records: Vec<Record>) {
        self.say(records);
    }

    /// Publishes records to the cache's readers.
    pub(crate) fn say_of(&self, local: &Cache, cache: CacheId, records: Vec<Record>) {
        if local.settings.public {
            return self.say(records);
        }
        match self.keys.seal(cache, &records) {
            Ok(sealed) => self.say(sealed),
            Err(error) => {
                tracing::error!(
                    cause = chain(&error),
                    "cannot seal records of a private cache"
                );
            }
        }
    }

    fn say(&self, records: Vec<Record>) {
        if !records.is_empty() && self.records.blocking_send(records).is_err() {
            tracing::debug!("the mesh has stopped");
        }
    }

    /// Shares a local cache with the cluster (a private one only with its readers) and announces
    /// all its paths.
    ///
    /// **Errors**: [`ShareError`]; a second attempt finishes the work.
    pub(crate) fn share(&self, app: &App, cache: &Cache) -> Result<CacheId, ShareError> {
        let seed = random();
        let genesis = genesis_of(&cache.name, &seed);
        let id = genesis.cache_id();
        self.files.write_owner_seed(&id, &seed)?;
        if !cache.settings.public {
            self.keys.found(id, &seed)?;
        }
        self.outbox
            .lock()
            .note_all(id)
            .map_err(ShareError::Outbox)?;
        let shared = app.caches.share_as(&cache.name, id)?;
        self.say_founded(&shared, id, genesis, &seed)?;
        self.announce_all(app, id, &shared)?;
        Ok(id)
    }

    /// Announces a cache created by this node and grants its key to the writers.
    fn say_founded(
        &self,
        cache: &Cache,
        id: CacheId,
        genesis: CacheGenesis,
        seed: &[u8; 32],
    ) -> Result<(), ShareError> {
        let config = self.config_of(cache, genesis, 1);
        let owner = Identity::from_seed(*seed);
        let signed = Record::Cache(Signed::new(config.clone(), &owner));
        self.say_of(cache, id, vec![signed]);
        self.give_keys(cache, &config, seed)
    }

    /// Announces again, with all their paths, caches that this node created but that a crash kept
    /// out of the log.
    ///
    /// **Errors**: [`ShareError`]; the next start resumes the work.
    pub(crate) fn found_again(&self, app: &App) -> Result<(), ShareError> {
        for cache in app.caches.snapshot().values() {
            let Some(id) = cache.settings.shared_as else {
                continue;
            };
            let Some(seed) = self.files.owner_seed(&id)? else {
                continue;
            };
            let founded = cache.settings.founded_as.as_ref().unwrap_or(&cache.name);
            let genesis = genesis_of(founded, &seed);
            if self.view.cache(id).is_some() || genesis.cache_id() != id {
                continue;
            }
            tracing::warn!(cache = %cache.name, "cache is missing from the log; announcing it again");
            self.outbox
                .lock()
                .note_all(id)
                .map_err(ShareError::Outbox)?;
            self.say_founded(cache, id, genesis, &seed)?;
        }
        Ok(())
    }

    /// Whether this node may write or create a cache with this name.
    pub(crate) fn may_found(&self, name: &CacheName) -> bool {
        let own = self.members.certificate();
        own.is_some_and(|own| own.value().scopes.may_write(name))
    }

    /// Announces all paths of a cache and clears its outbox entry.
    fn announce_all(&self, app: &App, id: CacheId, cache: &Cache) -> Result<(), ShareError> {
        each_page(app, cache, |page| {
            let hashes: Vec<_> = page.iter().map(|row| *row.info.path.hash()).collect();
            self.renew(app, (cache, id), &hashes)
        })?;
        self.say_pins(app, id, cache)?;
        self.outbox
            .lock()
            .cross_out_all(id)
            .map_err(ShareError::Outbox)
    }

    /// Announces pending outbox entries. Runs at startup and periodically, because the log is not
    /// always writable.
    pub(crate) fn announce_noted(&self, app: &App) -> Result<(), ShareError> {
        let caches = self.outbox.lock().caches();
        for id in caches {
            if let Some(cache) = app.caches.find_shared(&id) {
                match self.owns(&id)? {
                    true => self.announce_all(app, id, &cache)?,
                    false => self.announce_own(app, id, &cache)?,
                }
            }
        }
        let noted = self.outbox.lock().paths();
        for (id, hash) in noted {
            if self.is_untold(id, &hash) {
                self.forget_untold(app, id, &hash)?;
                continue;
            }
            match app.caches.find_shared(&id) {
                Some(cache) if self.is_unsaid(id, &hash) => {
                    self.announce(&app.store, &cache, id, &[hash]);
                }
                Some(_) | None => self.cross_out(id, &[hash]),
            }
        }
        Ok(())
    }

    /// Clears an unannounceable path from the outbox if it is no longer stored.
    fn forget_untold(
        &self,
        app: &App,
        id: CacheId,
        hash: &StorePathHash,
    ) -> Result<(), StoreError> {
        let is_here = match app.caches.find_shared(&id) {
            Some(cache) => app.store.path(&cache.name, hash)?.is_some(),
            None => false,
        };
        if !is_here {
            self.cross_out(id, &[*hash]);
        }
        Ok(())
    }

    /// Whether the path is in the outbox and has not been logged since it was added.
    fn is_unsaid(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let noted_at = self.outbox.lock().noted_at(cache, hash);
        noted_at.is_some_and(|end| self.view.said_at(cache, hash) <= Some(end))
    }

    /// Whether the path has its own outbox entry: it was pushed here and may not be logged yet.
    pub(crate) fn is_noted_by_itself(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        self.outbox.lock().noted_at(cache, hash).is_some() && !self.is_untold(cache, hash)
    }

    /// Whether this node has a live record for the path.
    pub(crate) fn is_said_by_me(&self, cache: CacheId, hash: &StorePathHash) -> bool {
        let dots = self.view.dots(cache, hash);
        dots.iter().any(|dot| dot.node == self.me)
    }

    fn cross_out(&self, cache: CacheId, hashes: &[StorePathHash]) {
        let mut untold = self.untold.lock();
        for hash in hashes {
            untold.remove(&(cache, *hash));
        }
        drop(untold);
        self.forget_renewing(cache, hashes);
        if let Err(error) = self.outbox.lock().cross_out(cache, hashes) {
            tracing::error!(%error, "the outbox cannot be written");
        }
        self.crossed_out.notify_all();
    }

    /// Whether this node created the cache and so may change it.
    ///
    /// **Errors**: a file is damaged.
    pub(crate) fn owns(&self, id: &CacheId) -> Result<bool, ClusterFileError> {
        Ok(self.files.owner_seed(id)?.is_some())
    }

    /// Announces the settings of an owned cache and grants its key to the writers. Waits briefly
    /// for the log, so that a node joining afterwards sees the change.
    ///
    /// **Errors**: [`ShareError::NotOwner`] if another node owns it.
    pub(crate) fn reconfigure(
        &self,
        app: &App,
        cache: &Cache,
        destroyed: bool,
    ) -> Result<(), ShareError> {
        let Some(id) = cache.settings.shared_as else {
            return Ok(());
        };
        let version = self.say_settings(app, id, cache, destroyed)?;
        let is_awaited = |_: &mut _| {
            let shown = self.view.cache(id);
            shown.is_some_and(|config| config.version < version)
        };

        self.version_shown
            .wait_while_for(&mut self.versions.lock(), is_awaited, WRITE_PATIENCE);
        Ok(())
    }

    /// Revokes a cache with the cluster key. Meant for a cache whose creators are all revoked: no
    /// member can change it, yet they may still sign for it. Waits briefly for the log.
    ///
    /// **Errors**: [`ShareError::NotOwner`] if the cache is not orphaned, [`ShareError::Orphaned`]
    /// if this node lacks the cluster key.
    pub(crate) fn end_cache(&self, id: CacheId) -> Result<(), ShareError> {
        if !self.is_orphaned(id) {
            return Err(ShareError::NotOwner);
        }
        let revocation = self.members.sign_revocation(Subject::Cache(id));
        let revocation = revocation.map_err(|_| ShareError::Orphaned)?;
        self.say(vec![Record::Revoke(revocation)]);

        let is_awaited = |_: &mut _| !self.view.is_gone(id);
        self.version_shown
            .wait_while_for(&mut self.versions.lock(), is_awaited, WRITE_PATIENCE);
        Ok(())
    }

    /// Whether all creators of the cache are revoked, so that no member can change it.
    fn is_orphaned(&self, id: CacheId) -> bool {
        let makers = self.view.makers(id);
        // Local revocations may not be in the log yet.
        let revocations = &self.members.view().revocations;
        let is_out = |node: &NodeId| {
            revocations.of(Subject::Node(*node)).is_some() || self.view.is_revoked(*node)
        };
        !makers.is_empty() && makers.iter().all(is_out)
    }

    /// The error for changing a cache that this node does not own.
    pub(crate) fn why_not(&self, id: CacheId) -> ShareError {
        match self.is_orphaned(id) {
            true => ShareError::Orphaned,
            false => ShareError::NotOwner,
        }
    }

    /// Announces the settings of an owned cache and returns their version.
    fn say_settings(
        &self,
        app: &App,
        id: CacheId,
        cache: &Cache,
        destroyed: bool,
    ) -> Result<u64, ShareError> {
        let seed = self.files.owner_seed(&id)?.ok_or(ShareError::NotOwner)?;
        let current = self.shown(id).ok_or(ShareError::Unshown)?;
        let (version, newest) = {
            let mut versions = self.versions.lock();
            let said = versions.get(&id).copied().unwrap_or(0);
            let version = said.max(current.version).saturating_add(1);
            versions.insert(id, version);
            // Read under the lock, so that the higher version has the newer settings.
            (version, app.caches.find_shared(&id))
        };
        let cache = newest.as_deref().unwrap_or(cache);
        let next = CacheConfig {
            destroyed,
            ..self.config_of(cache, current.genesis, version)
        };
        let owner = Identity::from_seed(seed);
        let signed = Record::Cache(Signed::new(next.clone(), &owner));
        self.say_of(cache, id, vec![signed]);
        self.give_keys(cache, &next, &seed)?;
        Ok(version)
    }

    /// The cache's configuration in the directory. Waits briefly in case it was just announced.
    fn shown(&self, id: CacheId) -> Option<CacheConfig> {
        let is_awaited = |_: &mut _| self.view.cache(id).is_none();
        self.version_shown
            .wait_while_for(&mut self.versions.lock(), is_awaited, WRITE_PATIENCE);
        self.view.cache(id)
    }

    /// A cache's settings in their announced form.
    fn config_of(&self, cache: &Cache, genesis: CacheGenesis, version: u64) -> CacheConfig {
        let current = cache.public_key().into_iter();
        let old = cache.settings.old_public_keys.iter().cloned();
        let retention = cache.settings.retention(self.default_retention);
        CacheConfig {
            genesis,
            version,
            public_keys: current.chain(old).collect(),
            priority: cache.settings.priority.cast_unsigned(),
            public: cache.settings.public,
            store_dir: cache.settings.store_dir.clone(),
            retention: retention.map(|period| period.as_secs()),
            destroyed: false,
            keep_references: cache.settings.keep_references,
        }
    }

    /// Announces all paths of a cache once more, because their signatures changed.
    ///
    /// **Errors**: [`ShareError`]; a restart resumes the work.
    pub(crate) fn announce_again(&self, app: &App, cache: &Cache) -> Result<(), ShareError> {
        let Some(id) = cache.settings.shared_as else {
            return Ok(());
        };
        self.outbox
            .lock()
            .note_all(id)
            .map_err(ShareError::Outbox)?;
        self.announce_all(app, id, cache)
    }

    /// Changes the signatures of a cache's paths and renews this node's records for them.
    ///
    /// **Errors**: [`ShareError`]; a restart resumes the work.
    fn sign_anew(
        &self,
        app: &App,
        (id, cache): (CacheId, &Cache),
        change: impl FnOnce(&Publisher) -> Result<u64, StoreError>,
    ) -> Result<(), ShareError> {
        self.outbox
            .lock()
            .note_all(id)
            .map_err(ShareError::Outbox)?;
        match change(&app.publisher)? {
            0 => self
                .outbox
                .lock()
                .cross_out_all(id)
                .map_err(ShareError::Outbox),
            _ => self.announce_own(app, id, cache),
        }
    }

    /// Renews this node's records in a cache and clears the cache's outbox entry. Paths pushed
    /// elsewhere are skipped, because a record implies that its author received the push.
    fn announce_own(&self, app: &App, id: CacheId, cache: &Cache) -> Result<(), ShareError> {
        let mut own = Vec::new();
        each_row(app, cache, |row| {
            let hash = *row.info.path.hash();
            own.extend(self.is_said_by_me(id, &hash).then_some(hash));
            Ok(())
        })?;
        for page in own.chunks(PAGE) {
            self.renew(app, (cache, id), page)?;
        }
        self.outbox
            .lock()
            .cross_out_all(id)
            .map_err(ShareError::Outbox)
    }

    /// Publishes this node's certificate if its log lacks it. Peers then count the node as a
    /// member, even if it had left.
    pub(crate) fn introduce(&self) {
        let Some(certificate) = self.members.certificate() else {
            return;
        };
        if self.is_leaving.load(Ordering::Relaxed) {
            return;
        }
        let is_shown = self.view.member(self.me).as_ref() == Some(certificate.value());
        if !is_shown || self.view.left_at(self.me).is_some() {
            self.say(vec![Record::Member(certificate)]);
        }
    }

    /// Announces that this node is leaving the cluster.
    pub(crate) fn say_leaving(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
        self.say(vec![Record::Left(Left { at: now() })]);
    }

    /// Issues missing grants for owned caches: signing keys to writers, private cache keys to
    /// readers, and both to the holder of the cluster key (see [`escrow`](crate::mesh::escrow)).
    pub(crate) fn grant_to_all(&self, app: &App) -> Result<(), ShareError> {
        for cache in app.caches.snapshot().values() {
            self.grant_all(cache)?;
        }
        Ok(())
    }

    fn grant_all(&self, cache: &Cache) -> Result<(), ShareError> {
        let Some(id) = cache.settings.shared_as else {
            return Ok(());
        };
        let Some(seed) = self.files.owner_seed(&id)? else {
            return Ok(());
        };
        match self.view.cache(id) {
            Some(config) => self.give_keys(cache, &config, &seed),
            // All grants possible at the time were issued when the cache was shared.
            None => Ok(()),
        }
    }

    /// Grants the keys of an owned cache to the nodes entitled to them.
    fn give_keys(
        &self,
        cache: &Cache,
        config: &CacheConfig,
        seed: &[u8; 32],
    ) -> Result<(), ShareError> {
        let id = config.genesis.cache_id();
        let grants = match cache.settings.public {
            true => Vec::new(),
            false => self.keys.grants(&config.genesis, seed)?,
        };
        // Escrow comes first, so that a keeper with an epoch's key has also seen its escrow record.
        self.put_into_escrow(&config.genesis, seed);
        self.say(grants);
        let Some(secret) = &cache.secret else {
            return Ok(());
        };
        let owner = Identity::from_seed(*seed);
        // Grows with every key change. Other changes bump it too and grant the same key again.
        let epoch = u32::try_from(config.version).unwrap_or(u32::MAX);
        let name = &config.genesis.name;
        let writers = self.view.members().into_iter().filter(|member| {
            let may = member.scopes.may_write(name) && member.node != self.me;
            may && !self.keys.is_shut_out(member.node, name)
        });
        let writers = writers.map(|member| (member.node, Ok(member.sealing_key)));
        let genesis = self.members.genesis();
        let heir = genesis.cluster_key;
        for (node, sealing_key) in writers.chain([(heir, SealingKey::of_cluster(&heir))]) {
            if self.view.has_grant(id, node, Right::Sign, epoch) {
                continue;
            }
            let context = SecretContext {
                cluster: genesis.cluster_id(),
                cache: id,
                recipient: node,
            };
            let text = secret.to_text();
            let sealed = sealing_key.and_then(|key| key.seal(&context, text.as_bytes(), random()));
            let Ok(sealed) = sealed else {
                tracing::warn!(%node, "a member's sealing key is invalid");
                continue;
            };
            let grant = Grant {
                cache: id,
                node,
                right: Right::Sign,
                epoch,
                sealed,
            };
            tracing::info!(%node, cache = %cache.name, "granted a cache's signing key");
            self.say(vec![Record::Grant(Signed::new(grant, &owner))]);
        }
        Ok(())
    }

    /// Installs the private cache keys granted to this node. Returns whether they unsealed any
    /// records.
    ///
    /// **Errors**: [`ShareError`]; the next attempt installs the remaining keys.
    pub(crate) fn take_reader_keys(&self) -> Result<bool, ShareError> {
        Ok(!self.keys.take_granted()?.is_empty())
    }

    /// Installs the signing keys granted to this node. Existing paths are signed soon after: see
    /// [`resign`](crate::resign).
    pub(crate) fn take_keys(&self, app: &App) -> Result<(), ShareError> {
        for cache in app.caches.snapshot().values() {
            let Some(id) = cache.settings.shared_as else {
                continue;
            };
            // The grant may date from an earlier membership with other rights.
            let config = self.view.cache(id);
            if !config.is_some_and(|config| self.may_found(&config.genesis.name)) {
                continue;
            }
            // Clients trust only the key named in the cache's configuration.
            let fits = |secret: &SecretKey| Some(secret.public()) == cache.settings.public_key;
            match self.keys_given(id).find(fits) {
                Some(secret)
                    if cache
                        .secret
                        .as_ref()
                        .is_none_or(|old| old.public() != secret.public()) =>
                {
                    app.caches.give_key(&cache.name, secret)?;
                    tracing::info!(cache = %cache.name, "received a cache's signing key");
                }
                Some(_) | None => {}
            }
        }
        Ok(())
    }

    /// The cache's latest signing keys sealed to this node and, if available, to the cluster key.
    fn keys_given(&self, cache: CacheId) -> impl Iterator<Item = SecretKey> {
        let cluster = self.members.view().genesis.cluster_id();
        let own = (self.me, self.opening_key.clone());
        let recipients = std::iter::once(own).chain(self.members.cluster_opening_key());
        recipients.filter_map(move |(recipient, opening_key)| {
            let context = SecretContext {
                cluster,
                cache,
                recipient,
            };
            let sealed = self.view.key_for(cache, recipient)?;
            let text = opening_key.open(&context, &sealed).ok()?;
            std::str::from_utf8(&text).ok()?.parse().ok()
        })
    }

    /// Updates the local caches to match the directory.
    ///
    /// A cache whose name is taken locally gets a permanent distinct name ([`told_apart`]). A cache
    /// that was detached when this node left the cluster is reattached.
    ///
    /// **Errors**: [`ShareError`]; earlier changes remain.
    pub(crate) fn adopt_caches(&self, app: &App) -> Result<(), ShareError> {
        // Take the lock so that no waiter misses the notification between its check and its wait.
        drop(self.versions.lock());
        self.version_shown.notify_all();
        self.destroy_gone(app)?;
        let mut changed = Vec::new();
        let adopted = self.adopt_all(app, &mut changed);
        // Not under the lock: this waits for the log.
        for (id, before, now) in changed {
            self.give_up_keys(app, id, &before, &now)?;
        }
        adopted
    }

    /// Destroys the local side of deleted caches, freeing their names.
    fn destroy_gone(&self, app: &App) -> Result<(), CacheError> {
        let _adopting = self.adopting.lock();
        for cache in app.caches.snapshot().values() {
            if cache
                .settings
                .shared_as
                .is_some_and(|id| self.view.is_gone(id))
            {
                match app.caches.destroy(&cache.name, &app.store) {
                    // The caller that requested the deletion got there first.
                    Err(CacheError::Absent(_)) => {}
                    destroyed => drop(destroyed?),
                }
                app.narinfos.clear();
            }
        }
        Ok(())
    }

    /// Applies the directory's settings to the local caches. Appends the old and new state of each
    /// existing cache to `changed`.
    fn adopt_all(&self, app: &App, changed: &mut Vec<Adopted>) -> Result<(), ShareError> {
        let _adopting = self.adopting.lock();
        for (id, name, config) in self.readable_caches() {
            let known = app.caches.find_shared(&id);
            let is_left_alone = match &known {
                Some(_) => self.owns(&id)?,
                None => !self.knows_names(),
            };
            if is_left_alone {
                continue;
            }
            let (before, now) = match (known, self.left_behind(app, id, &config)?) {
                (None, Some(left)) => {
                    let now = self.bring_back(app, &left, &config)?;
                    (Some(left), Some(now))
                }
                (known, _) => {
                    let now = self.adopt(app, (id, &name), &config)?;
                    (known, now)
                }
            };
            changed.extend(before.zip(now).map(|(before, now)| (id, before, now)));
        }
        Ok(())
    }

    /// The live caches that this node may read, with their cluster-wide names.
    pub(crate) fn readable_caches(&self) -> Vec<(CacheId, CacheName, CacheConfig)> {
        let me = self.members.certificate();
        let Some(me) = me else {
            return Vec::new();
        };
        let mut caches = self.view.caches();
        caches.retain(|(_, _, config)| may_know(&me.value().scopes, &config.genesis.name));
        caches
    }

    /// Whether cache names are reliable enough to persist. A newcomer that has seen only one of
    /// several caches with the same name would give it that name.
    fn knows_names(&self) -> bool {
        self.is_settled.load(Ordering::Relaxed) || self.view.has_caught_up()
    }

    /// From now on a cache of the cluster whose name is taken here is adopted under another one.
    pub(crate) fn settle(&self) {
        self.is_settled.store(true, Ordering::Relaxed);
    }

    /// Returns `None` if every candidate name is taken locally.
    fn adopt(
        &self,
        app: &App,
        (id, name): (CacheId, &CacheName),
        config: &CacheConfig,
    ) -> Result<Option<Arc<Cache>>, ShareError> {
        let is_new = app.caches.find_shared(&id).is_none();
        let founded = &config.genesis.name;
        let others = self.is_settled.load(Ordering::Relaxed);
        let others = others
            .then(|| told_apart(founded, id))
            .into_iter()
            .flatten();
        let adopted = app.caches.adopt(id, (name, others), |here, settings| {
            follow_config(settings, config);
            settings.founded_as = (here != founded).then(|| founded.clone());
        });
        match adopted {
            Ok(cache) => {
                if let Some(founded) = cache.settings.founded_as.as_ref().filter(|_| is_new) {
                    let here = &cache.name;
                    tracing::warn!(cache = %founded, %here, "a cache of the cluster has another name here: its own is taken");
                }
                Ok(Some(cache))
            }
            Err(CacheError::Exists(name)) => {
                tracing::debug!(%name, "the name of a cache of the cluster is taken here");
                Ok(None)
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Finds the local cache that was detached from `id` when this node left, if it can be
    /// reattached. Visibility, store directory and key must be unchanged, except for a key change
    /// that this node can announce as the owner.
    ///
    /// **Errors**: a file is damaged.
    pub(crate) fn left_behind(
        &self,
        app: &App,
        id: CacheId,
        config: &CacheConfig,
    ) -> Result<Option<Arc<Cache>>, ClusterFileError> {
        let cluster = self.members.view().genesis.cluster_id();
        let left = app.caches.find_left(cluster, id);
        if left.is_empty() {
            return Ok(None);
        }
        let owns = self.owns(&id)?;
        let current = config.public_keys.first();
        let fits = |cache: &Arc<Cache>| {
            let settings = &cache.settings;
            let key_fits = match owns {
                // The secret key may be in another local cache that could not be reattached.
                true => current.is_some_and(|key| {
                    cache.public_key().as_ref() == Some(key)
                        || settings.old_public_keys.contains(key)
                }),
                false => {
                    let own = cache.secret.as_ref().map(SecretKey::public);
                    own.is_none() || own.as_ref() == current
                }
            };
            key_fits && settings.public == config.public && settings.store_dir == config.store_dir
        };
        Ok(left.into_iter().find(fits))
    }

    /// Reattaches a detached cache. [`Announcer::finish_coming_back`] reconciles its paths later.
    fn bring_back(
        &self,
        app: &App,
        left: &Cache,
        config: &CacheConfig,
    ) -> Result<Arc<Cache>, ShareError> {
        let owns = self.owns(&config.genesis.cache_id())?;
        let founded = &config.genesis.name;
        let cache = app.caches.come_back(&left.name, |here, settings| {
            if !owns {
                follow_config(settings, config);
            }
            settings.founded_as = (here != founded).then(|| founded.clone());
        })?;
        tracing::info!(cache = %cache.name, "reattached a cache to the cluster");
        app.narinfos.clear();
        Ok(cache)
    }

    /// Reconciles reattached caches once this node has caught up with a member: deletes removed
    /// paths and announces unknown ones.
    ///
    /// **Errors**: [`ShareError`]; the next attempt begins again.
    pub(crate) fn finish_coming_back(&self, app: &App) -> Result<(), ShareError> {
        let snapshot = app.caches.snapshot();
        let back = snapshot.values().filter(|cache| is_coming_back(cache));
        let back: Vec<_> = back
            .filter_map(|cache| Some((cache.settings.shared_as?, cache)))
            .collect();
        if back.is_empty() || !self.view.has_caught_up() {
            return Ok(());
        }
        for (id, cache) in back {
            let Some(config) = self.view.cache(id) else {
                continue;
            };
            let mine = self.config_of(cache, config.genesis.clone(), config.version);
            let is_changed = self.owns(&id)? && mine != config;
            if is_changed {
                // Do not wait: this task is also the one that signals log changes.
                self.say_settings(app, id, cache, false)?;
            }
            self.compare(app, id, cache)?;
            self.say_pins(app, id, cache)?;
            if is_changed {
                self.announce_again(app, cache)?;
            }
            app.caches.finish_coming_back(&cache.name)?;
        }
        Ok(self.tell_holdings(app)?)
    }

    /// Prunes paths known to the cluster, and announces the rest if peers would accept them.
    fn compare(&self, app: &App, id: CacheId, cache: &Cache) -> Result<(), ShareError> {
        let is_heeded = self.is_heeded(id);
        let (mut removed, mut announced) = (0, 0);
        each_page(app, cache, |page| {
            let mut unsaid = Vec::new();
            for row in page {
                let hash = row.info.path.hash();
                if self.view.is_said(id, hash) || self.view.why_removed(id, hash).is_some() {
                    removed += u64::from(self.prune_row(app, id, cache, hash)?);
                } else if is_heeded && is_vouched_for(cache, row) {
                    unsaid.push(*hash);
                }
            }
            if !unsaid.is_empty() {
                announced += unsaid.len();
                self.note(id, &unsaid).map_err(ShareError::Outbox)?;
                self.announce(&app.store, cache, id, &unsaid);
            }
            Ok::<_, ShareError>(())
        })?;
        tracing::info!(cache = %cache.name, removed, announced, "reconciled a reattached cache");
        Ok(())
    }

    /// Removes signatures by keys that the cache no longer has.
    fn give_up_keys(
        &self,
        app: &App,
        id: CacheId,
        before: &Cache,
        cache: &Cache,
    ) -> Result<(), ShareError> {
        let (before, now) = (before.own_keys.keys(), cache.own_keys.keys());
        let gone = before.iter().filter(|key| !now.contains(key));
        let gone: Vec<PublicKey> = gone.cloned().collect();
        if gone.is_empty() {
            return Ok(());
        }
        self.sign_anew(app, (id, cache), |publisher| {
            publisher.drop_signatures(cache, &gone)
        })
    }

    /// Applies a directory change to one local row: deletes it or updates its signatures.
    pub(crate) fn path_changed(&self, app: &App, id: CacheId, hash: &StorePathHash) {
        self.follow_removal(id, hash);
        let is_noted = self.outbox.lock().noted_at(id, hash).is_some();
        if is_noted && !self.is_unsaid(id, hash) {
            self.cross_out(id, &[*hash]);
        }
        if self.is_said_by_me(id, hash) {
            return;
        }
        if let Err(error) = self.prune(app, id, hash) {
            tracing::error!(
                cause = chain(&error),
                "a removed path could not be removed here"
            );
        }
    }

    /// Removes signature renewals whose original records were removed concurrently, since a renewal
    /// is not a new push. Both the remover and the renewal's author do this while the removal is
    /// retained: until all removed records have left their authors' logs and the remover's log is
    /// compacted.
    fn follow_removal(&self, id: CacheId, hash: &StorePathHash) {
        for outlived in self.view.outlived(id, hash) {
            // Removing another node's record requires write access.
            let is_remover =
                outlived.removed_by.contains(&self.me) && self.view.may_write(self.me, id);
            if outlived.dot.node == self.me || is_remover {
                self.say_gone(&[outlived.dot], outlived.reason);
            }
        }
    }

    fn prune(&self, app: &App, id: CacheId, hash: &StorePathHash) -> Result<(), StoreError> {
        match app.caches.find_shared(&id) {
            // The directory may not have the cache's paths yet.
            Some(cache) if is_coming_back(&cache) => Ok(()),
            // This node's records are void. It announces them again after rejoining with a new
            // identity.
            Some(_) if self.view.is_quarantined(self.me) => Ok(()),
            // No writers are known yet, so every path would look removed.
            Some(_) if self.view.cache(id).is_none() => {
                self.unjudged.lock().insert(id);
                Ok(())
            }
            Some(cache) => self.prune_row(app, id, &cache, hash).map(drop),
            None => Ok(()),
        }
    }

    /// Prunes a cache whose paths changed before its configuration was known.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn judge(&self, app: &App, id: CacheId) -> Result<(), StoreError> {
        let is_known = self.view.cache(id).is_some();
        if !is_known || !self.unjudged.lock().remove(&id) {
            return Ok(());
        }
        match app.caches.find_shared(&id) {
            Some(cache) => each_row(app, &cache, |row| self.prune(app, id, row.info.path.hash())),
            None => Ok(()),
        }
    }

    /// Returns whether the row was deleted.
    fn prune_row(
        &self,
        app: &App,
        id: CacheId,
        cache: &Cache,
        hash: &StorePathHash,
    ) -> Result<bool, StoreError> {
        let Some(row) = app.store.path(&cache.name, hash)? else {
            return Ok(false);
        };
        // Checked before locking the outbox, because that lock blocks pushes.
        let is_needed = self.is_needed_yet(app, (id, cache), hash)?;
        // Held until the row is deleted: a push writes the outbox first and then looks up the row.
        let outbox = self.outbox.lock();
        if outbox.contains(id, hash) {
            return Ok(false);
        }
        let said = self.view.path(id, hash);
        let stays = match &said {
            Some(record) => record.info.nar_hash == row.info.nar_hash,
            // Announced but unverified: a key or certificate may not have arrived yet.
            None => self.view.is_said(id, hash),
        };
        if !stays && is_needed {
            drop(outbox);
            match self.note(id, &[*hash]) {
                Ok(_) => self.announce(&app.store, cache, id, &[*hash]),
                Err(error) => tracing::error!(%error, "the outbox cannot be written"),
            }
            return Ok(false);
        }
        if !stays {
            app.store.remove(&cache.name, &[*hash])?;
            app.narinfos.forget(&(cache.id, *hash));
            return Ok(true);
        }
        drop(outbox);
        match said.filter(|record| record.info.signatures != row.info.signatures) {
            Some(record) => app.publisher.follow(cache, &record.info).map(|()| false),
            None => Ok(false),
        }
    }

    /// Whether a path with no live record should be announced again.
    fn is_needed_yet(
        &self,
        app: &App,
        (id, cache): (CacheId, &Cache),
        hash: &StorePathHash,
    ) -> Result<bool, StoreError> {
        if self.view.is_said(id, hash) {
            return Ok(false);
        }
        match self.view.why_removed(id, hash) {
            Some(DelReason::Expired) => self.knows_better(app, (id, cache), hash, Needed::ByUse),
            Some(_) => Ok(false),
            // The reason is no longer known, but no node removes a path that it knows to be pinned.
            None => self.knows_better(app, (id, cache), hash, Needed::ByPins),
        }
    }

    /// Prunes all rows of shared caches. Used when there are too many changes to list.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn prune_all(&self, app: &App) -> Result<(), StoreError> {
        each_shared(app, |id, _, row| self.prune(app, id, row.info.path.hash()))
    }

    /// Paths of shared caches whose NAR has no other announced holder.
    pub(crate) fn sole_holdings(
        &self,
        app: &App,
    ) -> Result<Vec<(CacheId, StorePathHash)>, StoreError> {
        let mut sole = Vec::new();
        each_shared(app, |id, _, row| {
            if self.view.holders(&row.info.nar_hash).is_empty() {
                sole.push((id, *row.info.path.hash()));
            }
            Ok(())
        })?;
        Ok(sole)
    }

    /// Announces changes in the NARs that this node holds, and queues the paths it announced for
    /// replication.
    ///
    /// **Errors**: store errors; earlier changes remain.
    pub(crate) fn tell_holdings(&self, app: &App) -> Result<(), StoreError> {
        // NARs of public caches are announced once, to all members.
        let mut held = BTreeMap::from([(None, BTreeSet::new())]);
        let snapshot = app.caches.snapshot();
        let private = snapshot.values().filter(|cache| !cache.settings.public);
        let private = private.filter_map(|cache| cache.settings.shared_as);
        held.extend(private.map(|id| (Some(id), BTreeSet::new())));
        each_shared(app, |id, cache, row| {
            let hash = row.info.path.hash();
            // Rows of damaged NARs are hidden, and not held.
            if app.store.path(&cache.name, hash)?.is_some() {
                let to = (!cache.settings.public).then_some(id);
                let of_cache = held.entry(to).or_default();
                of_cache.insert(NarTag::of(&row.info.nar_hash));
            }
            if self.is_said_by_me(id, hash) {
                self.replicas.add(id, &[*hash]);
            }
            Ok(())
        })?;
        for (private, held) in held {
            let local = private.map(|id| app.caches.find_shared(&id));
            let records = self.difference(private, &held);
            match (private, local.flatten()) {
                (Some(id), Some(cache)) if self.keys.has(id) => self.say_of(&cache, id, records),
                (Some(_), _) => {}
                (None, _) => self.say(records),
            }
        }
        Ok(())
    }

    /// The records that make the announced holdings match `held`.
    fn difference(&self, private: Option<CacheId>, held: &BTreeSet<NarTag>) -> Vec<Record> {
        let said: BTreeSet<NarTag> = self.view.held_here(private).into_iter().collect();
        let new: Vec<NarTag> = held.difference(&said).copied().collect();
        let gone: Vec<NarTag> = said.difference(held).copied().collect();
        let holds = new.chunks(TAGS_MAX).map(|tags| Record::Hold(tags.to_vec()));
        let releases = gone.chunks(TAGS_MAX);
        let releases = releases.map(|tags| Record::Release(tags.to_vec()));
        holds.chain(releases).collect()
    }
}

/// Runs `work` for every row of every shared cache.
pub(crate) fn each_shared(
    app: &App,
    mut work: impl FnMut(CacheId, &Cache, &PathRow) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    for cache in app.caches.snapshot().values() {
        if let Some(id) = cache.settings.shared_as {
            each_row(app, cache, |row| work(id, cache, row))?;
        }
    }
    Ok(())
}

/// Runs `work` for every row of a cache.
pub(crate) fn each_row(
    app: &App,
    cache: &Cache,
    mut work: impl FnMut(&PathRow) -> Result<(), StoreError>,
) -> Result<(), StoreError> {
    each_page(app, cache, |page| page.iter().try_for_each(&mut work))
}

/// Runs `work` for each page of a cache's rows.
fn each_page<E: From<StoreError>>(
    app: &App,
    cache: &Cache,
    mut work: impl FnMut(&[PathRow]) -> Result<(), E>,
) -> Result<(), E> {
    let mut after = None;
    loop {
        let page = app.store.paths(&cache.name, after, PAGE)?;
        let Some(last) = page.last() else {
            return Ok(());
        };
        after = Some(*last.info.path.hash());
        work(&page)?;
    }
}

/// Whether the cache is reattached but not yet reconciled.
fn is_coming_back(cache: &Cache) -> bool {
    cache.settings.shared_as.is_some() && cache.settings.left.is_some()
}

/// Whether the row is signed by one of the cache's keys.
fn is_vouched_for(cache: &Cache, row: &PathRow) -> bool {
    let fingerprint = row.info.fingerprint(&cache.settings.store_dir);
    let signed = cache.own_keys.verify(&fingerprint, &row.info.signatures);
    signed.is_some()
}

/// Copies the cluster's configuration into the local settings.
fn follow_config(settings: &mut Settings, config: &CacheConfig) {
    settings.public = config.public;
    settings.priority = config.priority.cast_signed();
    settings.store_dir = config.store_dir.clone();
    settings.retention_period = Some(config.retention.unwrap_or(0));
    settings.keep_references = config.keep_references;
    let mut keys = config.public_keys.iter().cloned();
    settings.public_key = keys.next();
    settings.old_public_keys = keys.collect();
}

/// Derives a cache's genesis deterministically from its name and seed.
fn genesis_of(name: &CacheName, seed: &[u8; 32]) -> CacheGenesis {
    let nonce = blake3::derive_key("attic-node nonce of a cache 1", seed);
    CacheGenesis {
        name: name.clone(),
        owner: Identity::from_seed(*seed).node_id(),
        nonce: *nonce.first_chunk().expect("16 of 32 bytes"),
    }
}

/// The reason for announcing a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Word {
    Pushed,
    /// The path's signatures changed.
    Renewed,
}

/// Why a cache was not shared or changed.
#[derive(Debug, Error)]
pub(crate) enum ShareError {
    #[error("another node of the cluster owns this cache: change it there")]
    NotOwner,
    #[error(
        "the node that made this cache is revoked, and no other node can change it: destroy it \
         on the node that holds the cluster's key, and create another"
    )]
    Orphaned,
    /// The cache was made just now, and the log does not have it yet.
    #[error("this cache is not in the log yet")]
    Unshown,
    /// Pins that were set before are not in the log yet.
    #[error("earlier pins are not in the log yet")]
    Pins,
    #[error("write the outbox")]
    Outbox(#[source] std::io::Error),
    #[error(transparent)]
    File(#[from] ClusterFileError),
    #[error(transparent)]
    Keys(#[from] PrivateKeyError),
    #[error(transparent)]
    Cache(#[from] CacheError),
    #[error(transparent)]
    Store(#[from] StoreError),
}

/// Paths announced at a time: about a segment.
pub(crate) const GROUP: usize = 16;
/// How long a removal waits for earlier pushes to reach the log.
const WRITE_PATIENCE: Duration = Duration::from_secs(2);
/// Rows read at a time.
const PAGE: usize = 512;
/// Removed records named in one record.
const DOTS_MAX: usize = 64;
/// NARs, or tokens, named in one record.
const TAGS_MAX: usize = 512;
