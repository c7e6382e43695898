//! The binary caches of a node: their settings, their signing keys, and changes to both.
//!
//! After a key rotation the *old* key stays valid, and its secret still signs new paths. `settings.retiring` may give
//! it an expiry date. Once that has passed, the key is *retired*: it moves to `ended_keys`, which no cache accepts
//! again, and its signatures are removed.
//!
//! A cache exists when its settings file exists. Readers see an immutable snapshot and never wait. Changes go through
//! one writer, block on the disk, and are saved before they are visible, unless they come from the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::{fs, io};

use attic_p2p::directory::fallback_names;
use attic_p2p::ids::{CacheId, ClusterId};
use attic_store::{CacheName, PublicKey, SecretKey, Store};
use data_encoding::HEXLOWER;
use parking_lot::{Mutex, MutexGuard, RwLock};

use crate::api::{CachePatch, CacheView};
use crate::caches::cache::{SigningSecrets, successor};
use crate::caches::ended_keys::{EndedKey, EndedKeys};
use crate::caches::private_history::PrivatePathHistory;
use crate::caches::settings::{CacheSettings, KEYS_MAX, KeyRetirement};
use crate::config::data_dir::DataDir;
use crate::sys::clock::unix_now;
use crate::sys::file::{FileError, FileSecrecy, read_secret, remove_file, replace_file};
use crate::sys::random::random;

pub(crate) use self::cache::{Cache, SharedCache};
pub use self::error::CacheError;
pub(crate) mod announce;
pub(crate) mod announced_nar;
pub(crate) mod audience;
pub(crate) mod blob;
pub(crate) mod build_trace;
mod cache;
pub(crate) mod content_path;
pub(crate) mod contents;
mod conversions;
pub(crate) mod debug_link;
mod ended_keys;
mod error;
pub(crate) mod nar_file;
pub(crate) mod narinfo_memory;
mod old_secrets;
pub(crate) mod path_locks;
pub(crate) mod privacy;
mod private_caches;
pub(crate) mod private_history;
pub(crate) mod publish;
pub(crate) mod publish_error;
pub(crate) mod push;
pub(crate) mod quota;
pub(crate) mod removals;
pub(crate) mod rows;
pub(crate) mod samples;
pub(crate) mod settings;
mod settings_files;
mod sharing;
pub(crate) mod signatures;
pub(crate) mod upload_check;

/// All caches of this node, by name. `LocalNode` has the only instance, and shares it behind an `Arc`.
pub(crate) struct CacheRegistry {
    dir: DataDir,
    snapshot: RwLock<Arc<CachesByName>>,
    pub(crate) ended_keys: EndedKeys,
    pub(crate) private_history: PrivatePathHistory,
    /// Held while writing files and replacing the snapshot.
    writer: Mutex<()>,
    /// The shared caches whose settings have changed in memory, and are not written to their files yet.
    unsaved: Mutex<BTreeSet<CacheId>>,
    next_serial: AtomicU32,
    generation: AtomicU64,
}

pub(crate) type CachesByName = BTreeMap<Box<str>, Arc<Cache>>;

type LockedSettingsDraft<'a> = (MutexGuard<'a, ()>, Arc<Cache>, CacheSettings);
type ChangeResult = Result<Arc<Cache>, CacheError>;

impl CacheRegistry {
    /// Reads all settings and keys below `dir`.
    ///
    /// **Errors**: an unreadable cache or stray settings file. Refusing to start is better than dropping a cache.
    pub(crate) fn load(dir: DataDir) -> Result<Self, CacheError> {
        let caches = Self {
            snapshot: RwLock::default(),
            ended_keys: EndedKeys::load(&dir)?,
            private_history: PrivatePathHistory::load(&dir)?,
            writer: Mutex::default(),
            unsaved: Mutex::default(),
            next_serial: AtomicU32::new(0),
            generation: AtomicU64::new(0),
            dir,
        };
        for name in caches.names_on_disk()? {
            let (settings, secret) = caches.read(&name)?;
            let secrets = (secret, caches.read_old_secrets(&name));
            caches.insert(caches.new_cache(&name, settings, secrets));
        }
        Ok(caches)
    }

