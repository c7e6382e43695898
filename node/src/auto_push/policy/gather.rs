//! Gathers the [`PathAttributes`] from which an automatic push decides what to send. It must not publish a build that
//! was made with a private or quarantined path, so inputs are gathered too. Blocks on the Nix store.
//!
//! It works in rounds. The caller looks up the paths of a round at the node, by a request or directly, and passes a
//! [`PathCacheStatus`] for each. The next round is the inputs of the paths that neither the cache nor an upstream has
//! yet. A path's `valid` is Nix's metadata for it, or `None` if Nix has deleted or replaced its contents.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use attic_store::StorePath;

use crate::api::path_filter::UpstreamKeys;
use crate::api::quarantine::Quarantine;
use crate::auto_push::policy::attributes::{
    PathAttributes, PathKind, PathPrivacy, PushOptions, PushTrigger, QuarantineMatch,
};
use crate::auto_push::policy::inputs::{BuildInput, InputGraph};
use crate::auto_push::policy::kind::PathClassifier;
use crate::auto_push::policy::rules::{PushDecision, decide};
use crate::auto_push::queue::QueueEntry;
use crate::auto_push::queue::reservations::ExecReservations;
use attic_store::nix_store_reader::NixStoreReader;

#[derive(Clone, Copy, Debug, Default)]
pub struct PathCacheStatus {
    pub privacy: PathPrivacy,
    /// Whether the cache or an upstream has these contents.
    pub is_published: bool,
    /// Its quarantine in the cache.
    pub quarantine: Option<Quarantine>,
}

/// Collects the attributes for one push. Call `apply_lookups` until `next_round` is empty, then `finish` and `decide`.
pub struct AttributeGatherer {
    /// All paths with their attributes: first the closure of the push, then the build inputs that were found so far.
    pub inputs: InputGraph,
    /// The keys of the public upstreams.
    pub upstream: UpstreamKeys,
    /// The builds that `exec` or `ci` has reserved to push itself, perhaps to a private cache.
    pub reservations: Option<ExecReservations>,
    push: PushOptions,
    /// The number of paths at the start of `inputs` that are the closure of the push.
    closure_len: usize,
    next_round: Range<usize>,
    entries: BTreeMap<StorePath, QueueEntry>,
}

impl AttributeGatherer {
    /// `inputs` has the closure of the push, and says which paths are queued, missing and excluded.
    pub fn new(inputs: InputGraph, push: PushOptions, upstream: UpstreamKeys) -> Self {
        Self {
            closure_len: inputs.paths.len(),
            next_round: 0..inputs.paths.len(),
            reservations: None,
            entries: BTreeMap::new(),
            inputs,
            upstream,
            push,
        }
    }

    /// Adds a path's entry from the queue of builds to push. Its `held_for` lists the private or quarantined inputs
    /// that blocked an earlier attempt. They are saved here in case Nix has deleted the derivation that names them.
    pub fn add_queue_entry(&mut self, path: &StorePath, entry: &QueueEntry) {
        let saved_inputs = &mut self.inputs.saved_inputs;
        saved_inputs.insert(path.clone(), entry.held_for.clone());
        self.entries.insert(path.clone(), entry.clone());
    }

    /// The paths to look up at the node. The list is empty once all inputs are found.
    pub fn next_round(&self) -> &[BuildInput] {
        &self.inputs.paths[self.next_round.clone()]
    }

    /// Takes one lookup for each path of the [current round](Self::next_round), and finds the next round.
    pub fn apply_lookups<S: NixStoreReader>(
        &mut self,
        store: &S,
        lookups: Vec<PathCacheStatus>,
    ) -> Result<(), S::Error> {
        let round = self.next_round.clone();
        for (path, lookup) in self.inputs.paths[round.clone()].iter_mut().zip(lookups) {
            path.attributes.privacy = lookup.privacy;
            path.attributes.is_published = lookup.is_published || path.is_from(&self.upstream);
            if let Some(quarantine) = lookup.quarantine {
                // A path that was built again after its quarantine may be sent. Its queue entry helps to show that.
                let entry = if path.attributes.is_queued {
                    self.entries.get(&path.path)
                } else {
                    None
                };
                path.attributes.quarantined =
                    QuarantineMatch::compare(quarantine, path.valid.as_deref(), entry);
            }
            if let Some(reservations) = &self.reservations {
                let is_reserved = reservations.covers(&path.path, path.derivations().next());
                path.attributes.is_reserved = is_reserved;
            }
        }
        self.next_round = self.inputs.follow_inputs(store, round)?;
        Ok(())
    }

