//! Decides whether an unattended push sends a path, leaves it out, or holds it back. Pure.

use std::collections::{BTreeSet, VecDeque};

use crate::nix_store::holds::facts::{Facts, Kind, Privacy, Push, Pusher, Quarantined};
use crate::push_queue::hold::HoldCause;

#[cfg(test)]
mod tests;

/// The answer for one path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// The verdict on the path.
    pub verdict: Verdict,
    /// The quarantined and private paths that it was built with, up to 32.
    pub bad_inputs: Vec<usize>,
}

/// A push sends a path, leaves it out, or holds it back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Verdict {
    /// The cache gets it, unless it has it.
    #[default]
    Send,
    /// It leaves the queue, and nothing fails.
    LeaveOut(Omission),
    /// It stays in the queue, and counts as a failure.
    HoldBack {
        /// Why.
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
    /// See [`Facts::is_excluded`].
    Excluded,
    /// See [`Facts::is_reserved`].
    Reserved,
    /// It is or needs a shell that refers to the [`Kind::Tree`] at this place.
    Tree(usize),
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
    graph.leave_out();
    graph.hold_back();
    graph.drop_unneeded();
    graph.decisions
}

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
        Graph {
            decisions: vec![Decision::default(); paths.len()],
            paths,
            push,
            referrers,
            users,
        }
    }

    fn leave_out(&mut self) {
        let paths = self.paths;
        let mut referrers = VecDeque::new();
        for (place, path) in paths.iter().enumerate() {
            let omission = if path.kind == Kind::Shell
                && let Some(tree) = self.own_tree(path)
            {
                let verdict = Verdict::LeaveOut(Omission::Tree(tree));
                referrers.extend(self.referrers[place].iter().map(|next| (*next, verdict)));
                Omission::Tree(tree)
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

    /// A tree that a shell names, perhaps through a file such as `builtins.toFile` makes.
    fn own_tree(&self, shell: &Facts) -> Option<usize> {
        let paths = self.paths;
        let named = shell.references.iter().chain(&shell.inputs).copied();
        let reached = reach(named, |place| {
            let references = paths[place].references.iter();
            references.take_while(move |_| paths[place].kind != Kind::Package)
        });
        reached
            .into_iter()
            .find(|place| paths[*place].kind == Kind::Tree && !paths[*place].is_source_of_upstream)
    }

    fn hold_back(&mut self) {
        let mut held = VecDeque::new();
        for (place, path) in self.paths.iter().enumerate() {
            held.extend(
                path.cause(self.push)
                    .map(|cause| (place, hold(cause, place, false))),
            );
        }
        self.spread(held);
        let built_with = self.find_bad_inputs();
        self.spread(built_with);
    }

    /// Fills in [`Decision::bad_inputs`], and returns the holds that follow from them.
    fn find_bad_inputs(&mut self) -> VecDeque<(usize, Verdict)> {
        let mut bad: Vec<(usize, HoldCause)> = (0..self.paths.len())
            .filter_map(|place| Some((place, self.paths[place].cause_as_input(self.push)?)))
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

    /// Gives each path its verdict unless it has one, and then does so for its referrers.
    fn spread(&mut self, mut todo: VecDeque<(usize, Verdict)>) {
        while let Some((place, verdict)) = todo.pop_front() {
            if self.paths[place].is_missing && self.decisions[place].verdict == Verdict::Send {
                self.decisions[place].verdict = verdict;
                todo.extend(self.referrers[place].iter().map(|next| (*next, verdict)));
            }
        }
    }

    /// The tools of a path that is left out are sent if they may be. Its sources are not.
    fn drop_unneeded(&mut self) {
        let paths = self.paths;
        let is_left_out =
            |place: usize| matches!(self.decisions[place].verdict, Verdict::LeaveOut(_));
        let roots = (0..paths.len())
            .filter(|place| paths[*place].is_queued && paths[*place].omission(self.push).is_none());
        let required = reach(roots.clone(), |place| {
            let references = paths[place].references.iter();
            references.take_while(move |_| !is_left_out(place))
        });
        let is_tool = |place: usize| matches!(paths[place].kind, Kind::Package | Kind::Shell);
        let wanted = reach(roots, |place| {
            let references = paths[place].references.iter();
            references.filter(move |next| !is_left_out(place) || is_tool(**next))
        });
        for (place, decision) in self.decisions.iter_mut().enumerate() {
            let is_needed = match decision.verdict {
                Verdict::HoldBack { .. } => required.contains(&place),
                Verdict::Send | Verdict::LeaveOut(_) => wanted.contains(&place),
            };
            if !is_needed {
                let omission = paths[place].omission(self.push);
                decision.verdict = Verdict::LeaveOut(omission.unwrap_or(Omission::Unneeded));
            }
        }
    }
}

impl Facts {
    /// Why the path itself must not be sent.
    fn cause(&self, push: Push) -> Option<HoldCause> {
        if self.is_private(push) {
            Some(HoldCause::Private)
        } else if self.privacy == Privacy::Unknown && !self.is_source_of_upstream {
            Some(HoldCause::Unknown)
        } else {
            self.is_harmful().then_some(HoldCause::Quarantined)
        }
    }

    /// Why a path that was built with this one must not be sent.
    fn cause_as_input(&self, push: Push) -> Option<HoldCause> {
        match self.cause(push)? {
            _ if self.is_harmful() => Some(HoldCause::Quarantined),
            _ if self.is_build_script() => None,
            HoldCause::Unknown if !self.was_held_for => None,
            cause => Some(cause),
        }
    }

    /// Why a queued path is sent only if another one needs it.
    fn omission(&self, push: Push) -> Option<Omission> {
        let is_held = matches!(self.privacy, Privacy::Private { is_held: true, .. });
        let is_dropped = self.is_build_script() || (is_held && push.pusher != Pusher::Job);
        let may_have_tree =
            self.kind == Kind::Tree || (self.kind == Kind::Source && !self.references.is_empty());
        if !self.is_queued {
            None
        } else if self.is_reserved {
            Some(Omission::Reserved)
        } else if may_have_tree && push.pusher == Pusher::StoreWatcher {
            Some(Omission::Unneeded)
        } else if self.is_private(push) && is_dropped {
            Some(Omission::Private)
        } else {
            None
        }
    }

    /// A reserved build is private before its `exec` has pushed it.
    fn is_private(&self, push: Push) -> bool {
        let awaits_private_push =
            self.is_reserved && !self.is_published && push.is_public && push.pusher != Pusher::Job;
        let is_private = matches!(self.privacy, Privacy::Private { .. }) || awaits_private_push;
        is_private && !self.is_source_of_upstream
    }

    fn is_build_script(&self) -> bool {
        let is_signed = matches!(
            self.privacy,
            Privacy::Private {
                is_signed: true,
                ..
            }
        );
        self.kind == Kind::Script && !is_signed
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

/// The `starts`, and all places that `next` leads to from them.
fn reach<'a, Next: Iterator<Item = &'a usize>>(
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

/// Keeps the time and the queue's file linear if thousands of builds share thousands of private inputs.
const BAD_INPUTS_MAX: usize = 32;
