//! Asks the node about the paths of a batch and about their inputs, and words the verdicts of
//! [`holds`](attic_node_core::nix_store::holds).

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use attic_node_core::api::path_filter::{Exclusion, UpstreamKeys};
use attic_node_core::api::{PlanPath, PushPlan, PushSession};
use attic_node_core::nix_store::holds::facts::{Privacy, Push, Pusher};
use attic_node_core::nix_store::holds::inputs::{Input, Inputs};
use attic_node_core::nix_store::holds::rebuilt::Quarantine;
use attic_node_core::nix_store::holds::rules::{Decision, Omission, Verdict};
use attic_node_core::push_queue::hold::{Hold, HoldCause};
use attic_node_core::push_queue::reservations::ExecReservations;
use attic_store::{CacheName, StorePath};
use tokio::task::spawn_blocking;

use crate::args::flags::SendArgs;
use crate::client::Client;
use crate::exit::Result;
use crate::nix::built::Mark;
use crate::nix::{Closure, LocalStore};
use crate::path_filter::explain;
use crate::push::plan::{Planned, SendVerdict};
use crate::push::session::request_dry_run;
use crate::push::{PushError, private, survey};
use crate::queue::backlog::Batch;

/// The circumstances of an unattended push.
pub(crate) struct Judge<'a> {
    pub(super) cache: &'a CacheName,
    pub(super) args: &'a SendArgs,
    pub(crate) store: LocalStore,
    pub(super) pusher: Pusher,
    /// Paths among these are pushed by another command.
    pub(crate) reservations: Option<ExecReservations>,
    /// The start of a CI job. What the job makes from then on is pushed even if no member can tell
    /// whether it is private: it comes from no cache, and from no earlier job.
    pub(crate) job_start: Option<Mark>,
}

/// The decisions on a batch. The places of its closure are those in `planned`.
pub(super) struct Judgement {
    /// The node's answer to a dry run.
    pub(super) reply: PushSession,
    pub(super) planned: Vec<Planned>,
    pub(super) inputs: Inputs,
    pub(super) decisions: Vec<Decision>,
    exclusions: BTreeMap<StorePath, Exclusion>,
}

