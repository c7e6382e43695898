//! Signals changes in the cluster to the tasks that wait for them.

use std::sync::Arc;

use tokio::sync::watch;

/// A kind of change that a task can wait for. Events carry no data, so the woken task reads the new state itself.
#[derive(Clone, Copy, Debug)]
pub(crate) enum ClusterEvent {
    PeerConnected,
    /// A peer has connected, or the members have changed.
    PeersChanged,
    /// The set of members that store some NAR may have changed.
    HoldersChanged,
    /// A member has gone, or has withdrawn its promise, so that paths may need new copies.
    CopiesChanged,
    /// Changes in the directory were applied to the local caches.
    DirectoryApplied,
    /// A keeper has announced more paths as durable.
    DurableChanged,
    /// Other members may need an update on the paths that this machine's Nix store offers.
    OfferChanged,
}

/// One channel for each [`ClusterEvent`], of which `OfferChanged` must be the last. Clones share the channels.
#[derive(Clone)]
pub(crate) struct ClusterEvents(Arc<[EventChannel; ClusterEvent::OfferChanged as usize + 1]>);

type EventChannel = (watch::Sender<()>, watch::Receiver<()>);

impl Default for ClusterEvents {
    fn default() -> Self {
        Self(Arc::new(std::array::from_fn(|_| watch::channel(()))))
    }
}

impl ClusterEvents {
    pub(crate) fn send(&self, event: ClusterEvent) {
        self.0[event as usize].0.send_replace(());
    }

    /// Clones the receiver that is never read, so that a task also sees an event that was sent before it subscribed.
    pub(crate) fn subscribe(&self, event: ClusterEvent) -> EventSubscription {
        EventSubscription(self.0[event as usize].clone())
    }
}

pub(crate) struct EventSubscription(EventChannel);

impl EventSubscription {
    /// Waits for an event. Several events since the last call count as one. This is cancel safe.
    pub(crate) async fn next(&mut self) {
        // This cannot fail, because the subscription owns a sender too.
        let _ = self.0.1.changed().await;
    }
}
