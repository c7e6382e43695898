//! Decides which paths a push may send, out of a batch of builds from the push queue, or the arguments of `push`, and
//! their closure.
//!
//! The [push policy](attic_node_core::auto_push::policy) holds back a build that needs, or was built with, a private or
//! quarantined path. This module gets those facts from the node, through dry runs of a push. It works in rounds: first
//! the closure, then the build inputs of each path that neither this nor a public cache has yet. An `AttributeGatherer`
//! picks each round's paths, and decides.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use attic_node_core::api::path_filter::UpstreamKeys;
use attic_node_core::api::quarantine::Quarantine;
use attic_node_core::api::{PlanPath, PlanRequest, PushPlanReply};
use attic_node_core::auto_push::policy::attributes::{PathPrivacy, PushOptions, PushTrigger};
use attic_node_core::auto_push::policy::gather::{
    AttributeGatherer, FetchedPathCheck, PathCacheStatus,
};
use attic_node_core::auto_push::policy::inputs::{BuildInput, InputGraph};
use attic_node_core::auto_push::policy::substituters::AnonymousClient;
use attic_node_core::auto_push::queue::reservations::ExecReservations;
use attic_store::{CacheName, PublicKey, StorePathHash};
use tokio::task::spawn_blocking;

use crate::args::flags::CommonPushArgs;
use crate::client::Client;
use crate::context::Context;
use crate::exit::Result;
use crate::nix::built::StoreMark;
use crate::nix::{Closure, LocalStore, NixError};
use crate::push::plan::{PlannedPushPath, SendDecision};
use crate::push::pushed_privately::PrivatePushRecords;
use crate::push::session::request_dry_run;
use crate::push::{PushError, dry_run_plan, private};
use crate::queue::backlog::{QueueBatch, is_of_other_user};
use crate::unattended::evaluation::BatchEvaluation;
use crate::unattended::job_dir::JobDir;

/// The settings of a push that the decisions depend on.
pub(crate) struct PushPolicyEvaluator {
    pub(super) cache: CacheName,
    pub(crate) args: CommonPushArgs,
    pub(crate) store: LocalStore,
    trigger: PushTrigger,
    /// Applies only if the trigger is automatic.
    pub(crate) packages_only: bool,
    pub(crate) fetched_check: FetchedPathCheck,
    pub(crate) reservations: Option<ExecReservations>,
    /// The state of the store at the start of a CI job. A path whose privacy the cluster cannot tell is normally held
    /// back. One that the job has made since is pushed, because it comes from no cache and from no earlier job.
    pub(crate) job_start: Option<StoreMark>,
}

impl PushPolicyEvaluator {
    pub(crate) fn new(
        context: &Context,
        cache: CacheName,
        args: CommonPushArgs,
        store: LocalStore,
        trigger: PushTrigger,
    ) -> Self {
        // A client of a remote node may be unable to read this machine's configuration.
        let proxies = context.config().map(|config| config.proxies());
        Self {
            cache,
            args,
            store,
            trigger,
            packages_only: true,
            fetched_check: FetchedPathCheck {
                client: Arc::new(AnonymousClient::new(proxies.unwrap_or_default())),
                records: None,
            },
            reservations: None,
            job_start: None,
        }
    }

    /// Decides for each path of `closure`. `held_back` has the queue's other entries that earlier attempts held back.
    /// Each entry names the inputs that blocked it, which matters once Nix has deleted its derivation.
    pub(super) async fn evaluate(
        &self,
        client: &Client,
        closure: Closure,
        batch: &QueueBatch,
        held_back: &QueueBatch,
    ) -> Result<BatchEvaluation> {
        let options = self.args.plan_options();
        let (reply, planned) = dry_run_plan(client, &self.cache, closure, options).await?;
        self.evaluate_planned(client, reply, planned, batch, held_back)
            .await
    }

