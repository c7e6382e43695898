//! Asks Nix's database which paths were built after a moment. Blocking.
//!
//! **Source**: `schema.sql` of Nix, whose ids only grow, and `registerOutputs`, which sets `ultimate`.

use std::collections::BTreeSet;
use std::thread::sleep;
use std::time::{Duration, UNIX_EPOCH};

use attic_node_core::sys::sqlite;
use attic_store::StorePath;
use rusqlite::Connection;
use serde::{Deserialize, Serialize};

use super::{LocalStore, NixError};
use crate::format::chain;

/// A moment in the history of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Mark {
    /// The id of the newest path.
    id: i64,
    /// In seconds since 1970.
    pub(crate) time: u64,
}

impl LocalStore {
    pub(crate) fn mark(&self, now: u64) -> Result<Mark, NixError> {
        let newest = |database: &Connection| {
            database.query_row("SELECT ifnull(max(id), 0) FROM ValidPaths", [], |row| {
                row.get(0)
            })
        };
        Ok(Mark {
            id: self.ask_database(newest)?.unwrap_or(0),
            time: now,
        })
    }

    /// The valid paths that were built here or by a remote builder; no sources, and none that were
    /// substituted. `is_thorough` reads all rows, and so also sees into a database that was replaced.
    pub(crate) fn built_since(
        &self,
        mark: Mark,
        is_thorough: bool,
    ) -> Result<BTreeSet<StorePath>, NixError> {
        let is_new = if is_thorough {
            "(id > ?1 OR registrationTime BETWEEN ?2 + 1 AND unixepoch())"
        } else {
            "id > ?1 AND ?2 >= 0"
        };
        let query = format!(
            "SELECT path, deriver, ifnull(ultimate, 0) FROM ValidPaths WHERE {is_new} AND ifnull(deriver, '') <> ''"
        );
        let rows = self.ask_database(|database| {
            let mut query = database.prepare(&query)?;
            let rows = query.query_map([mark.id, mark.time.cast_signed()], |row| {
                Ok((row.get(0)?, row.get(1)?, row.get(2)?))
            })?;
            rows.collect::<rusqlite::Result<Vec<(String, String, bool)>>>()
        })?;
        let mut built = BTreeSet::new();
        for (path, deriver, is_ultimate) in rows.unwrap_or_default() {
            if is_ultimate || self.has_log_since(base_name(&deriver), mark.time) {
                built.extend(base_name(&path).parse::<StorePath>());
            }
        }
        Ok(built)
    }

    /// The database has the result of a remote builder like any import, but Nix keeps its log here.
    fn has_log_since(&self, derivation: &str, time: u64) -> bool {
        let Some((dir, name)) = derivation.split_at_checked(2) else {
            return false;
        };
        let dir = self.log_dir.join("drvs").join(dir);
        // The times of files lag the clock a little.
        let since = UNIX_EPOCH + Duration::from_secs(time.saturating_sub(1));
        [name.to_owned(), format!("{name}.bz2")].iter().any(|file| {
            let modified = dir.join(file).metadata().and_then(|log| log.modified());
            modified.is_ok_and(|modified| modified >= since)
        })
    }

    /// `None` for a store that has never been used.
    fn ask_database<T>(
        &self,
        ask: impl Fn(&Connection) -> rusqlite::Result<T>,
    ) -> Result<Option<T>, NixError> {
        let file = self.state_dir.join("db/db.sqlite");
        let mut entries = self.physical_dir.read_dir().into_iter().flatten();
        if !file.exists() && entries.next().is_none() {
            return Ok(None);
        }
        let mut attempts = 0;
        loop {
            let answer = match sqlite::open(&file) {
                Ok(database) => ask(&database).map_err(|error| error.to_string()),
                Err(error) => Err(chain(&error)),
            };
            attempts += 1;
            match answer {
                Ok(answer) => return Ok(Some(answer)),
                // Nix may have begun or ended a write-ahead log meanwhile.
                Err(_) if attempts < ATTEMPTS_MAX => sleep(Duration::from_millis(20) * attempts),
                Err(cause) => return Err(NixError::Database(file, cause)),
            }
        }
    }
}

fn base_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

const ATTEMPTS_MAX: u32 = 5;
