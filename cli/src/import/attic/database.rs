//! SQL queries and raw rows of attic's database.
//!
//! Supports attic's SQLite files since 2023, and tables copied from PostgreSQL as text. There, numbers are strings
//! (hence `+ 0` in the queries), booleans are `t` or `f`, and NULL is empty. The state `V` means valid.
//!
//! **Source**: `server/src/database` of attic: `migration` for the tables, `entity` for their contents.

use std::collections::HashMap;
use std::path::Path;
use std::sync::{Mutex, MutexGuard};

use attic_node_core::sys::sqlite::{self, SqliteOpenError};
use attic_store::hash::NarHash;
use attic_store::store_path::StorePathHash;
use attic_store::topological::references_first;
use rusqlite::{Connection, Row, ToSql};

use crate::import::{ImportError, Result};

/// A read-only connection.
#[derive(Debug)]
pub(super) struct AtticDatabase(Mutex<Connection>);

pub(super) struct CacheRow {
    pub(super) id: i64,
    pub(super) name: String,
    pub(super) keypair: String,
    pub(super) is_public: bool,
    pub(super) store_dir: String,
    pub(super) priority: i64,
    /// A JSON list.
    pub(super) upstream_key_names: String,
    pub(super) retention_period: Option<i64>,
}

/// A row of `object`, with the NAR it points to.
pub(super) struct ObjectRow {
    pub(super) store_path: String,
    /// A JSON list of base names.
    pub(super) references: String,
    pub(super) deriver: Option<String>,
    /// A JSON list.
    pub(super) signatures: String,
    pub(super) ca: Option<String>,
    /// `None` if the NAR is gone.
    pub(super) nar_hash: Option<String>,
    pub(super) nar_size: i64,
    /// How the NAR is compressed for clients.
    pub(super) compression: Option<String>,
}

pub(super) struct ChunkRow {
    /// `sha256:<hex>` of the plain chunk.
    pub(super) hash: String,
    pub(super) compression: String,
    /// The file's location, as JSON.
    pub(super) remote_file: String,
}

impl AtticDatabase {
    /// Opens a file without changing it.
    pub(super) fn open(path: &Path) -> Result<Self> {
        let connection = sqlite::open(path).map_err(|error| match error {
            SqliteOpenError::File(source) => ImportError::File(path.to_owned(), source),
            SqliteOpenError::NotSqlite => ImportError::NotSqlite(path.to_owned()),
            SqliteOpenError::Open { has_log, source } => ImportError::Open {
                path: path.to_owned(),
                has_log,
                source,
            },
        })?;
        Ok(Self(Mutex::new(connection)))
    }

    /// Caches that were not deleted, by name.
    pub(super) fn caches(&self) -> Result<Vec<CacheRow>> {
        self.rows(CACHES, &[], |row| {
            Ok(CacheRow {
                id: row.get(0)?,
                name: row.get(1)?,
                keypair: row.get(2)?,
                is_public: row.get(3)?,
                store_dir: row.get(4)?,
                priority: row.get(5)?,
                upstream_key_names: row.get(6)?,
                retention_period: row.get(7)?,
            })
        })
    }

    /// Ids of a cache's objects (store paths), references first. One pass numbers them, and a second reads references.
    pub(super) fn objects(&self, cache: i64) -> Result<Vec<i64>> {
        let connection = self.lock();
        let mut statement = connection.prepare(OBJECTS)?;
        let mut ids = Vec::new();
        let mut numbers = HashMap::new();
        let mut rows = statement.query([cache])?;
        while let Some(row) = rows.next()? {
            if let Some(hash) = hash_part(&row.get::<_, String>(1)?) {
                numbers.insert(hash, ids.len());
            }
            ids.push(row.get(0)?);
        }
        drop(rows);
        let mut references = vec![Vec::new(); ids.len()];
        let mut rows = statement.query([cache])?;
        while let Some(row) = rows.next()? {
            let number = hash_part(&row.get::<_, String>(1)?);
            let Some(number) = number.and_then(|hash| numbers.get(&hash)) else {
                continue;
            };
            // A malformed list is reported when the object is imported.
            let names =
                serde_json::from_str::<Vec<String>>(&row.get::<_, String>(2)?).unwrap_or_default();
            let hashes = names.iter().filter_map(|name| hash_part(name));
            references[*number] = hashes.filter_map(|hash| numbers.get(&hash)).collect();
        }
        let order = references_first(0..ids.len(), |at| references[at].iter().map(|at| **at));
        Ok(order.into_iter().map(|at| ids[at]).collect())
    }

