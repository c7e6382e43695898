//! A *run* is the on-disk record of the builds of one CI job or `exec`, from their end until they are in the cache.
//!
//! ```text
//! DESTINATION-RANDOM/          a push queue, with roots that keep its paths from Nix's garbage collector
//! DESTINATION-RANDOM/seen      all that was ever queued there, in the same form
//! DESTINATION-RANDOM/filter    its `--exclude` and `--size-max`, if any
//! DESTINATION-RANDOM/excluded  the paths that were left out, in the form of a queue
//! DESTINATION-RANDOM/lost      the derivations whose outputs could not be queued
//! DESTINATION-RANDOM/owner     locked while a command works on the run
//! DESTINATION-RANDOM/user      for a CI job, the id of the user whose builds are its own, besides root's
//! .fetched/                    for all runs, the inputs that Nix has fetched from a cache that may be private
//! ```
//!
//! `DESTINATION` is a hash of the node and the cache. The paths that a run cannot push stay on disk, without any
//! credential. The next run for the same destination takes them over, and any run drops them after a week.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::time::{Duration, Instant};

use attic_node_core::auto_push::policy::fetched::FetchedPathRecords;
use attic_store::StorePath;
use tokio::time::timeout;

use crate::exit::{CliError, Result};
use crate::files;
use crate::format::{chain, count, span, suffix};
use crate::nix::built::BuiltPaths;
use crate::nix::{LocalStore, QueryExtent};
use crate::path_filter::FilterArgs;
use crate::queue::backlog::{QueueBatch, QueueEntry};
use crate::queue::{PushQueue, QueueError};
use crate::signals::interruptible;
use crate::ui::{Ui, unix_now};
use crate::unattended::pusher::BatchPusher;
use crate::unattended::worker::{FlushRetryPolicy, push_queued};

#[derive(Clone)]
pub(crate) struct PerRunQueues {
    pub(crate) queue: PushQueue,
    seen: PushQueue,
    pub(crate) excluded: PushQueue,
}

/// When the last pushes of a run are given up.
#[derive(Clone, Copy)]
pub(crate) struct PushTimeLimits {
    pub(crate) deadline: Instant,
    outage_max: Duration,
}

impl PushTimeLimits {
    /// Allows an hour in all, and five minutes for a node that is down. A `timeout` from the user replaces both.
    pub(crate) fn from_now(timeout: Option<Duration>) -> Self {
        Self {
            deadline: Instant::now() + timeout.unwrap_or(Duration::from_hours(1)),
            outage_max: timeout.unwrap_or(Duration::from_mins(5)),
        }
    }
}

impl PerRunQueues {
    pub(crate) fn at(dir: &Path) -> Self {
        Self {
            queue: PushQueue::new(dir),
            seen: PushQueue::new(dir.join("seen")),
            excluded: PushQueue::new(dir.join("excluded")),
        }
    }

    /// Creates and locks a run in `runs`. The words of `destination` identify where its paths may go.
    pub(crate) fn begin(runs: &Path, destination: &[&str]) -> Result<(Self, File)> {
        let hash = blake3::hash(destination.join("\n").as_bytes()).to_hex();
        files::create_private_dir(runs).map_err(CliError::file("create", runs))?;
        // The directory is made under a name with a leading dot, which other runs skip, and renamed once it is locked.
        let draft = files::private_temp_dir(runs, ".")
            .map_err(CliError::file("create a directory in", runs))?;
        let run = Self::at(draft.path());
        run.seen.create()?;
        let busy = || QueueError::Busy(runs.to_owned());
        let run_lock = run.try_lock().ok_or_else(busy)?;
        let dir = runs.join(format!("{}-{}", &hash[..DESTINATION_LEN], &run.name()[1..]));
        fs::rename(draft.keep(), &dir).map_err(CliError::file("create", &dir))?;
        Ok((Self::at(&dir), run_lock))
    }

    pub(crate) fn name(&self) -> String {
        let name = self.queue.dir().file_name().unwrap_or_default();
        name.display().to_string()
    }

    pub(crate) fn has_destination_of(&self, other: &Self) -> bool {
        self.name().get(..DESTINATION_LEN) == other.name().get(..DESTINATION_LEN)
    }

    /// Locks the run until the file is closed. Returns `None` while another command works on it.
    pub(crate) fn try_lock(&self) -> Option<File> {
        self.seen.create().ok()?;
        let lock = File::create(self.queue.dir().join("owner")).ok()?;
        lock.try_lock().ok()?;
        Some(lock)
    }

