//! Gives long-lived code access to components that exist only while the node is in a cluster.

use std::time::Duration;

use attic_p2p::link::OUTAGE_MAX;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::api::ErrorKind;
use crate::api::failure::Failure;

/// Contains one cluster component while the node is in a cluster, and is empty otherwise. The request handlers and the
/// background jobs reach the cluster through slots, because they outlive every join and leave.
pub(crate) struct ClusterSlot<T>(watch::Sender<ClusterPhase<T>>);

enum ClusterPhase<T> {
    /// The node has served requests since this time, but does not know yet whether it is in a cluster.
    Starting(Instant),
    Started(Option<T>),
}

impl<T> Default for ClusterSlot<T> {
    fn default() -> ClusterSlot<T> {
        ClusterSlot(watch::Sender::new(ClusterPhase::Started(None)))
    }
}

impl<T: Clone> ClusterSlot<T> {
    pub(crate) fn get(&self) -> Option<T> {
        match &*self.0.borrow() {
            ClusterPhase::Starting(_) => None,
            ClusterPhase::Started(component) => component.clone(),
        }
    }

    /// Works like `get`, but in the first seconds after startup it waits until `set` is called.
    pub(crate) async fn get_once_started(&self) -> Option<T> {
        if let Some(since) = self.starting_since() {
            let mut state = self.0.subscribe();
            let started = state.wait_for(|state| matches!(state, ClusterPhase::Started(_)));
            let _ = timeout_at(since + START_WAIT_MAX, started).await;
        }
        self.get()
    }

    /// Waits like `get_once_started`, and fails if it is still unknown whether the node is in a cluster.
    pub(crate) async fn require_started(&self) -> Result<(), Failure> {
        self.get_once_started().await;
        if self.is_starting() {
            let message = "the node is still starting: try again in a moment";
            return Err(Failure::new(ErrorKind::Busy, message));
        }
        Ok(())
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.starting_since().is_some()
    }

    /// Returns whether the cluster is starting, and Nix should still wait for it as for a source that is out of reach.
    pub(crate) fn is_awaited(&self) -> bool {
        let since = self.starting_since();
        since.is_some_and(|since| since.elapsed() < OUTAGE_MAX)
    }

    fn starting_since(&self) -> Option<Instant> {
        match *self.0.borrow() {
            ClusterPhase::Starting(since) => Some(since),
            ClusterPhase::Started(_) => None,
        }
    }

    /// Begins the startup phase, in which `get_once_started` waits. It must be called only once, before `set`.
    pub(crate) fn set_starting(&self) {
        self.0.send_replace(ClusterPhase::Starting(Instant::now()));
    }

    /// Replaces the component, ends the startup phase, and returns the previous component.
    pub(crate) fn set(&self, component: Option<T>) -> Option<T> {
        match self.0.send_replace(ClusterPhase::Started(component)) {
            ClusterPhase::Starting(_) => None,
            ClusterPhase::Started(previous) => previous,
        }
    }
}

pub(crate) fn no_cluster_failure() -> Failure {
    Failure::new(ErrorKind::NoCluster, "this node is in no cluster")
}

/// After this time of a slow start, commands are refused, and lookups try the other sources.
const START_WAIT_MAX: Duration = Duration::from_secs(8);