    /// Objects in the order of `ids`, skipping deleted objects.
    pub(super) fn paths(&self, ids: &[i64]) -> Result<Vec<ObjectRow>> {
        let row = |row: &Row<'_>| {
            Ok(ObjectRow {
                store_path: row.get(0)?,
                references: row.get(1)?,
                deriver: row.get(2)?,
                signatures: row.get(3)?,
                ca: row.get(4)?,
                nar_hash: row.get(5)?,
                nar_size: row.get(6)?,
                compression: row.get(7)?,
            })
        };
        let connection = self.lock();
        let mut statement = connection.prepare(OBJECT)?;
        let mut objects = Vec::with_capacity(ids.len());
        for id in ids {
            for object in statement.query_map([id], row)? {
                objects.push(object?);
            }
        }
        Ok(objects)
    }

    /// Ids of the valid NARs with this hash.
    pub(super) fn nars(&self, hash: &NarHash) -> Result<Vec<i64>> {
        let hash = format!("sha256:{}", hash.hex());
        self.rows(NARS, &[&hash], |row| row.get(0))
    }

    /// The chunks of a NAR in order, with `None` for a missing row, or at the end if the NAR should have more chunks.
    pub(super) fn chunks(&self, nar: i64) -> Result<Vec<Option<ChunkRow>>> {
        let mut chunks = self.rows(CHUNKS, &[&nar], |row| {
            let hash: Option<String> = row.get(0)?;
            hash.map(|_| chunk_from_row(row)).transpose()
        })?;
        let count: u32 = self.lock().query_row(CHUNK_COUNT, [nar], |r| r.get(0))?;
        if chunks.len() < count as usize {
            chunks.push(None);
        }
        Ok(chunks)
    }

    /// The valid chunks with this hash, `sha256:<hex>`.
    pub(super) fn chunks_by_hash(&self, hash: &str) -> Result<Vec<ChunkRow>> {
        self.rows(SAME_CHUNKS, &[&hash], chunk_from_row)
    }

    fn rows<T>(
        &self,
        sql: &str,
        parameters: &[&dyn ToSql],
        read: fn(&Row<'_>) -> rusqlite::Result<T>,
    ) -> Result<Vec<T>> {
        let connection = self.lock();
        let mut statement = connection.prepare(sql)?;
        let rows: Result<_, _> = statement.query_map(parameters, read)?.collect();
        Ok(rows?)
    }

    fn lock(&self) -> MutexGuard<'_, Connection> {
        self.0.lock().expect("no panic under this lock")
    }
}

fn chunk_from_row(row: &Row<'_>) -> rusqlite::Result<ChunkRow> {
    Ok(ChunkRow {
        hash: row.get(0)?,
        compression: row.get(1)?,
        remote_file: row.get(2)?,
    })
}

/// The hash part that a base name, or a full store path, begins with.
fn hash_part(name: &str) -> Option<StorePathHash> {
    name.rsplit('/').next()?.get(..HASH_LEN)?.parse().ok()
}

const HASH_LEN: usize = 32;

const CACHES: &str = "
    SELECT id + 0, name, keypair, is_public IN (1, 't', 'true'), store_dir, priority + 0,
           upstream_cache_key_names, NULLIF(retention_period, '') + 0
    FROM cache WHERE NULLIF(deleted_at, '') IS NULL ORDER BY name";
const OBJECTS: &str = "
    SELECT id + 0, store_path_hash, \"references\" FROM object WHERE cache_id = ?1 ORDER BY id + 0";
const OBJECT: &str = "
    SELECT o.store_path, o.\"references\", NULLIF(o.deriver, ''), o.sigs, NULLIF(o.ca, ''),
           n.nar_hash, IFNULL(n.nar_size, 0) + 0, n.compression
    FROM object o LEFT JOIN nar n ON n.id = o.nar_id WHERE o.id = ?1";
const NARS: &str = "SELECT id + 0 FROM nar WHERE nar_hash = ?1 AND state = 'V'";
const CHUNKS: &str = "
    SELECT c.chunk_hash, c.compression, c.remote_file
    FROM chunkref r LEFT JOIN chunk c ON c.id = r.chunk_id WHERE r.nar_id = ?1 ORDER BY r.seq + 0";
const CHUNK_COUNT: &str = "SELECT num_chunks + 0 FROM nar WHERE id = ?1";
const SAME_CHUNKS: &str = "
    SELECT chunk_hash, compression, remote_file FROM chunk WHERE chunk_hash = ?1 AND state = 'V'";
