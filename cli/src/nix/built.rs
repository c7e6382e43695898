//! Queries Nix's database for the paths that were added after a [`StoreMark`]. CI jobs and `exec` thus also find builds
//! that no post-build-hook has reported, and `watch-store` finds all new paths. All functions block.
//!
//! **Source**: `schema.sql` of Nix, whose ids only grow, and `registerOutputs`, which marks local builds as `ultimate`.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, TryLockError};
use std::thread::sleep;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use attic_node_core::auto_push::policy::fetched::has_log_since;
use attic_node_core::sys::sqlite;
use attic_store::StorePath;
use attic_store::derivation::outputs;
use rusqlite::{Connection, Params};
use serde::{Deserialize, Serialize};

use super::{LocalStore, NixError, store_path_in};
use crate::format::chain;

/// A moment in the history of a store, after which builds can be searched for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoreMark {
    /// The last id that Nix has given to a path.
    id: i64,
    /// In seconds since 1970.
    pub(crate) time: u64,
    #[serde(default)]
    nanos: u32,
}

impl StoreMark {
    /// This mark's id with the earlier time of `other`, since a remote build's log may be much older than its result.
    pub(crate) fn with_time_of(self, other: Self) -> Self {
        Self {
            id: self.id,
            ..other
        }
    }
}

/// Built paths, each with its derivation.
pub(crate) type BuiltPaths = BTreeMap<StorePath, Option<StorePath>>;

/// Some of the paths that have become valid since a mark.
pub(crate) struct NewPathPage {
    pub(crate) paths: Vec<StorePath>,
    /// The mark from which the search goes on.
    pub(crate) end: StoreMark,
    pub(crate) has_more: bool,
}

impl LocalStore {
    pub(crate) fn mark(&self) -> Result<StoreMark, NixError> {
        let now = UNIX_EPOCH.elapsed().unwrap_or_default();
        let query = "SELECT ifnull(max(seq), 0) FROM sqlite_sequence WHERE name = 'ValidPaths'";
        let id = self.query_database(|database| database.query_row(query, [], |row| row.get(0)))?;
        Ok(StoreMark {
            id: id.unwrap_or(0),
            time: now.as_secs(),
            nanos: now.subsec_nanos(),
        })
    }

    /// The first of the paths that have become valid since `mark`, whether built, fetched or added.
    pub(crate) fn valid_since(&self, mark: StoreMark) -> Result<NewPathPage, NixError> {
        let mut end = self.mark()?;
        let has_more = end.id - mark.id > PAGE_IDS;
        if has_more {
            end = StoreMark {
                id: mark.id + PAGE_IDS,
                ..mark
            };
        }
        let paths = match end.id.cmp(&mark.id) {
            Ordering::Equal => Vec::new(),
            Ordering::Greater => {
                let query = "SELECT path FROM ValidPaths WHERE id > ?1 AND id <= ?2";
                self.select_paths(query, [mark.id, end.id])?
            }
            // The database was replaced, so its ids do not tell which paths are new.
            Ordering::Less => {
                let query = "SELECT path FROM ValidPaths WHERE registrationTime >= ?1 AND id <= ?2";
                self.select_paths(query, [mark.time.cast_signed(), end.id])?
            }
        };
        Ok(NewPathPage {
            paths,
            end,
            has_more,
        })
    }

    /// Whether a path that became valid between two marks is gone again.
    pub(crate) fn has_deleted_between(
        &self,
        first: StoreMark,
        last: StoreMark,
    ) -> Result<bool, NixError> {
        let query = "SELECT count(*) FROM ValidPaths WHERE id > ?1 AND id <= ?2";
        let left: Option<i64> = self.query_database(|database| {
            database.query_row(query, [first.id, last.id], |row| row.get(0))
        })?;
        Ok(left.unwrap_or(0) < last.id - first.id)
    }

