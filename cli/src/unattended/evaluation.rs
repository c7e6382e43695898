//! The decisions on which paths of one batch from the push queue may be sent, and their explanations for the user.
//!
//! A path is held back if it refers to, or was built with, a path that is private or quarantined. A path that an
//! upstream has signed is not private. Many projects share the same tooling, so being built with private tooling holds
//! nothing back. Builds that are not packages, such as dotfiles and development shells, may contain secrets.

use std::collections::{BTreeMap, BTreeSet};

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
use attic_store::{CacheName, StoreDir, StorePath};

use crate::path_filter::{explain, explain_no_package};
use crate::push::plan::PlannedPushPath;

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
        let attributes = &self.at(needed).attributes;
        Some(
            match (
                cause,
                self.gatherer.unserved.get(&needed),
                &attributes.personal_file,
            ) {
                (HoldBackCause::WorkingTree, _, Some(file)) => {
                    format!("{reason} and {}", file.describe())
                }
                (HoldBackCause::Private | HoldBackCause::Unknown, Some(unserved), _) => {
                    format!("{reason}, as {}", unserved.describe())
                }
                _ => reason,
            },
        )
    }

    /// Explains why the path at `index` is held back, with one remedy. It suggests no push that brings back a
    /// quarantined path which Nix has not built again. The path at fault, `needed`, is the path itself, a reference or
    /// an input.
    pub(super) fn explain_hold(
        &self,
        index: usize,
        cache: &CacheName,
        store_dir: &StoreDir,
    ) -> Option<(HoldBackReason, String)> {
        let PushAction::HoldBack { cause, needed, .. } = self.decisions[index].action else {
            return None;
        };
        let arguments = self.arguments_to_send(index, store_dir);
        let push = format!("publish it with `attic-node push {cache} {arguments}`");
        let is_own = self.at(index).path == self.at(needed).path;
        let remedy = match cause {
            HoldBackCause::Private
                if let Some(downloads) = self.private_downloads(index, store_dir) =>
            {
                format!(
                    "if its downloads are no secret, publish them for all builds with `attic-node push {cache} {downloads}`"
                )
            }
            HoldBackCause::Private | HoldBackCause::WorkingTree | HoldBackCause::Unshared => {
                format!("if all readers of \"{cache}\" may have that, {push}")
            }
            HoldBackCause::Quarantined
                if self.at(needed).attributes.quarantined == QuarantineMatch::Reproduced =>
            {
                format!("Nix has built the same bytes again, so if they are harmless, {push}")
            }
            HoldBackCause::Quarantined => {
                let paths = BTreeSet::from(
                    [index, needed].map(|index| self.at(index).path.full(store_dir)),
                );
                let paths = Vec::from_iter(paths).join(" ");
                format!(
                    "remove the links to it, run `nix-store --delete {paths}`, and build it again"
                )
            }
            HoldBackCause::Unknown if self.gatherer.unserved.contains_key(&needed) => {
                format!("it waits for an answer, or you can {push}")
            }
            HoldBackCause::Unknown => PRIVACY_UNKNOWN_HINT.to_owned(),
        };
        let reason = format!("{}; {remedy}", self.hold_reason(index)?);
        Some((HoldBackReason { cause, is_own }, reason))
    }

    /// The downloads that hold a build back, if nothing else does. A private project may only have been the first to
    /// fetch them. `None` also if the reasons of the batch would get too long.
    fn private_downloads(&self, build: usize, store_dir: &StoreDir) -> Option<String> {
        let mut causes = self.deps_of([build], |_| true);
        causes.retain(|index| self.is_private_non_tooling(*index));
        let is_download = |index: &usize| {
            let input = self.at(*index);
            input.attributes.kind == PathKind::Download && input.valid.is_some()
        };
        if causes.is_empty() || causes.contains(&build) || !causes.iter().all(is_download) {
            return None;
        }
        let held_back = (0..self.planned.len()).filter(|index| self.is_held_back(*index));
        let paths: Vec<String> = causes
            .iter()
            .map(|index| self.at(*index).path.full(store_dir))
            .collect();
        (paths.len() * held_back.count() <= NAMED_INPUTS_MAX).then(|| paths.join(" "))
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
            OmissionReason::KeptBy(origin) => {
                let reason = self.gatherer.explain_kept(index, origin);
                let file = self.at(origin).attributes.personal_file.as_ref();
                reason + &file.map_or_default(|file| format!("; to share it, {}", file.remedy()))
            }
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
            PushAction::LeaveOut(OmissionReason::NoPackage | OmissionReason::Shell) => attributes
                .is_small_text
                .then(|| KeptBuild::SMALL_TEXT.to_owned()),
            PushAction::LeaveOut(OmissionReason::KeptBy(_)) => self.explain_omission(index),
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
const PRIVACY_UNKNOWN_HINT: &str =
    "it waits until an administrator is on, or a member that reads the private caches";