    /// Adds the attributes that come from the Nix store. Call it after the last round.
    pub fn finish<S: NixStoreReader>(&mut self, store: &S) -> Result<(), S::Error> {
        let entries = self.entries.values();
        let blockers: BTreeSet<_> = entries.flat_map(|entry| entry.held_for.keys()).collect();
        let mut classifier = PathClassifier::for_inputs(store, &self.inputs);
        for (index, path) in self.inputs.paths.iter_mut().enumerate() {
            let valid = path.valid.as_ref();
            path.attributes.is_signed =
                valid.is_some_and(|valid| !valid.info.signatures.is_empty());
            path.attributes.has_blocked_build = blockers.contains(&path.path);
            // Classifying reads files, so upstream paths and published inputs keep the default kind, `Package`. An
            // input without a derivation is classified anyway, since it may be a source directory (`PathKind::Tree`).
            let is_built_input = index >= self.closure_len && path.derivations().next().is_some();
            let may_skip =
                path.is_from(&self.upstream) || (is_built_input && path.attributes.is_published);
            if !may_skip {
                classifier.classify(path);
            }
        }
        // A job sends all files of a development shell and `--packages-only` sends none, so neither needs this search.
        if self.push.command != PushTrigger::Job && !self.push.packages_only {
            self.find_files_of_shells(store, classifier)?;
        }
        self.verify_upstream_signatures(store);
        Ok(())
    }

    /// Records that the caller has found this path signed at a public upstream. Its build inputs then no longer matter,
    /// unless its local contents are unknown and so cannot be compared with the upstream's.
    pub fn record_found_upstream(&mut self, index: usize) {
        let path = &mut self.inputs.paths[index];
        path.attributes.privacy = PathPrivacy::Public;
        path.attributes.is_published = true;
        if path.valid.is_some() {
            path.attributes.inputs.clear();
        }
    }

    /// Decides for each path whether it is sent, left out, or held back in the queue.
    pub fn decide(&self) -> Vec<PushDecision> {
        let paths = self.inputs.paths.iter();
        let attributes: Vec<_> = paths.map(|path| path.attributes.clone()).collect();
        decide(&attributes, self.push)
    }

    /// Development shells may contain secrets, and are not pushed. This marks the queued builds that one uses and that
    /// are not packages (`stays_with_shell` tests that), so that they are left out too.
    fn find_files_of_shells<S: NixStoreReader>(
        &mut self,
        store: &S,
        mut classifier: PathClassifier<S>,
    ) -> Result<(), S::Error> {
        let closure = &mut self.inputs.paths[..self.closure_len];
        let derivations = closure
            .iter()
            .filter(|path| path.attributes.stays_with_shell() && path.attributes.is_queued)
            .flat_map(BuildInput::derivations)
            .filter(|derivation| store.location(derivation).exists());
        let named = classifier.named_by_shells(derivations.cloned().collect())?;
        for path in closure {
            let is_named = path.derivations().any(|drv| named.contains(drv));
            path.attributes.is_used_by_shell = is_named;
        }
        Ok(())
    }

    /// Marks the paths that an upstream has signed as public, unless they are known to be private. Their references are
    /// public too if they are content-addressed, since the upstream must have those with the very same contents.
    /// Verifying all signatures would slow each push, so it is done only if the path or a reference could keep a build
    /// from being sent. A source directory (`Tree`) can do that to a shell that refers to it.
    fn verify_upstream_signatures(&mut self, store: &impl NixStoreReader) {
        let store_dir = store.store_dir();
        let all = &mut self.inputs.paths;
        let is_suspect = |attributes: &PathAttributes| {
            attributes.privacy != PathPrivacy::Public
                || attributes.quarantined != QuarantineMatch::No
                || attributes.is_reserved
                || !attributes.is_published
                || attributes.kind == PathKind::Tree
        };
        for index in 0..all.len() {
            let mut references = all[index].attributes.references.clone();
            references.retain(|reference| *reference != index);
            let is_suspect_at = |index: &usize| is_suspect(&all[*index].attributes);
            if let Some(valid) = &all[index].valid
                && all[index].attributes.is_signed
                && (is_suspect_at(&index) || references.iter().any(is_suspect_at))
                && !matches!(all[index].attributes.privacy, PathPrivacy::Private { .. })
                && self.upstream.has_signed(&valid.info, &store_dir)
            {
                all[index].attributes.is_signed_by_upstream = true;
                for reference in references {
                    let valid = all[reference].valid.as_ref();
                    all[reference].attributes.is_source_of_upstream =
                        valid.is_some_and(|valid| valid.is_content_addressed(&store_dir));
                }
            }
        }
    }
}