    /// Like [`Self::evaluate`], for a closure about which the node has been asked already.
    pub(crate) async fn evaluate_planned(
        &self,
        client: &Client,
        reply: PushPlanReply,
        planned: Vec<PlannedPushPath>,
        batch: &QueueBatch,
        held_back: &QueueBatch,
    ) -> Result<BatchEvaluation> {
        // Whether `--exclude` and `--size-max` leave a path out depends on where it is available already.
        let in_cluster = reply.in_cluster.iter().copied().collect();
        let availabilities = planned.iter().map(|planned| planned.located(&in_cluster));
        let exclusions = self.args.filter.to_filter().find_exclusions(availabilities);
        let closure_paths = planned.iter().map(|planned| planned.path.clone().into());
        let mut inputs = InputGraph::from_paths(closure_paths.collect());
        for (input, PlannedPushPath { decision, .. }) in inputs.paths.iter_mut().zip(&planned) {
            let attributes = &mut input.attributes;
            attributes.is_queued = batch.contains_key(&input.path);
            // `is_missing` means that this push would upload the path. With `--no-closure`, it sends only queued paths.
            attributes.is_missing = !matches!(
                decision,
                SendDecision::Cached | SendDecision::Upstream { .. }
            ) && (attributes.is_queued || !self.args.no_closure);
            attributes.is_excluded = attributes.is_missing && exclusions.contains_key(&input.path);
        }
        let command = if is_of_other_user(batch) {
            PushTrigger::Queue
        } else {
            self.trigger
        };
        let push = PushOptions {
            command,
            is_public: !reply.is_private,
            packages_only: self.packages_only && command.is_automatic(),
        };
        let mut gatherer = AttributeGatherer::new(inputs, push, UpstreamKeys::for_inputs(&reply));
        gatherer.reservations.clone_from(&self.reservations);
        gatherer.fetched_check = Some(self.fetched_check.clone());
        let own_keys = reply
            .old_public_keys
            .iter()
            .chain(&reply.ended_keys)
            .chain([&reply.public_key]);
        gatherer.own_keys = own_keys.flat_map(|key| key.parse::<PublicKey>()).collect();
        for (path, entry) in held_back.iter().chain(batch) {
            gatherer.add_queue_entry(path, entry);
        }
        // The first round is the closure, which the dry run above has covered. Later rounds need new requests.
        let round = gatherer.next_round().iter().collect();
        let mut statuses = self.read_statuses(client, round, &reply).await?;
        while !statuses.is_empty() {
            gatherer = self.apply_statuses(gatherer, statuses).await?;
            statuses = self.query_round(client, gatherer.next_round()).await?;
        }
        let evaluation = BatchEvaluation {
            decisions: gatherer.decide(),
            reply,
            planned,
            gatherer,
            exclusions,
        };
        let store_dir = self.store.store_dir.clone();
        Ok(spawn_blocking(move || evaluation.check_upstreams(&store_dir)).await?)
    }

    /// Stores a round's results, and reads the inputs for the next round from the Nix store.
    async fn apply_statuses(
        &self,
        mut gatherer: AttributeGatherer,
        statuses: Vec<PathCacheStatus>,
    ) -> Result<AttributeGatherer> {
        let store = self.store.clone();
        let advanced = spawn_blocking(move || -> Result<AttributeGatherer, NixError> {
            gatherer.apply_lookups(&store, statuses)?;
            if gatherer.next_round().is_empty() {
                gatherer.finish(&store)?;
            }
            Ok(gatherer)
        });
        Ok(advanced.await?.map_err(PushError::Inputs)?)
    }