    /// Has `pusher` keep its records with this run.
    pub(crate) fn attach(&self, pusher: &mut BatchPusher) {
        pusher.excluded = Some(self.excluded.clone());
        let records = FetchedPathRecords::of_run(self.queue.dir());
        pusher.evaluator.fetched_check.records = Some(records);
    }

    pub(crate) fn save_user(&self, user: u32) -> Result<()> {
        let file = self.queue.dir().join(USER);
        files::write(&file, user.to_string().as_bytes(), 0o600)
            .map_err(CliError::file("write", &file))
    }

    /// The user of a CI job, whose hook sees the builds of all users. `None` for any other run.
    pub(crate) fn user(&self) -> Option<u32> {
        let text = fs::read_to_string(self.queue.dir().join(USER)).ok()?;
        text.parse().ok()
    }

    /// Saves the filter, so that a later run with other options does not push the leftovers that this one excludes.
    pub(crate) fn save_filter(&self, filter: &FilterArgs) -> Result<()> {
        if filter.is_empty() {
            return Ok(());
        }
        let file = self.queue.dir().join(FILTER);
        let text = filter.to_words().join("\n");
        files::write(&file, text.as_bytes(), 0o600).map_err(CliError::file("write", &file))
    }

    fn filter(&self) -> Result<FilterArgs> {
        let file = self.queue.dir().join(FILTER);
        let saved = files::read(&file).map_err(CliError::file("read", &file))?;
        let saved = saved.unwrap_or_default();
        let text = String::from_utf8_lossy(&saved);
        Ok(FilterArgs::from_words(text.lines()))
    }

    /// Queues paths for which the caller has already created garbage collector roots.
    pub(crate) fn add_rooted(&self, batch: &QueueBatch) -> Result<(), QueueError> {
        self.queue.add(batch)?;
        self.seen.add(batch)
    }

    /// Queues paths, and keeps them from Nix's collector. Blocks.
    pub(crate) fn add(&self, store: &LocalStore, batch: &QueueBatch) -> Result<()> {
        if batch.is_empty() {
            return Ok(());
        }
        for path in batch.keys() {
            store.add_root(&self.queue.root_of(path), path);
        }
        Ok(self.add_rooted(batch)?)
    }

    pub(crate) fn has_seen_any(&self) -> bool {
        self.seen.read().is_ok_and(|seen| seen.len() > 0)
    }

    /// Queues paths as the run's own, even if another user has built them.
    pub(crate) fn add_results(&self, store: &LocalStore, paths: Vec<StorePath>) -> Result<()> {
        let seen = self.seen.read()?;
        let mut batch = QueueBatch::new();
        for path in paths {
            if seen
                .entries()
                .get(&path)
                .is_none_or(|entry| entry.is_of_other_user)
            {
                let entry = QueueEntry {
                    is_named: true,
                    ..QueueEntry::new(unix_now())
                };
                batch.insert(path, entry);
            }
        }
        self.add(store, &batch)
    }

    /// The `built` paths that were never queued.
    pub(crate) fn never_queued(&self, mut built: BuiltPaths) -> Result<QueueBatch> {
        if !built.is_empty() {
            let seen = self.seen.read()?;
            built.retain(|path, _| !seen.entries().contains_key(path));
        }
        let mut batch = QueueBatch::new();
        for (path, derivation) in built {
            let mut entry = QueueEntry::new(unix_now());
            entry.derivation = derivation;
            batch.insert(path, entry);
        }
        Ok(batch)
    }

    pub(crate) fn seen_derivations(&self) -> Result<BTreeSet<StorePath>> {
        let seen = self.seen.read()?;
        let entries = seen.entries().values();
        Ok(entries.flat_map(|entry| entry.derivation.clone()).collect())
    }

    /// Makes the run fail at its end, since a derivation's outputs cannot be pushed.
    pub(crate) fn add_lost(&self, derivation: &str) -> io::Result<()> {
        let file = self.queue.dir().join(LOST);
        let mut file = File::options().create(true).append(true).open(file)?;
        file.write_all(format!("{derivation}\n").as_bytes())
    }

    /// Queues the pushed paths that pass `is_own` again, because they have not left the CI job's temporary node.
    pub(crate) fn queue_again(
        &self,
        store: &LocalStore,
        is_own: impl Fn(&StorePath) -> bool,
    ) -> Result<()> {
        let mut seen = self.seen.read()?.entries().clone();
        let excluded = self.excluded.read()?;
        seen.retain(|path, _| is_own(path) && !excluded.entries().contains_key(path));
        self.add(store, &seen)
    }

