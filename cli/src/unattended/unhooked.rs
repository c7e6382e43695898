//! Finds in Nix's database the builds of a CI job that its post-build-hook has missed, and queues them. Blocks.

use std::fs::{self, File};
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::exit::{CliError, Result};
use crate::files;
use crate::nix::LocalStore;
use crate::nix::built::StoreMark;
use crate::unattended::run::PushRun;

#[derive(Clone)]
pub(crate) struct MissedBuildFinder {
    pub(crate) run: PushRun,
    pub(crate) store: LocalStore,
    /// The start of the job.
    pub(crate) start: StoreMark,
}

/// How far the store has been searched. It is in a file, since the job's processes may be ended.
#[derive(Serialize, Deserialize)]
struct SearchProgress {
    mark: StoreMark,
    /// Whether a path was deleted before a search saw it.
    has_gaps: bool,
}

impl MissedBuildFinder {
    /// Queues the builds since the last call.
    pub(crate) fn queue_new(&self) -> Result<()> {
        self.search().map(drop)
    }

    /// Queues all builds, and records as lost those that were collected before they were found.
    pub(crate) fn queue_all(&self) -> Result<()> {
        let has_gaps = self.search()?.has_gaps;
        let built = self.store.built_since(self.start, true)?;
        let mut known = self.run.seen_derivations()?;
        known.extend(built.values().flatten().cloned());
        self.run.add(&self.store, &self.run.never_queued(built)?)?;
        // Without a gap, a log that has no outputs is that of a build that has failed.
        if has_gaps {
            for derivation in self.store.logged_since(self.start).difference(&known) {
                let added = self.run.add_lost(&derivation.to_string());
                added.map_err(CliError::file("write in", self.run.queue.dir()))?;
            }
        }
        Ok(())
    }

    fn search(&self) -> Result<SearchProgress> {
        let file = self.file();
        // A slower search must not put its older mark over a newer one.
        let lock = file.with_extension("lock");
        let _lock = File::create(&lock)
            .and_then(|lock| lock.lock().map(|()| lock))
            .map_err(CliError::file("lock", &lock))?;
        let saved = fs::read(&file)
            .ok()
            .and_then(|saved| serde_json::from_slice(&saved).ok());
        let before = saved.unwrap_or(SearchProgress {
            mark: self.start,
            has_gaps: false,
        });
        // The log of a remote build may be much older than its result.
        let mark = self.store.mark()?.with_time_of(self.start);
        if mark == before.mark {
            return Ok(before);
        }
        let built = self.store.built_since(before.mark, false)?;
        let has_gaps = before.has_gaps || self.store.has_deleted_between(before.mark, mark)?;
        self.run.add(&self.store, &self.run.never_queued(built)?)?;
        let progress = SearchProgress { mark, has_gaps };
        let text = serde_json::json!(progress).to_string();
        files::write(&file, text.as_bytes(), 0o600).map_err(CliError::file("write", &file))?;
        Ok(progress)
    }

    fn file(&self) -> PathBuf {
        self.run.queue.dir().join("searched")
    }
}
