//! Remembers the paths and keys that private caches have ever had, as far as this node has seen, so that such a path is
//! never published by accident. Writes block on the disk.
//!
//! A signature by such a key shows that a path is private. Nothing is dropped, as a path stays in Nix stores long after
//! its cache is gone. Only 8 bytes of a path's hash are stored, so a collision merely makes one more path private.
//!
//! **Shape** of the file: append-only lines of words. A line has the name of a cache, its id or `-`, then public keys,
//! and paths as 16 hexadecimal digits. `all` says that a scan of the node's store has added all of the cache's paths.
//! `team` and `tenant` say who owns the cache from then on: the node's operators, or an outsider that they host. A line
//! that begins with `- -` has the paths that were pushed from this machine's Nix store, each after `own:`.

use std::collections::{BTreeMap, HashSet};
use std::fmt::Write as _;
use std::fs::{self, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;

use attic_store::atomic_file::sync_parent;
use attic_store::{PublicKey, StorePathHash};
use parking_lot::{Mutex, RwLock};

use crate::caches::audience::PrivateCacheId;
use crate::config::data_dir::DataDir;
use crate::sys::file::{FileError, FileSecrecy};

/// The history of all private caches: complete in memory, and appended to the file `private-paths`.
pub(crate) struct PrivatePathHistory {
    file: PathBuf,
    caches: RwLock<BTreeMap<PrivateCacheId, CacheHistory>>,
    /// The paths that this machine has pushed to any private cache. These are always private here, whereas a path is
    /// not private merely because a tenant has it in a cache that this machine's Nix does not use.
    own_paths: RwLock<HashSet<u64>>,
    /// The lines that could not be written yet. The lock is held while the file is written.
    unsaved: Mutex<String>,
}

#[derive(Default)]
struct CacheHistory {
    paths: HashSet<u64>,
    keys: Vec<PublicKey>,
    has_stored_paths: bool,
    is_tenant_cache: bool,
}

/// The paths, keys and flags to add to the history of one cache.
#[derive(Default)]
pub(crate) struct HistoryUpdate<'a> {
    pub(crate) paths: &'a [StorePathHash],
    pub(crate) keys: &'a [PublicKey],
    /// Whether `paths` includes all that the store has in this cache, so that the store need not be scanned again.
    pub(crate) has_stored_paths: bool,
    /// Whether the cache is a tenant's. `None` keeps the recorded value.
    pub(crate) is_tenant_cache: Option<bool>,
}

/// Returns the first 8 bytes of a hash part, which is a cryptographic hash, so that they identify the path.
pub(crate) fn short_hash(hash: &StorePathHash) -> u64 {
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("8 of 20 bytes"))
}

