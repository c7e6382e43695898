//! Signals changes in the cluster to the tasks that wait for them.

use std::sync::Arc;

use tokio::sync::watch;

#[derive(Clone, Copy, Debug)]
pub(crate) enum ClusterEvent {
    PeerConnected,
    /// A peer has connected, or the members have changed.
    PeersChanged,
    /// A NAR may have other holders than before.
    HoldersChanged,
    /// A promise was withdrawn, or a member has gone.
    CopiesChanged,
    /// Changes of the directory were applied to the local caches.
    DirectoryApplied,
    /// A keeper has announced records as durable.
    DurableChanged,
    /// Members may have to be told what this machine's Nix store offers.
    OfferChanged,
}

/// Cheap to clone.
#[derive(Clone)]
pub(crate) struct Events(Arc<[Channel; ClusterEvent::OfferChanged as usize + 1]>);

type Channel = (watch::Sender<()>, watch::Receiver<()>);

impl Default for Events {
    fn default() -> Events {
        Events(Arc::new(std::array::from_fn(|_| watch::channel(()))))
    }
}

impl Events {
    pub(crate) fn send(&self, event: ClusterEvent) {
        self.0[event as usize].0.send_replace(());
    }

    /// Includes earlier events, so a task misses none that comes before it has started.
    pub(crate) fn subscribe(&self, event: ClusterEvent) -> Subscription {
        Subscription(self.0[event as usize].clone())
    }
}

pub(crate) struct Subscription(Channel);

impl Subscription {
    /// Waits for an event. Several since the last call count as one. Cancel safe.
    pub(crate) async fn next(&mut self) {
        // The subscription holds a sender itself.
        let _ = self.0.1.changed().await;
    }
}
