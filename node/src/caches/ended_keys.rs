//! The keys that have ended. No cache takes one of them again, under any name.
//!
//! The list outlives the caches, because the configuration declares a destroyed cache again.
//!
//! **Shape** of the file: lines with the name of a cache, a space and a public key.

use std::path::PathBuf;

use attic_store::{CacheName, PublicKey};
use parking_lot::{RwLock, RwLockUpgradableReadGuard};

use crate::sys::data_dir::{DataDir, FileError, Secrecy, read_list, replace_file};
use crate::sys::log::chain;

pub(crate) struct EndedKeys {
    file: PathBuf,
    keys: RwLock<Vec<EndedKey>>,
}

/// A key, and the cache in which it has ended.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct EndedKey {
    pub(super) cache: CacheName,
    pub(super) key: PublicKey,
}

impl EndedKeys {
    pub(super) fn load(dir: &DataDir) -> Result<EndedKeys, FileError> {
        Ok(EndedKeys {
            file: dir.ended_keys(),
            keys: RwLock::new(read(dir)?),
        })
    }

    pub(super) fn all(&self) -> Vec<EndedKey> {
        self.keys.read().clone()
    }

    /// The keys that have ended in a cache of this name.
    pub(super) fn of(&self, name: &CacheName) -> Vec<PublicKey> {
        self.keys
            .read()
            .iter()
            .filter(|ended| ended.cache == *name)
            .map(|ended| ended.key.clone())
            .collect()
    }

    /// Whether `key` has ended in this cache.
    pub(crate) fn contains(&self, name: &CacheName, key: &PublicKey) -> bool {
        let ended = self.keys.read();
        ended
            .iter()
            .any(|ended| ended.cache == *name && ended.key.as_bytes() == key.as_bytes())
    }

    /// Records the end of keys. Call it before the settings lose them, so that a crash forgets none.
    pub(crate) fn note(&self, name: &CacheName, keys: &[PublicKey]) -> Result<(), FileError> {
        self.change(|all| {
            for key in keys {
                let ended = EndedKey {
                    cache: name.clone(),
                    key: key.clone(),
                };
                if !all.contains(&ended) {
                    all.push(ended);
                }
            }
        })
    }

    pub(super) fn rename(&self, from: &CacheName, to: &CacheName) -> Result<(), FileError> {
        self.change(|all| {
            for ended in all.iter_mut().filter(|ended| ended.cache == *from) {
                ended.cache = to.clone();
            }
        })
    }

    fn change(&self, change: impl FnOnce(&mut Vec<EndedKey>)) -> Result<(), FileError> {
        let all = self.keys.upgradable_read();
        let mut next = all.clone();
        change(&mut next);
        if next != *all {
            let text: String = next
                .iter()
                .map(|ended| format!("{} {}\n", ended.cache, ended.key))
                .collect();
            replace_file(&self.file, &text, Secrecy::Public)?;
            *RwLockUpgradableReadGuard::upgrade(all) = next;
        }
        Ok(())
    }
}

/// Damage is logged and does not keep the node from starting: the settings still lack these keys.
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
