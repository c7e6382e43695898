//! Gathers builds that end faster than they are pushed, so that they share one push.
//!
//! A push runs Nix and syncs several files, which costs more than a tiny build. The gathered paths
//! are kept open, since Nix's collector spares those (`findRuntimeRoots` in its `gc.cc`).

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use attic_node_core::sys::push_queue::visit_records;
use attic_store::StorePath;
use rustix::fs::{Mode, OFlags, open};
use tokio::time::{Instant, timeout};

use crate::queue::{INCOMING, Queue};
use crate::unattended::watch::DirWatch;

/// The builds that were queued since a push began. Drop it when they are pushed.
pub(super) struct Burst {
    incoming: PathBuf,
    store_dir: PathBuf,
    began_at: Option<Instant>,
    paths: BTreeMap<StorePath, Option<OwnedFd>>,
}

impl Burst {
    pub(super) fn new(queue: &Queue, store_dir: &Path) -> Burst {
        Burst {
            incoming: queue.dir().join(INCOMING),
            store_dir: store_dir.to_owned(),
            began_at: None,
            paths: BTreeMap::new(),
        }
    }

    /// Takes in builds until the watch fails. Cancel safe.
    pub(super) async fn follow(&mut self, watch: &mut DirWatch) -> io::Error {
        loop {
            if let Err(error) = self.take_next(watch).await {
                return error;
            }
        }
    }

    /// Takes in builds until they pause, or enough are waiting. Returns false at once if none has come.
    pub(super) async fn gather(&mut self, watch: &mut DirWatch) -> io::Result<bool> {
        let Some(began_at) = self.began_at else {
            return Ok(false);
        };
        while began_at.elapsed() < GATHER_MAX
            && self.paths.len() < PATHS_MAX
            && let Ok(taken) = timeout(PAUSE, self.take_next(watch)).await
        {
            taken?;
        }
        Ok(true)
    }

    async fn take_next(&mut self, watch: &mut DirWatch) -> io::Result<()> {
        incoming(watch).await?;
        self.began_at.get_or_insert_with(Instant::now);
        if self.paths.len() < PATHS_MAX {
            // The push reports a queue that cannot be read, and a path that is gone.
            let _ = visit_records(&self.incoming.clone(), |record| self.keep_open(record.path));
        }
        Ok(())
    }

    fn keep_open(&mut self, path: StorePath) {
        if self.paths.len() < PATHS_MAX && !self.paths.contains_key(&path) {
            let place = self.store_dir.join(path.to_string());
            let flags = ACCESS | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            self.paths
                .insert(path, open(place, flags, Mode::empty()).ok());
        }
    }
}

/// Returns when a hook has queued paths. Cancel safe.
pub(super) async fn incoming(watch: &mut DirWatch) -> io::Result<()> {
    loop {
        let events = watch.next().await?;
        if events.missed_since.is_some() || events.names.iter().any(|name| name == INCOMING) {
            return Ok(());
        }
    }
}

/// Also opens a path that is a symbolic link.
#[cfg(target_os = "linux")]
const ACCESS: OFlags = OFlags::PATH;
#[cfg(not(target_os = "linux"))]
const ACCESS: OFlags = OFlags::RDONLY;

/// Two bursts are open at a time, and a process may open 1,024 files on Linux and 256 on macOS.
const PATHS_MAX: usize = if cfg!(target_os = "linux") { 256 } else { 64 };
const PAUSE: Duration = Duration::from_millis(250);
/// A colleague's Nix may be waiting for one of the builds.
const GATHER_MAX: Duration = Duration::from_secs(2);
