//! Finds in Nix's database the builds of a CI job that its post-build-hook has missed, and adds them to the job's run.
//! All methods block.

use std::fs::{self, File};
use std::path::PathBuf;
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::exit::{CliError, Result};
use crate::files;
use crate::machine::daemon;
use crate::nix::LocalStore;
use crate::nix::built::{BuiltPaths, StoreMark};
use crate::unattended::run::PerRunQueues;

#[derive(Clone)]
pub(crate) struct MissedBuildFinder {
    pub(crate) run: PerRunQueues,
    pub(crate) store: LocalStore,
    pub(crate) start: StoreMark,
}

/// How far the store has been searched. It is saved in a file, so that it outlasts the process that has searched.
#[derive(Serialize, Deserialize)]
struct SearchProgress {
    mark: StoreMark,
    /// Whether Nix has deleted a path before a search saw it, so that a build may have been missed.
    has_gaps: bool,
}

impl MissedBuildFinder {
    /// Queues the builds since the last call. It runs during the job, as queuing protects a build from Nix's collector.
    pub(crate) fn queue_new(&self) -> Result<()> {
        self.search().map(drop)
    }

    /// The final search, which queues all builds since the job's `start`. Ids mislead if the database was replaced, so
    /// it also goes by registration time (the `true` below). Builds that Nix deleted unseen count as lost, and fail the
    /// job.
    pub(crate) fn queue_all(&self) -> Result<()> {
        let has_gaps = self.search()?.has_gaps;
        let built = self.store.built_since(self.start, true)?;
        let mut found_derivations = self.run.seen_derivations()?;
        found_derivations.extend(built.values().flatten().cloned());
        self.queue_missed(built)?;
        // A derivation with a build log but no known output has either failed, or had its outputs deleted. The two look
        // the same, so all such derivations count as lost if Nix has deleted any path unseen.
        if has_gaps {
            let logged = self.store.logged_since(self.start);
            for derivation in logged.difference(&found_derivations) {
                let added = self.run.add_lost(&derivation.to_string());
                added.map_err(CliError::file("write in", self.run.queue.dir()))?;
            }
        }
        Ok(())
    }

    /// Queues the builds with an id above the saved mark's, and saves a new mark.
    fn search(&self) -> Result<SearchProgress> {
        let file = self.file();
        // A slower search must not put its older mark over a newer one.
        let lock = file.with_extension("lock");
        let _lock = File::create(&lock)
            .and_then(|lock| lock.lock().map(|()| lock))
            .map_err(CliError::file("lock", &lock))?;
        let text = fs::read(&file).unwrap_or_default();
        let saved = serde_json::from_slice(&text).ok();
        let before = saved.unwrap_or(SearchProgress {
            mark: self.start,
            has_gaps: false,
        });
        // Only the id advances. Remote builds are recognised by a build log newer than the mark's time, and that log
        // may have been written long before the result arrives.
        let mark = self.store.mark()?.with_time_of(self.start);
        if mark == before.mark {
            return Ok(before);
        }
        let built = self.store.built_since(before.mark, false)?;
        let has_gaps = before.has_gaps || self.store.has_deleted_between(before.mark, mark)?;
        self.queue_missed(built)?;
        let progress = SearchProgress { mark, has_gaps };
        let text = serde_json::json!(progress).to_string();
        files::write(&file, text.as_bytes(), 0o600).map_err(CliError::file("write", &file))?;
        Ok(progress)
    }

    /// Nix registers a build before it runs the hook, and only the hook can tell whose build it is. So the hook gets its
    /// turn first.
    fn queue_missed(&self, built: BuiltPaths) -> Result<()> {
        let deadline = Instant::now() + HOOK_WAIT_MAX;
        loop {
            let mut locked = built.clone();
            locked.retain(|path, _| self.store.is_locked(path));
            if self.run.never_queued(locked)?.is_empty() || Instant::now() > deadline {
                let mut missed = self.run.never_queued(built)?;
                // On other systems not even the hook can tell, so there all builds count as the job's.
                let is_user_unknown =
                    cfg!(target_os = "linux") && !missed.is_empty() && daemon::accepts_clients();
                for entry in missed.values_mut() {
                    entry.is_of_other_user = is_user_unknown;
                    entry.is_user_unknown = is_user_unknown;
                }
                return self.run.add(&self.store, &missed);
            }
            sleep(HOOK_POLL_INTERVAL);
        }
    }

    fn file(&self) -> PathBuf {
        self.run.queue.dir().join("searched")
    }
}

/// A little longer than the hook may take.
const HOOK_WAIT_MAX: Duration = Duration::from_secs(12);
const HOOK_POLL_INTERVAL: Duration = Duration::from_millis(20);
