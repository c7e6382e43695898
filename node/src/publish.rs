//! Making paths visible: check, sign, commit.
//!
//! The last step of every push, however the NAR arrived. A path is published only if its NAR is
//! stored with exactly the claimed hash and size. Existing signatures are preserved. A signature
//! under a known key's name must verify, because signing next to a forgery would endorse it.
//!
//! Everything here blocks; call it on a blocking thread.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_store::narinfo::Compression;
use attic_store::record::PathRow;
use attic_store::{
    CacheName, Fingerprint, NarHash, NarInfo, PathInfo, PublicKey, SecretKey, Signature, Store,
    StoreError, StorePathHash, TrustedKeys,
};
use parking_lot::{Mutex, MutexGuard};
use thiserror::Error;

use crate::caches::Cache;
use crate::content_path;
use crate::mesh::MeshSlot;
use crate::mesh::announce::GROUP;
use crate::nar_file::{NarFile, NarSuffix};
use crate::narinfo_memory::NarinfoMemory;
use crate::quota::Room;
use crate::sys::clock::unix_now;

/// Publishes into caches.
#[derive(Clone)]
pub(crate) struct Publisher {
    pub(crate) store: Store,
    pub(crate) narinfos: Arc<NarinfoMemory>,
    pub(crate) mesh: Arc<MeshSlot>,
}

/// How a path arrived.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Arrival {
    /// By a narinfo `PUT`. Never replaces different contents, and only merges signatures into
    /// identical contents. Its references must not have been recently evicted.
    Put,
    /// From an upstream, on demand. Like [`Arrival::Put`], but references are fetched only when
    /// requested.
    Pulled,
    /// As part of a batch, in a push session or from the cluster. Replaces different contents.
    Pushed,
}

impl Publisher {
    /// Publishes paths with one commit. Results are in the order of `infos`: `Ok` paths are durable
    /// and visible, failed paths changed nothing. If the batch exceeds the quota, no path is
    /// published.
    ///
    /// The lease that holds the NARs must live until this returns.
    pub(crate) fn publish(
        &self,
        cache: &Cache,
        infos: Vec<PathInfo>,
        arrival: Arrival,
    ) -> Vec<Result<(), PublishError>> {
        let hashes: Vec<_> = infos.iter().map(|info| *info.path.hash()).collect();
        let outcome = cache.life.while_alive(|| {
            let _locks = cache.life.paths.lock(&hashes);
            let rows = self.checked_rows(cache, infos, arrival);
            // Refused paths replace nothing, so they free no quota.
            let new = rows.iter().filter_map(|row| row.as_ref().ok()?.new_info());
            let _room = match self.room(cache, new) {
                Ok(room) => room,
                Err(error) => {
                    let refused = rows
                        .into_iter()
                        .map(|row| Err(row.err().unwrap_or_else(|| error.clone())));
                    return refused.collect::<Vec<_>>();
                }
            };
            self.commit_and_announce(cache, rows, arrival)
        });
        outcome.unwrap_or_else(|| {
            hashes
                .iter()
                .map(|_| Err(PublishError::CacheGone))
                .collect()
        })
    }

    /// Refuses paths that do not all fit below the quota of a cache.
    ///
    /// **Errors**: [`PublishError::Quota`], or store errors.
    pub(crate) fn check_quota(
        &self,
        cache: &Cache,
        infos: &[PathInfo],
    ) -> Result<(), PublishError> {
        self.room(cache, infos).map(drop)
    }

