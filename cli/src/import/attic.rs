//! Reads the database and storage of an attic server in place, as a source for `import attic`.
//!
//! Attic records caches, paths (`object`), NARs and chunks in an SQL database, and stores each chunk as a separately
//! compressed file. A NAR hash may have several copies, some with missing chunks; any complete copy will do.
//!
//! The importer signs paths with the cache's key, as attic does for every response. Ed25519 is
//! deterministic, so the signatures are identical.

use std::collections::VecDeque;
use std::path::Path;

use self::database::{AtticDatabase, CacheRow, ObjectRow};
use self::storage::StoredChunk;
use attic_node_core::api::{AtticNarCompressions, CachePatch, RetentionPeriod};
use attic_node_core::sys::decode::decompress;
use attic_store::cache_name::CacheName;
use attic_store::hash::NarHash;
use attic_store::narinfo::PathInfo;
use attic_store::signature::{PublicKey, SecretKey};
use attic_store::store_path::{StoreDir, StorePath, StorePathError};

use crate::import::{
    ImportError, NarSink, NarSource, Result, SourcePaths, UnusableEntry, copy_to_sink, read_error,
};
use crate::nix::LocalPath;

pub(crate) use self::storage::AtticStorage;

mod database;
mod storage;

#[derive(Debug)]
pub(crate) struct AtticSource {
    database: AtticDatabase,
    storage: AtticStorage,
}

#[derive(Debug)]
pub(crate) struct AtticCache {
    id: i64,
    pub(crate) name: CacheName,
    pub(crate) key: SecretKey,
    pub(crate) store_dir: StoreDir,
    pub(crate) public: bool,
    pub(crate) priority: i32,
    /// Names of keys whose paths are not pushed. Attic does not know the keys themselves.
    pub(crate) upstream_key_names: Vec<String>,
    pub(crate) retention_period: RetentionPeriod,
}

impl AtticCache {
    /// The equivalent settings for a node's cache. Pushes skip the paths that an upstream key has signed. Attic stores
    /// only the names of those keys, so a signature can be verified only if its key is in `known`.
    pub(crate) fn settings(&self, known: &[PublicKey]) -> CachePatch {
        let mut keys = Vec::new();
        let mut unknown = Vec::new();
        for name in &self.upstream_key_names {
            match known.iter().find(|key| key.name() == name) {
                Some(key) => keys.push(key.to_string()),
                None => unknown.push(name.clone()),
            }
        }
        CachePatch {
            public: Some(self.public),
            priority: Some(self.priority),
            store_dir: Some(self.store_dir.to_string()),
            skip_signed_by: Some(keys),
            upstream_key_names: Some(unknown),
            retention_period: Some(self.retention_period),
            ..CachePatch::default()
        }
    }
}

impl AtticSource {
    /// Opens the database file. Blocks, like all methods of this type.
    pub(crate) fn open(database: &Path, storage: AtticStorage) -> Result<Self> {
        let database = AtticDatabase::open(database)?;
        Ok(Self { database, storage })
    }

    /// The usable caches, ordered by name, and the unusable caches with reasons.
    pub(crate) fn caches(&self) -> Result<(Vec<AtticCache>, Vec<UnusableEntry>)> {
        let mut caches = Vec::new();
        let mut unusable = Vec::new();
        for row in self.database.caches()? {
            let name = row.name.clone();
            match parse_cache(row) {
                Ok(cache) => caches.push(cache),
                Err(reason) => unusable.push((name, reason)),
            }
        }
        Ok((caches, unusable))
    }

    /// Object ids of all paths in a cache, references first.
    pub(crate) fn objects(&self, cache: &AtticCache) -> Result<Vec<i64>> {
        self.database.objects(cache.id)
    }

    /// Loads paths by object id, and skips those deleted meanwhile. Also returns how attic compressed each NAR: clients
    /// have cached attic's narinfos, so the node must keep serving that format.
    pub(crate) fn paths(
        &self,
        cache: &AtticCache,
        objects: &[i64],
    ) -> Result<(SourcePaths, AtticNarCompressions)> {
        let mut found = SourcePaths::default();
        let mut nars = AtticNarCompressions::default();
        for row in self.database.paths(objects)? {
            match parse_object(cache, &row) {
                Ok(path) => {
                    if let Some(Ok(compression)) = row.compression.as_deref().map(str::parse) {
                        let hash = *path.info.path.hash();
                        nars.compressions.insert(hash, compression);
                    }
                    found.paths.push(path);
                }
                Err(reason) => found.unusable.push((row.store_path, reason)),
            }
        }
        Ok((found, nars))
    }

    /// The chunks of a complete copy of the NAR.
    fn chunks(&self, hash: &NarHash) -> Result<Vec<StoredChunk>> {
        let mut missing = ImportError::NoNar;
        for nar in self.database.nars(hash)? {
            match self.chunks_of(nar) {
                Err(error @ ImportError::ChunkMissing { .. }) => missing = error,
                found => return found,
            }
        }
        Err(missing)
    }

