//! Decides whether an automatic push sends a path, leaves it out, or holds it back in the queue. Does no I/O.
//!
//! The aim is to publish nothing private or quarantined by accident, nor anything that refers to it or was built with
//! it. Paths refer to each other by their index in the slice that [`decide`] gets.
//!
//! Development shells, working trees and builds that are not packages may contain secrets. A *job* is a push by
//! `exec` or `ci`, whose user has named the build, so it sends most of these, but no working tree. A job reserves its builds against
//! other pushers. A *source of upstream* is a content-addressed path that a path signed by a public upstream refers to,
//! so it is public too.

use std::collections::{BTreeSet, VecDeque};

use crate::auto_push::policy::attributes::{
    NoPackageReason, PathAttributes, PathKind, PathPrivacy, PushOptions, PushTrigger,
    QuarantineMatch,
};
use crate::auto_push::policy::working_tree::PersonalFile;
use crate::auto_push::queue::hold_back::HoldBackCause;

#[cfg(test)]
mod tests;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PushDecision {
    pub action: PushAction,
    /// The quarantined and private paths that it was built with, up to 32.
    pub bad_inputs: Vec<usize>,
    /// Whether the path itself counts as private.
    pub is_private: bool,
    /// Whether it is *tooling*: small text that was made only from such text and from public paths. Projects share
    /// their setup hooks and wrappers, so these do not count as private inputs.
    pub is_tooling: bool,
    /// The working tree or unshared build that keeps it on this machine: it is that path, refers to it, or was built
    /// from it.
    pub kept_by: Option<usize>,
}

/// A push sends a path, leaves it out, or holds it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PushAction {
    /// The path is uploaded, unless the cache has it.
    #[default]
    Send,
    /// It leaves the queue, and nothing fails.
    LeaveOut(OmissionReason),
    /// It stays in the queue, and counts as a failure.
    HoldBack {
        cause: HoldBackCause,
        /// The path that has this cause: itself, a reference, or an input.
        needed: usize,
        /// Whether that path was needed only to build.
        is_input: bool,
    },
}

/// Why a path is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OmissionReason {
    /// `--exclude` or `--size-max` matches it.
    Excluded,
    /// A job has reserved it, and pushes it itself.
    Reserved,
    /// It is or needs a shell.
    Shell,
    /// In a job, it is or needs a shell that refers to the [`PathKind::Tree`] at this index.
    Tree(usize),
    /// See [`PushDecision::kept_by`].
    KeptBy(usize),
    /// It is not a package, [`PushOptions::packages_only`] is set, and no sent path refers to it.
    NoPackage,
    /// The same for a download.
    Download,
    /// It is not a package, a shell uses it, and no sent path refers to it.
    OfShell,
    /// It is a script or a Nix profile that uses the private path at this index.
    UsesPrivate(usize),
    /// It belongs to a private cache, and no other path needs it.
    Private,
    /// It is quarantined, but a public upstream vouches for these contents, so nothing is held back for it.
    Upstream,
    /// It is only an input, or is needed only by paths that are left out.
    Unneeded,
}

/// Returns a decision for each of the paths. Each starts as `Send`, which the passes below may change.
pub fn decide(paths: &[PathAttributes], push: PushOptions) -> Vec<PushDecision> {
    let mut graph = DecisionGraph::new(paths, push);
    graph.find_tooling();
    graph.find_kept_paths();
    graph.leave_out();
    graph.hold_back();
    if push.command != PushTrigger::Manual {
        graph.drop_unneeded();
    }
    graph.decisions
}

/// The paths of a push with their reverse edges. Each pass of [`decide`] refines `decisions`.
struct DecisionGraph<'a> {
    paths: &'a [PathAttributes],
    push: PushOptions,
    /// For each path, those that refer to it.
    referrers: Vec<Vec<usize>>,
    /// For each path, those that were built with it.
    users: Vec<Vec<usize>>,
    decisions: Vec<PushDecision>,
}