    /// Reserves quota for paths, net of the paths they replace; `None` if no reservation is needed.
    ///
    /// **Errors**: as [`Publisher::check_quota`].
    fn room<'a, 'b>(
        &self,
        cache: &'a Cache,
        infos: impl IntoIterator<Item = &'b PathInfo>,
    ) -> Result<Option<Room<'a>>, PublishError> {
        let Some(quota) = cache.settings.quota else {
            return Ok(None);
        };
        let (mut old, mut new) = (0_u64, 0_u64);
        for info in infos {
            let before = self.store.nar_bytes_of(&cache.name, info.path.hash())?;
            old = old.saturating_add(before);
            new = new.saturating_add(info.nar_size);
        }
        let bytes = new.saturating_sub(old);
        if bytes == 0 {
            return Ok(None);
        }
        let held = || self.store.nar_bytes(&cache.name);
        let room = cache.life.arrivals.admit(bytes, quota, held)?;
        room.map(Some)
            .ok_or_else(|| PublishError::Quota(cache.name.clone(), quota))
    }

    /// NAR bytes left under the cache's quota, if any.
    ///
    /// **Errors**: store errors.
    pub(crate) fn quota_left(&self, cache: &Cache) -> Result<Option<u64>, StoreError> {
        let Some(quota) = cache.settings.quota else {
            return Ok(None);
        };
        let held = self.store.nar_bytes(&cache.name)?;
        Ok(Some(quota.saturating_sub(held)))
    }

    /// Re-announces pushed paths that the cache already has, so a concurrent removal spares them.
    /// Recorded durably on return. Call this before checking that the paths exist: removed paths
    /// are skipped.
    ///
    /// Paths without a valid cache signature are signed again, since the pusher now vouches for
    /// them.
    ///
    /// **Errors**: the cache is gone, or the announcement could not be recorded.
    pub(crate) fn say_again(
        &self,
        cache: &Cache,
        hashes: &[StorePathHash],
    ) -> Result<(), PublishError> {
        let mesh = cache.settings.shared_as.zip(self.mesh.get());
        let Some((id, mesh)) = mesh.filter(|(id, mesh)| mesh.announcer.is_heeded(*id)) else {
            return Ok(());
        };
        self.check_standing(cache)?;
        let outcome = cache.life.while_alive(|| {
            let noted = mesh.announcer.note(id, hashes);
            let noted = noted.map_err(|error| PublishError::Outbox(Arc::new(error)))?;
            for group in noted.chunks(GROUP) {
                if cache.secret.is_some() {
                    let vouch = |info: &mut PathInfo| {
                        if !is_signed(cache, info) {
                            sign(cache, info);
                        }
                    };
                    let signed = self.change_page(cache, group, vouch);
                    signed.map_err(|error| PublishError::Store(Arc::new(error)))?;
                }
                // Ensures a path's records are announced in the order of its rows.
                let _locks = cache.life.paths.lock(group);
                mesh.announcer.announce(&self.store, cache, id, group);
            }
            Ok(())
        });
        outcome.unwrap_or(Err(PublishError::CacheGone))
    }

    /// Re-signs the eligible paths among up to 512 after `after`, and re-announces those pushed
    /// here.
    ///
    /// A path is eligible if another valid key signed it, or if it was pushed here and signed only
    /// with one of the `held` keys. That signature is then dropped, as the cluster no longer trusts
    /// it. Paths that others pushed with a retired key are left alone: they may be why it was
    /// retired.
    ///
    /// **Errors**: store or outbox errors; retrying is safe.
    pub(crate) fn sign_page(
        &self,
        cache: &Cache,
        held: &TrustedKeys,
        after: Option<StorePathHash>,
    ) -> Result<SignedPage, PublishError> {
        let mut signed = SignedPage::default();
        let mesh = cache.settings.shared_as.zip(self.mesh.get());
        let (Some((id, mesh)), Some(secret)) = (mesh, &cache.secret) else {
            return Ok(signed);
        };
        let rows = self.store.paths(&cache.name, after, SIGN_PAGE)?;
        signed.last = rows.last().map(|row| *row.info.path.hash());
        let store_dir = &cache.settings.store_dir;
        let current = TrustedKeys::new([secret.public()]);
        let in_force = cache.own_keys.keys();
        let given_up = held.keys().iter().filter(|key| !in_force.contains(key));
        let given_up: Vec<PublicKey> = given_up.cloned().collect();
        let is_by = |keys: &TrustedKeys, info: &PathInfo| {
            let fingerprint = info.fingerprint(store_dir);
            keys.verify(&fingerprint, &info.signatures).is_some()
        };
        let (mut others, mut own) = (Vec::new(), BTreeMap::new());
        for row in rows.into_iter().filter(|row| !is_by(&current, &row.info)) {
            let hash = *row.info.path.hash();
            let is_believed = is_signed(cache, &row.info);
            if !is_believed && !is_by(held, &row.info) {
                continue;
            }
            let Some(said) = mesh.view.said_here(id, &hash) else {
                match is_believed {
                    true => others.push(hash),
                    false => signed.undecided |= mesh.announcer.is_noted_by_itself(id, &hash),
                }
                continue;
            };
            // The row's contents may differ from the version pushed here.
            let said = said.info.fingerprint(store_dir);
            if is_believed || row.info.fingerprint(store_dir) == said {
                own.insert(hash, said);
            }
        }
        let sign_other = |info: &mut PathInfo| {
            if is_signed(cache, info) {
                sign(cache, info);
            }
        };
        let sign_own = |info: &mut PathInfo| {
            let fingerprint = info.fingerprint(store_dir);
            let is_said = own.get(info.path.hash()) == Some(&fingerprint);
            if is_signed(cache, info) || (is_said && is_by(held, info)) {
                *info = without_signatures(cache, info, &given_up);
                sign(cache, info);
            }
        };
        let work = || -> Result<(), PublishError> {
            self.change_page(cache, &others, sign_other)?;
            let own: Vec<StorePathHash> = own.keys().copied().collect();
            if !mesh.announcer.is_heeded(id) {
                return Ok(());
            }
            let noted = mesh.announcer.note(id, &own);
            noted.map_err(|error| PublishError::Outbox(Arc::new(error)))?;
            for group in own.chunks(GROUP) {
                self.change_page(cache, group, sign_own)?;
                let _locks = cache.life.paths.lock(group);
                mesh.announcer.announce(&self.store, cache, id, group);
            }
            Ok(())
        };
        cache.life.while_alive(work).unwrap_or(Ok(()))?;
        Ok(signed)
    }

    /// Stores a path that a peer published, with its signatures. Ignores the quota, which applies
    /// on the node pushed to. True if the path is new here.
    ///
    /// **Errors**: as [`Publisher::publish`].
    pub(crate) fn keep(&self, cache: &Cache, info: PathInfo) -> Result<bool, PublishError> {
        let hash = *info.path.hash();
        let outcome = cache.life.while_alive(|| {
            let _locks = cache.life.paths.lock(&[hash]);
            let row = self.checked_row(cache, info, Arrival::Pushed)?.new_row();
            let is_new = row.is_some();
            let mut results = self.commit(cache, vec![Ok(row)], Arrival::Pushed);
            results.pop().unwrap_or(Ok(())).map(|()| is_new)
        });
        outcome.unwrap_or(Err(PublishError::CacheGone))
    }

    /// Replaces a replica's signatures with those in the cluster's record. Any others were dropped,
    /// or came from an older record.
    ///
    /// Does nothing if the contents differ, or if no valid cache signature would remain.
    ///
    /// **Errors**: store errors.
    pub(crate) fn follow(&self, cache: &Cache, said: &PathInfo) -> Result<(), StoreError> {
        let store_dir = &cache.settings.store_dir;
        let fingerprint = said.fingerprint(store_dir);
        let follow = |info: &mut PathInfo| {
            let mut followed = info.clone();
            followed.signatures = said.signatures.clone();
            sign(cache, &mut followed);
            let followed = sorted(followed);
            let is_same = info.fingerprint(store_dir).as_ref() == fingerprint.as_ref();
            if is_same && is_signed(cache, &followed) && check_signatures(cache, &followed).is_ok()
            {
                *info = followed;
            }
        };
        let change = || self.change_page(cache, &[*said.path.hash()], follow);
        cache.life.while_alive(change).unwrap_or(Ok(0)).map(|_| ())
    }

    /// Checks that a narinfo sent by `PUT` describes a body that was uploaded to this cache, or a
    /// NAR that the cache holds already.
    ///
    /// Knowing the hash of a NAR pushed to another cache is not enough. A NAR `brought` for this
    /// path from the cluster or an upstream counts as held.
    pub(crate) fn check_upload(
        &self,
        cache: &Cache,
        narinfo: &NarInfo,
        brought: Option<NarHash>,
    ) -> Result<(), PublishError> {
        let wrong = |field| Err(PublishError::Mismatch(field));
        // A client may re-upload a narinfo served here, whose URL has a query.
        let path = narinfo.url.split('?').next();
        let file = path.and_then(|path| path.strip_prefix("nar/"));
        let file = file.and_then(NarFile::parse);
        let file = file.ok_or(PublishError::Mismatch("URL"))?;
        if !fits(narinfo.compression, file.suffix) {
            return wrong("Compression");
        }
        let body = self
            .uploaded_body(cache, narinfo, &file, brought)?
            .ok_or(PublishError::NarAbsent)?;
        if body.nar_hash != narinfo.info.nar_hash {
            return wrong("NarHash");
        }
        if narinfo
            .file_hash
            .is_some_and(|hash| *hash.as_bytes() != body.hash)
        {
            return wrong("FileHash");
        }
        if narinfo.file_size.is_some_and(|size| size != body.len) {
            return wrong("FileSize");
        }
        Ok(())
    }

    /// Adds the cache's signature to all its paths, a page at a time. Returns how many it signed.
    ///
    /// **Errors**: store errors; earlier pages stay signed, and retrying is safe.
    pub(crate) fn sign_all(&self, cache: &Cache) -> Result<u64, StoreError> {
        if cache.secret.is_none() {
            return Ok(0);
        }
        self.for_each_page(cache, |hashes| {
            self.change_page(cache, hashes, |info| sign(cache, info))
        })
    }

    /// Runs `work` on each page of a cache's paths and sums the results.
    fn for_each_page(
        &self,
        cache: &Cache,
        work: impl Fn(&[StorePathHash]) -> Result<u64, StoreError>,
    ) -> Result<u64, StoreError> {
        let (mut changed, mut after) = (0, None);
        loop {
            let page = self.store.paths(&cache.name, after, SIGN_PAGE)?;
            let Some(last) = page.last() else {
                return Ok(changed);
            };
            after = Some(*last.info.path.hash());
            let hashes: Vec<_> = page.iter().map(|row| *row.info.path.hash()).collect();
            let outcome = cache.life.while_alive(|| work(&hashes));
            changed += outcome.unwrap_or(Ok(0))?;
        }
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
        self.for_each_page(cache, |hashes| {
            self.change_page(cache, hashes, |info| {
                let rest = without_signatures(cache, info, old);
                if is_signed(cache, &rest) {
                    *info = rest;
                }
            })
        })
    }

    /// Applies `change` to paths of a cache with one commit; returns how many it changed.
    fn change_page(
        &self,
        cache: &Cache,
        hashes: &[StorePathHash],
        change: impl Fn(&mut PathInfo),
    ) -> Result<u64, StoreError> {
        let _locks = cache.life.paths.lock(hashes);
        let mut rows = Vec::new();
        for hash in hashes {
            // Read again under the lock: it may have changed or gone since the page was read.
            let Some(mut row) = self.store.path(&cache.name, hash)? else {
                continue;
            };
            let before = row.info.clone();
            change(&mut row.info);
            if row.info != before {
                rows.push(row);
            }
        }
        let count = rows.len() as u64;
        self.store.publish(rows)?;
        hashes
            .iter()
            .for_each(|hash| self.narinfos.forget(&(cache.id, *hash)));
        Ok(count)
    }

    fn checked_rows(
        &self,
        cache: &Cache,
        infos: Vec<PathInfo>,
        arrival: Arrival,
    ) -> Vec<Result<Checked, PublishError>> {
        let mut seen = BTreeSet::new();
        let check = |info: PathInfo| {
            if !seen.insert(*info.path.hash()) {
                return Err(PublishError::Duplicate);
            }
            self.checked_row(cache, info, arrival)
        };
        infos.into_iter().map(check).collect()
    }

    fn checked_row(
        &self,
        cache: &Cache,
        info: PathInfo,
        arrival: Arrival,
    ) -> Result<Checked, PublishError> {
        let nar = self
            .store
            .nar(&info.nar_hash)?
            .ok_or(PublishError::NarAbsent)?;
        if nar.nar_size != info.nar_size {
            return Err(PublishError::Mismatch("NarSize"));
        }
        let mut info = sorted(info);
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
        self.check_standing(cache)?;
        match &cache.secret {
            Some(_) => sign(cache, &mut merged),
            // Without the key, the path must already be signed by a node that has it.
            None if is_signed(cache, &merged) => {}
            None => return Err(PublishError::NoKey(cache.name.clone())),
        }
        if merged.signatures.len() > SIGNATURES_MAX {
            return Err(PublishError::TooManySignatures(merged.signatures.len()));
        }
        if let Some(row) = old.filter(|row| row.info == merged) {
            return Ok(Checked::Same(row));
        }
        let (cache, published_at) = (cache.name.clone(), unix_now());
        Ok(Checked::New(PathRow {
            cache,
            info: merged,
            published_at,
        }))
    }

    /// Refuses writes to a shared cache if the cluster would ignore this node's records.
    ///
    /// **Errors**: [`PublishError::Out`].
    fn check_standing(&self, cache: &Cache) -> Result<(), PublishError> {
        let mesh = cache.settings.shared_as.and_then(|_| self.mesh.get());
        match mesh.and_then(|mesh| mesh.why_out()) {
            Some(why) => Err(PublishError::Out(why)),
            None => Ok(()),
        }
    }

    /// Commits and announces the rows that passed.
    fn commit_and_announce(
        &self,
        cache: &Cache,
        checked: Vec<Result<Checked, PublishError>>,
        arrival: Arrival,
    ) -> Vec<Result<(), PublishError>> {
        let checked = checked.into_iter();
        let mesh = cache.settings.shared_as.zip(self.mesh.get());
        let Some((id, mesh)) = mesh else {
            let rows = checked.map(|row| row.map(Checked::new_row)).collect();
            return self.commit(cache, rows, arrival);
        };
        // Unchanged rows are re-announced and also rewritten: until they are in the outbox, a
        // peer's removal may delete them.
        let checked: Vec<_> = match mesh.announcer.is_heeded(id) {
            true => checked.map(|row| row.map(Checked::row)).collect(),
            false => checked.map(|row| row.map(Checked::new_row)).collect(),
        };
        let rows = checked.iter().flatten().flatten();
        let hashes: Vec<_> = rows.map(|row| *row.info.path.hash()).collect();
        if let Err(error) = mesh.announcer.note(id, &hashes) {
            let error = Arc::new(error);
            let refuse = |row: Result<Option<PathRow>, PublishError>| match row? {
                None => Ok(()),
                Some(_) => Err(PublishError::Outbox(Arc::clone(&error))),
            };
            return checked.into_iter().map(refuse).collect();
        }
        let results = self.commit(cache, checked, arrival);
        mesh.announcer.announce(&self.store, cache, id, &hashes);
        results
    }

    /// Commits the rows that passed; a failing store fails all of them.
    fn commit(
        &self,
        cache: &Cache,
        checked: Vec<Result<Option<PathRow>, PublishError>>,
        arrival: Arrival,
    ) -> Vec<Result<(), PublishError>> {
        let rows: Vec<_> = checked.iter().flatten().flatten().cloned().collect();
        let keys: Vec<_> = rows
            .iter()
            .map(|row| (cache.id, *row.info.path.hash()))
            .collect();
        let committed = match arrival {
            _ if rows.is_empty() => Ok(()),
            Arrival::Put => {
                let is_elsewhere = |hash: &StorePathHash| self.is_elsewhere(cache, hash);
                self.store.publish_with_references(rows, is_elsewhere)
            }
            Arrival::Pulled | Arrival::Pushed => self.store.publish(rows),
        };
        keys.iter().for_each(|key| self.narinfos.forget(key));
        let failed = committed.map_err(Arc::new);
        let outcome = |row: Result<Option<PathRow>, PublishError>| match row? {
            None => Ok(()),
            Some(_) => failed.clone().map_err(PublishError::Commit),
        };
        checked.into_iter().map(outcome).collect()
    }

    /// Whether another node of the cluster holds a path that is not here.
    fn is_elsewhere(&self, cache: &Cache, hash: &StorePathHash) -> bool {
        let shared = cache.settings.shared_as.zip(self.mesh.get());
        shared.is_some_and(|(id, mesh)| {
            let record = mesh.view.path(id, hash);
            record.is_some_and(|record| !mesh.view.holders(&record.info.nar_hash).is_empty())
        })
    }

    /// Resolves a narinfo's URL to an upload to this cache, or to the canonical name of a NAR this
    /// cache has.
    fn uploaded_body(
        &self,
        cache: &Cache,
        narinfo: &NarInfo,
        file: &NarFile,
        brought: Option<NarHash>,
    ) -> Result<Option<Body>, StoreError> {
        if let Some(upload) = self.store.upload_name(&cache.name, &file.to_string())? {
            let (nar_hash, hash) = (upload.nar_hash, *upload.body_hash.as_bytes());
            return Ok(Some(Body {
                nar_hash,
                hash,
                len: upload.body_len,
            }));
        }
        let nar_hash = NarHash::from_bytes(file.hash);
        let known = self.store.path(&cache.name, narinfo.info.path.hash())?;
        let known = known.map(|row| row.info.nar_hash);
        if known.or(brought) != Some(nar_hash) {
            return Ok(None);
        }
        let Some(nar) = self.store.nar(&nar_hash)? else {
            return Ok(None);
        };
        Ok(match file.suffix {
            NarSuffix::Zstd => Some(Body {
                nar_hash,
                hash: *nar.file_hash.as_bytes(),
                len: nar.file_size,
            }),
            NarSuffix::Plain => Some(Body {
                nar_hash,
                hash: file.hash,
                len: nar.nar_size,
            }),
            NarSuffix::Xz | NarSuffix::Bzip2 | NarSuffix::Br => None,
        })
    }
}

