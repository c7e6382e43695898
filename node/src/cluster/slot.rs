//! Gives long-lived code access to components that exist only while the node is in a cluster.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::api::ErrorKind;
use crate::api::failure::Failure;

/// Contains one cluster component while the node is in a cluster, and is empty otherwise. The request handlers and the
/// background jobs reach the cluster through slots, because they outlive every join and leave.
pub(crate) struct ClusterSlot<T>(watch::Sender<ClusterPhase<T>>);

enum ClusterPhase<T> {
    /// The node already serves requests, but does not know yet whether it is in a cluster. Requests wait for the
    /// result until this deadline.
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
        if let Some(deadline) = self.starting_until() {
            let mut state = self.0.subscribe();
            let started = state.wait_for(|state| matches!(state, ClusterPhase::Started(_)));
            let _ = timeout_at(deadline, started).await;
        }
        self.get()
    }

    pub(crate) fn is_starting(&self) -> bool {
        self.starting_until().is_some()
    }

    fn starting_until(&self) -> Option<Instant> {
        match *self.0.borrow() {
            ClusterPhase::Starting(deadline) => Some(deadline),
            ClusterPhase::Started(_) => None,
        }
    }

    /// Begins the startup phase, in which `get_once_started` waits. It must be called only once, before `set`.
    pub(crate) fn set_starting(&self) {
        let deadline = Instant::now() + START_WAIT_MAX;
        self.0.send_replace(ClusterPhase::Starting(deadline));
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

/// A slow start must not delay Nix. After this time, a path that is not stored locally is reported as a miss.
const START_WAIT_MAX: Duration = Duration::from_secs(8);