    /// Takes over what earlier runs for the same destination have left, and drops what is too old. Paths are dated back
    /// to `latest`, since the time tells them from this run's own.
    pub(crate) async fn inherit_leftovers(
        &self,
        ui: &Ui,
        pusher: &BatchPusher,
        latest: u64,
    ) -> Result<()> {
        let runs = self.queue.dir().with_file_name("");
        let dirs = fs::read_dir(&runs).map_err(CliError::file("read", &runs))?;
        for dir in dirs.flatten() {
            // Runs that are being created (with a leading dot) or are locked belong to a command that is still running.
            let earlier = Self::at(&dir.path());
            if earlier.name().starts_with('.') || earlier.name() == self.name() {
                continue;
            }
            let Some(_lock) = earlier.try_lock() else {
                continue;
            };
            let Some(mut left) = earlier.queue.try_lock()? else {
                continue;
            };
            for path in left.backlog.expire(unix_now()) {
                ui.warn(format_args!("dropped after a week in the queue: {path}"));
                earlier.queue.remove_root(&path);
            }
            if self.has_destination_of(&earlier) && left.backlog.len() > 0 {
                left.backlog.reset_failures();
                let mut paths = left.backlog.take(unix_now(), usize::MAX);
                if let Err(error) = pusher.apply_filter(earlier.filter()?, &mut paths).await {
                    ui.warn(format_args!(
                        "the paths of an earlier run stay queued: {}",
                        chain(&error)
                    ));
                    continue;
                }
                // Paths that were held back as private stay in the earlier run if this one might publish them.
                let held_back = pusher.take_held_back(&mut paths).await;
                left.backlog.put_back(held_back);
                if !paths.is_empty() {
                    let paths = count(paths.len() as u64, "path");
                    ui.note(format_args!(
                        "Also pushing {paths} that an earlier run has left"
                    ));
                }
                for entry in paths.values_mut() {
                    entry.since = entry.since.min(latest);
                }
                self.add(&pusher.evaluator.store, &paths)?;
            }
            left.save()?;
            earlier.end();
        }
        Ok(())
    }

    /// Pushes what is still queued, within `limits`, and returns the number of the run's own paths: those queued since
    /// the Unix time `started`, except other users' builds and those that a nested `exec` has reserved.
    /// Fails unless all own paths are in the cache or excluded, and prints the others. Inherited paths never fail the
    /// run.
    pub(crate) async fn push_remaining(
        &self,
        ui: &Ui,
        pusher: &mut BatchPusher,
        started: u64,
        limits: PushTimeLimits,
    ) -> Result<u64> {
        let limit = limits.deadline.saturating_duration_since(Instant::now());
        let seen = self.seen.read()?;
        let reservations = pusher.evaluator.reservations.clone();
        let queued = self.queue.read()?;
        let mut own = BTreeSet::new();
        for (path, entry) in seen.entries().iter().chain(queued.entries()) {
            if entry.since >= started && (!entry.is_of_other_user || entry.is_user_unknown) {
                own.insert(path.clone());
            }
        }
        let mut pushed = Ok(());
        if queued.len() > 0 {
            let retry = FlushRetryPolicy {
                waits_for_node: !own.is_empty(),
                outage_max: limits.outage_max,
                retries_since: started,
            };
            pushed = interruptible(async {
                match timeout(limit, push_queued(ui, &self.queue, pusher, retry)).await {
                    Ok(ended) => ended.map(drop),
                    Err(_) => Err(CliError::Incomplete(format!(
                        "not all pushed within {}",
                        span(limit.as_secs_f64().round() as u64)
                    ))),
                }
            })
            .await;
        }
        if let Some(reservations) = reservations {
            own.retain(|path| !reservations.contains(path));
        }
        let built = own.len() as u64;
        let unclaimed = self.print_unclaimed(ui, pusher, &own).await?;
        let own = &own - &self.print_excluded(ui)?;
        let lost = self.print_lost(ui) + unclaimed;
        let missing = self.print_missing(ui, pusher, &own).await? + lost;
        match pushed {
            Err(error) if missing > 0 => Err(error),
            Err(error) => {
                ui.warn(chain(&error));
                Ok(built)
            }
            Ok(()) if missing > 0 => Err(CliError::NotPushed {
                failed: missing,
                total: own.len() as u64 + lost,
                invalid: false,
            }),
            Ok(()) => Ok(built),
        }
    }

