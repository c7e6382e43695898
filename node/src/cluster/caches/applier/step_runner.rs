//! Runs the [steps](crate::cluster::caches::steps) that update this node's caches, keys and pins from the directory. A
//! step that fails or has to wait stays due, and is retried.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;
use attic_p2p::directory::DirectoryChange;
use attic_p2p::ids::CacheId;
use thiserror::Error;

use crate::cluster::caches::applier::DirectoryApplier;
use crate::cluster::caches::steps::{ApplyStep, ApplySteps, CacheSelection, steps_for};
use crate::cluster::context::ClusterContext;
use crate::cluster::log_writer::HasLogWriter;
use crate::cluster::replica::change_error::LogChangeError;
use crate::directory::events::ClusterEvent;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

pub(crate) struct StepRetrier(pub(crate) Arc<DirectoryApplier>);

#[derive(Debug, Error)]
#[error("{step}")]
pub(crate) struct ApplyStepError {
    step: ApplyStep,
    source: Box<LogChangeError>,
}

/// The state of one pass over a set of steps, in the order of their variants. A step can add further steps to the pass.
struct StepPass {
    selection: CacheSelection,
    remaining: ApplySteps,
    /// The steps that have run, with or without success.
    done: ApplySteps,
    /// The steps that have run and failed, or have to wait.
    still_due: ApplySteps,
    errors: Vec<ApplyStepError>,
}

impl Worker for StepRetrier {
    type Error = ApplyStepError;

    fn name(&self) -> &'static str {
        "follower of the logs"
    }

    async fn step(&mut self) -> Result<Duration, ApplyStepError> {
        let applier = Arc::clone(&self.0);
        let log = &self.0.context.log;
        log.blocking(move |_| applier.retry_due_steps()).await
    }

    async fn woken(&mut self) {
        self.0.became_due.notified().await;
    }
}

impl DirectoryApplier {
    /// Runs `steps` for a command that needs to know the result.
    ///
    /// **Errors**: returns the error of the first of `steps` that failed. That step stays due, and the others have run.
    pub(crate) fn run_steps(&self, steps: &[ApplyStep]) -> Result<(), LogChangeError> {
        let pass = self.run_pass(steps.iter().copied().collect(), CacheSelection::All);
        self.mark_due(pass.still_due);
        let mut errors = pass.errors.into_iter();
        match errors.find(|error| steps.contains(&error.step)) {
            Some(error) => Err(*error.source),
            None => Ok(()),
        }
    }

    /// Runs `steps`, and leaves the failed ones to the [`StepRetrier`].
    pub(crate) fn run_or_retry(&self, steps: ApplySteps) {
        let pass = self.run_pass(steps, CacheSelection::All);
        self.mark_due(pass.still_due);
    }

    /// Runs the steps that these changes of the directory need, and returns them.
    pub(crate) fn apply_changes(&self, changes: &[DirectoryChange]) -> ApplySteps {
        let steps = changes.iter().flat_map(steps_for).collect();
        let pass = self.run_pass(steps, CacheSelection::affected_by(changes));
        self.mark_due(pass.still_due);
        self.copy_changed_pins(changes);
        // A full disk leaves parts of the logs in memory. The retrier keeps trying to write them.
        if self.context.view.replica().log().has_unwritten() {
            self.mark_due(ApplySteps::from([ApplyStep::SyncLogs]));
        }
        // Paths of private caches are saved so that no push publishes them. After a failure, a step saves them all.
        if self.remember_private_paths(changes).is_err() {
            self.mark_due(ApplySteps::from([ApplyStep::PrivateHistory]));
        }
        pass.done
    }

    /// Copies the changed pins to the store. After a failure, a step copies all pins of that cache.
    fn copy_changed_pins(&self, changes: &[DirectoryChange]) {
        let mut changed: BTreeMap<CacheId, BTreeSet<&str>> = BTreeMap::new();
        for change in changes {
            if let DirectoryChange::Pin { cache, name } = change {
                changed.entry(*cache).or_default().insert(name);
            }
        }
        for (cache, names) in changed {
            if self.retention.copy_named_pins(cache, names).is_err() {
                self.mark_due(ApplySteps::from([ApplyStep::Pins(cache)]));
            }
        }
    }

    /// Retries the due steps. Returns the time until the next attempt.
    fn retry_due_steps(&self) -> Result<Duration, ApplyStepError> {
        let due = std::mem::take(&mut *self.due_steps.lock());
        let pass = self.run_pass(due, CacheSelection::All);
        let pause = if pass.still_due.is_empty() {
            UNTIL_WOKEN
        } else {
            POLL_INTERVAL
        };
        self.due_steps.lock().extend(pass.still_due);
        match pass.errors.into_iter().next() {
            Some(error) => Err(error),
            None => Ok(pause),
        }
    }

