//! Sends requests to other members. All requests between members go through this module.
//!
//! Build a value from [`request`](super::request), and pass it to [`ClusterContext::call`]. To query several members at
//! once, use [`ClusterContext::call_each`]. To query them one after the other, order them with
//! [`ClusterContext::connected_first`].
//!
//! A call dials, waits for one of the peer's request slots and retries as its
//! [`SendPolicy`](super::request::SendPolicy) says. It then waits for as long as the link makes progress. Callers never
//! add a retry, and add a timeout only if a client is waiting. A command waits for no member that is known to be
//! silent: it uses [`ClusterContext::call_unless_silent`], or [`ClusterContext::stays_silent`] before a slow call.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use attic_p2p::control::{REQUEST_DEADLINE, ResponseObserver};
use attic_p2p::ids::NodeId;
use attic_p2p::network::RequestError;
use attic_store::Backoff;
use futures::Stream;
use futures::stream::FuturesUnordered;
use thiserror::Error;
use tokio::time::{Instant, sleep};

use crate::cluster::context::ClusterContext;
use crate::cluster::network::query::PeerReply;
use crate::cluster::network::request::{PeerRequest, RetryRule};

/// The reason why a call has no response. The member may have acted on the request all the same.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub(crate) enum CallError {
    /// A member drops a request that it does not know or refuses, which shows as a failed request.
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("the reply is malformed, or does not fit the request")]
    Reply,
}

impl ClusterContext {
    /// Sends a request to one member and returns its response. Dropping the future is safe.
    pub(crate) async fn call<R: PeerRequest>(
        &self,
        node: NodeId,
        request: R,
    ) -> Result<R::Response, CallError> {
        if self.is_stopping.load(Ordering::Relaxed) && self.stays_silent(node).await {
            return Err(RequestError::Deadline.into());
        }
        self.exchange_messages(node, request, None).await
    }

    /// Like `call_prompt`, but fails without waiting if the member is already known to be silent.
    pub(crate) async fn call_unless_silent<R: PeerRequest>(
        &self,
        node: NodeId,
        request: R,
    ) -> Result<R::Response, CallError> {
        if self.stays_silent(node).await {
            return Err(RequestError::Deadline.into());
        }
        self.call_prompt(node, request, None).await
    }

    /// Like `call`, for a request to which a responsive member replies at once. Without a reply, the member soon counts
    /// as out of reach. `observer` is told of the response's progress.
    pub(crate) async fn call_prompt<R: PeerRequest>(
        &self,
        node: NodeId,
        request: R,
        observer: Option<Arc<dyn ResponseObserver>>,
    ) -> Result<R::Response, CallError> {
        let expected = self.network.link(node).expect_reply();
        let response = self.exchange_messages(node, request, observer).await;
        // A member that drops a request has been heard too.
        if let Ok(_) | Err(CallError::Reply | CallError::Request(RequestError::Failed)) = response {
            expected.mark_arrived();
        }
        response
    }

    async fn exchange_messages<R: PeerRequest>(
        &self,
        node: NodeId,
        request: R,
        observer: Option<Arc<dyn ResponseObserver>>,
    ) -> Result<R::Response, CallError> {
        let policy = request.send_policy();
        let query = request.into_query().encode();
        if policy.dials && !self.is_connected(&node) {
            self.network.reach(&[node]).await;
        }
        let mut failures = 0;
        let bytes = loop {
            let sent_at = Instant::now();
            let response = self.network.request_with_observer(
                node,
                policy.slot,
                query.clone(),
                observer.clone(),
            );
            let error = match response.await {
                Ok(bytes) => break bytes,
                Err(error) => error,
            };
            let pause = pause_before_retry(policy.retry, error, sent_at.elapsed(), failures);
            sleep(pause.ok_or(error)?).await;
            failures += 1;
        };
        let reply = PeerReply::decode(&bytes).ok_or(CallError::Reply)?;
        R::response(reply).ok_or(CallError::Reply)
    }

    /// Sends a request to all `nodes` at once, and yields the results as they arrive. Dropping the stream cancels them.
    pub(crate) fn call_each<'a, R: PeerRequest + Clone + 'a>(
        &'a self,
        nodes: &[NodeId],
        request: R,
    ) -> impl Stream<Item = (NodeId, Result<R::Response, CallError>)> + Unpin + use<'a, R> {
        let calls = FuturesUnordered::new();
        for &node in nodes {
            let request = request.clone();
            calls.push(async move { (node, self.call(node, request).await) });
        }
        calls
    }

    /// Removes this node from `nodes`, and moves the members that are already connected to the front.
    pub(crate) fn connected_first(&self, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
        nodes.retain(|node| *node != self.me);
        nodes.sort_by_cached_key(|node| !self.is_connected(node));
        nodes
    }
}

/// Returns the pause before the next attempt, or `None` if the request must not be retried.
fn pause_before_retry(
    retry: RetryRule,
    error: RequestError,
    took: Duration,
    failures: u32,
) -> Option<Duration> {
    // A busy member drops a request at once. After a late failure, another attempt would take as long.
    let was_turned_away = error == RequestError::Failed && took < REQUEST_DEADLINE;
    match retry {
        RetryRule::IfDropped if was_turned_away && failures < 5 => Some(BACKOFF.pause(failures)),
        RetryRule::Twice if failures < 2 => Some(BACKOFF.max),
        RetryRule::Never | RetryRule::IfDropped | RetryRule::Twice => None,
    }
}

const BACKOFF: Backoff = Backoff {
    first: Duration::from_millis(4),
    max: Duration::from_millis(128),
};

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_repeated_only_as_its_class_allows() {
        use RequestError::{Deadline, Failed, NotConnected};
        let soon = Duration::ZERO;
        for (retry, error, took, expected) in [
            (RetryRule::Never, Failed, soon, 0),
            (RetryRule::IfDropped, Failed, soon, 5),
            (RetryRule::IfDropped, Failed, REQUEST_DEADLINE, 0),
            (RetryRule::IfDropped, NotConnected, soon, 0),
            (RetryRule::Twice, NotConnected, soon, 2),
            (RetryRule::Twice, Deadline, REQUEST_DEADLINE, 2),
        ] {
            let pauses =
                (0..).map_while(|failures| pause_before_retry(retry, error, took, failures));
            assert_eq!(pauses.count(), expected, "{retry:?} after {error:?}");
        }
    }
}