/// The result of [`Publisher::sign_page`].
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SignedPage {
    /// The page's last path; `None` if it was empty.
    pub(crate) last: Option<StorePathHash>,
    /// Whether a path may have been pushed here, but its record is not in the log yet.
    pub(crate) undecided: bool,
}

/// The row of a path that passed.
enum Checked {
    /// To be written.
    New(PathRow),
    /// Unchanged.
    Same(PathRow),
}

impl Checked {
    fn new_row(self) -> Option<PathRow> {
        match self {
            Checked::New(row) => Some(row),
            Checked::Same(_) => None,
        }
    }

    fn row(self) -> Option<PathRow> {
        match self {
            Checked::New(row) | Checked::Same(row) => Some(row),
        }
    }

    fn new_info(&self) -> Option<&PathInfo> {
        match self {
            Checked::New(row) => Some(&row.info),
            Checked::Same(_) => None,
        }
    }
}

/// Bytes that a client sent or may fetch under a file name.
struct Body {
    nar_hash: NarHash,
    hash: [u8; 32],
    len: u64,
}

/// Whether a file of this name can be compressed like this. Nix has no ending for gzip.
fn fits(compression: Compression, suffix: NarSuffix) -> bool {
    match compression {
        Compression::None | Compression::Gzip => suffix == NarSuffix::Plain,
        Compression::Zstd => suffix == NarSuffix::Zstd,
        Compression::Xz => suffix == NarSuffix::Xz,
        Compression::Bzip2 => suffix == NarSuffix::Bzip2,
        Compression::Br => suffix == NarSuffix::Br,
    }
}

