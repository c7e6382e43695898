//! Looks up the valid paths of a Nix store: in its SQLite database if that can be read, and else through its daemon.
//! It blocks on I/O, and never writes to the store.

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};
use std::time::SystemTime;
use std::{fs, io};

use attic_store::{PathInfo, StoreDir, StorePath, StorePathHash};
use parking_lot::{Mutex, MutexGuard};
use rusqlite::Connection;

use crate::nix_store::daemon::NixDaemon;
use crate::nix_store::database;
use crate::nix_store::entry::{CatalogEntry, FullCatalogEntry, find_valid, parse_store_path};
use crate::nix_store::session::DaemonSession;
use crate::sys::log::chain;
use crate::sys::sqlite;
use crate::sys::stamp::FileStamp;
use attic_store::nix_store_reader::{NixStoreReader, QueryExtent, ValidPath};

pub(super) struct ValidPathCatalog {
    root: PathBuf,
    /// The connection, and the version when it was opened. If there was no write-ahead log, SQLite treats the file as
    /// immutable, so the connection is replaced when the version changes. There must be no second one: closing any
    /// descriptor of a file drops all locks that the process has on that file.
    database: Mutex<Option<(Connection, CatalogVersion)>>,
    session: Mutex<DaemonSession>,
    /// Caches the entries from the daemon that were marked [`EntryCacheability::Final`], which saves a request each.
    final_entries: Mutex<HashMap<String, CatalogEntry>>,
}

/// A value that changes when paths are added or deleted, and when they are signed if
/// [`ValidPathCatalog::notices_signatures`].
#[derive(PartialEq)]
pub(super) struct CatalogVersion {
    store: FileStamp,
    database: FileStamp,
    /// The length and modification time of the write-ahead log, unless it is empty. A [`FileStamp`] would change
    /// whenever Nix merely opens the database.
    log: Option<(u64, SystemTime)>,
}

/// Tells [`ValidPathCatalog::each`] whether an entry may be cached, or must be read again in case it gets new
/// signatures.
#[derive(PartialEq)]
pub(super) enum EntryCacheability {
    Final,
    Revisit,
}

impl NixStoreReader for ValidPathCatalog {
    type Error = io::Error;

    fn store_dir(&self) -> StoreDir {
        StoreDir::default()
    }

    fn derivation(&self, path: &StorePath) -> Option<String> {
        let bytes = fs::read(self.location(path)).ok()?;
        Some(String::from_utf8_lossy_owned(bytes))
    }

    fn location(&self, path: &StorePath) -> PathBuf {
        self.root.join(format!("nix/store/{path}"))
    }

    fn log_dir(&self) -> PathBuf {
        self.root.join("nix/var/log/nix")
    }

    fn referrers(&self, paths: &BTreeSet<StorePath>) -> io::Result<BTreeSet<StorePath>> {
        let mut referrers = BTreeSet::new();
        for path in paths {
            let path = path.full(&StoreDir::default());
            let found = self
                .read(|database| database::referrers(database, &path))
                .or_else(|_| self.request(|daemon| daemon.referrers(&path)))?;
            referrers.extend(found.iter().filter_map(|path| parse_store_path(path)));
        }
        Ok(referrers)
    }

    fn valid_paths(
        &self,
        paths: &BTreeSet<StorePath>,
        extent: QueryExtent,
    ) -> io::Result<Vec<ValidPath>> {
        find_valid(paths, extent, |hashes| self.find_all(hashes))
    }
}