impl Judge<'_> {
    /// `held_back` has the queue's other entries that earlier attempts have judged.
    pub(super) async fn judge(
        &self,
        client: &Client,
        closure: Closure,
        batch: &Batch,
        held_back: &Batch,
    ) -> Result<Judgement> {
        let options = self.args.plan_options();
        let (reply, planned) = survey(client, self.cache, closure, options).await?;
        let in_cluster = reply.in_cluster.iter().copied().collect();
        let placed = planned.iter().map(|planned| planned.placed(&in_cluster));
        let exclusions = self.args.filter.to_filter().left_out(placed);
        let valid = planned.iter().map(|planned| planned.path.clone().into());
        let mut inputs = Inputs::of(valid.collect());
        for (path, entry) in held_back.iter().chain(batch) {
            inputs.remember(path, entry);
        }
        for (input, Planned { verdict, .. }) in inputs.all.iter_mut().zip(&planned) {
            let facts = &mut input.facts;
            facts.is_queued = batch.contains_key(&input.path);
            facts.is_missing =
                !matches!(verdict, SendVerdict::Cached | SendVerdict::Upstream { .. })
                    && (facts.is_queued || !self.args.no_closure);
            facts.is_excluded = facts.is_missing && exclusions.contains_key(&input.path);
        }
        self.add_answers(client, inputs.all.iter_mut().collect(), &reply, batch)
            .await?;
        let mut round = 0..planned.len();
        while !round.is_empty() {
            (inputs, round) = self.follow(inputs, round).await?;
            // A path can be among both, and a request names each only once.
            let (known, unknown) = inputs.all[round.clone()]
                .iter_mut()
                .partition(|input| input.valid.is_some());
            self.ask(client, known, batch).await?;
            self.ask(client, unknown, batch).await?;
        }
        let push = Push {
            pusher: self.pusher,
            is_public: !reply.is_private,
        };
        let upstream = UpstreamKeys::for_inputs(&reply);
        let decisions = inputs.decide(&self.store, &upstream.keys, push);
        Ok(Judgement {
            reply,
            planned,
            inputs,
            decisions,
            exclusions,
        })
    }

    async fn follow(
        &self,
        mut inputs: Inputs,
        round: Range<usize>,
    ) -> Result<(Inputs, Range<usize>)> {
        let store = self.store.clone();
        let followed =
            spawn_blocking(move || inputs.follow(&store, round).map(|next| (inputs, next)));
        Ok(followed.await?.map_err(PushError::Inputs)?)
    }

    async fn ask(&self, client: &Client, round: Vec<&mut Input>, batch: &Batch) -> Result<()> {
        if round.is_empty() {
            return Ok(());
        }
        let paths = round.iter().map(|input| PlanPath {
            hash: *input.path.hash(),
            nar_hash: input.nar_hash(),
            nar_size: None,
        });
        let request = PushPlan::new(self.cache.clone(), paths.collect());
        let reply = request_dry_run(client, request).await?;
        self.add_answers(client, round, &reply, batch).await
    }

    /// Adds the facts of a dry run's `reply`, and asks which paths are private.
    async fn add_answers(
        &self,
        client: &Client,
        round: Vec<&mut Input>,
        reply: &PushSession,
        batch: &Batch,
    ) -> Result<()> {
        let mut privacy = BTreeMap::new();
        if reply.check_private {
            let infos = round.iter().map(|input| input.info()).collect();
            privacy = private::find(client, self.cache, infos).await?;
        }
        if let Some(start) = self.job_start
            && privacy.values().any(|found| *found == Privacy::Unknown)
        {
            let store = self.store.clone();
            for path in spawn_blocking(move || store.made_since(start)).await?? {
                if privacy.get(path.hash()) == Some(&Privacy::Unknown) {
                    privacy.remove(path.hash());
                }
            }
        }
        let upstream = UpstreamKeys::for_inputs(reply);
        let quarantined: BTreeSet<_> = reply.quarantined.iter().collect();
        let mut unpublished: BTreeSet<_> = reply.missing.iter().collect();
        for hash in &reply.published {
            unpublished.remove(hash);
        }
        for input in round {
            let hash = input.path.hash();
            let valid = input.valid.as_deref();
            input.facts.privacy = privacy.get(hash).copied().unwrap_or_default();
            input.facts.is_published = !unpublished.contains(hash)
                || valid.is_some_and(|valid| valid.is_fetched_with(|name| upstream.has_name(name)));
            if quarantined.contains(hash) {
                let entry = batch.get(&input.path);
                input.facts.quarantined = Quarantine::of(reply, hash).concerns(valid, entry);
            }
            if let Some(reservations) = &self.reservations {
                input.facts.is_reserved = input.is_among(reservations);
            }
        }
        Ok(())
    }

    /// Why the path at `place` is held back, and the ways out.
    pub(super) fn explain_hold(
        &self,
        judgement: &Judgement,
        place: usize,
    ) -> Option<(Hold, String)> {
        let Verdict::HoldBack {
            cause,
            needed,
            is_input,
        } = judgement.decisions[place].verdict
        else {
            return None;
        };
        let cache = self.cache;
        let path = &judgement.inputs.all[place].path;
        let needed = &judgement.inputs.all[needed];
        let push = |path: &StorePath| {
            let path = path.full(&self.store.store_dir);
            format!("`attic-node push {cache} {path}`")
        };
        let mut remedy = match cause {
            HoldCause::Private => format!(
                "\"{cache}\" is public; push to a private cache instead, or publish it with {}",
                push(path)
            ),
            HoldCause::Quarantined if is_input => format!(
                "may be harmful; delete both from this machine's store and build them again, or if you trust \
                 it, publish it with {}",
                push(path)
            ),
            HoldCause::Quarantined => format!(
                "is still in this machine's store; delete it there and build it again, or if you trust it, \
                 publish it with {}",
                push(&needed.path)
            ),
            HoldCause::Unknown => NOBODY_CAN_TELL.to_owned(),
        };
        if is_input && let Some(valid) = &needed.valid {
            let upstream = UpstreamKeys::for_inputs(&judgement.reply);
            let mut input = valid.info.path.full(&self.store.store_dir);
            if upstream
                .signer(&valid.info, &self.store.store_dir)
                .is_some()
            {
                input += " --no-closure --ignore-upstream-cache-filter";
            }
            remedy += &format!(
                "; to free all builds from that input, publish the input with `attic-node push {cache} {input}`"
            );
        }
        let reason = cause.reason(path, &needed.path, is_input);
        let is_own = *path == needed.path;
        Some((Hold { cause, is_own }, format!("{reason}, and {remedy}")))
    }
}

impl Judgement {
    /// Why the path at `place` is left out, if a person should hear of it.
    pub(super) fn explain_omission(&self, place: usize) -> Option<String> {
        let Verdict::LeaveOut(omission) = self.decisions[place].verdict else {
            return None;
        };
        let Input { path, facts, .. } = &self.inputs.all[place];
        match omission {
            Omission::Excluded => Some(explain(&self.exclusions[path], StorePath::to_string)),
            Omission::Tree(tree) => Some(format!(
                "it records a shell that refers to {}, a source directory of this machine",
                self.inputs.all[tree].path
            )),
            Omission::Private => Some("it belongs to a private cache".to_owned()),
            Omission::Upstream if facts.is_missing => {
                Some("it is quarantined, and an upstream has it".to_owned())
            }
            Omission::Upstream | Omission::Reserved | Omission::Unneeded => None,
        }
    }

    /// Whether the push uploads the path at `place`.
    pub(super) fn uploads(&self, place: usize) -> bool {
        self.decisions[place].verdict == Verdict::Send && self.inputs.all[place].facts.is_missing
    }
}

const NOBODY_CAN_TELL: &str = "no member that can tell is on; it waits for an administrator, or for a \
    member that reads the private caches and runs this version or a later one";
