//! Applies the policy for automatic pushes inside the node, to a build of its own machine. It reaches the decision that
//! the service that pushes the queue would, but without requests. Blocks on the Nix store.

use std::fs;
use std::path::Path;

use attic_p2p::ids::CacheId;

use crate::api::path_filter::{QueuePushTarget, UpstreamKeys};
use crate::caches::Cache;
use crate::caches::audience::decide_audience;
use crate::caches::privacy::PrivacySnapshot;
use crate::nix_store::push_policy::attributes::{PathPrivacy, PushOptions, PushTool};
use crate::nix_store::push_policy::gather::{InputReader, PathLookup};
use crate::nix_store::push_policy::inputs::{GatheredPath, InputGraph};
use crate::nix_store::push_policy::rules::{PushAction, PushDecision};
use crate::nix_store::reader::{NixStoreReader, ValidPath};
use crate::push_queue::TARGET_FILE;
use crate::push_queue::reservations::ExecReservations;

/// How a build would reach the readers of a cache: by a push from the queue, or from this machine's shared Nix store.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum DeliveryRoute {
    Queue,
    SharedStore,
}

/// Decides whether a local build may reach the readers of `cache`.
pub(crate) struct BuildEvaluator<'a> {
    pub(crate) privacy: &'a PrivacySnapshot<'a>,
    pub(crate) cache: &'a Cache,
    /// The directory of the service's queue.
    pub(crate) queue: &'a Path,
    pub(crate) route: DeliveryRoute,
}

impl BuildEvaluator<'_> {
    /// Decides by the kind of the build and by its inputs. The caller checks who may see the path itself.
    pub(crate) fn evaluate<S: NixStoreReader>(
        &self,
        store: &S,
        build: ValidPath,
    ) -> Result<PushDecision, S::Error> {
        let public_keys = self.privacy.public_keys().keys().iter().cloned();
        let upstream = UpstreamKeys::all_for_cache(&self.cache.view()).with_public(public_keys);
        let push = PushOptions {
            is_public: self.cache.settings.public,
            ..push_options(self.queue)
        };
        let mut gatherer = InputReader::new(queued(build), push, upstream);
        if self.route == DeliveryRoute::Queue {
            gatherer.reservations = Some(ExecReservations::of_queue(self.queue));
        }
        let mut lookups = vec![PathLookup::default()];
        while !lookups.is_empty() {
            gatherer.apply_lookups(store, lookups)?;
            let round = gatherer.next_round().iter();
            lookups = round
                .map(|input| self.look_up(input, &gatherer.upstream))
                .collect();
        }
        gatherer.finish(store)?;
        Ok(gatherer.decide().swap_remove(0))
    }

    fn look_up(&self, input: &GatheredPath, upstream: &UpstreamKeys) -> PathLookup {
        let Some(id) = self.cache.settings.shared_as else {
            return PathLookup::default();
        };
        let cluster = self.privacy.cluster.as_ref();
        PathLookup {
            privacy: self.privacy_of(id, input),
            // The first check is cheap, and often saves the signature verification of the second.
            is_published: input.is_from(upstream) || self.privacy.is_published(&input.info()),
            quarantine: cluster
                .and_then(|cluster| cluster.quarantine(id, input.path.hash(), &input.nar_hash())),
        }
    }

    fn privacy_of(&self, id: CacheId, input: &GatheredPath) -> PathPrivacy {
        if self.route == DeliveryRoute::Queue && !self.cache.settings.public {
            return PathPrivacy::Public;
        }
        let hash = input.path.hash();
        let audience_inputs = match &input.valid {
            Some(valid) => self.privacy.inputs(&valid.info),
            None => self.privacy.inputs_for_hash(id, hash),
        };
        if !decide_audience(audience_inputs.clone()).excludes(id) {
            return PathPrivacy::Public;
        }
        PathPrivacy::Private {
            is_stored: self.privacy.is_in_any(&audience_inputs.stored_in, hash),
        }
    }
}

/// Decides by the kind of the build alone, which takes far less time than following its inputs.
pub(crate) fn evaluate_kind<S: NixStoreReader>(
    store: &S,
    queue: &Path,
    build: ValidPath,
) -> Result<PushAction, S::Error> {
    let mut gatherer =
        InputReader::new(queued(build), push_options(queue), UpstreamKeys::default());
    gatherer.finish(store)?;
    Ok(gatherer.decide()[0].action)
}

/// The cache and the options of the last worker of a queue. `None` until one has run.
pub fn queue_target(queue: &Path) -> Option<QueuePushTarget> {
    serde_json::from_slice(&fs::read(queue.join(TARGET_FILE)).ok()?).ok()
}

/// Whether the last worker of a queue had `--packages-only`.
pub(crate) fn is_packages_only(queue: &Path) -> bool {
    queue_target(queue).is_some_and(|target| target.packages_only)
}

fn push_options(queue: &Path) -> PushOptions {
    PushOptions {
        command: PushTool::Queue,
        is_public: true,
        packages_only: is_packages_only(queue),
    }
}

fn queued(build: ValidPath) -> InputGraph {
    let mut inputs = InputGraph::from_paths(vec![build]);
    let attributes = &mut inputs.paths[0].attributes;
    attributes.is_queued = true;
    attributes.is_missing = true;
    inputs
}
