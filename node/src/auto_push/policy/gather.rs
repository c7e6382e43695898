//! Gathers the [`PathAttributes`] from which an automatic push decides what to send. It must not publish a build that
//! was made with a private or quarantined path, so inputs are gathered too. Blocks on the Nix store, and on
//! other caches.
//!
//! It works in rounds. The caller looks up the paths of a round at the node, by a request or directly, and passes a
//! [`PathCacheStatus`] for each. The next round is the inputs of the paths that neither the cache nor an upstream has
//! yet. A path's `valid` is Nix's metadata for it, or `None` if Nix has deleted or replaced its contents.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::sync::Arc;

use attic_store::{PathInfo, StoreDir, StorePath, TrustedKeys};
use url::Url;

use crate::api::path_filter::UpstreamKeys;
use crate::api::quarantine::Quarantine;
use crate::auto_push::policy::attributes::{
    PathAttributes, PathKind, PathPrivacy, PushOptions, PushTrigger, QuarantineMatch,
};
use crate::auto_push::policy::fetched::{FetchedPathRecords, is_fetched};
use crate::auto_push::policy::inputs::{BuildInput, InputGraph};
use crate::auto_push::policy::kind::PathClassifier;
use crate::auto_push::policy::rules::{PushDecision, decide};
use crate::auto_push::policy::substituters::{AnonymousClient, OpenAccess};
use crate::auto_push::policy::working_tree::PersonalFile;
use crate::auto_push::queue::QueueEntry;
use crate::auto_push::queue::reservations::ExecReservations;
use crate::config::nix_conf::takes_unsigned_paths;
use attic_store::derivation::publish_attribute;
use attic_store::nix_store_reader::NixStoreReader;

#[derive(Clone, Copy, Debug, Default)]
pub struct PathCacheStatus {
    pub privacy: PathPrivacy,
    /// Whether the cache or an upstream has these contents.
    pub is_published: bool,
    /// Its quarantine in the cache.
    pub quarantine: Option<Quarantine>,
}

/// The means to find out whether the paths that Nix has fetched are public.
#[derive(Clone)]
pub struct FetchedPathCheck {
    pub client: Arc<AnonymousClient>,
    pub records: Option<FetchedPathRecords>,
}

/// A fetched path that no cache was seen to serve to anybody.
pub struct UnservedPath {
    pub info: PathInfo,
    /// A cache that may serve it, but did not answer.
    pub silent_cache: Option<Url>,
}

impl UnservedPath {
    /// Why it does not count as public, as a clause.
    pub fn describe(&self) -> String {
        if let Some(cache) = &self.silent_cache {
            return format!("{cache} does not answer");
        }
        let signer = self.info.signatures.first();
        let signer =
            signer.map_or_default(|signature| format!(" (signed by {})", signature.key_name()));
        format!("no known substituter serves it without a login{signer}")
    }
}

