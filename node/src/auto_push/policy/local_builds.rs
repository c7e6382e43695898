//! Decides inside the node whether a build of this machine may be published, with the same rules as the service that
//! pushes the queue of new builds. Unlike that service, the node looks the inputs up directly. Blocks on the Nix
//! store, and on other caches.

use std::fs;
use std::path::Path;
use std::sync::Arc;

use attic_p2p::ids::CacheId;
use attic_p2p::record::NarTag;

use crate::api::path_filter::{QueuePushTarget, UpstreamKeys};
use crate::auto_push::policy::attributes::{PathPrivacy, PushOptions, PushTrigger};
use crate::auto_push::policy::fetched::FetchedPathRecords;
use crate::auto_push::policy::gather::{AttributeGatherer, FetchedPathCheck, PathCacheStatus};
use crate::auto_push::policy::inputs::{BuildInput, InputGraph};
use crate::auto_push::policy::rules::{PushAction, PushDecision};
use crate::auto_push::policy::substituters::AnonymousClient;
use crate::auto_push::queue::TARGET_FILE;
use crate::auto_push::queue::reservations::ExecReservations;
use crate::caches::Cache;
use crate::caches::audience::decide_audience;
use crate::caches::privacy::PrivacySnapshot;
use attic_store::nix_store_reader::{NixStoreReader, ValidPath};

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
    pub(crate) anonymous: &'a Arc<AnonymousClient>,
    pub(crate) packages_only: bool,
    pub(crate) route: DeliveryRoute,
}

impl BuildEvaluator<'_> {
    /// Decides by the build's kind, such as package, and its inputs. The caller checks who may see the path itself.
    pub(crate) fn evaluate<S: NixStoreReader>(
        &self,
        store: &S,
        build: ValidPath,
    ) -> Result<PushDecision, S::Error> {
        let public_keys = self.privacy.public_keys().keys().iter().cloned();
        let upstream = UpstreamKeys::all_for_cache(&self.cache.view()).with_public(public_keys);
        let push = PushOptions {
            is_public: self.cache.settings.public,
            ..push_options(self.packages_only)
        };
        let mut gatherer = AttributeGatherer::new(queued(build), push, upstream);
        gatherer.reservations = Some(ExecReservations::of_queue(self.queue));
        gatherer.own_keys = self
            .privacy
            .current_and_ended_keys(self.cache)
            .into_iter()
            .collect();
        gatherer.fetched_check = Some(FetchedPathCheck {
            client: Arc::clone(self.anonymous),
            records: Some(FetchedPathRecords::of_queue(self.queue)),
        });
        // Each round looks up the inputs that the last one found. Round one is the build, which the caller checks.
        let mut lookups = vec![PathCacheStatus::default()];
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

    /// Finds whether an input is private, quarantined or published (in a public cache, or signed by an external one).
    fn look_up(&self, input: &BuildInput, upstream: &UpstreamKeys) -> PathCacheStatus {
        // The lookups need an id, which only a cache of the cluster has. The default status keeps no build back.
        let Some(id) = self.cache.settings.shared_as else {
            return PathCacheStatus::default();
        };
        let view = self.privacy.view.as_ref();
        let nar = NarTag::of(&input.nar_hash());
        PathCacheStatus {
            privacy: self.privacy_of(id, input),
            // The first check is cheap, and often saves the signature verification of the second.
            is_published: input.is_from(upstream) || self.privacy.is_published(&input.info()),
            quarantine: view.and_then(|view| view.quarantine(id, *input.path.hash(), nar)),
        }
    }

    /// An input is private if its audience excludes the readers of the cache `id`.
    fn privacy_of(&self, id: CacheId, input: &BuildInput) -> PathPrivacy {
        // A push to a private cache publishes nothing, so private inputs do not matter there.
        if self.route == DeliveryRoute::Queue && !self.cache.settings.public {
            return PathPrivacy::Public;
        }
        let hash = input.path.hash();
        let privacy_facts = match &input.valid {
            Some(in_nix_store) => self.privacy.inputs(&in_nix_store.info),
            None => self.privacy.inputs_for_hash(id, hash),
        };
        if !decide_audience(privacy_facts.clone()).excludes(id) {
            return PathPrivacy::Public;
        }
        PathPrivacy::Private {
            is_stored: self.privacy.is_in_any(&privacy_facts.stored_in, hash),
        }
    }
}

/// Decides by the kind of the build alone, which takes far less time than following its inputs.
pub(crate) fn evaluate_kind<S: NixStoreReader>(
    store: &S,
    packages_only: bool,
    build: ValidPath,
) -> Result<PushAction, S::Error> {
    let mut gatherer = AttributeGatherer::new(
        queued(build),
        push_options(packages_only),
        UpstreamKeys::default(),
    );
    gatherer.finish(store)?;
    Ok(gatherer.decide()[0].action)
}

/// Gathers what the Nix store alone says about a build, which is the first path, and about its inputs.
pub fn gather_offline<S: NixStoreReader>(
    store: &S,
    build: ValidPath,
    packages_only: bool,
    upstream: UpstreamKeys,
) -> Result<AttributeGatherer, S::Error> {
    let mut gatherer = AttributeGatherer::new(queued(build), push_options(packages_only), upstream);
    while !gatherer.next_round().is_empty() {
        let lookups = vec![PathCacheStatus::default(); gatherer.next_round().len()];
        gatherer.apply_lookups(store, lookups)?;
    }
    gatherer.finish(store)?;
    Ok(gatherer)
}

/// The cache and options that the last process to push this queue has saved in it. `None` until one has run.
pub fn queue_target(queue: &Path) -> Option<QueuePushTarget> {
    serde_json::from_slice(&fs::read(queue.join(TARGET_FILE)).ok()?).ok()
}

/// The options of the queue's service, for a public cache, to which the strictest rules apply.
fn push_options(packages_only: bool) -> PushOptions {
    PushOptions {
        command: PushTrigger::Queue,
        is_public: true,
        packages_only,
    }
}

/// Presents the build to the rules as if it were in the queue, and missing from the cache.
fn queued(build: ValidPath) -> InputGraph {
    let mut inputs = InputGraph::from_paths(vec![build]);
    let attributes = &mut inputs.paths[0].attributes;
    attributes.is_queued = true;
    attributes.is_missing = true;
    inputs
}