/// Whether a remote path may be served: a narinfo that would not be published must not be shown
/// either.
pub(crate) fn may_show(cache: &Cache, info: &PathInfo) -> bool {
    content_path::is_consistent(info, &cache.settings.store_dir)
        && check_signatures(cache, info).is_ok()
}

/// Refuses forged signatures, and a path without one that the cache demands.
fn check_signatures(cache: &Cache, info: &PathInfo) -> Result<(), PublishError> {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    if let Some(wrong) = (info.signatures.iter()).find(|it| is_namesake(cache, &fingerprint, it)) {
        return Err(PublishError::BadSignature(wrong.key_name().to_owned()));
    }
    let required = &cache.required_keys;
    if !required.keys().is_empty() && required.verify(&fingerprint, &info.signatures).is_none() {
        return Err(PublishError::Unsigned);
    }
    Ok(())
}

/// Removes signatures that have a known key's name but do not verify with it.
///
/// Attic names keys after caches, so another server's `ci` cache has a different key of the same
/// name.
pub(crate) fn drop_namesakes(cache: &Cache, info: &mut PathInfo) {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    let is_namesake = |signature: &Signature| is_namesake(cache, &fingerprint, signature);
    info.signatures.retain(|signature| !is_namesake(signature));
}

/// Whether a signature has the name of a known key, but no key of that name verifies it.
fn is_namesake(cache: &Cache, fingerprint: &Fingerprint, signature: &Signature) -> bool {
    let keys = cache.known_keys.keys().iter();
    let mut named = keys
        .filter(|key| key.name() == signature.key_name())
        .peekable();
    named.peek().is_some() && !named.any(|key| key.verify(fingerprint.as_ref(), signature))
}

