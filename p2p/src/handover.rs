//! The state machine of a *handover*, by which one node passes the duty to keep a path to another.
//!
//! A node that pushed or promised a path must keep it until it is in the bucket or another node promises it, and so
//! becomes its *successor*. These rules ensure that some node always has that duty:
//!
//! - a node marks a path as leaving before it requests another node's promise;
//! - it releases the path after the promise arrives, if the mark is still set;
//! - it never promises a path that it has marked as leaving.
//!
//! Two nodes cannot rely on each other, because the first to send a request is already leaving and refuses. Marks are
//! lost in a crash, but promises are persisted before they are sent.

use crate::ids::NodeId;

/// A node's promise and handover state for one path. It does no I/O, so the simulator runs the same code.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct PathHandover {
    is_promised: bool,
    leaving: Option<HandoverPhase>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum HandoverPhase {
    /// A promise request is in flight.
    Requested,
    /// The given node promised.
    Accepted(NodeId),
}

impl PathHandover {
    /// Returns the state after a restart, which preserves only this node's promise.
    pub fn restored(is_promised: bool) -> Self {
        Self {
            is_promised,
            leaving: None,
        }
    }

    pub fn is_promised(&self) -> bool {
        self.is_promised
    }

    /// Returns whether another node's promise was requested or received.
    pub fn is_leaving(&self) -> bool {
        self.leaving.is_some()
    }

    /// Returns the node that promised to keep the path instead of this node.
    pub fn successor(&self) -> Option<NodeId> {
        match self.leaving {
            Some(HandoverPhase::Accepted(successor)) => Some(successor),
            Some(HandoverPhase::Requested) | None => None,
        }
    }

    /// Returns whether this node must keep the path. `is_own` is whether it pushed the path. `is_promise_counted`
    /// checks that the successor can still be relied on, and has not been revoked, for example.
    pub fn must_keep(&self, is_own: bool, is_promise_counted: impl FnOnce(NodeId) -> bool) -> bool {
        (is_own || self.is_promised) && !self.successor().is_some_and(is_promise_counted)
    }

    /// Clears the leaving mark because the path was pushed here.
    pub fn cancel(&mut self) {
        self.leaving = None;
    }

    /// Promises to keep the path, or returns false if it is leaving. The node must have the path,
    /// and must not evict it between that check and this call.
    pub fn try_promise(&mut self) -> bool {
        if self.is_leaving() {
            return false;
        }
        self.is_promised = true;
        true
    }

    /// Marks the path as leaving. Call this before requesting another node's promise.
    pub fn begin_request(&mut self) {
        self.leaving = Some(HandoverPhase::Requested);
    }

    /// Records the reply, with the promising node if there is one. It is ignored if the mark was cleared.
    pub fn record_reply(&mut self, successor: Option<NodeId>) {
        if self.leaving == Some(HandoverPhase::Requested) {
            self.leaving = successor.map(HandoverPhase::Accepted);
        }
    }
}