    pub(crate) fn snapshot(&self) -> Arc<CachesByName> {
        Arc::clone(&self.snapshot.read())
    }

    /// Returns a counter that grows with every change of a cache.
    pub(crate) fn generation(&self) -> u64 {
        self.generation.load(Ordering::Acquire)
    }

    pub(crate) fn view_with_ended_keys(&self, cache: &Cache) -> CacheView {
        let ended = self.ended_keys.for_cache(&cache.name);
        CacheView {
            ended_keys: ended.iter().map(PublicKey::to_string).collect(),
            ..cache.view()
        }
    }

    /// Refuses a key that was retired in any cache, or whose end date has passed.
    pub(crate) fn refuse_ended(&self, key: &PublicKey) -> Result<(), CacheError> {
        let mut ended = self.ended_keys.all();
        for cache in self.snapshot().values() {
            for key in cache.settings.expired_keys(unix_now()) {
                let cache = cache.name.clone();
                ended.push(EndedKey { cache, key });
            }
        }
        for EndedKey { cache, key: old } in ended {
            if old.as_bytes() == key.as_bytes() {
                let key = old.name().to_owned();
                return Err(CacheError::EndedKey { key, cache });
            }
        }
        Ok(())
    }

    pub(crate) fn find(&self, name: &str) -> Option<Arc<Cache>> {
        self.snapshot.read().get(name).cloned()
    }

    /// Creates a cache that signs with `secret` or a fresh key. After an error there is no cache.
    pub(crate) fn create(
        &self,
        name: &CacheName,
        patch: &CachePatch,
        secret: Option<SecretKey>,
    ) -> ChangeResult {
        let _writer = self.writer.lock();
        if RESERVED.contains(&name.as_str()) {
            return Err(CacheError::Reserved(name.clone()));
        }
        if self.find(name.as_str()).is_some() {
            return Err(CacheError::Exists(name.clone()));
        }
        if let Some(other) = self.find_case_collision(name) {
            let name = name.clone();
            return Err(CacheError::SameFiles { name, other });
        }
        let settings = CacheSettings::default().patched(patch)?;
        let secret = match secret {
            Some(secret) => secret,
            // A key without settings is left by an interrupted creation, or placed by the operator.
            None => match read_secret(&self.dir.cache_key(name)) {
                Err(error) if error.is_not_found() => generate_key(name)?,
                text => parse_key(name, &text?)?,
            },
        };
        self.refuse_ended(&secret.public())?;
        self.write_key(name, &secret)?;
        self.write_settings(name, &settings)?;
        Ok(self.insert(self.new_cache(name, settings, (Some(secret), Vec::new()))))
    }

    /// Changes the settings that `patch` names. If that makes the cache private, its paths are recorded as private.
    ///
    /// **Errors**: an invalid setting, a new store directory for a cache that has paths, or a file error.
    pub(crate) fn patch(
        &self,
        name: &CacheName,
        patch: &CachePatch,
        store: &Store,
    ) -> ChangeResult {
        let (_writer, old, _) = self.begin_edit(name)?;
        let cache = self.save(&old, patched_settings(&old, patch, store)?)?;
        if old.settings.public {
            self.remember_stored_paths(&cache, store, Vec::new())?;
        }
        Ok(cache)
    }