/// Collects the attributes for one push. Call `apply_lookups` until `next_round` is empty, then `finish` and `decide`.
pub struct AttributeGatherer {
    /// All paths with their attributes: first the closure of the push, then the build inputs that were found so far.
    pub inputs: InputGraph,
    /// The keys of the public upstreams.
    pub upstream: UpstreamKeys,
    /// The builds that `exec` or `ci` has reserved to push itself, perhaps to a private cache.
    pub reservations: Option<ExecReservations>,
    /// Without this, a fetched path is private only if the node says so.
    pub fetched_check: Option<FetchedPathCheck>,
    /// The keys of the cache that is pushed to, retired ones too. Its readers could get what these have signed.
    pub own_keys: TrustedKeys,
    /// The paths that `fetched_check` has found, by their index.
    pub unserved: BTreeMap<usize, UnservedPath>,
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
            fetched_check: None,
            own_keys: TrustedKeys::default(),
            unserved: BTreeMap::new(),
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
        let takes_unsigned = takes_unsigned_paths();
        for (path, lookup) in self.inputs.paths[round.clone()].iter_mut().zip(lookups) {
            // The user publishes an argument of `push` knowingly, with all that its build has copied.
            if self.push.command == PushTrigger::Manual && path.attributes.is_queued {
                path.attributes.is_named = true;
                path.attributes.is_published = true;
                continue;
            }
            // Nix calls its post-build-hook for remote builds too.
            let entry = self.entries.get(&path.path);
            path.attributes.is_named = entry.is_some_and(|entry| entry.is_named);
            let is_hooked = entry.is_some_and(|entry| entry.derivation.is_some());
            if !is_hooked && let Some(valid) = &path.valid {
                path.attributes.is_fetched = is_fetched(store, valid, takes_unsigned);
            }
            path.attributes.privacy = lookup.privacy;
            path.attributes.is_published = lookup.is_published || path.is_from(&self.upstream);
            if let Some(quarantine) = lookup.quarantine {
                // A path that was built again after its quarantine may be sent. Its queue entry helps to show that.
                let entry = entry.filter(|_| path.attributes.is_queued);
                path.attributes.quarantined =
                    QuarantineMatch::compare(quarantine, path.valid.as_deref(), entry);
            }
            if let Some(reservations) = &self.reservations {
                let is_reserved = reservations.covers(&path.path, path.derivations().next());
                path.attributes.is_reserved = is_reserved;
            }
        }
        self.check_fetched(store, round.clone());
        self.next_round = self.inputs.follow_inputs(store, round)?;
        Ok(())
    }

    /// Marks each fetched path of a round as published if a cache serves it without a login, and else as private.
    fn check_fetched(&mut self, store: &impl NixStoreReader, round: Range<usize>) {
        // A private cache may get private paths, but `watch-store` also sends public ones that are no packages.
        let is_needed = self.push.is_public
            || (self.push.command == PushTrigger::StoreWatcher && self.push.packages_only);
        if !is_needed {
            return;
        }
        let Some(check) = self.fetched_check.clone() else {
            return;
        };
        if let Some(records) = check.records.as_ref().filter(|_| self.push.is_public) {
            for path in &self.inputs.paths[round.clone()] {
                if path.attributes.is_fetched && path.attributes.is_published {
                    records.remove(&path.path);
                }
            }
        }
        let store_dir = store.store_dir();
        let (indices, infos): (Vec<usize>, Vec<PathInfo>) = round
            .filter_map(|index| Some((index, self.fetched_from_others(index, &check)?)))
            .filter(|(_, info)| {
                let fingerprint = info.fingerprint(&store_dir);
                self.own_keys
                    .verify(&fingerprint, &info.signatures)
                    .is_none()
            })
            .unzip();
        let used = check
            .records
            .as_ref()
            .map_or_default(FetchedPathRecords::substituters);
        let answers = check.client.access_to(&infos, &store_dir, &used);
        for ((index, info), access) in indices.into_iter().zip(infos).zip(answers) {
            let attributes = &mut self.inputs.paths[index].attributes;
            let silent_cache = match access {
                OpenAccess::Served => {
                    attributes.is_published = true;
                    attributes.privacy = PathPrivacy::Public;
                    if let Some(records) = &check.records {
                        records.remove(&info.path);
                    }
                    continue;
                }
                _ if !self.push.is_public => continue,
                OpenAccess::Refused => None,
                OpenAccess::Unanswered(cache) => Some(cache),
            };
            attributes.privacy = match silent_cache {
                Some(_) => PathPrivacy::Unconfirmed,
                None => PathPrivacy::Private { is_stored: true },
            };
            if let Some(records) = &check.records {
                records.add(&info);
            }
            self.unserved
                .insert(index, UnservedPath { info, silent_cache });
        }
    }

    /// Nix's record of a path that it has fetched, and perhaps deleted since. `None` if its privacy is settled.
    fn fetched_from_others(&self, index: usize, check: &FetchedPathCheck) -> Option<PathInfo> {
        let path = &self.inputs.paths[index];
        let attributes = &path.attributes;
        if attributes.is_published || matches!(attributes.privacy, PathPrivacy::Private { .. }) {
            return None;
        }
        if path.valid.is_some() {
            return attributes.is_fetched.then(|| path.info());
        }
        let info = check.records.as_ref()?.find(&path.path)?;
        let mut signatures = info.signatures.iter();
        let is_upstream = signatures.any(|signature| self.upstream.has_name(signature.key_name()));
        (!is_upstream).then_some(info)
    }

    /// Adds the attributes that come from the Nix store. Call it after the last round.
    pub fn finish<S: NixStoreReader>(&mut self, store: &S) -> Result<(), S::Error> {
        // Kinds excuse a `push` for what is private or quarantined, and reading them takes time. Without such paths, it
        // only has to find working trees and unshared builds.
        let is_harmless = |path: &BuildInput| {
            path.attributes.privacy == PathPrivacy::Public
                && path.attributes.quarantined == QuarantineMatch::No
        };
        let is_all_harmless =
            self.push.command == PushTrigger::Manual && self.inputs.paths.iter().all(is_harmless);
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
            let may_stay = || {
                let text = path.derivation_text(store);
                let may_be_tree = text.is_none() && !path.attributes.is_signed;
                may_be_tree || text.as_deref().and_then(publish_attribute) == Some(false)
            };
            if !may_skip && (!is_all_harmless || (path.attributes.is_missing && may_stay())) {
                classifier.classify(path);
            }
        }
        // Other pushes send either all files of a development shell or none, and so do not need this search.
        if self.push.command.is_automatic() && !self.push.packages_only {
            self.find_files_of_shells(store, classifier)?;
        }
        let has_working_tree = self
            .inputs
            .paths
            .iter()
            .any(|path| path.attributes.personal_file.is_some());
        if has_working_tree || !is_all_harmless {
            self.verify_upstream_signatures(store);
        }
        Ok(())
    }

    /// Looks up paths that seem private in the public upstreams, and returns the signed metadata of those that are there.
    /// A local build of a path that an upstream has too is public, but has no signature to show that.
    pub fn find_upstream(
        &mut self,
        store_dir: &StoreDir,
        indices: &BTreeSet<usize>,
    ) -> BTreeMap<usize, PathInfo> {
        let Some(check) = &self.fetched_check else {
            return BTreeMap::new();
        };
        let paths = &mut self.inputs.paths;
        // The caches have just been asked for the others.
        let indices = indices
            .iter()
            .filter(|index| !self.unserved.contains_key(index));
        let infos: Vec<PathInfo> = indices.clone().map(|index| paths[*index].info()).collect();
        let is_signed = |served: &PathInfo| self.upstream.has_signed(served, store_dir);
        let infos: Vec<&PathInfo> = infos.iter().collect();
        let mut found = BTreeMap::new();
        for (&index, signed) in indices.zip(check.client.find(&infos, store_dir, &is_signed)) {
            let Some(signed) = signed else { continue };
            let path = &mut paths[index];
            path.attributes.privacy = PathPrivacy::Public;
            path.attributes.is_published = true;
            // Its inputs no longer matter, unless its local contents are unknown and so could not be compared.
            if path.valid.is_some() {
                path.attributes.inputs.clear();
            }
            found.insert(index, signed);
        }
        found
    }

    /// Says why the path at `index` stays on this machine, given the working tree or unshared build at `origin`.
    pub fn explain_kept(&self, index: usize, origin: usize) -> String {
        let BuildInput {
            path, attributes, ..
        } = &self.inputs.paths[origin];
        match attributes
            .personal_file
            .as_ref()
            .map(PersonalFile::describe)
        {
            Some(file) if index == origin => format!("it is a working tree, which {file}"),
            Some(file) => format!("it comes from the working tree {path}, which {file}"),
            None if index == origin => "it has `atticNodePublish = false`".to_owned(),
            None => format!("it comes from {path}, which has `atticNodePublish = false`"),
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