    /// The derivations that have run since `mark`, successfully or not. Their logs survive a garbage collection.
    pub(crate) fn logged_since(&self, mark: StoreMark) -> BTreeSet<StorePath> {
        let since = UNIX_EPOCH + Duration::new(mark.time, mark.nanos);
        let mut derivations = BTreeSet::new();
        let shards = fs::read_dir(self.log_dir.join("drvs"));
        for dir in shards.into_iter().flatten().flatten() {
            for log in fs::read_dir(dir.path()).into_iter().flatten().flatten() {
                if is_modified_since(log.metadata(), since) {
                    let name =
                        format!("{}{}", dir.file_name().display(), log.file_name().display());
                    derivations.extend(name.trim_end_matches(".bz2").parse::<StorePath>());
                }
            }
        }
        derivations
    }

    /// The outputs of a derivation that was built a moment ago; none if they are not known.
    ///
    /// Only the database knows those of a content-addressed derivation, and of one that another
    /// machine has sent: a remote builder does not store its file.
    pub(crate) fn outputs_just_built(&self, derivation: &str) -> Vec<StorePath> {
        let text = fs::read(derivation).unwrap_or_default();
        let named: Vec<StorePath> = outputs(&String::from_utf8_lossy(&text))
            .iter()
            .filter_map(|path| store_path_in(path))
            .collect();
        if !named.is_empty() {
            return named;
        }
        // No database index covers the deriver, so only the most recent rows are searched.
        let query = "SELECT path FROM ValidPaths WHERE id > (SELECT max(id) FROM ValidPaths) - ?1 AND deriver = ?2";
        self.select_paths(query, (RECENT_PATHS, derivation))
            .unwrap_or_default()
    }

    /// The valid paths that were built since `mark`, here or by a remote builder: no sources, and none that were
    /// substituted. `is_thorough` reads all rows, and so also works for a database that was replaced.
    pub(crate) fn built_since(
        &self,
        mark: StoreMark,
        is_thorough: bool,
    ) -> Result<BuiltPaths, NixError> {
        let is_new = if is_thorough {
            "(id > ?1 OR registrationTime BETWEEN ?2 + 1 AND unixepoch())"
        } else {
            // The second condition is always true, and only makes both queries take the same parameters.
            "id > ?1 AND ?2 >= 0"
        };
        let query = format!(
            "SELECT path, deriver, ifnull(ultimate, 0) FROM ValidPaths WHERE {is_new} AND ifnull(deriver, '') <> ''"
        );
        let rows = self.query_database(|database| {
            let mut query = database.prepare(&query)?;
            let rows = query.query_map([mark.id, mark.time.cast_signed()], |row| {
                Ok((row.get(0)?, row.get(1)?, row.get(2)?))
            })?;
            rows.collect::<rusqlite::Result<Vec<(String, String, bool)>>>()
        })?;
        let mut built = BuiltPaths::new();
        for (path, deriver, is_ultimate) in rows.unwrap_or_default() {
            if let Some(deriver) = store_path_in(&deriver)
                && (is_ultimate || has_log_since(&self.log_dir, &deriver, mark.time))
                && let Some(path) = store_path_in(&path)
            {
                built.insert(path, Some(deriver));
            }
        }
        Ok(built)
    }

    /// Whether Nix still has the lock of a path, which it keeps until its post-build-hook has ended.
    ///
    /// **Source**: `PathLocks` in Nix's `pathlocks.cc`, and the callers of `runPostBuildHook`.
    pub(crate) fn is_locked(&self, path: &StorePath) -> bool {
        let lock = File::open(self.physical_dir.join(format!("{path}.lock")));
        lock.is_ok_and(|lock| matches!(lock.try_lock_shared(), Err(TryLockError::WouldBlock)))
    }

    /// The paths that have become valid since a mark and come from no cache: builds and sources.
    pub(crate) fn made_since(&self, mark: StoreMark) -> Result<BTreeSet<StorePath>, NixError> {
        let query =
            "SELECT path FROM ValidPaths WHERE id > ?1 AND (ultimate = 1 OR ifnull(sigs, '') = '')";
        Ok(self.select_paths(query, [mark.id])?.into_iter().collect())
    }

