//! Lists the signing keys that were retired. No cache accepts one again, under any name.
//!
//! The list outlives the caches, because the node's configuration may recreate a destroyed cache with its old key.
//!
//! **Shape** of the file: lines with the name of a cache, a space and a public key.

use std::path::PathBuf;

use attic_store::{CacheName, PublicKey};
use parking_lot::{Mutex, RwLock};

use crate::config::data_dir::DataDir;
use crate::sys::file::{FileError, FileSecrecy, read_list, replace_file};
use crate::sys::log::chain;

/// The retired keys of all caches, in memory and in the file `ended-keys`.
pub(crate) struct EndedKeys {
    file: PathBuf,
    keys: RwLock<Vec<EndedKey>>,
    /// The keys that are in the file now. The lock is held while the file is written.
    saved: Mutex<Vec<EndedKey>>,
}

/// A key, and the cache in which it has ended.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct EndedKey {
    pub(super) cache: CacheName,
    pub(super) key: PublicKey,
}

impl EndedKeys {
    pub(super) fn load(dir: &DataDir) -> Result<Self, FileError> {
        let keys = read(dir)?;
        Ok(Self {
            file: dir.ended_keys(),
            saved: Mutex::new(keys.clone()),
            keys: RwLock::new(keys),
        })
    }

    pub(super) fn all(&self) -> Vec<EndedKey> {
        self.keys.read().clone()
    }

    pub(super) fn for_cache(&self, name: &CacheName) -> Vec<PublicKey> {
        self.keys
            .read()
            .iter()
            .filter(|ended| ended.cache == *name)
            .map(|ended| ended.key.clone())
            .collect()
    }

    pub(crate) fn contains(&self, name: &CacheName, key: &PublicKey) -> bool {
        let ended = self.keys.read();
        ended
            .iter()
            .any(|ended| ended.cache == *name && ended.key.as_bytes() == key.as_bytes())
    }

    /// Records the end of keys in memory only; [`EndedKeys::save`] writes them.
    pub(crate) fn add(&self, name: &CacheName, keys: &[PublicKey]) {
        let mut all = self.keys.write();
        for key in keys {
            let ended = EndedKey {
                cache: name.clone(),
                key: key.clone(),
            };
            if !all.contains(&ended) {
                all.push(ended);
            }
        }
    }

    pub(super) fn rename(&self, from: &CacheName, to: &CacheName) -> Result<(), FileError> {
        for ended in self.keys.write().iter_mut() {
            if ended.cache == *from {
                ended.cache = to.clone();
            }
        }
        self.save()
    }

    /// Writes the list if it has changed. Call this before a settings file drops a key, so that a crash forgets none.
    pub(crate) fn save(&self) -> Result<(), FileError> {
        let mut saved = self.saved.lock();
        let all = self.all();
        if all != *saved {
            let text: String = all
                .iter()
                .map(|ended| format!("{} {}\n", ended.cache, ended.key))
                .collect();
            replace_file(&self.file, &text, FileSecrecy::Public)?;
            *saved = all;
        }
        Ok(())
    }
}

/// Reads the list. Damage is only logged and does not prevent a start: the caches' settings still exclude these keys.
fn read(dir: &DataDir) -> Result<Vec<EndedKey>, FileError> {
    let text = match read_list(&dir.ended_keys()) {
        Err(error) if error.is_not_found() => return Ok(Vec::new()),
        Err(error) if error.is_damage() => {
            tracing::warn!(cause = chain(&error), "read the list of ended keys");
            return Ok(Vec::new());
        }
        text => text?,
    };
    let mut all = Vec::new();
    for line in text.lines() {
        match parse(line) {
            Some(ended) => all.push(ended),
            None => tracing::warn!(line, "the list of ended keys has a damaged line"),
        }
    }
    Ok(all)
}

fn parse(line: &str) -> Option<EndedKey> {
    let (cache, key) = line.trim().split_once(' ')?;
    Some(EndedKey {
        cache: cache.parse().ok()?,
        key: key.parse().ok()?,
    })
}
