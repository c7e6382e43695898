//! Lets code that outlives a membership reach the parts of the current cluster.

use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use crate::api::ErrorKind;
use crate::api::failure::Failure;

/// Holds a part of the cluster while the node is in one.
pub(crate) struct Current<T>(watch::Sender<ClusterPhase<T>>);

enum ClusterPhase<T> {
    /// The node serves already, but has not found out yet whether it is in a cluster. Requests wait
    /// for that until the given time.
    Starting(Instant),
    Started(Option<T>),
}

impl<T> Default for Current<T> {
    fn default() -> Current<T> {
        Current(watch::Sender::new(ClusterPhase::Started(None)))
    }
}

impl<T: Clone> Current<T> {
    pub(crate) fn get(&self) -> Option<T> {
        match &*self.0.borrow() {
            ClusterPhase::Starting(_) => None,
            ClusterPhase::Started(part) => part.clone(),
        }
    }

    /// Like `get`, but in the first seconds after startup waits until `set` is called.
    pub(crate) async fn started(&self) -> Option<T> {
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

    /// Makes `started` wait. Called once, before `set`.
    pub(crate) fn set_starting(&self) {
        let deadline = Instant::now() + START_WAIT_MAX;
        self.0.send_replace(ClusterPhase::Starting(deadline));
    }

    /// Returns the previous part.
    pub(crate) fn set(&self, part: Option<T>) -> Option<T> {
        match self.0.send_replace(ClusterPhase::Started(part)) {
            ClusterPhase::Starting(_) => None,
            ClusterPhase::Started(before) => before,
        }
    }
}

pub(crate) fn no_cluster() -> Failure {
    Failure::new(ErrorKind::NoCluster, "this node is in no cluster")
}

/// A slow start must not hold Nix up: after this, a path that is not here is a miss.
const START_WAIT_MAX: Duration = Duration::from_secs(8);