impl DecisionGraph<'_> {
    fn new(paths: &[PathAttributes], push: PushOptions) -> DecisionGraph<'_> {
        let mut referrers = vec![Vec::new(); paths.len()];
        let mut users = referrers.clone();
        for (index, path) in paths.iter().enumerate() {
            for reference in &path.references {
                referrers[*reference].push(index);
            }
            for input in &path.inputs {
                users[*input].push(index);
            }
        }
        let undecided = |path: &PathAttributes| PushDecision {
            is_private: path.is_private(push),
            ..PushDecision::default()
        };
        DecisionGraph {
            decisions: paths.iter().map(undecided).collect(),
            paths,
            push,
            referrers,
            users,
        }
    }

    /// Marks small text (`may_be_tooling`) as tooling, unless it may have copied a secret: it refers to or was built
    /// with a path that is neither public nor such text, directly or through other non-public paths.
    fn find_tooling(&mut self) {
        let paths = self.paths;
        let is_non_public = |index: usize| !paths[index].is_public();
        let others =
            (0..paths.len()).filter(|index| is_non_public(*index) && !paths[*index].may_be_tooling);
        let ruled_out = reachable_from(others, |index| {
            let next = self.referrers[index].iter().chain(&self.users[index]);
            next.filter(|next| is_non_public(**next))
        });
        for (index, decision) in self.decisions.iter_mut().enumerate() {
            decision.is_tooling = paths[index].may_be_tooling && !ruled_out.contains(&index);
        }
    }

    /// Fills in [`PushDecision::kept_by`].
    fn find_kept_paths(&mut self) {
        let command = self.push.command;
        for (origin, path) in self.paths.iter().enumerate() {
            if path.is_unshared && !path.is_public() && command != PushTrigger::Manual {
                self.keep_all_from(origin, |_| true);
            }
        }
        for (origin, path) in self.paths.iter().enumerate() {
            // A tree without a repository may be a clean flake that tracks an ignored file. Jobs send its builds.
            let is_checkout = matches!(path.personal_file, Some(PersonalFile::Repository(_)));
            if path.is_unnamed_working_tree()
                && (command.is_automatic() || (command == PushTrigger::Job && is_checkout))
            {
                // The contents of a download do not depend on the tree.
                self.keep_all_from(origin, |next| next.kind != PathKind::Download);
            }
        }
    }

    /// Any build may copy from its inputs, so this ends only at a public path, or where it `may_copy` nothing.
    fn keep_all_from(&mut self, origin: usize, may_copy: impl Fn(&PathAttributes) -> bool) {
        let paths = self.paths;
        let affected = reachable_from([origin], |index| {
            let next = self.referrers[index].iter().chain(&self.users[index]);
            next.filter(|next| {
                self.decisions[**next].kept_by.is_none()
                    && may_copy(&paths[**next])
                    && !paths[**next].is_public()
            })
        });
        for index in affected {
            self.decisions[index].kept_by = Some(origin);
        }
    }

    /// The working trees that a job or `push` would have to send, and all that refers to them. The user has asked for
    /// those builds, so they are held back, which fails the command.
    fn referrers_of_working_trees(&self) -> BTreeSet<usize> {
        let trees = (0..self.paths.len()).filter(|index| {
            self.paths[*index].hold_back_cause(self.push) == Some(HoldBackCause::WorkingTree)
        });
        reachable_from(trees, |index| self.referrers[index].iter())
    }

    /// Leaves out shells with all that refers to them, excluded paths, what is kept on this machine, and quarantined
    /// paths that an upstream has.
    fn leave_out(&mut self) {
        let paths = self.paths;
        let to_hold_back = self.referrers_of_working_trees();
        let mut referrers = VecDeque::new();
        for (index, path) in paths.iter().enumerate() {
            let omission = if let Some(omission) = self.omission_of_shell(path) {
                let action = PushAction::LeaveOut(omission);
                referrers.extend(self.referrers[index].iter().map(|next| (*next, action)));
                omission
            } else if path.is_excluded {
                OmissionReason::Excluded
            } else if let Some(origin) = self.decisions[index].kept_by
                && (paths[origin].is_unshared || !to_hold_back.contains(&index))
            {
                OmissionReason::KeptBy(origin)
            } else if path.quarantined != QuarantineMatch::No && !path.is_quarantine_effective() {
                OmissionReason::Upstream
            } else {
                continue;
            };
            self.decisions[index].action = PushAction::LeaveOut(omission);
        }
        self.propagate(referrers);
    }

    /// An automatic push sends no shell. A job leaves one out only if it would publish a local source tree.
    fn omission_of_shell(&self, path: &PathAttributes) -> Option<OmissionReason> {
        if path.kind != PathKind::Shell {
            return None;
        }
        match self.push.command {
            PushTrigger::Queue | PushTrigger::StoreWatcher => Some(OmissionReason::Shell),
            PushTrigger::Job => self.local_tree_of(path).map(OmissionReason::Tree),
            PushTrigger::Manual => None,
        }
    }

    /// Finds a tree that a shell uses and that is unsigned, so has never left this machine. The walk continues only
    /// through shells and source files, such as those of `builtins.toFile`.
    fn local_tree_of(&self, shell: &PathAttributes) -> Option<usize> {
        let paths = self.paths;
        let named = shell.references.iter().chain(&shell.inputs).copied();
        let reached = reachable_from(named, |index| {
            let references = paths[index].references.iter();
            references.take_while(move |_| {
                matches!(paths[index].kind, PathKind::Source | PathKind::Shell)
            })
        });
        reached.into_iter().find(|index| {
            let path = &paths[*index];
            path.kind == PathKind::Tree && !path.is_signed && !path.is_source_of_upstream
        })
    }

    fn hold_back(&mut self) {
        use HoldBackCause::{Private, Quarantined, Unknown, Unshared, WorkingTree};
        // The first cause wins. Quarantine comes first, because for a private reference the user is told to push the
        // closure by hand, and that would lift a quarantine in it unnoticed.
        for cause in [Quarantined, WorkingTree, Unshared, Private, Unknown] {
            let held_back = (0..self.paths.len())
                .filter(|index| self.paths[*index].hold_back_cause(self.push) == Some(cause))
                .map(|index| (index, hold_back_action(cause, index, false)));
            self.propagate(held_back.collect());
        }
        let built_with = self.find_bad_inputs();
        self.propagate(built_with);
    }

    /// Fills in [`PushDecision::bad_inputs`], and returns the builds that are held back because of them.
    fn find_bad_inputs(&mut self) -> VecDeque<(usize, PushAction)> {
        let mut bad: Vec<(usize, HoldBackCause)> = (0..self.paths.len())
            .filter_map(|index| Some((index, self.cause_as_input(index)?)))
            .collect();
        bad.sort_by_key(|(_, cause)| *cause != HoldBackCause::Quarantined);
        let mut held_back = VecDeque::new();
        // This counts the bad inputs that have reached each path. The walk stops at a path that has its maximum.
        let mut counts = vec![0; self.paths.len()];
        for (input, cause) in bad {
            // A build is affected if one of its inputs is the bad path, refers to it, or was built with it.
            let parts = reachable_from([input], |part| {
                let next = self.referrers[part].iter().chain(&self.users[part]);
                next.filter(|next| counts[**next] < BAD_INPUTS_MAX)
            });
            let builds: BTreeSet<_> = parts.iter().flat_map(|part| &self.users[*part]).collect();
            for build in builds {
                let bad_inputs = &mut self.decisions[*build].bad_inputs;
                if bad_inputs.len() < BAD_INPUTS_MAX {
                    bad_inputs.push(input);
                }
                held_back.push_back((*build, hold_back_action(cause, input, true)));
            }
            for part in parts {
                counts[part] += 1;
            }
        }
        held_back
    }

    /// Why a build with this input must not be sent. That no member can tell its privacy counts only if the input has
    /// held a build back before.
    fn cause_as_input(&self, index: usize) -> Option<HoldBackCause> {
        let path = &self.paths[index];
        match path.hold_back_cause(self.push)? {
            HoldBackCause::Quarantined => Some(HoldBackCause::Quarantined),
            HoldBackCause::WorkingTree | HoldBackCause::Unshared => None,
            _ if self.decisions[index].is_tooling => None,
            HoldBackCause::Unknown
                if path.privacy == PathPrivacy::Unknown && !path.has_blocked_build =>
            {
                None
            }
            cause => Some(cause),
        }
    }

    /// Assigns each action to its path, and in turn to the referrers. Only paths that would be uploaded are affected.
    fn propagate(&mut self, mut todo: VecDeque<(usize, PushAction)>) {
        while let Some((index, action)) = todo.pop_front() {
            if self.paths[index].is_missing && self.decisions[index].action == PushAction::Send {
                self.decisions[index].action = action;
                todo.extend(self.referrers[index].iter().map(|next| (*next, action)));
            }
        }
    }

    /// Leaves out the paths that nothing needs. Packages, for example, are worth sending alone, while most sources go
    /// only with a sent path that refers to them. So a shell is left out, but the packages in its closure are sent.
    fn drop_unneeded(&mut self) {
        let paths = self.paths;
        let action = |index: usize| self.decisions[index].action;
        let unless_needed = self.omissions_unless_needed();
        let is_sent_alone = |index: &usize| unless_needed[*index].is_none();
        // In the walks below, `take_while` yields either all references of a path or none, depending on its action.
        let roots = (0..paths.len())
            .filter(|index| paths[*index].is_queued && self.left_to_other_cache(*index).is_none());
        // A held-back path makes the push fail. That is justified only if a queued path that is worth sending alone is
        // or needs it, and not merely through a path that is left out. Any other held-back path is left out instead.
        let may_fail = reachable_from(roots.clone().filter(is_sent_alone), |index| {
            let references = paths[index].references.iter();
            references.take_while(move |_| !matches!(action(index), PushAction::LeaveOut(_)))
        });
        let closure = reachable_from(roots, |index| paths[index].references.iter());
        // Other decisions stand for the closure's paths that are worth sending alone, and for references of sent paths.
        let reachable_by_sent =
            reachable_from(closure.into_iter().filter(is_sent_alone), |index| {
                let references = paths[index].references.iter();
                references.take_while(move |_| action(index) == PushAction::Send)
            });
        for (index, path) in paths.iter().enumerate() {
            let is_needed = match self.decisions[index].action {
                PushAction::HoldBack { .. } => may_fail.contains(&index),
                PushAction::Send | PushAction::LeaveOut(_) => reachable_by_sent.contains(&index),
            };
            if is_needed {
                continue;
            }
            let kept_by = self.decisions[index]
                .kept_by
                .filter(|origin| paths[*origin].is_unshared);
            let unwanted = unless_needed[index]
                .map(|omission| kept_by.map_or(omission, OmissionReason::KeptBy));
            let omission = match self.left_to_other_cache(index).or(unwanted) {
                Some(omission) if path.is_queued => omission,
                Some(_) | None => OmissionReason::Unneeded,
            };
            self.decisions[index].action = PushAction::LeaveOut(omission);
        }
    }

    /// For each path, the reason to leave it out unless a sent path refers to it. `None` if it is worth sending alone.
    fn omissions_unless_needed(&self) -> Vec<Option<OmissionReason>> {
        let paths = self.paths;
        let command = self.push.command;
        let packages_only = self.push.packages_only;
        let shells = (0..paths.len()).filter(|index| {
            paths[*index].kind == PathKind::Shell || paths[*index].is_used_by_shell
        });
        let of_shells = reachable_from(shells, |index| {
            let references = paths[index].references.iter();
            references.filter(|next| paths[**next].stays_with_shell())
        });
        let omission = |(index, path): (usize, &PathAttributes)| match path.kind {
            // A public path is no secret. A path whose cache does not answer waits, and is not dropped.
            _ if command == PushTrigger::StoreWatcher
                && path.is_queued
                && path.is_fetched
                && (path.is_public() || path.privacy == PathPrivacy::Unconfirmed) =>
            {
                None
            }
            PathKind::Package | PathKind::Shell => None,
            PathKind::Download => packages_only.then_some(OmissionReason::Download),
            PathKind::Source | PathKind::Tree => {
                // `watch-store` queues an unsigned source before it can see whether that belongs to a shell.
                let is_intended =
                    path.is_queued && (command != PushTrigger::StoreWatcher || path.is_signed);
                if is_intended {
                    packages_only.then_some(OmissionReason::NoPackage)
                } else {
                    Some(OmissionReason::Unneeded)
                }
            }
            PathKind::OtherBuild(_) if command == PushTrigger::Job => None,
            PathKind::OtherBuild(_) if packages_only => Some(OmissionReason::NoPackage),
            PathKind::OtherBuild(_) if of_shells.contains(&index) => Some(OmissionReason::OfShell),
            PathKind::OtherBuild(_) => self.private_tool_of(index).map(OmissionReason::UsesPrivate),
        };
        paths.iter().enumerate().map(omission).collect()
    }

    /// The private path for which a script (small text) or a profile (`prefers_local`) is held back, so that it can be
    /// left out without a failure. A profile's inputs count too, as it has no reference to a package that it omits.
    fn private_tool_of(&self, index: usize) -> Option<usize> {
        let path = &self.paths[index];
        let prefers_local = path.kind == PathKind::OtherBuild(NoPackageReason::PrefersLocal);
        match self.decisions[index].action {
            PushAction::HoldBack {
                cause: HoldBackCause::Private,
                needed,
                is_input,
            } if needed != index && (prefers_local || (path.is_small_text && !is_input)) => {
                Some(needed)
            }
            _ => None,
        }
    }

    /// Why a queued path and its closure are skipped, unless another path needs them: a job has reserved it, it is
    /// private tooling, or (outside a job) a private cache stores it now.
    fn left_to_other_cache(&self, index: usize) -> Option<OmissionReason> {
        let path = &self.paths[index];
        let decision = &self.decisions[index];
        let is_stored = path.privacy == PathPrivacy::Private { is_stored: true };
        let is_dropped =
            decision.is_tooling || (is_stored && self.push.command != PushTrigger::Job);
        if path.is_reserved {
            Some(OmissionReason::Reserved)
        } else if decision.is_private && is_dropped {
            Some(OmissionReason::Private)
        } else {
            None
        }
    }
}

