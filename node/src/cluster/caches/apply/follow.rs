//! Runs the [steps](crate::cluster::caches::steps) that apply the cluster's logs to this node, and retries failed ones.

use std::sync::Arc;
use std::time::Duration;

use attic_p2p::copies::SweepDepth;
use attic_p2p::directory::ViewChange;
use thiserror::Error;

use crate::cluster::caches::apply::Applier;
use crate::cluster::caches::steps::{Step, Steps, steps_for};
use crate::cluster::directory::events::ClusterEvent;
use crate::cluster::replica::share_error::ShareError;
use crate::cluster::replica::writer::Writes;
use crate::sys::worker::{UNTIL_WOKEN, Worker};

/// The background worker that retries the steps that have failed or had to wait.
pub(crate) struct StepRepeater(pub(crate) Arc<Applier>);

#[derive(Debug, Error)]
#[error("{step}")]
pub(crate) struct StepError {
    step: Step,
    source: Box<ShareError>,
}

/// The state of one pass over a set of steps. A step can add further steps to the pass.
#[derive(Default)]
struct Pass {
    ahead: Steps,
    /// The steps that have run, with or without success.
    done: Steps,
    /// The steps that have run and failed, or have to wait.
    left: Steps,
    errors: Vec<StepError>,
}

impl Worker for StepRepeater {
    type Error = StepError;

    fn name(&self) -> &'static str {
        "follower of the logs"
    }

    async fn step(&mut self) -> Result<Duration, StepError> {
        self.0.blocking(Applier::follow_due).await
    }

    async fn woken(&mut self) {
        self.0.became_due.notified().await;
    }
}

impl Applier {
    /// Runs `steps` for a command that needs to know the result.
    ///
    /// **Errors**: returns the error of the first of `steps` that failed. That step stays due, and the others have run.
    pub(crate) fn follow(&self, steps: &[Step]) -> Result<(), ShareError> {
        let pass = self.run_pass(steps.iter().copied().collect());
        self.keep_due(pass.left);
        let mut errors = pass.errors.into_iter();
        match errors.find(|error| steps.contains(&error.step)) {
            Some(error) => Err(*error.source),
            None => Ok(()),
        }
    }

    /// Runs `steps`, and leaves the failed ones to the [`StepRetrier`]. Returns all steps that have run.
    pub(crate) fn follow_or_repeat(&self, steps: Steps) -> Steps {
        let pass = self.run_pass(steps);
        self.keep_due(pass.left);
        pass.done
    }

    /// Runs the steps that `changes` make due, in the same way as [`run_or_retry`](Self::run_or_retry).
    pub(crate) fn follow_changes(&self, changes: &[ViewChange]) -> Steps {
        let done = self.follow_or_repeat(changes.iter().flat_map(steps_for).collect());
        if self.view.replica().log().has_unwritten() {
            self.keep_due(Steps::from([Step::SyncLogs]));
        }
        if self.remember_private_paths(changes).is_err() {
            self.keep_due(Steps::from([Step::PrivateHistory]));
        }
        done
    }

    /// Retries the due steps. Returns the time until the next attempt.
    fn follow_due(&self) -> Result<Duration, StepError> {
        let due = std::mem::take(&mut *self.due.lock());
        let pass = self.run_pass(due);
        let rest = if pass.left.is_empty() {
            UNTIL_WOKEN
        } else {
            LOOK_EVERY
        };
        self.due.lock().extend(pass.left);
        match pass.errors.into_iter().next() {
            Some(error) => Err(error),
            None => Ok(rest),
        }
    }

    fn keep_due(&self, steps: Steps) {
        let mut due = self.due.lock();
        for step in steps {
            if due.insert(step) {
                self.became_due.notify_one();
            }
        }
    }

    fn run_pass(&self, steps: Steps) -> Pass {
        let mut pass = Pass {
            ahead: steps,
            ..Pass::default()
        };
        while let Some(step) = pass.ahead.pop_first() {
            pass.done.insert(step);
            if let Err(error) = self.run(step, &mut pass) {
                let source = Box::new(error);
                pass.left.insert(step);
                pass.errors.push(StepError { step, source });
            }
        }
        pass
    }

    /// Runs one step. Even a step that fails may have changed state in memory, so it still adds its follow-up steps.
    fn run(&self, step: Step, pass: &mut Pass) -> Result<(), ShareError> {
        let events = &self.planner.context.events;
        let retention = &self.configs.retention;
        match step {
            Step::SyncLogs => self.view.sync_logs()?,
            Step::Members => {
                self.members.follow(&self.view.directory());
                events.send(ClusterEvent::PeersChanged);
            }
            Step::ReaderKeys => {
                if self.writer.keys.take_granted()? {
                    pass.ahead
                        .extend(steps_for(&ViewChange::Everything).range(Step::Caches..));
                }
                self.writer.keys.save()?;
            }
            Step::AnnounceCaches => self.configs.reannounce_caches()?,
            Step::Caches => {
                let generation = self.local.caches.generation();
                let adopted = self.adopt_caches();
                if self.local.caches.generation() != generation {
                    pass.ahead
                        .extend([Step::SigningKeys, Step::AllPins, Step::Rejoin]);
                }
                retention.forget_unused();
                self.local.period_changed.notify_one();
                adopted?;
            }
            Step::SigningKeys => {
                let generation = self.local.caches.generation();
                let taken = self.take_keys();
                if self.local.caches.generation() != generation {
                    pass.ahead.extend([Step::MergeConfigs, Step::Grants]);
                }
                taken?;
            }
            Step::MergeConfigs => self.configs.merge_configs()?,
            Step::Grants => self.configs.grant_to_all()?,
            Step::PrivateHistory => self.remember_private_caches()?,
            Step::AllPins => {
                let caches = self.local.caches.shared();
                pass.ahead
                    .extend(caches.iter().map(|cache| Step::Pins(cache.id)));
            }
            Step::Pins(cache) => retention.follow_pins(cache)?,
            Step::AllPaths => {
                events.send(ClusterEvent::HoldersChanged);
                self.planner
                    .promises
                    .queue
                    .request_sweep(SweepDepth::Records);
                if self.view.is_writable() {
                    self.planner.announcer.retry_due.notify_one();
                }
            }
            Step::Rejoin => {
                if !self.finish_rejoining()? {
                    pass.left.insert(Step::Rejoin);
                }
            }
        }
        Ok(())
    }
}

/// How often a waiting step is retried. It waits for this node to catch up with the logs, which no event reports.
const LOOK_EVERY: Duration = Duration::from_secs(1);