    /// Switches to `secret`, or a fresh key. The old key stays valid, until `old_until` (seconds since 1970) if given.
    ///
    /// Paths published before keep only their old signatures until they are signed again.
    ///
    /// **Errors**: file errors; the old key stays in use then.
    pub(crate) fn replace_key(
        &self,
        name: &CacheName,
        secret: Option<SecretKey>,
        old_until: Option<u64>,
    ) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        let secret = secret.map_or_else(|| generate_key(name), Ok)?;
        let public = secret.public();
        // `public_key` would override the secret's public half. It is only for a key that another node manages.
        settings.public_key = None;
        if let Some(old_public) = old.public_key() {
            settings.old_public_keys.retain(|key| *key != old_public);
            settings.retiring.retain(|due| due.key != old_public);
            if let (Some(until), true) = (old_until, old_public != public) {
                let key = old_public.clone();
                settings.retiring.push(KeyRetirement { key, until });
            }
            settings.old_public_keys.push(old_public);
        }
        // The new key may be an old one that comes back into use.
        settings.old_public_keys.retain(|key| *key != public);
        settings.retiring.retain(|due| due.key != public);
        if settings.old_public_keys.len() > KEYS_MAX {
            return Err(CacheError::TooManyKeys(settings.old_public_keys.len()));
        }
        self.switch_key(&old, settings, &secret)
    }

    /// Schedules the retirement of old keys for `until`, in seconds since 1970.
    pub(crate) fn schedule_retirement(
        &self,
        name: &CacheName,
        keys: &[PublicKey],
        until: u64,
    ) -> ChangeResult {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        settings.retiring.retain(|due| !keys.contains(&due.key));
        settings
            .retiring
            .extend(keys.iter().cloned().map(|key| KeyRetirement { key, until }));
        self.save(&old, settings)
    }

    /// Drops and returns the old keys that have expired at `now`. They stay listed in `settings.retiring` until
    /// [`CacheRegistry::forget_retired`], so that an interrupted removal of their signatures is repeated.
    ///
    /// **Errors**: file errors; the keys are then retained.
    pub(crate) fn retire_keys(
        &self,
        name: &CacheName,
        now: u64,
    ) -> Result<(Arc<Cache>, Vec<PublicKey>), CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        let gone = settings.expired_keys(now);
        if gone.is_empty() {
            return Ok((old, gone));
        }
        self.ended_keys.add(name, &gone);
        self.ended_keys.save()?;
        settings.old_public_keys.retain(|key| !gone.contains(key));
        self.write_settings(name, &settings)?;
        let next = successor(&old, settings, old.secret.clone());
        self.write_old_secrets(&old.old_secrets, &next)?;
        Ok((self.insert(next), gone))
    }

    /// Unlists `keys` from `retiring`, now that their signatures are gone. A key that is valid again keeps its date.
    pub(crate) fn forget_retired(
        &self,
        name: &CacheName,
        keys: &[PublicKey],
    ) -> Result<(), CacheError> {
        let (_writer, old, mut settings) = self.begin_edit(name)?;
        let valid = &old.settings.old_public_keys;
        settings
            .retiring
            .retain(|due| !keys.contains(&due.key) || valid.contains(&due.key));
        self.save(&old, settings).map(drop)
    }

    /// Moves a cache with its contents to `<name>-local`, numbered if needed, as the cluster `joined` needs its name.
    /// If it was shared in another cluster that this node has left (`settings.left`), the suffix is its id there.
    ///
    /// **Errors**: file and store errors; both names may exist then, and a second attempt finishes the work.
    pub(crate) fn rename(
        &self,
        name: &CacheName,
        joined: ClusterId,
        store: &Store,
    ) -> Result<CacheName, CacheError> {
        let left = self
            .find(name.as_str())
            .and_then(|cache| cache.settings.left);
        let other_cluster = left.filter(|left| left.cluster != joined);
        let to = self.free_name(name, other_cluster.map(|left| left.cache))?;
        self.rename_to(name, &to, store)?;
        Ok(to)
    }

    /// Like [`CacheRegistry::rename`], to a given name that must be free.
    pub(crate) fn rename_to(
        &self,
        name: &CacheName,
        to: &CacheName,
        store: &Store,
    ) -> Result<(), CacheError> {
        let (writer, old, settings) = self.begin_edit(name)?;
        if self.is_taken(to) {
            return Err(CacheError::Exists(to.clone()));
        }
        // This closes the cache, so that nothing more is published under its old name.
        old.lifecycle.end();
        if let Some(secret) = &old.secret {
            self.write_key(to, secret)?;
        }
        self.write_settings(to, &old.settings)?;
        store.rename_cache(name, to)?;
        self.ended_keys.rename(name, to)?;
        let secrets = (old.secret.clone(), old.old_secrets.clone());
        let renamed = self.new_cache(to, settings, secrets);
        self.write_old_secrets(&[], &renamed)?;
        self.insert(renamed);
        drop(writer);
        self.destroy(name, store).map(drop)
    }

    fn is_taken(&self, name: &CacheName) -> bool {
        self.find(name.as_str()).is_some() || self.find_case_collision(name).is_some()
    }

    /// Finds the cache whose files a new one of this name would overwrite, on a disk that ignores case.
    fn find_case_collision(&self, name: &CacheName) -> Option<CacheName> {
        let caches = self.snapshot();
        let other = caches
            .values()
            .find(|cache| cache.name.as_str().eq_ignore_ascii_case(name.as_str()))?;
        let has_files = self.dir.cache_settings(name).exists();
        has_files.then(|| other.name.clone())
    }

    fn free_name(&self, name: &CacheName, id: Option<CacheId>) -> Result<CacheName, CacheError> {
        let by_id = id.into_iter().flat_map(|id| fallback_names(name, id));
        let numbered = (2..1000).map(|number| format!("{name}-local-{number}"));
        let texts = std::iter::once(format!("{name}-local")).chain(numbered);
        let by_number = texts.filter_map(|text| text.parse::<CacheName>().ok());
        by_id
            .chain(by_number)
            .find(|free| !self.is_taken(free))
            .ok_or_else(|| CacheError::Exists(name.clone()))
    }

    /// Closes a cache, notes a private one's keys in `private_history`, then deletes its paths, and then its files.
    ///
    /// **Errors**: file and store errors; the cache is then still there after a restart, and a retry finishes the work.
    pub(crate) fn destroy(&self, name: &CacheName, store: &Store) -> ChangeResult {
        let (_writer, cache, _) = self.begin_edit(name)?;
        cache.lifecycle.end();
        self.remember_last_state(&cache);
        store.purge_cache(name)?;
        self.remove_settings(name)?;
        remove_file(&self.dir.cache_old_keys(name))?;
        remove_file(&self.dir.cache_key(name))?;
        Arc::make_mut(&mut self.snapshot.write()).remove(name.as_str());
        self.generation.fetch_add(1, Ordering::Release);
        Ok(cache)
    }

    pub(crate) fn find_shared(&self, id: &CacheId) -> Option<SharedCache> {
        self.snapshot()
            .values()
            .find(|cache| cache.settings.shared_as == Some(*id))
            .and_then(SharedCache::from_cache)
    }

    /// The local caches that were `cache` of `cluster` before this node left it (`settings.left`), ordered by name.
    pub(crate) fn find_detached_caches(
        &self,
        cluster: ClusterId,
        cache: CacheId,
    ) -> Vec<Arc<Cache>> {
        let was_it = |local: &&Arc<Cache>| {
            let left = local.settings.left;
            local.settings.shared_as.is_none()
                && left.is_some_and(|left| left.cluster == cluster && left.cache == cache)
        };
        self.snapshot().values().filter(was_it).cloned().collect()
    }

    /// Writes new settings, then makes them visible. The caller holds `writer`.
    fn save(&self, old: &Cache, settings: CacheSettings) -> ChangeResult {
        self.write_settings(&old.name, &settings)?;
        Ok(self.insert(successor(old, settings, old.secret.clone())))
    }

    /// Like `save`, with another key. The key is written last, so a crash in between loses neither
    /// key: it only leaves settings that list the current key as an old one.
    fn switch_key(&self, old: &Cache, settings: CacheSettings, secret: &SecretKey) -> ChangeResult {
        self.write_settings(&old.name, &settings)?;
        let next = successor(old, settings, Some(secret.clone()));
        self.write_old_secrets(&old.old_secrets, &next)?;
        self.write_key(&old.name, secret)?;
        Ok(self.insert(next))
    }

    /// Takes the writer lock, and returns it with the cache and a copy of its settings to edit.
    fn begin_edit(&self, name: &CacheName) -> Result<LockedSettingsDraft<'_>, CacheError> {
        let writer = self.writer.lock();
        let old = self
            .find(name.as_str())
            .ok_or_else(|| CacheError::Absent(name.clone()))?;
        Ok((writer, Arc::clone(&old), old.settings.clone()))
    }

    fn names_on_disk(&self) -> Result<BTreeSet<CacheName>, CacheError> {
        let dir = self.dir.caches();
        let io = |source: io::Error| FileError::new("list", &dir, source);
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(&dir).map_err(io)? {
            let file = entry.map_err(io)?.file_name();
            let name = file.to_str().and_then(|file| file.strip_suffix(".toml"));
            match name.map(str::parse) {
                Some(Ok(name)) => drop(names.insert(name)),
                Some(Err(_)) => return Err(CacheError::StrayFile(dir.join(&file))),
                // Temporary files of an interrupted write.
                None => {}
            }
        }
        Ok(names)
    }

    fn read(&self, name: &CacheName) -> Result<(CacheSettings, Option<SecretKey>), CacheError> {
        let settings = self.read_settings(name)?;
        let text = match read_secret(&self.dir.cache_key(name)) {
            Err(error) if error.is_not_found() && settings.public_key.is_some() => {
                return Ok((settings, None));
            }
            // A non-text file is reported as a malformed key.
            Err(error) if error.is_damage() => String::new(),
            text => text?,
        };
        Ok((settings, Some(parse_key(name, &text)?)))
    }

    fn write_key(&self, name: &CacheName, secret: &SecretKey) -> Result<(), FileError> {
        let text = secret.to_text() + "\n";
        replace_file(&self.dir.cache_key(name), &text, FileSecrecy::Secret)
    }

    fn insert(&self, cache: Cache) -> Arc<Cache> {
        let cache = Arc::new(cache);
        Arc::make_mut(&mut self.snapshot.write())
            .insert(cache.name.as_str().into(), Arc::clone(&cache));
        self.generation.fetch_add(1, Ordering::Release);
        cache
    }

    fn new_cache(
        &self,
        name: &CacheName,
        settings: CacheSettings,
        secrets: SigningSecrets,
    ) -> Cache {
        let serial = self.next_serial.fetch_add(1, Ordering::Relaxed);
        Cache::new(serial, name.clone(), settings, secrets, Arc::default())
    }
}