impl ValidPathCatalog {
    pub(super) fn new(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            database: Mutex::default(),
            session: Mutex::new(DaemonSession::new(root.join(SOCKET))),
            final_entries: Mutex::default(),
        }
    }

    pub(super) fn version(&self) -> CatalogVersion {
        let log_file = self.root.join(DATABASE_LOG);
        let log = log_file.metadata().ok().filter(|log| log.len() > 0);
        CatalogVersion {
            store: FileStamp::of(&self.root.join("nix/store")),
            database: FileStamp::of(&self.root.join(DATABASE)),
            log: log.and_then(|log| Some((log.len(), log.modified().ok()?))),
        }
    }

    /// Whether [`CatalogVersion`] reflects new signatures. They change only the database, which this user may not see.
    pub(super) fn notices_signatures(&self) -> bool {
        self.root.join(DATABASE).exists()
    }

    /// Whether the database is open or in use. This never blocks.
    pub(super) fn is_database_open(&self) -> bool {
        self.database
            .try_lock()
            .is_none_or(|database| database.is_some())
    }

    /// The database stays open until this is called, since opening it costs more than a query, and may read a
    /// write-ahead log of 160 MB.
    pub(super) fn close_database(&self) {
        *self.database.lock() = None;
    }

    pub(super) fn find(&self, hash: &StorePathHash) -> io::Result<Option<FullCatalogEntry>> {
        Ok(self.find_all(&[*hash])?.pop())
    }

    /// `None` also if the store cannot be read.
    pub(super) fn info(&self, hash: &StorePathHash) -> Option<PathInfo> {
        self.find(hash).ok()??.parse()
    }

    /// The given paths that are valid.
    pub(super) fn find_all(&self, hashes: &[StorePathHash]) -> io::Result<Vec<FullCatalogEntry>> {
        let from_daemon = |daemon: &mut NixDaemon| {
            let found = hashes.iter().map(|hash| daemon.find(hash));
            found.filter_map(Result::transpose).collect()
        };
        self.read(|database| database::find(database, hashes))
            .or_else(|error| self.request(from_daemon).map_err(|_| error))
    }

    /// A valid derivation that has this output. `None` also if the store cannot be read.
    pub(super) fn derivation_of(&self, output: &StorePath) -> Option<StorePath> {
        let output = output.full(&StoreDir::default());
        let derivations = self
            .read(|database| database::derivations_of(database, &output))
            .or_else(|_| self.request(|daemon| daemon.derivations_of(&output)));
        parse_store_path(derivations.ok()?.first()?)
    }

    /// Visits every path except derivations. If the database fails midway, it starts again with the daemon, so a path
    /// may be visited twice. It reads a page at a time, so that other threads can look up paths meanwhile.
    pub(super) fn each(
        &self,
        visit: &mut dyn FnMut(&CatalogEntry) -> EntryCacheability,
    ) -> io::Result<()> {
        let mut after = 0;
        loop {
            match self.read(|database| database::read_page(database, after)) {
                Ok(page) if page.is_empty() => return Ok(()),
                Ok(page) => {
                    for (id, entry) in page {
                        after = id;
                        visit(&entry);
                    }
                }
                Err(error) => return self.each_from_daemon(visit).map_err(|_| error),
            }
        }
    }

    fn each_from_daemon(
        &self,
        visit: &mut dyn FnMut(&CatalogEntry) -> EntryCacheability,
    ) -> io::Result<()> {
        // The daemon caches its replies for as long as a connection lasts, so a new one is needed.
        self.session.lock().close();
        let mut final_entries = self.final_entries.lock();
        let paths = self.request(NixDaemon::all_paths)?.into_iter();
        let mut before = std::mem::take(&mut *final_entries);
        for path in paths.filter(|path| !path.ends_with(".drv")) {
            let entry = match before.remove(&path) {
                None => self
                    .request(|daemon| daemon.query_details(path))?
                    .map(|details| details.entry),
                known => known,
            };
            if let Some(entry) = entry
                && visit(&entry) == EntryCacheability::Final
            {
                final_entries.insert(entry.path.clone(), entry);
            }
        }
        Ok(())
    }

    /// Keeps Nix from collecting `path` for the next seconds, if there is a daemon.
    pub(super) fn protect(&self, path: &StorePath) {
        self.session.lock().protect(path.full(&StoreDir::default()));
    }

    pub(super) fn session(&self) -> MutexGuard<'_, DaemonSession> {
        self.session.lock()
    }

    fn read<T>(&self, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> io::Result<T> {
        let file = self.root.join(DATABASE);
        let mut database = self.database.lock();
        let version = self.version();
        let kept = database.take();
        let opened = match kept.filter(|(_, opened_at)| *opened_at == version) {
            Some((connection, _)) => Ok(connection),
            None => sqlite::open(&file).map_err(|error| chain(&error)),
        };
        let read = opened.and_then(|connection| {
            let rows = query(&connection).map_err(|error| chain(&error))?;
            *database = Some((connection, version));
            Ok(rows)
        });
        // A fair unlock lets a waiting lookup run before a scan takes the lock again for its next page.
        MutexGuard::unlock_fair(database);
        read.map_err(|cause| io::Error::other(format!("read {}: {cause}", file.display())))
    }

    fn request<T>(&self, request: impl FnOnce(&mut NixDaemon) -> io::Result<T>) -> io::Result<T> {
        self.session.lock().request(request)
    }
}

const DATABASE: &str = "nix/var/nix/db/db.sqlite";
const DATABASE_LOG: &str = "nix/var/nix/db/db.sqlite-wal";
const SOCKET: &str = "nix/var/nix/daemon-socket/socket";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_kept_until_it_is_closed_or_the_database_changes() {
        let root = tempfile::tempdir().unwrap();
        let file = root.path().join(DATABASE);
        fs::create_dir_all(file.parent().unwrap()).unwrap();
        let write = |sql| Connection::open(&file).unwrap().execute_batch(sql).unwrap();
        write("PRAGMA journal_mode = wal; CREATE TABLE first (id)");
        let catalog = ValidPathCatalog::new(root.path());
        let run = |sql| catalog.read(|database| database.execute_batch(sql)).is_ok();

        assert!(run("ATTACH ':memory:' AS mark"));
        assert!(run("DETACH mark"));
        write("CREATE TABLE second (id)");
        assert!(run("SELECT * FROM second; ATTACH ':memory:' AS mark"));
        assert!(catalog.is_database_open());
        catalog.close_database();
        assert!(!catalog.is_database_open());
        assert!(!run("DETACH mark"));
    }
}
