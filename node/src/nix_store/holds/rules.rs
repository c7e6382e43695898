//! Decides whether an automatic push sends a path, leaves it out, or holds it back in the queue. Does no I/O.
//!
//! The aim is to publish nothing private or quarantined by accident, nor anything that refers to it or was built with
//! it. Paths refer to each other by their index in the slice that [`decide`] gets.

use std::collections::{BTreeSet, VecDeque};

use crate::nix_store::holds::facts::{
    Facts, Kind, NoPackageReason, Privacy, Push, Pusher, Quarantined,
};
use crate::push_queue::hold::HoldCause;

#[cfg(test)]
mod tests;

/// The result of the policy for one path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// What the push does with the path.
    pub verdict: Verdict,
    /// The quarantined and private paths that it was built with, up to 32.
    pub bad_inputs: Vec<usize>,
    /// Whether the path itself counts as private.
    pub is_private: bool,
    /// Whether it is *tooling*: small text that was made only from such text and from public paths. Projects share
    /// their setup hooks and wrappers, so these do not count as private inputs.
    pub is_tooling: bool,
}

/// A push sends a path, leaves it out, or holds it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// The path is uploaded, unless the cache has it.
    #[default]
    Send,
    /// It leaves the queue, and nothing fails.
    LeaveOut(Omission),
    /// It stays in the queue, and counts as a failure.
    HoldBack {
        /// Why it is held back.
        cause: HoldCause,
        /// The path that has this cause: itself, a reference, or an input.
        needed: usize,
        /// Whether that path was needed only to build.
        is_input: bool,
    },
}

/// Why a path is left out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// See [`PathAttributes::is_excluded`].
    Excluded,
    /// See [`PathAttributes::is_reserved`].
    Reserved,
    /// It is or needs a shell.
    Shell,
    /// In a job, it is or needs a shell that refers to the [`PathKind::Tree`] at this index.
    Tree(usize),
    /// It is not a package, [`PushOptions::packages_only`] is set, and no sent path refers to it.
    NoPackage,
    /// It is not a package, a shell names it, and no sent path refers to it.
    OfShell,
    /// It is a script or a profile that uses the private path at this index.
    UsesPrivate(usize),
    /// It belongs to a private cache, and no other path needs it.
    Private,
    /// It is quarantined, and an upstream has the true path.
    Upstream,
    /// It is only an input, or is needed only by paths that are left out.
    Unneeded,
}

/// Returns a decision for each of the paths.
pub fn decide(paths: &[Facts], push: Push) -> Vec<Decision> {
    let mut graph = Graph::of(paths, push);
    graph.find_tooling();
    graph.leave_out();
    graph.hold_back();
    graph.drop_unneeded();
    graph.decisions
}

/// The paths of a push with their reverse edges. Each pass of [`decide`] refines `decisions`.
struct Graph<'a> {
    paths: &'a [Facts],
    push: Push,
    /// For each path, those that refer to it.
    referrers: Vec<Vec<usize>>,
    /// For each path, those that were built with it.
    users: Vec<Vec<usize>>,
    decisions: Vec<Decision>,
}

