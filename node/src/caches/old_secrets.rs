//! Secret halves of a cache's old keys, retained until the keys are retired.
//!
//! New paths are signed with these as well as the current key, so a client that trusts only an old
//! key keeps working until it is retired. A node has only the old secrets it once signed with.
//!
//! They are stored one per line, newest last, in a file of their own.

use attic_store::{CacheName, SecretKey};

use crate::caches::{Cache, CacheRegistry};
use crate::sys::file::{FileError, FileSecrecy, read_secret, remove_file, replace_file};
use crate::sys::log::chain;

impl CacheRegistry {
    /// Reads a cache's old secrets. Unreadable keys are skipped, which only means fewer signatures.
    pub(super) fn read_old_secrets(&self, name: &CacheName) -> Vec<SecretKey> {
        let text = match read_secret(&self.dir.cache_old_keys(name)) {
            Ok(text) => text,
            Err(error) if error.is_not_found() => return Vec::new(),
            Err(error) => {
                tracing::warn!(cache = %name, cause = chain(&error), "ignoring unreadable old cache keys");
                return Vec::new();
            }
        };
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// Writes a cache's old secrets if they differ from `before`.
    pub(super) fn write_old_secrets(
        &self,
        before: &[SecretKey],
        cache: &Cache,
    ) -> Result<(), FileError> {
        let path = self.dir.cache_old_keys(&cache.name);
        let public =
            |secrets: &[SecretKey]| -> Vec<_> { secrets.iter().map(SecretKey::public).collect() };
        if public(before) == public(&cache.old_secrets) {
            return Ok(());
        }
        if cache.old_secrets.is_empty() {
            return remove_file(&path);
        }
        let lines = cache.old_secrets.iter().map(|old| old.to_text() + "\n");
        replace_file(&path, &lines.collect::<String>(), FileSecrecy::Secret)
    }
}

#[cfg(test)]
mod tests {
    use attic_store::{Store, StoreOptions};

    use super::*;
    use crate::api::CachePatch;
    use crate::config::data_dir::DataDir;

    #[test]
    fn old_keys_sign_until_retired_across_restarts() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::new(tmp.path());
        dir.create().unwrap();
        let load = || CacheRegistry::load(dir.clone()).unwrap();
        let name: CacheName = "main".parse().unwrap();
        let signers = |caches: &CacheRegistry| -> Vec<String> {
            let cache = caches.find("main").unwrap();
            cache.secrets().map(|key| key.name().to_owned()).collect()
        };
        let key = |cache: &Cache| cache.secret.as_ref().unwrap().name().to_owned();
        let caches = load();
        let first = caches.create(&name, &CachePatch::default(), None).unwrap();
        let second = caches.replace_key(&name, None, Some(100)).unwrap();
        let third = caches.replace_key(&name, None, None).unwrap();
        let [first, second, third] = [&first, &second, &third].map(|cache| key(cache));
        assert_eq!(signers(&caches), [&*third, &*first, &*second]);
        assert_eq!(signers(&load()), signers(&caches));
        caches.retire_keys(&name, 100).unwrap();
        assert_eq!(signers(&caches), [&*third, &*second]);
        assert_eq!(signers(&load()), signers(&caches));
        // A damaged file does not keep the node from starting.
        std::fs::write(dir.cache_old_keys(&name), "torn").unwrap();
        assert_eq!(signers(&load()), [&*third]);
        let store = Store::open(&dir.store(), StoreOptions::default()).unwrap();
        caches.destroy(&name, &store).unwrap();
        assert!(!dir.cache_old_keys(&name).exists());
    }
}