/// Combines an incoming path with the stored version.
fn merge(
    cache: &Cache,
    old: &PathInfo,
    new: PathInfo,
    arrival: Arrival,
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
        Arrival::Put | Arrival::Pulled => Err(PublishError::Differs),
        // The old signatures do not cover the new contents.
        Arrival::Pushed => Ok(new),
    }
}

/// Sorts and deduplicates the signatures.
fn sorted(mut info: PathInfo) -> PathInfo {
    let signatures = std::mem::take(&mut info.signatures);
    signatures
        .into_iter()
        .for_each(|signature| info.add_signature(signature));
    info
}

/// A copy of `info` without the signatures of `keys`.
fn without_signatures(cache: &Cache, info: &PathInfo, keys: &[PublicKey]) -> PathInfo {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    let is_theirs = |signature: &Signature| {
        let mut named = keys.iter().filter(|key| key.name() == signature.key_name());
        named.any(|key| key.verify(fingerprint.as_ref(), signature))
    };
    let mut rest = info.clone();
    rest.signatures.retain(|signature| !is_theirs(signature));
    rest
}

/// Signs a path with every valid cache secret this node holds, if any.
fn sign(cache: &Cache, info: &mut PathInfo) {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    for secret in cache.secrets() {
        info.add_signature(secret.sign(fingerprint.as_ref()));
    }
}