    fn select_paths(
        &self,
        query: &str,
        params: impl Params + Copy,
    ) -> Result<Vec<StorePath>, NixError> {
        let paths = self.query_database(|database| {
            let mut query = database.prepare(query)?;
            let rows = query.query_map(params, |row| row.get(0))?;
            rows.collect::<rusqlite::Result<Vec<String>>>()
        })?;
        let paths = paths.unwrap_or_default();
        let parsed = paths.iter().filter_map(|path| store_path_in(path));
        Ok(parsed.collect())
    }

    /// Opens the database and runs `run_query`, with retries. Returns `None` for a store that has never been used.
    fn query_database<T>(
        &self,
        run_query: impl Fn(&Connection) -> rusqlite::Result<T>,
    ) -> Result<Option<T>, NixError> {
        let file = self.state_dir.join("db/db.sqlite");
        let mut entries = self.physical_dir.read_dir().into_iter().flatten();
        if !file.exists() && entries.next().is_none() {
            return Ok(None);
        }
        let mut attempts = 0;
        loop {
            let result = match sqlite::open(&file) {
                Ok(database) => run_query(&database).map_err(|error| error.to_string()),
                Err(error) => Err(chain(&error)),
            };
            attempts += 1;
            match result {
                Ok(result) => return Ok(Some(result)),
                // Nix may have begun or ended a write-ahead log meanwhile.
                Err(_) if attempts < ATTEMPTS_MAX => sleep(Duration::from_millis(20) * attempts),
                Err(cause) => return Err(NixError::Database(file, cause)),
            }
        }
    }
}

fn is_modified_since(file: std::io::Result<fs::Metadata>, since: SystemTime) -> bool {
    let modified = file.and_then(|file| file.modified());
    modified.is_ok_and(|modified| modified >= since)
}

/// How often a running command looks for new paths.
pub(crate) const SEARCH_INTERVAL: Duration = Duration::from_secs(1);
/// The ids that a [`NewPathPage`] spans at most, which bounds its memory.
const PAGE_IDS: i64 = 10_000;
const ATTEMPTS_MAX: u32 = 5;
const RECENT_PATHS: i64 = 4096;

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;
    use crate::fixtures::path;

    fn empty_store() -> (TempDir, LocalStore, Connection) {
        let root = tempfile::tempdir().unwrap();
        let store = LocalStore::named(root.path()).unwrap();
        fs::create_dir_all(store.state_dir.join("db")).unwrap();
        let database = Connection::open(store.state_dir.join("db/db.sqlite")).unwrap();
        let schema = "CREATE TABLE ValidPaths (id INTEGER PRIMARY KEY AUTOINCREMENT, path, registrationTime)";
        database.execute_batch(schema).unwrap();
        (root, store, database)
    }

    /// Adds the path whose number is `id`.
    fn register(database: &Connection, id: i64, time: u64) {
        let full = format!("/nix/store/{}", path(id.cast_unsigned()));
        let row = (id, full, time.cast_signed());
        let insert = "INSERT INTO ValidPaths VALUES (?1, ?2, ?3)";
        database.execute(insert, row).unwrap();
    }

    #[test]
    fn each_new_path_is_in_exactly_one_page() {
        let (_root, store, database) = empty_store();
        register(&database, 1, 0);
        let mut mark = store.mark().unwrap();
        for id in [2, 10_001, 10_002, 30_002] {
            register(&database, id, 0);
        }
        for (paths, has_more) in [
            (vec![path(2), path(10_001)], true),
            (vec![path(10_002)], true),
            (vec![], true),
            (vec![path(30_002)], false),
            (vec![], false),
        ] {
            let page = store.valid_since(mark).unwrap();
            assert_eq!((page.paths, page.has_more), (paths, has_more));
            mark = page.end;
        }
    }

    #[test]
    fn new_paths_of_a_replaced_database_are_found_by_their_time() {
        let (_root, store, database) = empty_store();
        let mark = StoreMark {
            id: 100,
            time: 1000,
            nanos: 0,
        };
        register(&database, 1, 999);
        register(&database, 2, 1000);
        let page = store.valid_since(mark).unwrap();
        assert_eq!(page.paths, [path(2)]);
        register(&database, 3, 0);
        assert_eq!(store.valid_since(page.end).unwrap().paths, [path(3)]);
    }
}