    fn mark_due(&self, steps: ApplySteps) {
        let mut due = self.due_steps.lock();
        for step in steps {
            if due.insert(step) {
                self.became_due.notify_one();
            }
        }
    }

    fn run_pass(&self, steps: ApplySteps, selection: CacheSelection) -> StepPass {
        let mut pass = StepPass {
            remaining: steps,
            selection,
            done: ApplySteps::new(),
            still_due: ApplySteps::new(),
            errors: Vec::new(),
        };
        while let Some(step) = pass.remaining.pop_first() {
            pass.done.insert(step);
            if let Err(error) = self.run_step(step, &mut pass) {
                let source = Box::new(error);
                pass.still_due.insert(step);
                pass.errors.push(ApplyStepError { step, source });
            }
        }
        pass
    }

    /// Runs one step. Even a step that fails may have changed state in memory, so it still adds its follow-up steps.
    fn run_step(&self, step: ApplyStep, pass: &mut StepPass) -> Result<(), LogChangeError> {
        let events = &self.context.events;
        let retention = &self.retention;
        let ClusterContext { local, view, .. } = &self.context;
        match step {
            ApplyStep::SyncLogs => view.sync_logs()?,
            ApplyStep::Members => {
                // This applies the members' rights and revocations.
                self.context.members.apply_directory(&view.directory());
                events.send(ClusterEvent::PeersChanged);
            }
            ApplyStep::ReaderKeys => {
                // A new read key has decrypted records of a private cache, so all later steps must run again.
                if self.context.reader_keys.install_granted()? {
                    pass.selection = CacheSelection::All;
                    pass.remaining
                        .extend(steps_for(&DirectoryChange::Everything).range(ApplyStep::Caches..));
                }
                self.context.reader_keys.save()?;
            }
            // This writes to the log the shared caches that a crash has kept out of it.
            ApplyStep::AnnounceCaches => self.configs.reannounce_caches()?,
            ApplyStep::Caches => {
                // This updates the local caches from the logs. The generation grows if any of them changes.
                let generation = local.caches.generation();
                let adopted = self.adopt_caches(&mut pass.selection);
                if local.caches.generation() != generation {
                    pass.remaining.extend([
                        ApplyStep::SigningKeys,
                        ApplyStep::AllPins,
                        ApplyStep::Rejoin,
                    ]);
                }
                // Retention periods may have changed, which decide what paths are needed and when they expire.
                retention.invalidate_path_sets();
                local.period_changed.notify_one();
                adopted?;
            }
            ApplyStep::SigningKeys => {
                let generation = local.caches.generation();
                let installed = self.install_signing_keys(&pass.selection);
                // Only a node that has a key can grant it to others, so a new key may make further grants possible.
                if local.caches.generation() != generation {
                    pass.remaining
                        .extend([ApplyStep::MergeConfigs, ApplyStep::Grants]);
                }
                installed?;
            }
            // This merges the changes that members have made to a cache's settings at the same time.
            ApplyStep::MergeConfigs => self.configs.merge_configs(&pass.selection)?,
            ApplyStep::Grants => self.configs.grant_missing_keys(&pass.selection)?,
            ApplyStep::PrivateHistory => self.remember_private_caches(&pass.selection)?,
            ApplyStep::AllPins => {
                let caches = pass.selection.shared(&local.caches);
                pass.remaining
                    .extend(caches.iter().map(|cache| ApplyStep::Pins(cache.id)));
            }
            ApplyStep::Pins(cache) => retention.copy_pins_to_store(cache)?,
            ApplyStep::AllPaths => {
                events.send(ClusterEvent::HoldersChanged);
                // `retry_due` resends pending announcements.
                let queue = &self.context.queue;
                queue.request_sweep(SweepDepth::Records);
                if view.is_writable() {
                    self.announcer.retry_due.notify_one();
                }
            }
            ApplyStep::Rejoin => {
                // A node that had left the cluster deletes the paths removed meanwhile, and announces its new ones.
                // That has to wait until it has caught up with the logs.
                if !self.finish_rejoining()? {
                    pass.still_due.insert(ApplyStep::Rejoin);
                }
            }
        }
        Ok(())
    }
}

/// How often a waiting step is retried. It waits for this node to catch up with the logs, which no event reports.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