/// The settings that [`CacheRegistry::patch`] would save.
pub(crate) fn patched_settings(
    cache: &Cache,
    patch: &CachePatch,
    store: &Store,
) -> Result<CacheSettings, CacheError> {
    let settings = cache.settings.clone().patched(patch)?;
    if settings.store_dir != cache.settings.store_dir
        && !store.paths(&cache.name, None, 1)?.is_empty()
    {
        return Err(CacheError::NotEmpty(cache.name.clone()));
    }
    Ok(settings)
}

fn parse_key(name: &CacheName, text: &str) -> Result<SecretKey, CacheError> {
    let cache = name.clone();
    let parsed = text.trim().parse();
    parsed.map_err(|source| CacheError::KeyFile { cache, source })
}

/// Generates a signing key. Its name gets a random suffix, because clients identify keys by name alone.
pub(crate) fn generate_key(name: &CacheName) -> Result<SecretKey, CacheError> {
    let unique = HEXLOWER.encode(&random::<4>());
    SecretKey::generate(&format!("{name}-{unique}"), random()).map_err(CacheError::Key)
}

/// Names refused for new caches, because `/<name>` is an endpoint of the node.
/// An existing cache with one of these names is still served, as all its URLs are below that path.
pub(crate) const RESERVED: [&str; 3] = ["healthz", "metrics", "readyz"];