    /// Prints the builds that were left out only because their user is unknown, and returns their number.
    async fn print_unclaimed(
        &self,
        ui: &Ui,
        pusher: &BatchPusher,
        own: &BTreeSet<StorePath>,
    ) -> Result<u64> {
        let mut unclaimed = 0;
        for (path, entry) in self.excluded.read()?.entries() {
            // A later package may have referred to it.
            if entry.is_user_unknown && own.contains(path) && !pusher.is_cached(path).await {
                let reason = entry.reason.as_deref().unwrap_or_default();
                ui.note(format_args!("not pushed: {path}: {reason}"));
                unclaimed += 1;
            }
        }
        if unclaimed > 0 {
            ui.hint(format_args!(
                "the Nix daemon does not tell whose builds these are, so a laptop's rules apply; to push all that a job builds, use `attic-node exec {} -- COMMAND`",
                pusher.evaluator.cache
            ));
        }
        Ok(unclaimed)
    }

    /// Prints the other paths that were left out, and returns all.
    fn print_excluded(&self, ui: &Ui) -> Result<BTreeSet<StorePath>> {
        let excluded = self.excluded.read()?;
        let mut printed = 0;
        for (path, entry) in excluded
            .entries()
            .iter()
            .filter(|(_, entry)| !entry.is_user_unknown)
        {
            let reason = entry.reason.as_deref().unwrap_or_default();
            ui.note(format_args!("excluded: {path}: {reason}"));
            printed += 1;
        }
        if printed > 0 {
            ui.note(format_args!("Excluded {}", count(printed, "path")));
        }
        Ok(excluded.entries().keys().cloned().collect())
    }

    /// Prints the lost derivations, and returns their number.
    fn print_lost(&self, ui: &Ui) -> u64 {
        let lost = fs::read_to_string(self.queue.dir().join(LOST)).unwrap_or_default();
        let lost: BTreeSet<&str> = lost.lines().collect();
        for derivation in &lost {
            ui.note(format_args!(
                "not pushed, and not in this machine's store: the outputs of {derivation}"
            ));
        }
        lost.len() as u64
    }

    /// Prints the `own` paths that are not in the cache, and returns their number.
    async fn print_missing(
        &self,
        ui: &Ui,
        pusher: &BatchPusher,
        own: &BTreeSet<StorePath>,
    ) -> Result<u64> {
        let queued = self.print_queued(ui)?;
        self.hint_at_private_paths(ui, pusher)?;
        let mut missing = own.intersection(&queued).count() as u64;
        // A path has also left the queue if Nix has collected it before its push.
        let store = &pusher.evaluator.store;
        for path in store.query(&(own - &queued), QueryExtent::Paths)?.invalid {
            if !pusher.is_cached(&path).await {
                ui.note(format_args!("not pushed, and gone from the store: {path}"));
                missing += 1;
            }
        }
        Ok(missing)
    }

    /// Suggests one command that publishes all paths that are held back for being in a private cache. A public project
    /// may need hundreds of the downloads of a private one.
    fn hint_at_private_paths(&self, ui: &Ui, pusher: &BatchPusher) -> Result<()> {
        let evaluator = &pusher.evaluator;
        let queued = self.queue.read()?;
        let private: Vec<String> = queued
            .entries()
            .iter()
            .filter(|(_, entry)| entry.is_private())
            .map(|(path, _)| path.full(&evaluator.store.store_dir))
            .collect();
        if private.len() > 1 {
            ui.hint(format_args!(
                "if none of the private paths is secret, publish all with `attic-node push {} {}`",
                evaluator.cache,
                private.join(" ")
            ));
        }
        Ok(())
    }

    /// Prints the paths that stay queued, and returns them.
    pub(crate) fn print_queued(&self, ui: &Ui) -> Result<BTreeSet<StorePath>> {
        let queued = self.queue.read()?;
        for (path, entry) in queued.entries() {
            let reason = suffix(entry.reason.as_ref().map(|reason| format!(": {reason}")));
            ui.note(format_args!("not pushed, still queued: {path}{reason}"));
        }
        if queued.len() > 0 {
            ui.note(
                "The next run of this user for the same cache tries them again, within a week.",
            );
        }
        Ok(queued.entries().keys().cloned().collect())
    }

    /// Deletes the run unless paths are queued.
    pub(crate) fn end(&self) {
        for _ in 0..REMOVALS_MAX {
            let is_empty = self.queue.read().is_ok_and(|queued| queued.len() == 0);
            if !is_empty || fs::remove_dir_all(self.queue.dir()).is_ok() {
                return;
            }
        }
    }
}

/// Attempts to delete a run. A cancelled worker's thread may still create four files, and each can fail one attempt.
const REMOVALS_MAX: usize = 5;
const FILTER: &str = "filter";
const LOST: &str = "lost";
const USER: &str = "user";
/// Digits of the hash with which the name of a run begins.
const DESTINATION_LEN: usize = 24;
