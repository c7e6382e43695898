//! Keeps a connection to the Nix daemon open only while it is needed, and with it the temporary roots that protect
//! paths from Nix's garbage collector. Its calls block.
//!
//! The daemon's worker for a connection holds a shared lock on the store, and Nix needs that lock exclusively to change
//! the schema of its database. So even a busy connection is replaced every few seconds. **Source**: `big-lock` in Nix's
//! `local-store.cc`.

use std::collections::HashMap;
use std::io;
use std::io::ErrorKind::{ConnectionRefused, InvalidInput, NotFound};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use crate::nix_store::daemon::NixDaemon;

pub(super) struct DaemonSession {
    socket: PathBuf,
    /// The connection, and when it was opened.
    connection: Option<(NixDaemon, Instant)>,
    /// Paths that are protected from Nix's collector, with the time of their last use.
    roots: HashMap<String, Instant>,
    /// Whether the daemon accepted the last connection.
    is_admitted: bool,
}

impl DaemonSession {
    pub(super) fn new(socket: PathBuf) -> Self {
        Self {
            socket,
            connection: None,
            roots: HashMap::new(),
            is_admitted: false,
        }
    }

    /// Runs a request, and connects if necessary. The connection stays open until `close_if_idle` or an error.
    pub(super) fn request<T>(
        &mut self,
        request: impl FnOnce(&mut NixDaemon) -> io::Result<T>,
    ) -> io::Result<T> {
        if self.is_old() {
            self.close();
        }
        let (mut daemon, opened) = self.connection.take().map_or_else(|| self.open(), Ok)?;
        let reply = request(&mut daemon)?;
        self.connection = Some((daemon, opened));
        Ok(reply)
    }

    /// Whether there is a daemon that refuses this user. A daemon that has accepted a connection is not tested again,
    /// since it logs each one.
    pub(super) fn is_denied(&mut self) -> bool {
        // These errors mean that there is no daemon, or that the socket's path is too long.
        let is_refusal =
            |error: io::Error| ![NotFound, ConnectionRefused, InvalidInput].contains(&error.kind());
        !self.is_admitted && self.request(|_| Ok(())).is_err_and(is_refusal)
    }

    /// Keeps Nix from collecting `path` for the next seconds, if there is a daemon.
    pub(super) fn protect(&mut self, path: String) {
        if self.roots.insert(path.clone(), Instant::now()).is_none() {
            let _ = self.request(|daemon| daemon.add_temp_root(&path));
        }
    }

    /// Closes the connection, unless it protects paths that are in use. An empty request then replaces it if it is old.
    pub(super) fn close_if_idle(&mut self) {
        self.roots.retain(|_, used| used.elapsed() < ROOT_IDLE_MAX);
        if self.roots.is_empty() {
            self.close();
        } else if self.is_old() {
            let _ = self.request(|_| Ok(()));
        }
    }

    pub(super) fn release(&mut self) {
        self.roots.clear();
        self.close();
    }

    /// Closes the connection. The next one protects the same paths again.
    pub(super) fn close(&mut self) {
        if let Some((daemon, _)) = self.connection.take() {
            daemon.close();
        }
    }

    fn open(&mut self) -> io::Result<(NixDaemon, Instant)> {
        let connected = NixDaemon::connect(&self.socket);
        self.is_admitted = connected.is_ok();
        let mut daemon = connected?;
        for path in self.roots.keys() {
            daemon.add_temp_root(path)?;
        }
        Ok((daemon, Instant::now()))
    }

    fn is_old(&self) -> bool {
        let connection = self.connection.as_ref();
        connection.is_some_and(|(_, opened)| opened.elapsed() >= CONNECTION_AGE_MAX)
    }
}

const CONNECTION_AGE_MAX: Duration = Duration::from_secs(5);
/// A path loses its protection when `protect` has not been called for it for this long.
const ROOT_IDLE_MAX: Duration = Duration::from_secs(10);