    async fn query_round(
        &self,
        client: &Client,
        round: &[BuildInput],
    ) -> Result<Vec<PathCacheStatus>> {
        // A path may appear twice: as it is in the Nix store now (`valid`), and with the unknown contents that it had
        // when a build used it. A request may name a path only once, so each of the two groups gets its own.
        let (known, unknown) = round.iter().partition(|input| input.valid.is_some());
        let mut known = self.query(client, known).await?.into_iter();
        let mut unknown = self.query(client, unknown).await?.into_iter();
        let statuses = round.iter().filter_map(|input| match input.valid {
            Some(_) => known.next(),
            None => unknown.next(),
        });
        Ok(statuses.collect())
    }

    async fn query(
        &self,
        client: &Client,
        round: Vec<&BuildInput>,
    ) -> Result<Vec<PathCacheStatus>> {
        if round.is_empty() {
            return Ok(Vec::new());
        }
        let paths = round.iter().map(|input| PlanPath {
            hash: *input.path.hash(),
            nar_hash: input.nar_hash(),
            nar_size: None,
        });
        let request = PlanRequest::new(self.cache.clone(), paths.collect());
        let reply = request_dry_run(client, request).await?;
        self.read_statuses(client, round, &reply).await
    }

    /// Derives each input's status from a dry run's `reply`. Privacy takes a second query, which is sent only if this
    /// push could expose private paths (`check_private`). A path counts as published if any node has it:
    /// `reply.missing` lists what the queried node lacks, and `reply.published` those of them that the cluster has.
    async fn read_statuses(
        &self,
        client: &Client,
        round: Vec<&BuildInput>,
        reply: &PushPlanReply,
    ) -> Result<Vec<PathCacheStatus>> {
        let mut privacy = BTreeMap::new();
        if reply.check_private {
            let infos = round.iter().map(|input| input.info()).collect();
            privacy = private::find(client, &self.cache, infos).await?;
        }
        if let Some(start) = self.job_start
            && privacy.values().any(|found| *found == PathPrivacy::Unknown)
        {
            let store = self.store.clone();
            for path in spawn_blocking(move || store.made_since(start)).await?? {
                if privacy.get(path.hash()) == Some(&PathPrivacy::Unknown) {
                    privacy.remove(path.hash());
                }
            }
        }
        let quarantined: BTreeSet<_> = reply.quarantined.iter().collect();
        let mut unpublished: BTreeSet<_> = reply.missing.iter().collect();
        for hash in &reply.published {
            unpublished.remove(hash);
        }
        if !reply.is_private {
            let unpublished = round
                .iter()
                .filter(|input| unpublished.contains(input.path.hash()));
            for hash in self.find_pushed_privately(unpublished.copied(), reply) {
                let found = privacy.entry(hash).or_default();
                if !matches!(found, PathPrivacy::Private { .. }) {
                    *found = PathPrivacy::Private { is_stored: false };
                }
            }
        }
        let status_of = |input: &BuildInput| {
            let hash = input.path.hash();
            PathCacheStatus {
                privacy: privacy.get(hash).copied().unwrap_or_default(),
                is_published: !unpublished.contains(hash),
                quarantine: quarantined
                    .contains(hash)
                    .then(|| Quarantine::of(reply, hash)),
            }
        };
        Ok(round.into_iter().map(status_of).collect())
    }

    /// The inputs that this machine has pushed to a private cache, except those that a public upstream has signed.
    fn find_pushed_privately<'a>(
        &self,
        inputs: impl Iterator<Item = &'a BuildInput>,
        reply: &PushPlanReply,
    ) -> Vec<StorePathHash> {
        let of_jobs = JobDir::all().into_iter().map(|dir| dir.private_pushes());
        let all = of_jobs.chain(PrivatePushRecords::of_user());
        let all: Vec<_> = all.filter(PrivatePushRecords::exist).collect();
        let upstream = UpstreamKeys::for_inputs(reply);
        inputs
            .filter(|input| {
                all.iter()
                    .any(|records| records.contains(input.path.hash()))
            })
            .filter(|input| !upstream.has_signed(&input.info(), &self.store.store_dir))
            .map(|input| *input.path.hash())
            .collect()
    }
}