impl PathAttributes {
    /// Whether the path is left out if only a shell uses it. Without its derivation or `src`, as on a remote builder,
    /// it is uncertain whether a build is a package. Only small text is then taken for one of the shell's own files.
    pub(super) fn stays_with_shell(&self) -> bool {
        match self.kind {
            PathKind::OtherBuild(reason) => !reason.is_uncertain() || self.is_small_text,
            PathKind::Package
            | PathKind::Source
            | PathKind::Tree
            | PathKind::Download
            | PathKind::Shell => false,
        }
    }

    fn is_unnamed_working_tree(&self) -> bool {
        self.personal_file.is_some() && !self.is_named && !self.is_signed && !self.is_public()
    }

    /// Why the path itself must not be sent.
    fn hold_back_cause(&self, push: PushOptions) -> Option<HoldBackCause> {
        if self.is_quarantine_effective() {
            Some(HoldBackCause::Quarantined)
        } else if self.is_private(push) {
            Some(HoldBackCause::Private)
        } else if self.is_unnamed_working_tree() && !push.command.is_automatic() {
            Some(HoldBackCause::WorkingTree)
        } else if self.is_unshared && !self.is_public() && push.command == PushTrigger::Manual {
            Some(HoldBackCause::Unshared)
        } else if matches!(
            self.privacy,
            PathPrivacy::Unknown | PathPrivacy::Unconfirmed
        ) && !self.is_source_of_upstream
        {
            Some(HoldBackCause::Unknown)
        } else {
            None
        }
    }