impl PrivatePathHistory {
    pub(super) fn load(dir: &DataDir) -> Result<Self, FileError> {
        let file = dir.private_paths();
        let bytes = match fs::read(&file) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => bytes.map_err(|source| FileError::new("read", &file, source))?,
        };
        let text = String::from_utf8_lossy(&bytes);
        Ok(Self {
            file,
            caches: RwLock::new(parse(&text)),
            own_paths: RwLock::new(parse_own_paths(&text)),
            unsaved: Mutex::default(),
        })
    }

    /// Adds to the history of a cache. The update is durable when this returns.
    ///
    /// **Errors**: the file cannot be written. The update still applies in memory, and the next call writes it.
    pub(crate) fn remember(
        &self,
        cache: &PrivateCacheId,
        update: HistoryUpdate,
    ) -> Result<(), FileError> {
        let mut unsaved = self.unsaved.lock();
        let mut caches = self.caches.write();
        let words = caches.entry(cache.clone()).or_default().add(update);
        drop(caches);
        if !words.is_empty() {
            let id = cache.id.map_or("-".to_owned(), |id| id.to_string());
            // The newline comes first, since a crash may have cut off the previous line.
            *unsaved += &format!("\n{} {id}{words}", cache.name);
        }
        self.save(&mut unsaved)
    }

    /// Like [`remember`](Self::remember), for paths that this machine pushes to a private cache.
    pub(crate) fn remember_own_paths(&self, paths: &[StorePathHash]) -> Result<(), FileError> {
        let mut unsaved = self.unsaved.lock();
        let mut words = String::new();
        for path in paths.iter().map(short_hash) {
            if self.own_paths.write().insert(path) {
                _ = write!(words, " {OWN}{path:016x}");
            }
        }
        if !words.is_empty() {
            *unsaved += &format!("\n{NO_CACHE}{words}");
        }
        self.save(&mut unsaved)
    }

    fn save(&self, unsaved: &mut String) -> Result<(), FileError> {
        if !unsaved.is_empty() {
            self.append(unsaved)
                .map_err(|source| FileError::new("write", &self.file, source))?;
            *unsaved = String::new();
        }
        Ok(())
    }

    fn append(&self, text: &str) -> io::Result<()> {
        let mut file = OpenOptions::new()
            .append(true)
            .create(true)
            .mode(FileSecrecy::Secret as u32)
            .open(&self.file)?;
        if file.metadata()?.len() == 0 {
            sync_parent(&self.file)?;
        }
        file.write_all(text.as_bytes())?;
        file.sync_data()
    }

    /// The caches that have had the path with this [`short_hash`].
    pub(crate) fn caches_with_path(&self, path: u64) -> Vec<PrivateCacheId> {
        self.caches
            .read()
            .iter()
            .filter(|(_, history)| history.paths.contains(&path))
            .map(|(cache, _)| cache.clone())
            .collect()
    }

    /// Whether the path was pushed from this machine's Nix store to a private cache.
    pub(super) fn is_own_path(&self, hash: &StorePathHash) -> bool {
        self.own_paths.read().contains(&short_hash(hash))
    }

    /// Each cache, and whether it was a tenant's when that was last remembered.
    pub(super) fn tenant_marks(&self) -> BTreeMap<PrivateCacheId, bool> {
        self.caches
            .read()
            .iter()
            .map(|(cache, history)| (cache.clone(), history.is_tenant_cache))
            .collect()
    }

    pub(super) fn keys(&self) -> Vec<(PrivateCacheId, PublicKey)> {
        let mut keys = Vec::new();
        for (cache, history) in self.caches.read().iter() {
            keys.extend(history.keys.iter().map(|key| (cache.clone(), key.clone())));
        }
        keys
    }

    /// Whether the node's store was scanned for the cache's paths. If not, as after an upgrade, some may be missing.
    pub(super) fn has_stored_paths(&self, cache: &PrivateCacheId) -> bool {
        let caches = self.caches.read();
        caches
            .get(cache)
            .is_some_and(|history| history.has_stored_paths)
    }

    /// The number of paths and keys. It only grows, so callers use it to detect changes.
    pub(crate) fn len(&self) -> usize {
        let of_caches: usize = self
            .caches
            .read()
            .values()
            .map(|history| history.paths.len() + history.keys.len())
            .sum();
        of_caches + self.own_paths.read().len()
    }
}

impl CacheHistory {
    /// Applies an update, and returns the words to append to the file for its new parts, each after a space.
    fn add(&mut self, update: HistoryUpdate) -> String {
        let mut words = String::new();
        if let Some(is_tenant_cache) = update.is_tenant_cache
            && is_tenant_cache != self.is_tenant_cache
        {
            self.is_tenant_cache = is_tenant_cache;
            _ = write!(words, " {}", if is_tenant_cache { TENANT } else { TEAM });
        }
        for key in update.keys {
            if !self.keys.contains(key) {
                self.keys.push(key.clone());
                _ = write!(words, " {key}");
            }
        }
        for path in update.paths.iter().map(short_hash) {
            if self.paths.insert(path) {
                _ = write!(words, " {path:016x}");
            }
        }
        if update.has_stored_paths && !self.has_stored_paths {
            self.has_stored_paths = true;
            _ = write!(words, " {ALL}");
        }
        words
    }
}