/// Adds this node's signatures to a cluster path, whose original signer may have been offline since
/// a key rotation. Paths without a valid cache signature are unchanged.
pub(crate) fn vouched(cache: &Cache, mut info: PathInfo) -> PathInfo {
    let own = cache.secret.as_ref().map(SecretKey::public);
    // If the cache has a newer key that has not arrived yet, the local key may be retired.
    let is_in_force = own.is_some() && own == cache.public_key();
    if is_in_force && is_signed(cache, &info) {
        sign(cache, &mut info);
    }
    info
}

/// Whether a key of the cache itself, old or new, vouches for a path.
pub(crate) fn is_signed(cache: &Cache, info: &PathInfo) -> bool {
    let fingerprint = info.fingerprint(&cache.settings.store_dir);
    cache
        .own_keys
        .verify(&fingerprint, &info.signatures)
        .is_some()
}

/// Locks on paths: striped, so that a batch takes a handful of them at once.
pub(crate) struct PathLocks {
    stripes: [Mutex<()>; STRIPES],
}

impl Default for PathLocks {
    fn default() -> PathLocks {
        PathLocks {
            stripes: std::array::from_fn(|_| Mutex::new(())),
        }
    }
}

impl PathLocks {
    /// Locks all of `paths`. Stripes are taken in order, so that two batches cannot deadlock.
    pub(crate) fn lock(&self, paths: &[StorePathHash]) -> Vec<MutexGuard<'_, ()>> {
        let stripe = |path: &StorePathHash| usize::from(path.as_bytes()[0]) % STRIPES;
        let stripes: BTreeSet<usize> = paths.iter().map(stripe).collect();
        let lock = |stripe: usize| self.stripes[stripe].lock();
        stripes.into_iter().map(lock).collect()
    }
}

