//! *Watches*: subscriptions by which fetching peers learn which sections (runs of chunks) of a NAR this node has.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::requester::Watch;
use super::{Lookup, Provider, WATCHES_MAX, Wanted};
use crate::fetch::INTENT_LASTS;
use crate::ids::NodeId;
use crate::wire::{DELTA_MAX, Frame, Have, OTHERS_MAX, Object, RequestNumber};

impl Provider {
    /// Replies to a query and subscribes the peer to the object's new sections.
    pub(super) fn watch(&mut self, peer: NodeId, req: RequestNumber, object: Object) {
        let watches = &mut self.requester(peer).watches;
        let answered = match watches.get(&req) {
            // The query was repeated before its reply was sent, so one reply serves both.
            Some(watch) if watch.early.is_some() => return,
            Some(watch) if watch.object == object => watch.answered,
            None if watches.len() < WATCHES_MAX => false,
            _ => return self.not_found(peer, req),
        };
        let watch = Watch {
            object,
            early: Some(Vec::new()),
            stale: false,
            answered,
        };
        watches.insert(req, watch);
        self.watchers.entry(object).or_default().insert((peer, req));
        self.look_up(Lookup::new(peer, req, object, Wanted::Have));
    }

    pub(super) fn unwatch(&mut self, peer: NodeId, req: RequestNumber, object: &Object) {
        if let Some(watchers) = self.watchers.get_mut(object) {
            watchers.remove(&(peer, req));
            if watchers.is_empty() {
                self.watchers.remove(object);
            }
        }
    }

    /// Sends the stored sections, then the sections gained during the lookup, then the other watchers.
    pub(super) fn respond_to_watch(&mut self, peer: NodeId, req: RequestNumber, have: Have) {
        let Some(watch) = self.requester(peer).watches.get_mut(&req) else {
            return;
        };
        let object = watch.object;
        if std::mem::take(&mut watch.stale) {
            return self.look_up(Lookup::new(peer, req, object, Wanted::Have));
        }
        watch.answered = true;
        let early = watch.early.take().unwrap_or_default();
        // The intent goes first, because the peer turns to a far source as soon as it has the `Have` frame.
        if let Some((sections, _)) = self.intents.get(&object).cloned() {
            self.send(peer, Frame::Intent { req, sections });
        }
        self.send(peer, Frame::Have { req, have });
        self.send_delta(peer, req, &early);
        let nodes = self.others(peer, &object);
        if !nodes.is_empty() {
            self.send(peer, Frame::Others { req, nodes });
        }
    }

    /// Refreshes all watches of an object that this node started fetching.
    pub(super) fn begun(&mut self, object: &Object) {
        for (peer, req) in self.watchers.get(object).cloned().unwrap_or_default() {
            if let Some(watch) = self.requester(peer).watches.get_mut(&req) {
                watch.stale = watch.early.is_some();
                if !watch.stale {
                    watch.early = Some(Vec::new());
                    self.look_up(Lookup::new(peer, req, *object, Wanted::Have));
                }
            }
        }
    }

    /// The other authorised watchers of an object. The list starts after `peer` on the id ring,
    /// which spreads the load in a large crowd.
    fn others(&self, peer: NodeId, object: &Object) -> Vec<NodeId> {
        let Some(watchers) = self.watchers.get(object) else {
            return Vec::new();
        };
        let behind = (Excluded((peer, RequestNumber::MAX)), Unbounded);
        let circle = watchers.range(behind).chain(watchers.range(..(peer, 0)));
        let answered = circle.filter_map(|(node, req)| {
            let watch = self.requesters.get(node)?.watches.get(req)?;
            watch.answered.then_some(*node)
        });
        let mut last = None;
        let distinct = answered.filter(|node| last.replace(*node) != Some(*node));
        distinct.take(OTHERS_MAX).collect()
    }

    /// Announces an object's new sections to its watchers.
    pub(super) fn gained(&mut self, object: Object, sections: &[u32]) {
        for (peer, req) in self.watchers.get(&object).cloned().unwrap_or_default() {
            let watch = self.requester(peer).watches.get_mut(&req);
            match watch.and_then(|watch| watch.early.as_mut()) {
                Some(early) => early.extend_from_slice(sections),
                None => self.send_delta(peer, req, sections),
            }
        }
    }

    /// Tells the authorised watchers which sections this node is fetching from a far source.
    pub(super) fn on_intent(&mut self, now: Duration, object: Object, sections: Vec<u32>) {
        for (peer, req) in self.watchers.get(&object).cloned().unwrap_or_default() {
            if self
                .requester(peer)
                .watches
                .get(&req)
                .is_some_and(|watch| watch.answered)
            {
                let sections = sections.clone();
                self.send(peer, Frame::Intent { req, sections });
            }
        }
        self.intents.insert(object, (sections, now + INTENT_LASTS));
    }

    fn send_delta(&mut self, peer: NodeId, req: RequestNumber, sections: &[u32]) {
        for sections in sections.chunks(DELTA_MAX).map(<[u32]>::to_vec) {
            self.send(peer, Frame::HaveDelta { req, sections });
        }
    }
}
