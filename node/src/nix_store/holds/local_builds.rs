//! Applies the policy for automatic pushes inside the node, to a build of its own machine. It reaches the decision that
//! the service that pushes the queue would, but without requests. Blocks on the Nix store.

use std::fs;
use std::path::Path;

use attic_p2p::ids::CacheId;

use crate::api::path_filter::{QueuePushTarget, UpstreamKeys};
use crate::caches::Cache;
use crate::caches::audience::decide_audience;
use crate::caches::privacy::PrivacySnapshot;
use crate::nix_store::holds::facts::{Privacy, Push, Pusher};
use crate::nix_store::holds::gather::{Answer, Gatherer};
use crate::nix_store::holds::inputs::{Input, Inputs};
use crate::nix_store::holds::rules::{Decision, Verdict};
use crate::nix_store::input_store::{InputStore, ValidPath};
use crate::push_queue::TARGET;
use crate::push_queue::reservations::ExecReservations;

/// How a build would reach the readers of a cache: by a push from the queue, or from this machine's shared Nix store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Outlet {
    Queue,
    SharedStore,
}

/// Decides whether a local build may reach the readers of `cache`.
pub(crate) struct LocalJudge<'a> {
    pub(crate) knowledge: &'a PrivacySnapshot<'a>,
    pub(crate) cache: &'a Cache,
    /// The directory of the service's queue.
    pub(crate) queue: &'a Path,
    pub(crate) outlet: Outlet,
}

impl LocalJudge<'_> {
    /// Decides by the kind of the build and by its inputs. The caller checks who may see the path itself.
    pub(crate) fn judge<S: InputStore>(
        &self,
        store: &S,
        build: ValidPath,
    ) -> Result<Decision, S::Error> {
        let public_keys = self.knowledge.public_keys().keys().iter().cloned();
        let upstream = UpstreamKeys::all_for_cache(&self.cache.view()).with_public(public_keys);
        let push = Push {
            is_public: self.cache.settings.public,
            ..push_of(self.queue)
        };
        let mut gatherer = Gatherer::new(queued(build), push, upstream);
        if self.outlet == Outlet::Queue {
            gatherer.reservations = Some(ExecReservations::of_queue(self.queue));
        }
        let mut answers = vec![Answer::default()];
        while !answers.is_empty() {
            gatherer.answer(store, answers)?;
            let round = gatherer.unanswered().iter();
            answers = round
                .map(|input| self.answer(input, &gatherer.upstream))
                .collect();
        }
        gatherer.finish(store)?;
        Ok(gatherer.decide().swap_remove(0))
    }

    fn answer(&self, input: &Input, upstream: &UpstreamKeys) -> Answer {
        let Some(id) = self.cache.settings.shared_as else {
            return Answer::default();
        };
        let cluster = self.knowledge.cluster.as_ref();
        Answer {
            privacy: self.privacy(id, input),
            // The first check is cheap, and often saves the signature verification of the second.
            is_published: input.is_from(upstream) || self.knowledge.is_published(&input.info()),
            quarantine: cluster
                .and_then(|cluster| cluster.quarantine(id, input.path.hash(), &input.nar_hash())),
        }
    }

    fn privacy(&self, id: CacheId, input: &Input) -> Privacy {
        if self.outlet == Outlet::Queue && !self.cache.settings.public {
            return Privacy::Public;
        }
        let hash = input.path.hash();
        let facts = match &input.valid {
            Some(valid) => self.knowledge.inputs(&valid.info),
            None => self.knowledge.inputs_for_hash(id, hash),
        };
        if !decide_audience(facts.clone()).excludes(id) {
            return Privacy::Public;
        }
        Privacy::Private {
            is_held: self.knowledge.is_in_any(&facts.stored_in, hash),
        }
    }
}

/// Decides by the kind of the build alone, which takes far less time than following its inputs.
pub(crate) fn judge_kind<S: InputStore>(
    store: &S,
    queue: &Path,
    build: ValidPath,
) -> Result<Verdict, S::Error> {
    let mut gatherer = Gatherer::new(queued(build), push_of(queue), UpstreamKeys::default());
    gatherer.finish(store)?;
    Ok(gatherer.decide()[0].verdict)
}

/// The cache and the options of the last worker of a queue. `None` until one has run.
pub fn queue_target(queue: &Path) -> Option<QueuePushTarget> {
    serde_json::from_slice(&fs::read(queue.join(TARGET)).ok()?).ok()
}

/// Whether the last worker of a queue had `--packages-only`.
pub(crate) fn is_packages_only(queue: &Path) -> bool {
    queue_target(queue).is_some_and(|target| target.packages_only)
}

fn push_of(queue: &Path) -> Push {
    Push {
        pusher: Pusher::Queue,
        is_public: true,
        packages_only: is_packages_only(queue),
    }
}

fn queued(build: ValidPath) -> Inputs {
    let mut inputs = Inputs::of(vec![build]);
    let facts = &mut inputs.all[0].facts;
    facts.is_queued = true;
    facts.is_missing = true;
    inputs
}
