//! Gathers the [`PathAttributes`] of the paths of an automatic push and of their build inputs. Blocks on the Nix store.
//!
//! It works in rounds. The caller looks up the paths of a round at the node, by a request or directly, and passes a
//! [`PathLookup`] for each. The inputs of the paths that are not published yet make the next round.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use attic_store::StorePath;

use crate::api::path_filter::UpstreamKeys;
use crate::api::quarantine::Quarantine;
use crate::nix_store::holds::facts::{Facts, Kind, Privacy, Push, Pusher, Quarantined};
use crate::nix_store::holds::inputs::{Input, Inputs};
use crate::nix_store::holds::kind::Classifier;
use crate::nix_store::holds::rules::{Decision, decide};
use crate::nix_store::input_store::InputStore;
use crate::push_queue::QueueEntry;
use crate::push_queue::reservations::ExecReservations;

/// What the node knows about one path.
#[derive(Clone, Copy, Debug, Default)]
pub struct Answer {
    /// Whether it comes from a private cache.
    pub privacy: Privacy,
    /// Whether the cache or an upstream has these contents.
    pub is_published: bool,
    /// Its quarantine in the cache.
    pub quarantine: Option<Quarantine>,
}

/// Collects the attributes for one push. Call `apply_lookups` until `next_round` is empty, then `finish` and `decide`.
pub struct Gatherer {
    /// The paths, with their attributes.
    pub inputs: Inputs,
    /// The keys of the public upstreams.
    pub upstream: UpstreamKeys,
    /// The builds that another command will push.
    pub reservations: Option<ExecReservations>,
    push: Push,
    /// The paths at smaller indices are the closure of the push. The rest are only build inputs.
    closure_len: usize,
    unanswered: Range<usize>,
    entries: BTreeMap<StorePath, QueueEntry>,
}

impl Gatherer {
    /// `inputs` has the closure of the push, and says which paths are queued, missing and excluded.
    pub fn new(inputs: Inputs, push: Push, upstream: UpstreamKeys) -> Gatherer {
        Gatherer {
            closure_len: inputs.all.len(),
            unanswered: 0..inputs.all.len(),
            reservations: None,
            entries: BTreeMap::new(),
            inputs,
            upstream,
            push,
        }
    }

    /// Adds what earlier attempts have found out about a path in the queue.
    pub fn remember(&mut self, path: &StorePath, entry: &QueueEntry) {
        self.inputs
            .remembered
            .insert(path.clone(), entry.held_for.clone());
        self.entries.insert(path.clone(), entry.clone());
    }

    /// The paths to look up at the node. The list is empty once all inputs are found.
    pub fn unanswered(&self) -> &[Input] {
        &self.inputs.all[self.unanswered.clone()]
    }

    /// Takes one lookup for each path of the [current round](Self::next_round), and finds the next round.
    pub fn answer<S: InputStore>(
        &mut self,
        store: &S,
        answers: Vec<Answer>,
    ) -> Result<(), S::Error> {
        let round = self.unanswered.clone();
        for (input, answer) in self.inputs.all[round.clone()].iter_mut().zip(answers) {
            input.facts.privacy = answer.privacy;
            input.facts.is_published = answer.is_published || input.is_from(&self.upstream);
            if let Some(quarantine) = answer.quarantine {
                let entry = if input.facts.is_queued {
                    self.entries.get(&input.path)
                } else {
                    None
                };
                input.facts.quarantined =
                    Quarantined::of(quarantine, input.valid.as_deref(), entry);
            }
            if let Some(reservations) = &self.reservations {
                let is_reserved = reservations.covers(&input.path, input.derivations().next());
                input.facts.is_reserved = is_reserved;
            }
        }
        self.unanswered = self.inputs.follow(store, round)?;
        Ok(())
    }

    /// Adds the attributes that come from the Nix store. Call it after the last round.
    pub fn finish<S: InputStore>(&mut self, store: &S) -> Result<(), S::Error> {
        let held_for: BTreeSet<&StorePath> = self
            .entries
            .values()
            .flat_map(|entry| entry.held_for.keys())
            .collect();
        let mut classifier = Classifier::for_inputs(store, &self.inputs);
        for (place, input) in self.inputs.all.iter_mut().enumerate() {
            let valid = input.valid.as_ref();
            input.facts.is_signed = valid.is_some_and(|valid| !valid.info.signatures.is_empty());
            input.facts.was_held_for = held_for.contains(&input.path);
            // Most paths are published packages, and reading them would slow each push.
            let is_only_input = place >= self.closure_len && input.derivations().next().is_some();
            let is_settled =
                input.is_from(&self.upstream) || (is_only_input && input.facts.is_published);
            if !is_settled {
                classifier.classify(input);
            }
        }
        if self.push.pusher != Pusher::Job && !self.push.packages_only {
            self.find_files_of_shells(store, classifier)?;
        }
        self.verify_upstream_signatures(store);
        Ok(())
    }

    /// Records that a public upstream has signed the path at `index`, with these contents if they are known.
    pub fn found_upstream(&mut self, place: usize) {
        let input = &mut self.inputs.all[place];
        input.facts.privacy = Privacy::Public;
        input.facts.is_published = true;
        if input.valid.is_some() {
            input.facts.inputs.clear();
        }
    }

    /// Returns a decision for each of the paths.
    pub fn decide(&self) -> Vec<Decision> {
        let facts: Vec<Facts> = self
            .inputs
            .all
            .iter()
            .map(|input| input.facts.clone())
            .collect();
        decide(&facts, self.push)
    }

    fn find_files_of_shells<S: InputStore>(
        &mut self,
        store: &S,
        mut classifier: Classifier<S>,
    ) -> Result<(), S::Error> {
        let closure = &mut self.inputs.all[..self.closure_len];
        let derivations = closure
            .iter()
            .filter(|input| input.facts.stays_with_shell() && input.facts.is_queued)
            .flat_map(Input::derivations)
            .filter(|derivation| store.location(derivation).exists());
        let named = classifier.named_by_shells(derivations.cloned().collect())?;
        for input in closure {
            let is_named = input.derivations().any(|path| named.contains(path));
            input.facts.is_of_shell = is_named;
        }
        Ok(())
    }

    /// Verifies the upstream signatures that may change a decision. Verifying all would slow each push.
    fn verify_upstream_signatures(&mut self, store: &impl InputStore) {
        let store_dir = store.store_dir();
        let all = &mut self.inputs.all;
        let is_suspect = |facts: &Facts| {
            facts.privacy != Privacy::Public
                || facts.quarantined != Quarantined::No
                || facts.is_reserved
                || !facts.is_published
                || facts.kind == Kind::Tree
        };
        for place in 0..all.len() {
            let mut references = all[place].facts.references.clone();
            references.retain(|reference| *reference != place);
            if let Some(valid) = &all[place].valid
                && all[place].facts.is_signed
                && references
                    .iter()
                    .chain([&place])
                    .any(|place| is_suspect(&all[*place].facts))
                && !matches!(all[place].facts.privacy, Privacy::Private { .. })
                && self.upstream.has_signed(&valid.info, &store_dir)
            {
                all[place].facts.is_signed_by_upstream = true;
                for reference in references {
                    let valid = all[reference].valid.as_ref();
                    all[reference].facts.is_source_of_upstream =
                        valid.is_some_and(|valid| valid.is_content_addressed(&store_dir));
                }
            }
        }
    }
}