impl Graph<'_> {
    fn of(paths: &[Facts], push: Push) -> Graph<'_> {
        let mut referrers = vec![Vec::new(); paths.len()];
        let mut users = referrers.clone();
        for (place, path) in paths.iter().enumerate() {
            for reference in &path.references {
                referrers[*reference].push(place);
            }
            for input in &path.inputs {
                users[*input].push(place);
            }
        }
        let undecided = |path: &Facts| Decision {
            is_private: path.is_private(push),
            ..Decision::default()
        };
        Graph {
            decisions: paths.iter().map(undecided).collect(),
            paths,
            push,
            referrers,
            users,
        }
    }

    fn find_tooling(&mut self) {
        let paths = self.paths;
        let is_unpublished = |place: usize| !paths[place].is_public();
        let others = (0..paths.len())
            .filter(|place| is_unpublished(*place) && !paths[*place].may_be_tooling);
        let ruled_out = reach(others, |place| {
            let next = self.referrers[place].iter().chain(&self.users[place]);
            next.filter(|next| is_unpublished(**next))
        });
        for (place, decision) in self.decisions.iter_mut().enumerate() {
            decision.is_tooling = paths[place].may_be_tooling && !ruled_out.contains(&place);
        }
    }

    fn leave_out(&mut self) {
        let paths = self.paths;
        let mut referrers = VecDeque::new();
        for (place, path) in paths.iter().enumerate() {
            let omission = if let Some(omission) = self.omission_of_shell(path) {
                let verdict = Verdict::LeaveOut(omission);
                referrers.extend(self.referrers[place].iter().map(|next| (*next, verdict)));
                omission
            } else if path.is_excluded {
                Omission::Excluded
            } else if path.quarantined != Quarantined::No && !path.is_harmful() {
                Omission::Upstream
            } else {
                continue;
            };
            self.decisions[place].verdict = Verdict::LeaveOut(omission);
        }
        self.spread(referrers);
    }

    fn omission_of_shell(&self, path: &Facts) -> Option<Omission> {
        if path.kind != Kind::Shell {
            None
        } else if self.push.pusher == Pusher::Job {
            self.own_tree(path).map(Omission::Tree)
        } else {
            Some(Omission::Shell)
        }
    }

    /// Finds an unpublished source tree that a shell names, perhaps through a file such as `builtins.toFile` makes.
    fn own_tree(&self, shell: &Facts) -> Option<usize> {
        let paths = self.paths;
        let named = shell.references.iter().chain(&shell.inputs).copied();
        let reached = reach(named, |place| {
            let references = paths[place].references.iter();
            references.take_while(move |_| matches!(paths[place].kind, Kind::Source | Kind::Shell))
        });
        reached.into_iter().find(|place| {
            let path = &paths[*place];
            path.kind == Kind::Tree && !path.is_signed && !path.is_source_of_upstream
        })
    }

    fn hold_back(&mut self) {
        // Quarantine comes first: the hint for a private reference is to push the closure, which would lift it.
        for cause in [
            HoldCause::Quarantined,
            HoldCause::Private,
            HoldCause::Unknown,
        ] {
            let held = (0..self.paths.len())
                .filter(|place| self.paths[*place].cause(self.push) == Some(cause))
                .map(|place| (place, hold(cause, place, false)));
            self.spread(held.collect());
        }
        let built_with = self.find_bad_inputs();
        self.spread(built_with);
    }

    /// Fills in [`PushDecision::bad_inputs`], and returns the builds that are held back because of them.
    fn find_bad_inputs(&mut self) -> VecDeque<(usize, Verdict)> {
        let mut bad: Vec<(usize, HoldCause)> = (0..self.paths.len())
            .filter_map(|place| Some((place, self.cause_as_input(place)?)))
            .collect();
        bad.sort_by_key(|(_, cause)| *cause != HoldCause::Quarantined);
        let mut holds = VecDeque::new();
        // How many bad inputs each path has passed on.
        let mut counts = vec![0; self.paths.len()];
        for (input, cause) in bad {
            let parts = reach([input], |part| {
                let next = self.referrers[part].iter().chain(&self.users[part]);
                next.filter(|next| counts[**next] < BAD_INPUTS_MAX)
            });
            let builds: BTreeSet<_> = parts.iter().flat_map(|part| &self.users[*part]).collect();
            for build in builds {
                let bad_inputs = &mut self.decisions[*build].bad_inputs;
                if bad_inputs.len() < BAD_INPUTS_MAX {
                    bad_inputs.push(input);
                }
                if cause == HoldCause::Quarantined || self.push.pusher != Pusher::Job {
                    holds.push_back((*build, hold(cause, input, true)));
                }
            }
            for part in parts {
                counts[part] += 1;
            }
        }
        holds
    }

    /// Why a path that was built with this one must not be sent.
    fn cause_as_input(&self, place: usize) -> Option<HoldCause> {
        let path = &self.paths[place];
        match path.cause(self.push)? {
            HoldCause::Quarantined => Some(HoldCause::Quarantined),
            _ if self.decisions[place].is_tooling => None,
            HoldCause::Unknown if !path.was_held_for => None,
            cause => Some(cause),
        }
    }

    /// Assigns each action to its path, if that is missing and would be sent, and then to the path's referrers.
    fn spread(&mut self, mut todo: VecDeque<(usize, Verdict)>) {
        while let Some((place, verdict)) = todo.pop_front() {
            if self.paths[place].is_missing && self.decisions[place].verdict == Verdict::Send {
                self.decisions[place].verdict = verdict;
                todo.extend(self.referrers[place].iter().map(|next| (*next, verdict)));
            }
        }
    }

    /// Leaves out the paths that nothing needs. If a path is not sent, its packages still are, but not its sources.
    fn drop_unneeded(&mut self) {
        let paths = self.paths;
        let verdict = |place: usize| self.decisions[place].verdict;
        let unless_needed = self.omissions_unless_needed();
        let stands_alone = |place: &usize| unless_needed[*place].is_none();
        let roots = (0..paths.len())
            .filter(|place| paths[*place].is_queued && self.left_to_other_cache(*place).is_none());
        let required = reach(roots.clone().filter(stands_alone), |place| {
            let references = paths[place].references.iter();
            references.take_while(move |_| !matches!(verdict(place), Verdict::LeaveOut(_)))
        });
        let closure = reach(roots, |place| paths[place].references.iter());
        let wanted = reach(closure.into_iter().filter(stands_alone), |place| {
            let references = paths[place].references.iter();
            references.take_while(move |_| verdict(place) == Verdict::Send)
        });
        for (place, path) in paths.iter().enumerate() {
            let is_needed = match self.decisions[place].verdict {
                Verdict::HoldBack { .. } => required.contains(&place),
                Verdict::Send | Verdict::LeaveOut(_) => wanted.contains(&place),
            };
            if is_needed {
                continue;
            }
            let omission = match self.left_to_other_cache(place).or(unless_needed[place]) {
                Some(omission) if path.is_queued => omission,
                Some(_) | None => Omission::Unneeded,
            };
            self.decisions[place].verdict = Verdict::LeaveOut(omission);
        }
    }

    /// For each path, the reason to leave it out unless a sent path refers to it. `None` if it is sent by itself.
    fn omissions_unless_needed(&self) -> Vec<Option<Omission>> {
        let paths = self.paths;
        let Push {
            pusher,
            packages_only,
            ..
        } = self.push;
        let shells = (0..paths.len())
            .filter(|place| paths[*place].kind == Kind::Shell || paths[*place].is_of_shell);
        let of_shells = reach(shells, |place| {
            let references = paths[place].references.iter();
            references.filter(|next| paths[**next].stays_with_shell())
        });
        let omission = |(place, path): (usize, &Facts)| match path.kind {
            Kind::Package | Kind::Download | Kind::Shell => None,
            Kind::Source | Kind::Tree => {
                // `watch-store` sees a source before the shell that names it.
                let is_meant = path.is_queued && (pusher != Pusher::StoreWatcher || path.is_signed);
                if is_meant {
                    packages_only.then_some(Omission::NoPackage)
                } else {
                    Some(Omission::Unneeded)
                }
            }
            Kind::OtherBuild(_) if pusher == Pusher::Job => None,
            Kind::OtherBuild(_) if packages_only => {
                // The result of a test reveals nothing, and spares others the test.
                let is_sent = path.is_empty && !self.is_held_back(place);
                (!is_sent).then_some(Omission::NoPackage)
            }
            Kind::OtherBuild(_) if of_shells.contains(&place) => Some(Omission::OfShell),
            Kind::OtherBuild(_) => self.private_tool_of(place).map(Omission::UsesPrivate),
        };
        paths.iter().enumerate().map(omission).collect()
    }

    fn is_held_back(&self, place: usize) -> bool {
        matches!(self.decisions[place].verdict, Verdict::HoldBack { .. })
    }

    /// The private path that a script or a profile uses. For a profile, an input counts too: it keeps no reference to a
    /// package of which it links nothing.
    fn private_tool_of(&self, place: usize) -> Option<usize> {
        let path = &self.paths[place];
        let prefers_local = path.kind == Kind::OtherBuild(NoPackageReason::PrefersLocal);
        match self.decisions[place].verdict {
            Verdict::HoldBack {
                cause: HoldCause::Private,
                needed,
                is_input,
            } if needed != place && (prefers_local || (path.is_small_text && !is_input)) => {
                Some(needed)
            }
            _ => None,
        }
    }

    /// Why neither a queued path nor its closure is sent, unless another path needs it.
    fn left_to_other_cache(&self, place: usize) -> Option<Omission> {
        let path = &self.paths[place];
        let decision = &self.decisions[place];
        let is_held = path.privacy == Privacy::Private { is_held: true };
        let is_dropped = decision.is_tooling || (is_held && self.push.pusher != Pusher::Job);
        if path.is_reserved {
            Some(Omission::Reserved)
        } else if decision.is_private && is_dropped {
            Some(Omission::Private)
        } else {
            None
        }
    }
}