    /// Whether the path counts as private. For a public cache a reserved build does, as its job may push it privately.
    fn is_private(&self, push: PushOptions) -> bool {
        let awaits_private_push = self.is_reserved
            && !self.is_published
            && push.is_public
            && push.command != PushTrigger::Job;
        let is_private = matches!(self.privacy, PathPrivacy::Private { .. }) || awaits_private_push;
        is_private && !self.is_source_of_upstream
    }

    /// Whether the contents are no secret.
    fn is_public(&self) -> bool {
        let is_private = matches!(self.privacy, PathPrivacy::Private { .. });
        self.is_source_of_upstream
            || self.is_signed_by_upstream
            || (self.is_published && !is_private)
    }

    /// Whether the quarantine applies. It spares a source of upstream. If this copy differs from the quarantined one
    /// (`OtherBytes`), an upstream's signature suffices too.
    fn is_quarantine_effective(&self) -> bool {
        match self.quarantined {
            QuarantineMatch::No => false,
            QuarantineMatch::OtherBytes => {
                !self.is_source_of_upstream && !self.is_signed_by_upstream
            }
            QuarantineMatch::TheseBytes | QuarantineMatch::Reproduced => {
                !self.is_source_of_upstream
            }
        }
    }
}

fn hold_back_action(cause: HoldBackCause, needed: usize, is_input: bool) -> PushAction {
    PushAction::HoldBack {
        cause,
        needed,
        is_input,
    }
}

/// The `starts`, and all indices that `next` leads to from them.
pub fn reachable_from<'a, Next: Iterator<Item = &'a usize>>(
    starts: impl IntoIterator<Item = usize>,
    next: impl Fn(usize) -> Next,
) -> BTreeSet<usize> {
    let mut reached = BTreeSet::new();
    let mut todo: Vec<usize> = starts.into_iter().collect();
    while let Some(index) = todo.pop() {
        if reached.insert(index) {
            todo.extend(next(index));
        }
    }
    reached
}

/// Without this limit, the time and the queue's file would grow quadratically if many builds share many private inputs.
const BAD_INPUTS_MAX: usize = 32;
