//! *Watches*: subscriptions by which fetching peers learn which sections of a NAR this node has.
//!
//! A watch begins with an asynchronous lookup, which checks the peer's right to read and finds the stored sections.
//! Sections gained meanwhile wait in `queued_sections`, which is `Some` exactly while a lookup runs. The reply is a
//! `Have` frame, and each later gain a `HaveDelta`. A watch that `has_replied` is thus known to be authorised.

use std::ops::Bound::{Excluded, Unbounded};
use std::time::Duration;

use super::requester::SectionSubscription;
use super::{PendingLookup, ProviderScheduler, RequestedContent, WATCHES_MAX};
use crate::fetch::INTENT_LIFETIME;
use crate::ids::NodeId;
use crate::wire::{ChunkedNarId, DELTA_MAX, Frame, HeldSections, OTHERS_MAX, RequestNumber};

impl ProviderScheduler {
    /// Starts or repeats the watch with the request number `req`.
    pub(super) fn watch(&mut self, peer: NodeId, req: RequestNumber, object: ChunkedNarId) {
        let watches = &mut self.requester(peer).watches;
        let has_replied = match watches.get(&req) {
            // The query was repeated before its reply was sent, so one reply serves both.
            Some(watch) if watch.queued_sections.is_some() => return,
            Some(watch) if watch.object == object => watch.has_replied,
            None if watches.len() < WATCHES_MAX => false,
            _ => return self.send_not_found(peer, req),
        };
        let watch = SectionSubscription {
            object,
            queued_sections: Some(Vec::new()),
            is_stale: false,
            has_replied,
        };
        watches.insert(req, watch);
        self.watchers.entry(object).or_default().insert((peer, req));
        self.look_up_sections(peer, req, object);
    }

    pub(super) fn unwatch(&mut self, peer: NodeId, req: RequestNumber, object: &ChunkedNarId) {
        if let Some(watchers) = self.watchers.get_mut(object) {
            watchers.remove(&(peer, req));
            if watchers.is_empty() {
                self.watchers.remove(object);
            }
        }
    }

    /// Sends the stored sections, then the sections gained during the lookup, then the other watchers.
    pub(super) fn respond_to_watch(
        &mut self,
        peer: NodeId,
        req: RequestNumber,
        have: HeldSections,
    ) {
        let Some(watch) = self.requester(peer).watches.get_mut(&req) else {
            return;
        };
        let object = watch.object;
        // This node began to fetch the NAR during the lookup, so the result is out of date.
        if std::mem::take(&mut watch.is_stale) {
            return self.look_up_sections(peer, req, object);
        }
        watch.has_replied = true;
        let queued_sections = watch.queued_sections.take().unwrap_or_default();
        // The intent precedes `Have`, on which the peer picks its sources.
        if let Some((sections, _)) = self.intents.get(&object).cloned() {
            self.send(peer, Frame::Intent { req, sections });
        }
        self.send(peer, Frame::Have { req, have });
        self.send_new_sections(peer, req, &queued_sections);
        let nodes = self.other_watchers(peer, &object);
        if !nodes.is_empty() {
            self.send(peer, Frame::Others { req, nodes });
        }
    }

    /// Repeats the lookup for each watch of an object that this node began to fetch, or marks a running one as stale.
    pub(super) fn on_fetch_started(&mut self, object: &ChunkedNarId) {
        for (peer, req) in self.watchers.get(object).cloned().unwrap_or_default() {
            if let Some(watch) = self.requester(peer).watches.get_mut(&req) {
                watch.is_stale = watch.queued_sections.is_some();
                if !watch.is_stale {
                    watch.queued_sections = Some(Vec::new());
                    self.look_up_sections(peer, req, *object);
                }
            }
        }
    }

    /// The other authorised watchers of an object, with which `peer` can exchange chunks. The list starts after `peer`
    /// in the order of ids and wraps around, so that many peers do not all turn to the same few.
    fn other_watchers(&self, peer: NodeId, object: &ChunkedNarId) -> Vec<NodeId> {
        let Some(watchers) = self.watchers.get(object) else {
            return Vec::new();
        };
        let behind = (Excluded((peer, RequestNumber::MAX)), Unbounded);
        let ring = watchers.range(behind).chain(watchers.range(..(peer, 0)));
        let authorised = ring.filter_map(|(node, req)| {
            let watch = self.requesters.get(node)?.watches.get(req)?;
            watch.has_replied.then_some(*node)
        });
        // A peer with several watches appears once for each, in a row.
        let mut last = None;
        let distinct = authorised.filter(|node| last.replace(*node) != Some(*node));
        distinct.take(OTHERS_MAX).collect()
    }

    /// Announces an object's new sections to its watchers.
    pub(super) fn on_gain(&mut self, object: ChunkedNarId, sections: &[u32]) {
        for (peer, req) in self.watchers.get(&object).cloned().unwrap_or_default() {
            let watch = self.requester(peer).watches.get_mut(&req);
            match watch.and_then(|watch| watch.queued_sections.as_mut()) {
                Some(queued_sections) => queued_sections.extend_from_slice(sections),
                None => self.send_new_sections(peer, req, sections),
            }
        }
    }

    /// Tells the authorised watchers which sections this node is fetching from a far source.
    pub(super) fn on_intent(&mut self, now: Duration, object: ChunkedNarId, sections: Vec<u32>) {
        for (peer, req) in self.watchers.get(&object).cloned().unwrap_or_default() {
            let watch = self.requester(peer).watches.get(&req);
            if watch.is_some_and(|watch| watch.has_replied) {
                let sections = sections.clone();
                self.send(peer, Frame::Intent { req, sections });
            }
        }
        self.intents
            .insert(object, (sections, now + INTENT_LIFETIME));
    }

    fn look_up_sections(&mut self, peer: NodeId, req: RequestNumber, object: ChunkedNarId) {
        let lookup = PendingLookup::new(peer, req, object, RequestedContent::Have);
        self.look_up(lookup);
    }

    fn send_new_sections(&mut self, peer: NodeId, req: RequestNumber, sections: &[u32]) {
        for sections in sections.chunks(DELTA_MAX).map(<[u32]>::to_vec) {
            self.send(peer, Frame::HaveDelta { req, sections });
        }
    }
}