impl Facts {
    /// Whether the path is left out if only a shell names it. A remote builder has no derivations by which to
    /// distinguish a shell's files from its tools, so it decides by their contents.
    pub(super) fn stays_with_shell(&self) -> bool {
        match self.kind {
            Kind::OtherBuild(reason) => !reason.is_uncertain() || self.is_small_text,
            Kind::Package | Kind::Source | Kind::Tree | Kind::Download | Kind::Shell => false,
        }
    }

    /// Why the path itself must not be sent.
    fn cause(&self, push: Push) -> Option<HoldCause> {
        if self.is_harmful() {
            Some(HoldCause::Quarantined)
        } else if self.is_private(push) {
            Some(HoldCause::Private)
        } else if self.privacy == Privacy::Unknown && !self.is_source_of_upstream {
            Some(HoldCause::Unknown)
        } else {
            None
        }
    }

    /// Whether the path counts as private. A reserved build does even before its `exec` has pushed it.
    fn is_private(&self, push: Push) -> bool {
        let awaits_private_push =
            self.is_reserved && !self.is_published && push.is_public && push.pusher != Pusher::Job;
        let is_private = matches!(self.privacy, Privacy::Private { .. }) || awaits_private_push;
        is_private && !self.is_source_of_upstream
    }

    /// Whether a public cache or an upstream has it.
    fn is_public(&self) -> bool {
        let is_private = matches!(self.privacy, Privacy::Private { .. });
        self.is_source_of_upstream
            || self.is_signed_by_upstream
            || (self.is_published && !is_private)
    }

    fn is_harmful(&self) -> bool {
        match self.quarantined {
            Quarantined::No => false,
            Quarantined::OtherBytes => !self.is_source_of_upstream && !self.is_signed_by_upstream,
            Quarantined::TheseBytes => !self.is_source_of_upstream,
        }
    }
}

fn hold(cause: HoldCause, needed: usize, is_input: bool) -> Verdict {
    Verdict::HoldBack {
        cause,
        needed,
        is_input,
    }
}

/// The `starts`, and all indices that `next` leads to from them.
pub fn reach<'a, Next: Iterator<Item = &'a usize>>(
    starts: impl IntoIterator<Item = usize>,
    next: impl Fn(usize) -> Next,
) -> BTreeSet<usize> {
    let mut reached = BTreeSet::new();
    let mut todo: Vec<usize> = starts.into_iter().collect();
    while let Some(place) = todo.pop() {
        if reached.insert(place) {
            todo.extend(next(place));
        }
    }
    reached
}

/// This keeps the time and the queue's file linear if thousands of builds share thousands of private inputs.
const BAD_INPUTS_MAX: usize = 32;
