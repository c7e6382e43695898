//! The decisions on which paths of one batch from the push queue may be sent, and their explanations for the user.
//!
//! A path is held back if it refers to, or was built with, a path that is private or quarantined. A path that an
//! upstream has signed is not private. Many projects share the same tooling, so being built with private tooling holds
//! nothing back. Builds that are not packages, such as dotfiles and development shells, may contain secrets.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use attic_node_core::api::PushPlanReply;
use attic_node_core::api::path_filter::PathExclusion;
use attic_node_core::auto_push::policy::attributes::{NoPackageReason, PathKind, QuarantineMatch};
use attic_node_core::auto_push::policy::gather::AttributeGatherer;
use attic_node_core::auto_push::policy::inputs::BuildInput;
use attic_node_core::auto_push::policy::rules::{
    OmissionReason, PushAction, PushDecision, reachable_from,
};
use attic_node_core::auto_push::queue::hold_back::{HoldBackCause, HoldBackReason};
use attic_node_core::auto_push::queue::kept_local::KeptBuild;
use attic_node_core::config::nix_conf::trusted_keys;
use attic_store::{CacheName, StoreDir, StorePath, TrustedKeys};

use crate::path_filter::{explain, explain_no_package};
use crate::push::plan::PlannedPushPath;
use crate::shell::quote;

/// Paths are identified by index. The first indices, those in `planned`, are the batch's closure. The rest are only
/// build inputs, which no result needs at run time.
pub(crate) struct BatchEvaluation {
    /// The node's response to a dry run of the push, which says which paths it is missing.
    pub(super) reply: PushPlanReply,
    pub(crate) planned: Vec<PlannedPushPath>,
    /// Has all paths with their attributes. A path's `valid` is `None` if Nix has deleted or replaced it.
    pub(super) gatherer: AttributeGatherer,
    pub(crate) decisions: Vec<PushDecision>,
    pub(super) exclusions: BTreeMap<StorePath, PathExclusion>,
}

impl BatchEvaluation {
    pub(super) fn at(&self, index: usize) -> &BuildInput {
        &self.gatherer.inputs.paths[index]
    }

    pub(super) fn is_uploaded(&self, index: usize) -> bool {
        self.decisions[index].action == PushAction::Send && self.at(index).attributes.is_missing
    }

    /// Looks up seemingly private paths in the upstreams, and decides again. Blocks on the network.
    pub(super) fn check_upstreams(mut self, store_dir: &StoreDir) -> Self {
        let candidates = self.upstream_candidates();
        if candidates.is_empty() {
            return self;
        }
        for (index, signed) in self.gatherer.find_upstream(store_dir, &candidates) {
            // `planned` has only the closure. The higher indexes are build inputs, which are not pushed.
            if let Some(planned) = self.planned.get_mut(index) {
                for signature in signed.signatures {
                    planned.path.info.add_signature(signature);
                }
            }
        }
        self.decisions = self.gatherer.decide();
        self
    }

    /// Returns the private paths that block others, and some deleted inputs. Those that an upstream has are public.
    fn upstream_candidates(&self) -> BTreeSet<usize> {
        let kept_out = (0..self.planned.len()).filter(|index| {
            matches!(
                self.decisions[*index].action,
                PushAction::HoldBack {
                    cause: HoldBackCause::Private,
                    ..
                } | PushAction::LeaveOut(OmissionReason::UsesPrivate(_))
            )
        });
        // The search stops at the inputs of a private path, unless that is generated: a small text, or a build with
        // `preferLocalBuild` such as a profile. Such a path may be private only because of its inputs.
        let is_generated = |index: usize| {
            let attributes = &self.at(index).attributes;
            match attributes.kind {
                PathKind::OtherBuild(reason) => {
                    reason == NoPackageReason::PrefersLocal || attributes.is_small_text
                }
                _ => false,
            }
        };
        let is_followed = |index: usize| !self.is_private_non_tooling(index) || is_generated(index);
        let mut candidates = BTreeSet::new();
        for index in self.deps_of(kept_out, is_followed) {
            let is_in_closure = index < self.planned.len();
            // Private tooling blocks a push only as a reference, while other private paths do so as inputs too.
            if self.is_private_non_tooling(index)
                || (is_in_closure && self.decisions[index].is_private)
            {
                candidates.insert(index);
                let attributes = &self.at(index).attributes;
                // It is tooling if its inputs are public. For a deleted input, only an upstream can still show that.
                if attributes.may_be_tooling {
                    let inputs = attributes.inputs.iter();
                    candidates.extend(inputs.filter(|input| self.at(**input).valid.is_none()));
                }
            }
        }
        candidates
    }

    /// The private tooling that the uploads were built with.
    pub(super) fn private_tooling(&self) -> impl Iterator<Item = &StorePath> {
        let uploads = (0..self.planned.len()).filter(|index| self.is_uploaded(*index));
        self.deps_of(uploads, |_| true)
            .into_iter()
            .filter(|index| self.decisions[*index].is_private && self.decisions[*index].is_tooling)
            .map(|index| &self.at(index).path)
    }