/// Parses the file, skipping damaged words and the zero bytes that a crash can leave. If a cache's name is damaged, its
/// paths are filed under the name `illegible`, so that they stay private.
fn parse(text: &str) -> BTreeMap<PrivateCacheId, CacheHistory> {
    let mut caches = BTreeMap::<PrivateCacheId, CacheHistory>::new();
    for line in text.lines() {
        if line.is_empty() || line.starts_with(NO_CACHE) {
            continue;
        }
        let mut words = line.split([' ', '\0']);
        let name = words.next().unwrap_or_default().parse();
        let cache = PrivateCacheId {
            name: name.unwrap_or_else(|_| ILLEGIBLE.parse().expect("a valid name")),
            id: words.next().and_then(|id| id.parse().ok()),
        };
        let history = caches.entry(cache).or_default();
        for word in words {
            if word == ALL {
                history.has_stored_paths = true;
            } else if word == TENANT || word == TEAM {
                history.is_tenant_cache = word == TENANT;
            } else if let Ok(path) = u64::from_str_radix(word, 16) {
                history.paths.insert(path);
            } else if let Ok(key) = word.parse() {
                history.keys.push(key);
            }
        }
    }
    caches
}

fn parse_own_paths(text: &str) -> HashSet<u64> {
    text.split([' ', '\0', '\n'])
        .filter_map(|word| u64::from_str_radix(word.strip_prefix(OWN)?, 16).ok())
        .collect()
}

const ALL: &str = "all";
const TENANT: &str = "tenant";
const TEAM: &str = "team";
const NO_CACHE: &str = "- -";
const OWN: &str = "own:";
const ILLEGIBLE: &str = "illegible";

#[cfg(test)]
mod tests {
    use attic_p2p::ids::CacheId;
    use attic_store::SecretKey;

    use super::*;

    fn team() -> PrivateCacheId {
        PrivateCacheId {
            name: "team".parse().unwrap(),
            id: Some(CacheId::from_bytes([7; 16])),
        }
    }

    fn hash(number: u8) -> StorePathHash {
        StorePathHash::from_bytes([number; 20])
    }

    fn remember(history: &PrivatePathHistory, number: u8) -> Result<(), FileError> {
        let update = HistoryUpdate {
            paths: &[hash(number)],
            ..HistoryUpdate::default()
        };
        history.remember(&team(), update)
    }

    #[test]
    fn a_write_that_was_cut_off_loses_neither_earlier_nor_later_paths() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::new(tmp.path());
        let key = SecretKey::generate("team-1", [1; 32]).unwrap().public();
        let history = PrivatePathHistory::load(&dir).unwrap();
        let update = HistoryUpdate {
            paths: &[hash(1)],
            keys: std::slice::from_ref(&key),
            has_stored_paths: true,
            is_tenant_cache: None,
        };
        history.remember(&team(), update).unwrap();
        let first_len = fs::read(dir.private_paths()).unwrap().len();
        remember(&history, 2).unwrap();
        let complete = fs::read(dir.private_paths()).unwrap();
        for len in first_len..complete.len() {
            fs::write(dir.private_paths(), &complete[..len]).unwrap();
            remember(&PrivatePathHistory::load(&dir).unwrap(), 3).unwrap();
            let history = PrivatePathHistory::load(&dir).unwrap();
            assert_eq!(history.caches_with_path(short_hash(&hash(1))), [team()]);
            assert_eq!(history.caches_with_path(short_hash(&hash(2))), []);
            assert_eq!(history.caches_with_path(short_hash(&hash(3))), [team()]);
            assert_eq!(history.keys(), [(team(), key.clone())]);
            assert!(history.has_stored_paths(&team()));
        }
    }

    #[test]
    fn a_path_that_could_not_be_written_is_written_with_the_next() {
        let tmp = tempfile::tempdir().unwrap();
        let dir = DataDir::new(tmp.path().join("absent"));
        let history = PrivatePathHistory::load(&dir).unwrap();
        assert!(remember(&history, 1).is_err());
        assert!(remember(&history, 1).is_err());
        dir.create().unwrap();
        remember(&history, 2).unwrap();
        let history = PrivatePathHistory::load(&dir).unwrap();
        assert_eq!(history.caches_with_path(short_hash(&hash(1))), [team()]);
    }
}
