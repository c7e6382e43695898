//! Finds the paths of a push that were built with a quarantined or private path.
//!
//! The inputs go through the same two requests as the paths themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use attic_node_core::api::path_filter::UpstreamKeys;
use attic_node_core::api::{PlanPath, PushPlan, PushSession};
use attic_node_core::nix_store::inputs::{Input, Inputs, ValidPath};
use attic_node_core::sys::push_queue::reservations::ExecReservations;
use attic_store::{NarHash, PathInfo, StorePath, StorePathHash};
use tokio::task::spawn_blocking;

use crate::client::ClientError;
use crate::nix::LocalStore;
use crate::push::rebuilt::{Quarantine, is_built_since};
use crate::push::session::request_dry_run;
use crate::push::{Plan, PushError, private};
use crate::queue::backlog::Batch;

/// The builds that have a bad input, each with one such input.
pub(crate) struct Tainted {
    pub(crate) by_quarantined: BTreeMap<StorePath, StorePath>,
    pub(crate) by_private: BTreeMap<StorePath, StorePath>,
    /// All that was looked up.
    pub(crate) inputs: Inputs,
}

/// The verdicts on inputs, by their places.
#[derive(Default)]
struct Verdicts {
    quarantined: Vec<usize>,
    private: Vec<usize>,
    /// Nobody has published these, so their own inputs count too.
    to_follow: Vec<usize>,
}

impl Plan {
    /// Judges the inputs of the paths to send. `batch` has the queue's entries. An unpublished input
    /// that is `reserved` counts as private.
    pub(crate) async fn judge_inputs(
        &self,
        store: &LocalStore,
        batch: &Batch,
        reserved: Option<&ExecReservations>,
    ) -> Result<Tainted, PushError> {
        let published: BTreeSet<_> = self.reply.published.iter().collect();
        let builds = self
            .to_send()
            .filter(|path| !published.contains(path.info.path.hash()))
            .map(|path| ValidPath::from(path.clone()));
        let (mut inputs, to_follow) = Inputs::of(builds.collect());
        let mut verdicts = Verdicts {
            to_follow,
            ..Verdicts::default()
        };
        while !verdicts.to_follow.is_empty() {
            let store = store.clone();
            let places = mem::take(&mut verdicts.to_follow);
            let followed = spawn_blocking(move || {
                let new = inputs.follow(&store, places);
                (inputs, new)
            });
            let new;
            (inputs, new) = followed.await.expect("reading does not panic");
            // A path can be among both, and a request names each only once.
            let (known, unknown): (Vec<_>, Vec<_>) = new
                .map_err(PushError::Inputs)?
                .map(|place| (place, inputs.get(place)))
                .partition(|(_, input)| input.valid.is_some());
            for round in [known, unknown].iter().filter(|round| !round.is_empty()) {
                let reply = self.plan_only(round).await?;
                self.sort_out(round, &reply, batch, reserved, &mut verdicts);
                verdicts.private.extend(self.private_among(round).await?);
            }
        }
        Ok(Tainted {
            by_quarantined: inputs.builds_with(&verdicts.quarantined),
            by_private: inputs.builds_with(&verdicts.private),
            inputs,
        })
    }

    async fn plan_only(&self, inputs: &[(usize, &Input)]) -> Result<PushSession, ClientError> {
        let planned = |(_, input): &(usize, &Input)| PlanPath {
            hash: *input.path.hash(),
            nar_hash: nar_hash(input),
            nar_size: None,
        };
        let request = PushPlan::new(self.cache.clone(), inputs.iter().map(planned).collect());
        request_dry_run(&self.client, request).await
    }

    fn sort_out(
        &self,
        inputs: &[(usize, &Input)],
        reply: &PushSession,
        batch: &Batch,
        reserved: Option<&ExecReservations>,
        verdicts: &mut Verdicts,
    ) {
        let upstream =
            UpstreamKeys::new(&self.reply.skip_signed_by, &self.reply.upstream_key_names);
        let quarantined: BTreeSet<&StorePathHash> = reply.quarantined.iter().collect();
        let mut unpublished: BTreeSet<&StorePathHash> = reply.missing.iter().collect();
        for hash in &reply.published {
            unpublished.remove(hash);
        }
        for (place, input) in inputs {
            let Input { path, valid, .. } = input;
            if unpublished.contains(path.hash())
                && reserved.is_some_and(|reserved| is_reserved(input, reserved))
            {
                verdicts.private.push(*place);
            }
            let is_new_build = |valid: &ValidPath| {
                let quarantine = Quarantine::of(reply, path.hash());
                is_built_since(&valid.info, valid.registration, batch.get(path), quarantine)
            };
            if quarantined.contains(path.hash()) && !valid.as_deref().is_some_and(is_new_build) {
                verdicts.quarantined.push(*place);
            } else if let Some(valid) = valid
                && unpublished.contains(path.hash())
                && !valid.is_fetched_with(|name| upstream.has_name(name))
            {
                verdicts.to_follow.push(*place);
            }
        }
    }

    /// An input of which nobody can tell is not among them.
    async fn private_among(&self, inputs: &[(usize, &Input)]) -> Result<Vec<usize>, ClientError> {
        if !self.reply.check_private {
            return Ok(Vec::new());
        }
        let infos: Vec<PathInfo> = inputs.iter().map(|(_, input)| info_of(input)).collect();
        let found = private::find(&self.client, &self.cache, infos.iter().collect()).await?;
        let private = inputs
            .iter()
            .filter(|(_, input)| found.private.contains(&input.path));
        Ok(private.map(|(place, _)| *place).collect())
    }
}

fn is_reserved(input: &Input, reservations: &ExecReservations) -> bool {
    let deriver = input
        .valid
        .as_ref()
        .and_then(|valid| valid.info.deriver.as_ref());
    reservations.covers(&input.path, deriver.or(input.derivation.as_ref()))
}

/// Unknown contents get a hash that no build has, so that no clean build vouches for them.
fn nar_hash(input: &Input) -> NarHash {
    let valid = input.valid.as_ref();
    valid.map_or_else(|| NarHash::of(b""), |valid| valid.info.nar_hash)
}

fn info_of(input: &Input) -> PathInfo {
    match &input.valid {
        Some(valid) => valid.info.clone(),
        None => PathInfo::new(input.path.clone(), nar_hash(input), 0),
    }
}