    /// Why the path at `index` is held back, if it is.
    pub(crate) fn hold_reason(&self, index: usize) -> Option<String> {
        let PushAction::HoldBack {
            cause,
            needed,
            is_input,
        } = self.decisions[index].action
        else {
            return None;
        };
        let reason = cause.reason(&self.at(index).path, &self.at(needed).path, is_input);
        let unserved = self.gatherer.unserved.get(&needed);
        Some(match unserved.map(|unserved| &unserved.silent_cache) {
            Some(Some(cache)) => format!("{reason}, as {cache} does not answer"),
            Some(None) => format!("{reason}, as none serves it without a login"),
            None => reason,
        })
    }

    /// Explains why the path at `index` is held back, and what the user can do. It suggests no push that brings back a
    /// quarantined path which Nix has not built again. The path at fault, `needed`, is the path itself, a reference or
    /// (`is_input`) an input.
    pub(super) fn explain_hold(
        &self,
        index: usize,
        cache: &CacheName,
        store_dir: &StoreDir,
    ) -> Option<(HoldBackReason, String)> {
        let PushAction::HoldBack {
            cause,
            needed,
            is_input,
        } = self.decisions[index].action
        else {
            return None;
        };
        let push = format!(
            "`attic-node push {cache} {}`",
            self.arguments_to_send(index, store_dir)
        );
        let is_reproduced = self.at(needed).attributes.quarantined == QuarantineMatch::Reproduced;
        let is_fetched = self.gatherer.unserved.contains_key(&needed);
        let skip = self.command_to_skip(needed, cache, store_dir);
        let mut hint = match (cause, &skip) {
            (HoldBackCause::Private, _) => format!(
                "\"{cache}\" is public; push to a private cache instead, or publish it with {push}"
            ),
            (HoldBackCause::Quarantined, _) if is_reproduced => format!(
                "Nix has built the same bytes again; if they are harmless, publish this path with {push}"
            ),
            (HoldBackCause::Quarantined, _) if is_input => format!(
                "may be harmful; delete both from this machine's store and build them again, or if you trust \
                 this build, publish it with {push}"
            ),
            (HoldBackCause::Quarantined, _) => STILL_IN_STORE_HINT.to_owned(),
            (HoldBackCause::Unknown, Some(_)) => "it waits for an answer".to_owned(),
            (HoldBackCause::Unknown, None) if is_fetched => {
                format!(
                    "it waits for an answer; if anybody may read that cache, publish it with {push}"
                )
            }
            (HoldBackCause::Unknown, None) => PRIVACY_UNKNOWN_HINT.to_owned(),
        };
        if cause == HoldBackCause::Private && is_input {
            hint.extend(self.advice_on_inputs(index, cache, store_dir));
        }
        if let Some(skip) = skip {
            hint += &format!(
                "; if anybody may read that cache, `{skip}` releases all builds from its paths"
            );
        }
        let is_own = self.at(index).path == self.at(needed).path;
        let status = HoldBackReason { cause, is_own };
        Some((status, format!("{}, and {hint}", self.hold_reason(index)?)))
    }

    /// The arguments with which `push` sends the path at `index`: that path, and all that it needs and is held back.
    fn arguments_to_send(&self, index: usize, store_dir: &StoreDir) -> String {
        let full = |index: usize| self.at(index).path.full(store_dir);
        let mut named = vec![index];
        let mut next = 0;
        while let Some(&path) = named.get(next) {
            for &reference in &self.at(path).attributes.references {
                if self.is_held_back(reference) && !named.contains(&reference) {
                    named.push(reference);
                }
                if named.len() > NAMED_PATHS_MAX {
                    return format!("$(nix-store --query --requisites {})", full(index));
                }
            }
            next += 1;
        }
        named.into_iter().map(full).collect::<Vec<_>>().join(" ")
    }

    /// The command that declares the cache of a fetched path public. `None` unless nix.conf has that cache's key.
    fn command_to_skip(
        &self,
        index: usize,
        cache: &CacheName,
        store_dir: &StoreDir,
    ) -> Option<String> {
        let info = &self.gatherer.unserved.get(&index)?.info;
        let trusted: TrustedKeys = trusted_keys(Path::new("/")).into_iter().collect();
        let key = trusted.verify(&info.fingerprint(store_dir), &info.signatures)?;
        // The option replaces the list.
        let mut command = format!("attic-node cache configure {cache}");
        for key in self.reply.skip_signed_by.iter().chain([&key.to_string()]) {
            command += &format!(" --skip-signed-by {}", quote(key));
        }
        Some(command)
    }

