//! Tests the dialer in a cluster that is too large for a full mesh.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{at, named, node};
use crate::dialer::{AddressOrigin, Dialer, ON_DEMAND_INTERVAL, ON_DEMAND_TIMEOUT};
use crate::ids::NodeId;
use crate::member_list::{ListedMember, MemberList};
use crate::record::RelayHubReason;

/// One node of a cluster, whose dials succeed or fail immediately.
struct SimulatedNode {
    dialer: Dialer,
    now: Instant,
    peers: BTreeSet<NodeId>,
    off: BTreeSet<NodeId>,
}

impl SimulatedNode {
    fn settled(me: NodeId, list: &Arc<MemberList>) -> Self {
        let mut host = Self {
            dialer: Dialer::new(me, 7),
            now: Instant::now(),
            peers: BTreeSet::new(),
            off: BTreeSet::new(),
        };
        host.dialer.set_members(Arc::clone(list));
        host.run(SETTLED);
        host
    }

    fn run(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            for dial in self
                .dialer
                .take_due_dials(self.now, self.dialer.capacity(self.peers.len()))
            {
                let node = dial.target.node().unwrap();
                if self.off.contains(&node) {
                    self.dialer.on_dial_failed(self.now, &dial.target);
                } else {
                    self.connect(node);
                }
            }
            for node in
                self.dialer
                    .surplus_peers(self.now, self.peers.iter().copied().collect(), |_| false)
            {
                self.disconnect(node);
            }
            self.now += ON_DEMAND_INTERVAL;
        }
    }

    fn connect(&mut self, node: NodeId) {
        self.peers.insert(node);
        self.dialer.peer_up(self.now, node);
        self.dialer.on_connected(self.now, node, None);
    }

    fn disconnect(&mut self, node: NodeId) {
        self.peers.remove(&node);
        self.dialer.peer_down(self.now, node);
    }

    fn reaches(&mut self, nodes: &[NodeId]) -> bool {
        for _ in 0..ON_DEMAND_TIMEOUT.as_millis() / ON_DEMAND_INTERVAL.as_millis() {
            self.dialer.request_connection(self.now, nodes);
            self.run(ON_DEMAND_INTERVAL);
            if nodes.iter().any(|node| self.peers.contains(node)) {
                return true;
            }
        }
        false
    }

    fn unconnected(&self) -> Vec<NodeId> {
        (1..=255)
            .map(node)
            .filter(|node| !self.peers.contains(node))
            .collect()
    }
}

const SETTLED: Duration = Duration::from_secs(90);

fn list(change: impl Fn(u8, &mut ListedMember)) -> Arc<MemberList> {
    let mut list = MemberList::default();
    for seed in 0..=255 {
        let member = list.members.entry(node(seed)).or_default();
        member.addresses.push(at(1));
        change(seed, member);
    }
    Arc::new(list)
}

fn among_equals() -> SimulatedNode {
    SimulatedNode::settled(node(0), &list(|_, _| {}))
}

#[test]
fn every_member_is_connected_on_demand_and_closed_afterwards() {
    let mut host = among_equals();
    let persistent = host.peers.clone();
    assert!((16..=17).contains(&persistent.len()));
    for node in host.unconnected() {
        assert!(host.reaches(&[node]));
        assert!(host.peers.len() < 128);
    }
    host.run(SETTLED);
    assert_eq!(host.peers, persistent);
}

#[test]
fn persistent_peers_are_replaced_while_offline() {
    let mut host = among_equals();
    let persistent = host.peers.clone();
    host.off.clone_from(&persistent);
    for node in &persistent {
        host.disconnect(*node);
    }
    host.run(SETTLED);
    assert!((16..=17).contains(&host.peers.len()));
    host.off.clear();
    host.run(2 * SETTLED);
    assert_eq!(host.peers, persistent);
}

#[test]
fn the_one_holder_that_is_on_is_found_and_the_others_are_waited_for_once() {
    let mut host = among_equals();
    let holders = &host.unconnected()[..100];
    host.off.extend(&holders[..99]);
    assert!(host.reaches(holders));
    host.run(ON_DEMAND_TIMEOUT);
    assert_eq!(host.dialer.request_connection(host.now, &holders[..1]), []);
    assert!(!host.dialer.is_awaited(host.now, &holders[0]));
}

/// The member that prints the tickets would otherwise run out of connections.
#[test]
fn the_member_in_a_ticket_is_let_go_and_a_configured_one_is_not() {
    for (origin, stays) in [
        (AddressOrigin::Ticket, false),
        (AddressOrigin::Configured, true),
    ] {
        let mut host = among_equals();
        let other = host.unconnected()[0];
        host.dialer.add(host.now, &named(1, other), origin);
        host.connect(other);
        host.run(SETTLED);
        assert_eq!(host.peers.contains(&other), stays);
    }
}

#[test]
fn many_jobs_leave_the_full_mesh_of_the_others() {
    let mut host = SimulatedNode::settled(
        node(0),
        &list(|seed, member| member.is_temporary = seed >= 128),
    );
    assert_eq!(host.peers, (1..128).map(node).collect());
    assert!(host.reaches(&[node(200)]));
}

#[test]
fn a_member_behind_a_router_is_looked_for_at_its_hubs() {
    let list = list(|seed, member| member.hub = (seed > 200).then_some(RelayHubReason::Public));
    let mut host = SimulatedNode::settled(node(0), &list);
    let holder = host.unconnected()[0];
    host.off.insert(holder);
    assert!(!host.reaches(&[holder]));
    let its_peers = SimulatedNode::settled(holder, &list).peers;
    assert!(
        its_peers
            .intersection(&host.peers)
            .filter(|node| list.is_hub(node))
            .count()
            >= 2
    );
}

#[test]
fn rare_members_with_special_roles_are_persistent_peers() {
    let list = list(|seed, member| {
        member.is_keeper = seed <= 1;
        member.keeps_all = seed == 2;
        member.may_take_over = seed == 3;
        member.hub = (seed == 4).then_some(RelayHubReason::Configured);
    });
    let host = SimulatedNode::settled(node(0), &list);
    assert!((1..=4).all(|seed| host.peers.contains(&node(seed))));
}

#[test]
fn of_too_many_connections_the_idle_ones_are_closed() {
    let mut host = among_equals();
    let others = &host.unconnected()[..100];
    for node in others {
        host.connect(*node);
    }
    let is_busy = |node: &NodeId| others[..50].contains(node);
    let closed = host
        .dialer
        .surplus_peers(host.now + ON_DEMAND_TIMEOUT, others.to_vec(), is_busy);
    assert_eq!(closed.len(), 36);
    assert!(!closed.iter().any(is_busy));
}
