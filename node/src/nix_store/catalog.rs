//! The valid paths of a Nix store: from its database if that can be read, else from its daemon.
//! Blocking, and never writes to the store.

use std::collections::HashMap;
use std::io;
use std::io::ErrorKind::{ConnectionRefused, InvalidInput, NotFound};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use attic_store::{StoreDir, StorePath, StorePathHash};
use parking_lot::{Mutex, MutexGuard};
use rusqlite::Connection;

use crate::nix_store::daemon::Daemon;
use crate::nix_store::database;
use crate::nix_store::entry::{Details, Entry};
use crate::sys::log::chain;
use crate::sys::sqlite;
use crate::sys::stamp::Stamp;

pub(super) struct Catalog {
    root: PathBuf,
    /// Held open, because an ordinary user can read the database's log only while another process
    /// has it open. The lock also covers the database: closing one descriptor of a file drops all
    /// locks that the process has on it.
    daemon: Mutex<Option<Daemon>>,
    /// The daemon's earlier answers, since it takes a request for each path.
    answered: Mutex<HashMap<String, Entry>>,
    roots: Mutex<Weak<TempRoots>>,
}

/// Protects paths from Nix's collector until it is dropped.
pub(super) struct TempRoots {
    daemon: Mutex<Daemon>,
    opened: Instant,
}

impl Catalog {
    pub(super) fn new(root: &Path) -> Catalog {
        Catalog {
            root: root.to_owned(),
            daemon: Mutex::default(),
            answered: Mutex::default(),
            roots: Mutex::default(),
        }
    }

    pub(super) fn location(&self, path: &StorePath) -> PathBuf {
        self.root.join(format!("nix/store/{path}"))
    }

    /// Differs after paths were added, signed or deleted.
    pub(super) fn stamp(&self) -> [Stamp; 3] {
        [DATABASE, DATABASE_LOG, "nix/store"].map(|file| Stamp::of(&self.root.join(file)))
    }

    /// Replaces a broken connection. Fails if there is a daemon that does not let this user in.
    pub(super) fn greet_daemon(&self) -> io::Result<()> {
        let greet = || self.ask(|daemon| daemon.find(&StorePathHash::from_bytes([0; 20])));
        let no_daemon = [NotFound, ConnectionRefused, InvalidInput];
        match greet().or_else(|_| greet()) {
            Err(error) if no_daemon.contains(&error.kind()) => Ok(()),
            greeted => greeted.map(drop),
        }
    }

    pub(super) fn find(&self, hash: &StorePathHash) -> io::Result<Option<Details>> {
        self.read(|database| database::find(database, hash))
            .or_else(|error| self.ask(|daemon| daemon.find(hash)).map_err(|_| error))
    }

    /// Visits every path at least once. Look-ups go on meanwhile.
    pub(super) fn each(&self, visit: &mut dyn FnMut(&Entry)) -> io::Result<()> {
        let mut after = 0;
        loop {
            match self.read(|database| database::page(database, after)) {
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

    fn each_from_daemon(&self, visit: &mut dyn FnMut(&Entry)) -> io::Result<()> {
        let mut daemon = self.connect()?;
        let mut answered = self.answered.lock();
        let mut before = std::mem::take(&mut *answered);
        let paths = daemon.all_paths()?.into_iter();
        for path in paths.filter(|path| !path.ends_with(".drv")) {
            let entry = match before.remove(&path) {
                None => daemon.details(path.clone())?.map(|details| details.entry),
                known => known,
            };
            entry.iter().for_each(&mut *visit);
            answered.extend(entry.map(|entry| (path, entry)));
        }
        Ok(())
    }

    /// `None` without a daemon.
    pub(super) fn protect(&self, path: &StorePath) -> Option<Arc<TempRoots>> {
        let mut shared = self.roots.lock();
        // Each connection costs a process, and only closing it releases its roots.
        let young = std::mem::take(&mut *shared)
            .upgrade()
            .filter(|roots| roots.opened.elapsed() < ROOTS_SHARED_FOR);
        let roots = match young {
            Some(roots) => roots,
            None => Arc::new(TempRoots {
                daemon: Mutex::new(self.connect().ok()?),
                opened: Instant::now(),
            }),
        };
        let path = path.full(&StoreDir::default());
        roots.daemon.lock().add_temp_root(&path).ok()?;
        *shared = Arc::downgrade(&roots);
        Some(roots)
    }

    fn read<T>(&self, query: impl FnOnce(&Connection) -> rusqlite::Result<T>) -> io::Result<T> {
        let file = self.root.join(DATABASE);
        let alone = self.daemon.lock();
        let opened = sqlite::open(&file).map_err(|error| chain(&error));
        let read = opened.and_then(|database| query(&database).map_err(|error| chain(&error)));
        MutexGuard::unlock_fair(alone);
        read.map_err(|cause| io::Error::other(format!("read {}: {cause}", file.display())))
    }

    fn ask<T>(&self, request: impl FnOnce(&mut Daemon) -> io::Result<T>) -> io::Result<T> {
        let mut slot = self.daemon.lock();
        let mut daemon = slot.take().map_or_else(|| self.connect(), Ok)?;
        let answer = request(&mut daemon)?;
        *slot = Some(daemon);
        Ok(answer)
    }

    fn connect(&self) -> io::Result<Daemon> {
        Daemon::connect(&self.root.join("nix/var/nix/daemon-socket/socket"))
    }
}

const DATABASE: &str = "nix/var/nix/db/db.sqlite";
const DATABASE_LOG: &str = "nix/var/nix/db/db.sqlite-wal";
const ROOTS_SHARED_FOR: Duration = Duration::from_secs(60);