    /// Suggests one command that publishes a build's private inputs. Of their own inputs it names only downloads, so
    /// that no private source tree is published. `None` if Nix has deleted one, or the advice would be too long.
    fn advice_on_inputs(
        &self,
        build: usize,
        cache: &CacheName,
        store_dir: &StoreDir,
    ) -> Option<String> {
        let mut inputs = self.deps_of([build], |index| !self.is_private_non_tooling(index));
        let downloads = self.deps_of([build], |_| true).into_iter().filter(|index| {
            let input = self.at(*index);
            input.attributes.kind == PathKind::Download && input.valid.is_some()
        });
        inputs.extend(downloads);
        inputs.retain(|index| self.is_private_non_tooling(*index));
        // `push` sends a private reference only if that is named too.
        let closure = self.deps_of(inputs.clone(), |_| false).into_iter();
        let references: Vec<usize> = closure
            .filter(|index| self.decisions[*index].is_private)
            .collect();
        inputs.extend(references);
        let held_back = (0..self.planned.len()).filter(|index| self.is_held_back(*index));
        if inputs.len() * held_back.count() > NAMED_INPUTS_MAX {
            return None;
        }
        let mut command = format!("attic-node push {cache}");
        let mut options = "";
        for index in &inputs {
            let info = &self.at(*index).valid.as_ref()?.info;
            command += &format!(" {}", info.path.full(store_dir));
            // A plain push would skip an input that an upstream has signed.
            if self.gatherer.upstream.key_name(info, store_dir).is_some() {
                options = " --no-closure --ignore-upstream-cache-filter";
            }
        }
        let advice = match inputs.len() {
            1 => "that input, publish the input".to_owned(),
            len => format!("its {len} private inputs, if none is secret, publish the inputs"),
        };
        Some(format!(
            "; to free all builds from {advice} with `{command}{options}`"
        ))
    }

    /// Why the path at `index` is left out, if the user should be told.
    pub(crate) fn explain_omission(&self, index: usize) -> Option<String> {
        let PushAction::LeaveOut(omission) = self.decisions[index].action else {
            return None;
        };
        let path = &self.at(index).path;
        let attributes = &self.at(index).attributes;
        Some(match omission {
            OmissionReason::Excluded => explain(&self.exclusions[path], StorePath::to_string),
            OmissionReason::Shell if attributes.kind == PathKind::Shell => {
                explain_no_package(attributes)
            }
            OmissionReason::Shell => "it refers to a shell".to_owned(),
            OmissionReason::Tree(tree) => format!(
                "it records a shell that refers to {}, a source directory of this machine",
                self.at(tree).path
            ),
            OmissionReason::WorkingTree(tree) => self.gatherer.explain_working_tree(index, tree),
            OmissionReason::NoPackage | OmissionReason::Download => explain_no_package(attributes),
            OmissionReason::OfShell => "it is no package, and a shell names it".to_owned(),
            OmissionReason::UsesPrivate(tool) => format!(
                "it is no package, and uses the private {}",
                self.at(tool).path
            ),
            OmissionReason::Private => "it belongs to a private cache".to_owned(),
            OmissionReason::Upstream if attributes.is_missing => {
                "it is quarantined, and an upstream has it".to_owned()
            }
            OmissionReason::Upstream | OmissionReason::Reserved | OmissionReason::Unneeded => {
                return None;
            }
        })
    }

    /// The queued build at `index`, if it stays on this machine because it may contain secrets.
    pub(super) fn kept_build(&self, index: usize) -> Option<KeptBuild> {
        let BuildInput {
            path, attributes, ..
        } = self.at(index);
        let is_build = matches!(
            attributes.kind,
            PathKind::Package | PathKind::Shell | PathKind::OtherBuild(_)
        );
        if !is_build || !attributes.is_queued || attributes.is_fetched {
            return None;
        }
        let reason = match self.decisions[index].action {
            PushAction::LeaveOut(OmissionReason::NoPackage | OmissionReason::Shell) => None,
            PushAction::LeaveOut(OmissionReason::WorkingTree(_)) => self.explain_omission(index),
            _ => return None,
        };
        let path = path.clone();
        Some(KeptBuild { path, reason })
    }

    pub(crate) fn is_held_back(&self, index: usize) -> bool {
        matches!(self.decisions[index].action, PushAction::HoldBack { .. })
    }

    fn is_private_non_tooling(&self, index: usize) -> bool {
        self.decisions[index].is_private && !self.decisions[index].is_tooling
    }

    /// Returns the `builds` and all that they reach by references, and by the inputs of paths that pass `is_followed`.
    fn deps_of(
        &self,
        builds: impl IntoIterator<Item = usize>,
        is_followed: impl Fn(usize) -> bool,
    ) -> BTreeSet<usize> {
        reachable_from(builds, |index| {
            let attributes = &self.at(index).attributes;
            let inputs: &[usize] = if is_followed(index) {
                &attributes.inputs
            } else {
                &[]
            };
            attributes.references.iter().chain(inputs)
        })
    }
}

/// The most inputs to name for all builds of a batch together, since the queue's file stores each reason.
const NAMED_INPUTS_MAX: usize = 100_000;
/// The most paths that the command in one path's reason names.
const NAMED_PATHS_MAX: usize = 8;
const STILL_IN_STORE_HINT: &str =
    "is still in this machine's store; delete it there and build it again";
const PRIVACY_UNKNOWN_HINT: &str = "no member that can tell is on; it waits for an administrator, or for a \
    member that reads the private caches";