    fn chunks_of(&self, nar: i64) -> Result<Vec<StoredChunk>> {
        let rows = self.database.chunks(nar)?;
        let count = rows.len();
        let mut chunks = Vec::with_capacity(count);
        for (number, row) in (1..).zip(rows) {
            let missing = ImportError::ChunkMissing { number, count };
            let row = row.ok_or(missing)?;
            let chunk = match self.storage.find(&row)? {
                // The same chunk may have been uploaded twice at the same time.
                None => self.find_other_copy(&row.hash)?,
                found => found,
            };
            chunks.push(chunk.ok_or(ImportError::ChunkMissing { number, count })?);
        }
        Ok(chunks)
    }

    fn find_other_copy(&self, hash: &str) -> Result<Option<StoredChunk>> {
        for row in self.database.chunks_by_hash(hash)? {
            if let Some(found) = self.storage.find(&row)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }
}

impl NarSource for AtticSource {
    fn check_exists(&self, path: &LocalPath) -> Result<()> {
        self.chunks(&path.info.nar_hash).map(drop)
    }

    fn read(&self, path: &LocalPath, sink: &mut NarSink<'_>) -> Result<()> {
        let mut chunks = self.chunks(&path.info.nar_hash)?.into_iter();
        let mut open = VecDeque::new();
        loop {
            while open.len() < OPEN_MAX
                && let Some(chunk) = chunks.next()
            {
                open.push_back((self.storage.read(&chunk)?, chunk));
            }
            let Some((file, chunk)) = open.pop_front() else {
                return Ok(());
            };
            let broken = read_error(Path::new(&chunk.name));
            let plain = decompress(chunk.encoding, file).map_err(broken)?;
            if copy_to_sink(plain, sink).map_err(broken)?.is_break() {
                return Ok(());
            }
        }
    }
}

fn parse_cache(row: CacheRow) -> Result<AtticCache, String> {
    let names = serde_json::from_str(&row.upstream_key_names);
    let seconds = |seconds: i64| RetentionPeriod::Period(seconds.try_into().unwrap_or(0));
    Ok(AtticCache {
        id: row.id,
        name: row.name.parse().map_err(|error| format!("{error}"))?,
        key: row.keypair.parse().map_err(|error| format!("{error}"))?,
        store_dir: row.store_dir.parse().map_err(|error| format!("{error}"))?,
        public: row.is_public,
        priority: row.priority.try_into().unwrap_or(0),
        upstream_key_names: names.map_err(|error| format!("names of upstream keys: {error}"))?,
        retention_period: row
            .retention_period
            .map_or(RetentionPeriod::Global, seconds),
    })
}

/// Converts a row into a path, signed with the cache's key. The error is the reason why it cannot be imported.
fn parse_object(cache: &AtticCache, row: &ObjectRow) -> Result<LocalPath, String> {
    let store_dir = &cache.store_dir;
    let path =
        StorePath::parse_full(store_dir, &row.store_path).map_err(|error| error.to_string())?;
    let references = json_list(&row.references).map_err(|error| format!("references: {error}"))?;
    let references = references
        .iter()
        .map(|name| parse_store_path(store_dir, name))
        .collect::<Result<_, _>>();
    let nar_hash = row.nar_hash.as_deref().ok_or("its NAR is gone")?;
    let deriver = row.deriver.as_deref();
    let mut info = PathInfo {
        nar_hash: nar_hash.parse().map_err(|error| format!("{error}"))?,
        nar_size: row.nar_size.try_into().map_err(|_| "its size is wrong")?,
        references: references.map_err(|error| format!("references: {error}"))?,
        // Attic stores `deriver` and `ca` from clients without validation.
        deriver: deriver.and_then(|name| parse_store_path(store_dir, name).ok()),
        ca: row.ca.as_deref().and_then(|ca| ca.parse().ok()),
        signatures: Vec::new(),
        other_lines: Default::default(),
        path,
    };
    for text in foreign_signatures(&row.signatures, cache.key.name()) {
        // Attic does not validate signatures.
        let _ = info.add_signature_text(&text);
    }
    let signature = cache.key.sign(info.fingerprint(store_dir).as_ref());
    info.add_signature(signature);
    let location = format!("nar/{}.nar", info.path.hash()).into();
    Ok(LocalPath::new(info, location))
}

/// The signatures that a path was uploaded with, without those that bear the name of the cache's own key.
fn foreign_signatures(json: &str, own: &str) -> Vec<String> {
    let mut texts = json_list(json).unwrap_or_default();
    texts.retain(|text| text.split(':').next() != Some(own));
    texts.sort();
    texts.dedup();
    texts.truncate(SIGNATURES_MAX);
    texts
}

fn json_list(json: &str) -> serde_json::Result<Vec<String>> {
    serde_json::from_str(json)
}

/// A store path that is written in full or by its base name.
fn parse_store_path(store_dir: &StoreDir, text: &str) -> Result<StorePath, StorePathError> {
    if text.starts_with('/') {
        StorePath::parse_full(store_dir, text)
    } else {
        text.parse()
    }
}

/// The most chunks of a NAR that are open at once. Those in a bucket download concurrently, which hides latency.
const OPEN_MAX: usize = 8;
/// The most imported signatures of a path. A node accepts 64, and needs some of them for its own.
const SIGNATURES_MAX: usize = 32;
