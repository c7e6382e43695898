//! A model check of the handover protocol: some node is always obliged to keep the last copy of a path.
//!
//! The handovers are real. The model has three nodes and one path that is not durable. Nodes request,
//! respond, crash, evict, fetch copies, receive new pushes and leave. Responses can be lost or
//! late. To validate the checker, each [`Mutant`] must be caught.

use std::collections::BTreeSet;

use attic_p2p::handover::PathHandover;
use attic_p2p::ids::NodeId;
use stateright::{Checker, HasDiscoveries, Model, Property};

const NODES: usize = 3;

/// A rule that is broken.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    /// A node promises a path that is leaving.
    PromisesWhatLeaves,
    /// A node releases the path as soon as it asks.
    ReleasesOnRequest,
    /// A node accepts a response although the path was pushed again since the request.
    TakesLateAnswers,
    /// Promises are lost in a crash.
    ForgetsPromises,
    /// A node relies on any holder without asking.
    CountsOnHolders,
    /// A node leaves without getting a promise.
    LeavesWithoutAWord,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
struct NodeState {
    has_copy: bool,
    /// The node pushed the path.
    is_own: bool,
    handover: PathHandover,
    has_left: bool,
    /// The pending request, until it is answered or times out.
    pending: Option<u8>,
    /// The path was pushed again since the request.
    is_late: bool,
}