#[cfg(test)]
mod tests {
    use super::*;

    struct RegistryFixture {
        _tmp: tempfile::TempDir,
        dir: DataDir,
        store: Store,
    }

    impl RegistryFixture {
        fn new() -> RegistryFixture {
            let tmp = tempfile::tempdir().unwrap();
            let dir = DataDir::new(tmp.path());
            dir.create().unwrap();
            let store = Store::open(&dir.store(), attic_store::StoreOptions::default()).unwrap();
            RegistryFixture {
                _tmp: tmp,
                dir,
                store,
            }
        }

        fn caches(&self) -> CacheRegistry {
            CacheRegistry::load(self.dir.clone()).unwrap()
        }
    }

    fn create(caches: &CacheRegistry) -> Arc<Cache> {
        let created = caches.create(&main(), &CachePatch::default(), None);
        created.unwrap()
    }

    fn main() -> CacheName {
        "main".parse().unwrap()
    }

    #[test]
    fn a_created_cache_is_there_after_a_restart() {
        let fixture = RegistryFixture::new();
        let patch = CachePatch {
            public: Some(false),
            priority: Some(7),
            ..CachePatch::default()
        };
        let made = fixture.caches().create(&main(), &patch, None).unwrap();
        let again = fixture.caches().find("main").unwrap();
        assert_eq!(made.view(), again.view());
        assert!(!again.settings.public);
        assert_eq!(
            &again.info_text[..],
            b"StoreDir: /nix/store\nWantMassQuery: 1\nPriority: 7\n"
        );
        assert!(again.view().skip_signed_by[0].starts_with("cache.nixos.org-1:"));
        assert!(matches!(
            fixture.caches().create(&main(), &patch, None),
            Err(CacheError::Exists(_))
        ));
    }

