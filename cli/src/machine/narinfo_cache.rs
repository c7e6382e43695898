//! Reads Nix's own SQLite cache of narinfos, and clears from it a node that is down or has new keys.
//!
//! Nix skips a substituter that it cannot open. But before 2.32 it fails a build if it has the substituter in this
//! cache and then gets no response.
//!
//! **Source**: `nar-info-disk-cache.cc` and `http-binary-cache-store.cc` of Nix.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use attic_store::StorePathHash;
use rusqlite::{Connection, OpenFlags};
use rustix::process::geteuid;

use crate::machine::daemon;
use crate::machine::service::home_of;
use crate::nix::store_location::user_dir;
use crate::nix_conf::{cache_name, is_same_cache};

/// Forgets the caches of the nodes at these URLs, in Nix's files of all formats. Returns whether that has worked.
pub(crate) fn forget(nodes: &[String]) -> bool {
    let mut has_worked = true;
    for file in directories().iter().flat_map(|dir| databases(dir)) {
        has_worked &= forget_in(&file, nodes).is_ok();
    }
    has_worked
}

/// The narinfo databases of the Nix process that downloads for this user.
pub(crate) struct NarinfoCache(Vec<Connection>);

/// What Nix has cached of one substituter's response for one path.
pub(crate) struct CachedNarinfo {
    /// In seconds since 1970.
    pub(crate) at: u64,
    /// `None` for a miss.
    pub(crate) nar_url: Option<String>,
    pub(crate) signatures: String,
}

impl NarinfoCache {
    /// Returns `None` if the databases are the daemon's, which only root can read.
    pub(crate) fn open() -> Option<Self> {
        let dirs = if !daemon::is_there() {
            Vec::from_iter(user_dir("CACHE", ".cache"))
        } else if geteuid().is_root() {
            directories()
        } else {
            return None;
        };
        // After an upgrade of Nix, the file of the earlier format stays.
        let changed_at = |file: &PathBuf| file.metadata().and_then(|file| file.modified()).ok();
        let files = dirs
            .iter()
            .filter_map(|dir| databases(dir).max_by_key(changed_at));
        Some(Self(files.filter_map(|file| open(&file).ok()).collect()))
    }

    pub(crate) fn entries(&self, cache_url: &str, hash: &StorePathHash) -> Vec<CachedNarinfo> {
        self.0
            .iter()
            .flat_map(|database| entries_in(database, cache_url, hash).unwrap_or_default())
            .collect()
    }

    /// Deletes the misses that were cached since this Unix time, so that a diagnosis does not affect later builds.
    pub(crate) fn forget_misses_since(&self, seconds: u64) {
        for database in &self.0 {
            let _ = database.execute(
                "DELETE FROM NARs WHERE present = 0 AND timestamp >= ?",
                [seconds.cast_signed()],
            );
        }
    }
}

fn entries_in(
    database: &Connection,
    cache_url: &str,
    hash: &StorePathHash,
) -> rusqlite::Result<Vec<CachedNarinfo>> {
    let mut query = database.prepare(
        "SELECT c.url, n.timestamp, iif(n.present, n.url, NULL), ifnull(n.sigs, '') \
         FROM BinaryCaches c CROSS JOIN NARs n ON n.cache = c.id \
         WHERE n.hashPart = ? AND c.url NOT LIKE '%#%'",
    )?;
    let mut rows = query.query([hash.to_string()])?;
    let mut entries = Vec::new();
    while let Some(row) = rows.next()? {
        if is_same_cache(&row.get::<_, String>(0)?, cache_url) {
            entries.push(CachedNarinfo {
                at: row.get::<_, i64>(1)?.cast_unsigned(),
                nar_url: row.get(2)?,
                signatures: row.get(3)?,
            });
        }
    }
    Ok(entries)
}

fn databases(dir: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let is_database = |name: &str| name.starts_with("binary-cache-") && name.ends_with(".sqlite");
    let files = fs::read_dir(dir).into_iter().flatten().flatten();
    files
        .filter(move |file| file.file_name().to_str().is_some_and(is_database))
        .map(|file| file.path())
}

fn open(file: &Path) -> rusqlite::Result<Connection> {
    Connection::open_with_flags(file, OpenFlags::SQLITE_OPEN_READ_WRITE)
}

fn forget_in(file: &Path, nodes: &[String]) -> rusqlite::Result<()> {
    let database = open(file)?;
    let mut query = database.prepare("SELECT url FROM BinaryCaches WHERE url NOT LIKE '%#%'")?;
    let urls = query.query_map([], |row| row.get(0))?;
    for url in urls.collect::<Result<Vec<String>, _>>()? {
        let is_at = |node| is_same_cache(&url, &format!("{node}/{}", cache_name(&url)));
        if nodes.iter().any(is_at) {
            // A running Nix still refers to the row, so it is renamed to `URL#id`, which the queries here skip.
            let rename = "UPDATE BinaryCaches SET url = url || '#' || id WHERE url = ?";
            database.execute(rename, [&url])?;
        }
    }
    Ok(())
}

/// Nix's cache directories: this user's, and for root also those of the daemon and of a single-user Nix's owner.
fn directories() -> Vec<PathBuf> {
    let mut all = Vec::from_iter(user_dir("CACHE", ".cache"));
    if geteuid().is_root() {
        all.extend(DAEMON_DIRS.map(PathBuf::from));
        all.extend(home_of_nix_owner().map(|home| home.join(".cache/nix")));
    }
    all
}

fn home_of_nix_owner() -> Option<PathBuf> {
    let owner = fs::metadata("/nix/var/nix").ok()?.uid();
    if owner == 0 {
        return None;
    }
    home_of(&owner.to_string())
}

/// The daemon's cache directories, for Nix on Linux and on macOS, and for Lix.
const DAEMON_DIRS: [&str; 4] = [
    "/root/.cache/nix",
    "/var/root/.cache/nix",
    "/var/cache/nix",
    "/var/cache/nix/nix",
];