/// A request in flight: id, sender, recipient.
type Request = (u8, usize, usize);
/// A response in flight: request id, sender, recipient, and whether it is a promise.
type Response = (u8, usize, usize, bool);

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct ModelState {
    nodes: [NodeState; NODES],
    requests: BTreeSet<Request>,
    responses: BTreeSet<Response>,
    /// The remaining budget for each kind of action.
    requests_left: u8,
    crashes: u8,
    fetches: u8,
    pushes: u8,
    leaves: u8,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ModelAction {
    SyncRequest(usize, usize),
    Arrive(Request),
    Response(Response),
    /// A request times out.
    GiveUp(usize),
    Evict(usize),
    /// Drops the handover of an evicted path.
    Forget(usize),
    Fetch(usize),
    Push(usize),
    Crash(usize),
    Leave(usize),
}

struct HandoverModel {
    mutant: Option<Mutant>,
    requests_left: u8,
}

fn id(node: usize) -> NodeId {
    NodeId::from_bytes([node as u8 + 1; 32])
}

impl HandoverModel {
    fn has_mutant(&self, mutant: Mutant) -> bool {
        self.mutant == Some(mutant)
    }

    /// Whether a node must keep the path.
    fn is_bound(&self, state: &ModelState, node: usize) -> bool {
        let own = &state.nodes[node];
        if self.has_mutant(Mutant::ReleasesOnRequest) && own.handover.is_leaving() {
            return false;
        }
        if self.has_mutant(Mutant::CountsOnHolders) && holders(state).any(|other| other != node) {
            return false;
        }
        own.handover.must_keep(own.is_own, |successor| {
            // All nodes see departures and evictions immediately.
            holders(state).any(|other| id(other) == successor)
        })
    }
}

fn holders(state: &ModelState) -> impl Iterator<Item = usize> {
    let is_one = |node: &NodeState| node.has_copy && !node.has_left;
    (0..NODES).filter(move |number| is_one(&state.nodes[*number]))
}

impl Model for HandoverModel {
    type State = ModelState;
    type Action = ModelAction;

    fn init_states(&self) -> Vec<ModelState> {
        let mut nodes = [NodeState::default(); NODES];
        // The path was pushed to the first node and copied by the second.
        nodes[0].has_copy = true;
        nodes[0].is_own = true;
        nodes[1].has_copy = true;
        vec![ModelState {
            nodes,
            requests: BTreeSet::new(),
            responses: BTreeSet::new(),
            requests_left: self.requests_left,
            crashes: 1,
            fetches: 1,
            pushes: 1,
            leaves: 1,
        }]
    }

    fn actions(&self, state: &ModelState, actions: &mut Vec<ModelAction>) {
        for (number, node) in state.nodes.iter().enumerate() {
            if node.has_left {
                continue;
            }
            match node.pending {
                Some(_) => actions.push(ModelAction::GiveUp(number)),
                None if node.has_copy && state.requests_left > 0 => {
                    let others = holders(state).filter(|other| *other != number);
                    actions.extend(others.map(|other| ModelAction::SyncRequest(number, other)));
                }
                None => {}
            }
            if node.has_copy {
                actions.push(ModelAction::Evict(number))
            } else {
                actions.push(ModelAction::Forget(number))
            }
            let is_had = holders(state).next().is_some();
            if !node.has_copy && is_had && state.fetches > 0 {
                actions.push(ModelAction::Fetch(number));
            }
            actions.extend((state.pushes > 0).then_some(ModelAction::Push(number)));
            actions.extend((state.crashes > 0).then_some(ModelAction::Crash(number)));
            actions.extend((state.leaves > 0).then_some(ModelAction::Leave(number)));
        }
        actions.extend(state.requests.iter().copied().map(ModelAction::Arrive));
        actions.extend(state.responses.iter().copied().map(ModelAction::Response));
    }

    fn next_state(&self, last: &ModelState, action: ModelAction) -> Option<ModelState> {
        let mut state = last.clone();
        match action {
            ModelAction::SyncRequest(node, _) if !self.is_bound(last, node) => return None,
            ModelAction::SyncRequest(node, other) => {
                state.requests.insert((state.requests_left, node, other));
                let requester = &mut state.nodes[node];
                requester.handover.begin_request();
                requester.pending = Some(state.requests_left);
                requester.is_late = false;
                state.requests_left -= 1;
            }
            ModelAction::Arrive((request, node, other)) => {
                state.requests.remove(&(request, node, other));
                let responder = &mut state.nodes[other];
                if responder.has_left {
                    return Some(state);
                }
                let promises = responder.has_copy
                    && if self.has_mutant(Mutant::PromisesWhatLeaves) {
                        let successor = responder.handover.successor();
                        let is_leaving = responder.handover.is_leaving();
                        responder.handover.cancel();
                        let promises = responder.handover.try_promise();
                        if is_leaving {
                            responder.handover.begin_request();
                            responder.handover.record_reply(successor);
                        }
                        promises
                    } else {
                        responder.handover.try_promise()
                    };
                state.responses.insert((request, other, node, promises));
            }
            ModelAction::Response((request, other, node, promises)) => {
                state.responses.remove(&(request, other, node, promises));
                let requester = &mut state.nodes[node];
                // The request is no longer pending.
                if requester.pending != Some(request) {
                    return Some(state);
                }
                requester.pending = None;
                if self.has_mutant(Mutant::TakesLateAnswers) && requester.is_late {
                    requester.handover.begin_request();
                }
                requester.handover.record_reply(promises.then(|| id(other)));
            }
            ModelAction::GiveUp(node) => {
                let node = &mut state.nodes[node];
                node.pending = None;
                node.handover.record_reply(None);
            }
            ModelAction::Evict(node) if self.is_bound(last, node) => return None,
            ModelAction::Evict(node) => state.nodes[node].has_copy = false,
            ModelAction::Forget(node) => {
                let node = &mut state.nodes[node];
                // A pending request still needs the handover.
                if node.pending.is_some() || node.handover == PathHandover::default() {
                    return None;
                }
                node.handover = PathHandover::default();
            }
            ModelAction::Fetch(node) => {
                state.fetches -= 1;
                state.nodes[node].has_copy = true;
            }
            ModelAction::Push(node) => {
                state.pushes -= 1;
                let node = &mut state.nodes[node];
                node.is_late = node.pending.is_some();
                node.handover.cancel();
                node.is_own = true;
                node.has_copy = true;
            }
            ModelAction::Crash(node) => {
                state.crashes -= 1;
                let node = &mut state.nodes[node];
                let is_promised =
                    node.handover.is_promised() && !self.has_mutant(Mutant::ForgetsPromises);
                node.handover = PathHandover::restored(is_promised);
                node.pending = None;
            }
            ModelAction::Leave(node) => {
                let must_stay = last.nodes[node].has_copy && self.is_bound(last, node);
                if must_stay && !self.has_mutant(Mutant::LeavesWithoutAWord) {
                    return None;
                }
                state.leaves -= 1;
                state.nodes[node].has_left = true;
                state.nodes[node].pending = None;
            }
        }
        Some(state)
    }

    fn properties(&self) -> Vec<Property<HandoverModel>> {
        let is_kept = |office: &HandoverModel, state: &ModelState| {
            holders(state).any(|node| office.is_bound(state, node))
        };
        let somebody_else = |_: &HandoverModel, state: &ModelState| {
            let first = state.nodes[0];
            !first.has_copy && holders(state).count() == 1
        };
        vec![
            Property::always("a holder is bound to keep the path", is_kept),
            Property::sometimes("another node replaces the publisher", somebody_else),
        ]
    }
}

fn check(mutant: Option<Mutant>, requests_left: u8) -> (Option<String>, usize) {
    let checker = HandoverModel {
        mutant,
        requests_left,
    }
    .checker();
    let checker = match mutant {
        Some(_) => checker.finish_when(HasDiscoveries::AnyFailures),
        None => checker,
    };
    let checker = checker.spawn_bfs().join();
    let failed = checker.discoveries();
    let failed = failed.iter().find(|(name, _)| !name.starts_with("another"));
    let failed = failed.map(|(name, path)| format!("{name}: {:?}", path.clone().into_actions()));
    if mutant.is_none() {
        checker.assert_any_discovery("another node replaces the publisher");
    }
    (failed, checker.unique_state_count())
}

/// Through any requests, responses, crashes and departures, some holder is bound to keep the
/// path.
#[test]
fn a_holder_is_always_bound_to_keep_the_last_copy() {
    let (failed, states) = check(None, 3);
    println!("{states} states");
    assert_eq!(failed, None);
    assert!(states > 10_000, "{states}");
}

#[test]
fn every_broken_rule_of_promises_is_caught() {
    for mutant in [
        Mutant::PromisesWhatLeaves,
        Mutant::ReleasesOnRequest,
        Mutant::TakesLateAnswers,
        Mutant::ForgetsPromises,
        Mutant::CountsOnHolders,
        Mutant::LeavesWithoutAWord,
    ] {
        let (failed, _) = check(Some(mutant), 3);
        assert!(failed.is_some(), "{mutant:?}");
        println!("{mutant:?}: {}", failed.unwrap_or_default());
    }
}

/// A larger model, for `testnet/scripts/deep-tests.sh`.
mod deep {
    use super::check;

    #[test]
    #[ignore = "long"]
    fn a_holder_is_bound_however_often_requests_repeat() {
        let (failed, states) = check(None, 4);
        println!("{states} states");
        assert_eq!(failed, None);
    }
}