const STRIPES: usize = 64;
/// Paths signed again per commit.
const SIGN_PAGE: usize = 512;
/// Most signatures a path may gather.
const SIGNATURES_MAX: usize = 64;

/// Why a path is not published.
#[derive(Clone, Debug, Error)]
pub(crate) enum PublishError {
    /// The NAR was not uploaded, or is damaged.
    #[error("its NAR was not uploaded")]
    NarAbsent,
    /// A field contradicts the path or the bytes that were uploaded.
    #[error("{0} does not match the path and its NAR")]
    Mismatch(&'static str),
    /// A signature under a known key's name does not verify.
    #[error("signature of {0} is not valid")]
    BadSignature(String),
    /// The cache demands a signature that is not there.
    #[error("it has no signature that this cache requires")]
    Unsigned,
    /// This node lacks the cache's key, and the path has no cache signature.
    #[error(
        "this node does not have the key of cache {0}: its ticket does not let it write there, or the key \
         has not come yet"
    )]
    NoKey(CacheName),
    /// This node is out of the cluster that has the cache.
    #[error("{0}")]
    Out(&'static str),
    /// This node lacks the cache's key, and a key holder refused to sign.
    #[error("{0}")]
    NotSigned(String),
    /// This node lacks the cache's key, and no key holder can sign right now.
    #[error("{0}")]
    NotNow(String),
    #[error("{0} signatures are too many")]
    TooManySignatures(usize),
    /// The path is in the cache with other contents.
    #[error("the cache holds this path with other contents")]
    Differs,
    /// The same path twice in one batch.
    #[error("it is listed twice")]
    Duplicate,
    /// The cache's quota would be exceeded.
    #[error("no space below the quota of cache {0} on this node, {1} bytes")]
    Quota(CacheName, u64),
    /// The cache was destroyed meanwhile.
    #[error("the cache does not exist any more")]
    CacheGone,
    /// The pending announcement could not be recorded.
    #[error("write the outbox")]
    Outbox(#[source] Arc<std::io::Error>),
    /// The pusher could not be recorded.
    #[error("record who pushed it")]
    Pushers(#[source] Arc<std::io::Error>),
    /// The store failed while checking.
    #[error(transparent)]
    Store(Arc<StoreError>),
    /// The store failed to commit the batch.
    #[error(transparent)]
    Commit(Arc<StoreError>),
}

impl PublishError {
    /// Whether the error is transient, so a retry may succeed.
    pub(crate) fn is_passing(&self) -> bool {
        matches!(
            self,
            PublishError::Store(_) | PublishError::Commit(_) | PublishError::NotNow(_)
        )
    }
}

impl From<StoreError> for PublishError {
    fn from(error: StoreError) -> PublishError {
        PublishError::Store(Arc::new(error))
    }
}