    #[test]
    fn names_that_differ_in_case_are_refused_only_if_they_share_files() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        create(&caches);
        let upper: CacheName = "Main".parse().unwrap();
        let file = fixture.dir.cache_settings(&upper);
        let create_upper = || caches.create(&upper, &CachePatch::default(), None);
        // As on a disk that ignores case.
        std::os::unix::fs::symlink("main.toml", &file).unwrap();
        assert!(matches!(create_upper(), Err(CacheError::SameFiles { .. })));
        fs::remove_file(&file).unwrap();
        create_upper().unwrap();
        assert_eq!(fixture.caches().snapshot().len(), 2);
    }

    /// Earlier versions took priorities that Nix cannot read.
    #[test]
    fn a_file_with_a_priority_that_is_too_large_is_read() {
        let fixture = RegistryFixture::new();
        let patch = CachePatch {
            priority: Some(7),
            ..CachePatch::default()
        };
        fixture.caches().create(&main(), &patch, None).unwrap();
        let file = fixture.dir.cache_settings(&main());
        let text = std::fs::read_to_string(&file).unwrap();
        let text = text.replace("priority = 7\n", "priority = 4000000000\n");
        std::fs::write(&file, text).unwrap();
        let cache = fixture.caches().find("main").unwrap();
        assert_eq!(cache.settings.priority, i32::MAX);
    }

    #[test]
    fn a_patch_changes_only_the_named_fields() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        let mut expected = create(&caches).view();
        let patch = CachePatch {
            priority: Some(10),
            ..CachePatch::default()
        };
        let after = caches
            .patch(&main(), &patch, &fixture.store)
            .unwrap()
            .view();
        expected.priority = 10;
        assert_eq!(after, expected);
        assert_eq!(fixture.caches().find("main").unwrap().view(), after);
        let bad = CachePatch {
            require_signed_by: Some(vec!["x".into()]),
            ..patch
        };
        assert!(matches!(
            caches.patch(&main(), &bad, &fixture.store),
            Err(CacheError::Key(_))
        ));
        assert_eq!(fixture.caches().find("main").unwrap().view(), after);
    }

    #[test]
    fn a_replaced_key_stays_known() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        let first = create(&caches);
        let second = caches.replace_key(&main(), None, None).unwrap();
        let [old, new] = [&first, &second].map(|cache| cache.public_key().unwrap());
        assert_ne!(old.name(), new.name(), "clients identify keys by name");
        assert_eq!(second.settings.old_public_keys, [old]);
        let reloaded = fixture.caches().find("main").unwrap();
        assert_eq!(reloaded.view(), second.view());
        let back = caches
            .replace_key(&main(), first.secret.clone(), None)
            .unwrap();
        assert_eq!(back.settings.old_public_keys, [new]);
    }

    /// Re-signing must resume after a restart.
    #[test]
    fn pending_re_signing_persists_until_done() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        let first = create(&caches);
        let keys = [1, 2].map(|seed| SecretKey::generate("next", [seed; 32]).unwrap());
        for key in &keys {
            caches.install_key(&main(), key.clone()).unwrap();
        }
        let keys_of = |caches: &CacheRegistry| {
            let signing = caches.find("main").unwrap().settings.signing.clone();
            signing.map(|signing| signing.held_keys)
        };
        let expected = [first.public_key().unwrap(), keys[0].public()];
        assert_eq!(keys_of(&fixture.caches()).unwrap(), expected);
        caches.finish_resigning(&main(), &keys[0].public()).unwrap();
        assert_eq!(
            keys_of(&caches).unwrap(),
            expected,
            "another key came meanwhile"
        );
        caches.finish_resigning(&main(), &keys[1].public()).unwrap();
        assert_eq!(keys_of(&fixture.caches()), None);
    }

    #[test]
    fn an_old_key_is_retired_on_expiry() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        let first = create(&caches);
        let second = caches.replace_key(&main(), None, Some(100)).unwrap();
        let third = caches.replace_key(&main(), None, None).unwrap();
        let first_key = first.public_key().unwrap();
        let second_key = second.public_key().unwrap();
        assert_eq!(third.view().retiring_keys.len(), 1);
        let (same, gone) = caches.retire_keys(&main(), 99).unwrap();
        assert_eq!((same.view(), gone), (third.view(), Vec::new()));
        let (after, gone) = fixture.caches().retire_keys(&main(), 100).unwrap();
        assert_eq!(gone, std::slice::from_ref(&first_key));
        assert_eq!(after.settings.old_public_keys, [second_key]);
        assert!(!after.own_keys.keys().contains(&first_key));
        assert_eq!(fixture.caches().find("main").unwrap().view(), after.view());
        assert!(after.view().retiring_keys.is_empty());
        // After a restart the key is due again, until its signatures have been dropped.
        let back = fixture.caches();
        assert_eq!(back.retire_keys(&main(), 100).unwrap().1, gone);
        back.forget_retired(&main(), &gone).unwrap();
        // A key that is back in use is not retired.
        back.replace_key(&main(), None, Some(200)).unwrap();
        back.replace_key(&main(), third.secret.clone(), None)
            .unwrap();
        assert!(back.retire_keys(&main(), 300).unwrap().1.is_empty());
    }

    #[test]
    fn a_cache_of_another_node_is_left_without_its_key() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        let id = CacheId::from_bytes([7; 16]);
        let cluster = ClusterId::from_bytes([8; 16]);
        let made = create(&caches);
        caches.share_as(&main(), id).unwrap();
        let own = caches.unshare(&main(), cluster).unwrap();
        assert!(own.settings.shared_as.is_none() && own.secret.is_some());
        assert!(fixture.caches().find("main").unwrap().secret.is_some());
        // The second attempt finds the key already deleted.
        for _ in 0..2 {
            caches.share_as(&main(), id).unwrap();
            caches.unshare_without_key(&main(), cluster).unwrap();
            for cache in [caches.find("main"), fixture.caches().find("main")] {
                let cache = cache.unwrap();
                assert!(cache.settings.shared_as.is_none() && cache.secret.is_none());
                assert_eq!(cache.public_key(), made.public_key());
            }
            assert!(!fixture.dir.cache_key(&main()).exists());
        }
    }

    #[test]
    fn a_destroyed_cache_publishes_nothing_more_and_its_name_is_free() {
        let fixture = RegistryFixture::new();
        let caches = fixture.caches();
        let first = create(&caches);
        caches.destroy(&main(), &fixture.store).unwrap();
        assert!(caches.find("main").is_none());
        assert_eq!(first.lifecycle.while_alive(|| ()), None);
        let second = create(&caches);
        assert_ne!(first.serial, second.serial);
        assert_ne!(first.public_key(), second.public_key());
        assert!(second.lifecycle.while_alive(|| ()).is_some());
    }

    #[test]
    fn invalid_settings_files_prevent_startup() {
        let rows = [
            ("a.b.toml", "", "is not named after a cache"),
            ("main.toml", "colour = 1", "main.toml"),
            ("main.toml", "", "main.toml"),
        ];
        for (file, text, expected) in rows {
            let fixture = RegistryFixture::new();
            fs::write(fixture.dir.caches().join(file), text).unwrap();
            let error = CacheRegistry::load(fixture.dir.clone())
                .err()
                .unwrap()
                .to_string();
            assert!(error.contains(expected), "{error}");
        }
        let fixture = RegistryFixture::new();
        fs::write(fixture.dir.caches().join("main.toml.tmp"), "torn").unwrap();
        assert!(fixture.caches().snapshot().is_empty());
    }
}
