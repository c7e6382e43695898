//! Searches for a libp2p relay that can open a circuit to a node that cannot be dialed. Uses no clock or sockets.
//!
//! Any peer that is connected to the wanted node can be the relay, and all other peers refuse at once. A search tries
//! each relay once and does not repeat, so that offline nodes cause no further traffic. A search that has no relay left
//! to try is idle.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use crate::ids::NodeId;

/// The running searches, by the node that each is looking for.
#[derive(Default)]
pub(crate) struct RelaySearches(BTreeMap<NodeId, RelaySearch>);

struct RelaySearch {
    begins_at: Instant,
    tried: BTreeSet<NodeId>,
    pending_relay: Option<NodeId>,
    /// Whether no relay is needed or left, or no dial is free. The search can still resume within [`OPEN_FOR`].
    is_idle: bool,
}

/// A circuit to request: to `node`, through `relay`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RelayRoute {
    pub(crate) node: NodeId,
    pub(crate) relay: NodeId,
}

impl RelaySearches {
    /// Starts a search that tries all relays from `begins_at` on, unless one is already running.
    pub(crate) fn start(&mut self, node: NodeId, begins_at: Instant) {
        if !self.is_seeking(&node) {
            self.0.insert(node, RelaySearch::new(begins_at));
        }
    }

    /// Continues with the other relays after a circuit through `route.relay` has closed right after it opened.
    pub(crate) fn skip_relay(&mut self, now: Instant, route: RelayRoute) {
        let entry = self.0.entry(route.node);
        let search = entry.or_insert_with(|| RelaySearch::new(now));
        search.begins_at = now;
        search.tried.insert(route.relay);
    }

    /// Drops a search. Otherwise it would resume if its node disconnected within [`OPEN_FOR`].
    pub(crate) fn end(&mut self, node: &NodeId) {
        self.0.remove(node);
    }

    /// Records that the requested circuit is open, or has failed.
    pub(crate) fn on_reply(&mut self, route: RelayRoute) {
        if let Some(search) = self.0.get_mut(&route.node) {
            search.pending_relay.take_if(|relay| *relay == route.relay);
        }
    }

    /// Records that a relay has disconnected. No search waits for it, and each tries it again if it returns.
    pub(crate) fn on_relay_lost(&mut self, relay: NodeId) {
        for search in self.0.values_mut() {
            search.pending_relay.take_if(|other| *other == relay);
            search.tried.remove(&relay);
        }
    }

    /// Returns up to `capacity` circuits to request now. `relays_to` lists the usable relays for a node, the best
    /// first, or `None` if the node needs no relay. Each search awaits one relay at a time. Drops the old, idle ones.
    pub(crate) fn take_due_routes<'a>(
        &mut self,
        now: Instant,
        capacity: usize,
        relays_to: impl Fn(&NodeId) -> Option<&'a [NodeId]>,
    ) -> Vec<RelayRoute> {
        let searches = self.0.values();
        let mut pending: Vec<NodeId> = searches.filter_map(|search| search.pending_relay).collect();
        let mut routes = Vec::new();
        for (&node, search) in &mut self.0 {
            let relays = relays_to(&node);
            search.is_idle = relays.is_none();
            if search.pending_relay.is_some() || now < search.begins_at {
                continue;
            }
            let mut candidates = relays.into_iter().flatten();
            let next = candidates.find(|relay| !search.tried.contains(relay));
            search.is_idle = next.is_none() || routes.len() >= capacity;
            if let Some(&relay) = next
                && !search.is_idle
                && pending.iter().filter(|other| **other == relay).count() < PENDING_PER_RELAY_MAX
            {
                search.tried.insert(relay);
                search.pending_relay = Some(relay);
                pending.push(relay);
                routes.push(RelayRoute { node, relay });
            }
        }
        self.0
            .retain(|_, search| !search.is_idle || now < search.begins_at + OPEN_FOR);
        routes
    }

    pub(crate) fn next_wake(&self, now: Instant) -> Option<Instant> {
        let starts = self.0.values().map(|search| search.begins_at);
        starts.filter(|at| *at > now).min()
    }

    pub(crate) fn is_seeking(&self, node: &NodeId) -> bool {
        self.0.get(node).is_some_and(|search| !search.is_idle)
    }

    pub(crate) fn active_count(&self) -> usize {
        self.0.values().filter(|search| !search.is_idle).count()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_seeking_any(&self) -> bool {
        self.0.values().any(|search| !search.is_idle)
    }
}

impl RelaySearch {
    fn new(begins_at: Instant) -> Self {
        Self {
            begins_at,
            tried: BTreeSet::new(),
            pending_relay: None,
            is_idle: false,
        }
    }
}

/// The most unanswered requests at one relay. libp2p drops those beyond ten on one connection.
const PENDING_PER_RELAY_MAX: usize = 6;
/// How long an idle search stays open. After a network change, a node loses its peers before it has a relay again.
const OPEN_FOR: Duration = Duration::from_secs(30);

#[cfg(test)]
mod tests {
    use super::*;

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    #[test]
    fn a_search_that_was_ended_tries_no_relay() {
        let now = Instant::now();
        let mut searches = RelaySearches::default();
        searches.start(node(1), now);
        searches.end(&node(1));
        assert_eq!(refuse_all(&mut searches, now, &[node(2)]), []);
    }

    /// Refuses every request that is due, and returns the relays that were asked.
    fn refuse_all(searches: &mut RelaySearches, now: Instant, relays: &[NodeId]) -> Vec<NodeId> {
        let mut tried = Vec::new();
        while let [route] = searches.take_due_routes(now, 9, |_| Some(relays))[..] {
            searches.on_reply(route);
            tried.push(route.relay);
        }
        tried
    }

    #[test]
    fn each_relay_is_tried_once_after_the_head_start() {
        let relays = [3, 1, 2].map(node);
        let now = Instant::now();
        let later = now + Duration::from_secs(1);
        let mut searches = RelaySearches::default();
        searches.start(node(9), later);
        assert_eq!(refuse_all(&mut searches, now, &relays), []);
        assert_eq!(searches.next_wake(now), Some(later));
        assert_eq!(refuse_all(&mut searches, later, &relays), relays);
        assert!(!searches.is_seeking_any());
    }

    #[test]
    fn a_new_relay_is_tried_only_while_the_search_is_recent() {
        let now = Instant::now();
        let mut searches = RelaySearches::default();
        searches.start(node(9), now);
        assert_eq!(refuse_all(&mut searches, now, &[]), []);
        assert_eq!(refuse_all(&mut searches, now, &[node(1)]), [node(1)]);
        assert_eq!(refuse_all(&mut searches, now + OPEN_FOR, &[node(1)]), []);
        assert_eq!(refuse_all(&mut searches, now + OPEN_FOR, &[node(2)]), []);
    }

    #[test]
    fn a_busy_relay_is_waited_for_and_a_lost_one_is_not() {
        let relays = [1, 2].map(node);
        let now = Instant::now();
        let mut searches = RelaySearches::default();
        for number in 10..10 + PENDING_PER_RELAY_MAX as u8 + 1 {
            searches.start(node(number), now);
        }
        let routes = searches.take_due_routes(now, 99, |_| Some(&relays));
        assert_eq!(routes.len(), PENDING_PER_RELAY_MAX);
        assert!(routes.iter().all(|route| route.relay == relays[0]));
        searches.on_relay_lost(relays[0]);
        assert_eq!(
            searches
                .take_due_routes(now, 99, |_| Some(&relays[1..]))
                .len(),
            PENDING_PER_RELAY_MAX
        );
    }
}
