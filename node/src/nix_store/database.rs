//! Reads valid paths and their references directly from Nix's SQLite database. **Source**: `schema.sql` of Nix.
//!
//! Connections to Nix's database and daemon are kept short, since an open one keeps a newer Nix from upgrading the
//! database.

use std::collections::BTreeSet;
use std::io;
use std::path::Path;

use attic_store::{StorePath, StorePathHash};
use rusqlite::{Connection, OptionalExtension, Result, Row};

use crate::nix_store::entry::{CatalogEntry, FullCatalogEntry, find_valid};
use crate::sys::sqlite;
use crate::sys::stamp::FileStamp;
use attic_store::nix_store_reader::{QueryExtent, ValidPath};

/// Looks paths up, and leaves out those that are not valid. Returns `None` if the file cannot be read, or has columns
/// that this code does not know. The caller should then run Nix instead. Blocks on the disk.
pub fn read_valid_paths(
    file: &Path,
    paths: &BTreeSet<StorePath>,
    extent: QueryExtent,
) -> Option<Vec<ValidPath>> {
    read_consistently(file, |database| {
        let all = database.prepare("SELECT * FROM ValidPaths").ok()?;
        // Determinate Nix adds a column that says where a path came from. A push would lose it if it read only ours.
        if all.column_count() != KNOWN_COLUMN_COUNT {
            return None;
        }
        let find_all = |hashes: &[StorePathHash]| find(database, hashes).map_err(io::Error::other);
        find_valid(paths, extent, find_all).ok()
    })
}

/// Like [`read_valid_paths`], but returns the paths that refer to one of these. All paths include the store directory.
pub fn read_referrers(file: &Path, paths: &[String]) -> Option<Vec<String>> {
    read_consistently(file, |database| {
        let mut found = Vec::new();
        for path in paths {
            found.extend(referrers(database, path).ok()?);
        }
        Some(found)
    })
}

fn read_consistently<T>(file: &Path, query: impl FnOnce(&Connection) -> Option<T>) -> Option<T> {
    let before = FileStamp::of(file);
    let database = sqlite::open(file).ok()?;
    database.execute_batch("BEGIN").ok()?;
    let found = query(&database)?;
    // A file without a write-ahead log is read without locks, so the result is void if the file has changed.
    (FileStamp::of(file) == before).then_some(found)
}

pub(super) fn referrers(database: &Connection, path: &str) -> Result<Vec<String>> {
    let query = "SELECT path FROM Refs JOIN ValidPaths ON referrer = id \
        WHERE reference = (SELECT id FROM ValidPaths WHERE path = ?)";
    let mut statement = database.prepare(query)?;
    statement.query_map([path], |row| row.get(0))?.collect()
}

/// The valid derivations that have this output.
pub(super) fn derivations_of(database: &Connection, output: &str) -> Result<Vec<String>> {
    let query =
        "SELECT v.path FROM DerivationOutputs o JOIN ValidPaths v ON drv = v.id WHERE o.path = ?";
    let mut statement = database.prepare(query)?;
    statement.query_map([output], |row| row.get(0))?.collect()
}

/// The next 4,096 paths after the row id `after`, with their ids. Derivations are left out: members never get them.
pub(super) fn read_page(database: &Connection, after: i64) -> Result<Vec<(i64, CatalogEntry)>> {
    let query = format!(
        "SELECT {ENTRY_COLUMNS} FROM ValidPaths WHERE id > ? AND substr(path, -4) <> '.drv' ORDER BY id LIMIT 4096"
    );
    let mut statement = database.prepare(&query)?;
    statement.query_map([after], parse_entry)?.collect()
}

/// The given paths that are valid.
pub(super) fn find(
    database: &Connection,
    hashes: &[StorePathHash],
) -> Result<Vec<FullCatalogEntry>> {
    // This finds the path that begins with `/nix/store/HASH-`. A range can use the index, and "." follows "-" in ASCII.
    let query = format!(
        "SELECT {ENTRY_COLUMNS}, hash, ifnull(narSize, 0), ifnull(deriver, ''), registrationTime FROM ValidPaths WHERE path > ?1 || '-' AND path < ?1 || '.'"
    );
    // Members look paths up one by one, and parsing these statements takes longer than running them.
    let mut references = database.prepare_cached(
        "SELECT path FROM Refs JOIN ValidPaths ON reference = id WHERE referrer = ?",
    )?;
    let mut details = |row: &Row| {
        let (id, entry) = parse_entry(row)?;
        Ok(FullCatalogEntry {
            entry,
            nar_hash: row.get(5)?,
            nar_size: row.get::<_, i64>(6)?.unsigned_abs(),
            deriver: row.get(7)?,
            registered_at: row.get::<_, i64>(8)?.unsigned_abs(),
            references: references
                .query_map([id], |row| row.get(0))?
                .collect::<Result<_>>()?,
        })
    };
    let mut paths = database.prepare_cached(&query)?;
    let mut found = Vec::new();
    for hash in hashes {
        let row = paths.query_row([format!("/nix/store/{hash}")], &mut details);
        found.extend(row.optional()?);
    }
    Ok(found)
}

fn parse_entry(row: &Row) -> Result<(i64, CatalogEntry)> {
    let entry = CatalogEntry {
        path: row.get(1)?,
        built_here: row.get(2)?,
        signatures: row.get(3)?,
        content_address: row.get(4)?,
    };
    Ok((row.get(0)?, entry))
}

const KNOWN_COLUMN_COUNT: usize = 9;
/// These are columns 0 to 4 of each row that [`parse_entry`] gets. `ultimate` means that this machine built the path.
const ENTRY_COLUMNS: &str = "id, path, ifnull(ultimate, 0), ifnull(sigs, ''), ifnull(ca, '')";
